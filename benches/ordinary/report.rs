//! The table and the chart.

use crate::load::{Sample, Workload};

pub(crate) const HEADER: &str = "\
| workload | library | calls per second | ratio to tarpc | p99, µs | CPU time per call, µs |
|---|---|---:|---:|---:|---:|";

const STYLE: &str = include_str!("../measure/chart.css");

pub(crate) struct Row {
    pub(crate) workload: Workload,
    /// The rounds of each library, starting with tarpc and distribute.
    pub(crate) series: Vec<(String, Vec<Sample>)>,
}

fn quartiles(values: impl Iterator<Item = f64>) -> [f64; 3] {
    let mut values: Vec<_> = values.collect();
    values.sort_by(f64::total_cmp);
    [1, 2, 3].map(|quarter| values[values.len() * quarter / 4])
}

fn rate(sample: &Sample) -> f64 {
    sample.calls / sample.elapsed.as_secs_f64()
}

impl Row {
    fn ratios(&self, samples: &[Sample]) -> [f64; 3] {
        quartiles(samples.iter().zip(&self.series[0].1).map(|(own, tarpc)| rate(own) / rate(tarpc)))
    }

    pub(crate) fn print(&self) {
        for (name, samples) in &self.series {
            let median = |figure: fn(&Sample) -> f64| quartiles(samples.iter().map(figure))[1];
            let [low, ratio, high] = self.ratios(samples);
            println!(
                "| {} | {name} | {:.0} | {ratio:.2} ({low:.2} to {high:.2}) | {:.0} | {:.0} |",
                self.workload,
                median(rate),
                median(|sample| sample.p99.as_secs_f64() * 1e6),
                median(|sample| sample.cpu.as_secs_f64() * 1e6 / sample.calls),
            );
        }
    }
}

/// Draws a bar for each library but tarpc, with a line between its quartiles.
pub(crate) fn draw(conditions: &str, rows: &[Row]) -> String {
    const TITLE: &str = "Calls per second to three replicas, as ratios to tarpc";
    const LEFT: f64 = 330.0;
    let highs = rows.iter().flat_map(|row| row.series.iter().map(|(_, samples)| row.ratios(samples)[2]));
    let scale = 480.0 / highs.fold(1.0, f64::max);
    let text =
        |class: &str, x: f64, y: u32, text: &str| format!(r#"<text class="{class}" x="{x:.0}" y="{y}">{text}</text>"#);
    let mut parts =
        vec![text("title", 24.0, 36, TITLE), text("small", 24.0, 56, &format!("{conditions}; medians and quartiles"))];
    let mut y = 76;
    for row in rows {
        parts.push(text("", 24.0, y + 11, &row.workload.to_string()));
        for (at, (name, samples)) in row.series[1..].iter().enumerate() {
            let ratios = row.ratios(samples);
            let [low, median, high] = ratios.map(|ratio| ratio * scale);
            parts.push(text("small", 190.0, y + 10, name));
            parts.push(format!(
                r#"<rect class="bar{}" x="{LEFT}" y="{y}" width="{median:.1}" height="12"/>"#,
                at.min(1)
            ));
            parts.push(format!(r#"<path class="one" d="M{:.1} {}h{:.1}"/>"#, LEFT + low, y + 6, high - low));
            parts.push(text("small", 830.0, y + 10, &format!("{:.2}", ratios[1])));
            y += 14;
        }
        y += 12;
    }
    parts.push(format!(r#"<path class="one" d="M{:.1} 70V{}"/>"#, LEFT + scale, y - 6));
    parts.push(text("small", LEFT + scale - 14.0, y + 8, "tarpc"));
    let height = y + 24;
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 900 {height}\" role=\"img\" aria-label=\"{TITLE}\">\n\
         <style>\n{STYLE}</style>\n<rect class=\"back\" width=\"900\" height=\"{height}\" rx=\"6\"/>\n{}\n</svg>\n",
        parts.join("\n")
    )
}
