//! Delays of the timers that have failed. Each one ends when its timer succeeds, is cancelled or is set by a call. An early
//! time from the hook `activated` does not end it, because that runs after each panic.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use crate::entity::Times;
use crate::key::Key;

const MIN_DELAY: Duration = Duration::from_secs(1);
const MAX_DELAY: Duration = Duration::from_secs(300);

/// Number of times that a timer which keeps its time runs again at once. It may handle one item of a queue in each run.
const MAX_REPEATS: u8 = 128;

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
    /// Number of runs that have changed the state, but not the time.
    repeats: u8,
    /// Whether the timer is due although `activated` has set a later time.
    is_forced: bool,
}

impl Backoffs {
    /// Returns the time of the next attempt.
    pub(super) fn on_failure(&mut self, key: &Key, name: &'static str, due: SystemTime, now: SystemTime) -> SystemTime {
        let overdue = now.duration_since(due).ok().filter(|_| self.lacks_room_for(key));
        let backoff = self.entry(key, name, due, now);
        backoff.delay = overdue.unwrap_or(2 * backoff.delay).clamp(MIN_DELAY, MAX_DELAY);
        backoff.retry_at = now + backoff.delay;
        backoff.retry_at
    }

    /// Counts a run that has changed only the rest of the state. Returns whether the next one follows at once.
    pub(super) fn may_repeat(&mut self, key: &Key, name: &'static str, due: SystemTime, now: SystemTime) -> bool {
        let backoff = self.entry(key, name, due, now);
        backoff.repeats = backoff.repeats.saturating_add(1);
        backoff.repeats <= MAX_REPEATS
    }

    pub(super) fn force(&mut self, key: &Key, name: &'static str, due: SystemTime, now: SystemTime) {
        self.entry(key, name, due, now).is_forced = true;
    }

    pub(super) fn has_failed(&self, key: &Key) -> bool {
        self.0.get(key).into_iter().flatten().any(|backoff| !backoff.delay.is_zero())
    }

    fn lacks_room_for(&self, key: &Key) -> bool {
        self.0.len() >= MAX_KEYS && !self.0.contains_key(key)
    }

    /// Makes the entry of a timer the last one of its key. A new one has no delay.
    fn entry(&mut self, key: &Key, name: &'static str, due: SystemTime, now: SystemTime) -> &mut Backoff {
        if self.lacks_room_for(key) {
            // Not a recent one, whose delay may not be in the index yet.
            let failed_at = |backoffs: &[Backoff]| backoffs.last().map(|last| last.retry_at - last.delay);
            let oldest = self.0.iter().min_by_key(|(_, backoffs)| failed_at(backoffs)).map(|(key, _)| key.clone());
            self.0.remove(&oldest.expect("the table is full"));
        }
        let backoffs = self.0.entry(key.clone()).or_default();
        let earlier = backoffs.extract_if(.., |backoff| backoff.name == name).next();
        let new = Backoff { name, due, delay: Duration::ZERO, retry_at: now, repeats: 0, is_forced: false };
        backoffs.push(earlier.unwrap_or(new));
        backoffs.last_mut().expect("it was just added")
    }

    pub(super) fn on_saved(&mut self, key: &Key, times: &Times, now: SystemTime) {
        self.retain(key, |backoff| {
            times
                .iter()
                .any(|(name, due)| *name == backoff.name && (backoff.is_forced || *due <= backoff.retry_at.max(now)))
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
            backoff.map_or(due, |backoff| if backoff.is_forced { backoff.retry_at } else { backoff.retry_at.max(due) })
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
