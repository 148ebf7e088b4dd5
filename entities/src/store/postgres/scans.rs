//! Scans of the keys, and the index of timers. The first write of a kind with timers creates its table.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use distribute::Bytes;
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::transaction::Argument;
use super::{PostgresStore, array, column, load_arguments, sql, text, value};
use crate::error::StoreError;
use crate::key::Key;
use crate::store::{KeyScan, TimedState, TimerChange, TimerScan};

/// Parts of the database that are known to exist.
#[derive(Default)]
pub(super) struct Tables {
    /// Set when the main tables have a known format.
    pub(super) prepared: tokio::sync::OnceCell<()>,
    pub(super) has_records: AtomicBool,
    has_timers: AtomicBool,
    pub(super) has_kind_index: AtomicBool,
    pub(super) has_tried_index: Arc<AtomicBool>,
}

impl PostgresStore {
    async fn has_timer_table(&self) -> Result<bool, StoreError> {
        self.has_table(&self.0.tables.has_timers, sql::HAS_TIMER_TABLE).await
    }

    pub(super) async fn has_table(&self, is_known: &AtomicBool, query: &'static str) -> Result<bool, StoreError> {
        if !is_known.load(Ordering::Relaxed) {
            let rows = self.0.read(query, Vec::new).await?;
            is_known.fetch_or(column::<bool>(&rows)? == [true], Ordering::Relaxed);
        }
        Ok(is_known.load(Ordering::Relaxed))
    }

    pub(super) async fn create_timer_table(&self) -> Result<(), StoreError> {
        if !self.has_timer_table().await? {
            self.0.run(sql::TIMER_TABLE, Vec::new()).await?;
        }
        Ok(())
    }

    pub(super) async fn load_timed(&self, kind: &str, keys: &[Key]) -> Result<Vec<TimedState>, StoreError> {
        if !self.has_timer_table().await? {
            return Ok(self.load(kind, keys).await?.into_iter().map(TimedState::without_timer).collect());
        }
        let _turn = self.0.turn_of_states().await;
        let rows = self.0.read(sql::LOAD_TIMED, || load_arguments(kind, keys)).await?;
        let timed = |row| {
            let state = value::<Option<Vec<u8>>>(row, 0)?.map(Bytes::from);
            let due = value::<Option<i64>>(row, 1)?.map(i64::cast_unsigned);
            Ok(TimedState { state, due })
        };
        rows.iter().map(timed).collect()
    }

    pub(super) async fn scan_timers(&self, kind: &str, scan: &TimerScan) -> Result<Vec<(u64, Key)>, StoreError> {
        if !self.has_timer_table().await? {
            return Ok(Vec::new());
        }
        let statement = if self.has_kind_index().await? { sql::TIMERS_OF_KIND } else { sql::TIMERS };
        let arguments = || {
            let TimerScan { shards, after, until, limit } = scan;
            let shards = array(shards.iter().copied().map(i32::from), Type::INT4_ARRAY);
            vec![text(kind), shards, number(after.0), bytes(after.1.as_bytes()), number(*until), number(*limit)]
        };
        let _turn = self.0.turn_of_states().await;
        let rows = self.0.read(statement, arguments).await?;
        rows.iter().map(|row| Ok((value::<i64>(row, 1)?.cast_unsigned(), key(row)?))).collect()
    }

    pub(super) async fn scan_keys(&self, kind: &str, scan: &KeyScan) -> Result<Vec<Key>, StoreError> {
        let _turn = self.0.turn_of_states().await;
        self.0.read(sql::KEYS, || scan_arguments(kind, scan)).await?.iter().map(key).collect()
    }

    pub(super) async fn remove_tombstones(&self, kind: &str, scan: &KeyScan) -> Result<Option<Key>, StoreError> {
        let _turn = self.0.turn_of_states().await;
        self.0.run(sql::REMOVE_TOMBSTONES, scan_arguments(kind, scan)).await?.first().map(key).transpose()
    }
}

pub(super) fn times(changes: impl Iterator<Item = TimerChange>) -> Argument {
    let times = changes.map(|change| match change {
        TimerChange::Keep => -1,
        TimerChange::Remove => 0,
        TimerChange::Set(due) => due.cast_signed(),
    });
    array(times, Type::INT8_ARRAY)
}

fn scan_arguments(kind: &str, scan: &KeyScan) -> Vec<Argument> {
    vec![text(kind), bytes(scan.start.as_bytes()), bytes(&scan.end()), number(scan.limit)]
}

fn bytes(bytes: &[u8]) -> Argument {
    (Box::new(bytes.to_vec()), Type::BYTEA)
}

pub(super) fn number(number: impl Into<u64>) -> Argument {
    (Box::new(number.into().cast_signed()), Type::INT8)
}

/// Reads the first column.
fn key(row: &Row) -> Result<Key, StoreError> {
    let text = str::from_utf8(value(row, 0)?);
    text.map(Key::from).map_err(|error| StoreError::InvalidContent(format!("a key is no text: {error}")))
}
