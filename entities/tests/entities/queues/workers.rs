//! The effects of one worker on the others.

use std::future::pending;

use distribute_entities::store::Fault;
use distribute_entities::{Job, Queues};
use kit::{millis, secs};
use tokio::time::{Instant, sleep};

use super::{FILES, Inbox, Member, NUMBERS, dead_letters, drained, neighbours, node_with_limit, start};
use crate::cluster::Cluster;

async fn hang<T>(_: Job<T>) -> Result<(), String> {
    pending().await
}

/// Makes the present messages of both queues run alone.
async fn crash_two_workers(cluster: &Cluster) {
    for number in [10, 11] {
        let member = Member::start(cluster, number).await;
        tokio::spawn(member.queues.consumer(NUMBERS, "a").run(hang));
        tokio::spawn(member.queues.consumer(FILES, "a").run(hang));
        sleep(secs(1)).await;
        member.crash(cluster);
        sleep(secs(20)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn retry_waits_only_shortly_for_a_busy_worker() {
    let (_cluster, _host, queues) = start().await;
    let consumer = queues.consumer(NUMBERS, "a");
    queues.send(NUMBERS, "slow", &0).await.unwrap();
    tokio::spawn(consumer.clone().concurrency(1).run(hang));
    sleep(secs(1)).await;
    let (sender, mut runs) = tokio::sync::mpsc::unbounded_channel();
    let started = Instant::now();
    tokio::spawn(consumer.run(async move |_| {
        sender.send(started.elapsed().as_secs()).unwrap();
        Err("planned")
    }));
    queues.send(NUMBERS, "k", &1).await.unwrap();
    for expected in [0, 1 + 2, 3 + 2 + 4] {
        assert_eq!(runs.recv().await, Some(expected));
    }
}

#[tokio::test(start_paused = true)]
async fn setting_of_a_worker_ends_with_it() {
    let (_cluster, _host, queues) = start().await;
    let consumer = queues.consumer(NUMBERS, "a").attempts(None);
    tokio::spawn(consumer.run(async |job| if job.attempt < 3 { Err("planned") } else { Ok(()) }));
    sleep(secs(1)).await;
    Inbox::of(&consumer.clone().attempts(1)).rest().await;
    sleep(secs(1)).await;
    queues.send(NUMBERS, "k", &1).await.unwrap();
    drained(&consumer).await;
    assert_eq!(dead_letters(&consumer).await, []);
}

#[tokio::test(start_paused = true)]
async fn message_that_waits_to_run_alone_blocks_no_other_key() {
    let (cluster, _host, queues) = start().await;
    queues.send(NUMBERS, "k", &0).await.unwrap();
    queues.send(FILES, "k", &"suspect".into()).await.unwrap();
    crash_two_workers(&cluster).await;
    let slow = tokio::spawn(queues.consumer(NUMBERS, "a").run(hang));
    sleep(secs(1)).await;
    let mut inbox = Inbox::of(&queues.consumer(FILES, "a"));
    queues.send(FILES, neighbours("k").next().unwrap(), &"fresh".into()).await.unwrap();
    assert_eq!(inbox.rest().await, ["fresh"]);
    slow.abort();
    assert_eq!(inbox.rest().await, ["suspect"]);
}

#[tokio::test(start_paused = true)]
async fn worker_continues_after_a_suspect_that_is_too_large_for_it() {
    let (cluster, host, queues) = start().await;
    queues.send(FILES, "k", &vec![0; 200_000].into()).await.unwrap();
    crash_two_workers(&cluster).await;
    for key in neighbours("k").take(5) {
        queues.send(FILES, key, &"fresh".into()).await.unwrap();
    }
    host.store.set_faults(|_| Some(Fault::Delay(millis(100))));
    let small = node_with_limit(&cluster, 9, 100_000).await;
    let mut inbox = Inbox::of(&Queues::new(&small).consumer(FILES, "a").concurrency(1));
    assert_eq!(inbox.rest().await.len(), 5);
}
