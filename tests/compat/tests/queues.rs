//! Senders, hosts and workers of queues, and outboxes. `delays` has stored delays and long jobs.

use serde_json::json;

use crate::guests::write_files_of_guests;
use crate::harness::{Build, Cluster, call_between, new_database};

in_both_orders! {
    queues_move_between_the_builds,
    running_job_survives_the_hosts_of_both_builds,
    dead_letters_have_the_causes_that_the_worker_saw,
    options_and_discards_reach_the_host,
    stored_messages_arrive,
}

fn queues_move_between_the_builds(first: Build, second: Build) {
    for store in ["sqlite".to_owned(), "served SERVER".to_owned(), format!("postgres {}", new_database())] {
        let cluster = Cluster::new();
        let server = cluster.start(first, "server", "");
        server.run("entities serve");
        let host = format!("queues host {}", store.replace("SERVER", &server.name));
        let old = cluster.join(first, "old", &server, "");
        let new = cluster.join(second, "new", &server, "");
        old.run_all(&[&host]);
        new.run_all(&["queues send before", "queues fail", &host]);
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
    host.run_all(&["queues host sqlite", "queues send long", "queues send next"]);
    worker.run("queues hang");
    for (build, name) in [(second, "second"), (first, "third")] {
        let next = cluster.join(build, name, &reader, "");
        next.run_all(&["queues host sqlite"]);
        std::mem::replace(&mut host, next).stop();
    }
    worker.stop();
    assert_eq!(reader.run("queues receive next"), json!(["long", "next"]));
    host.stop();
    reader.stop();
}

fn dead_letters_have_the_causes_that_the_worker_saw(worker: Build, host: Build) {
    call_between(worker, host, |worker, host| {
        host.run("queues host sqlite");
        worker.run("queues fail-in-each-way");
        let expected = json!({"error": "error", "permanent": "permanent", "panic": "panic", "timeout": "timeout"});
        for node in [worker, host] {
            assert_eq!(node.run("queues causes"), expected);
        }
    });
}

/// The messages of the guest pass a gate of the other build.
fn options_and_discards_reach_the_host(ends: Build, middle: Build) {
    let cluster = Cluster::new();
    write_files_of_guests(&cluster, ends);
    let host = cluster.start(ends, "host", "");
    host.run("queues host sqlite");
    let member = cluster.join(middle, "member", &host, "");
    let gate = member.run("guests gate gate@127.0.0.1:0");
    let device = cluster.start(ends, "device", "");
    device.run_all(&[&format!("guests connect pump.guest {}", gate.as_str().unwrap())]);

    for (node, queues, line) in [(&member, "queues", "member"), (&device, "guests queues", "guest")] {
        node.run(format!("{queues} send-later delayed"));
        for is_new in [true, false] {
            assert_eq!(node.run(format!("{queues} send-if-new {line}")), is_new);
        }
    }
    assert_eq!(member.run("queues receive guest"), json!(["member", "guest"]));

    for discard in ["cancel", "purge"] {
        member.run("queues send discarded");
        assert!(member.run(format!("queues {discard}")).as_u64().unwrap() > 0, "{discard}");
        member.run(format!("queues send after-{discard}"));
        assert_eq!(member.run(format!("queues receive after-{discard}")), json!([format!("after-{discard}")]));
    }
    device.run("guests shutdown");
    member.stop();
    host.stop();
}

/// Leaves a message and its dead letter in a queue, and another message in the outbox of an entity.
pub(crate) fn store_messages(cluster: &Cluster, build: Build, store: &str) {
    let node = cluster.start(build, "queue", "");
    node.run_all(&[&format!("queues host {store}"), "queues send queued", "queues fail"]);
    node.stop();
    let node = cluster.start(build, "sender", "");
    node.run_all(&[&format!("queues host-senders {store}"), "queues post posted"]);
    node.stop();
}

pub(crate) fn expect_messages(cluster: &Cluster, build: Build, store: &str) {
    let node = cluster.start(build, "reader", "");
    node.run_all(&[&format!("queues host {store}"), &format!("queues host-senders {store}")]);
    assert_eq!(node.run("queues receive posted"), json!(["queued", "posted"]));
    assert_eq!(node.run("queues dead-letter"), "planned");
    node.stop();
}

fn stored_messages_arrive(writer: Build, reader: Build) {
    let cluster = Cluster::new();
    store_messages(&cluster, writer, "sqlite");
    expect_messages(&cluster, reader, "sqlite");
}
