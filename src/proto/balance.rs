//! Selection of the node or mailbox that gets a call to a group.
//!
//! Two random candidates are compared, and the one with the lower load is selected: the power of two choices
//! (M. Mitzenmacher, "The Power of Two Choices in Randomized Load Balancing", IEEE TPDS 2001). It needs no messages between
//! nodes, and callers do not all choose the same least loaded member.
//!
//! The load is the number of pending calls of this node. If one candidate responds much more slowly than the other, it is
//! multiplied by the recent latency, as in the "peak EWMA" balancer of Finagle. A candidate that fails is skipped for some
//! time.

use std::collections::HashMap;
use std::hash::Hash;
use std::time::{Duration, Instant};

/// Time for which a candidate is skipped after its first failure. It doubles with each further failure in a row.
const FIRST_EJECTION: Duration = Duration::from_secs(1);

/// Longest time for which a candidate is skipped.
const LONGEST_EJECTION: Duration = Duration::from_secs(30);

/// Time constant with which the latency of a candidate without calls is forgotten, so that it is tried again.
const LATENCY_DECAY: Duration = Duration::from_secs(1);

/// Latencies within this factor are considered equal, so that nodes at similar distances get the same load.
const EQUAL_LATENCY: f64 = 2.0;

/// Time after which an unused entry is removed.
const MAX_UNUSED: Duration = Duration::from_secs(60);

/// Pending calls, latencies and failures of the candidates that were called recently.
#[derive(Debug)]
pub(crate) struct Balancer<K> {
    entries: HashMap<K, Entry>,
    /// Time at which unused entries were last removed.
    pruned: Option<Instant>,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    pending: u32,
    /// Latency of the last responses in seconds; the highest one is forgotten slowly. `None` before the first response.
    latency: Option<f64>,
    /// Time of the last change.
    updated: Instant,
    /// Failures since the last success.
    failures: u32,
    ejected_until: Option<Instant>,
}

impl Entry {
    /// Returns the latency, which decays while there are no responses.
    fn latency(&self, now: Instant) -> Option<f64> {
        let idle = now.saturating_duration_since(self.updated).as_secs_f64();
        self.latency.map(|latency| latency * (-idle / LATENCY_DECAY.as_secs_f64()).exp())
    }
}

impl<K> Default for Balancer<K> {
    fn default() -> Self {
        Self { entries: HashMap::new(), pruned: None }
    }
}

impl<K: Clone + Eq + Hash> Balancer<K> {
    /// Selects one of the candidates for which `may_select` is true. Returns `None` if there is none.
    ///
    /// Candidates that failed recently, or for which `is_doubtful` is true, are selected only if there are no others.
    /// `key` returns the key of a candidate, and `random` a number below its argument.
    pub(crate) fn select<'a, T>(
        &self,
        candidates: &'a [T],
        key: impl Fn(&T) -> &K,
        may_select: impl Fn(&T) -> bool,
        is_doubtful: impl Fn(&K) -> bool,
        now: Instant,
        random: &mut dyn FnMut(usize) -> usize,
    ) -> Option<&'a T> {
        let is_ejected = |key: &K| {
            let ejected_until = self.entries.get(key).and_then(|entry| entry.ejected_until);
            ejected_until.is_some_and(|until| now < until)
        };
        let is_good = |candidate: &T| {
            let key = key(candidate);
            may_select(candidate) && !is_ejected(key) && !is_doubtful(key)
        };
        let first = pick(candidates, is_good, random).or_else(|| pick(candidates, &may_select, random))?;
        let second = pick(candidates, |candidate| key(candidate) != key(first) && is_good(candidate), random);
        Some(second.filter(|second| self.is_less_loaded(key(second), key(first), now)).unwrap_or(first))
    }

    /// Counts a pending call. [`end`](Self::end) must follow.
    pub(crate) fn start(&mut self, candidate: &K, now: Instant) {
        match self.entries.get_mut(candidate) {
            Some(entry) => entry.pending += 1,
            None => {
                if self.pruned.is_none_or(|at| at + MAX_UNUSED <= now) {
                    self.pruned = Some(now);
                    self.entries.retain(|_, entry| entry.pending > 0 || now < entry.updated + MAX_UNUSED);
                }
                let entry = Entry { pending: 1, latency: None, updated: now, failures: 0, ejected_until: None };
                self.entries.insert(candidate.clone(), entry);
            }
        }
    }

    fn is_less_loaded(&self, one: &K, other: &K, now: Instant) -> bool {
        let load = |key| match self.entries.get(key) {
            Some(entry) => (f64::from(entry.pending) + 1.0, entry.latency(now)),
            None => (1.0, None),
        };
        let ((one, one_latency), (other, other_latency)) = (load(one), load(other));
        let ratio = match (one_latency, other_latency) {
            (Some(one), Some(other)) if one > other * EQUAL_LATENCY || other > one * EQUAL_LATENCY => one / other,
            _ => 1.0,
        };
        one * ratio < other
    }

    /// Counts the end of a call that was started at `start`.
    pub(crate) fn end(&mut self, candidate: &K, outcome: Outcome, start: Instant, now: Instant) {
        let Some(entry) = self.entries.get_mut(candidate) else { return };
        entry.pending = entry.pending.saturating_sub(1);
        match outcome {
            Outcome::Cancelled => {}
            Outcome::Responded => {
                let latency = now.saturating_duration_since(start).as_secs_f64();
                let before = entry.latency(now).unwrap_or_default();
                (entry.latency, entry.updated) = (Some(latency.max(before)), now);
                (entry.failures, entry.ejected_until) = (0, None);
            }
            Outcome::Failed => {
                let doubled = FIRST_EJECTION.saturating_mul(1 << entry.failures.min(5));
                entry.failures = entry.failures.saturating_add(1);
                entry.updated = now;
                entry.ejected_until = Some(now + doubled.min(LONGEST_EJECTION));
            }
        }
    }
}

/// End of a call, as far as the balancer needs to know it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The caller cancelled the call.
    Cancelled,
    /// The callee responded, possibly with an error of the application.
    Responded,
    /// The callee cannot handle calls at the moment.
    Failed,
}

/// Returns a random candidate that satisfies the condition. All of these have the same probability.
pub(crate) fn pick<'a, T>(
    candidates: &'a [T],
    is_good: impl Fn(&T) -> bool,
    random: &mut dyn FnMut(usize) -> usize,
) -> Option<&'a T> {
    // Most candidates are good, so a large group is not searched for each call.
    for _ in 0..if candidates.is_empty() { 0 } else { 4 } {
        let candidate = &candidates[random(candidates.len())];
        if is_good(candidate) {
            return Some(candidate);
        }
    }
    let good: Vec<&T> = candidates.iter().filter(|candidate| is_good(candidate)).collect();
    if good.is_empty() { None } else { Some(good[random(good.len())]) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Selects among candidates that are all allowed and not doubtful.
    fn start<K: Clone + Eq + Hash>(
        balancer: &mut Balancer<K>,
        candidates: &[K],
        now: Instant,
        mut random: impl FnMut(usize) -> usize,
    ) -> Option<K> {
        let selected = balancer.select(candidates, |key| key, |_| true, |_| false, now, &mut random)?;
        balancer.start(selected, now);
        Some(selected.clone())
    }

    /// Returns the number of calls that each candidate gets, if it responds after the given time in milliseconds, and a
    /// call starts in each millisecond.
    fn calls(latencies: &[u64]) -> Vec<u64> {
        let candidates: Vec<usize> = (0..latencies.len()).collect();
        let (mut balancer, mut random) = (Balancer::default(), fastrand::Rng::with_seed(7));
        let (begin, mut running, mut calls) = (Instant::now(), Vec::new(), vec![0; latencies.len()]);
        let at = |ms| begin + Duration::from_millis(ms);
        for ms in 0..10_000 {
            running.retain(|&(candidate, start)| {
                let is_running = ms < start + latencies[candidate];
                if !is_running {
                    balancer.end(&candidate, Outcome::Responded, at(start), at(ms));
                }
                is_running
            });
            let candidate = start(&mut balancer, &candidates, at(ms), |below| random.usize(..below)).unwrap();
            calls[candidate] += 1;
            running.push((candidate, ms));
        }
        calls
    }

    #[test]
    fn similar_members_get_similar_load() {
        let calls = calls(&[5, 6, 5, 8]);
        assert!(calls.iter().all(|&calls| (2_000..=3_000).contains(&calls)), "{calls:?}");
    }

    /// So few calls do not change the 99th percentile of the latency.
    #[test]
    fn slow_member_gets_less_than_one_percent() {
        let calls = calls(&[5, 5, 5, 50]);
        assert!((1..100).contains(&calls[3]), "{calls:?}");
    }

    #[test]
    fn failed_member_is_skipped_for_a_growing_time() {
        let (mut balancer, now) = (Balancer::default(), Instant::now());
        let select = |balancer: &mut Balancer<char>, now| {
            let selected = start(balancer, &['a', 'b'], now, |_| 0).unwrap();
            balancer.end(&selected, Outcome::Cancelled, now, now);
            selected
        };
        assert_eq!(select(&mut balancer, now), 'a');
        for seconds in [1, 2, 4, 8, 16, 30, 30] {
            start(&mut balancer, &['a'], now, |_| 0);
            balancer.end(&'a', Outcome::Failed, now, now);
            let end = now + Duration::from_secs(seconds);
            assert_eq!(select(&mut balancer, end - Duration::from_millis(1)), 'b');
            assert_eq!(select(&mut balancer, end), 'a');
        }
        start(&mut balancer, &['a'], now, |_| 0);
        balancer.end(&'a', Outcome::Responded, now, now);
        assert_eq!(select(&mut balancer, now), 'a');
    }

    #[test]
    fn all_failed_members_are_used_again() {
        let (mut balancer, now) = (Balancer::default(), Instant::now());
        start(&mut balancer, &['a'], now, |_| 0);
        balancer.end(&'a', Outcome::Failed, now, now);
        assert_eq!(start(&mut balancer, &['a'], now, |_| 0), Some('a'));
        assert_eq!(start(&mut balancer, &[], now, |_| 0), None);
    }

    #[test]
    fn doubtful_member_is_selected_only_if_there_is_no_other() {
        let (balancer, now) = (Balancer::default(), Instant::now());
        let select = |may_select: fn(&char) -> bool| {
            let selected = balancer.select(&['a', 'b'], |key| key, may_select, |key| *key == 'a', now, &mut |_| 0);
            selected.copied()
        };
        assert_eq!([select(|_| true), select(|_| true)], [Some('b'); 2]);
        assert_eq!(select(|key| *key != 'b'), Some('a'));
        assert_eq!(select(|_| false), None);
    }

    #[test]
    fn unused_members_are_forgotten() {
        let (mut balancer, now) = (Balancer::default(), Instant::now());
        for member in 0..100 {
            start(&mut balancer, &[member], now, |_| 0);
            balancer.end(&member, Outcome::Responded, now, now);
        }
        start(&mut balancer, &[100], now + MAX_UNUSED, |_| 0);
        assert_eq!(balancer.entries.len(), 1);
    }
}
