//! Rounds in which the contenders take turns, so that a change of the machine's load affects all of them.

/// Runs each contender once per round, in a random order. Returns the samples of each contender.
pub fn take_turns<C, S>(contenders: &mut [C], rounds: usize, mut run: impl FnMut(&mut C) -> S) -> Vec<Vec<S>> {
    let mut samples: Vec<_> = contenders.iter().map(|_| Vec::new()).collect();
    let mut order: Vec<_> = (0..contenders.len()).collect();
    for _ in 0..rounds {
        fastrand::shuffle(&mut order);
        for &at in &order {
            samples[at].push(run(&mut contenders[at]));
        }
    }
    samples
}
