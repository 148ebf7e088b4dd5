//! Starts, ends and outages of publishers and subscribers.

use distribute::sim::Conditions;
use distribute::{Bytes, Cookie, Node};
use distribute_feeds::FeedError;
use futures_util::future::join_all;
use futures_util::{FutureExt, StreamExt};
use kit::{World, ip, millis, secs, start_cluster, within};
use tokio::time::{Instant, sleep};

use crate::Change::{self, Cleared, Current, Interrupted};
use crate::{Feed, Gap, PRICES, TICKS, read_until, value};

const FILES: Feed<Bytes> = Feed::new("files").keep_latest();

#[tokio::test(start_paused = true)]
async fn subscription_starts_with_latest_values_or_the_history() {
    let nodes = World::new(1).cluster(2).await;
    for (feed, latest) in [(PRICES, vec![value("eu/tea", 3)]), (TICKS, vec![])] {
        let publisher = feed.publisher(&nodes[0]).unwrap();
        for (key, price) in [("eu/tea", 1), ("eu/jam", 2), ("eu/tea", 3), ("us/tea", 4)] {
            publisher.publish(key, &price).unwrap();
        }
        publisher.remove("eu/jam").unwrap();
        sleep(secs(1)).await;
        for node in &nodes {
            assert_eq!(read_until(&mut feed.subscribe(node, "eu/*").await.unwrap(), Current).await, latest);
            let all =
                [value("eu/tea", 1), value("eu/jam", 2), value("eu/tea", 3), Change::Removed { key: "eu/jam".into() }];
            assert_eq!(read_until(&mut feed.subscribe(node, "eu/*").replay().await.unwrap(), Current).await, all);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn cut_is_repaired_from_the_history_or_reported_as_a_gap() {
    for cuts in [&[(1, 2)][..], &[(2, 1)], &[(1, 2), (2, 1)]] {
        for missed in [10, 11] {
            let world = World::new(1);
            let nodes = world.cluster(3).await;
            let publisher = PRICES.history_size(10 * 68).publisher(&nodes[0]).unwrap();
            let mut events = PRICES.subscribe(&nodes[1], "*").await.unwrap();
            read_until(&mut events, Current).await;
            // The third node would relay.
            for (from, to) in cuts {
                world.network.cut_one_way(ip(*from), ip(*to));
            }
            world.network.cut(ip(1), ip(3));
            assert_eq!(within(secs(20), read_until(&mut events, Interrupted)).await, []);
            (0..missed).for_each(|price| publisher.publish("k", &price).unwrap());
            sleep(secs(30)).await;
            world.network.heal_all();
            let gap = (missed > 10).then_some(Change::Gap(Gap::Overrun));
            let expected = Vec::from_iter(gap.into_iter().chain((missed - 10..missed).map(|price| value("k", price))));
            assert_eq!(within(secs(40), read_until(&mut events, Current)).await, expected, "{cuts:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn forgotten_publisher_is_cleared_and_read_again_when_it_returns() {
    let world = World::new(1);
    let nodes = world.cluster(2).await;
    let publisher = PRICES.publisher(&nodes[0]).unwrap();
    publisher.publish("k", &1).unwrap();
    let mut events = PRICES.subscribe(&nodes[1], "*").await.unwrap();
    read_until(&mut events, Current).await;
    world.network.cut(ip(1), ip(2));
    sleep(secs(60)).await;
    let mut later = within(millis(1), PRICES.subscribe(&nodes[1], "*")).await.unwrap();
    assert_eq!(read_until(&mut events, Cleared).await, [Interrupted, Change::Gap(Gap::PublisherLost)]);
    world.network.heal_all();
    for events in [&mut events, &mut later] {
        assert_eq!(read_until(events, Current).await, [value("k", 1)]);
    }
}

#[tokio::test(start_paused = true)]
async fn end_of_a_publisher_during_a_first_read_is_a_gap() {
    for end in ["kill", "drain", "drop"] {
        let world = World::new(1);
        let mut nodes = world.cluster(2).await;
        world.network.set_conditions(Conditions::default().bandwidth(200_000));
        let publisher = FILES.publisher(&nodes[1]).unwrap();
        (0..20).for_each(|key| publisher.publish(key.to_string(), &vec![0; 100_000].into()).unwrap());
        sleep(secs(1)).await;
        let mut events = FILES.subscribe(&nodes[0], "*").await.unwrap();
        match end {
            "kill" => world.network.kill(ip(2)),
            "drain" => assert_eq!(within(secs(3), nodes[1].drain()).await, 0),
            _ => drop(publisher),
        }
        if end != "drop" {
            nodes[1].shutdown().await;
            nodes[1] = world.builder("n", 2).join(nodes[0].name()).start().await.unwrap();
        }
        let changes = within(secs(30), read_until(&mut events, Cleared)).await;
        assert!(changes.ends_with(&[Change::Gap(Gap::PublisherLost)]) && !changes.contains(&Current), "{end}");
        let next = FILES.publisher(&nodes[1]).unwrap();
        next.publish("new", &Bytes::new()).unwrap();
        assert_eq!(read_until(&mut events, Current).await, [value("new", Bytes::new())], "{end}");
    }
}

#[tokio::test(start_paused = true)]
async fn short_lived_node_delivers_its_values_and_no_shutdown_waits_for_a_call() {
    let world = World::new(1);
    let subscriber = world.node("a", 1).await;
    let mut events = TICKS.subscribe(&subscriber, "*").await.unwrap();
    let node = world.builder("b", 2).join(subscriber.name()).client().start().await.unwrap();
    let publisher = TICKS.publisher(&node).unwrap();
    (0..1000).for_each(|tick| publisher.publish("k", &tick).unwrap());
    within(secs(1), node.shutdown()).await;
    assert_eq!(
        read_until(&mut events, Cleared).await,
        Vec::from_iter((0..1000).map(|tick| value("k", tick)).chain([Current]))
    );
    assert_eq!(publisher.publish("k", &0), Err(FeedError::Shutdown));

    let node = world.builder("c", 3).join(subscriber.name()).start().await.unwrap();
    let _publisher = TICKS.publisher(&node).unwrap();
    read_until(&mut events, Current).await;
    within(secs(1), subscriber.shutdown()).await;
    assert!(within(secs(1), events.all(async |event| event.change == Interrupted)).await);
    assert_eq!(TICKS.subscribe(&subscriber, "*").await.err(), Some(FeedError::Shutdown));
}

#[tokio::test(start_paused = true)]
async fn flush_names_a_stalled_subscriber_which_later_catches_up() {
    let nodes = World::new(1).cluster(3).await;
    let mut stalled = FILES.subscribe(&nodes[1], "*").await.unwrap().values();
    let _quiet = FILES.subscribe(&nodes[2], "other").await.unwrap();
    sleep(secs(1)).await;
    let publisher = FILES.publisher(&nodes[0]).unwrap();
    let publish = || publisher.publish("k", &vec![0; 1 << 20].into()).unwrap();
    (0..4).for_each(|_| publish());
    publisher.flush().await.unwrap();
    publish();
    assert_eq!(publisher.flush().await, Err(FeedError::Timeout { timeout: secs(5), behind: vec![nodes[1].id()] }));
    assert_eq!(Vec::from_iter(publisher.stats().subscribers.iter().map(|it| it.lag)), [1, 0]);
    for _ in 0..5 {
        stalled.next().await.unwrap().unwrap();
    }
    within(millis(10), publisher.flush()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn frozen_publisher_delays_a_new_subscription_only_until_it_is_dead() {
    let world = World::new(1);
    let nodes = world.cluster(3).await;
    let publisher = TICKS.publisher(&nodes[0]).unwrap();
    sleep(secs(1)).await;
    world.network.freeze(ip(1));
    let mut events = within(secs(15), TICKS.subscribe(&nodes[1], "*")).await.unwrap();
    publisher.publish("k", &1).unwrap();
    world.network.thaw(ip(1));
    assert_eq!(read_until(&mut events, Current).await, [Interrupted, value("k", 1)]);
}

#[tokio::test(start_paused = true)]
async fn node_gets_one_copy_of_its_matches_and_nothing_while_idle() {
    let world = World::new(1);
    let nodes = world.cluster(2).await;
    let publisher = FILES.publisher(&nodes[0]).unwrap();
    let mut all =
        join_all((0..100).map(|_| FILES.subscribe(&nodes[1], "eu/*").into_future().map(Result::unwrap))).await;
    sleep(secs(5)).await;
    let before = world.network.stats().bytes_delivered;
    for key in ["eu/tea", "us/tea"].repeat(100) {
        publisher.publish(key, &vec![0; 1000].into()).unwrap();
    }
    publisher.flush().await.unwrap();
    assert!((100_000..120_000).contains(&(world.network.stats().bytes_delivered - before)));
    assert_eq!(all.pop().unwrap().values().take(100).count().await, 100);

    sleep(secs(10)).await;
    let idle_bytes = async || {
        let before = world.network.stats().bytes_delivered;
        sleep(secs(300)).await;
        world.network.stats().bytes_delivered - before
    };
    let with_subscriptions = idle_bytes().await;
    drop(all);
    sleep(secs(10)).await;
    let without = idle_bytes().await;
    assert!(with_subscriptions * 100 <= without * 105, "{with_subscriptions} and {without} bytes");
}

#[tokio::test(start_paused = true)]
async fn value_takes_half_a_round_trip_and_a_flush_a_whole_one() {
    let world = World::new(1);
    world.network.set_conditions(Conditions::default().latency(millis(20)));
    let nodes = world.cluster(2).await;
    let publisher = TICKS.publisher(&nodes[0]).unwrap();
    let mut values = TICKS.subscribe(&nodes[1], "*").await.unwrap().values();
    for tick in 0..3 {
        sleep(secs(20)).await;
        let start = Instant::now();
        publisher.publish("k", &tick).unwrap();
        let (_, arrival) = tokio::join!(publisher.flush(), values.next().map(|_| start.elapsed()));
        assert_eq!((arrival, start.elapsed()), (millis(20), millis(40)));
    }
}

#[tokio::test(start_paused = true)]
async fn paused_reader_catches_up_with_more_than_a_page_per_round_trip() {
    let world = World::new(1);
    world.network.set_conditions(Conditions::default().latency(millis(100)));
    let nodes = world.cluster(2).await;
    let publisher = FILES.publisher(&nodes[0]).unwrap();
    let mut values = FILES.subscribe(&nodes[1], "*").await.unwrap().values();
    tokio::spawn(async move {
        while publisher.publish("k", &vec![0; 20_000].into()).is_ok() {
            sleep(millis(10)).await;
        }
    });
    for count in 0..2000 {
        values.next().await.unwrap().unwrap();
        if count == 500 {
            sleep(secs(3)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn publisher_that_ends_at_once_reaches_a_new_subscriber_without_a_gap() {
    for count in [0, 1] {
        let world = World::new(1);
        world.network.set_conditions(Conditions::default().latency(millis(50)));
        let nodes = world.cluster(2).await;
        let mut events = TICKS.subscribe(&nodes[1], "*").await.unwrap();
        let publisher = TICKS.publisher(&nodes[0]).unwrap();
        (0..count).for_each(|_| publisher.publish("k", &1).unwrap());
        drop(publisher);
        assert_eq!(read_until(&mut events, Cleared).await, [value("k", 1), Current][1 - count..]);
    }
}

#[tokio::test(start_paused = true)]
async fn slow_line_carries_only_the_latest_value_and_none_for_cancelled_subscriptions() {
    let world = World::new(1);
    let nodes = world.cluster(2).await;
    world.network.set_conditions(Conditions::default().latency(millis(5)).bandwidth(20_000).queue(10_000));
    let publisher = FILES.publisher(&nodes[0]).unwrap();
    (0..20).for_each(|_| publisher.publish("k", &vec![0; 1_000_000].into()).unwrap());
    sleep(secs(1)).await;
    let _keeps_the_call = FILES.subscribe(&nodes[1], "other").await.unwrap();
    (0..20).for_each(|_| assert!(FILES.subscribe(&nodes[1], "k").into_future().now_or_never().is_none()));
    let mut events = within(secs(1), FILES.subscribe(&nodes[1], "k")).await.unwrap();
    assert_eq!(within(secs(70), read_until(&mut events, Current)).await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn end_of_a_crashed_publisher_precedes_the_values_of_its_restarted_node() {
    let world = World::new(1);
    let nodes = world.cluster(2).await;
    let _old = PRICES.publisher(&nodes[1]).unwrap();
    let mut events = PRICES.subscribe(&nodes[0], "*").await.unwrap();
    read_until(&mut events, Current).await;
    world.network.kill(ip(2));
    read_until(&mut events, Interrupted).await;
    let node = world.builder("n", 2).join(nodes[0].name()).start().await.unwrap();
    let new = PRICES.publisher(&node).unwrap();
    new.publish("k", &1).unwrap();
    assert_eq!(read_until(&mut events, Current).await, [Change::Gap(Gap::PublisherLost), Cleared, value("k", 1)]);
}

#[tokio::test(start_paused = true)]
async fn node_stops_with_its_last_handle() {
    let node = World::new(1).node("a", 1).await;
    let handles = (PRICES.publisher(&node).unwrap(), PRICES.latest(&node, "*").await.unwrap());
    let weak = node.downgrade();
    drop((node, handles));
    within(secs(2), kit::until("the node has stopped", || weak.upgrade().is_none())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn threads_that_flush_cause_no_gap_on_real_sockets() {
    let cookie = Cookie::generate();
    let nodes = start_cluster(["a", "b"].map(|name| Node::member(format!("{name}@127.0.0.1:0"), cookie.clone()))).await;
    let publisher = TICKS.history_size(20_000).publisher(&nodes[0]).unwrap();
    let mut events = TICKS.subscribe(&nodes[1], "*").await.unwrap();
    read_until(&mut events, Current).await;
    for key in ["0", "1"] {
        let publisher = publisher.clone();
        tokio::spawn(async move {
            for tick in 0..20_000 {
                publisher.publish(key, &tick).unwrap();
                if tick % 100 == 0 {
                    publisher.flush().timeout(secs(60)).await.unwrap();
                }
            }
        });
    }
    let (mut values, mut next) = (events.values(), [0, 0]);
    while next != [20_000; 2] {
        let (key, tick) = within(secs(60), values.next()).await.unwrap().unwrap();
        assert_eq!(std::mem::replace(&mut next[usize::from(key == "1")], tick + 1), tick);
    }
}
