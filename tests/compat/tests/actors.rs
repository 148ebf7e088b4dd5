//! Calls to actors between builds.

use crate::harness::{Build, Cluster};

in_both_orders!(forwarded_calls_receive_their_reply);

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
