//! Callers that read and swap rows, and the check of their history with porcupine-rs.

use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex};

use distribute_entities::StoreError;
use distribute_entities::store::{Change, Store};
use kit::millis;
use porcupine_rs::{Model, Operation, check_operations};
use tokio::time::sleep;

use crate::site::KIND;

const ROWS: u8 = 3;

/// The version and the value of a row. Each write has another value.
type Row = (u64, i64);

#[derive(Clone, Debug)]
enum Call {
    Read(Row),
    /// The result is `None` if it is unknown.
    Swap {
        version: u64,
        value: i64,
        has_passed: Option<bool>,
    },
}

#[derive(Clone, Debug)]
struct Rows;

impl Model for Rows {
    type State = Row;
    type Op = Call;
    type Metadata = ();

    fn init() -> Row {
        (0, 0)
    }

    fn step(row: &Row, call: &Call) -> (bool, Row) {
        match *call {
            Call::Read(read) => (read == *row, *row),
            Call::Swap { version, value, has_passed } if version == row.0 => {
                (has_passed != Some(false), (version + 1, value))
            }
            Call::Swap { has_passed, .. } => (has_passed != Some(true), *row),
        }
    }
}

#[derive(Clone, Default)]
pub(crate) struct History {
    /// Orders the calls and their results.
    clock: Arc<AtomicI64>,
    rows: Arc<Mutex<BTreeMap<u8, Vec<Operation<Rows>>>>>,
}

impl History {
    fn now(&self) -> i64 {
        self.clock.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Returns the index of the operation.
    fn add(&self, row: u8, call_time: i64, return_time: i64, op: Call) -> usize {
        let mut rows = self.rows.lock().unwrap();
        let operations = rows.entry(row).or_default();
        operations.push(Operation { client_id: None, call_time, return_time, op, metadata: None });
        operations.len() - 1
    }

    async fn read(&self, store: &impl Store, row: u8) -> Result<Row, StoreError> {
        let call_time = self.now();
        let stored = store.rows(KIND, &format!("history/{row}")).await?.pop();
        let read = stored.map_or((0, 0), |row| (row.version, i64::from_le_bytes(row.value[..].try_into().unwrap())));
        self.add(row, call_time, self.now(), Call::Read(read));
        Ok(read)
    }

    async fn swap(&self, store: &impl Store, row: u8, version: u64) -> Result<(), StoreError> {
        let value = self.now();
        // It stays open after an error, and if this future is dropped.
        let index = self.add(row, value, i64::MAX, Call::Swap { version, value, has_passed: None });
        let change =
            Change { name: format!("history/{row}"), version, value: Some(value.to_le_bytes().to_vec().into()) };
        let has_passed = Some(store.swap(KIND, &[change]).await?[0]);
        let mut rows = self.rows.lock().unwrap();
        let operation = &mut rows.get_mut(&row).unwrap()[index];
        operation.op = Call::Swap { version, value, has_passed };
        operation.return_time = self.now();
        Ok(())
    }

    /// Reads and swaps until it is dropped.
    pub(crate) async fn call(self, store: impl Store, seed: u64) {
        let mut random = fastrand::Rng::with_seed(seed);
        loop {
            let row = random.u8(..ROWS);
            let result = match self.read(&store, row).await {
                Ok((version, _)) if random.u8(..4) > 0 => self.swap(&store, row, version).await,
                read => read.map(drop),
            };
            assert_matches!(result, Ok(()) | Err(StoreError::Unavailable(_)));
            sleep(millis(random.u64(..200))).await;
        }
    }

    /// Only reads until it is dropped. A caller that also swaps soon waits for a former leader, and sees no stale row.
    pub(crate) async fn watch(self, store: impl Store) {
        for row in (0..ROWS).cycle() {
            let result = self.read(&store, row).await;
            assert_matches!(result, Ok(_) | Err(StoreError::Unavailable(_)));
            sleep(millis(100)).await;
        }
    }

    /// Reads each row once more, and checks the history. Returns the number of confirmed writes.
    pub(crate) async fn check(&self, store: &impl Store) -> usize {
        for row in 0..ROWS {
            self.read(store, row).await.unwrap();
        }
        let mut writes = 0;
        for (row, mut operations) in self.rows.lock().unwrap().clone() {
            assert!(is_linearizable(&mut operations), "history of the row {row} is not linearizable");
            writes += operations.iter().filter(|it| matches!(it.op, Call::Swap { has_passed: Some(true), .. })).count();
        }
        writes
    }
}

/// Each swap follows a read of its version, so an open one whose value no read has seen has had no effect. Without these,
/// the search stays short.
fn is_linearizable(operations: &mut Vec<Operation<Rows>>) -> bool {
    let read_value = |operation: &Operation<Rows>| match operation.op {
        Call::Read((_, value)) => Some(value),
        Call::Swap { .. } => None,
    };
    let seen: BTreeSet<_> = operations.iter().filter_map(read_value).collect();
    operations.retain(|it| !matches!(it.op, Call::Swap { value, has_passed: None, .. } if !seen.contains(&value)));
    check_operations(operations)
}

#[test]
fn check_accepts_an_open_write_and_rejects_a_stale_read_and_a_repeated_write() {
    let check = |calls: Vec<Call>| {
        let in_turn = |(op, time): (Call, i64)| {
            let return_time = if matches!(op, Call::Swap { has_passed: None, .. }) { i64::MAX } else { 2 * time + 1 };
            Operation { client_id: None, call_time: 2 * time, return_time, op, metadata: None }
        };
        is_linearizable(&mut calls.into_iter().zip(0..).map(in_turn).collect())
    };
    let swap = |has_passed| Call::Swap { version: 0, value: 7, has_passed };
    assert!(check(vec![swap(None), Call::Read((0, 0)), Call::Read((1, 7))]));
    assert!(!check(vec![swap(Some(true)), Call::Read((0, 0)), Call::Read((1, 7))]));
    assert!(!check(vec![swap(Some(false)), Call::Read((1, 7))]));
}
