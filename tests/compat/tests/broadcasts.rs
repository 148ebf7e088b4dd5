//! Broadcasts that wait for space, to members on nodes of both builds.

use serde_json::json;

use crate::harness::{Build, Cluster};

#[test]
#[ignore = "run tests/compat/check.sh"]
fn broadcasts_reach_all_reading_members_and_skip_an_unread_one() {
    const MESSAGES: u64 = 10_000;
    let cluster = Cluster::new();
    let released = cluster.start(Build::Released, "released", "");
    let current = cluster.join(Build::Current, "current", &released, "");
    let sender = cluster.join(Build::Current, "sender", &released, "");
    for node in [&released, &released, &current] {
        node.run("traffic join-group");
    }
    released.run("traffic join-unread");
    sender.run("traffic wait-group 4");
    let skipped = sender.run(format!("traffic send-all {MESSAGES}")).as_u64().unwrap();
    let unread = released.run("traffic close-unread").as_u64().unwrap();
    assert!(unread > 0 && skipped > 0);
    assert_eq!(unread + skipped, MESSAGES);
    sender.run("traffic wait-group 3");
    assert_eq!(sender.run("traffic gather"), json!(vec![MESSAGES; 3]));
}
