//! Delays of the timers that have failed. Each one ends when its timer succeeds, is cancelled or is set by a call. An early
//! time from the hook `activated` does not end it, because that runs after each panic.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use crate::entity::Times;
use crate::key::Key;

const MIN_DELAY: Duration = Duration::from_secs(1);
const MAX_DELAY: Duration = Duration::from_secs(300);

/// Maximum number of keys. A further one replaces another, and waits as long as it is overdue.
const MAX_KEYS: usize = 4096;

#[derive(Default)]
pub(super) struct Backoffs(BTreeMap<Key, Vec<Backoff>>);

struct Backoff {
    name: &'static str,
    /// Time in the state at the first failure.
    due: SystemTime,
    delay: Duration,
    retry_at: SystemTime,
}

impl Backoffs {
    /// Returns the time of the next attempt.
    pub(super) fn on_failure(&mut self, key: &Key, name: &'static str, due: SystemTime, now: SystemTime) -> SystemTime {
        let is_full = self.0.len() >= MAX_KEYS && !self.0.contains_key(key);
        if is_full {
            // Not a recent one, whose delay may not be in the index yet.
            let failed_at = |backoffs: &[Backoff]| backoffs.last().map(|last| last.retry_at - last.delay);
            let oldest = self.0.iter().min_by_key(|(_, backoffs)| failed_at(backoffs)).map(|(key, _)| key.clone());
            self.0.remove(&oldest.expect("the table is full"));
        }
        let backoffs = self.0.entry(key.clone()).or_default();
        let earlier = backoffs.extract_if(.., |backoff| backoff.name == name).next();
        let (due, delay) = match earlier {
            Some(earlier) => (earlier.due, MAX_DELAY.min(2 * earlier.delay)),
            None if is_full => (due, now.duration_since(due).unwrap_or_default().clamp(MIN_DELAY, MAX_DELAY)),
            None => (due, MIN_DELAY),
        };
        backoffs.push(Backoff { name, due, delay, retry_at: now + delay });
        now + delay
    }

    pub(super) fn on_saved(&mut self, key: &Key, times: &Times, now: SystemTime) {
        self.retain(key, |backoff| {
            times.iter().any(|(name, due)| *name == backoff.name && *due <= backoff.retry_at.max(now))
        });
    }

    pub(super) fn end(&mut self, key: &Key, name: &str) {
        self.retain(key, |backoff| backoff.name != name);
    }

    fn retain(&mut self, key: &Key, is_kept: impl Fn(&Backoff) -> bool) {
        let Some(backoffs) = self.0.get_mut(key) else { return };
        backoffs.retain(is_kept);
        if backoffs.is_empty() {
            self.0.remove(key);
        }
    }

    /// Returns the time at which the next timer of a key may run, and its position in `times`.
    pub(super) fn next(&self, key: &Key, times: &Times) -> Option<(SystemTime, usize)> {
        let start = |&(name, due): &(&str, SystemTime)| {
            let backoff = self.0.get(key).into_iter().flatten().find(|it| it.name == name);
            backoff.map_or(due, |backoff| backoff.retry_at.max(due))
        };
        times.iter().map(start).zip(0..).min()
    }

    /// Ends the delays that a step back of the clock has prolonged, and returns their keys.
    pub(super) fn end_prolonged(&mut self, now: SystemTime) -> Vec<Key> {
        let mut keys = Vec::new();
        for (key, backoffs) in &mut self.0 {
            for backoff in backoffs.iter_mut().filter(|backoff| backoff.retry_at > now + 2 * backoff.delay) {
                backoff.retry_at = now;
                keys.push(key.clone());
            }
        }
        keys
    }

    pub(super) fn keep_shards(&mut self, shards: &[u16]) {
        self.0.retain(|key, _| shards.binary_search(&key.shard()).is_ok());
    }

    pub(super) fn oldest(&self) -> Option<(SystemTime, &Key)> {
        self.0.iter().flat_map(|(key, backoffs)| backoffs.iter().map(move |backoff| (backoff.due, key))).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_beyond_the_limit_wait_as_long_as_they_are_overdue() {
        let now = SystemTime::UNIX_EPOCH;
        let mut backoffs = Backoffs::default();
        for key in 0..MAX_KEYS {
            assert_eq!(backoffs.on_failure(&key.to_string().into(), "timer", now, now), now + MIN_DELAY);
        }
        assert_eq!(backoffs.on_failure(&"further".into(), "timer", now, now + 3 * MIN_DELAY), now + 6 * MIN_DELAY);
        assert_eq!(backoffs.0.len(), MAX_KEYS);
    }
}
