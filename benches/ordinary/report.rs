//! The table and the chart.

use measure::ratios::{self, Bars, quartiles};
use measure::table::{RATIO, Table};

use crate::load::{Sample, Workload};

pub(crate) fn start_table() -> Table {
    let figures = [("calls per second", 0), ("ratio to tarpc", RATIO), ("p99, µs", 0), ("CPU per call, µs", 0)];
    Table::start(&[("workload", 36), ("library", 22)], &figures)
}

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

    pub(crate) fn print(&self, table: &Table) {
        for (name, samples) in &self.series {
            let median = |figure: fn(&Sample) -> f64| format!("{:.0}", quartiles(samples.iter().map(figure))[1]);
            table.print([
                self.workload.to_string(),
                name.clone(),
                median(rate),
                ratios::format(self.ratios(samples)),
                median(|sample| sample.p99.as_secs_f64() * 1e6),
                median(|sample| sample.cpu.as_secs_f64() * 1e6 / sample.calls),
            ]);
        }
        for (name, samples) in &self.series[self.series.len() - self.builds..] {
            let ratio = ratios::format(ratios(&self.series[1].1, samples));
            println!("{}: the ratio of distribute to {name} is {ratio}", self.workload);
        }
    }
}

pub(crate) fn draw(conditions: &str, rows: &[Row]) -> String {
    let bars = |row: &Row| row.series[1..].iter().map(|(name, samples)| (name.clone(), row.ratios(samples))).collect();
    let rows = rows.iter().filter(|row| !row.workload.has_fixed_rate());
    let rows: Vec<_> = rows.map(|row| Bars { label: row.workload.to_string(), bars: bars(row) }).collect();
    ratios::draw("Calls per second", "tarpc", conditions, &rows)
}
