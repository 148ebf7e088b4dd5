//! Hosts of both builds on one store, with timers, live views and exports.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::harness::{Build, Cluster, Process, call_between, new_database, until};

in_both_orders! {
    hosts_share_sqlite,
    hosts_share_a_served_store,
    hosts_share_postgres,
    hosts_share_a_store_of_the_user,
    timers_and_named_state_move_between_hosts,
    live_view_follows_a_host,
    kind_with_timers_is_watched,
    exports_are_imported,
    hosts_share_a_complete_store_of_the_user,
}

fn hosts_share_sqlite(from: Build, to: Build) {
    update_and_roll_back(from, to, |_| "sqlite".to_owned());
}

fn hosts_share_a_served_store(from: Build, to: Build) {
    update_and_roll_back(from, to, |seed| {
        seed.run("entities serve");
        format!("served {seed}")
    });
}

fn hosts_share_postgres(from: Build, to: Build) {
    update_and_roll_back(from, to, |_| format!("postgres {}", new_database()));
}

fn hosts_share_a_store_of_the_user(from: Build, to: Build) {
    update_and_roll_back(from, to, |_| "own".to_owned());
}

/// The build `from` creates the store. `store` returns the words with which a host opens it.
fn update_and_roll_back(from: Build, to: Build, store: impl FnOnce(&Process) -> String) {
    let cluster = Cluster::new();
    let seed = cluster.start(from, "seed", "");
    let store = store(&seed);
    let host = |build, name| {
        let host = cluster.join(build, name, &seed, "");
        host.run(format!("entities host {store}"));
        host
    };
    let first = host(from, "first");
    seed.run("entities append created");

    // Each build calls the entities of both.
    let second = host(to, "second");
    until("both builds host entities", || second.run("entities expect created") == json!([first.name, second.name]));
    first.run("entities append first");
    second.run("entities append second");

    first.stop();
    seed.run("entities append updated");
    assert_eq!(seed.run("entities expect created first second updated"), json!([second.name]));

    // The rollback follows a crash, so one build evicts the other.
    let third = host(from, "third");
    drop(second);
    until("the remaining host has all shards", || third.run("entities shards") == 1024);
    assert_eq!(third.run("entities expect created first second updated"), json!([third.name]));

    // The other build opens a store without hosts, and finds the deletions.
    third.run("entities delete");
    third.stop();
    let fourth = host(to, "fourth");
    fourth.run("entities append again");
    assert_eq!(fourth.run("entities expect again"), json!([fourth.name]));
}

fn hosts_share_a_complete_store_of_the_user(from: Build, to: Build) {
    update_and_roll_back(from, to, |seed| {
        seed.run("entities check-complete-store");
        "complete".to_owned()
    });
}

/// Stores a named state and a due timer. The node already hosts the journals.
pub(crate) fn save_timer_and_named_state(host: &Process, store: &str) {
    host.run("entities annotate 7");
    host.run("timers mute");
    assert_eq!(host.run(format!("timers host {store}")), Value::Null);
    host.run("timers set");
}

pub(crate) fn expect_timer_and_named_state(host: &Process, store: &str) {
    assert_eq!(host.run("entities annotate 7"), "[7]");
    assert_eq!(host.run(format!("timers host {store}")), Value::Null);
    host.run("timers wait");
}

fn timers_and_named_state_move_between_hosts(from: Build, to: Build) {
    for kind in ["sqlite", "served", "postgres", "complete"] {
        let cluster = Cluster::new();
        let seed = cluster.start(from, "seed", "");
        let store = match kind {
            "served" => {
                seed.run("entities serve");
                format!("served {seed}")
            }
            "postgres" => format!("postgres {}", new_database()),
            _ => kind.to_owned(),
        };
        let first = cluster.join(from, "first", &seed, "");
        first.run(format!("entities host {store}"));
        save_timer_and_named_state(&first, &store);
        first.stop();
        let second = cluster.join(to, "second", &seed, "");
        second.run(format!("entities host {store}"));
        expect_timer_and_named_state(&second, &store);
        second.stop();
        seed.stop();
    }
}

fn live_view_follows_a_host(watcher: Build, host: Build) {
    call_between(watcher, host, |watcher, host| {
        host.run("entities host sqlite");
        watcher.run("entities append first");
        // Without a subscription, the watch would poll once per second.
        let start = Instant::now();
        watcher.run("entities watch 40");
        assert!(start.elapsed() < Duration::from_secs(20), "{:?}", start.elapsed());
    });
}

fn kind_with_timers_is_watched(watcher: Build, host: Build) {
    call_between(watcher, host, |watcher, host| {
        host.run("timers mute");
        assert_eq!(host.run("timers host sqlite"), Value::Null);
        assert_eq!(watcher.run("timers watch"), json!([false, true]));
    });
}

/// Exports or imports both kinds.
pub(crate) fn transfer(node: &Process, direction: &str, store: &str) {
    assert_eq!(node.run(format!("entities {direction} compat.journal {store}")), 41);
    assert_eq!(node.run(format!("entities {direction} compat.alarm {store}")), 1);
}

fn exports_are_imported(writer: Build, reader: Build) {
    let cluster = Cluster::new();
    let host = cluster.start(writer, "host", "");
    host.run("entities host sqlite");
    host.run("entities append exported");
    save_timer_and_named_state(&host, "sqlite");
    host.stop();
    let writer = cluster.start(writer, "writer", "");
    transfer(&writer, "export", "sqlite");
    writer.stop();
    for suffix in ["", "-wal", "-shm"] {
        let _ = std::fs::remove_file(cluster.path().join(format!("entities.db{suffix}")));
    }

    let reader = cluster.start(reader, "reader", "");
    transfer(&reader, "import", "sqlite");
    reader.run("entities host sqlite");
    reader.run("entities expect exported");
    expect_timer_and_named_state(&reader, "sqlite");
    reader.stop();
}
