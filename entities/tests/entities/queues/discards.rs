//! Cancelled keys, purged backlogs and removed consumers.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use distribute_entities::queue::KIND;
use distribute_entities::store::{Fault, StoreOperation};
use distribute_entities::{Job, QueueError, Queues, StoreError};
use kit::{ip, millis, secs, within};
use tokio::time::sleep;

use super::runs::Runs;
use super::{
    Events, Inbox, Member, NUMBERS, drained, fail_saves, neighbours, records, send_all, send_numbers, start,
    stored_chunks,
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

/// Runs jobs that work for a while, and then send their next run. Returns the keys of the runs.
fn recur(queues: &Queues, work: Duration, delay: Duration) -> Events<String> {
    let (runs, sender) = (Events::new(), queues.clone());
    let seen = runs.clone();
    tokio::spawn(queues.consumer(NUMBERS, "a").concurrency(500).run(async move |job: Job<u64>| {
        seen.add(job.key.to_string());
        sleep(work).await;
        sender.send(NUMBERS, &job.key, &(job.value + 1)).delay(delay).await
    }));
    runs
}

#[tokio::test(start_paused = true)]
async fn job_that_sends_its_next_run_ends_with_a_cancel_or_a_purge() {
    for (is_purge, work, delay) in [(false, 0, 5), (false, 7, 0), (true, 0, 1), (true, 3, 4), (true, 0, 0)] {
        let (_cluster, host, queues) = start().await;
        let consumer = queues.consumer(NUMBERS, "a");
        host.store.set_faults(|_| Some(Fault::Delay(millis(1))));
        let runs = recur(&queues, millis(work), millis(delay));
        send_numbers(&queues, 40).await;
        sleep(millis(50)).await;
        if is_purge {
            consumer.purge().await.unwrap();
        } else {
            for key in 0..40 {
                consumer.cancel(key).await.unwrap();
            }
        }
        sleep(millis(50)).await;
        let count = runs.all().len();
        sleep(millis(200)).await;
        assert!(count > 80 && runs.all().len() == count, "{is_purge} {work} {delay}: {:?}", &runs.all()[count..]);
    }
}

#[tokio::test(start_paused = true)]
async fn only_its_own_consumer_loses_the_message_of_a_cancelled_run() {
    for delay in [0, 5] {
        let (cluster, _host, queues) = start().await;
        let other = queues.consumer(NUMBERS, "other");
        other.create().await.unwrap();
        let worker = Member::start(&cluster, 9).await;
        let runs = recur(&worker.queues, secs(1), secs(delay));
        queues.send(NUMBERS, "k", &0).await.unwrap();
        sleep(millis(500)).await;
        // The worker sends before it learns of the cancel.
        cluster.network.set_conditions_between(
            ip(1),
            ip(9),
            distribute::sim::Conditions::default().latency(millis(600)),
        );
        assert_eq!(queues.consumer(NUMBERS, "a").cancel("k").await, Ok(1));
        assert_eq!(Inbox::of(&other).rest().await, [0, 1]);
        assert_eq!(runs.all().len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn cancel_reads_only_the_messages_of_its_key() {
    let (cluster, host, queues) = start().await;
    let consumer = queues.consumer(NUMBERS, "a");
    tokio::try_join!(consumer.create(), async { queues.consumer(NUMBERS, "other").create().await }).unwrap();
    let keys = Vec::from_iter(neighbours("k").take(1200));
    for delay in [0, 3600] {
        send_all(keys.iter().map(|key| queues.send(NUMBERS, key, &0).delay(secs(delay)))).await;
    }
    let assert_cheap = async |host: &Member, key: &String| {
        let scans = Arc::new(AtomicUsize::new(0));
        let counted = scans.clone();
        host.store.set_faults(move |operation| {
            if let StoreOperation::ScanRecords(scan) = operation {
                counted.fetch_add(if scan.limit == 1 || scan.size == 1 { 1 } else { 1000 }, Ordering::Relaxed);
            }
            None
        });
        assert_eq!(consumer.cancel(key).await, Ok(2));
        assert!((1..=2).contains(&scans.load(Ordering::Relaxed)), "{scans:?}");
    };
    assert_cheap(&host, &keys[1199]).await;
    host.node.shutdown().await;
    let host = Member::host(&cluster, 2).await;
    assert_eq!([consumer.cancel(&keys[1199]).await, consumer.cancel(&keys[1198]).await], [Ok(0), Ok(2)]);
    assert_cheap(&host, &keys[1197]).await;
    assert_eq!(queues.consumer(NUMBERS, "other").purge().await, Ok(2400));
    assert_eq!(consumer.purge().await, Ok(2394));
}

#[tokio::test(start_paused = true)]
async fn id_of_a_cancelled_message_fails_a_further_send() {
    for (is_purge, delay) in [(false, 0), (false, 60), (true, 0), (true, 60)] {
        let (cluster, host, queues) = start().await;
        let consumer = queues.consumer(NUMBERS, "a");
        let send = |id: u64| queues.send(NUMBERS, "k", &id).id(id).delay(secs(delay * id));
        send(0).await.unwrap();
        assert_eq!(Inbox::of(&consumer).rest().await, [0]);
        send(1).await.unwrap();
        // The ids then have a page.
        send_all(neighbours("k").take(150).map(|key| queues.send(NUMBERS, key, &7).delay(secs(3600)))).await;
        host.node.shutdown().await;
        let host = Member::host(&cluster, 2).await;
        send(2).await.unwrap();
        if is_purge { consumer.purge().await } else { consumer.cancel("k").await }.unwrap();
        host.crash(&cluster);
        let _host = Member::host(&cluster, 3).await;
        let cancelled = || Err(QueueError::IdCancelled);
        assert_eq!([send(0).await, send(1).await, send(2).await], [Ok(()), cancelled(), cancelled()]);
        assert_eq!(send(1).if_new().await, Ok(false));
    }
}

#[tokio::test(start_paused = true)]
async fn own_retry_succeeds_although_its_message_was_cancelled_meanwhile() {
    let (cluster, host, queues) = start().await;
    let consumer = queues.consumer(NUMBERS, "a");
    consumer.create().await.unwrap();
    let sender = Member::start(&cluster, 9).await;
    fail_saves(&host.store, [Some(Fault::DelayResponse(secs(60)))]);
    let cancel = async {
        sleep(secs(1)).await;
        cluster.network.block_udp(ip(9), true);
        host.crash(&cluster);
        let next = Member::host(&cluster, 2).await;
        assert_eq!(consumer.cancel("k").await, Ok(1));
        cluster.network.block_udp(ip(9), false);
        next
    };
    let (sent, _host) =
        tokio::join!(sender.queues.send(NUMBERS, "k", &1).id(1).timeout(secs(60)).into_future(), cancel);
    assert_eq!(sent, Ok(()));
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn id_of_a_waiting_message_is_never_forgotten() {
    let (cluster, host, queues) = start().await;
    queues.consumer(NUMBERS, "a").create().await.unwrap();
    let send = |id: u64, value| queues.send(NUMBERS, "k", &value).id(id).delay(secs(86_400 * id));
    tokio::try_join!(send(0, 0).into_future(), send(1, 0).into_future()).unwrap();
    let other = neighbours("k").next().unwrap();
    send_all((0..66_000).map(|number| queues.send(NUMBERS, &other, &number))).await;
    host.node.shutdown().await;
    let _host = Member::host(&cluster, 2).await;
    for id in [0, 1] {
        assert_eq!((send(id, 0).if_new().await, send(id, 0).await), (Ok(false), Ok(())));
        assert_eq!(send(id, 1).await, Err(QueueError::IdTaken));
    }
    assert_eq!(queues.consumer(NUMBERS, "a").cancel("k").await, Ok(2));
    assert_eq!(send(1, 1).if_new().await, Ok(true));
}
