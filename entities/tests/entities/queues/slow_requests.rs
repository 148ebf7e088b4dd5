//! Delayed messages whose requests are slow, because of the link or the store of the queue.

use std::time::Duration;

use distribute::sim::Conditions;
use distribute_entities::store::Fault;
use distribute_entities::{LocalOutbox, MemoryStore, Queues};
use kit::{ip, millis, secs};
use tokio::time::{Instant, sleep};

use super::runs::Runs;
use super::{Inbox, Member, NUMBERS, fail_saves, start};
use crate::cluster::Cluster;

/// Sets the latency from a node to the host of the queue.
fn set_latency(cluster: &Cluster, number: u8, latency: Duration) {
    cluster.network.set_conditions_between(ip(number), ip(1), Conditions::default().latency(latency));
}

/// Starts a worker, and lets the section of the key `k` end its first saves.
async fn work(queues: &Queues) -> Runs {
    let runs = Runs::default();
    runs.work(&queues.consumer(NUMBERS, "a"), Duration::ZERO);
    sleep(secs(5)).await;
    runs
}

/// Lets the next save of messages take this long.
fn pause_next_save(store: &MemoryStore, time: Duration) {
    fail_saves(store, [Some(Fault::Delay(time)), None]);
}

#[tokio::test(start_paused = true)]
async fn equal_delays_keep_their_order_if_the_outbox_restarts_after_a_slow_request() {
    for restart_after in [0, 150, 250, 1500] {
        let (cluster, host, queues) = start().await;
        let member = Member::start(&cluster, 2).await;
        let disk = MemoryStore::new();
        let outbox = LocalOutbox::open(&member.node, disk.clone()).await.unwrap();
        member.queues.stats(NUMBERS).await.unwrap();
        set_latency(&cluster, 2, millis(100));
        pause_next_save(&host.store, secs(1));
        for number in [1, 2] {
            outbox.send(NUMBERS, "k", &number).delay(secs(3)).await.unwrap();
            sleep(millis(restart_after / 2)).await;
        }
        drop(outbox);
        set_latency(&cluster, 2, millis(1));
        let outbox = LocalOutbox::open(&member.node, disk).await.unwrap();
        outbox.send(NUMBERS, "k", &3).delay(secs(3)).await.unwrap();
        assert_eq!(Inbox::of(&queues.consumer(NUMBERS, "a")).rest().await, [1, 2, 3], "{restart_after} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn wait_for_an_earlier_save_counts_towards_a_delay() {
    for (delay, expected) in [(2, 3), (5, 5)] {
        let (_cluster, host, queues) = start().await;
        let runs = work(&queues).await;
        pause_next_save(&host.store, secs(3));
        tokio::spawn(queues.send(NUMBERS, "k", &1).into_future());
        sleep(millis(100)).await;
        let started = Instant::now();
        queues.send(NUMBERS, "k", &2).delay(secs(delay)).await.unwrap();
        runs.started(2).await;
        let waited = runs.all()[1].started - started;
        assert!(waited >= secs(delay) && waited < secs(expected) + millis(100), "{waited:?}");
    }
}
