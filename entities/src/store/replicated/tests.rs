//! The file of a voter against the test suites of openraft, and against a `MemoryStore` that replays its log.

use std::io;
use std::sync::Arc;

use distribute::Bytes;
use distribute::message::Envelope;
use openraft::StorageError;
use openraft::testing::log::{ApplicationStoreBuilder, ApplicationSuite, StoreBuilder, Suite};
use openraft::type_config::alias::EntryOf;
use tempfile::TempDir;

use super::disk::Disk;
use super::file::VoterFile;
use super::format::{Command, Entry, Payload, Position};
use super::log::Log;
use super::operation::{Action, Output, Query, Update};
use super::raft::{Peer, Types};
use super::state::State;
use crate::key::{Key, SHARDS};
use crate::store::sqlite::room::Purpose;
use crate::store::voters::status::{MIN_FREE_SIZE, Space};
use crate::store::{
    Change, CheckedWrite, KeyScan, MemoryStore, Record, RecordRemoval, RecordScan, RecordWrite, Store, TimerChange,
    TimerScan, Write, digest, shard_row,
};

const KIND: &str = "test";
const KEYS: [&str; 3] = ["a", "b", "c"];

impl Default for Peer {
    fn default() -> Self {
        Self("n@localhost".parse().unwrap())
    }
}

/// A log, with the results and the state that a `MemoryStore` has for it.
#[derive(Default)]
struct Replay {
    entries: Vec<Entry>,
    outputs: Vec<Output>,
    state: Vec<Output>,
}

impl StoreBuilder<Types, Log, State, TempDir> for Replay {
    async fn build(&self) -> Result<(TempDir, Log, State), StorageError<Types>> {
        let directory = tempfile::tempdir().unwrap();
        let (file, _) = VoterFile::open(directory.path().join("store.db"), Peer::default().0).unwrap();
        let disk = Arc::new(Disk::open(&file.path, 1).await.unwrap());
        Ok((directory, Log::load(disk.clone()).await.unwrap(), State::load(disk).await.unwrap()))
    }
}

impl ApplicationStoreBuilder<Types, Log, State, TempDir> for Replay {
    type State = Vec<Output>;

    fn entries(&self) -> Vec<EntryOf<Types>> {
        self.entries.iter().map(|entry| entry.clone().into_raft().unwrap()).collect()
    }

    fn expected_responses(&self) -> Vec<Output> {
        self.outputs.clone()
    }

    fn expected_state(&self) -> Vec<Output> {
        self.state.clone()
    }

    async fn read_state(&self, state: &mut State) -> io::Result<Vec<Output>> {
        let queries = [
            Query::Rows(String::new()),
            Query::LoadTimed(KEYS.map(Key::from).into()),
            Query::ScanKeys(KeyScan::new("")),
            Query::ScanTimers(all_timers()),
            Query::ScanRecords(RecordScan::all()),
        ];
        let read =
            move |connection: &rusqlite::Connection| queries.iter().map(|query| query.run(connection, KIND)).collect();
        state.disk.read(read).await.map_err(io::Error::other)
    }
}

fn all_timers() -> TimerScan {
    TimerScan::new((0..SHARDS).collect(), 1000)
}

/// Returns an action that is often, but not always, based on the present state.
async fn random_action(store: &MemoryStore, random: &mut fastrand::Rng, index: u64) -> Action {
    let key = Key::from(KEYS[random.usize(..KEYS.len())]);
    let shard = key.shard();
    let version = store.rows(KIND, &shard_row(shard)).await.unwrap().pop().map_or(0, |row| row.version);
    let epoch = version.saturating_sub(u64::from(random.u8(..8) == 0));
    let stored = store.load(KIND, std::slice::from_ref(&key)).await.unwrap().remove(0);
    let value = Bytes::from(vec![random.u8(..); random.usize(..6)]);
    let state = (random.u8(..4) > 0).then(|| value.clone());
    // Some writes are late. Different ones never have the same sequence.
    let sequence = 4 * index + 5 * random.u64(..3);
    let write = Write { key, epoch, sequence, state };
    let timer = [TimerChange::Keep, TimerChange::Remove, TimerChange::Set(random.u64(1..1000))][random.usize(..3)];
    let expected = stored.as_deref().map(digest).filter(|_| random.u8(..8) > 0);
    let checked = CheckedWrite { write: write.clone(), expected, timer };
    let name = format!("{shard}/{}", random.u8(..4));
    match random.u8(..6) {
        0 => Action::Swap(vec![Change { name: shard_row(shard), version: epoch, value: Some(value) }]),
        1 => Action::Save(vec![write]),
        2 => Action::SaveChecked(vec![checked]),
        3 => Action::RemoveTombstones(KeyScan::new("")),
        4 => Action::SaveWithRecords(vec![RecordWrite::with_state(checked, vec![Record { shard, name, value }])]),
        _ => Action::RemoveRecords(vec![RecordRemoval { shard, epoch, name }]),
    }
}

async fn replay(seed: u64) -> Replay {
    let store = MemoryStore::new();
    let mut random = fastrand::Rng::with_seed(seed);
    let mut replay = Replay::default();
    let mut action = Action::Swap(Vec::new());
    for index in 0..300 {
        let is_repeated = random.u8(..8) == 0;
        if !is_repeated {
            action = random_action(&store, &mut random, index).await;
        }
        let output = match &action {
            Action::Swap(changes) => store.swap(KIND, changes).await.map(Output::Passed),
            Action::Save(writes) => store.save(KIND, writes).await.map(Output::Passed),
            Action::SaveChecked(writes) => store.save_checked(KIND, writes).await.map(Output::Outcomes),
            Action::RemoveTombstones(scan) => store.remove_tombstones(KIND, scan).await.map(Output::LastKey),
            Action::SaveWithRecords(writes) => store.save_with_records(KIND, writes).await.map(Output::Outcomes),
            Action::RemoveRecords(removals) => store.remove_records(KIND, removals).await.map(Output::Passed),
        };
        replay.outputs.push(output.unwrap());
        let encoded = Envelope::new(&Update { kind: KIND.to_owned(), action: action.clone() }).unwrap().to_bytes();
        let payload = Payload::Command(Command::Update { time: index, encoded });
        replay.entries.push(Entry { position: Position { term: 1, index }, payload });
    }
    let mut rows = store.rows(KIND, "").await.unwrap();
    rows.sort_by(|one, other| one.name.cmp(&other.name));
    replay.state = vec![
        Output::Rows(rows),
        Output::TimedStates(store.load_timed(KIND, &KEYS.map(Key::from)).await.unwrap()),
        Output::Keys(store.scan_keys(KIND, &KeyScan::new("")).await.unwrap()),
        Output::Timers(store.scan_timers(KIND, &all_timers()).await.unwrap()),
        Output::Records(store.scan_records(KIND, &RecordScan::all()).await.unwrap()),
    ];
    replay
}

#[tokio::test]
async fn storage_passes_the_suite_of_openraft() {
    Suite::test_all(Replay::default()).await.unwrap();
}

#[tokio::test]
async fn log_has_the_same_effect_on_a_file_as_on_a_memory_store() {
    for seed in kit::test_env::seeds(0..4) {
        println!("seed {seed}");
        ApplicationSuite::test_all(&replay(seed).await).await.unwrap();
    }
}

#[test]
fn each_purpose_has_its_limit_of_space() {
    let allowed = |on_disk, in_file| {
        [Purpose::Addition, Purpose::Replacement, Purpose::Upkeep].map(|it| Space::new(on_disk, in_file).allows(it))
    };
    assert_eq!(allowed(MIN_FREE_SIZE, 0), [true, true, true]);
    assert_eq!(allowed(MIN_FREE_SIZE - 1, 0), [false, true, true]);
    assert_eq!(allowed(MIN_FREE_SIZE / 2, 0), [false, true, true]);
    assert_eq!(allowed(MIN_FREE_SIZE / 2 - 1, 0), [false, false, true]);
    assert_eq!(allowed(MIN_FREE_SIZE / 2, u64::MAX), [true, true, true]);
    assert_eq!(allowed(MIN_FREE_SIZE / 2 - 1, u64::MAX), [false, true, true]);
}
