//! Converts samples to a table.

use measure::figures::median;

use crate::groups::{Quantity, Row, Target};
use crate::load::{Contender, Sample};

/// Compared libraries: prefix of their contenders, and name.
pub(crate) const LIBRARIES: [(&str, &str); 2] = [("tarpc", "tarpc"), ("raw", "raw quinn")];

/// A row with its results.
pub(crate) struct Outcome {
    pub(crate) what: String,
    pub(crate) quantity: Quantity,
    pub(crate) target: Target,
    pub(crate) ours: f64,
    pub(crate) baseline: Option<Baseline>,
    ours_cpu_us: f64,
}

/// Results of the baseline of a row.
pub(crate) struct Baseline {
    value: f64,
    cpu_us: f64,
    pub(crate) ratio: f64,
    /// Lowest and highest ratio of a round.
    lowest: f64,
    highest: f64,
    /// Name of the other library, or `None` for this one under other conditions.
    pub(crate) library: Option<&'static str>,
}

impl Outcome {
    /// Computes the results of a row. `samples` are indexed by round, then by contender.
    pub(crate) fn new(row: &Row, contenders: &[Contender], samples: &[Vec<Sample>]) -> Self {
        let find = |name: &String| contenders.iter().position(|contender| contender.name == *name);
        let at = find(&row.ours).expect("a row names contenders");
        let others: Vec<usize> = row.baseline.iter().filter_map(find).collect();
        let ours: Vec<&Sample> = samples.iter().map(|round| &round[at]).collect();
        let best: Vec<&Sample> = samples.iter().filter_map(|round| best_of(round, &others, row.quantity)).collect();
        let medians =
            |of: &[&Sample], value: &dyn Fn(&Sample) -> f64| median(of.iter().map(|one| value(one)).collect());
        let value = |sample: &Sample| row.quantity.of(sample);
        let cpu_us = |sample: &Sample| sample.cpu_us;
        let ratios = ours.iter().zip(&best).map(|(ours, best)| value(ours) / value(best)).collect::<Vec<_>>();
        let baseline = (!best.is_empty()).then(|| Baseline {
            value: medians(&best, &value),
            cpu_us: medians(&best, &cpu_us),
            lowest: ratios.iter().copied().fold(f64::INFINITY, f64::min),
            highest: ratios.iter().copied().fold(0.0, f64::max),
            ratio: median(ratios),
            library: LIBRARIES
                .into_iter()
                .find(|(prefix, _)| row.baseline[0].starts_with(prefix))
                .map(|(_, name)| name),
        });
        Self {
            what: row.what.clone(),
            quantity: row.quantity,
            target: row.target,
            ours: medians(&ours, &value),
            baseline,
            ours_cpu_us: medians(&ours, &cpu_us),
        }
    }

    /// Returns whether the target is met, or `None` without a target.
    pub(crate) fn is_met(&self) -> Option<bool> {
        let (value, target) = match self.target {
            Target::None => return None,
            Target::Ratio(target) => (self.baseline.as_ref()?.ratio, target),
            Target::Value(target) => (self.ours, target),
        };
        Some(if self.quantity.more_is_better() { value >= target } else { value <= target })
    }

    fn target_text(&self) -> String {
        let sign = if self.quantity.more_is_better() { ">=" } else { "<=" };
        match self.target {
            Target::None => String::new(),
            Target::Ratio(ratio) => format!("{sign} {ratio:.2}"),
            Target::Value(value) => format!("{sign} {}", show(self.quantity, value)),
        }
    }
}

fn best_of<'a>(round: &'a [Sample], among: &[usize], quantity: Quantity) -> Option<&'a Sample> {
    let better = |a: &&Sample, b: &&Sample| quantity.of(a).total_cmp(&quantity.of(b));
    let candidates = among.iter().map(|at| &round[*at]);
    if quantity.more_is_better() { candidates.max_by(better) } else { candidates.min_by(better) }
}

pub(crate) fn print(conditions: &str, outcomes: &[Outcome], notes: &[String]) {
    println!("{conditions}\n");
    println!(
        "{:<36}{:<11}{:>12}{:>12}{:>8}{:>16}  {:<12}{:>5}{:>11}{:>11}",
        "", "beside", "baseline", "distribute", "ratio", "range", "target", "", "base CPU", "our CPU"
    );
    for outcome in outcomes {
        println!("{}", line(outcome));
    }
    if !notes.is_empty() {
        println!();
        for note in notes {
            println!("{note}");
        }
    }
}

fn line(outcome: &Outcome) -> String {
    let ours = show(outcome.quantity, outcome.ours);
    let baseline = outcome.baseline.as_ref();
    let value = baseline.map_or_else(String::new, |baseline| show(outcome.quantity, baseline.value));
    let ratio = baseline.map_or_else(String::new, |baseline| format!("{:.2}", baseline.ratio));
    let range =
        baseline.map_or_else(String::new, |baseline| format!("{:.2} to {:.2}", baseline.lowest, baseline.highest));
    let verdict = outcome.is_met().map_or("", |met| if met { "met" } else { "MISS" });
    // The CPU time is per call, so it does not describe the traffic beside the calls.
    let cpu = |us| if outcome.quantity == Quantity::BesideMibPerSecond { String::new() } else { micros(us) };
    let base_cpu = baseline.map_or_else(String::new, |baseline| cpu(baseline.cpu_us));
    let target = outcome.target_text();
    let our_cpu = cpu(outcome.ours_cpu_us);
    let what = &outcome.what;
    let library = baseline.and_then(|baseline| baseline.library).unwrap_or_default();
    format!(
        "{what:<36}{library:<11}{value:>12}{ours:>12}{ratio:>8}{range:>16}  {target:<12}{verdict:>5}{base_cpu:>11}{our_cpu:>11}"
    )
}

fn show(quantity: Quantity, value: f64) -> String {
    match quantity {
        Quantity::PerSecond => rate(value),
        Quantity::MibPerSecond | Quantity::BesideMibPerSecond => {
            format!("{value:.*} MiB/s", usize::from(value < 100.0))
        }
        Quantity::P50 | Quantity::P99 | Quantity::Cpu => micros(value),
    }
}

pub(crate) fn rate(per_second: f64) -> String {
    match per_second {
        1e6.. => format!("{:.2} M/s", per_second / 1e6),
        1e4.. => format!("{:.0} k/s", per_second / 1e3),
        _ => format!("{per_second:.0} /s"),
    }
}

fn micros(us: f64) -> String {
    match us {
        1e3.. => format!("{:.2} ms", us / 1e3),
        100.0.. => format!("{us:.0} us"),
        10.0.. => format!("{us:.1} us"),
        _ => format!("{us:.2} us"),
    }
}
