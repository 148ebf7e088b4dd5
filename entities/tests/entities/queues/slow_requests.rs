//! Delayed messages whose requests are slow, because of the link or the store of the queue.

use std::time::Duration;

use distribute::sim::Conditions;
use distribute_entities::store::Fault;
use distribute_entities::{Entities, LocalOutbox, MemoryStore, Queues};
use kit::{ip, millis, secs};
use tokio::time::{Instant, sleep, sleep_until};

use super::outboxes::{Sender, host_senders};
use super::runs::Runs;
use super::{Inbox, Member, NUMBERS, fail_saves, neighbours, start};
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
async fn equal_delays_keep_their_order_if_the_link_gets_faster_during_a_save() {
    for case in ["outbox", "entity"] {
        let (cluster, _host, queues) = start().await;
        let member = Member::start(&cluster, 2).await;
        let senders = Entities::<Sender>::new(&member.node);
        senders.host(member.store.clone()).await.unwrap();
        let outbox = LocalOutbox::open(&member.node, member.store.clone()).await.unwrap();
        let send = async |number| match case {
            "entity" => senders.get("a").remind(number, secs(3)).await.unwrap(),
            _ => outbox.send(NUMBERS, "k", &number).delay(secs(3)).await.unwrap(),
        };
        member.queues.stats(NUMBERS).await.unwrap();
        set_latency(&cluster, 2, millis(100));
        send(1).await;
        pause_next_save(&member.store, secs(1));
        let speed_up = async {
            sleep(millis(500)).await;
            set_latency(&cluster, 2, millis(1));
        };
        tokio::join!(send(2), speed_up);
        assert_eq!(Inbox::of(&queues.consumer(NUMBERS, "a")).rest().await, [1, 2], "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn pause_of_the_store_extends_no_delay_of_another_key() {
    let (cluster, host, queues) = start().await;
    let outbox = LocalOutbox::open(&cluster.seed, MemoryStore::new()).await.unwrap();
    let other = neighbours("k").next().unwrap();
    let runs = work(&queues).await;
    let started = Instant::now();
    pause_next_save(&host.store, secs(3));
    outbox.send(NUMBERS, "k", &1).delay(secs(2)).await.unwrap();
    sleep(millis(100)).await;
    outbox.send(NUMBERS, &other, &2).delay(secs(2)).await.unwrap();
    sleep_until(started + millis(2500)).await;
    outbox.send(NUMBERS, &other, &3).await.unwrap();
    runs.started(3).await;
    assert_eq!(runs.values(), [1, 2, 3]);
    assert!(runs.all()[2].started < started + millis(3100), "{:?}", runs.all());
}

#[tokio::test(start_paused = true)]
async fn overdue_message_keeps_its_place_shortly_after_an_equal_delay_has_ended() {
    let (cluster, _host, queues) = start().await;
    let member = Member::start(&cluster, 2).await;
    let outbox = LocalOutbox::open(&member.node, MemoryStore::new()).await.unwrap();
    let send = |number, delay| outbox.send(NUMBERS, "k", &number).delay(millis(delay));
    let runs = work(&queues).await;
    send(1, 500).await.unwrap();
    outbox.flush().await.unwrap();
    cluster.network.cut(ip(2), ip(1));
    send(2, 500).await.unwrap();
    sleep(millis(600)).await;
    send(3, 0).await.unwrap();
    send(4, 500).await.unwrap();
    cluster.network.heal_all();
    runs.started(4).await;
    assert_eq!(runs.values(), [1, 2, 3, 4]);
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

#[tokio::test(start_paused = true)]
async fn pause_of_the_store_does_not_swap_equal_delays_of_an_entity_that_moves() {
    for leaving in 0..2 {
        let (cluster, host, queues) = start().await;
        let hosts = [host_senders(&cluster, 2).await.0, host_senders(&cluster, 3).await.0];
        for member in &hosts {
            set_latency(&cluster, member.number, millis(20));
            member.queues.stats(NUMBERS).await.unwrap();
        }
        let runs = work(&queues).await;
        let sender = Entities::<Sender>::new(&cluster.seed).get("a");
        sender.remind(1, secs(10)).await.unwrap();

        // The pause starts between the two requests for that message.
        sleep(millis(30)).await;
        pause_next_save(&host.store, secs(1));
        tokio::spawn(queues.send(NUMBERS, "k", &0).into_future());
        sleep(millis(50)).await;
        sender.remind(2, secs(10)).await.unwrap();
        hosts[leaving].node.shutdown().await;

        runs.started(3).await;
        assert_eq!(runs.values(), [0, 1, 2], "host {leaving} leaves");
    }
}
