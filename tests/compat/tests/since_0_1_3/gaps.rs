//! Broadcasts that a member on a released node has missed.

use crate::harness::{Build, Cluster, until};

#[test]
#[ignore = "run tests/compat/check.sh"]
fn released_member_learns_of_the_broadcasts_while_it_was_considered_dead() {
    const MISSED: u64 = 1000;
    let cluster = Cluster::new();
    let sender = cluster.start(Build::Current, "sender", "detect-failures");
    let member = cluster.join(Build::Released, "member", &sender, "detect-failures");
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
