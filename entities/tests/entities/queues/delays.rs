//! Messages with a delay.

use std::assert_matches;
use std::time::Duration;

use distribute::Bytes;
use distribute_entities::queue::KIND;
use distribute_entities::store::StoreOperation;
use distribute_entities::{LocalOutbox, MemoryStore, QueueError};
use kit::{ip, millis, secs, within};
use tokio::time::{Instant, sleep};

use super::runs::Runs;
use super::{Events, FILES, Inbox, Member, NUMBERS, records, send_all, start};
use crate::cluster::Cluster;

fn seconds_of_starts(runs: &Runs, since: Instant) -> Vec<(u64, u64)> {
    runs.all().iter().map(|run| (run.value, (run.started - since).as_secs())).collect()
}

#[tokio::test(start_paused = true)]
async fn message_joins_its_key_when_it_is_due_also_after_a_crash() {
    let (cluster, host, queues) = start().await;
    let outbox = LocalOutbox::open(&cluster.seed, MemoryStore::new()).await.unwrap();
    let runs = Runs::default();
    runs.work(&queues.consumer(NUMBERS, "a"), Duration::ZERO);
    let started = Instant::now();
    for (number, delay) in [(0, 60), (1, 60), (1, 5), (2, 10), (3, 0), (4, u64::MAX)] {
        queues.send(NUMBERS, "k", &number).id(number).delay(secs(delay)).await.unwrap();
    }
    outbox.send(NUMBERS, "k", &5).delay(secs(50)).await.unwrap();
    sleep(secs(30)).await;
    host.crash(&cluster);
    let _host = Member::host(&cluster, 2).await;
    assert_eq!(queues.stats(NUMBERS).await.unwrap().delayed, 4);
    sleep(secs(40)).await;
    assert_eq!(seconds_of_starts(&runs, started), [(3, 0), (2, 10), (5, 50), (0, 60), (1, 60)]);
    assert_eq!(records(&cluster.store, KIND, " later ").await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn delay_starts_in_the_queue_and_no_message_passes_an_earlier_plain_one() {
    let (cluster, _host, queues) = start().await;
    let runs = Runs::default();
    runs.work(&queues.consumer(NUMBERS, "a"), Duration::ZERO);
    let till = Member::start(&cluster, 9).await;
    cluster.network.block_udp(ip(9), true);
    let disk = MemoryStore::new();
    let outbox = LocalOutbox::open(&till.node, disk.connect()).await.unwrap();
    for (number, delay) in [(0, 0), (1, 5), (2, 100), (3, 0), (4, 5)] {
        outbox.send(NUMBERS, "k", &number).delay(secs(delay)).await.unwrap();
    }
    assert_matches!(outbox.send(NUMBERS, "k", &9).if_new().await, Err(QueueError::InvalidSetting(_)));
    drop(outbox);
    sleep(secs(20)).await;
    cluster.network.block_udp(ip(9), false);
    till.queues.stats(NUMBERS).await.unwrap();
    let started = Instant::now();
    LocalOutbox::open(&till.node, disk).await.unwrap().flush().await.unwrap();
    runs.started(5).await;
    assert_eq!(seconds_of_starts(&runs, started), [(0, 0), (3, 0), (1, 5), (4, 5), (2, 100)]);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn equal_delays_keep_their_order_through_an_outbox_on_a_poor_path() {
    let (cluster, _host, queues) = start().await;
    let till = Member::start(&cluster, 9).await;
    cluster.network.set_conditions_between(ip(9), ip(1), kit::lossy().latency(millis(100)));
    let outbox = LocalOutbox::open(&till.node, MemoryStore::new()).await.unwrap();
    for number in 0..1000 {
        outbox.send(NUMBERS, "k", &number).delay(secs(3)).await.unwrap();
        sleep(millis(number % 3 * 5)).await;
    }
    assert_eq!(Inbox::of(&queues.consumer(NUMBERS, "a")).rest().await, Vec::from_iter(0..1000));
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn many_delayed_messages_slow_no_other_and_all_arrive() {
    let count = if kit::test_env::is_long() { 100_000 } else { 5000 };
    let (_cluster, host, queues) = start().await;
    let mut inbox = Inbox::of(&queues.consumer(NUMBERS, "a").concurrency(1000));
    send_all((0..count).map(|number| queues.send(NUMBERS, number, &number).delay(secs(100)))).await;
    sleep(secs(2)).await;
    let sizes = Events::new();
    let observed = sizes.clone();
    host.store.set_faults(move |operation| {
        let StoreOperation::SaveRecords(writes) = operation else { return None };
        for write in writes {
            let records: usize = write.records.iter().map(|record| record.value.len()).sum();
            observed.add(records + write.state.as_ref()?.write.state.as_ref()?.len());
        }
        None
    });
    queues.send(NUMBERS, 0, &count).await.unwrap();
    assert_eq!(within(millis(10), inbox.next()).await.value, count);
    assert!(sizes.all().into_iter().max().unwrap() < 3000, "{:?}", sizes.all());
    let mut values = [vec![inbox.next().await.value], inbox.rest().await].concat();
    values.sort();
    assert_eq!(values, Vec::from_iter(0..count));
}

#[tokio::test(start_paused = true)]
async fn delayed_messages_have_a_limit_of_their_own() {
    let (_cluster, _host, queues) = start().await;
    queues.set_max_size(FILES, 16 * 50_000).await.unwrap();
    let send = |delay| queues.send(FILES, "k", &Bytes::from(vec![0; 10_000])).delay(secs(delay));
    for _ in 0..5 {
        send(10).await.unwrap();
    }
    assert_eq!(send(10).await, Err(QueueError::TooManyDelayed("files".to_owned())));
    send(0).await.unwrap();
    assert_eq!(Inbox::of(&queues.consumer(FILES, "a")).rest().await.len(), 6);
    send(10).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn short_delays_fill_a_backlog_only_to_twice_its_limit() {
    let (_cluster, _host, queues) = start().await;
    queues.set_max_size(FILES, 16 * 50_000).await.unwrap();
    for number in 0..=10 {
        let sent = queues.send(FILES, "k", &Bytes::from(vec![0; 10_000])).delay(millis(1)).await;
        assert_eq!(matches!(sent, Err(QueueError::Full { .. })), number == 10);
        sleep(millis(5)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn delayed_message_does_not_pass_a_long_backlog_of_its_outbox() {
    let cluster = Cluster::new().await;
    let outbox = LocalOutbox::open(&cluster.seed, MemoryStore::new()).await.unwrap();
    for number in 0..=1500 {
        outbox.send(NUMBERS, "k", &number).delay(millis(number / 1500)).await.unwrap();
    }
    let host = Member::host(&cluster, 1).await;
    assert_eq!(Inbox::of(&host.queues.consumer(NUMBERS, "a")).rest().await, Vec::from_iter(0..=1500));
}

#[tokio::test(start_paused = true)]
async fn outbox_keeps_delayed_messages_beyond_the_limit_and_forwards_the_others() {
    let (cluster, _host, queues) = start().await;
    queues.set_max_size(NUMBERS, 16 * 1000).await.unwrap();
    while queues.send(NUMBERS, "k", &0).delay(secs(3600)).await.is_ok() {}
    let mut inbox = Inbox::of(&queues.consumer(NUMBERS, "a"));
    let outbox = LocalOutbox::open(&cluster.seed, MemoryStore::new()).await.unwrap();
    outbox.send(NUMBERS, "k", &2).delay(secs(10)).await.unwrap();
    kit::until("the outbox names the limit", || outbox.stats().error.is_some()).await;
    assert_eq!(outbox.refused(), []);
    outbox.send(NUMBERS, "k", &1).await.unwrap();
    assert_eq!(within(millis(100), inbox.next()).await.value, 1);
    queues.set_max_size(NUMBERS, 16 * 2000).await.unwrap();
    within(secs(2), outbox.flush()).await.unwrap();
    assert_eq!(within(secs(11), inbox.next()).await.value, 2);
}
