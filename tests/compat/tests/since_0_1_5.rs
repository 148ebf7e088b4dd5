//! Calls by key, and the record of an outbox for a step of the clock. `tests/compat/replicated` has the replicated store.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use crate::harness::{Build, Cluster, output_of, until};
use crate::rolling::texts;
use crate::since_0_1_4::delays::{FIFTY_YEARS, expect_local};

in_both_orders!(callers_choose_the_same_member_for_a_key, delay_survives_a_step_of_the_clock);

fn callers_choose_the_same_member_for_a_key(first: Build, second: Build) {
    let cluster = Cluster::new();
    let a = cluster.start(first, "a", "");
    let b = cluster.join(second, "b", &a, "");
    let c = cluster.join(first, "c", &a, "");
    let callers = [first, second].map(|build| cluster.join(build, "caller", &a, "client"));
    for server in [&a, &b, &c] {
        server.run("keys serve");
    }
    for caller in &callers {
        until("the caller knows all members", || caller.run("keys has-members 3") == true);
    }
    for (kind, count) in [("servers", 3), ("actors", 9)] {
        let [one, other] = callers.each_ref().map(|caller| texts(&caller.run(format!("keys call {kind}"))));
        assert_eq!(one, other, "{kind}");
        assert_eq!(BTreeSet::from_iter(one).len(), count, "all {kind} have keys");
    }
    for node in callers.into_iter().chain([c, b, a]) {
        node.stop();
    }
}

/// Leaves two delayed messages in a local outbox, from a clock that was behind by more than their delays. Only the record
/// of its correction tells the next owner that the distant one is not due.
pub(crate) fn store_before_a_step(cluster: &Cluster, build: Build) {
    let directory = tempfile::tempdir().unwrap();
    let library = directory.path().join("wrong_clock.so");
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/wrong_clock.c");
    output_of(Command::new("cc").args(["-shared", "-fPIC", source, "-o"]).arg(&library));
    let start = || {
        let mut command = cluster.command(build, "compat-node");
        command.env("LD_PRELOAD", &library);
        cluster.spawn_with(command, build, "offline", "")
    };

    cluster.write("wrong-clock", "");
    let node = start();
    node.run("delays send outbox local 1");
    node.stop();
    let node = start();
    node.run(format!("delays send open-outbox distant-local {FIFTY_YEARS}"));
    assert_eq!(saved_steps(cluster), 0);
    fs::remove_file(cluster.path().join("wrong-clock")).unwrap();
    until("the outbox has saved the step", || saved_steps(cluster) == 1);
    node.stop();
}

fn saved_steps(cluster: &Cluster) -> u32 {
    let connection = rusqlite::Connection::open(cluster.path().join("later.db")).unwrap();
    let query = "SELECT count(*) FROM distribute_entities_records WHERE name LIKE 'outbox-time/%'";
    connection.query_row(query, [], |row| row.get(0)).unwrap()
}

fn delay_survives_a_step_of_the_clock(writer: Build, reader: Build) {
    let cluster = Cluster::new();
    store_before_a_step(&cluster, writer);
    expect_local(&cluster, reader);
}
