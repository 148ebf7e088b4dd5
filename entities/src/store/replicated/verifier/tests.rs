//! Flips single bits in the file of a running voter. Each operation must then fail, or have its former result.

use std::fs;

use distribute::Bytes;
use distribute::message::Envelope;
use rusqlite::{Connection, Result};

use super::super::connections::connect;
use super::super::format::{Command, Entry, Payload, Position};
use super::super::operation::{Action, Output, Query, Update, apply};
use super::super::schema;
use crate::key::{Key, SHARDS};
use crate::store::sqlite::opening::IfMissing;
use crate::store::{
    Change, CheckedWrite, KeyScan, Record, RecordRemoval, RecordScan, RecordWrite, TimerChange, TimerScan, Write,
    digest, shard_row,
};

const KIND: &str = "test";

/// Small pages give each index two levels.
const PAGE_SIZE: usize = 512;

/// Number of items for which one query asks.
const LIMIT: u16 = 9;

fn keys() -> Vec<Key> {
    (0..36).map(|number| Key::from(format!("key/{number}"))).collect()
}

/// Every third key is deleted by its first write.
fn state(number: usize, sequence: u64) -> Option<Bytes> {
    (sequence > 1 || !number.is_multiple_of(3)).then(|| vec![sequence as u8; number % 11].into())
}

fn writes(epoch: u64, sequence: u64) -> impl Iterator<Item = CheckedWrite> {
    keys().into_iter().enumerate().map(move |(number, key)| CheckedWrite {
        write: Write { key, epoch, sequence, state: state(number, sequence) },
        expected: state(number, 1).filter(|_| sequence > 1).as_deref().map(digest),
        timer: if (number as u64 + sequence).is_multiple_of(4) {
            TimerChange::Remove
        } else {
            TimerChange::Set(sequence + number as u64)
        },
    })
}

fn with_records(epoch: u64, sequence: u64) -> Action {
    let with_record = |checked: CheckedWrite| {
        let key = &checked.write.key;
        let record = Record { shard: key.shard(), name: format!("{key}/{sequence}"), value: "value".into() };
        RecordWrite::with_state(checked, vec![record])
    };
    Action::SaveWithRecords(writes(epoch, sequence).map(with_record).collect())
}

fn claims(version: u64) -> Action {
    let claim = |key: Key| Change { name: shard_row(key.shard()), version, value: Some("host".into()) };
    Action::Swap(keys().into_iter().map(claim).collect())
}

fn run(connection: &Connection, action: &Action) -> Result<Output> {
    let encoded = Envelope::new(&Update { kind: KIND.to_owned(), action: action.clone() }).unwrap().to_bytes();
    let payload = Payload::Command(Command::Update { time: 0, encoded });
    apply(connection, &Entry { position: Position { term: 1, index: 1 }, payload })
}

/// The items that a caller has received.
#[derive(Debug, Default)]
struct Received {
    items: Vec<String>,
    has_failed: bool,
}

impl Received {
    fn of(output: Result<Output>) -> Self {
        Self { has_failed: output.is_err(), items: output.iter().map(|output| format!("{output:?}")).collect() }
    }

    fn of_scan(connection: &Connection, mut query: Query) -> Self {
        let mut items = Vec::new();
        while let Ok(page) = query.run(connection, KIND) {
            let len = items.len();
            match (&mut query, page) {
                (Query::ScanKeys(scan), Output::Keys(keys)) => {
                    keys.last().inspect(|key| scan.continue_after(key));
                    items.extend(keys.iter().map(Key::to_string));
                }
                (Query::ScanTimers(scan), Output::Timers(timers)) => {
                    timers.last().inspect(|timer| scan.after = (*timer).clone());
                    items.extend(timers.iter().map(|timer| format!("{timer:?}")));
                }
                (Query::ScanRecords(scan), Output::Records(records)) => {
                    records.last().inspect(|record| scan.continue_after(record));
                    items.extend(records.iter().map(|record| format!("{record:?}")));
                }
                _ => unreachable!("each scan has its output"),
            }
            if items.len() == len {
                return Self { items, has_failed: false };
            }
        }
        Self { items, has_failed: true }
    }

    fn agrees_with(&self, expected: &Self) -> bool {
        if self.has_failed { expected.items.starts_with(&self.items) } else { self.items == expected.items }
    }
}

/// Runs an action and then all queries, and undoes the action.
fn observe(connection: &Connection, action: &Action) -> Vec<Received> {
    let transaction = connection.unchecked_transaction().unwrap();
    let mut all = vec![Received::of(run(&transaction, action))];
    if all[0].has_failed {
        return all;
    }
    let shards = Vec::from_iter(0..SHARDS / 4 * 3);
    let scans = [
        Query::ScanKeys(KeyScan { limit: LIMIT, ..KeyScan::new("") }),
        Query::ScanTimers(TimerScan { limit: LIMIT, ..TimerScan::new(shards.clone(), 1000) }),
        Query::ScanRecords(RecordScan { limit: LIMIT, ..RecordScan::new(shards, "") }),
    ];
    all.extend(scans.map(|scan| Received::of_scan(&transaction, scan)));
    let keys = keys();
    let loads = keys.chunks(LIMIT.into()).map(|keys| Query::LoadTimed(keys.to_vec()));
    let reads = loads.chain([Query::Rows(String::new())]);
    all.extend(reads.map(|query| Received::of(query.run(&transaction, KIND))));
    all
}

#[test]
fn flipped_bit_changes_no_result() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("store.db");
    let connection = connect(&path, IfMissing::Create).unwrap();
    connection.execute_batch(&format!("PRAGMA page_size = {PAGE_SIZE}; PRAGMA journal_mode = MEMORY")).unwrap();
    schema::create(&connection).unwrap();
    for action in [claims(0), with_records(1, 1), claims(1)] {
        run(&connection, &action).unwrap();
    }
    let removal = |key: Key| RecordRemoval { shard: key.shard(), epoch: 2, name: format!("{key}/1") };
    let actions = [
        Action::Swap(Vec::new()),
        claims(2),
        Action::Save(writes(2, 2).map(|checked| checked.write).collect()),
        Action::SaveChecked(writes(2, 2).collect()),
        Action::RemoveTombstones(KeyScan { limit: 20, ..KeyScan::new("") }),
        with_records(2, 2),
        Action::RemoveRecords(keys().into_iter().step_by(2).map(removal).collect()),
    ];
    let expected = actions.each_ref().map(|action| observe(&connection, action));
    assert!(expected.iter().flatten().all(|received| !received.has_failed));

    let whole = fs::read(&path).unwrap();
    let mut noticed = 0;
    for seed in kit::test_env::seeds(0..1000) {
        let mut random = fastrand::Rng::with_seed(seed);
        // Only a start reads the first page. The header of a page is short, but each of its bits affects many rows.
        let page = random.usize(1..whole.len() / PAGE_SIZE);
        let len = if random.bool() { 16 } else { PAGE_SIZE };
        let mut damaged = whole.clone();
        damaged[page * PAGE_SIZE + random.usize(..len)] ^= 1 << random.u8(..8);
        fs::write(&path, damaged).unwrap();
        connection.execute_batch("PRAGMA shrink_memory").unwrap();

        let at = if random.bool() { 0 } else { random.usize(..actions.len()) };
        let observed = observe(&connection, &actions[at]);
        for (observed, expected) in observed.iter().zip(&expected[at]) {
            assert!(observed.agrees_with(expected), "SEED={seed}, action {at}: {observed:?} instead of {expected:?}");
        }
        noticed += u32::from(observed.iter().any(|received| received.has_failed));
    }
    println!("{noticed} flipped bits have failed an operation");
    assert!(noticed > 0);
}
