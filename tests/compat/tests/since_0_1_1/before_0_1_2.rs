//! Hosts of version 0.1.1, which has no named bodies, timers or live views.

use serde_json::{Value, json};

use crate::harness::{Build, Cluster};

#[test]
#[ignore = "run tests/compat/check.sh"]
fn rollback_refuses_named_state_and_keeps_it() {
    let cluster = Cluster::new();
    let on_host = |build, command: &str| {
        let host = cluster.start(build, "host", "strict-if-known");
        host.run("entities host sqlite");
        host.run("entities append other");
        let result = host.run(command);
        host.stop();
        result
    };
    on_host(Build::Current, "entities annotate 7");
    let refusal = on_host(Build::Released, "entities annotate none").to_string();
    assert!(refusal.contains("unexpected codec or format 0x03"), "{refusal}");
    assert_eq!(on_host(Build::Current, "entities annotate 7"), "[7]");
}

#[test]
#[ignore = "run tests/compat/check.sh"]
fn released_host_is_watched_and_shares_a_store_with_timers() {
    let cluster = Cluster::new();
    let released = cluster.start(Build::Released, "released", "");
    released.run("entities serve");
    let current = cluster.join(Build::Current, "current", &released, "");
    let refusal = current.run(format!("timers host served {released}")).to_string();
    assert!(refusal.contains("needs version 0.1.2"), "{refusal}");
    assert_eq!(current.run("timers host sqlite"), Value::Null);
    current.run("timers set");
    current.run("timers wait");
    released.run("entities host sqlite");
    assert_eq!(current.run("entities watch"), json!(["seen"]));
}
