//! The store of the user with the optional methods for conflicts, timers and keys, but without those for records.

use std::fs::File;

use distribute::Bytes;
use distribute_entities::store::{
    Change, CheckedWrite, KeyScan, Row, SaveOutcome, Store, TimedState, TimerChange, TimerScan, Write, conformance,
};
use distribute_entities::{Key, StoreError};

use super::{Content, Entry, FileStore};

#[derive(Default)]
pub(crate) struct CompleteStore(FileStore);

/// Runs the conformance tests of the library.
pub(crate) async fn check() {
    let open = CompleteStore::default;
    conformance::check(open(), open()).await;
    conformance::check_conflicts(open(), open()).await;
    conformance::check_keys(open()).await;
    conformance::check_timers(open()).await;
}

impl Content {
    fn replace(&mut self, log: &File, checked: &CheckedWrite) -> SaveOutcome {
        let write = &checked.write;
        if !self.is_owner(write) {
            return SaveOutcome::Fenced;
        }
        if !checked.may_replace(self.writes.get(&write.key)) {
            return SaveOutcome::Conflict;
        }
        let due = match checked.timer {
            TimerChange::Keep => self.timers.get(&write.key).copied(),
            TimerChange::Remove => None,
            TimerChange::Set(due) => Some(due),
        };
        self.append(log, vec![Entry::Replace(write.clone(), due)]);
        SaveOutcome::Saved
    }

    fn timed_state(&self, key: &Key) -> TimedState {
        let state = self.writes.get(key).and_then(|write| write.state.clone());
        TimedState { state, due: self.timers.get(key).copied() }
    }

    fn scan(&self, scan: &KeyScan) -> impl Iterator<Item = &Write> {
        let end = scan.end();
        self.writes.values().filter(move |write| (scan.start.as_bytes()..&end).contains(&write.key.as_bytes()))
    }
}

impl Store for CompleteStore {
    async fn rows(&self, kind: &str, prefix: &str) -> Result<Vec<Row>, StoreError> {
        self.0.rows(kind, prefix).await
    }

    async fn swap(&self, kind: &str, changes: &[Change]) -> Result<Vec<bool>, StoreError> {
        self.0.swap(kind, changes).await
    }

    async fn load(&self, kind: &str, keys: &[Key]) -> Result<Vec<Option<Bytes>>, StoreError> {
        self.0.load(kind, keys).await
    }

    async fn save(&self, kind: &str, writes: &[Write]) -> Result<Vec<bool>, StoreError> {
        self.0.save(kind, writes).await
    }

    async fn save_checked(&self, kind: &str, writes: &[CheckedWrite]) -> Result<Vec<SaveOutcome>, StoreError> {
        Ok(self.0.with_log(kind, |content, log| writes.iter().map(|write| content.replace(&log, write)).collect()))
    }

    async fn load_timed(&self, kind: &str, keys: &[Key]) -> Result<Vec<TimedState>, StoreError> {
        Ok(self.0.with_log(kind, |content, _| keys.iter().map(|key| content.timed_state(key)).collect()))
    }

    async fn scan_timers(&self, kind: &str, scan: &TimerScan) -> Result<Vec<(u64, Key)>, StoreError> {
        let timers = self.0.with_log(kind, |content, _| content.timers.clone());
        let mut page: Vec<_> = timers.into_iter().map(|(key, due)| (due, key)).collect();
        page.retain(|timer| *timer > scan.after);
        page.retain(|(due, key)| *due <= scan.until && scan.shards.contains(&key.shard()));
        page.sort();
        page.truncate(scan.limit.into());
        Ok(page)
    }

    async fn scan_keys(&self, kind: &str, scan: &KeyScan) -> Result<Vec<Key>, StoreError> {
        self.0.with_log(kind, |content, _| {
            let stored = content.scan(scan).filter(|write| write.state.is_some());
            Ok(stored.take(scan.limit.into()).map(|write| write.key.clone()).collect())
        })
    }

    async fn remove_tombstones(&self, kind: &str, scan: &KeyScan) -> Result<Option<Key>, StoreError> {
        self.0.with_log(kind, |content, log| {
            let mut page: Vec<_> = content.scan(scan).take(scan.limit.into()).collect();
            let last = page.last().map(|write| write.key.clone());
            page.retain(|write| write.state.is_none() && write.epoch < content.version(&write.shard_row()));
            let entries = page.iter().map(|write| Entry::Forget(write.key.clone())).collect();
            content.append(&log, entries);
            Ok(last)
        })
    }
}
