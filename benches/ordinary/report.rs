//! The table and the chart.

use measure::ratios::{self, Bars, quartiles};

use crate::load::{Sample, Workload};

pub(crate) const HEADER: &str = "\
| workload | library | calls per second | ratio to tarpc | p99, µs | CPU time per call, µs |
|---|---|---:|---:|---:|---:|";

pub(crate) struct Row {
    pub(crate) workload: Workload,
    /// The rounds of each library, starting with tarpc and distribute.
    pub(crate) series: Vec<(String, Vec<Sample>)>,
    /// Number of the last series, which are from other builds of distribute.
    pub(crate) builds: usize,
}

fn rate(sample: &Sample) -> f64 {
    sample.calls / sample.elapsed.as_secs_f64()
}

fn ratios(samples: &[Sample], baseline: &[Sample]) -> [f64; 3] {
    quartiles(samples.iter().zip(baseline).map(|(own, other)| rate(own) / rate(other)))
}

impl Row {
    fn ratios(&self, samples: &[Sample]) -> [f64; 3] {
        ratios(samples, &self.series[0].1)
    }

    pub(crate) fn print(&self) {
        for (name, samples) in &self.series {
            let median = |figure: fn(&Sample) -> f64| quartiles(samples.iter().map(figure))[1];
            let ratio = ratios::format(self.ratios(samples));
            println!(
                "| {} | {name} | {:.0} | {ratio} | {:.0} | {:.0} |",
                self.workload,
                median(rate),
                median(|sample| sample.p99.as_secs_f64() * 1e6),
                median(|sample| sample.cpu.as_secs_f64() * 1e6 / sample.calls),
            );
        }
        for (name, samples) in &self.series[self.series.len() - self.builds..] {
            let ratio = ratios::format(ratios(&self.series[1].1, samples));
            println!("| {} | distribute, as a ratio to {name} | | {ratio} | | |", self.workload);
        }
    }
}

pub(crate) fn draw(conditions: &str, rows: &[Row]) -> String {
    let bars = |row: &Row| row.series[1..].iter().map(|(name, samples)| (name.clone(), row.ratios(samples))).collect();
    let rows: Vec<_> = rows.iter().map(|row| Bars { label: row.workload.to_string(), bars: bars(row) }).collect();
    ratios::draw("Calls per second to three replicas", "tarpc", conditions, &rows)
}
