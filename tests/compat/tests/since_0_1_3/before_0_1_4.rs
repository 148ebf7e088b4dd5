//! Delays and discards beside hosts, gates and outboxes that lack them.

use serde_json::json;

use super::{run_all, write_files_of_guests};
use crate::harness::Build::{Current, Released};
use crate::harness::{Cluster, new_database};

#[test]
#[ignore = "run tests/compat/check.sh"]
fn new_operations_fail_with_a_typed_error() {
    for (host, gate) in [(Released, Current), (Current, Released)] {
        let cluster = Cluster::new();
        write_files_of_guests(&cluster, Current);
        let server = cluster.start(host, "host", "");
        run_all(&server, &["queues host sqlite", "queues send first"]);
        let member = cluster.join(gate, "member", &server, "");
        let device = cluster.start(Current, "device", "");
        run_all(&device, &[&format!("guests connect pump.guest {}", member.run("guests gate").as_str().unwrap())]);
        for operation in ["delay", "if-new"] {
            assert_eq!(device.run(format!("guests queues try {operation} refused")), "Unsupported");
        }
        for operation in ["delay", "if-new", "cancel", "purge"].into_iter().filter(|_| matches!(gate, Current)) {
            assert_eq!(member.run(format!("queues try {operation} refused")), "Unsupported");
        }
        run_all(&device, &["guests queues send last", "guests shutdown"]);
        assert_eq!(member.run("queues receive last"), json!(["first", "last"]));
    }
}

#[test]
#[ignore = "run tests/compat/check.sh"]
fn delayed_messages_outlast_a_rollback() {
    for store in ["sqlite".to_owned(), format!("postgres {}", new_database())] {
        let cluster = Cluster::new();
        let host = format!("queues host {store}");
        let run = |build, name, commands: &[&str]| {
            let node = cluster.start(build, name, "");
            run_all(&node, commands);
            node
        };
        run(Current, "queue", &[&host, "queues try delay queued"]).stop();
        run(Current, "outbox", &["queues try delay-locally local", "queues store-locally plain"]).stop();
        run(Released, "rollback", &[&host, "queues flush"]).stop();
        let updated = run(Current, "update", &[&host, "queues flush", "queues try delay last"]);
        let mut lines: Vec<String> = serde_json::from_value(updated.run("queues receive last")).unwrap();
        lines.sort();
        assert_eq!(lines, ["last", "local", "plain", "queued"]);
        updated.stop();
    }
}
