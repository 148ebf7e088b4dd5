//! Queues beside hosts and servers that lack records.

use serde_json::{Value, json};

use crate::harness::Build::{Current, Released};
use crate::harness::{Cluster, new_database};

#[test]
#[ignore = "run tests/compat/check.sh"]
fn rollback_and_update_lose_no_message() {
    for store in ["sqlite".to_owned(), format!("postgres {}", new_database())] {
        let cluster = Cluster::new();
        let run = |build, name, commands: &[&str]| {
            let node = cluster.start(build, name, "");
            for command in commands {
                assert_eq!(node.run(command.replace("STORE", &store)), Value::Null);
            }
            node
        };
        run(Released, "creator", &["entities host STORE"]).stop();
        run(Current, "queue", &["queues host STORE", "queues send queued"]).stop();
        run(Current, "outbox", &["queues host-journals STORE", "queues announce waiting"]).stop();
        run(Released, "rollback", &["entities host STORE", "entities append changed", "entities delete"]).stop();
        let updated =
            run(Current, "update", &["queues host STORE", "queues host-journals STORE", "queues announce new"]);
        assert_eq!(updated.run("queues receive new"), json!(["queued", "waiting", "new"]));
        updated.stop();
    }
}

#[test]
#[ignore = "run tests/compat/check.sh"]
fn released_server_of_a_store_refuses_messages() {
    let cluster = Cluster::new();
    let server = cluster.start(Released, "server", "");
    server.run("entities serve");
    let host = cluster.join(Current, "host", &server, "");
    host.run(format!("queues host-journals served {server}"));
    for command in [format!("queues host served {server}"), "queues announce refused".to_owned()] {
        let error = host.run(command).to_string();
        assert!(error.contains("save_with_records") && error.contains("0.1.3"), "{error}");
    }
    host.stop();
    server.stop();
}
