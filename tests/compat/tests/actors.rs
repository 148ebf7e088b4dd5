//! Calls to actors between builds, and supervisors.

use crate::harness::{Build, Cluster, call_between};

in_both_orders! {
    forwarded_calls_receive_their_reply,
    calls_to_actors_end_with_reports,
    supervised_actors_restart_for_their_callers,
}

/// Each build reads the `ReplyTo` that the other one has written.
fn forwarded_calls_receive_their_reply(first: Build, second: Build) {
    let cluster = Cluster::new();
    let caller = cluster.start(first, "caller", "");
    let [same, other] = [(first, "same"), (second, "other")].map(|(build, name)| {
        let node = cluster.join(build, name, &caller, "");
        node.run(format!("actors spawn {name}"));
        node
    });
    assert_eq!(caller.run("actors forward same other"), 2);
    assert_eq!(caller.run("actors forward other same"), 2);
    [caller, same, other].into_iter().for_each(|node| node.stop());
}

fn calls_to_actors_end_with_reports(caller: Build, callee: Build) {
    call_between(caller, callee, |caller, callee| {
        callee.run("actors spawn callee");
        assert_eq!(caller.run("actors drop callee"), "no reply");
        assert_eq!(caller.run("actors panic callee"), "panicked");
        for size in [0, 200_000] {
            assert_eq!(caller.run(format!("actors size callee {size}")), size);
        }
        assert_eq!(caller.run("actors stop callee"), "closed");
    });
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
