//! Hosts of both builds on one store.

use serde_json::json;

use crate::harness::{Build, Cluster, Process, new_database, until};

in_both_orders!(hosts_share_sqlite, hosts_share_a_served_store, hosts_share_postgres, hosts_share_a_store_of_the_user);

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
pub(crate) fn update_and_roll_back(from: Build, to: Build, store: impl FnOnce(&Process) -> String) {
    let cluster = Cluster::new();
    let seed = cluster.start(from, "seed", "");
    let store = store(&seed);
    let host = |build, name| {
        let host = cluster.join(build, name, &seed, "strict-if-known");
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
