//! Cancelled keys, purged backlogs and removed consumers.

use std::time::Duration;

use distribute_entities::queue::KIND;
use distribute_entities::store::Fault;
use distribute_entities::{QueueError, StoreError};
use kit::{ip, secs, within};
use tokio::time::sleep;

use super::runs::Runs;
use super::{
    Inbox, Member, NUMBERS, drained, fail_saves, neighbours, records, send_all, send_numbers, start, stored_chunks,
};

#[tokio::test(start_paused = true)]
async fn purge_discards_backlog_and_delayed_messages_of_one_consumer() {
    let (cluster, host, queues) = start().await;
    let [consumer, other] = ["a", "other"].map(|name| queues.consumer(NUMBERS, name));
    assert_eq!((consumer.purge().await, consumer.stats().await), (Ok(0), Ok(None)));
    other.create().await.unwrap();
    send_numbers(&queues, 100).await;
    assert_eq!(Inbox::of(&consumer).rest().await.len(), 100);
    send_numbers(&queues, 50).await;
    queues.send(NUMBERS, "k", &7).delay(secs(10)).await.unwrap();
    assert_eq!([consumer.purge().await, consumer.purge().await], [Ok(51), Ok(0)]);
    host.crash(&cluster);
    let _host = Member::host(&cluster, 2).await;
    queues.send(NUMBERS, "k", &8).await.unwrap();
    assert_eq!(Inbox::of(&consumer).rest().await, [8]);
    assert_eq!(Inbox::of(&other).rest().await.len(), 152);
}

#[tokio::test(start_paused = true)]
async fn consumers_that_purge_together_free_all_space() {
    let (cluster, _host, queues) = start().await;
    let [one, other] = ["one", "other"].map(|name| queues.consumer(NUMBERS, name));
    tokio::try_join!(one.create(), other.create(), queues.set_retention(NUMBERS, Duration::ZERO)).unwrap();
    send_all((0..5000).map(|number| queues.send(NUMBERS, "k", &number).delay(secs(number % 2 * 3600)))).await;
    assert_eq!(tokio::try_join!(one.purge(), other.purge()), Ok((5000, 5000)));
    sleep(secs(5)).await;
    assert_eq!((records(&cluster.store, KIND, " later ").await.len(), stored_chunks(&cluster).await), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn purge_works_on_a_full_store() {
    let (_cluster, host, queues) = start().await;
    send_all((0..20).map(|number| queues.send(NUMBERS, number, &number).delay(secs(number % 2 * 3600)))).await;
    fail_saves(&host.store, [Some(Fault::Fail(StoreError::Full("planned".to_owned())))]);
    let consumer = queues.consumer(NUMBERS, "a").attempts(1);
    tokio::spawn(consumer.run(async |_| Err("its dead letter has no space")));
    sleep(secs(5)).await;
    assert_eq!(consumer.purge().await, Ok(20));
    drained(&consumer).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn cancel_discards_the_messages_of_one_key_wherever_they_are() {
    for has_worker in [false, true] {
        let (cluster, host, queues) = start().await;
        let consumer = queues.consumer(NUMBERS, "a");
        consumer.create().await.unwrap();
        let neighbour = neighbours("k").next().unwrap();
        send_all(
            (0..6000).map(|number| queues.send(NUMBERS, if number % 100 == 7 { &neighbour } else { "k" }, &number)),
        )
        .await;
        queues.send(NUMBERS, "k", &0).delay(secs(10)).await.unwrap();
        queues.send(NUMBERS, &neighbour, &7).delay(secs(10)).await.unwrap();
        let worker = has_worker.then(|| tokio::spawn(consumer.run(async |_| Err("planned"))));
        sleep(secs(2)).await;
        assert_eq!(consumer.cancel("k").await, Ok(5941));
        assert_eq!(consumer.stats().await.unwrap().unwrap().backlog, 60);
        worker.inspect(|worker| worker.abort());
        host.crash(&cluster);
        let _host = Member::host(&cluster, 2).await;
        assert_eq!(Vec::from_iter(Inbox::of(&consumer).rest().await.iter().map(|number| number % 100)), [7; 61]);
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn keys_that_take_turns_in_a_large_backlog_are_cancelled_completely() {
    let (cluster, host, queues) = start().await;
    let consumer = queues.consumer(NUMBERS, "a");
    consumer.create().await.unwrap();
    let keys = Vec::from_iter(neighbours("k").take(2));
    send_all(keys.iter().cycle().take(24_000).map(|key| queues.send(NUMBERS, key, &0))).await;
    assert_eq!([consumer.cancel(&keys[0]).await, consumer.cancel(&keys[0]).await], [Ok(12_000), Ok(0)]);
    queues.send(NUMBERS, &keys[0], &1).await.unwrap();
    host.crash(&cluster);
    let _host = Member::host(&cluster, 2).await;
    assert_eq!(consumer.cancel(&keys[1]).await, Ok(12_000));
    assert_eq!(Inbox::of(&consumer).rest().await, [1]);
    drained(&consumer).await;
}

#[tokio::test(start_paused = true)]
async fn cancelled_job_is_dropped_before_its_key_continues() {
    for (is_offline, moves, limit) in [(false, false, 1), (true, false, 30), (true, true, 40)] {
        let (cluster, host, queues) = start().await;
        let consumer = queues.consumer(NUMBERS, "a");
        let worker = Member::start(&cluster, 9).await;
        let runs = Runs::default();
        runs.work(&worker.queues.consumer(NUMBERS, "a"), secs(290));
        queues.send(NUMBERS, "k", &1).await.unwrap();
        sleep(secs(20)).await;
        runs.work(&consumer, Duration::ZERO);
        cluster.network.block_udp(ip(9), is_offline);
        assert_eq!(consumer.cancel("k").await, Ok(1));
        queues.send(NUMBERS, "k", &1).await.unwrap();
        let _next = if moves {
            host.node.shutdown().await;
            Member::host(&cluster, 2).await
        } else {
            host
        };
        within(secs(limit), runs.started(2)).await;
        runs.assert_no_overlap();
    }
}

#[tokio::test(start_paused = true)]
async fn worker_that_was_cut_off_does_not_revive_a_removed_consumer() {
    let (cluster, host, queues) = start().await;
    send_numbers(&queues, 10).await;
    let consumer = queues.consumer(NUMBERS, "a");
    let member = Member::start(&cluster, 9).await;
    let worker = Runs::default().work(&member.queues.consumer(NUMBERS, "a"), Duration::ZERO);
    drained(&consumer).await;
    cluster.network.block_udp(ip(9), true);
    sleep(secs(20)).await;
    consumer.remove().await.unwrap();
    host.node.shutdown().await;
    let _host = Member::host(&cluster, 2).await;
    cluster.network.block_udp(ip(9), false);
    assert_eq!(within(secs(60), worker).await.unwrap(), Err(QueueError::ConsumerRemoved));
    assert_eq!(consumer.stats().await, Ok(None));
    assert_eq!(Inbox::of(&consumer).rest().await.len(), 10, "a new worker creates it again");
}
