//! Changes of the keys that a guest may use.

use distribute::guest::GuestName;
use kit::gates::Site;
use tokio::sync::watch;
use tokio::time::sleep;

use super::guests::{assert_refused, map, till};
use super::*;

async fn site_with_rule() -> (Site, watch::Sender<&'static str>) {
    let site = Site::start(1, 1).await;
    let (rule, allowed) = watch::channel("ann/**");
    let keys = move |_: &GuestName| [*allowed.borrow(), "all"];
    PRICES.allow_publishing(&site.gates[0], keys.clone()).unwrap();
    PRICES.allow_subscribing(&site.gates[0], keys).unwrap();
    (site, rule)
}

#[tokio::test(start_paused = true)]
async fn open_subscription_follows_the_rule_and_does_not_poll() {
    let (site, rule) = site_with_rule().await;
    let publisher = PRICES.publisher(&site.members[0]).unwrap();
    publisher.publish("ann/k", &1).unwrap();
    let guest = till(&site, "a@shop").await;
    let prices = PRICES.latest(&guest, "ann/*").await.unwrap();
    let others = PRICES.latest(&guest, "all").await.unwrap();
    rule.send_replace("bob/**");
    sleep(secs(6)).await;
    publisher.publish("ann/k", &2).unwrap();
    sleep(secs(600)).await;
    assert_eq!(prices.get("ann/k"), Some(1));
    assert!(prices.is_outdated("ann/k") && others.is_complete());
    assert_eq!(site.gates[0].stats().refusals, map([("key", 1)]));
    rule.send_replace("ann/**");
    sleep(secs(6)).await;
    assert_eq!(prices.get("ann/k"), Some(2));
}

#[tokio::test(start_paused = true)]
async fn open_publisher_follows_the_rule_and_loses_its_forbidden_values() {
    let (site, rule) = site_with_rule().await;
    let prices = PRICES.latest(&site.members[0], "**").await.unwrap();
    let publisher = PRICES.publisher(&till(&site, "a@shop").await).unwrap();
    publisher.publish("ann/k", &1).unwrap();
    publisher.publish("all", &1).unwrap();
    publisher.flush().await.unwrap();
    rule.send_replace("bob/**");
    sleep(secs(6)).await;
    assert_eq!(prices.to_map(), map([("all", 1)]));
    publisher.publish("ann/k", &2).unwrap();
    assert_refused(publisher.flush().await, "is outside");
    publisher.publish("bob/k", &2).unwrap();
    assert_eq!(publisher.flush().await, Ok(()));
    rule.send_replace("ann/**");
    sleep(secs(6)).await;
    assert_eq!(prices.to_map(), map([("all", 1), ("ann/k", 2)]));
}

#[tokio::test(start_paused = true)]
async fn guest_stops_sending_forbidden_keys_until_the_rule_changes() {
    let (site, rule) = site_with_rule().await;
    let prices = PRICES.latest(&site.members[0], "**").await.unwrap();
    let publisher = PRICES.publisher(&till(&site, "a@shop").await).unwrap();
    for number in 1..=70 {
        publisher.publish("bob/k", &number).unwrap();
        publisher.publish("ann", &number).unwrap();
        assert_refused(publisher.flush().await, r#""bob/k" is outside"#);
        assert_eq!(site.gates[0].stats().refusals, map([("key", number.min(60))]));
    }
    sleep(secs(6)).await;
    assert_eq!(prices.to_map(), map([("ann", 70)]));
    rule.send_replace("bob/**");
    sleep(secs(6)).await;
    assert_eq!(prices.to_map(), map([("bob/k", 70)]));
}

#[tokio::test(start_paused = true)]
async fn lasting_refusal_is_retried_less_often() {
    let (site, _rule) = site_with_rule().await;
    let guest = site.guest(kit::gates::credential("a@shop").call("feed.prices.subscribe")).await;
    let _publisher = PRICES.publisher(&guest).unwrap();
    let mut counts = Vec::new();
    for pause in [300, 300, 1500] {
        sleep(secs(pause)).await;
        counts.push(site.gates[0].stats().refusals["permission"]);
    }
    assert!(counts[0] >= 30 && (2..=5).contains(&(counts[2] - counts[1])), "{counts:?}");
}
