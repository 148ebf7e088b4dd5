//! Messages with a delay.

use std::assert_matches;
use std::time::Duration;

use distribute::Bytes;
use distribute_entities::queue::KIND;
use distribute_entities::store::{Fault, StoreOperation};
use distribute_entities::{Entities, LocalOutbox, MemoryStore, QueueError, StoreError};
use kit::{ip, millis, secs, within};
use tokio::time::{Instant, sleep};

use super::outboxes::{Sender, host_senders};
use super::runs::Runs;
use super::{Events, FILES, Inbox, Member, NUMBERS, records, send_all, start};
use crate::cluster::Cluster;

fn seconds_of_starts(runs: &Runs, since: Instant) -> Vec<(u64, u64)> {
    runs.all().iter().map(|run| (run.value, (run.started - since).as_secs())).collect()
}

#[tokio::test(start_paused = true)]
async fn message_joins_its_key_when_it_is_due_also_after_a_crash() {
    let (cluster, host, queues) = start().await;
    let senders = Entities::<Sender>::new(&cluster.seed);
    senders.host(cluster.store.connect()).await.unwrap();
    let runs = Runs::default();
    runs.work(&queues.consumer(NUMBERS, "a"), Duration::ZERO);
    let started = Instant::now();
    for (number, delay) in [(0, 60), (1, 60), (1, 5), (2, 10), (3, 0), (4, u64::MAX)] {
        queues.send(NUMBERS, "k", &number).id(number).delay(secs(delay)).await.unwrap();
    }
    senders.get("a").remind(5, secs(50)).await.unwrap();
    sleep(secs(30)).await;
    host.crash(&cluster);
    let _host = Member::host(&cluster, 2).await;
    assert_eq!(queues.stats(NUMBERS).await.unwrap().delayed, 4);
    sleep(secs(40)).await;
    assert_eq!(seconds_of_starts(&runs, started), [(3, 0), (2, 10), (5, 50), (0, 60), (1, 60)]);
    assert_eq!(records(&cluster.store, KIND, " later ").await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn time_in_an_outbox_counts_and_no_message_passes_an_earlier_plain_one() {
    let (cluster, _host, queues) = start().await;
    let runs = Runs::default();
    runs.work(&queues.consumer(NUMBERS, "a"), Duration::ZERO);
    let till = Member::start(&cluster, 9).await;
    cluster.network.block_udp(ip(9), true);
    let disk = MemoryStore::new();
    let outbox = LocalOutbox::open(&till.node, disk.connect()).await.unwrap();
    let started = Instant::now();
    for (number, delay) in [(0, 0), (1, 5), (2, 100), (3, 0), (4, 5)] {
        outbox.send(NUMBERS, "k", &number).delay(secs(delay)).await.unwrap();
    }
    assert_matches!(outbox.send(NUMBERS, "k", &9).if_new().await, Err(QueueError::InvalidSetting(_)));
    drop(outbox);
    sleep(secs(20)).await;
    cluster.network.block_udp(ip(9), false);
    till.queues.stats(NUMBERS).await.unwrap();
    LocalOutbox::open(&till.node, disk).await.unwrap().flush().await.unwrap();
    runs.started(5).await;
    assert_eq!((runs.values(), seconds_of_starts(&runs, started)[4].1), (vec![0, 3, 1, 4, 2], 100));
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
async fn outage_does_not_change_the_order_of_a_key() {
    for case in ["outbox", "restarted outbox", "entity"] {
        let cluster = Cluster::new().await;
        let senders = Entities::<Sender>::new(&cluster.seed);
        senders.host(cluster.store.connect()).await.unwrap();
        let disk = MemoryStore::new();
        let mut outbox = LocalOutbox::open(&cluster.seed, disk.connect()).await.unwrap();
        for (number, delay) in [(5, 100), (3, 7), (1, 1), (2, 0), (4, 0)] {
            match case {
                "entity" => senders.get("a").remind(number, secs(delay)).await.unwrap(),
                _ => outbox.send(NUMBERS, "k", &number).delay(secs(delay)).await.unwrap(),
            }
            sleep(secs(3)).await;
            if case == "restarted outbox" {
                outbox = LocalOutbox::open(&cluster.seed, disk.connect()).await.unwrap();
            }
        }
        sleep(secs(105)).await;
        let host = Member::host(&cluster, 1).await;
        assert_eq!(Inbox::of(&host.queues.consumer(NUMBERS, "a")).rest().await, [1, 2, 3, 4, 5], "{case}");
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn outage_does_not_change_the_order_of_an_entity_that_moves() {
    for crashes in [false, true] {
        let cluster = Cluster::new().await;
        for (host, (number, delay)) in (2..).zip([(5, 500), (3, 200), (1, 1), (2, 0), (4, 300)]) {
            let (member, senders) = host_senders(&cluster, host).await;
            senders.get("a").remind(number, secs(delay)).timeout(secs(30)).await.unwrap();
            sleep(secs(3)).await;
            if crashes {
                member.crash(&cluster);
            } else {
                member.node.shutdown().await;
            }
        }
        let _last = host_senders(&cluster, 7).await;
        sleep(secs(500)).await;
        let host = Member::host(&cluster, 1).await;
        let numbers = Inbox::of(&host.queues.consumer(NUMBERS, "a")).rest().await;
        assert_eq!(numbers, [1, 2, 3, 4, 5], "crashes: {crashes}");
    }
}

/// Starts a host of senders whose scans of its outbox have a fault for 20 s.
async fn host_with_faulty_scans(cluster: &Cluster, fault: Fault) -> (Member, Entities<Sender>) {
    let member = Member::start(cluster, 3).await;
    let until = Instant::now() + secs(20);
    member.store.set_faults(move |operation| {
        let is_scan = matches!(operation, StoreOperation::ScanRecords(scan) if scan.start.starts_with("outbox"));
        (is_scan && Instant::now() < until).then(|| fault.clone())
    });
    let senders = Entities::new(&member.node);
    senders.host(member.store.clone()).await.unwrap();
    (member, senders)
}

fn unavailable() -> Fault {
    Fault::Fail(StoreError::Unavailable("planned".to_owned()))
}

/// Returns a cluster without hosts, whose outbox of senders has a delayed message.
async fn with_reminder(number: u64, delay: Duration) -> Cluster {
    let cluster = Cluster::new().await;
    let (member, senders) = host_senders(&cluster, 2).await;
    senders.get("a").remind(number, delay).await.unwrap();
    member.node.shutdown().await;
    cluster
}

#[tokio::test(start_paused = true)]
async fn first_message_of_a_new_host_does_not_pass_an_overdue_one() {
    for fault in [Fault::Delay(millis(20)), unavailable()] {
        let cluster = with_reminder(1, secs(5)).await;
        sleep(secs(60)).await;
        let host = Member::host(&cluster, 1).await;
        let (_second, senders) = host_with_faulty_scans(&cluster, fault).await;
        senders.get("a").remind(2, Duration::ZERO).timeout(secs(30)).await.unwrap();
        assert_eq!(Inbox::of(&host.queues.consumer(NUMBERS, "a")).rest().await, [1, 2]);
    }
}

#[tokio::test(start_paused = true)]
async fn save_that_starts_late_shortens_no_other_delay() {
    let due = Instant::now() + secs(300);
    let cluster = with_reminder(1, secs(300)).await;
    let (second, senders) = host_with_faulty_scans(&cluster, unavailable()).await;
    senders.get("a").remind(2, secs(400)).timeout(secs(30)).await.unwrap();
    second.node.shutdown().await;
    let _third = host_senders(&cluster, 4).await;
    let host = Member::host(&cluster, 1).await;
    for (time, delayed) in [(due - secs(1), 2), (due + secs(5), 1)] {
        tokio::time::sleep_until(time).await;
        assert_eq!(host.queues.stats(NUMBERS).await.unwrap().delayed, delayed);
    }
}

#[tokio::test(start_paused = true)]
async fn message_that_becomes_due_while_it_waits_for_a_host_passes_no_plain_one() {
    let cluster = Cluster::new().await;
    let (_member, senders) = host_senders(&cluster, 2).await;
    for (number, delay) in [(2, millis(600)), (1, Duration::ZERO)] {
        senders.get("a").remind(number, delay).await.unwrap();
        sleep(millis(400)).await;
    }
    let host = Member::host(&cluster, 1).await;
    assert_eq!(Inbox::of(&host.queues.consumer(NUMBERS, "a")).rest().await, [1, 2]);
}

#[tokio::test(start_paused = true)]
async fn failed_scans_of_a_new_host_do_not_change_the_order() {
    let cluster = with_reminder(2, secs(60)).await;
    let (_second, senders) = host_with_faulty_scans(&cluster, unavailable()).await;
    senders.get("a").remind(1, Duration::ZERO).timeout(secs(30)).await.unwrap();
    sleep(secs(100)).await;
    let host = Member::host(&cluster, 1).await;
    assert_eq!(Inbox::of(&host.queues.consumer(NUMBERS, "a")).rest().await, [1, 2]);
}

#[tokio::test(start_paused = true)]
async fn equal_delays_of_other_entities_postpone_no_message() {
    let cluster = Cluster::new().await;
    let (_member, senders) = host_senders(&cluster, 2).await;
    let started = Instant::now();
    for number in 0..500 {
        senders.get(number / 7 % 10).remind(number, secs(60)).await.unwrap();
        sleep(millis(100)).await;
    }
    let sending = started.elapsed();
    let host = Member::host(&cluster, 1).await;
    let runs = Runs::default();
    runs.work(&host.queues.consumer(NUMBERS, "a"), Duration::ZERO);
    runs.started(500).await;
    for run in runs.all() {
        let due = secs(60) + sending * run.value as u32 / 500;
        assert!(run.started - started < due + secs(1), "{}", run.value);
    }
}

#[tokio::test(start_paused = true)]
async fn short_outage_neither_extends_a_delay_nor_lets_it_pass() {
    for outage in [3, 14] {
        let cluster = Cluster::new().await;
        let outbox = LocalOutbox::open(&cluster.seed, MemoryStore::new()).await.unwrap();
        let started = Instant::now();
        outbox.send(NUMBERS, "k", &2).delay(secs(20)).await.unwrap();
        sleep(secs(1)).await;
        outbox.send(NUMBERS, "k", &1).await.unwrap();
        sleep(secs(outage - 1)).await;
        let host = Member::host(&cluster, 1).await;
        let runs = Runs::default();
        runs.work(&host.queues.consumer(NUMBERS, "a"), Duration::ZERO);
        runs.started(2).await;
        assert_eq!(seconds_of_starts(&runs, started), [(1, outage), (2, 20)]);
    }
}

#[tokio::test(start_paused = true)]
async fn outbox_keeps_delayed_messages_beyond_the_limit_and_forwards_the_others() {
    let (cluster, _host, queues) = start().await;
    queues.set_max_size(NUMBERS, 16 * 1000).await.unwrap();
    while queues.send(NUMBERS, "k", &0).delay(secs(3600)).await.is_ok() {}
    let mut inbox = Inbox::of(&queues.consumer(NUMBERS, "a"));
    let outbox = LocalOutbox::open(&cluster.seed, MemoryStore::new()).await.unwrap();
    let started = Instant::now();
    outbox.send(NUMBERS, "k", &2).delay(secs(10)).await.unwrap();
    kit::until("the outbox names the limit", || outbox.stats().error.is_some()).await;
    assert_eq!(outbox.refused(), []);
    outbox.send(NUMBERS, "k", &1).await.unwrap();
    assert_eq!(within(millis(100), inbox.next()).await.value, 1);
    assert_eq!(inbox.next().await.value, 2);
    assert_eq!(started.elapsed().as_secs(), 10);
    within(secs(2), outbox.flush()).await.unwrap();
}
