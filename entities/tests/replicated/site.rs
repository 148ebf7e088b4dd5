//! Nodes with a directory each, and the actions of their operator.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use distribute::membership::HealthIssue;
use distribute::sim::Conditions;
use distribute::{Bytes, Message, Method, Node, NodeName};
use distribute_entities::__private::{Overview, STATUS};
use distribute_entities::store::{Change, Store, Write};
use distribute_entities::{ReplicatedStore, StoreError};
use futures_util::future::join_all;
use kit::{World, ip, millis, secs, until, within};
use rusqlite::types::Value;
use rusqlite::{Connection, OpenFlags};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;
use tokio::task::JoinHandle;
use tokio::time::sleep;

pub(crate) const KIND: &str = "test";
pub(crate) const VOTERS: [u8; 3] = [1, 2, 3];
pub(crate) const SEED: u8 = 250;

/// A node that is in no list.
pub(crate) const CLIENT: u8 = 100;

pub(crate) fn name(host: u8) -> NodeName {
    format!("n@{}", ip(host)).parse().unwrap()
}

pub(crate) fn names(hosts: &[u8]) -> Vec<NodeName> {
    hosts.iter().copied().map(name).collect()
}

#[derive(Clone, Copy)]
pub(crate) enum Mode {
    Open,
    OpenExisting,
}

/// The files of a voter, by their suffix.
pub(crate) type Image = BTreeMap<&'static str, Vec<u8>>;

struct Process {
    node: Node,
    /// The call of `open`, until a test has its result.
    opening: Option<JoinHandle<Result<ReplicatedStore, StoreError>>>,
    store: Option<ReplicatedStore>,
}

pub(crate) struct Site {
    pub(crate) world: World,
    pub(crate) seed: Node,
    pub(crate) root: TempDir,
    /// The hosts whose files are not below `root`.
    pub(crate) disks: BTreeMap<u8, PathBuf>,
    processes: BTreeMap<u8, Process>,
}

/// The part of a voter's status that names its leader.
#[derive(Serialize, Deserialize, Message)]
#[message(tag = "distribute.store.status")]
struct Status {
    voter: Option<VoterStatus>,
}

#[derive(Serialize, Deserialize)]
struct VoterStatus {
    leader: Option<Leader>,
}

#[derive(Serialize, Deserialize)]
struct Leader {
    term: u64,
    node: NodeName,
}

impl Site {
    /// Starts only the seed, which does not use the store.
    pub(crate) async fn on(world: World) -> Self {
        world.network.set_conditions(Conditions::default().latency(millis(1)));
        let seed = world.node("n", SEED).await;
        Self { world, seed, root: tempfile::tempdir().unwrap(), disks: BTreeMap::new(), processes: BTreeMap::new() }
    }

    pub(crate) async fn empty() -> Self {
        Self::on(World::new(1)).await
    }

    /// Starts three voters and a client.
    pub(crate) async fn new() -> Self {
        let mut site = Self::empty().await;
        site.create().await;
        site
    }

    pub(crate) async fn create(&mut self) {
        self.start_all(&VOTERS, &VOTERS, Mode::Open).await;
        self.start_all(&[CLIENT], &VOTERS, Mode::OpenExisting).await;
    }

    pub(crate) fn directory(&self, host: u8) -> PathBuf {
        let directory = self.disks.get(&host).cloned().unwrap_or_else(|| self.root.path().join(host.to_string()));
        fs::create_dir_all(&directory).unwrap();
        directory
    }

    pub(crate) fn path(&self, host: u8) -> PathBuf {
        self.directory(host).join("store.db")
    }

    pub(crate) fn file(&self, host: u8, suffix: &str) -> PathBuf {
        self.directory(host).join(format!("store.db{suffix}"))
    }

    pub(crate) fn node(&self, host: u8) -> &Node {
        &self.processes[&host].node
    }

    pub(crate) fn is_running(&self, host: u8) -> bool {
        self.processes.contains_key(&host)
    }

    pub(crate) fn store(&self, host: u8) -> ReplicatedStore {
        self.processes[&host].store.clone().expect("`open` has not returned")
    }

    pub(crate) async fn start_node(&self, host: u8) -> Node {
        self.world
            .builder("n", host)
            .configure(|config| config.management = true)
            .join(self.seed.name())
            .start()
            .await
            .unwrap()
    }

    /// Starts a node, and does not wait for its store.
    pub(crate) async fn start(&mut self, host: u8, list: &[u8], mode: Mode) {
        let node = self.start_node(host).await;
        let caller = node.clone();
        let path = self.path(host);
        let list = names(list);
        let opening = tokio::spawn(async move {
            match mode {
                Mode::Open => ReplicatedStore::open(&caller, path, list).await,
                Mode::OpenExisting => ReplicatedStore::open_existing(&caller, path, list).await,
            }
        });
        assert!(self.processes.insert(host, Process { node, opening: Some(opening), store: None }).is_none());
    }

    /// Starts nodes, and waits for their stores.
    pub(crate) async fn start_all(&mut self, hosts: &[u8], list: &[u8], mode: Mode) {
        for &host in hosts {
            self.start(host, list, mode).await;
        }
        for &host in hosts {
            self.opened(host).await.unwrap();
        }
    }

    /// Waits for the result of `open`.
    pub(crate) async fn opened(&mut self, host: u8) -> Result<ReplicatedStore, StoreError> {
        if let Some(opening) = self.processes.get_mut(&host).unwrap().opening.take() {
            let opened = tokio::time::timeout(secs(120), opening).await;
            let store = opened.unwrap_or_else(|_| panic!("{host} still waits: {:?}", self.stalls(host))).unwrap()?;
            self.processes.get_mut(&host).unwrap().store = Some(store);
        }
        Ok(self.store(host))
    }

    pub(crate) fn is_waiting(&self, host: u8) -> bool {
        self.processes[&host].opening.as_ref().is_some_and(|opening| !opening.is_finished())
    }

    /// Shuts nodes down together.
    pub(crate) async fn stop(&mut self, hosts: &[u8]) {
        let processes: Vec<_> = hosts.iter().map(|host| self.processes.remove(host).unwrap()).collect();
        within(secs(13), join_all(processes.iter().map(|process| process.node.shutdown().into_future()))).await;
    }

    pub(crate) async fn restart(&mut self, host: u8, list: &[u8]) {
        self.stop(&[host]).await;
        self.start_all(&[host], list, Mode::OpenExisting).await;
    }

    /// Ends nodes without a further packet. With `power_cut.c`, their files also lose all changes since their last sync.
    pub(crate) async fn crash(&mut self, hosts: &[u8]) {
        // A voter continues for a moment after `off`, and takes its ignored syncs for real ones.
        let receipts: Vec<_> = hosts.iter().map(|host| fs::read(self.file(*host, "-receipt"))).collect();
        for &host in hosts {
            File::create(self.directory(host).join("off")).unwrap();
            self.world.network.kill(ip(host));
            self.processes.remove(&host).unwrap().opening.inspect(JoinHandle::abort);
        }
        for (&host, receipt) in hosts.iter().zip(receipts) {
            let directory = self.directory(host);
            let is_closed =
                || File::open(directory.join("store.db-voter")).map_or(true, |lock| lock.try_lock().is_ok());
            until("the file is closed", is_closed).await;
            if has_power_cuts() {
                return_to_last_sync(&directory);
                fs::write(self.file(host, "-receipt"), receipt.unwrap_or_default()).unwrap();
            }
            fs::remove_file(directory.join("off")).unwrap();
        }
    }

    /// Like [`Site::crash`], but always leaves the write-ahead logs, as killed processes do.
    pub(crate) async fn kill(&mut self, hosts: &[u8]) {
        let images: Vec<_> = hosts.iter().map(|host| self.image(*host)).collect();
        self.crash(hosts).await;
        if !has_power_cuts() {
            hosts.iter().zip(&images).for_each(|(host, image)| self.restore_image(*host, image));
        }
    }

    /// Reads the files of a host. At most one transaction runs meanwhile, so this order gives a state that a kill could leave.
    pub(crate) fn image(&self, host: u8) -> Image {
        let read = |suffix| Some((suffix, fs::read(self.file(host, suffix)).ok()?));
        ["-receipt", "", "-wal"].into_iter().filter_map(read).collect()
    }

    pub(crate) fn restore_image(&self, host: u8, image: &Image) {
        self.wipe(host);
        for (suffix, content) in image {
            fs::write(self.file(host, suffix), content).unwrap();
        }
    }

    /// Limits the paths between a host and the voters.
    pub(crate) fn set_rate(&self, host: u8, bytes_per_second: u64) {
        let conditions = Conditions::default().latency(millis(1)).bandwidth(bytes_per_second);
        for voter in VOTERS {
            self.world.network.set_conditions_between(ip(voter), ip(host), conditions.clone());
        }
    }

    pub(crate) fn wipe(&self, host: u8) {
        while let Some(file) = fs::read_dir(self.directory(host)).unwrap().next() {
            let path = file.unwrap().path();
            fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path)).unwrap();
        }
    }

    /// Returns the newest term that has a leader, and the host of that leader.
    pub(crate) async fn leader(&self) -> (u64, u8) {
        const LEADER: Method<(), Status> = Method::new("distribute.store.status");
        let mut leaders = Vec::new();
        for process in self.processes.values() {
            let status = process.node.call(process.node.name(), LEADER, ()).await;
            leaders.extend(status.ok().and_then(|status| status.voter?.leader));
        }
        let leader = leaders.into_iter().max_by_key(|leader| leader.term).expect("no leader");
        (leader.term, (1..SEED).find(|host| name(*host) == leader.node).unwrap())
    }

    pub(crate) async fn follower(&self) -> u8 {
        self.leader().await.1 % 3 + 1
    }

    /// Asks the running nodes as the tool does.
    pub(crate) async fn overview(&self) -> Overview {
        let mut overview = Overview::default();
        let mut unasked = names(&Vec::from_iter(self.processes.keys().copied().filter(|host| *host != CLIENT)));
        while !unasked.is_empty() {
            for name in unasked {
                let status = self.seed.call(&name, STATUS, ()).await;
                overview.add(name, status.map_err(Into::into));
            }
            unasked = Vec::from_iter(overview.unasked());
        }
        overview
    }

    pub(crate) fn stalls(&self, host: u8) -> Vec<String> {
        let health = self.node(host).health();
        let stalls = health.issues().iter().filter(|issue| matches!(issue, HealthIssue::Stalled { .. }));
        stalls.map(ToString::to_string).collect()
    }

    pub(crate) fn has_outage(&self, host: u8) -> bool {
        self.node(host)
            .health()
            .issues()
            .iter()
            .any(|issue| matches!(issue, HealthIssue::Stalled { is_outage: true, .. }))
    }

    pub(crate) async fn await_stall(&self, host: u8, text: &str) {
        for _ in 0..300 {
            if self.stalls(host).iter().any(|stall| stall.contains(text)) {
                return;
            }
            sleep(millis(100)).await;
        }
        panic!("the health of {host} lacks {text:?}: {:?}", self.stalls(host));
    }

    /// Waits until no node has reported a fault for longer than a fault takes to appear.
    pub(crate) async fn settle(&self) {
        let stalls = || Vec::from_iter(self.processes.keys().flat_map(|host| self.stalls(*host)));
        let mut quiet_rounds = 0;
        for _ in 0..600 {
            sleep(millis(200)).await;
            quiet_rounds = if stalls().is_empty() { quiet_rounds + 1 } else { 0 };
            if quiet_rounds == 20 {
                return;
            }
        }
        panic!("stalls remain: {:?}", stalls());
    }

    /// Checks that idle voters have the same tables.
    pub(crate) async fn assert_equal_states(&self, hosts: &[u8]) {
        let first = || tables(&self.path(hosts[0]));
        until("equal states", || hosts.iter().all(|host| tables(&self.path(*host)) == first())).await;
        assert!(!first().is_empty());
    }
}

pub(crate) fn has_power_cuts() -> bool {
    std::env::var_os("POWER_CUTS").is_some()
}

fn return_to_last_sync(directory: &Path) {
    assert!(std::env::var("LD_PRELOAD").unwrap().contains("power_cut"));
    for name in ["store.db", "store.db-wal", "store.db-journal", "store.db-shm"] {
        let _ = fs::remove_file(directory.join(name));
        let _ = fs::copy(directory.join(format!("{name}.synced")), directory.join(name));
    }
}

pub(crate) fn connect(path: &Path) -> Connection {
    Connection::open_with_flags(path, OpenFlags::SQLITE_OPEN_READ_WRITE).unwrap()
}

pub(crate) fn tables(path: &Path) -> Vec<Vec<Value>> {
    let connection = connect(path);
    let mut rows = Vec::new();
    for table in ["rows", "states", "timers", "records"] {
        let mut query =
            connection.prepare(&format!("SELECT * FROM distribute_entities_{table} ORDER BY 1, 2")).unwrap();
        let columns = query.column_count();
        let values = query.query_map([], |row| (0..columns).map(|column| row.get(column)).collect()).unwrap();
        rows.extend(values.map(Result::unwrap));
    }
    rows
}

/// Sets a row, and repeats that until it is confirmed.
pub(crate) async fn put(store: &impl Store, name: &str, value: &str) {
    let value = Bytes::from(value.to_owned());
    for _ in 0..10 {
        let Ok(rows) = store.rows(KIND, name).await else { continue };
        let version = rows.first().map_or(0, |row| row.version);
        let change = Change { name: name.to_owned(), version, value: Some(value.clone()) };
        if store.swap(KIND, &[change]).await == Ok(vec![true]) {
            return;
        }
    }
    panic!("cannot set {name}: {:?}", store.rows(KIND, name).await);
}

pub(crate) async fn get(store: &impl Store, name: &str) -> Option<String> {
    let row = store.rows(KIND, name).await.unwrap().pop()?;
    Some(String::from_utf8(row.value.to_vec()).unwrap())
}

/// Creates the row of each shard, with the epoch 1.
pub(crate) async fn claim_shards(store: &impl Store) {
    let change = |shard| Change { name: format!("shard/{shard:04}"), version: 0, value: Some(Bytes::new()) };
    assert_eq!(store.swap(KIND, &Vec::from_iter((0..1024).map(change))).await, Ok(vec![true; 1024]));
}

/// Saves a state of this size, in bytes.
pub(crate) async fn save(store: &impl Store, key: &str, sequence: u64, size: usize) -> Result<(), StoreError> {
    let write = Write { key: key.into(), epoch: 1, sequence, state: Some(vec![sequence as u8; size].into()) };
    assert_eq!(store.save(KIND, &[write]).await?, [true]);
    Ok(())
}
