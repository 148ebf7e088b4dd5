//! Hooks that run before a node drains.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use distribute::error::RegistryError;
use distribute::manage::ManagementClient;
use distribute::{Bytes, Config, Method, Name, Node};
use kit::log::Log;
use kit::{World, millis, secs, within};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};
use tracing::Level;

use crate::actor_calls::{WORKERS, Worker, WorkerClient, WorkerMessage, two_nodes};

const WORKER: Name<WorkerMessage> = Name::new("worker");

/// Adds a hook that takes a second. Returns the number of its completed runs.
fn slow_hook(node: &Node) -> Arc<AtomicU64> {
    let runs = Arc::new(AtomicU64::new(0));
    let counter = runs.clone();
    let hook = move |_| async move {
        sleep(secs(1)).await;
        counter.fetch_add(1, Ordering::Relaxed);
    };
    node.before_drain(hook).unwrap();
    runs
}

#[tokio::test(start_paused = true)]
async fn hook_runs_while_the_node_has_its_names_and_groups() {
    for case in ["shutdown", "drain", "management"] {
        let (world, a, _b) = two_nodes(3241).await;
        let mut config = Config::default();
        config.management = true;
        let node = world.builder("c", 3).config(config).join(a.name()).start().await.unwrap();
        node.ready().await.unwrap();
        node.spawn(Worker::default()).named(WORKER).in_group(WORKERS).await.unwrap();
        let (peer, remote) = (a.clone(), a.spawn(Worker::default()).await.unwrap());
        let (done, mut results) = oneshot::channel();
        let hook = move |node: Node| async move {
            sleep(secs(1)).await;
            let clients =
                [WorkerClient::new(&peer, WORKER), WorkerClient::new(&peer, WORKERS), WorkerClient::new(&node, remote)];
            let mut results = Vec::new();
            for client in clients {
                results.push(client.work(millis(1), Bytes::new()).await);
            }
            done.send(results).unwrap();
        };
        node.before_drain(hook).unwrap();
        match case {
            "shutdown" => node.shutdown().await,
            "drain" => assert_eq!(node.drain().await, 0),
            _ => {
                let mut drained = a.mailbox();
                ManagementClient::new(&a, node.name()).drain(secs(30), drained.address()).await.unwrap();
                assert_eq!(drained.recv().await, Some(0));
            }
        }
        assert_eq!(results.try_recv(), Ok(vec![Ok(1), Ok(2), Ok(1)]), "{case}");
        assert_eq!(node.groups().count(WORKERS), 0, "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn hook_runs_once_and_each_drain_waits_for_it() {
    let (_world, _a, node) = two_nodes(3242).await;
    node.spawn(Worker::default()).in_group(WORKERS).await.unwrap();
    let runs = slow_hook(&node);
    assert!(timeout(millis(100), node.drain()).await.is_err(), "the hook continues without this drain");
    assert_eq!(node.before_drain(|_| async {}), Err(RegistryError::Shutdown));
    let second = tokio::spawn(node.drain().into_future());
    sleep(millis(100)).await;
    assert_eq!(node.groups().count(WORKERS), 1);
    node.shutdown().await;
    assert_eq!((runs.load(Ordering::Relaxed), second.await.unwrap()), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn hook_that_panics_or_hangs_stops_neither_the_drain_nor_other_hooks() {
    let (log, _guard) = Log::capture(Level::WARN);
    let node = World::new(3243).node("a", 1).await;
    node.before_drain(|_| async { std::panic::resume_unwind(Box::new("deliberate panic")) }).unwrap();
    let (held, cancelled) = oneshot::channel::<()>();
    let hang = move |_| async move {
        let _held = held;
        std::future::pending().await
    };
    node.before_drain(hang).unwrap();
    let (runs, start) = (slow_hook(&node), Instant::now());
    assert_eq!(node.drain().timeout(secs(60)).await, 0);
    assert_eq!((start.elapsed(), runs.load(Ordering::Relaxed)), (Config::default().shutdown_timeout, 1));
    assert!(within(millis(10), cancelled).await.is_err());
    log.only("drain hook panicked");
    log.only("drain hook cancelled at shutdown timeout");
    within(secs(1), node.shutdown()).await;
}

#[tokio::test(start_paused = true)]
async fn hook_may_shut_its_node_down() {
    let (_world, _a, node) = two_nodes(3244).await;
    let (done, ended) = oneshot::channel();
    let hook = move |node: Node| async move {
        node.shutdown().await;
        done.send(()).unwrap();
    };
    node.before_drain(hook).unwrap();
    within(secs(2), node.shutdown()).await;
    assert_eq!(ended.await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn hook_keeps_its_node_only_if_it_captures_a_handle() {
    let (_world, a, b) = two_nodes(3245).await;
    let (runs, weak) = (slow_hook(&a), a.downgrade());
    drop(a);
    sleep(secs(10)).await;
    assert!(weak.upgrade().is_none() && runs.load(Ordering::Relaxed) == 0);

    let (captured, weak) = (b.clone(), b.downgrade());
    b.before_drain(move |_| async move { drop(captured) }).unwrap();
    b.shutdown().await;
    drop(b);
    assert!(weak.upgrade().is_none());
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn hook_that_hangs_takes_no_time_from_running_calls() {
    const WORK: Method<u64, ()> = Method::new("work");
    // Timeout of the shutdown, end of the hook, and the time that handlers have after it, in milliseconds.
    for (limit, hook, rest) in [(5000, 5000, 5000), (1000, 1000, 1000), (7000, 5000, 5000), (20_000, 5000, 15_000)] {
        let (_world, a, b) = two_nodes(3246).await;
        b.handle(WORK, |time| sleep(millis(time))).unwrap();
        b.before_drain(|_| std::future::pending()).unwrap();
        let call = async |time| {
            sleep(millis(hook - 100)).await;
            a.call(b.name(), WORK, time).timeout(secs(60)).await
        };
        let ((), in_time, late) = tokio::join!(b.shutdown().timeout(millis(limit)), call(rest), call(rest + 500));
        assert_eq!(in_time, Ok(()), "{limit} ms");
        assert!(late.is_err(), "{limit} ms");
    }
}
