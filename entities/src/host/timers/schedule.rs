//! The keys that are due soon. A *sweep* reads them from the index, each page when the earlier ones are nearly used up.
//!
//! A save sets the time of its key. A page may be older than a save, so it can only make a time earlier.

use std::collections::{BTreeMap, BTreeSet};

use crate::key::Key;

/// Milliseconds since 1970.
pub(super) type Millis = u64;

/// Time that a sweep looks ahead. The next one starts after half of it.
const HORIZON: Millis = 60_000;

/// Maximum number of keys whose timers run, so that a backlog cannot displace calls. *Slow* keys, which wait in code of the
/// user, do not count.
const MAX_RUNNING: usize = 256;
const MAX_SLOW: usize = 8192;

/// Maximum number of waiting keys. Beyond it, the later half is left to a new sweep.
const MAX_WAITING: usize = 65_536;

/// Number of waiting keys of the earlier pages at which the next one is read.
const LOW_WATER: usize = 500;

#[derive(Default)]
pub(super) struct Schedule {
    /// Next time of each key, also of a running one.
    times: BTreeMap<Key, Millis>,
    /// The entries of `times` that are not running.
    waiting: BTreeSet<(Millis, Key)>,
    running: BTreeMap<Key, Millis>,
    slow: BTreeSet<Key>,
    max_slow: usize,
    /// Last time of the sweep.
    until: Millis,
    /// Last entry that the sweep has read. `None` after its end.
    cursor: Option<(Millis, Key)>,
    needs_sweep: bool,
}

impl Schedule {
    /// Slow keys leave half of the entities in memory to calls.
    pub(super) fn new(max_active: usize) -> Self {
        Self { max_slow: (max_active / 2).saturating_sub(MAX_RUNNING).min(MAX_SLOW), ..Self::default() }
    }

    /// Returns whether this makes room for another key.
    pub(super) fn on_slow(&mut self, key: &Key) -> bool {
        self.running.contains_key(key) && self.slow.insert(key.clone())
    }

    /// Returns whether slow keys have half of all places. Failed keys leave the rest to others.
    pub(super) fn is_crowded(&self) -> bool {
        self.slow.len() >= (MAX_RUNNING + self.max_slow) / 2
    }

    pub(super) fn read_again(&mut self) {
        self.needs_sweep = true;
    }

    /// Returns the entry before the page that should be read now, and its last time.
    pub(super) fn poll_page(&mut self, now: Millis) -> Option<((Millis, Key), Millis)> {
        let is_current = (now + HORIZON / 2..=now + HORIZON).contains(&self.until);
        if std::mem::take(&mut self.needs_sweep) || !is_current {
            self.until = now + HORIZON;
            self.cursor = Some((0, "".into()));
        }
        let cursor = self.cursor.as_ref()?;
        self.waiting.range(..=cursor).nth(LOW_WATER).is_none().then(|| (cursor.clone(), self.until))
    }

    pub(super) fn on_page(&mut self, page: Vec<(Millis, Key)>) {
        self.cursor = page.last().cloned();
        for (time, key) in page {
            if self.times.get(&key).is_none_or(|known| time < *known) {
                self.set(&key, Some(time));
            }
        }
    }

    pub(super) fn set(&mut self, key: &Key, time: Option<Millis>) {
        if let Some(earlier) = self.times.remove(key) {
            self.waiting.remove(&(earlier, key.clone()));
        }
        let Some(time) = time.filter(|time| *time <= self.until) else { return };
        self.times.insert(key.clone(), time);
        if !self.running.contains_key(key) {
            self.waiting.insert((time, key.clone()));
        }
        if self.waiting.len() > MAX_WAITING {
            self.needs_sweep = true;
            while self.waiting.len() > MAX_WAITING / 2
                && let Some((_, key)) = self.waiting.pop_last()
            {
                self.times.remove(&key);
            }
        }
    }

    /// Returns when the next key can start.
    pub(super) fn poll_timeout(&self) -> Option<Millis> {
        let max_running = MAX_RUNNING + self.slow.len().min(self.max_slow);
        self.waiting.first().filter(|_| self.running.len() < max_running).map(|(time, _)| *time)
    }

    /// Returns a key that is due. [`on_finished`](Self::on_finished) must follow.
    pub(super) fn poll_start(&mut self, now: Millis) -> Option<Key> {
        self.poll_timeout().filter(|time| *time <= now)?;
        let (time, key) = self.waiting.pop_first()?;
        self.times.remove(&key);
        self.running.insert(key.clone(), time);
        Some(key)
    }

    /// `retry_at` is present if the index may still have the old time.
    pub(super) fn on_finished(&mut self, key: &Key, retry_at: Option<Millis>) {
        self.running.remove(key).expect("the key has started");
        self.slow.remove(key);
        self.set(key, self.times.get(key).copied().max(retry_at));
    }

    /// Returns the earliest key that runs or waits.
    pub(super) fn oldest(&self) -> Option<(Millis, &Key)> {
        let running = self.running.iter().map(|(key, time)| (*time, key));
        running.chain(self.waiting.first().map(|(time, key)| (*time, key))).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(count: usize) -> Vec<(Millis, Key)> {
        (0..count).map(|number| (1, format!("{number:06}").into())).collect()
    }

    fn with_page(page: Vec<(Millis, Key)>) -> Schedule {
        let mut schedule = Schedule::default();
        assert_eq!(schedule.poll_page(1000), Some(((0, "".into()), 1000 + HORIZON)));
        schedule.on_page(page);
        schedule
    }

    #[test]
    fn next_page_is_read_when_few_keys_remain() {
        let mut schedule = with_page(entries(LOW_WATER + 1));
        assert_eq!(schedule.poll_page(1000), None);
        schedule.poll_start(1000).unwrap();
        assert_eq!(schedule.poll_page(1000).unwrap().0, entries(LOW_WATER + 1)[LOW_WATER]);
        assert_eq!(std::iter::from_fn(|| schedule.poll_start(1000)).count(), MAX_RUNNING - 1);
    }

    #[test]
    fn slow_keys_make_room_up_to_a_limit() {
        for (max_active, max_running) in [(512, 256), (514, 257), (100_000, MAX_RUNNING + MAX_SLOW)] {
            let mut schedule = Schedule { max_slow: Schedule::new(max_active).max_slow, ..with_page(entries(9000)) };
            while let Some(key) = schedule.poll_start(1000) {
                assert!(schedule.on_slow(&key));
                assert_eq!(schedule.is_crowded(), schedule.running.len() >= max_running / 2);
            }
            assert_eq!(schedule.running.len(), max_running);
        }
    }

    #[test]
    fn sweep_repeats_after_half_the_horizon_or_a_step_back() {
        for (now, repeats) in [(999, true), (1000, false), (31_000, false), (31_001, true)] {
            assert_eq!(with_page(Vec::new()).poll_page(now).is_some(), repeats, "{now}");
        }
    }

    #[test]
    fn old_page_does_not_delay_a_key_and_a_key_runs_once_at_a_time() {
        let key = Key::from("a");
        let mut schedule = with_page(Vec::new());
        schedule.set(&key, Some(2000));
        schedule.on_page(vec![(3000, key.clone())]);
        assert_eq!(schedule.poll_start(1999), None);
        assert_eq!(schedule.poll_start(2000), Some(key.clone()));
        schedule.set(&key, Some(1500));
        assert_eq!(schedule.poll_start(2000), None);
        schedule.on_finished(&key, None);
        assert_eq!(schedule.poll_timeout(), Some(1500));
    }

    #[test]
    fn distant_and_surplus_keys_take_no_memory() {
        let mut schedule = with_page(Vec::new());
        entries(MAX_WAITING).iter().for_each(|(time, key)| schedule.set(key, Some(*time)));
        schedule.set(&"distant".into(), Some(1001 + HORIZON));
        assert_eq!(schedule.times.len(), MAX_WAITING);
        assert_eq!(schedule.poll_page(1000), None);
        schedule.set(&"surplus".into(), Some(1000 + HORIZON));
        assert_eq!(schedule.times.len(), MAX_WAITING / 2);
        assert!(schedule.poll_page(1000).is_some());
    }
}
