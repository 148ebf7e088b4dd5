//! Delayed messages and the marks of long jobs, which one build stores and the other one finds.

use std::fs;
use std::process::Command;

use kit::ports::reserve_name;
use serde_json::json;

use crate::harness::{Build, Cluster, new_database, output_of, until};

in_both_orders! {
    stored_delays_and_marks_apply,
    long_job_survives_the_crash_of_its_host,
}

/// The kind whose outbox has delayed messages.
pub(crate) const KIND: &str = "compat.reminder";

/// The file with the name of the worker that has the marks in all stores of a cluster.
pub(crate) const WORKER: &str = "worker.txt";

/// A delay that does not end while these files are in use.
const FIFTY_YEARS: u64 = 50 * 365 * 24 * 3600;

/// Leaves the mark of a job in a store, and two delayed messages each in its queue and in the outbox of an entity. Only
/// the previous release can write the last two.
pub(crate) fn store(cluster: &Cluster, build: Build, store: &str) {
    let file = cluster.path().join(WORKER);
    let name = fs::read_to_string(&file).unwrap_or_else(|_| reserve_name("worker"));
    fs::write(file, &name).unwrap();

    let host = cluster.start(build, "queue", "");
    host.run(format!("queues host {store}"));
    host.run("delays send queue long 0");
    let worker = cluster.join(build, &name, &host, "");
    worker.run("delays hang");
    host.run(format!("delays send queue distant {FIFTY_YEARS}"));
    // The worker has no room for this one, if it is due before the host has stopped.
    host.run("delays send queue queued 5");
    host.stop();
    drop(worker);

    let sender = cluster.start(Build::Released, "sender", "");
    sender.run(format!("delays host-reminders {store}"));
    sender.run(format!("delays send entity distant-reminder {FIFTY_YEARS}"));
    sender.run("delays send entity reminder 1");
    sender.stop();
}

/// Leaves two delayed messages in a local outbox.
fn store_locally(cluster: &Cluster, build: Build) {
    for arguments in [format!("distant-local {FIFTY_YEARS}"), "local 1".to_owned()] {
        let node = cluster.start(build, "offline", "");
        node.run(format!("delays send outbox {arguments}"));
        node.stop();
    }
}

/// Leaves two delayed messages in a local outbox, from a clock that was behind by more than their delays. The previous
/// release also stores a record of its correction.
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

pub(crate) fn expect(cluster: &Cluster, build: Build, store: &str) {
    // A successor of the worker need not wait for its grace.
    let worker = fs::read_to_string(cluster.path().join(WORKER)).unwrap();
    let node = cluster.start(build, &worker, "bind=127.0.0.1:0");
    node.run(format!("queues host {store}"));
    node.run(format!("delays host-reminders {store}"));
    assert_eq!(node.run("delays receive 3"), json!(["long", "queued", "reminder"]));
    until("the distant reminder is in the queue", || node.run("delays stats")["delayed"] == 2);
    assert_eq!(node.run("delays stats")["repeated"], 1, "the mark shows that the job has run before");
    node.stop();
}

pub(crate) fn expect_local(cluster: &Cluster, build: Build) {
    let node = cluster.start(build, "online", "");
    node.run(format!("queues host postgres {}", new_database()));
    node.run("delays flush");
    assert_eq!(node.run("delays receive 1"), json!(["local"]));
    assert_eq!(node.run("delays stats")["delayed"], 1);
    node.stop();
}

fn stored_delays_and_marks_apply(writer: Build, reader: Build) {
    let cluster = Cluster::new();
    store(&cluster, writer, "sqlite");
    store_locally(&cluster, writer);
    expect(&cluster, reader, "sqlite");
    expect_local(&cluster, reader);
}

fn long_job_survives_the_crash_of_its_host(first: Build, second: Build) {
    let cluster = Cluster::new();
    let worker = cluster.start(second, "worker", "");
    let host = cluster.join(first, "host", &worker, "");
    host.run("queues host sqlite");
    host.run("delays send queue long 0");
    worker.run("delays hang");
    let name = host.name.clone();
    drop(host);

    let host = cluster.join(second, &name, &worker, "");
    host.run("queues host sqlite");
    let is_claimed = || host.run("delays stats") == json!({"delayed": 0, "running": 1, "repeated": 0});
    until("the next host knows the job", is_claimed);
    worker.stop();
    assert_eq!(host.run("delays receive 1"), json!(["long"]));
    host.stop();
}

#[test]
#[ignore = "needs the previous release"]
fn delay_survives_a_step_of_the_clock() {
    let cluster = Cluster::new();
    store_before_a_step(&cluster, Build::Released);
    expect_local(&cluster, Build::Current);
    cluster.start(Build::Current, "next", "").run("delays flush");
    assert_eq!(saved_steps(&cluster), 0);
}
