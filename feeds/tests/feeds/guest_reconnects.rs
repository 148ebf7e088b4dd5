//! Guests that lose their session, and continue at the same gate or at another one.

use distribute::Node;
use distribute::sim::Conditions;
use distribute_feeds::Values;
use kit::gates::{SHOP, Site, credential};
use kit::{ip, millis, until};
use tokio::time::{sleep, timeout};

use super::guests::{map, site, till};
use super::*;

fn renew(site: &Site, guest: &Node) {
    guest
        .set_credential(
            &credential("a@shop").call("feed.ticks.*").call("feed.prices.subscribe").issue(&site.cookie).unwrap(),
        )
        .unwrap();
}

/// Returns the values and gaps until 20 s pass without one.
async fn rest(values: &mut Values<u64>) -> Vec<Result<u64, Gap>> {
    let mut found = Vec::new();
    while let Ok(Some(value)) = timeout(secs(20), values.next()).await {
        found.push(value.map(|(_, value)| value));
    }
    found
}

#[tokio::test(start_paused = true)]
async fn new_credentials_lose_and_repeat_no_value() {
    for seed in kit::test_env::seeds(0..2) {
        let mut rng = fastrand::Rng::with_seed(seed);
        let feed = if seed % 2 == 0 { TICKS } else { PRICES };
        let site = site(3, 2).await;
        site.world.network.set_conditions(Conditions::default().latency(millis(rng.u64(5..60))));
        // With another subscription, a gate keeps its call to the publisher.
        let _other = feed.subscribe(&site.members[1], "other").await.unwrap();
        let guest = till(&site, "a@shop").await;
        let up = TICKS.publisher(&guest).unwrap();
        let down = feed.publisher(&site.members[0]).unwrap();
        let mut at_member = TICKS.subscribe(&site.members[0], "a@shop").await.unwrap().values();
        let subscribe = feed.subscribe(&guest, "all/*");
        let mut at_guest = if seed % 3 == 0 { subscribe } else { subscribe.replay() }.await.unwrap().values();
        let reader = tokio::spawn(async move { rest(&mut at_guest).await });
        for number in 0..300 {
            up.publish("a@shop", &number).unwrap();
            down.publish(format!("all/{}", number % 7), &number).unwrap();
            if rng.u8(..20) == 0 {
                renew(&site, &guest);
            }
            sleep(millis(rng.u64(..150))).await;
        }
        let expected = Vec::from_iter((0..300).map(Ok));
        assert_eq!(reader.await.unwrap(), expected, "seed {seed}");
        assert_eq!(rest(&mut at_member).await, expected, "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn subscription_resumes_within_its_latest_values() {
    let site = site(3, 2).await;
    let publisher = PRICES.publisher(&site.members[0]).unwrap();
    for key in 0..3000 {
        publisher.publish(format!("all/{key}"), &u64::MAX).unwrap();
        publisher.publish(format!("all/{key}"), &key).unwrap();
    }
    let guest = till(&site, "a@shop").await;
    let mut values = PRICES.subscribe(&guest, "all/*").await.unwrap().values();
    assert_eq!(values.next().await.unwrap().unwrap().1, 0);
    renew(&site, &guest);
    assert!(rest(&mut values).await.into_iter().eq((1..3000).map(Ok)));
}

#[tokio::test(start_paused = true)]
async fn outage_has_the_values_of_new_publishers_and_a_gap_for_each_loss() {
    let overrun = [Err(Gap::Overrun), Ok(2)];
    let cases = [("new", &[Ok(1), Ok(2)][..]), ("overrun", &overrun), ("ended", &[Err(Gap::PublisherLost)])];
    for (case, expected) in cases {
        let site = site(3, 2).await;
        let mut publishers = vec![TICKS.history_size(0).publisher(&site.members[0]).unwrap()];
        publishers[0].publish("all", &0).unwrap();
        sleep(secs(1)).await;
        let guest = till(&site, "a@shop").await;
        let mut values = TICKS.subscribe(&guest, "all").await.unwrap().values();
        assert_eq!(rest(&mut values).await, []);
        site.cut_shop();
        until("the guest is offline", || !guest.is_ready()).await;
        if case == "new" {
            publishers.insert(0, TICKS.publisher(&site.members[0]).unwrap());
        }
        (1..=2).for_each(|tick| publishers[0].publish("all", &tick).unwrap());
        publishers.retain(|_| case != "ended");
        sleep(secs(30)).await;
        site.world.network.heal_all();
        until("the guest is online", || guest.is_ready()).await;
        assert_eq!(rest(&mut values).await, expected, "{case}");
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn map_keeps_the_values_of_an_unreachable_publisher_until_that_returns_or_ends() {
    for (outage, returns) in [(0, true), (60, true), (60, false)] {
        let site = site(3, 2).await;
        let publisher = PRICES.publisher(&site.members[0]).unwrap();
        publisher.publish("all/kept", &1).unwrap();
        publisher.publish("all/removed", &1).unwrap();
        sleep(secs(1)).await;
        let guest = till(&site, "a@shop").await;
        let prices = PRICES.latest(&guest, "all/*").await.unwrap();
        site.world.network.partition(&[ip(1)], &[ip(2), ip(3)]);
        publisher.remove("all/removed").unwrap();
        sleep(secs(outage)).await;
        for _ in 0..3 {
            renew(&site, &guest);
            sleep(secs(if returns { 12 } else { 175 })).await;
            assert!(prices.is_outdated("all/kept") && prices.is_outdated("all/removed") && !prices.is_complete());
        }
        if returns {
            site.world.network.heal_all();
        }
        until("the map is complete", || prices.is_complete()).await;
        assert_eq!(prices.to_map(), if returns { map([("all/kept", 1)]) } else { map([]) });
    }
}

#[tokio::test(start_paused = true)]
async fn batch_without_a_receipt_is_not_repeated() {
    for crashes in [false, true] {
        let site = site(3, 2).await;
        site.world.network.set_conditions(Conditions::default().latency(millis(20)));
        let guest = till(&site, "a@shop").await;
        let mut values = TICKS.subscribe(&site.members[0], "a@shop").await.unwrap().values();
        let publisher = TICKS.publisher(&guest).unwrap();
        sleep(secs(1)).await;
        let gate = site.gate_of(&guest).node().local_addr().ip();
        site.world.network.set_conditions_between(gate, SHOP, Conditions::default().loss(1.0));
        publisher.publish("a@shop", &1).unwrap();
        assert_eq!(values.next().await.unwrap().unwrap().1, 1);
        if crashes {
            site.kill_gate_of(&guest);
        }
        publisher.flush().timeout(secs(60)).await.unwrap();
        publisher.publish("a@shop", &2).unwrap();
        let expected = if crashes { vec![Err(Gap::Overrun), Ok(2)] } else { vec![Ok(2)] };
        assert_eq!(rest(&mut values).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn shutdown_of_the_gate_loses_and_repeats_no_publication() {
    let site = site(3, 2).await;
    site.world.network.set_conditions(Conditions::default().latency(millis(20)));
    let guest = till(&site, "a@shop").await;
    let mut values = TICKS.subscribe(&site.members[0], "a@shop").await.unwrap().values();
    let publisher = TICKS.publisher(&guest).unwrap();
    for number in 0..200 {
        publisher.publish("a@shop", &number).unwrap();
        if number == 50 {
            let member = site.gate_of(&guest).member().clone();
            tokio::spawn(async move { member.shutdown().await });
        }
        sleep(millis(15)).await;
    }
    assert_eq!(rest(&mut values).await, Vec::from_iter((0..200).map(Ok)));
}

#[tokio::test(start_paused = true)]
async fn idle_subscription_beside_a_busy_key_resumes_without_a_gap() {
    for gate_reads_busy_key in [false, true] {
        let site = site(2, 1).await;
        let publisher = TICKS.history_size(16 << 10).publisher(&site.members[0]).unwrap();
        let pattern = if gate_reads_busy_key { "busy" } else { "other" };
        let _other = TICKS.subscribe(site.gates[0].member(), pattern).await.unwrap();
        let guest = till(&site, "a@shop").await;
        let mut values = TICKS.subscribe(&guest, "all").await.unwrap().values();
        publisher.publish("all", &1).unwrap();
        for number in 0..3000 {
            publisher.publish("busy", &number).unwrap();
            if number % 20 == 0 {
                sleep(millis(100)).await;
            }
        }
        assert_eq!(rest(&mut values).await, [Ok(1)]);
        renew(&site, &guest);
        assert_eq!(rest(&mut values).await, []);
        publisher.publish("all", &2).unwrap();
        assert_eq!(rest(&mut values).await, [Ok(2)]);
    }
}

#[tokio::test(start_paused = true)]
async fn removal_uncovers_only_the_value_of_a_live_publisher() {
    for crashes in [false, true] {
        let site = site(3, 1).await;
        let [first, second] = [0, 1].map(|member| PRICES.publisher(&site.members[member]).unwrap());
        first.publish("all", &1).unwrap();
        sleep(secs(1)).await;
        let mut prices = PRICES.latest(&till(&site, "a@shop").await, "all").await.unwrap();
        let mut next = async |limit| Some(timeout(secs(limit), prices.next()).await.ok()??.1);
        assert_eq!(next(1).await, Some(Some(1)));
        if crashes {
            site.world.network.kill(ip(1));
        }
        second.publish("all", &2).unwrap();
        assert_eq!(next(1).await, Some(Some(2)));
        second.remove("all").unwrap();
        assert_eq!(next(1).await, Some((!crashes).then_some(1)));
        assert_eq!(next(30).await, None);
    }
}

#[tokio::test(start_paused = true)]
async fn reconnect_keeps_the_order_of_unchanged_values() {
    let site = site(3, 1).await;
    site.world.network.set_conditions_between(ip(1), ip(3), Conditions::default().latency(millis(60)));
    let [far, near] = [0, 1].map(|member| PRICES.publisher(&site.members[member]).unwrap());
    let guest = till(&site, "a@shop").await;
    let prices = PRICES.latest(&guest, "all/*").await.unwrap();
    for (publisher, value) in [(&far, 1), (&near, 2)] {
        publisher.publish("all/same", &value).unwrap();
        publisher.publish("all/changed", &value).unwrap();
        until("the values arrive", || prices.get("all/changed") == Some(value)).await;
    }
    renew(&site, &guest);
    far.publish("all/changed", &3).unwrap();
    until("the map is current", || prices.is_complete() && prices.get("all/changed") == Some(3)).await;
    assert_eq!(prices.get("all/same"), Some(2));
}

/// Five members split into two and three. The guest starts at a gate on the smaller side.
#[tokio::test(start_paused = true)]
async fn guest_stays_on_the_smaller_side_only_if_all_its_publishers_are_there() {
    let [large, small] = [0, 1];
    for (sides, final_side) in [(&[small][..], small), (&[large], large), (&[small, large], large), (&[], large)] {
        // A gate at which guests may publish would be a publisher itself.
        let site = Site::start(5, 2).await;
        for gate in &site.gates {
            TICKS.allow_subscribing(gate, |_| ["all"]).unwrap();
        }
        let gates = [0, 1].map(|side| site.gates[side].node().local_addr().ip());
        site.world.network.cut(SHOP, gates[large]);
        let guest = till(&site, "a@shop").await;
        site.world.network.heal_all();
        let publisher_on = |side: &usize| TICKS.publisher(&site.members[*side]).unwrap();
        let publishers = Vec::from_iter(sides.iter().map(publisher_on));
        sleep(secs(1)).await;
        let mut values = TICKS.subscribe(&guest, "all").await.unwrap().values();

        site.world.network.partition(&[ip(1), ip(3), gates[large]], &[ip(2), gates[small]]);
        sleep(secs(120)).await;
        assert_eq!(site.gate_of(&guest).node().local_addr().ip(), gates[final_side], "{sides:?}");
        for publisher in &publishers {
            publisher.publish("all", &1).unwrap();
        }
        assert_eq!(rest(&mut values).await.contains(&Ok(1)), !sides.is_empty(), "{sides:?}");

        drop(values);
        sleep(secs(60)).await;
        assert_eq!(site.gate_of(&guest).node().local_addr().ip(), gates[large], "an idle guest leaves");
    }
}

#[tokio::test(start_paused = true)]
async fn guest_stays_with_its_publisher_although_guests_may_publish_at_the_other_gate() {
    let site = site(5, 2).await;
    let [large, small] = [0, 1].map(|side| site.gates[side].node().local_addr().ip());
    site.world.network.cut(SHOP, large);
    let guest = till(&site, "a@shop").await;
    site.world.network.heal_all();
    let publisher = TICKS.publisher(&site.members[1]).unwrap();
    let mut values = TICKS.subscribe(&guest, "all").await.unwrap().values();
    publisher.publish("all", &0).unwrap();
    values.next().await.unwrap().unwrap();

    site.world.network.partition(&[ip(1), ip(3), large], &[ip(2), small]);
    sleep(secs(60)).await;
    publisher.publish("all", &1).unwrap();
    assert!(rest(&mut values).await.contains(&Ok(1)));
}
