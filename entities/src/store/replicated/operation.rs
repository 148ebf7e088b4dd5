//! The methods of [`Store`](crate::store::Store) as values, and their effect on the tables.

use distribute::{Bytes, Message};
use rusqlite::{Connection, Result};
use serde::{Deserialize, Serialize};

use super::format::{Command, Entry, Payload};
use super::schema;
use super::verifier::Verifier;
use crate::error::StoreError;
use crate::key::Key;
use crate::store::sqlite::room::Purpose;
use crate::store::sqlite::tables::Tables;
use crate::store::{
    Change, CheckedWrite, KeyScan, Record, RecordRemoval, RecordScan, RecordWrite, Row, SaveOutcome, TimedState,
    TimerScan, Write,
};

/// Maximum size of the keys and states of one save, in bytes. The rest of a message of the default size is for the
/// headers of the request and of the entry.
pub(super) const MAX_WRITE_SIZE: usize = (16 << 20) - (64 << 10);

/// Maximum size of an encoded [`Update`], in bytes. A larger entry would fit into no message, and block the log.
pub(super) const MAX_UPDATE_SIZE: usize = MAX_WRITE_SIZE + (32 << 10);

pub(super) fn check_size(encoded: &Bytes) -> Result<(), StoreError> {
    match encoded.len() {
        ..=MAX_UPDATE_SIZE => Ok(()),
        size => Err(StoreError::Denied(format!("write has {size} bytes, at most {MAX_UPDATE_SIZE} are allowed"))),
    }
}

/// A call that writes. The log stores its encoding, so neither that nor the meaning of a variant may ever change.
#[derive(Clone, Debug, Serialize, Deserialize, Message)]
#[message(tag = "distribute.store.update")]
pub(super) struct Update {
    pub(super) kind: String,
    pub(super) action: Action,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Action {
    Swap(Vec<Change>),
    Save(Vec<Write>),
    SaveChecked(Vec<CheckedWrite>),
    RemoveTombstones(KeyScan),
    SaveWithRecords(Vec<RecordWrite>),
    RemoveRecords(Vec<RecordRemoval>),
}

/// A call that reads.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Query {
    Rows(String),
    Load(Vec<Key>),
    LoadTimed(Vec<Key>),
    ScanTimers(TimerScan),
    ScanKeys(KeyScan),
    ScanRecords(RecordScan),
}

/// The result of an [`Action`] or of a [`Query`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Output {
    /// The result of an entry without an update.
    Nothing,
    Passed(Vec<bool>),
    Outcomes(Vec<SaveOutcome>),
    LastKey(Option<Key>),
    Rows(Vec<Row>),
    States(Vec<Option<Bytes>>),
    TimedStates(Vec<TimedState>),
    Timers(Vec<(u64, Key)>),
    Keys(Vec<Key>),
    Records(Vec<Record>),
}

/// Runs the update of an entry, if it has one. The result depends only on the tables, so it is the same on all voters. An
/// error is a fault of this voter.
pub(super) fn apply(connection: &Connection, entry: &Entry) -> Result<Output> {
    let Payload::Command(Command::Update { encoded, .. }) = &entry.payload else { return Ok(Output::Nothing) };
    let Update { kind, action } = schema::decode(encoded.clone())?;
    action.verify(Verifier { connection, kind: &kind })?;
    action.run(Tables::new(connection, &kind))
}

impl Action {
    /// Verifies the rows on which the action depends.
    fn verify(&self, verifier: Verifier<'_>) -> Result<()> {
        match self {
            Self::Swap(changes) => verifier.rows(changes.iter().map(|change| change.name.clone())),
            Self::Save(writes) => verifier.writes(writes.iter()),
            Self::SaveChecked(writes) => verifier.checked_writes(writes.iter()),
            Self::RemoveTombstones(scan) => verifier.tombstones(scan),
            Self::SaveWithRecords(writes) => {
                verifier.rows(writes.iter().map(RecordWrite::shard_row))?;
                verifier.checked_writes(writes.iter().filter_map(|write| write.state.as_ref()))
            }
            Self::RemoveRecords(removals) => verifier.rows(removals.iter().map(RecordRemoval::shard_row)),
        }
    }

    fn run(&self, tables: Tables<'_>) -> Result<Output> {
        match self {
            Self::Swap(changes) => tables.swap(changes).map(Output::Passed),
            Self::Save(writes) => tables.save(writes).map(Output::Passed),
            Self::SaveChecked(writes) => tables.save_checked(writes).map(Output::Outcomes),
            Self::RemoveTombstones(scan) => tables.remove_tombstones(scan).map(Output::LastKey),
            Self::SaveWithRecords(writes) => tables.save_with_records(writes).map(Output::Outcomes),
            Self::RemoveRecords(removals) => tables.remove_records(removals).map(Output::Passed),
        }
    }

    pub(super) fn purpose(&self) -> Purpose {
        match self {
            Self::Swap(_) | Self::RemoveTombstones(_) | Self::RemoveRecords(_) => Purpose::Upkeep,
            Self::Save(writes) => Purpose::of_writes(writes),
            Self::SaveChecked(writes) => Purpose::of_writes(writes.iter().map(|checked| &checked.write)),
            Self::SaveWithRecords(writes) => Purpose::of_records(writes),
        }
    }
}

impl Query {
    /// Also verifies the rows on which the result depends.
    pub(super) fn run(&self, connection: &Connection, kind: &str) -> Result<Output> {
        let tables = Tables::new(connection, kind);
        let verifier = Verifier { connection, kind };
        let state_size = |state: &Option<Bytes>| state.as_ref().map_or(0, Bytes::len);
        match self {
            Self::Rows(prefix) => {
                verifier.rows_with_prefix(prefix)?;
                tables.rows(prefix).map(Output::Rows)
            }
            Self::Load(keys) => {
                let states = fitting(tables.load(keys)?, state_size);
                verifier.states(keys.iter().take(states.len()))?;
                Ok(Output::States(states))
            }
            Self::LoadTimed(keys) => {
                let states = fitting(tables.load_timed(keys)?, |timed| state_size(&timed.state));
                verifier.states(keys.iter().take(states.len()))?;
                verifier.timers(keys.iter().take(states.len()))?;
                Ok(Output::TimedStates(states))
            }
            Self::ScanTimers(scan) => {
                let timers = tables.scan_timers(scan)?;
                verifier.timer_page(scan, &timers)?;
                Ok(Output::Timers(timers))
            }
            Self::ScanKeys(scan) => {
                let keys = tables.scan_keys(scan)?;
                verifier.key_page(scan, &keys)?;
                Ok(Output::Keys(keys))
            }
            Self::ScanRecords(scan) => {
                let records = fitting(tables.scan_records(scan)?, Record::encoded_size);
                verifier.record_page(scan, &records)?;
                Ok(Output::Records(records))
            }
        }
    }
}

/// Removes the last item of a batch if the response would be too large with it.
fn fitting<T>(mut items: Vec<T>, size_of: impl Fn(&T) -> usize) -> Vec<T> {
    if items.len() > 1 && items.iter().map(size_of).sum::<usize>() > MAX_WRITE_SIZE / 2 {
        items.pop();
    }
    items
}
