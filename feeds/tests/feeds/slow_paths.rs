//! Publishers that are faster than the path to a subscriber.

use std::time::Duration;

use distribute::Node;
use distribute::sim::Conditions;
use distribute_feeds::Publisher;
use futures_util::StreamExt;
use futures_util::future::join_all;
use kit::gates::{SHOP, Site, credential};
use kit::{World, ip, millis, secs, within};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::Feed;
use crate::freshness::{Clock, Freshness, Stamped};

const FEED: Feed<Stamped> = Feed::new("stamps").keep_latest();

struct Path {
    world: World,
    subscriber: Node,
    publisher: Publisher<Stamped>,
    origin: Node,
    clock: Clock,
    load: JoinSet<()>,
}

impl Path {
    /// Has a round trip of 40 ms.
    async fn new(kbit: u64, feed: Feed<Stamped>) -> Self {
        let world = World::new(1);
        world.network.set_conditions(Conditions::default().latency(millis(20)).bandwidth(kbit * 125));
        let nodes = world.cluster(2).await;
        let publisher = feed.publisher(&nodes[0]).unwrap();
        sleep(secs(1)).await;
        Self {
            world,
            subscriber: nodes[1].clone(),
            origin: nodes[0].clone(),
            publisher,
            clock: Clock(Instant::now()),
            load: JoinSet::new(),
        }
    }

    /// The same between a gate and its guest.
    async fn to_guest(kbit: u64) -> (Self, distribute::guest::Gate) {
        let mut site = Site::start(2, 1).await;
        FEED.allow_subscribing(&site.gates[0], |_| ["**"]).unwrap();
        let conditions = || Conditions::default().latency(millis(20)).bandwidth(kbit * 125);
        site.world.network.set_conditions_between(ip(2), SHOP, conditions());
        site.world.network.set_conditions_between(SHOP, ip(2), conditions());
        let publisher = FEED.publisher(&site.members[0]).unwrap();
        let subscriber = site.guest(credential("a@shop").call("feed.stamps.subscribe")).await;
        let clock = Clock(Instant::now());
        (
            Self {
                world: site.world,
                origin: site.members.remove(0),
                subscriber,
                publisher,
                clock,
                load: JoinSet::new(),
            },
            site.gates.remove(0),
        )
    }

    fn repeat(&mut self, interval: Duration, step: impl Fn(&Publisher<Stamped>, usize) + Send + 'static) {
        let publisher = self.publisher.clone();
        self.load.spawn(async move {
            for round in 0..usize::MAX {
                step(&publisher, round);
                sleep(interval).await;
            }
        });
    }

    /// Publishes to the keys below a prefix in turn.
    fn offer(&mut self, prefix: &'static str, keys: usize, size: usize, interval: Duration) {
        let clock = self.clock;
        self.repeat(interval, move |publisher, round| {
            publisher.publish(format!("{prefix}/{}", round % keys), &clock.stamp(size)).unwrap()
        });
    }

    async fn map(&self, pattern: &str) -> Freshness {
        let map = FEED.latest(&self.subscriber, pattern).await.unwrap();
        self.clock.observe(secs(15), map.map(|(key, value)| (key, value.unwrap()))).await
    }

    async fn values(&self, pattern: &str) -> Freshness {
        let values = FEED.subscribe(&self.subscriber, pattern).await.unwrap().values();
        self.clock
            .observe(secs(15), values.map(|value| value.expect("oracle: the path has room for these values")))
            .await
    }
}

#[tokio::test(start_paused = true)]
async fn maps_skip_the_replaced_values_of_a_busy_key() {
    for (size, interval, limit) in [(250, 5, 600), (1000, 20, 600), (50_000, 1000, 5000)] {
        let mut path = Path::new(256, FEED).await;
        path.offer("busy", 1, size, millis(interval));
        for found in join_all((0..3).map(|_| path.map("**"))).await {
            found.check(1, millis(limit));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn map_stays_recent_if_its_path_becomes_slow_after_a_burst() {
    let mut path = Path::new(100_000, FEED).await;
    let _burst = FEED.latest(&path.subscriber, "burst/*").await.unwrap();
    for key in 0..100 {
        path.publisher.publish(format!("burst/{key}"), &path.clock.stamp(30_000)).unwrap();
    }
    sleep(secs(5)).await;
    path.world.network.set_conditions(Conditions::default().latency(millis(20)).bandwidth(32_000));
    path.offer("busy", 1, 1000, millis(10));
    path.map("busy/*").await.check(1, secs(2));
}

/// The path carries all keys once in 2 s.
#[tokio::test(start_paused = true)]
async fn each_key_of_a_map_gets_its_turn() {
    for (history_size, start) in [(0, 0), (8 << 20, 0), (8 << 20, 1)] {
        let mut path = Path::new(256, FEED.history_size(history_size)).await;
        path.offer("many", 60, 1000, millis(10));
        path.offer("hot", 1, 10, millis(3));
        sleep(secs(start)).await;
        let (all, hot) = tokio::join!(path.map("**"), path.map("hot/*"));
        all.check(61, secs(4));
        hot.check(1, secs(1));
    }
}

#[tokio::test(start_paused = true)]
async fn maps_with_one_pattern_share_their_pages() {
    let mut path = Path::new(256, FEED).await;
    let maps = join_all((0..10).map(async |_| FEED.latest(&path.subscriber, "**").await)).await;
    path.offer("many", 20, 1000, millis(10));
    let changes = maps.into_iter().map(|map| map.unwrap().map(|(key, value)| (key, value.unwrap())));
    for found in join_all(changes.map(|changes| path.clock.observe(secs(15), changes))).await {
        found.check(20, secs(2));
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn no_subscription_waits_for_the_backlog_of_another_one() {
    for (pattern, history_size) in [("busy/*", 8 << 20), ("**", 8 << 20), ("**", 200_000)] {
        let mut path = Path::new(256, FEED.history_size(history_size)).await;
        let _behind = FEED.subscribe(&path.subscriber, pattern).await.unwrap();
        path.offer("busy", 1, 1000, millis(20));
        path.offer("alarm", 1, 10, millis(100));
        let later = async {
            sleep(secs(10)).await;
            drop(within(secs(2), FEED.latest(&path.subscriber, "**")).await);
            path.values("alarm/0").await
        };
        let (alarms, map, later) = tokio::join!(path.values("alarm/*"), path.map("busy/*"), later);
        alarms.check(1, secs(1));
        later.check(1, secs(1));
        // Its values are a second copy, which gets a smaller share of the path.
        map.check(1, secs(2));
    }
}

/// The values take 60 % of the path, so two copies of them would not fit.
#[tokio::test(start_paused = true)]
async fn overlapping_subscriptions_catch_up_after_a_cut() {
    let mut path = Path::new(256, FEED).await;
    path.offer("busy", 1, 1000, millis(52));
    let cut = async {
        sleep(secs(1)).await;
        path.world.network.cut(ip(1), ip(2));
        sleep(secs(2)).await;
        path.world.network.heal_all();
    };
    let readers = join_all(["**", "**", "busy/*", "*/0"].map(|pattern| path.values(pattern)));
    for found in tokio::join!(readers, cut).0 {
        found.check(1, millis(200));
    }
}

#[tokio::test(start_paused = true)]
async fn map_stays_recent_beside_the_backlog_of_a_subscription_to_its_keys() {
    let mut path = Path::new(1000, FEED).await;
    let subscription = FEED.subscribe(&path.subscriber, "**").await.unwrap();
    path.load.spawn(subscription.for_each(async |_| {}));
    path.offer("busy", 1, 20_000, millis(100));
    path.map("**").await.check(1, millis(2500));
}

#[tokio::test(start_paused = true)]
async fn map_starts_complete_at_any_rate_of_updates() {
    for load in ["other key", "own keys", "other removals", "own removals"] {
        let mut path = Path::new(1000, FEED.history_size(10_000)).await;
        let value = path.clock.stamp(500);
        (0..1000).for_each(|key| path.publisher.publish(format!("map/{key}"), &value).unwrap());
        match load {
            "other key" => path.offer("other", 1, 5000, millis(1)),
            "own keys" => path.offer("map", 1000, 500, millis(1)),
            "other removals" => path.repeat(millis(1), |it, round| it.remove(format!("other/{round}")).unwrap()),
            _ => path.repeat(millis(1), |it, round| it.remove(format!("map/gone{round}")).unwrap()),
        }
        let map = within(secs(6), FEED.latest(&path.subscriber, "map/*")).await.unwrap();
        assert_eq!(map.to_map().len(), 1000, "oracle: a map is incomplete beside {load}");
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn short_lived_keys_do_not_delay_a_map() {
    for kbit in [120, 128, 160] {
        let mut path = Path::new(kbit, FEED).await;
        let value = path.clock.stamp(0);
        path.offer("hot", 1, 10, millis(10));
        path.repeat(millis(2), move |publisher, round| {
            publisher.publish(format!("{round:060}"), &value).unwrap();
            publisher.remove(format!("{round:060}")).unwrap();
        });
        path.map("**").await.check(1, secs(2));
    }
}

#[tokio::test(start_paused = true)]
async fn maps_that_start_on_a_full_path_share_their_pages() {
    for interval in [0, 170] {
        let mut path = Path::new(256, FEED).await;
        path.offer("many", 20, 1000, millis(10));
        sleep(secs(1)).await;
        let read = async |number: u64| {
            sleep(millis(number * interval)).await;
            let map = within(secs(4), FEED.latest(&path.subscriber, "**")).await.unwrap();
            assert_eq!(map.to_map().len(), 20);
            path.clock.observe(secs(10), map.map(|(key, value)| (key, value.unwrap()))).await
        };
        for found in join_all((0..30).map(read)).await {
            found.check(20, secs(2));
        }
    }
}

/// The path carries 60 keys once in 2 s.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn map_of_a_guest_skips_replaced_values() {
    for (keys, limit) in [(1, 1), (60, 3)] {
        let (mut path, _gate) = Path::to_guest(256).await;
        path.offer("busy", keys, 1000, millis(10));
        path.map("**").await.check(keys, secs(limit));
    }
}

#[tokio::test(start_paused = true)]
async fn no_subscription_of_a_guest_waits_for_the_backlog_of_another_one() {
    let (mut path, _gate) = Path::to_guest(256).await;
    path.offer("busy", 1, 1000, millis(20));
    path.offer("alarm", 1, 10, millis(100));
    let (_, alarms) = tokio::join!(path.values("busy/*"), path.values("alarm/*"));
    alarms.check(1, secs(1));
}

#[tokio::test(start_paused = true)]
async fn publishers_of_one_node_share_their_window() {
    let mut path = Path::new(256, FEED).await;
    let publishers = Vec::from_iter((0..50).map(|_| FEED.publisher(&path.origin).unwrap()));
    let clock = path.clock;
    path.repeat(millis(50), move |_, _| {
        for (key, publisher) in publishers.iter().enumerate() {
            publisher.publish(key.to_string(), &clock.stamp(100)).unwrap();
        }
    });
    let map = FEED.latest(&path.subscriber, "*").await.unwrap();
    clock.observe(secs(5), map.map(|(key, value)| (key, value.unwrap()))).await.check(50, secs(1));
}

/// The path carries a large value in 1.6 s.
#[tokio::test(start_paused = true)]
async fn small_value_waits_for_few_large_values_of_another_map() {
    let mut path = Path::new(256, FEED).await;
    path.offer("large", 1, 50_000, millis(500));
    path.offer("small", 1, 8, millis(70));
    let (_, small) = tokio::join!(path.map("large/*"), path.map("small/*"));
    small.check(1, secs(4));
}

#[tokio::test(start_paused = true)]
async fn map_is_incomplete_while_new_keys_exceed_its_path() {
    for (interval, is_complete) in [(20, false), (200, true)] {
        let mut path = Path::new(256, FEED).await;
        let value = path.clock.stamp(1000);
        path.repeat(millis(interval), move |publisher, round| {
            publisher.publish((round + 4000 / interval as usize).to_string(), &value).unwrap();
            publisher.remove(round.to_string()).unwrap();
        });
        sleep(secs(5)).await;
        let map = FEED.latest(&path.subscriber, "*").await.unwrap();
        for second in 0..15 {
            assert_eq!(map.is_complete(), is_complete, "{} keys after {second} s", map.to_map().len());
            sleep(secs(1)).await;
        }
        path.load.abort_all();
        kit::until("the map is complete", || map.is_complete()).await;
        assert_eq!(map.to_map().len() as u64, 4000 / interval);
    }
}
