//! Publishers and subscriptions of guests.

use std::assert_matches;
use std::collections::BTreeMap;

use distribute::guest::Revocations;
use distribute::{ActorContext, Bytes, Node};
use distribute_feeds::FeedError;
use kit::gates::{Site, credential};
use kit::{millis, until};
use tokio::time::{Instant, sleep};

use super::*;

const BLOBS: Feed<Bytes> = Feed::new("blobs");

pub(crate) async fn site(members: u8, gates: usize) -> Site {
    let site = Site::start(members, gates).await;
    for gate in &site.gates {
        for feed in [PRICES, TICKS] {
            feed.allow_publishing(gate, |guest| [format!("{guest}/**")]).unwrap();
            feed.allow_subscribing(gate, |guest| ["all/**".to_owned(), format!("{guest}/*")]).unwrap();
        }
        BLOBS.allow_publishing(gate, |_| ["*"]).unwrap();
        BLOBS.allow_subscribing(gate, |_| ["*"]).unwrap();
    }
    site
}

pub(crate) async fn till(site: &Site, name: &str) -> Node {
    site.guest(credential(name).call("feed.prices.*").call("feed.ticks.*").call("feed.blobs.*").call("feed.closed.*"))
        .await
}

#[track_caller]
pub(crate) fn assert_refused<T: std::fmt::Debug>(result: Result<T, FeedError>, cause: &str) {
    assert_matches!(&result, Err(FeedError::Refused(reason)) if reason.contains(cause));
}

pub(crate) fn map<const N: usize>(entries: [(&str, u64); N]) -> BTreeMap<String, u64> {
    entries.map(|(key, value)| (key.to_owned(), value)).into()
}

#[tokio::test(start_paused = true)]
async fn guest_writes_and_reads_only_its_own_keys() {
    let site = site(1, 1).await;
    let honest = PRICES.publisher(&till(&site, "a@shop").await).unwrap();
    honest.publish("a@shop/x", &1).unwrap();
    honest.flush().await.unwrap();

    let star = till(&site, "*@shop").await;
    let publisher = PRICES.publisher(&star).unwrap();
    publisher.publish("a@shop/x", &2).unwrap();
    publisher.remove("a@shop/x").unwrap();
    publisher.publish("%2A@shop/x", &3).unwrap();
    assert_refused(publisher.flush().await, r#""a@shop/x" is outside"#);
    assert_eq!(publisher.flush().await, Ok(()));
    let other_type = Feed::<String>::new("prices").publisher(&star).unwrap();
    other_type.publish("%2A@shop/x", &"text".to_owned()).unwrap();
    assert_refused(other_type.flush().await, "cannot decode");
    assert_eq!(
        PRICES.latest(&site.members[0], "**").await.unwrap().to_map(),
        map([("a@shop/x", 1), ("%2A@shop/x", 3)])
    );

    for pattern in ["**", "*/x", "a@shop/x", "%2A@shop/**"] {
        assert_refused(PRICES.subscribe(&star, pattern).await, "is outside");
    }
    assert_eq!(PRICES.latest(&star, "%2A@shop/*").await.unwrap().to_map(), map([("%2A@shop/x", 3)]));
    assert_eq!(site.gates[0].stats().refusals, map([("key", 6), ("value", 1)]));
}

#[tokio::test(start_paused = true)]
async fn each_direction_needs_its_permission_and_its_statement() {
    let site = site(1, 1).await;
    let reader = site.guest(credential("a@shop").call("feed.prices.subscribe")).await;
    assert!(PRICES.subscribe(&reader, "all").await.is_ok());
    assert_refused(TICKS.subscribe(&reader, "all").await, "feed.ticks.subscribe");
    let publisher = PRICES.publisher(&reader).unwrap();
    publisher.publish("a@shop", &1).unwrap();
    assert_refused(publisher.flush().await, "feed.prices.publish");
    assert_refused(Feed::<u64>::new("closed").subscribe(&till(&site, "b@shop").await, "a").await, "allow_subscribing");
}

#[tokio::test(start_paused = true)]
async fn latest_values_end_with_the_session_and_return_with_the_guest() {
    let site = site(3, 2).await;
    let prices = PRICES.latest(&site.members[0], "**").await.unwrap();
    let guest = till(&site, "a@shop").await;
    let publisher = PRICES.publisher(&guest).unwrap();
    for key in ["a@shop/kept", "a@shop/changed", "a@shop/removed"] {
        publisher.publish(key, &1).unwrap();
    }
    until("the values arrive", || prices.to_map().len() == 3).await;
    for backlog in [5, 50_000] {
        site.cut_shop();
        until("the values end", || prices.to_map().is_empty()).await;
        publisher.remove("a@shop/removed").unwrap();
        (0..=backlog).for_each(|value| publisher.publish("a@shop/changed", &value).unwrap());
        assert_matches!(publisher.flush().await, Err(FeedError::Timeout { .. }));
        site.world.network.heal_all();
        until("the values return", || prices.to_map() == map([("a@shop/kept", 1), ("a@shop/changed", backlog)])).await;
    }
    within(secs(2), site.gate_of(&guest).member().shutdown()).await;
    publisher.publish("a@shop/changed", &0).unwrap();
    until("the values move", || prices.to_map() == map([("a@shop/kept", 1), ("a@shop/changed", 0)])).await;

    // The end of the old publisher leaves the value of its successor.
    let successor = PRICES.publisher(&guest).unwrap();
    successor.publish("a@shop/kept", &9).unwrap();
    successor.flush().await.unwrap();
    drop(publisher);
    until("only the successor is left", || prices.to_map() == map([("a@shop/kept", 9)])).await;
}

#[tokio::test(start_paused = true)]
async fn subscription_continues_when_it_moves_and_its_map_becomes_current() {
    let site = site(3, 2).await;
    let publisher = PRICES.publisher(&site.members[0]).unwrap();
    publisher.publish("all/a", &1).unwrap();
    let guest = till(&site, "a@shop").await;
    let prices = PRICES.latest(&guest, "all/*").await.unwrap();
    let mut values = PRICES.subscribe(&guest, "all/*").await.unwrap().values();
    assert_eq!(values.next().await, Some(Ok(("all/a".to_owned(), 1))));
    site.kill_gate_of(&guest);
    publisher.remove("all/a").unwrap();
    publisher.publish("all/b", &2).unwrap();
    until("the value is outdated", || prices.is_outdated("all/a")).await;
    until("the map is current", || prices.to_map() == map([("all/b", 2)]) && !prices.is_outdated("all/b")).await;
    assert_eq!(values.next().await, Some(Ok(("all/b".to_owned(), 2))));
    guest.shutdown().await;
    assert_eq!(values.next().await, None);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn outages_on_a_poor_link_lose_and_repeat_no_publication() {
    let site = site(3, 2).await;
    let guest = till(&site, "a@shop").await;
    for gate in &site.gates {
        let ends = [kit::gates::SHOP, gate.node().local_addr().ip()];
        site.world.network.set_conditions_between(ends[0], ends[1], kit::lossy().latency(millis(200)));
        site.world.network.set_conditions_between(ends[1], ends[0], kit::lossy().latency(millis(200)));
    }
    let [up, down] = [&guest, &site.members[0]].map(|node| TICKS.publisher(node).unwrap());
    let mut at_member = TICKS.subscribe(&site.members[0], "a@shop").await.unwrap().values();
    let mut at_guest = TICKS.subscribe(&guest, "all").await.unwrap().values();
    let reader = tokio::spawn(async move {
        for number in 0..1000 {
            assert_eq!(at_guest.next().await.unwrap().unwrap().1, number);
        }
    });
    let mut rng = fastrand::Rng::with_seed(1);
    for number in 0..1000 {
        up.publish("a@shop", &number).unwrap();
        down.publish("all", &number).unwrap();
        match rng.u8(..60) {
            0 if number < 900 => site.cut_shop(),
            choice if choice < 3 || number >= 900 => site.world.network.heal_all(),
            _ => {}
        }
        sleep(secs(1)).await;
    }
    within(secs(60), reader).await.unwrap();
    for number in 0..1000 {
        assert_eq!(within(secs(60), at_member.next()).await.unwrap().unwrap().1, number);
    }
}

#[tokio::test(start_paused = true)]
async fn rate_and_latest_values_are_limited_for_each_guest() {
    let site = site(1, 1).await;
    let guest = till(&site, "a@shop").await;
    let publisher = PRICES.publisher(&guest).unwrap();
    let started = Instant::now();
    // Each value takes 505 bytes of 1 MiB.
    (0..2076).for_each(|key| publisher.publish(format!("a@shop/{key:04}"), &1).unwrap());
    publisher.flush().timeout(secs(60)).await.unwrap();
    assert!((secs(9)..secs(12)).contains(&started.elapsed()), "{:?}", started.elapsed());
    let second = PRICES.publisher(&guest).unwrap();
    second.publish("a@shop/0000", &2).unwrap();
    assert_eq!(second.flush().await, Ok(()));
    second.publish("a@shop/more", &2).unwrap();
    assert_refused(second.flush().await, "more than 1048576 bytes");
    let other = PRICES.publisher(&till(&site, "b@shop").await).unwrap();
    other.publish("b@shop/more", &1).unwrap();
    assert_eq!(other.flush().timeout(millis(100)).await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn largest_value_passes_and_no_publisher_waits_for_a_guest() {
    let site = site(1, 1).await;
    let guest = till(&site, "a@shop").await;
    let mut values = BLOBS.subscribe(&guest, "*").await.unwrap().values();
    let largest = Bytes::from(vec![7; 1 << 20]);
    let own = BLOBS.publisher(&guest).unwrap();
    own.publish("a", &largest).unwrap();
    assert!(values.next().await == Some(Ok(("a".to_owned(), largest.clone()))));
    let publisher = BLOBS.publisher(&site.members[0]).unwrap();
    for _ in 0..30 {
        publisher.publish("a", &largest).unwrap();
        publisher.flush().await.unwrap();
    }
    let mut buffered = 0;
    while within(secs(60), values.next()).await.unwrap().is_ok() {
        buffered += 1;
    }
    assert!(buffered <= 8, "{buffered}");
}

#[tokio::test(start_paused = true)]
async fn publications_that_a_guest_discards_are_a_gap_for_members() {
    // The history overflows; the backlog is at its limit; it is beyond.
    for (feed, last, has_gap) in
        [(TICKS.history_size(16 << 10), 5000, true), (PRICES, 1000, false), (PRICES, 1001, true)]
    {
        let site = site(2, 1).await;
        let publisher = feed.publisher(&till(&site, "a@shop").await).unwrap();
        let mut values = feed.subscribe(&site.members[0], "a@shop").await.unwrap().values();
        publisher.publish("a@shop", &0).unwrap();
        publisher.flush().await.unwrap();
        assert_eq!(values.next().await.unwrap().unwrap().1, 0);
        (1..=last).for_each(|value| publisher.publish("a@shop", &value).unwrap());
        if has_gap {
            assert_eq!(values.next().await, Some(Err(Gap::Overrun)));
        }
        let (_, first) = values.next().await.unwrap().unwrap();
        assert_eq!(first > 1, has_gap);
        for value in first + 1..=last {
            assert_eq!(values.next().await.unwrap().unwrap().1, value);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn guest_beyond_its_rate_keeps_its_latest_value_recent_and_its_other_feeds_usable() {
    let site = site(1, 1).await;
    let guest = till(&site, "a@shop").await;
    let prices = PRICES.latest(&site.members[0], "**").await.unwrap();
    let [busy, quiet] = [PRICES, TICKS].map(|feed| feed.publisher(&guest).unwrap());
    for second in 0..100 {
        (0..300).for_each(|_| busy.publish("a@shop", &second).unwrap());
        quiet.publish("a@shop", &second).unwrap();
        quiet.flush().timeout(millis(100)).await.unwrap();
        sleep(secs(1)).await;
        assert!(second - prices.get("a@shop").unwrap() <= 6);
    }
}

#[tokio::test(start_paused = true)]
async fn value_at_a_lost_gate_does_not_return_after_a_revocation() {
    let site = site(3, 2).await;
    let prices = PRICES.latest(&site.members[0], "**").await.unwrap();
    let guest = till(&site, "a@shop").await;
    let publisher = PRICES.publisher(&guest).unwrap();
    publisher.publish("a@shop", &1).unwrap();
    until("the value arrives", || prices.get("a@shop") == Some(1)).await;
    site.kill_gate_of(&guest);
    publisher.publish("a@shop", &2).unwrap();
    until("the value moves", || prices.get("a@shop") == Some(2)).await;
    let mut list = Revocations::default();
    list.revoke(guest.name(), std::time::SystemTime::now());
    site.gate_of(&guest).set_revocations(list);
    until("the value ends", || prices.get("a@shop") != Some(2)).await;
    assert_eq!(prices.get("a@shop"), None);
    publisher.publish("a@shop", &3).unwrap();
    assert_refused(publisher.flush().timeout(secs(30)).await, "revoked");
}

#[tokio::test(start_paused = true)]
async fn reconnect_is_a_gap_also_without_publishers() {
    let site = Site::start(1, 1).await;
    TICKS.allow_subscribing(&site.gates[0], |_| ["**"]).unwrap();
    let guest = till(&site, "a@shop").await;
    let mut values = TICKS.subscribe(&guest, "**").await.unwrap().values();
    site.cut_shop();
    until("the guest is offline", || !guest.is_ready()).await;
    site.world.network.heal_all();
    assert_eq!(within(secs(60), values.next()).await, Some(Err(Gap::Reconnected)));
}

#[tokio::test(start_paused = true)]
async fn latest_value_of_a_very_fast_guest_arrives_over_a_long_path() {
    let site = site(1, 1).await;
    site.world.network.set_conditions(distribute::sim::Conditions::default().latency(millis(300)));
    let prices = PRICES.latest(&site.members[0], "**").await.unwrap();
    let publisher = PRICES.publisher(&till(&site, "a@shop").await).unwrap();
    for second in 0..10 {
        (0..5000).for_each(|_| publisher.publish("a@shop", &second).unwrap());
        sleep(secs(1)).await;
    }
    assert!(prices.get("a@shop") >= Some(8), "{:?}", prices.to_map());
}

#[tokio::test(start_paused = true)]
async fn stopping_gate_sends_its_last_values() {
    let site = site(1, 1).await;
    site.world.network.set_conditions(distribute::sim::Conditions::default().latency(millis(20)));
    let publisher = TICKS.publisher(&site.members[0]).unwrap();
    let mut values = TICKS.subscribe(&till(&site, "a@shop").await, "all/*").await.unwrap().values();
    (0..500).for_each(|tick| publisher.publish("all/k", &tick).unwrap());
    let read = async {
        for tick in 0..500 {
            assert_eq!(values.next().await.unwrap().unwrap().1, tick);
        }
    };
    tokio::join!(site.members[0].shutdown(), within(secs(2), read));
}

struct Farewell {
    publisher: distribute_feeds::Publisher<u64>,
    delay: std::time::Duration,
}

impl distribute::Actor for Farewell {
    type Message = ();

    async fn handle(&mut self, (): (), _: &ActorContext<()>) {}

    async fn stopping(&mut self, _: &ActorContext<()>) {
        sleep(self.delay).await;
        self.publisher.publish("all/k", &1).unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn gate_waits_two_seconds_for_the_publications_of_stopping_actors() {
    for (delay, arrives) in [(0, true), (1900, true), (2100, false)] {
        let site = site(1, 1).await;
        let member = &site.members[0];
        let publisher = TICKS.publisher(member).unwrap();
        let _actor = member.spawn(Farewell { publisher, delay: millis(delay) }).await.unwrap();
        let mut values = TICKS.subscribe(&till(&site, "a@shop").await, "all/*").await.unwrap().values();
        within(millis(delay + 500), member.shutdown()).await;
        let last = tokio::time::timeout(secs(1), values.next()).await.ok().flatten();
        assert_eq!(last, arrives.then(|| Ok(("all/k".to_owned(), 1))), "{delay}");
    }
}

#[tokio::test(start_paused = true)]
async fn gap_of_a_guest_reaches_only_the_subscribers_of_its_keys() {
    for allowed in [&["**"][..], &["a/**"], &["a/0", "a/1"]] {
        let site = Site::start(2, 1).await;
        TICKS.allow_publishing(&site.gates[0], move |_| allowed.iter().copied()).unwrap();
        let patterns = [("a/0", true), ("*/1", true), ("**", true), ("b/**", false), ("*", false)];
        let subscribe = |pattern| TICKS.subscribe(&site.members[0], pattern);
        let mut live = Vec::new();
        for (pattern, _) in patterns {
            live.push(subscribe(pattern).await.unwrap());
        }
        let publisher = TICKS.history_size(1000).publisher(&till(&site, "a@shop").await).unwrap();
        (0..100).for_each(|tick| publisher.publish(format!("a/{}", tick % 2), &tick).unwrap());
        publisher.flush().await.unwrap();
        for (live, (pattern, has_gap)) in live.into_iter().zip(patterns) {
            for events in [live, subscribe(pattern).replay().await.unwrap()] {
                let first = tokio::time::timeout(secs(1), events.values().next()).await.ok().flatten();
                assert_eq!(first, has_gap.then_some(Err(Gap::Overrun)), "{allowed:?} {pattern}");
            }
        }
    }
}
