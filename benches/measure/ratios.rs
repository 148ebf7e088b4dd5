//! Ratios to a peer, and their chart.

use crate::figures::percentile;

const STYLE: &str = include_str!("chart.css");

/// The bars of one workload, each with its name and its quartiles.
pub struct Bars {
    pub label: String,
    pub bars: Vec<(String, [f64; 3])>,
}

pub fn quartiles(values: impl Iterator<Item = f64>) -> [f64; 3] {
    let values: Vec<_> = values.collect();
    [25, 50, 75].map(|percent| percentile(values.clone(), percent))
}

/// Formats a median with its quartiles.
pub fn format([low, median, high]: [f64; 3]) -> String {
    format!("{median:.2} ({low:.2} to {high:.2})")
}

/// Draws each bar with a line between its quartiles.
pub fn draw(subject: &str, peer: &str, conditions: &str, rows: &[Bars]) -> String {
    const LEFT: f64 = 330.0;
    let title = format!("{subject}, as ratios to {peer}");
    let highs = rows.iter().flat_map(|row| row.bars.iter().map(|(_, ratios)| ratios[2]));
    let scale = 480.0 / highs.fold(1.0, f64::max);
    let text =
        |class: &str, x: f64, y: u32, text: &str| format!(r#"<text class="{class}" x="{x:.0}" y="{y}">{text}</text>"#);
    let mut parts =
        vec![text("title", 24.0, 36, &title), text("small", 24.0, 56, &format!("{conditions}; medians and quartiles"))];
    let mut y = 76;
    for row in rows {
        parts.push(text("", 24.0, y + 11, &row.label));
        for (at, (name, ratios)) in row.bars.iter().enumerate() {
            let [low, median, high] = ratios.map(|ratio| ratio * scale);
            parts.push(text("small", 202.0, y + 10, name));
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
    parts.push(text("small", LEFT + scale - 14.0, y + 8, peer));
    let height = y + 24;
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 900 {height}\" role=\"img\" aria-label=\"{title}\">\n\
         <style>\n{STYLE}</style>\n<rect class=\"back\" width=\"900\" height=\"{height}\" rx=\"6\"/>\n{}\n</svg>\n",
        parts.join("\n")
    )
}
