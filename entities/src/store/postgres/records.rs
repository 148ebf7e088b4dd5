//! Records. Their first write creates their table.

use tokio_postgres::types::Type;

use super::scans::{number, times};
use super::transaction::Argument;
use super::{PostgresStore, array, listed_positions, outcomes, sql, text, value};
use crate::error::StoreError;
use crate::store::{BATCH_SIZE, Record, RecordRemoval, RecordScan, RecordWrite, SaveOutcome, TimerChange, Write};

impl PostgresStore {
    async fn has_record_table(&self) -> Result<bool, StoreError> {
        self.has_table(&self.0.tables.has_records, sql::HAS_RECORD_TABLE).await
    }

    async fn create_record_table(&self) -> Result<(), StoreError> {
        if !self.has_record_table().await? {
            self.0.run(sql::RECORD_TABLE, Vec::new()).await?;
        }
        Ok(())
    }

    pub(super) async fn save_with_records(
        &self,
        kind: &str,
        writes: &[RecordWrite],
    ) -> Result<Vec<SaveOutcome>, StoreError> {
        let _turn = self.0.turn_of_states().await;
        self.create_record_table().await?;
        let statement = if writes.iter().any(|write| timer(write) != TimerChange::Keep) {
            self.create_timer_table().await?;
            sql::SAVE_TIMED_RECORDS
        } else {
            sql::SAVE_RECORDS
        };
        let rows = self.0.run(statement, save_arguments(kind, writes)).await?;
        let mut outcomes = outcomes(&rows, writes.len())?;

        let conflicts = outcomes.iter_mut().zip(writes).filter(|(outcome, _)| **outcome == SaveOutcome::Conflict);
        let (conflicts, states): (Vec<_>, Vec<_>) =
            conflicts.filter_map(|(outcome, write)| Some((outcome, &write.state.as_ref()?.write))).unzip();
        if !conflicts.is_empty() {
            // The other writes have taken effect, regardless of the error.
            let are_stored =
                self.are_stored(kind, &states).await.map_err(|error| StoreError::Unavailable(error.to_string()))?;
            for (outcome, _) in conflicts.into_iter().zip(are_stored).filter(|(_, is_stored)| *is_stored) {
                *outcome = SaveOutcome::Saved;
            }
        }
        Ok(outcomes)
    }

    async fn are_stored(&self, kind: &str, writes: &[&Write]) -> Result<Vec<bool>, StoreError> {
        let arguments = vec![
            text(kind),
            array(writes.iter().map(|write| write.key.as_bytes().to_vec()), Type::BYTEA_ARRAY),
            array(writes.iter().map(|write| write.epoch.cast_signed()), Type::INT8_ARRAY),
            array(writes.iter().map(|write| write.sequence.cast_signed()), Type::INT8_ARRAY),
        ];
        listed_positions(&self.0.run(sql::REPETITIONS, arguments).await?, writes.len())
    }

    pub(super) async fn scan_records(&self, kind: &str, scan: &RecordScan) -> Result<Vec<Record>, StoreError> {
        let _turn = self.0.turn_of_states().await;
        if !self.has_record_table().await? {
            return Ok(Vec::new());
        }
        let arguments = || {
            let shards = array(scan.shards.iter().copied().map(i32::from), Type::INT4_ARRAY);
            let size = scan.size.min(BATCH_SIZE as u32);
            vec![text(kind), text(&scan.start), text(&scan.end), shards, number(scan.limit), number(size)]
        };
        let rows = self.0.read(sql::RECORDS, arguments).await?;
        let record = |row| {
            let shard = value::<i32>(row, 0)? as u16;
            Ok(Record { shard, name: value(row, 1)?, value: value::<Vec<u8>>(row, 2)?.into() })
        };
        rows.iter().map(record).collect()
    }

    pub(super) async fn remove_records(&self, kind: &str, removals: &[RecordRemoval]) -> Result<Vec<bool>, StoreError> {
        let _turn = self.0.turn_of_states().await;
        self.create_record_table().await?;
        let arguments = vec![
            text(kind),
            array(removals.iter().map(RecordRemoval::shard_row), Type::TEXT_ARRAY),
            array(removals.iter().map(|removal| removal.epoch.cast_signed()), Type::INT8_ARRAY),
            array(removals.iter().map(|removal| removal.name.clone()), Type::TEXT_ARRAY),
        ];
        listed_positions(&self.0.run(sql::REMOVE_RECORDS, arguments).await?, removals.len())
    }
}

fn timer(write: &RecordWrite) -> TimerChange {
    write.state.as_ref().map_or(TimerChange::Keep, |state| state.timer)
}

fn save_arguments(kind: &str, writes: &[RecordWrite]) -> Vec<Argument> {
    let states = writes.iter().map(|write| write.state.as_ref());
    let records = writes.iter().flat_map(|write| &write.records);
    let positions = (1i64..).zip(writes).flat_map(|(at, write)| std::iter::repeat_n(at, write.records.len()));
    vec![
        text(kind),
        array(writes.iter().map(RecordWrite::shard_row), Type::TEXT_ARRAY),
        array(states.clone().map(|state| Some(state?.write.key.as_bytes().to_vec())), Type::BYTEA_ARRAY),
        array(writes.iter().map(|write| i32::from(write.shard)), Type::INT4_ARRAY),
        array(writes.iter().map(|write| write.epoch.cast_signed()), Type::INT8_ARRAY),
        array(states.clone().map(|state| Some(state?.write.sequence.cast_signed())), Type::INT8_ARRAY),
        array(states.clone().map(|state| state?.write.state.as_deref().map(Vec::from)), Type::BYTEA_ARRAY),
        array(states.map(|state| state?.expected.map(Vec::from)), Type::BYTEA_ARRAY),
        times(writes.iter().map(timer)),
        array(positions, Type::INT8_ARRAY),
        array(records.clone().map(|record| record.name.clone()), Type::TEXT_ARRAY),
        array(records.clone().map(|record| i32::from(record.shard)), Type::INT4_ARRAY),
        array(records.map(|record| record.value.to_vec()), Type::BYTEA_ARRAY),
    ]
}
