//! A store in memory, with injected faults.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::convert::Infallible;
use std::fmt;
use std::ops::Bound;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use distribute::Bytes;
use tokio::time::sleep;

use super::checked::without_checks;
use super::operations::{SyncFuture, boxed_operations};
use super::{
    Change, CheckedWrite, KeyScan, Record, RecordRemoval, RecordScan, RecordWrite, Row, SaveOutcome, Store, TimedState,
    TimerChange, TimerScan, Write, load_batch,
};
use crate::error::StoreError;
use crate::key::Key;
use crate::lock;

/// A store for tests, whose content ends with the process. Clones share the content and the faults.
///
/// ```
/// use std::time::Duration;
/// use distribute_entities::store::{Fault, MemoryStore, StoreOperation};
///
/// let store = MemoryStore::new();
/// let slow = store.connect(); // for one of the hosts
/// slow.set_faults(|operation| match operation {
///     StoreOperation::Save(_) => Some(Fault::Delay(Duration::from_millis(300))),
///     _ => None,
/// });
/// ```
///
/// # A crash in a test
/// Give each host its own handle of one store, with [`connect`](Self::connect). To crash a host, stop its packets on
/// the in-memory network, and also let its handle hang. Otherwise the host would keep renewing its lease. Hosts of
/// queues crash in the same way. The test needs the features `sim` of `distribute` and `test-util` of tokio.
///
/// ```
/// use std::time::Duration;
///
/// use distribute::{Cookie, Message, Node, sim};
/// use distribute_entities::store::Fault;
/// use distribute_entities::{Entities, MemoryStore, entity};
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Default, Serialize, Deserialize, Message)]
/// #[message(tag = "shop.tickets")]
/// struct Tickets(u32);
///
/// #[entity]
/// impl Tickets {
///     fn draw(&mut self) -> u32 {
///         self.0 += 1;
///         self.0
///     }
/// }
///
/// #[tokio::main(flavor = "current_thread", start_paused = true)]
/// async fn main() -> Result<(), distribute::Error> {
///     let network = sim::Network::new(1);
///     let cookie = Cookie::generate();
///     let node = |host: u8| {
///         Node::member(format!("n@10.0.0.{host}"), cookie.clone()).network(&network.host([10, 0, 0, host]))
///     };
///     let store = MemoryStore::new();
///
///     let first = node(1).start().await?;
///     let store_of_first = store.connect();
///     Entities::<Tickets>::new(&first).host(store_of_first.clone()).await?;
///     let second = node(2).join(first.name()).start().await?;
///     second.ready().await?;
///     let tickets = Entities::<Tickets>::new(&second);
///     tickets.host(store.connect()).await?;
///     assert_eq!(tickets.get("a").draw().await?, 1);
///
///     network.kill([10, 0, 0, 1].into());
///     store_of_first.set_faults(|_| Some(Fault::Hang));
///     tokio::time::sleep(Duration::from_secs(8)).await; // the lease ends
///     assert_eq!(tickets.get("a").draw().await?, 2);
///     Ok(())
/// }
/// ```
#[derive(Clone, Default)]
pub struct MemoryStore {
    kinds: Arc<Mutex<HashMap<String, Content>>>,
    faults: Arc<Mutex<Option<Faults>>>,
}

type Faults = Box<dyn FnMut(StoreOperation<'_>) -> Option<Fault> + Send>;

/// An operation of a [`MemoryStore`], for [`set_faults`](MemoryStore::set_faults).
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum StoreOperation<'a> {
    /// [`Store::rows`] with its prefix.
    Rows(&'a str),
    /// [`Store::swap`].
    Swap(&'a [Change]),
    /// [`Store::load`] or [`Store::load_timed`].
    Load(&'a [Key]),
    /// [`Store::save`] or [`Store::save_checked`].
    Save(&'a [Write]),
    /// [`Store::scan_timers`], [`Store::scan_keys`] or [`Store::remove_tombstones`].
    Scan,
    /// [`Store::save_with_records`].
    SaveRecords(&'a [RecordWrite]),
    /// [`Store::scan_records`].
    ScanRecords(&'a RecordScan),
    /// [`Store::remove_records`].
    RemoveRecords(&'a [RecordRemoval]),
}

/// A fault of one operation of a [`MemoryStore`]. Times follow tokio's clock.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Fault {
    /// The operation starts after this time. It takes effect even if its caller has stopped waiting.
    Delay(Duration),
    /// The operation takes effect at once, and its response arrives after this time.
    DelayResponse(Duration),
    /// The operation fails with this error, and has no effect.
    Fail(StoreError),
    /// The operation takes effect at once, but fails with [`StoreError::Unavailable`].
    LoseResponse,
    /// The operation fails at once with [`StoreError::Unavailable`], but takes effect after this time.
    Late(Duration),
    /// The operation never ends, and has no effect.
    Hang,
}

#[derive(Default)]
struct Content {
    rows: BTreeMap<String, (u64, Bytes)>,
    states: BTreeMap<Key, Write>,
    due: HashMap<Key, u64>,
    timers: BTreeSet<(u64, Key)>,
    records: BTreeMap<String, Record>,
}

impl MemoryStore {
    /// Creates an empty store.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns a handle with the same content, but with faults of its own. It has none at first.
    #[must_use]
    pub fn connect(&self) -> Self {
        Self { kinds: self.kinds.clone(), faults: Arc::default() }
    }

    /// Sets the function that chooses the fault of each later operation. It must not use this handle.
    pub fn set_faults(&self, faults: impl FnMut(StoreOperation<'_>) -> Option<Fault> + Send + 'static) {
        *lock(&self.faults) = Some(Box::new(faults));
    }

    /// Lets later operations succeed.
    pub fn clear_faults(&self) {
        *lock(&self.faults) = None;
    }

    async fn run<T: Send + 'static>(
        &self,
        kind: &str,
        operation: StoreOperation<'_>,
        apply: impl FnOnce(&mut Content) -> T + Send + 'static,
    ) -> Result<T, StoreError> {
        let fault = lock(&self.faults).as_mut().and_then(|faults| faults(operation));
        let kinds = self.kinds.clone();
        let kind = kind.to_owned();
        let apply = move || apply(lock(&kinds).entry(kind).or_default());
        let injected = || StoreError::Unavailable("injected fault".to_owned());
        match fault {
            None => Ok(apply()),
            Some(Fault::Delay(delay) | Fault::Late(delay)) => {
                let applied = tokio::spawn(async move {
                    sleep(delay).await;
                    apply()
                });
                if fault == Some(Fault::Late(delay)) { Err(injected()) } else { applied.await.map_err(|_| injected()) }
            }
            Some(Fault::DelayResponse(delay)) => {
                let response = apply();
                sleep(delay).await;
                Ok(response)
            }
            Some(Fault::Fail(error)) => Err(error),
            Some(Fault::LoseResponse) => {
                apply();
                Err(injected())
            }
            Some(Fault::Hang) => std::future::pending().await,
        }
    }
}

impl Content {
    fn version(&self, row: &str) -> Option<u64> {
        self.rows.get(row).map(|(version, _)| *version)
    }

    fn swap(&mut self, Change { name, version, value }: Change) -> bool {
        match value {
            _ if self.version(&name).unwrap_or(0) != version => false,
            Some(value) => {
                self.rows.insert(name, (version + 1, value));
                true
            }
            None => self.rows.remove(&name).is_some(),
        }
    }

    fn save(&mut self, write: Write) -> bool {
        let is_owner = self.version(&write.shard_row()) == Some(write.epoch);
        let is_outdated = |stored: &Write| stored.epoch == write.epoch && stored.sequence >= write.sequence;
        if is_owner && !self.states.get(&write.key).is_some_and(is_outdated) {
            self.states.insert(write.key.clone(), write);
        }
        is_owner
    }

    fn replace(&mut self, checked: CheckedWrite) -> SaveOutcome {
        let is_owner = self.version(&checked.write.shard_row()) == Some(checked.write.epoch);
        if !is_owner {
            return SaveOutcome::Fenced;
        }
        if !checked.may_replace(self.states.get(&checked.write.key)) {
            return SaveOutcome::Conflict;
        }
        self.change_timer(&checked.write.key, checked.timer);
        self.states.insert(checked.write.key.clone(), checked.write);
        SaveOutcome::Saved
    }

    fn add_records(&mut self, write: RecordWrite) -> SaveOutcome {
        if self.version(&write.shard_row()) != Some(write.epoch) {
            return SaveOutcome::Fenced;
        }
        let stored = write.state.as_ref().and_then(|state| self.states.get(&state.write.key));
        if stored.is_some_and(|stored| write.repeats(stored)) {
            return SaveOutcome::Saved;
        }
        let outcome = write.state.map_or(SaveOutcome::Saved, |state| self.replace(state));
        if outcome == SaveOutcome::Saved {
            for record in write.records {
                self.records.entry(record.name.clone()).or_insert(record);
            }
        }
        outcome
    }

    fn scan_records(&self, scan: &RecordScan) -> Vec<Record> {
        let later = self.records.range(scan.start.clone()..).map(|(_, record)| record);
        let records = later.take_while(|record| record.name < scan.end).filter(|record| scan.has_shard(record.shard));
        let Ok(page) = scan.page(records.cloned().map(Ok::<_, Infallible>));
        page
    }

    fn remove_record(&mut self, removal: &RecordRemoval) -> bool {
        let is_owner = self.version(&removal.shard_row()) == Some(removal.epoch);
        if is_owner {
            self.records.remove(&removal.name);
        }
        is_owner
    }

    fn change_timer(&mut self, key: &Key, change: TimerChange) {
        if change != TimerChange::Keep
            && let Some(earlier) = self.due.remove(key)
        {
            self.timers.remove(&(earlier, key.clone()));
        }
        if let TimerChange::Set(due) = change {
            self.due.insert(key.clone(), due);
            self.timers.insert((due, key.clone()));
        }
    }

    fn load(&self, keys: &[Key]) -> Vec<Option<Bytes>> {
        let state = |key: &Key| Ok::<_, Infallible>(self.states.get(key).and_then(|write| write.state.clone()));
        let Ok(states) = load_batch(keys, state);
        states
    }

    fn scan(&self, scan: &KeyScan) -> impl Iterator<Item = &Write> {
        let writes = self.states.range(Key::from(&*scan.start)..).map(|(_, write)| write);
        writes.take_while(|write| write.key.starts_with(&scan.prefix))
    }

    fn remove_tombstones(&mut self, scan: &KeyScan) -> Option<Key> {
        let mut page: Vec<_> = self.scan(scan).take(scan.limit.into()).cloned().collect();
        for write in &page {
            if write.state.is_none() && Some(write.epoch) < self.version(&write.shard_row()) {
                self.states.remove(&write.key);
            }
        }
        page.pop().map(|last| last.key)
    }
}

impl Store for MemoryStore {
    boxed_operations!(MemoryStore, SyncFuture);
}

impl MemoryStore {
    async fn rows(&self, kind: &str, prefix: &str) -> Result<Vec<Row>, StoreError> {
        let start = prefix.to_owned();
        let read = move |content: &mut Content| {
            let rows = content.rows.range(start.clone()..).take_while(|(name, _)| name.starts_with(&start));
            rows.map(|(name, (version, value))| Row { name: name.clone(), version: *version, value: value.clone() })
                .collect()
        };
        self.run(kind, StoreOperation::Rows(prefix), read).await
    }

    async fn swap(&self, kind: &str, changes: &[Change]) -> Result<Vec<bool>, StoreError> {
        let owned = changes.to_vec();
        let swap = |content: &mut Content| owned.into_iter().map(|change| content.swap(change)).collect();
        self.run(kind, StoreOperation::Swap(changes), swap).await
    }

    async fn load(&self, kind: &str, keys: &[Key]) -> Result<Vec<Option<Bytes>>, StoreError> {
        let owned = keys.to_vec();
        self.run(kind, StoreOperation::Load(keys), move |content| content.load(&owned)).await
    }

    async fn load_timed(&self, kind: &str, keys: &[Key]) -> Result<Vec<TimedState>, StoreError> {
        let owned = keys.to_vec();
        let load = move |content: &mut Content| {
            let states = content.load(&owned).into_iter().zip(&owned);
            states.map(|(state, key)| TimedState { state, due: content.due.get(key).copied() }).collect()
        };
        self.run(kind, StoreOperation::Load(keys), load).await
    }

    async fn scan_timers(&self, kind: &str, scan: &TimerScan) -> Result<Vec<(u64, Key)>, StoreError> {
        let TimerScan { shards, after, until, limit } = scan.clone();
        let read = move |content: &mut Content| {
            let later = content.timers.range((Bound::Excluded(after), Bound::Unbounded));
            let due = later.take_while(|(due, _)| *due <= until);
            due.filter(|(_, key)| shards.binary_search(&key.shard()).is_ok()).take(limit.into()).cloned().collect()
        };
        self.run(kind, StoreOperation::Scan, read).await
    }

    async fn scan_keys(&self, kind: &str, scan: &KeyScan) -> Result<Vec<Key>, StoreError> {
        let scan = scan.clone();
        let read = move |content: &mut Content| {
            let stored = content.scan(&scan).filter(|write| write.state.is_some());
            stored.take(scan.limit.into()).map(|write| write.key.clone()).collect()
        };
        self.run(kind, StoreOperation::Scan, read).await
    }

    async fn remove_tombstones(&self, kind: &str, scan: &KeyScan) -> Result<Option<Key>, StoreError> {
        let scan = scan.clone();
        self.run(kind, StoreOperation::Scan, move |content| content.remove_tombstones(&scan)).await
    }

    async fn save(&self, kind: &str, writes: &[Write]) -> Result<Vec<bool>, StoreError> {
        let owned = writes.to_vec();
        let save = |content: &mut Content| owned.into_iter().map(|write| content.save(write)).collect();
        self.run(kind, StoreOperation::Save(writes), save).await
    }

    async fn save_checked(&self, kind: &str, writes: &[CheckedWrite]) -> Result<Vec<SaveOutcome>, StoreError> {
        let owned = writes.to_vec();
        let save = |content: &mut Content| owned.into_iter().map(|write| content.replace(write)).collect();
        self.run(kind, StoreOperation::Save(&without_checks(writes)), save).await
    }

    async fn save_with_records(&self, kind: &str, writes: &[RecordWrite]) -> Result<Vec<SaveOutcome>, StoreError> {
        let owned = writes.to_vec();
        let save = |content: &mut Content| owned.into_iter().map(|write| content.add_records(write)).collect();
        self.run(kind, StoreOperation::SaveRecords(writes), save).await
    }

    async fn scan_records(&self, kind: &str, scan: &RecordScan) -> Result<Vec<Record>, StoreError> {
        let owned = scan.clone();
        self.run(kind, StoreOperation::ScanRecords(scan), move |content| content.scan_records(&owned)).await
    }

    async fn remove_records(&self, kind: &str, removals: &[RecordRemoval]) -> Result<Vec<bool>, StoreError> {
        let owned = removals.to_vec();
        let remove = move |content: &mut Content| owned.iter().map(|removal| content.remove_record(removal)).collect();
        self.run(kind, StoreOperation::RemoveRecords(removals), remove).await
    }
}

impl fmt::Debug for MemoryStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryStore").finish_non_exhaustive()
    }
}
