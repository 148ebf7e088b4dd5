//! The process of a host, and the node that uses it. Each message has its own key.

use std::convert::Infallible;
use std::io::stdin;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use distribute::node::NodeBuilder;
use distribute::{Bytes, Cookie, Message, Node};
use distribute_entities::{Entities, EntityContext, PostgresStore, Queue, Queues, SqliteStore, entity};
use measure::child::{Process, answer, read};
use measure::figures::resident_kib;
use measure::hosts;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::{BODY, Handled, SENDERS, send_all};

const ORDERS: Queue<Bytes> = Queue::new("orders");

#[derive(Default, Serialize, Deserialize, Message)]
#[message(tag = "bench.cart")]
struct Cart(u32);

#[entity]
impl Cart {
    fn check_out(&mut self, context: &EntityContext, number: u32) {
        self.0 += 1;
        context.send(ORDERS, number, &BODY);
    }
}

fn builder(name: &str, directory: &Path) -> NodeBuilder {
    let cookie = Cookie::load_or_generate(directory.join("cookie")).unwrap();
    Node::member(format!("{name}@{}:0", hosts::own_address()), cookie)
}

pub(crate) async fn host() {
    let (directory, url): (PathBuf, Option<String>) = read(stdin().lock()).unwrap();
    let node = builder("host", &directory).start().await.unwrap();
    if let Some(url) = url {
        let store = PostgresStore::connect(&url).await.unwrap();
        Entities::<Cart>::new(&node).host(store.clone()).await.unwrap();
        Queues::new(&node).host(store).await.unwrap();
    } else {
        Queues::new(&node).host(SqliteStore::open(directory.join("store.db")).await.unwrap()).await.unwrap();
    }
    answer(node.name());
    let mut stop = tokio::task::spawn_blocking(|| read::<()>(stdin().lock()));
    let mut peak = 0.0;
    while timeout(Duration::from_millis(100), &mut stop).await.is_err() {
        peak = resident_kib().max(peak);
    }
    answer(resident_kib().max(peak) / 1024.0);
    node.shutdown().await;
}

pub(crate) struct Ours {
    host: Process,
    node: Node,
    queues: Queues,
}

impl Ours {
    /// Without the URL of PostgreSQL, the store is a file in the directory.
    pub(crate) async fn start(directory: &Path, url: Option<String>) -> Self {
        let mut host = Process::start(hosts::far_command(&std::env::current_exe().unwrap()));
        let seed: String = host.ask(&(directory, url));
        let node = builder("client", directory).client().join(seed).start().await.unwrap();
        let queues = Queues::new(&node);
        queues.consumer(ORDERS, "billing").create().await.unwrap();
        Self { host, node, queues }
    }

    pub(crate) fn work(&self) -> Handled {
        let handled = Arc::new(Semaphore::new(0));
        let counter = handled.clone();
        tokio::spawn(self.queues.consumer(ORDERS, "billing").concurrency(SENDERS as usize).run(async move |_| {
            counter.add_permits(1);
            Ok::<_, Infallible>(())
        }));
        handled
    }

    pub(crate) async fn send(&self, count: u32) {
        let queues = self.queues.clone();
        send_all(count, async move |number| queues.send(ORDERS, number, &BODY).await.unwrap()).await;
    }

    pub(crate) async fn send_from_entities(&self, count: u32) {
        let carts = Entities::<Cart>::new(&self.node);
        send_all(count, async move |number| carts.get(number % 10_000).check_out(number).await.unwrap()).await;
    }

    /// Returns the peak memory of the host, in MiB.
    pub(crate) async fn stop(mut self) -> f64 {
        self.node.shutdown().await;
        self.host.ask(&())
    }
}
