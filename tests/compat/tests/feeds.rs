//! Publishers and subscribers of feeds. `pages` has those on slow paths.

use serde_json::json;

use crate::harness::{Build, Cluster};

in_both_orders! {
    feed_delivers_until_its_publisher_has_stopped,
    map_and_subscription_share_a_busy_publisher,
}

fn feed_delivers_until_its_publisher_has_stopped(publisher: Build, subscriber: Build) {
    let cluster = Cluster::new();
    let subscriber = cluster.start(subscriber, "subscriber", "");
    let publisher = cluster.join(publisher, "publisher", &subscriber, "");
    publisher.run("feeds publish tea/green 1");
    subscriber.run("feeds subscribe tea/*");
    assert_eq!(subscriber.run("feeds next"), json!(["tea/green", 1]));
    publisher.run_all(&["feeds publish cake 2", "feeds remove tea/green", "feeds flush", "feeds publish tea/black 3"]);
    publisher.stop();
    for expected in [json!(["tea/green", null]), json!(["tea/black", 3]), json!("Cleared")] {
        assert_eq!(subscriber.run("feeds next"), expected);
    }
    subscriber.stop();
}

/// The values exceed a page and the first window, and most of them are replaced.
fn map_and_subscription_share_a_busy_publisher(publisher: Build, subscriber: Build) {
    let cluster = Cluster::new();
    let publisher = cluster.start(publisher, "publisher", "");
    publisher.run_all(&["feeds fill 20000"]);
    let subscriber = cluster.join(subscriber, "subscriber", &publisher, "");
    subscriber.run_all(&["feeds map **", "feeds subscribe tea"]);
    assert_eq!(subscriber.run("feeds await many/0 20000"), 5000);
    publisher.run_all(&["feeds fill 30000", "feeds remove many/1", "feeds publish tea 1", "feeds publish tea 2"]);
    assert_eq!(subscriber.run("feeds await tea 2"), 5000);
    for value in [1, 2] {
        assert_eq!(subscriber.run("feeds next"), json!(["tea", value]));
    }
    publisher.stop();
    subscriber.stop();
}
