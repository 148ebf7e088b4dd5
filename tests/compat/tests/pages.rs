//! Early pages and sweeps, which a publisher sends only while its path is full.

use std::net::Ipv4Addr;
use std::time::Duration;

use kit::firewall::Firewall;
use serde_json::json;

use crate::harness::{Build, Cluster, Process};

in_both_orders!(quiet_subscription_overtakes_a_backlog, maps_converge_while_their_keys_change);

/// Runs a test with a publisher and a subscriber on a path that carries about a megabyte per second.
fn on_slow_path(publisher: Build, subscriber: Build, test: impl FnOnce(&Process, &Process)) {
    let cluster = Cluster::new();
    let firewall = Firewall::lossy(Duration::from_millis(10), 25);
    let (outside, inside) = firewall.forward_port(Ipv4Addr::LOCALHOST.into());
    let publisher = cluster.start(publisher, &format!("publisher@{outside}"), &format!("bind={inside}"));
    publisher.run("pages open");
    let (outside, inside) = firewall.forward_port(Ipv4Addr::LOCALHOST.into());
    let subscriber = cluster.join(subscriber, &format!("subscriber@{outside}"), &publisher, &format!("bind={inside}"));
    test(&publisher, &subscriber);
    subscriber.stop();
    publisher.stop();
}

fn quiet_subscription_overtakes_a_backlog(publisher: Build, subscriber: Build) {
    const BUSY: usize = 4000;
    on_slow_path(publisher, subscriber, |publisher, subscriber| {
        subscriber.run("pages subscribe busy/*");
        subscriber.run("pages subscribe alarm/*");
        // Both subscriptions are attached when they have a first value.
        publisher.run("pages publish busy 1 0");
        publisher.run("pages publish alarm 1 0");
        subscriber.run("pages arrivals 2");

        publisher.run(format!("pages publish busy {BUSY} 1"));
        publisher.run("pages publish alarm 1 1");
        let arrivals = subscriber.run(format!("pages arrivals {}", BUSY + 3));
        let mut keys: Vec<String> = serde_json::from_value(arrivals).unwrap();
        keys.drain(..2);
        let alarm = keys.iter().position(|key| key == "alarm/0").unwrap();
        assert!(alarm < BUSY * 3 / 4, "the alarm has waited for {alarm} values");
        keys.remove(alarm);
        assert_eq!(keys, Vec::from_iter((0..BUSY).map(|key| format!("busy/{key}"))));
    });
}

/// The maps share their first sweep, which has not reached most of the removed keys.
fn maps_converge_while_their_keys_change(publisher: Build, subscriber: Build) {
    on_slow_path(publisher, subscriber, |publisher, subscriber| {
        publisher.run("pages publish many 2000 1");
        publisher.run("pages publish marker 1 1");
        subscriber.run("pages maps many 1000 2000 2");
        // Its value shows that the publisher has the requests of the maps.
        subscriber.run("pages subscribe marker/*");
        subscriber.run("pages arrivals 1");

        publisher.run("pages publish many 2000 2");
        publisher.run("pages remove many 1000");
        assert_eq!(subscriber.run("pages arrivals 3"), json!(["marker/0", "complete", "complete"]));
    });
}
