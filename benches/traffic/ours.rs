//! Loads of this library, at both ends, through its public API.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use distribute::node::NodeBuilder;
use distribute::{Address, Bytes, Config, Cookie, Mailbox, Message, Method, Node, NodeName};
use measure::hosts;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use crate::load::{Client, Counters};

const ECHO: Method<Bytes, Bytes> = Method::new("bench.echo");
/// Opens mailboxes that are read until the node ends.
const OPEN: Method<u32, Vec<Address<Bytes>>> = Method::new("bench.open");
const OPEN_READINGS: Method<(), Address<Reading>> = Method::new("bench.open-readings");
/// Starts more nodes in the process of the far end.
const START: Method<u32, Vec<NodeName>> = Method::new("bench.start");
/// Blocks the thread of the handler, or of another task, for [`BLOCK_TIME`].
pub(crate) const BLOCK_HANDLER: Method<(), ()> = Method::new("bench.block-handler");
pub(crate) const BLOCK_TASK: Method<(), ()> = Method::new("bench.block-task");
/// Opens mailboxes that are never read.
const OPEN_UNREAD: Method<u32, Vec<Address<Bytes>>> = Method::new("bench.open-unread");

const TIMEOUT: Duration = Duration::from_secs(20);

const BLOCK_TIME: Duration = Duration::from_millis(2);

/// A message with fields, of about 64 bytes both in memory and encoded.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Reading {
    station: u64,
    taken_at: u64,
    celsius: [f64; 4],
    hectopascal: f64,
    millimetres: f64,
}

impl Message for Reading {
    const TAG: &'static str = "bench.reading";
    const VERSION: u32 = 1;
}

impl Reading {
    pub(crate) fn example() -> Self {
        let taken_at = 1_795_000_000;
        Self { station: 70_000, taken_at, celsius: [21.5; 4], hectopascal: 1013.25, millimetres: 0.5 }
    }
}

pub(crate) async fn start(name: &str, cookie: &str) -> Node {
    builder(name, cookie).start().await.unwrap()
}

pub(crate) fn builder(name: &str, cookie: &str) -> NodeBuilder {
    let mut config = Config::default();
    // Hundreds of nodes in two processes would otherwise spend much time on probing each other.
    config.membership.probe_interval = Duration::from_secs(60);
    config.membership.dead_retention = Duration::from_secs(3 * 60 * 60);
    let cookie = Cookie::from_text(cookie).unwrap();
    Node::builder(format!("{name}@{}:0", hosts::own_address())).cookie(cookie).config(config)
}

// Far end.

/// Serves the methods that the loads call.
pub(crate) fn serve(node: &Node, cookie: &str, arrived: &Arc<AtomicU64>) {
    node.handle(ECHO, |request| async move { request }).unwrap();
    node.handle(BLOCK_HANDLER, |()| async { std::thread::sleep(BLOCK_TIME) }).unwrap();
    node.handle(BLOCK_TASK, |()| async {
        tokio::spawn(async { std::thread::sleep(BLOCK_TIME) }).await.unwrap();
    })
    .unwrap();
    let (owner, counter) = (node.clone(), arrived.clone());
    let open = move |mailboxes| {
        let addresses: Vec<_> = (0..mailboxes).map(|_| count(owner.mailbox(), &counter)).collect();
        async move { addresses }
    };
    node.handle(OPEN, open).unwrap();
    let (owner, counter) = (node.clone(), arrived.clone());
    let open_readings = move |()| {
        let address = count(owner.mailbox(), &counter);
        async move { address }
    };
    node.handle(OPEN_READINGS, open_readings).unwrap();
    let (owner, unread) = (node.clone(), Mutex::new(Vec::<Mailbox<Bytes>>::new()));
    let open_unread = move |mailboxes| {
        let opened: Vec<_> = (0..mailboxes).map(|_| owner.mailbox()).collect();
        let addresses = opened.iter().map(Mailbox::address).collect::<Vec<_>>();
        unread.lock().unwrap().extend(opened);
        async move { addresses }
    };
    node.handle(OPEN_UNREAD, open_unread).unwrap();
    let (cookie, counter, started) = (cookie.to_owned(), arrived.clone(), Arc::new(Mutex::new(Vec::new())));
    let start_nodes = move |nodes: u32| {
        let (cookie, counter, started) = (cookie.clone(), counter.clone(), started.clone());
        async move {
            let mut names = Vec::new();
            for _ in 0..nodes {
                let node = start("peer", &cookie).await;
                serve(&node, &cookie, &counter);
                names.push(node.name().clone());
                started.lock().unwrap().push(node);
            }
            names
        }
    };
    node.handle(START, start_nodes).unwrap();
}

/// Counts the messages that arrive in a mailbox.
fn count<M: Message>(mut mailbox: Mailbox<M>, arrived: &Arc<AtomicU64>) -> Address<M> {
    let (address, arrived) = (mailbox.address(), arrived.clone());
    tokio::spawn(async move {
        while mailbox.recv().await.is_some() {
            arrived.fetch_add(1, Ordering::Relaxed);
        }
    });
    address
}

// Near end.

/// A node of the near end that is connected to a node of the far end.
#[derive(Clone)]
pub(crate) struct Pair {
    pub(crate) near: Node,
    far: NodeName,
}

impl Pair {
    pub(crate) async fn connect(near: Node, far: &NodeName) -> Self {
        near.connect(far).await.unwrap();
        Self { near, far: far.clone() }
    }

    /// Opens `mailboxes` mailboxes at the far end, which are all read, and returns their addresses.
    pub(crate) async fn open(&self, mailboxes: u32) -> Vec<Address<Bytes>> {
        self.near.call(&self.far, OPEN, mailboxes).timeout(TIMEOUT).await.unwrap()
    }

    pub(crate) async fn open_readings(&self) -> Address<Reading> {
        self.near.call(&self.far, OPEN_READINGS, ()).timeout(TIMEOUT).await.unwrap()
    }

    /// Opens mailboxes at the far end that are never read, and fills them.
    pub(crate) async fn fill_unread(&self, mailboxes: u32, size: usize) {
        let opened = self.near.call(&self.far, OPEN_UNREAD, mailboxes).timeout(TIMEOUT).await.unwrap();
        let message = Bytes::from(vec![7; size]);
        // A send also fails while the send buffer is full. Repeat until a pass finds no room in any mailbox.
        loop {
            let mut taken = 0;
            for address in &opened {
                while address.try_send(message.clone()).is_ok() {
                    taken += 1;
                }
            }
            if taken == 0 {
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Starts more nodes at the far end and connects to them.
    pub(crate) async fn connect_peers(&self, peers: u32) -> Vec<Self> {
        let names = self.near.call(&self.far, START, peers).timeout(TIMEOUT).await.unwrap();
        let mut pairs = Vec::new();
        for name in names {
            pairs.push(Self::connect(self.near.clone(), &name).await);
        }
        pairs
    }

    /// Starts a caller of a method that blocks. It is not part of the measured load.
    pub(crate) fn call_blocking(&self, tasks: &mut JoinSet<()>, method: Method<(), ()>) {
        let (near, far) = (self.near.clone(), self.far.clone());
        tasks.spawn(async move {
            loop {
                near.call(&far, method.clone(), ()).timeout(TIMEOUT).await.unwrap();
            }
        });
    }

    pub(crate) fn calls(&self, size: usize) -> Calls {
        Calls { node: self.near.clone(), callee: self.far.clone(), request: vec![7; size].into() }
    }
}

/// Sends messages between two tasks on one node.
pub(crate) fn send_within(node: &Node, tasks: &mut JoinSet<()>, counters: &Arc<Counters>) {
    let mut mailbox = node.mailbox::<Reading>();
    let (address, counters) = (mailbox.address(), counters.clone());
    // This task is not part of the load, because it must outlive the sender. It ends with the node.
    tokio::spawn(async move {
        while mailbox.recv().await.is_some() {
            counters.add_one();
        }
    });
    send_to_all(tasks, vec![address], &Reading::example());
}

/// Starts one sender that sends to the mailboxes in turn.
pub(crate) fn send_to_all<M: Message + Clone + Sync>(tasks: &mut JoinSet<()>, addresses: Vec<Address<M>>, message: &M) {
    let message = message.clone();
    tasks.spawn(async move {
        loop {
            for address in &addresses {
                address.send(message.clone()).await.unwrap();
            }
        }
    });
}

/// Calls of the echo method at the far end.
#[derive(Clone)]
pub(crate) struct Calls {
    node: Node,
    callee: NodeName,
    request: Bytes,
}

impl Client for Calls {
    async fn call(&self) {
        let answer = self.node.call(&self.callee, ECHO, self.request.clone()).timeout(TIMEOUT).await.unwrap();
        assert_eq!(answer.len(), self.request.len());
    }
}
