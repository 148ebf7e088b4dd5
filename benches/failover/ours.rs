//! Replicas and caller with distribute.

use std::time::Duration;

use distribute::{Cookie, Group, Mailbox, Method, Name, Node, NodeName};
use tokio::time::{Instant, sleep};

use crate::{Calls, Fault, Replica, load, rate, work};

const REPLICAS: Group<()> = Group::new("replicas");
const FIRST: Name<()> = Name::new("first");
const WORK: Method<u64, Result<u64, ()>> = Method::new("work");

/// The nodes listen only on loopback.
fn cookie() -> Cookie {
    Cookie::from_passphrase("cookie of the benchmark of failovers").unwrap()
}

/// Starts to serve, and prints the name of the node.
pub(crate) async fn serve(replica: u64, seed: &str) -> (Node, Mailbox<()>) {
    let builder = Node::member(format!("replica{replica}@127.0.0.1:0"), cookie());
    let node = builder.join(seed.parse::<NodeName>().unwrap()).start().await.unwrap();
    node.ready().await.unwrap();
    node.handle(WORK, move |fault| work(replica, fault)).unwrap();
    let mailbox = node.mailbox();
    if replica == 0 {
        node.registry().register(FIRST, &mailbox).await.unwrap();
    }
    node.groups().join(REPLICAS, &mailbox).unwrap();
    println!("{}", node.name());
    (node, mailbox)
}

/// Starts the caller and the replicas.
async fn cluster() -> (Node, [Replica; 3]) {
    let node = Node::member("caller@127.0.0.1:0", cookie()).start().await.unwrap();
    let mut changes = node.groups().subscribe(REPLICAS);
    let replicas = [0, 1, 2].map(|number| Replica::start("ours", number, node.name().as_str()));
    while node.groups().count(REPLICAS) < replicas.len() {
        changes.next().await;
    }
    (node, replicas)
}

pub(crate) async fn run(fault: Fault, is_idempotent: bool) -> Calls {
    let (node, replicas) = cluster().await;
    let method = if is_idempotent { WORK.idempotent() } else { WORK };
    let call = |request| {
        let call = node.call(REPLICAS, method.clone(), request).into_future();
        async { call.await.ok()?.ok() }
    };
    load(fault, &replicas[0], call).await
}

/// Returns the rates of calls to the group, and of calls without the balancer.
pub(crate) async fn rates() -> (f64, f64) {
    const ROUNDS: u8 = 6;
    let (node, replicas) = cluster().await;
    let names: [NodeName; 3] = replicas.each_ref().map(|replica| replica.address.parse().unwrap());
    let call = |is_balanced: bool| {
        let (node, names) = (node.clone(), names.clone());
        move |number: usize| {
            let call = if is_balanced { node.call(REPLICAS, WORK, 0) } else { node.call(&names[number % 3], WORK, 0) };
            async { call.await.ok()?.ok() }
        }
    };
    let (mut group, mut nodes) = (0.0, 0.0);
    for _ in 0..ROUNDS {
        group += rate(call(true)).await / f64::from(ROUNDS);
        nodes += rate(call(false)).await / f64::from(ROUNDS);
    }
    (group, nodes)
}

/// Kills the owner of a name. Returns the times until a monitor reports it, and until the name has a new owner.
pub(crate) async fn detect_kill() -> (Duration, Duration) {
    let (node, replicas) = cluster().await;
    let monitor = node.monitor(FIRST);
    // The kill falls at a random point between two probes of a cluster that has settled.
    sleep(Duration::from_millis(fastrand::u64(2000..3000))).await;
    let killed = Instant::now();
    replicas[0].signal("-KILL");
    monitor.await;
    let (down, mailbox) = (killed.elapsed(), node.mailbox());
    while node.registry().register(FIRST, &mailbox).await.is_err() {
        sleep(Duration::from_millis(5)).await;
    }
    (down, killed.elapsed())
}
