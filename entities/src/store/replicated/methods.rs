//! The update or the query for each method of [`Store`](crate::store::Store).

use distribute::Bytes;

use super::ReplicatedStore;
use super::client::unexpected;
use super::operation::{Action, Output, Query};
use crate::error::StoreError;
use crate::key::Key;
use crate::store::{
    Change, CheckedWrite, KeyScan, Record, RecordRemoval, RecordScan, RecordWrite, Row, SaveOutcome, TimedState,
    TimerScan, Write,
};

impl ReplicatedStore {
    pub(super) async fn rows(&self, kind: &str, prefix: &str) -> Result<Vec<Row>, StoreError> {
        match self.0.query(kind, Query::Rows(prefix.to_owned())).await? {
            Output::Rows(output) => Ok(output),
            _ => Err(unexpected()),
        }
    }

    pub(super) async fn swap(&self, kind: &str, changes: &[Change]) -> Result<Vec<bool>, StoreError> {
        match self.0.update(kind, Action::Swap(changes.to_vec())).await? {
            Output::Passed(output) => Ok(output),
            _ => Err(unexpected()),
        }
    }

    pub(super) async fn load(&self, kind: &str, keys: &[Key]) -> Result<Vec<Option<Bytes>>, StoreError> {
        match self.0.query(kind, Query::Load(keys.to_vec())).await? {
            Output::States(output) => Ok(output),
            _ => Err(unexpected()),
        }
    }

    pub(super) async fn save(&self, kind: &str, writes: &[Write]) -> Result<Vec<bool>, StoreError> {
        match self.0.update(kind, Action::Save(writes.to_vec())).await? {
            Output::Passed(output) => Ok(output),
            _ => Err(unexpected()),
        }
    }

    pub(super) async fn save_checked(
        &self,
        kind: &str,
        writes: &[CheckedWrite],
    ) -> Result<Vec<SaveOutcome>, StoreError> {
        match self.0.update(kind, Action::SaveChecked(writes.to_vec())).await? {
            Output::Outcomes(output) => Ok(output),
            _ => Err(unexpected()),
        }
    }

    pub(super) async fn load_timed(&self, kind: &str, keys: &[Key]) -> Result<Vec<TimedState>, StoreError> {
        match self.0.query(kind, Query::LoadTimed(keys.to_vec())).await? {
            Output::TimedStates(output) => Ok(output),
            _ => Err(unexpected()),
        }
    }

    pub(super) async fn scan_timers(&self, kind: &str, scan: &TimerScan) -> Result<Vec<(u64, Key)>, StoreError> {
        match self.0.query(kind, Query::ScanTimers(scan.clone())).await? {
            Output::Timers(output) => Ok(output),
            _ => Err(unexpected()),
        }
    }

    pub(super) async fn scan_keys(&self, kind: &str, scan: &KeyScan) -> Result<Vec<Key>, StoreError> {
        match self.0.query(kind, Query::ScanKeys(scan.clone())).await? {
            Output::Keys(output) => Ok(output),
            _ => Err(unexpected()),
        }
    }

    pub(super) async fn remove_tombstones(&self, kind: &str, scan: &KeyScan) -> Result<Option<Key>, StoreError> {
        match self.0.update(kind, Action::RemoveTombstones(scan.clone())).await? {
            Output::LastKey(output) => Ok(output),
            _ => Err(unexpected()),
        }
    }

    pub(super) async fn save_with_records(
        &self,
        kind: &str,
        writes: &[RecordWrite],
    ) -> Result<Vec<SaveOutcome>, StoreError> {
        match self.0.update(kind, Action::SaveWithRecords(writes.to_vec())).await? {
            Output::Outcomes(output) => Ok(output),
            _ => Err(unexpected()),
        }
    }

    pub(super) async fn scan_records(&self, kind: &str, scan: &RecordScan) -> Result<Vec<Record>, StoreError> {
        match self.0.query(kind, Query::ScanRecords(scan.clone())).await? {
            Output::Records(output) => Ok(output),
            _ => Err(unexpected()),
        }
    }

    pub(super) async fn remove_records(&self, kind: &str, removals: &[RecordRemoval]) -> Result<Vec<bool>, StoreError> {
        match self.0.update(kind, Action::RemoveRecords(removals.to_vec())).await? {
            Output::Passed(output) => Ok(output),
            _ => Err(unexpected()),
        }
    }
}
