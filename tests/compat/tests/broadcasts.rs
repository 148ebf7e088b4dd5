//! Broadcasts that wait for space, and those that a member has missed.

use serde_json::json;

use crate::harness::{Build, Cluster, until};

in_both_orders! {
    broadcasts_reach_all_reading_members_and_skip_an_unread_one,
    member_learns_of_the_broadcasts_while_it_was_considered_dead,
}

fn broadcasts_reach_all_reading_members_and_skip_an_unread_one(one: Build, other: Build) {
    const MESSAGES: u64 = 10_000;
    let cluster = Cluster::new();
    let far = cluster.start(other, "far", "");
    let near = cluster.join(one, "near", &far, "");
    let sender = cluster.join(one, "sender", &far, "");
    for node in [&far, &far, &near] {
        node.run("traffic join-group");
    }
    far.run("traffic join-unread");
    sender.run("traffic wait-group 4");
    let skipped = sender.run(format!("traffic send-all {MESSAGES}")).as_u64().unwrap();
    let unread = far.run("traffic close-unread").as_u64().unwrap();
    assert!(unread > 0 && skipped > 0);
    assert_eq!(unread + skipped, MESSAGES);
    sender.run("traffic wait-group 3");
    assert_eq!(sender.run("traffic gather"), json!(vec![MESSAGES; 3]));
}

fn member_learns_of_the_broadcasts_while_it_was_considered_dead(one: Build, other: Build) {
    const MISSED: u64 = 1000;
    let cluster = Cluster::new();
    let sender = cluster.start(one, "sender", "detect-failures");
    let member = cluster.join(other, "member", &sender, "detect-failures");
    member.run("traffic join-unread");
    sender.run("traffic wait-group 1");
    member.signal("STOP");
    sender.run("traffic wait-group 0");
    sender.run(format!("traffic send-all {MISSED}"));
    member.signal("CONT");
    sender.run("traffic wait-group 1");
    let mut attempts = 0;
    until("a broadcast is delivered", || {
        attempts += 1;
        sender.run("traffic broadcast 0") == 1
    });
    let gap = member.run("traffic next-gap").as_u64().unwrap();
    assert!((MISSED..MISSED + attempts).contains(&gap), "{gap} after {attempts} attempts");
}
