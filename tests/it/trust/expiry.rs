//! Warnings about the expiry of certificates, which depend on their lifetime.

use std::time::{Duration, SystemTime};

use distribute::membership::Health;
use rcgen::CertificateParams;

use super::*;

const MINUTE: u64 = 60;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;
const WARNING: &str = "certificate expires soon";

/// Sets the age and the remaining validity of a certificate, in seconds.
fn valid(age: u64, left: u64) -> impl FnOnce(&mut CertificateParams) {
    let now = rcgen::date_time_ymd(1970, 1, 1) + SystemTime::UNIX_EPOCH.elapsed().unwrap();
    move |params| (params.not_before, params.not_after) = (now - secs(age), now + secs(left))
}

/// Returns the remaining validity that the health of a node reports. The log must agree.
async fn reported(ca: &Ca, signed: &Signed) -> Option<Duration> {
    let (log, _guard) = Log::capture(Level::WARN);
    let network = Network::new(1);
    let a = start(&network, "a", 1, identity(&ca.root_pem(), signed)).await;
    let b = start(&network, "b", 2, identity(&ca.root_pem(), &sign_altered(ca, "b", 2, valid(0, DAY)))).await;
    dial(&a, &b).await.unwrap();
    a.membership().wait_for_alive(2).await.unwrap();
    let health = a.health();
    tokio::join!(a.shutdown(), b.shutdown());
    assert_eq!(log.with_message(WARNING).is_empty(), health.is_healthy(), "{health:?}");
    match (&health, health.issues()) {
        (Health::Healthy, _) => None,
        (_, [HealthIssue::CertificateExpires { at }]) => at.duration_since(SystemTime::now()).ok(),
        _ => panic!("{health:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn expiry_is_reported_in_the_last_quarter_of_the_lifetime() {
    let ca = Ca::root("root");
    for (age, left, is_reported) in [
        (0, 3 * DAY, false),
        (2 * DAY, DAY, false),
        (55 * HOUR, 17 * HOUR, true),
        (0, HOUR, false),
        (50 * MINUTE, 10 * MINUTE, true),
        (350 * DAY, 15 * DAY, false),
        (352 * DAY, 13 * DAY, true),
    ] {
        let signed = sign_altered(&ca, "a", 1, valid(age, left));
        assert_eq!(reported(&ca, &signed).await.is_some(), is_reported, "{age}, {left}");
    }
}

#[tokio::test(start_paused = true)]
async fn each_certificate_of_the_chain_has_its_own_lifetime() {
    let root = Ca::root("root");
    let fresh = root.below("fresh", valid(0, 2 * DAY));
    assert_eq!(reported(&root, &sign(&fresh, "a", 1)).await, None);
    let old = root.below("old", valid(1000 * DAY, 10 * DAY + HOUR));
    let left = reported(&root, &sign_altered(&old, "a", 1, valid(0, DAY))).await;
    assert_eq!(left.unwrap().as_secs() / DAY, 10);
}

#[tokio::test(start_paused = true)]
async fn expiry_is_that_of_the_earliest_of_several_intermediates() {
    let root = Ca::root("root");
    let lowest = root.below("upper", valid(0, 100 * DAY + HOUR)).below("lower", valid(0, 200 * DAY));
    let a = start(&Network::new(1), "a", 1, identity(&root.root_pem(), &sign(&lowest, "a", 1))).await;
    assert_eq!(a.trust().expires_at().unwrap().duration_since(SystemTime::now()).unwrap().as_secs() / DAY, 100);
}

/// A certificate may expire before the next check of the connections.
#[tokio::test(start_paused = true)]
async fn each_short_lived_certificate_is_logged_once() {
    let (log, _guard) = Log::capture(Level::WARN);
    let pki = Pki::new();
    let a = pki.start(&Network::new(1), "a", 1).await;
    for (count, left) in [(1, 50 * MINUTE), (2, 55 * MINUTE)] {
        a.trust().reload(pki.identity(&sign_altered(&pki.ca, "a", 1, valid(4 * HOUR, left)))).await.unwrap();
        tokio::time::sleep(secs(5 * MINUTE)).await;
        assert_eq!(log.with_message(WARNING).len(), count);
    }
    assert!(a.health().issues().last().unwrap().to_string().ends_with(" minutes"), "{:?}", a.health());
}
