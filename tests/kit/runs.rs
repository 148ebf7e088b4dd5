//! Figures of several runs. A transfer is chaotic, so a single run can hide a fault, or fail for no reason.

use std::ops::Range;
use std::time::Duration;

use crate::{World, print_measurement, test_env};

/// One figure over all runs.
#[derive(Clone, Copy, Debug)]
pub struct Spread {
    pub mean: f64,
    pub min: f64,
    pub max: f64,
}

/// Runs a scenario with each seed, and prints the spread of each of its figures.
///
/// On a path without random faults, the seed changes little. So each run also gets an offset below a second, by which the
/// scenario delays one of its events.
pub async fn spreads<const N: usize>(
    seeds: Range<u64>,
    names: [&str; N],
    run: impl AsyncFn(World, Duration) -> [f64; N],
) -> [Spread; N] {
    let mut runs = Vec::new();
    for seed in test_env::seeds(seeds) {
        let offset = Duration::from_millis(seed * 373 % 1000);
        runs.push(run(World::new(seed), offset).await);
    }
    std::array::from_fn(|index| {
        let values = || runs.iter().map(|figures| figures[index]);
        let mean = values().sum::<f64>() / runs.len() as f64;
        let min = values().fold(f64::INFINITY, f64::min);
        let max = values().fold(f64::NEG_INFINITY, f64::max);
        print_measurement(format!("{}: {mean:.3}, from {min:.3} to {max:.3} in {} runs", names[index], runs.len()));
        Spread { mean, min, max }
    })
}
