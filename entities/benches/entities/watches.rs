//! CPU time of a host whose key changes 20 times per second, with few and with many watchers on three other nodes.

use std::time::Duration;

use distribute::{Method, Node};
use distribute_entities::{Entities, MemoryStore};
use kit::figures::median;
use tokio::task::JoinSet;

use crate::{Counter, Pair, ROUNDS};

const CHANGES: u64 = 40;

/// Returns the CPU time of the host's thread, in nanoseconds.
const CPU_TIME: Method<(), u64> = Method::new("cpu-time");

pub(crate) async fn run() {
    let pair = Pair::start(async |node| {
        let read = || std::fs::read_to_string("/proc/thread-self/schedstat").unwrap();
        node.handle_inline(CPU_TIME, move |()| read().split(' ').next().unwrap().parse().unwrap()).unwrap();
        Entities::<Counter>::new(node).host(MemoryStore::new()).await.unwrap();
    })
    .await;
    let mut nodes = Vec::new();
    for _ in 0..3 {
        let builder = Node::member("watcher@127.0.0.1:0", pair.cookie.clone());
        nodes.push(builder.join(pair.host.name()).start().await.unwrap());
    }
    let mut ratios = Vec::new();
    for _ in 0..ROUNDS {
        let few = cpu_time(&pair, &nodes, 3).await;
        ratios.push(cpu_time(&pair, &nodes, 10_000).await / few);
    }
    println!("10,000 watchers, with their start: {:.2} times the host's CPU time for three", median(ratios));
    pair.stop().await;
}

async fn cpu_time(pair: &Pair, nodes: &[Node], watchers: usize) -> f64 {
    let counter = Entities::<Counter>::new(&pair.caller).get("watched");
    let last = counter.get().await.unwrap() + CHANGES;
    let before = pair.caller.call(pair.host.name(), CPU_TIME, ()).await.unwrap();
    let mut watching = JoinSet::new();
    for node in nodes.iter().cycle().take(watchers) {
        let mut watch = Entities::<Counter>::new(node).get("watched").get().watch();
        watching.spawn(async move { while watch.next().await.unwrap().unwrap() < last {} });
    }
    let mut ticks = tokio::time::interval(Duration::from_millis(50));
    for _ in 0..CHANGES {
        ticks.tick().await;
        counter.add().await.unwrap();
    }
    watching.join_all().await;
    (pair.caller.call(pair.host.name(), CPU_TIME, ()).await.unwrap() - before) as f64
}
