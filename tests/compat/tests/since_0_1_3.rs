//! Feeds, queues, outboxes, guests and supervisors.

mod before_0_1_4;
mod gaps;

use serde_json::{Value, json};

use crate::harness::{Build, Cluster, Process, call_between, new_database, output_of};

in_both_orders!(
    feed_delivers_until_its_publisher_has_stopped,
    map_and_subscription_share_a_busy_publisher,
    queues_move_between_the_builds,
    running_job_survives_the_hosts_of_both_builds,
    stored_messages_arrive,
    guest_uses_its_gate,
    supervised_actors_restart_for_their_callers,
);

/// Runs commands that have no result.
#[track_caller]
fn run_all(node: &Process, commands: &[&str]) {
    for command in commands {
        assert_eq!(node.run(command), Value::Null, "{command}");
    }
}

fn feed_delivers_until_its_publisher_has_stopped(publisher: Build, subscriber: Build) {
    let cluster = Cluster::new();
    let subscriber = cluster.start(subscriber, "subscriber", "");
    let publisher = cluster.join(publisher, "publisher", &subscriber, "");
    publisher.run("feeds publish tea/green 1");
    subscriber.run("feeds subscribe tea/*");
    assert_eq!(subscriber.run("feeds next"), json!(["tea/green", 1]));
    run_all(
        &publisher,
        &["feeds publish cake 2", "feeds remove tea/green", "feeds flush", "feeds publish tea/black 3"],
    );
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
    run_all(&publisher, &["feeds fill 20000"]);
    let subscriber = cluster.join(subscriber, "subscriber", &publisher, "");
    run_all(&subscriber, &["feeds map **", "feeds subscribe tea"]);
    assert_eq!(subscriber.run("feeds await many/0 20000"), 5000);
    run_all(&publisher, &["feeds fill 30000", "feeds remove many/1", "feeds publish tea 1", "feeds publish tea 2"]);
    assert_eq!(subscriber.run("feeds await tea 2"), 5000);
    for value in [1, 2] {
        assert_eq!(subscriber.run("feeds next"), json!(["tea", value]));
    }
    publisher.stop();
    subscriber.stop();
}

fn queues_move_between_the_builds(first: Build, second: Build) {
    for store in ["sqlite".to_owned(), "served SERVER".to_owned(), format!("postgres {}", new_database())] {
        let cluster = Cluster::new();
        let server = cluster.start(first, "server", "");
        server.run("entities serve");
        let host = format!("queues host {}", store.replace("SERVER", &server.name));
        let old = cluster.join(first, "old", &server, "");
        let new = cluster.join(second, "new", &server, "");
        run_all(&old, &[&host]);
        run_all(&new, &["queues send before", "queues fail", &host]);
        old.stop();
        server.run("queues send after");
        assert_eq!(server.run("queues receive after"), json!(["before", "after"]));
        assert_eq!(server.run("queues dead-letter"), "planned");
        new.stop();
        server.stop();
    }
}

fn running_job_survives_the_hosts_of_both_builds(first: Build, second: Build) {
    let cluster = Cluster::new();
    let reader = cluster.start(first, "reader", "");
    let worker = cluster.join(second, "worker", &reader, "");
    let mut host = cluster.join(first, "host", &reader, "");
    run_all(&host, &["queues host sqlite", "queues send long", "queues send next"]);
    worker.run("queues hang");
    for (build, name) in [(second, "second"), (first, "third")] {
        let next = cluster.join(build, name, &reader, "");
        run_all(&next, &["queues host sqlite"]);
        std::mem::replace(&mut host, next).stop();
    }
    worker.stop();
    assert_eq!(reader.run("queues receive next"), json!(["long", "next"]));
    host.stop();
    reader.stop();
}

/// Leaves a message and its dead letter in a queue, and another message in the outbox of an entity.
pub(crate) fn store_messages(cluster: &Cluster, build: Build, store: &str) {
    let node = cluster.start(build, "queue", "");
    run_all(&node, &[&format!("queues host {store}"), "queues send queued", "queues fail"]);
    node.stop();
    let node = cluster.start(build, "sender", "");
    run_all(&node, &[&format!("queues host-senders {store}"), "queues post posted"]);
    node.stop();
}

pub(crate) fn expect_messages(cluster: &Cluster, build: Build, store: &str) {
    let node = cluster.start(build, "reader", "");
    run_all(&node, &[&format!("queues host {store}"), &format!("queues host-senders {store}")]);
    assert_eq!(node.run("queues receive posted"), json!(["queued", "posted"]));
    assert_eq!(node.run("queues dead-letter"), "planned");
    node.stop();
}

fn stored_messages_arrive(writer: Build, reader: Build) {
    let cluster = Cluster::new();
    store_messages(&cluster, writer, "sqlite");
    expect_messages(&cluster, reader, "sqlite");
}

/// Writes two credentials, a list that revokes one of them, and a local outbox with a message.
pub(crate) fn write_files_of_guests(cluster: &Cluster, build: Build) {
    let tool = |line: &str| output_of(cluster.command(build, "distribute").args(line.split(' ')));
    tool("cookie new guests.cookie");
    let methods = ["renew", "queue.compat.lines.send", "feed.compat.prices.publish", "feed.compat.prices.subscribe"];
    let calls = methods.map(|method| format!("--call {method}")).join(" ");
    for name in ["pump", "stolen"] {
        tool(&format!("guest new {name}@site --cookie-file guests.cookie --expires never {calls} --out {name}.guest"));
    }
    tool("guest revoke stolen@site --create --list revoked.txt");
    let node = cluster.start(build, "offline", "");
    node.run("queues store-locally local");
    node.stop();
}

pub(crate) fn use_files_of_guests(cluster: &Cluster, gate: Build, guest: Build) {
    let member = cluster.start(gate, "member", "");
    run_all(
        &member,
        &[&format!("queues host postgres {}", new_database()), "feeds publish down 1", "feeds subscribe up"],
    );
    let gate = member.run("guests gate");
    let device = cluster.start(guest, "device", "");
    let connect = |file| device.run(format!("guests connect {file} {}", gate.as_str().unwrap()));
    assert_eq!(connect("stolen.guest"), "Guest(Revoked)");
    assert_eq!(connect("pump.guest"), Value::Null);
    run_all(&device, &["guests renew pump.guest", "guests shutdown"]);
    assert_eq!(connect("pump.guest"), Value::Null);

    run_all(&device, &["guests queues flush", "guests queues send direct"]);
    assert_eq!(member.run("queues receive direct"), json!(["local", "direct"]));
    run_all(&device, &["guests feeds subscribe down", "guests feeds publish up 2"]);
    assert_eq!(device.run("guests feeds next"), json!(["down", 1]));
    run_all(&device, &["guests feeds map down"]);
    assert_eq!(device.run("guests feeds await down 1"), 1);
    assert_eq!(member.run("feeds next"), json!(["up", 2]));

    // The map and the publisher continue in a new session.
    run_all(&device, &["guests renew pump.guest", "guests set-credential pump.guest"]);
    assert_eq!(member.run("feeds next"), json!(["up", null]));
    assert_eq!(member.run("feeds next"), json!(["up", 2]));
    member.run("feeds publish down 3");
    assert_eq!(device.run("guests feeds await down 3"), 1);
    device.run("guests shutdown");
    assert_eq!(member.run("feeds next"), json!(["up", null]));
    member.stop();
}

fn guest_uses_its_gate(gate: Build, guest: Build) {
    let cluster = Cluster::new();
    write_files_of_guests(&cluster, gate);
    use_files_of_guests(&cluster, gate, guest);
}

fn supervised_actors_restart_for_their_callers(caller: Build, callee: Build) {
    call_between(caller, callee, |caller, callee| {
        callee.run("supervisors spawn");
        let counts = || ["first", "second"].map(|name| caller.run(format!("supervisors count {name}")));
        assert_eq!(counts(), [1, 1]);
        caller.run("supervisors fail second");
        assert_eq!(counts(), [2, 1]);
        caller.run("supervisors fail first");
        assert_eq!(counts(), [1, 1]);
    });
}
