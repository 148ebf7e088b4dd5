//! Processes that move money between entities through a queue, while they are killed and frozen.

#[cfg(all(feature = "replicated", unix))]
mod operator;
#[cfg(all(feature = "replicated", unix))]
mod voters;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use distribute::{Cookie, Effect, Message, Node};
use distribute_entities::store::Store;
use distribute_entities::{Entities, EntityContext, PostgresStore, Queue, Queues, SqliteStore, entity};
use kit::process::{Process, run_child};
use kit::{millis, secs, within};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;
use tokio::task::{JoinSet, block_in_place};
use tokio::time::sleep;

use super::{Events, drained};

/// Variable with the role of a child, its cookie file, its seed and its store, one in each line.
pub(super) const OPTIONS: &str = "QUEUES_TEST_NODE";

const ROLES: [&str; 3] = ["sender", "host", "worker"];
const ACCOUNTS: u64 = 24;
const TRANSFERS: Queue<u64> = Queue::new("test.transfers");

/// The number of a transfer is also its amount.
#[derive(Clone, Default, Serialize, Deserialize, Message)]
#[message(tag = "test.account")]
struct Account {
    balance: i64,
    debits: Vec<u64>,
    credits: Vec<u64>,
    position: u64,
}

#[entity]
impl Account {
    fn transfer(&mut self, context: &EntityContext, to: u64, amount: u64) {
        self.balance -= amount.cast_signed();
        self.debits.push(amount);
        context.send(TRANSFERS, to, &amount);
    }

    /// The position alone recognizes a repetition, so a message that is stored twice or out of order changes the sum.
    #[idempotent]
    fn credit(&mut self, position: u64, amount: u64) {
        if position > self.position {
            self.position = position;
            self.balance += amount.cast_signed();
            self.credits.push(amount);
        }
    }

    #[idempotent]
    fn read(&self) -> (i64, Vec<u64>, Vec<u64>) {
        (self.balance, self.debits.clone(), self.credits.clone())
    }
}

/// Entry point of the child process, not a test of its own.
#[tokio::test]
async fn child() {
    async fn host(node: &Node, role: &str, store: impl Store) {
        match role {
            "sender" => crate::cluster::eager(Entities::<Account>::new(node).host(store)).await.unwrap(),
            _ => Queues::new(node).host(store).balance_delay(secs(0)).max_moves(1024).await.unwrap(),
        }
    }
    let Ok(options) = std::env::var(OPTIONS) else { return };
    let [role, cookie, seed, store] = options.lines().collect::<Vec<_>>()[..] else { panic!("{options}") };
    let node = Node::member(format!("{role}@127.0.0.1:0"), Cookie::load(cookie).unwrap());
    let node = node.join(seed).start().await.unwrap();
    node.ready().await.unwrap();
    #[cfg(all(feature = "replicated", unix))]
    if role != "worker" && store.contains(',') {
        host(&node, role, voters::connect(&node, store).await).await;
        return run_child(node).await;
    }
    if role == "worker" {
        let accounts = Entities::<Account>::new(&node);
        tokio::spawn(Queues::new(&node).consumer(TRANSFERS, "credits").concurrency(2).run(async move |job| {
            let credited = accounts.get(&job.key).credit(job.position, job.value).timeout(secs(30)).await;
            // Faults often come between the effect and its acknowledgement.
            sleep(millis(40)).await;
            credited
        }));
    } else if store.starts_with("postgres") {
        host(&node, role, PostgresStore::connect(store).await.unwrap()).await;
    } else {
        host(&node, role, SqliteStore::open(store).await.unwrap()).await;
    }
    run_child(node).await;
}

/// Two processes of each role, under load.
pub(crate) struct Bank {
    directory: TempDir,
    node: Node,
    store: String,
    processes: Vec<Process>,
    transfers: Events<(u64, Effect)>,
    next_amount: Arc<AtomicU64>,
    callers: JoinSet<()>,
}

impl Bank {
    pub(crate) async fn start(store: String) -> Self {
        let mut bank = Self::without_processes(store).await;
        bank.open().await;
        bank
    }

    async fn without_processes(store: String) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let cookie = Cookie::load_or_generate(directory.path().join("cookie")).unwrap();
        let node = Node::member("test@127.0.0.1:0", cookie).start().await.unwrap();
        Self {
            directory,
            node,
            store,
            processes: Vec::new(),
            transfers: Events::new(),
            next_amount: Arc::new(AtomicU64::new(1)),
            callers: JoinSet::new(),
        }
    }

    async fn open(&mut self) {
        self.start_each_role();
        self.start_each_role();
        for _ in 0..4 {
            self.callers.spawn(transfer(Entities::new(&self.node), self.next_amount.clone(), self.transfers.clone()));
        }
        self.progress().await;
    }

    fn start_each_role(&mut self) {
        let cookie = self.directory.path().join("cookie");
        for role in ROLES {
            let options = [role, cookie.to_str().unwrap(), self.node.name().as_str(), &self.store].join("\n");
            self.processes.push(block_in_place(|| Process::start("queues::money::child", OPTIONS, options)));
        }
    }

    /// Returns the sum of the balances, and the sorted debits and credits.
    async fn read(&self) -> (i64, Vec<u64>, Vec<u64>) {
        let mut sum = 0;
        let mut debits = Vec::new();
        let mut credits = Vec::new();
        for key in 0..ACCOUNTS {
            let account = Entities::<Account>::new(&self.node).get(key).read().timeout(secs(120)).await.unwrap();
            sum += account.0;
            debits.extend(account.1);
            credits.extend(account.2);
        }
        debits.sort();
        credits.sort();
        (sum, debits, credits)
    }

    /// Waits until the transfers so far and 100 more have arrived, which needs all parts of the queue.
    pub(crate) async fn progress(&self) {
        let (_, debits, _) = self.read().await;
        let has_arrived = |credits: Vec<u64>| {
            credits.len() >= debits.len() + 100 && debits.iter().all(|it| credits.binary_search(it).is_ok())
        };
        let waiting = async {
            while !has_arrived(self.read().await.2) {
                sleep(millis(300)).await;
            }
        };
        within(secs(180), waiting).await;
    }

    /// Freezes one process of each role, and later kills the other. The value of `guard` exists during the signal.
    pub(crate) async fn freeze_and_kill<T>(&mut self, guard: impl FnOnce() -> T) {
        let frozen = &self.processes[ROLES.len()..];
        block_in_place(|| {
            let _guard = guard();
            frozen.iter().for_each(Process::stop);
        });
        self.progress().await;
        frozen.iter().for_each(Process::resume);
        self.progress().await;
        self.processes.drain(..ROLES.len()).for_each(|mut process| process.kill());
        self.start_each_role();
        self.progress().await;
    }

    pub(crate) async fn check(mut self) {
        self.callers.shutdown().await;
        let settled = async {
            loop {
                let before = self.read().await;
                drained(&Queues::new(&self.node).consumer(TRANSFERS, "credits")).await;
                if before.2.len() >= before.1.len() && before == self.read().await {
                    return before;
                }
            }
        };
        let (sum, debits, credits) = within(secs(180), settled).await;
        assert_eq!((sum, &debits), (0, &credits));
        assert!(credits.windows(2).all(|pair| pair[0] < pair[1]));
        for (amount, effect) in self.transfers.all() {
            assert!(effect == Effect::Unknown || credits.binary_search(&amount).is_ok() == (effect == Effect::Done));
        }
        println!("{} transfers have taken effect once", credits.len());
    }
}

async fn transfer(accounts: Entities<Account>, next: Arc<AtomicU64>, transfers: Events<(u64, Effect)>) {
    loop {
        let amount = next.fetch_add(1, Ordering::Relaxed);
        let result = accounts.get(amount % ACCOUNTS).transfer(amount * 7 / 5 % ACCOUNTS, amount).await;
        transfers.add((amount, result.map_or_else(|error| error.effect(), |()| Effect::Done)));
        sleep(millis(80)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow"]
async fn each_transfer_takes_effect_once_on_sqlite() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("store.db");
    let mut bank = Bank::start(file.to_str().unwrap().to_owned()).await;
    // A process that is stopped within a write would keep the lock of the file.
    let lock = || {
        let connection = rusqlite::Connection::open(&file).unwrap();
        connection.busy_timeout(secs(60)).unwrap();
        connection.execute_batch("BEGIN IMMEDIATE").unwrap();
        connection
    };
    bank.freeze_and_kill(lock).await;
    bank.check().await;
}
