//! Tunnels, zones, seeds without names, and calls by key.

use std::collections::BTreeSet;

use kit::ports::reserve_name;

use crate::harness::{Build, Cluster, Process, output_of, until, wait_until_members};
use crate::rolling::texts;

in_both_orders! {
    tunnel_reaches_members_of_both_builds,
    calls_stay_in_their_zone,
    seed_is_joined_by_address,
    callers_choose_the_same_member_for_a_key,
}

fn tunnel_reaches_members_of_both_builds(client: Build, server_build: Build) {
    let cluster = Cluster::new();
    let server = cluster.start(server_build, "server", "listen-for-tunnels=127.0.0.1:0");
    let member = cluster.join(client, "member", &server, "");
    let url = format!("ws://{}", server.run("tunnel-address").as_str().unwrap());
    let laptop = cluster.start(client, "laptop", &format!("tunnel={url} tunnel-only"));
    wait_until_members(&[&server, &member, &laptop]);
    for peer in [&server, &member] {
        laptop.run(format!("traffic streams {peer}"));
        peer.run(format!("traffic calls {laptop}"));
        assert_eq!(laptop.run(format!("route {peer}")), format!("tunnelled by {server}"));
    }
    let arguments = ["ping", "member", "--cookie-file", "cookie", "--timeout", "60", "--node", &url];
    let report = output_of(cluster.command(client, "distribute").args(arguments));
    assert!(report.contains(&member.name), "{report}");
    [laptop, member, server].into_iter().for_each(Process::stop);
}

fn calls_stay_in_their_zone(caller: Build, callees: Build) {
    let cluster = Cluster::new();
    let near = cluster.start(callees, "near", "zone=a");
    // Only the member in the zone receives a note, so its count identifies it.
    near.run("traffic join-group");
    near.run("traffic broadcast 0");
    let far = cluster.join(callees, "far", &near, "zone=b");
    far.run("traffic join-group");
    let caller = cluster.join(caller, "caller", &far, "zone=a");
    caller.run("traffic wait-group 2");
    // On a busy machine, the member in the zone is sometimes slow.
    until("40 calls in a row stay in the zone", || (0..40).all(|_| caller.run("traffic call-group") == 1));
    near.stop();
    caller.run("traffic wait-group 1");
    assert_eq!(caller.run("traffic call-group"), 0);
    [caller, far].into_iter().for_each(Process::stop);
}

/// The host name makes the node ask its seed for a check of that name.
fn seed_is_joined_by_address(seed: Build, joiner: Build) {
    let cluster = Cluster::new();
    let seed = cluster.start(seed, "seed", "");
    let address = seed.name.strip_prefix("seed@").unwrap();
    let name = reserve_name("node").replace("127.0.0.1", "localhost");
    let node = cluster.start(joiner, &name, &format!("join={address}"));
    seed.run(format!("traffic calls {node}"));
    [node, seed].into_iter().for_each(Process::stop);
}

fn callers_choose_the_same_member_for_a_key(first: Build, second: Build) {
    let cluster = Cluster::new();
    let a = cluster.start(first, "a", "");
    let b = cluster.join(second, "b", &a, "");
    let c = cluster.join(first, "c", &a, "");
    let callers = [first, second].map(|build| cluster.join(build, "caller", &a, "client"));
    for server in [&a, &b, &c] {
        server.run("keys serve");
    }
    for caller in &callers {
        until("the caller knows all members", || caller.run("keys has-members 3") == true);
    }
    for (kind, count) in [("servers", 3), ("actors", 9)] {
        let [one, other] = callers.each_ref().map(|caller| texts(&caller.run(format!("keys call {kind}"))));
        assert_eq!(one, other, "{kind}");
        assert_eq!(BTreeSet::from_iter(one).len(), count, "all {kind} have keys");
    }
    for node in callers.into_iter().chain([c, b, a]) {
        node.stop();
    }
}
