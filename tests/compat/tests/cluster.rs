//! Clusters of both builds. Each cluster is arranged so that only one node can have the role under test.

use std::fs;
use std::time::{Duration, Instant};

use kit::ports::{reserve_address, reserve_name};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, SanType};
use serde_json::json;

use crate::harness::{Build, Cluster, Process, call_between, lead, until, wait_until_members};

in_both_orders! {
    seed_introduces_members,
    node_with_full_membership_list_joins,
    nodes_bootstrap_together,
    certificates_of_a_pki_are_accepted,
    caller_reaches_callee,
    sole_arbiter_decides_on_names,
    arbiters_vote_together,
    older_owner_keeps_name_when_clusters_merge,
    groups_reach_all_members,
    monitors_report_reasons,
    killed_member_is_declared_dead,
    killed_node_is_reached_after_its_restart,
    gossip_reaches_subscriber,
    relay_forwards_between_outbound_only_nodes,
    relay_asks_outbound_only_node_to_dial,
    hole_punching_replaces_relay,
    leader_is_elected_and_succeeded,
    requests_are_streamed,
    caller_keeps_its_session_while_casts_pile_up,
}

/// Checks calls, streams, and small, batched and large messages in one direction.
fn check_traffic(from: &Process, to: &Process) {
    for kind in ["calls", "streams", "messages"] {
        from.run(format!("traffic {kind} {to}"));
    }
}

fn stop<const N: usize>(nodes: [Process; N]) {
    nodes.into_iter().rev().for_each(Process::stop);
}

fn seed_introduces_members(one: Build, other: Build) {
    let cluster = Cluster::new();
    let seed = cluster.start(one, "seed", "");
    let early = cluster.join(one, "early", &seed, "");
    early.run("set-metadata before");
    early.run("name old register");
    let late = cluster.join(other, "late", &seed, "");
    wait_until_members(&[&seed, &early, &late]);
    late.run(format!("wait-metadata {early} before"));
    late.run(format!("name old wait {early} new"));
    late.run("set-metadata after");
    early.run(format!("wait-metadata {late} after"));
    stop([seed, early, late]);
}

/// A node with a full list asks its seed for the members with a session.
fn node_with_full_membership_list_joins(one: Build, other: Build) {
    let cluster = Cluster::new();
    let seed = cluster.start(one, "seed", "");
    let early = cluster.join(one, "early", &seed, "");
    let full = cluster.join(other, "full", &seed, "max-members=3");
    wait_until_members(&[&seed, &early, &full]);
    check_traffic(&full, &seed);
    check_name("full", &full, &early);
    stop([seed, early, full]);
}

/// The node with the lowest name creates the cluster.
fn nodes_bootstrap_together(one: Build, other: Build) {
    let cluster = Cluster::new();
    let a = cluster.spawn(one, "a", "expect=2");
    let b = cluster.start(other, "b", &format!("expect=2 join={a}"));
    a.run("ready");
    stop([a, b]);
}

fn certificates_of_a_pki_are_accepted(one: Build, other: Build) {
    let cluster = Cluster::new();
    let write = |file: &str, label: &str, der: &[u8]| {
        let text = data_encoding::BASE64.encode(der);
        cluster.write(file, &format!("-----BEGIN {label}-----\n{text}\n-----END {label}-----\n"));
    };
    let (mut authority, key) = (CertificateParams::default(), KeyPair::generate().unwrap());
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    write("ca.pem", "CERTIFICATE", authority.self_signed(&key).unwrap().der());
    let issuer = Issuer::new(authority, key);
    let [a, b] = ["a", "b"].map(|local| {
        let (name, mut node, key) = (reserve_name(local), CertificateParams::default(), KeyPair::generate().unwrap());
        node.subject_alt_names = vec![SanType::URI(format!("distribute://default/{name}").try_into().unwrap())];
        write(&format!("{local}.pem"), "CERTIFICATE", node.signed_by(&key, &issuer).unwrap().der());
        write(&format!("{local}.key"), "PRIVATE KEY", &key.serialize_der());
        name
    });
    let a = cluster.start(one, &a, "pki=a");
    let b = cluster.join(other, &b, &a, "pki=b");
    b.run(format!("traffic calls {a}"));
    stop([a, b]);
}

fn caller_reaches_callee(one: Build, other: Build) {
    let cluster = Cluster::new();
    let callee = cluster.start(one, "callee", "");
    let caller = cluster.join(other, "caller", &callee, "");
    check_traffic(&caller, &callee);
    stop([callee, caller]);
}

fn requests_are_streamed(caller: Build, callee: Build) {
    call_between(caller, callee, |caller, callee| {
        callee.run("request-streams");
        caller.run(format!("request-streams {callee}"));
    });
}

/// Takes a name through all its states, with `a` and `b` as owners.
fn check_name(name: &str, a: &Process, b: &Process) {
    let run = |node: &Process, command: &str| node.run(format!("name {name} {command}"));
    assert_eq!(run(a, "register"), a.name);
    assert_eq!(run(b, "register"), a.name, "the name is taken");
    run(a, "update changed");
    run(b, &format!("wait {a} changed"));
    assert_eq!(run(b, "replace"), b.name);
    run(a, "wait-lost");
    run(a, &format!("wait {b} new"));
    run(a, "unregister");
    run(b, "wait");
}

fn sole_arbiter_decides_on_names(one: Build, other: Build) {
    let cluster = Cluster::new();
    let arbiter = cluster.start(one, "arbiter", "");
    let (a, b) = (cluster.join(other, "a", &arbiter, "client"), cluster.join(one, "b", &arbiter, "client"));
    wait_until_members(&[&a, &b]);
    assert_eq!(a.run("arbiters"), json!([arbiter.name]));
    check_name("first", &a, &b);
    check_name("second", &b, &a);
    stop([arbiter, a, b]);
}

/// A majority of two arbiters is both. The hash of a name selects its coordinator, so the test uses many names.
fn arbiters_vote_together(one: Build, other: Build) {
    let cluster = Cluster::new();
    let a = cluster.start(one, "a", "");
    let b = cluster.join(other, "b", &a, "");
    assert_eq!(a.run("arbiters"), json!([a.name, b.name]));
    (0..32).for_each(|number| check_name(&number.to_string(), &a, &b));
    stop([a, b]);
}

fn older_owner_keeps_name_when_clusters_merge(one: Build, other: Build) {
    let cluster = Cluster::new();
    let older = cluster.start(one, "older", "");
    assert_eq!(older.run("name cron register"), older.name);
    // A pause during the start of a node sets its clock back, but never to a time before that start.
    let newer = cluster.start(other, "newer", "");
    assert_eq!(newer.run("name cron register"), newer.name);
    newer.run(format!("connect {older}"));
    newer.run("name cron wait-lost");
    for node in [&older, &newer] {
        node.run(format!("name cron wait {older} new"));
    }
    stop([older, newer]);
}

fn groups_reach_all_members(one: Build, other: Build) {
    let cluster = Cluster::new();
    let members = cluster.start(one, "members", "");
    members.run("traffic join-group");
    let sender = cluster.join(other, "sender", &members, "");
    members.run("traffic join-group");
    sender.run("traffic wait-group 2");
    assert_eq!(sender.run("traffic broadcast 0"), 2);
    assert_eq!(sender.run("traffic gather"), json!([1, 1]));
    assert_eq!(sender.run("traffic call-group"), 1);
    members.run("traffic leave-group");
    sender.run("traffic wait-group 0");
    stop([members, sender]);
}

fn monitors_report_reasons(one: Build, other: Build) {
    let cluster = Cluster::new();
    // By default, a closed port means death after 500 ms. On a busy machine, the restart below takes longer.
    let watcher = cluster.start(one, "watcher", "wan");
    let target = cluster.join(other, "target", &watcher, "");
    target.run("name job register");
    watcher.run("monitor mailbox job");
    // The response to a later request on the same stream shows that the monitor has arrived.
    watcher.run("name job replace");
    target.run("name job fail broken");
    assert_eq!(watcher.run("wait-down job"), r#"Failed("broken")"#);

    let name = target.name.clone();
    watcher.run(format!("monitor node {name}"));
    drop(target);
    let target = cluster.join(other, &name, &watcher, "");
    assert_eq!(watcher.run(format!("wait-down {name}")), "Superseded");

    watcher.run(format!("monitor node {name}"));
    target.stop();
    assert_eq!(watcher.run(format!("wait-down {name}")), "NodeLeft");
    watcher.stop();
}

/// The survivors exchange suspicions and reports of the death, and `stop` checks that they understood them.
fn killed_member_is_declared_dead(one: Build, other: Build) {
    let cluster = Cluster::new();
    let detector = cluster.start(one, "detector", "detect-failures detect-lost-connections");
    let listener = cluster.join(other, "listener", &detector, "detect-failures detect-lost-connections");
    let victim = cluster.join(one, "victim", &detector, "");
    wait_until_members(&[&listener, &victim]);
    let name = victim.name.clone();
    drop(victim);
    detector.run(format!("wait-dead {name}"));
    listener.run(format!("wait-dead {name}"));
    stop([detector, listener]);
}

/// Without the closed port, the suspicion would take 3 s, after a failed probe of 1 s.
#[test]
#[ignore = "needs the previous release"]
fn closed_port_of_a_released_node_shortens_its_detection() {
    let cluster = Cluster::new();
    let watcher = cluster.start(Build::Current, "watcher", "detect-failures");
    let victim = cluster.join(Build::Released, "victim", &watcher, "");
    check_traffic(&watcher, &victim);
    let (name, killed) = (victim.name.clone(), Instant::now());
    drop(victim);
    watcher.run(format!("wait-dead {name}"));
    // Only Linux passes on the reports.
    assert!(killed.elapsed() < Duration::from_secs(3) || !cfg!(target_os = "linux"), "{:?}", killed.elapsed());
    stop([watcher]);
}

/// The restarted node has no seed, so the other one must notice that its connection is dead, and dial.
fn killed_node_is_reached_after_its_restart(one: Build, other: Build) {
    let cluster = Cluster::new();
    let survivor = cluster.start(one, "survivor", "detect-failures detect-lost-connections");
    let name = cluster.join(other, "killed", &survivor, "").name.clone();
    let restarted = cluster.start(other, &name, "");
    wait_until_members(&[&restarted, &survivor]);
    restarted.run(format!("traffic calls {survivor}"));
    stop([survivor, restarted]);
}

#[test]
#[ignore = "needs the previous release"]
fn released_node_accepts_a_name_with_a_trailing_dot() {
    let cluster = Cluster::new();
    let seed = cluster.start(Build::Released, "seed", "");
    let name = format!("dot@localhost.:{}", reserve_address([127, 0, 0, 1]).port());
    let dot = cluster.join(Build::Current, &name, &seed, "");
    seed.run(format!("traffic calls {dot}"));
    stop([seed, dot]);
}

fn gossip_reaches_subscriber(one: Build, other: Build) {
    let cluster = Cluster::new();
    let publisher = cluster.start(one, "publisher", "");
    let subscriber = cluster.join(other, "subscriber", &publisher, "");
    until("a publication arrives", || {
        publisher.run("traffic publish hello");
        subscriber.run("traffic next-publication") == json!([publisher.name, "hello"])
    });
    stop([publisher, subscriber]);
}

fn relay_forwards_between_outbound_only_nodes(one: Build, other: Build) {
    let cluster = Cluster::new();
    let relay = cluster.start(one, "relay", "");
    let (a, b) = (cluster.join(one, "a", &relay, "outbound-only"), cluster.join(other, "b", &relay, "outbound-only"));
    wait_until_members(&[&a, &b]);
    b.run(format!("traffic calls {a}"));
    a.run(format!("traffic messages {b}"));
    assert_eq!(a.run(format!("route {b}")), relay.name);
    assert_eq!(b.run(format!("route {a}")), relay.name);
    assert!(relay.run("forwarded").as_u64().unwrap() > 6 << 20);
    stop([relay, a, b]);
}

fn relay_asks_outbound_only_node_to_dial(one: Build, other: Build) {
    let cluster = Cluster::new();
    let relay = cluster.start(one, "relay", "");
    let callee = cluster.join(other, "callee", &relay, "outbound-only");
    for build in [one, other] {
        // A client is no relay, so the callee keeps no connection to it.
        let caller = cluster.join(build, "caller", &relay, "client");
        caller.run(format!("wait-alive {callee}"));
        caller.run(format!("traffic calls {callee}"));
        assert_eq!(caller.run(format!("route {callee}")), "direct");
        caller.stop();
    }
    stop([relay, callee]);
}

/// The node with the lower name initiates.
fn hole_punching_replaces_relay(one: Build, other: Build) {
    let cluster = Cluster::new();
    let relay = cluster.start(one, "relay", "");
    let a = cluster.join(one, "a", &relay, "outbound-only punch");
    let b = cluster.join(other, "b", &relay, "outbound-only punch");
    wait_until_members(&[&a, &b]);
    until("the connection is direct", || {
        a.run(format!("traffic streams {b}"));
        a.run(format!("route {b}")) == "direct"
    });
    assert!(relay.run("forwarded").as_u64().unwrap() > 0);
    b.run(format!("traffic calls {a}"));
    stop([relay, a, b]);
}

/// The first leader is the only voter of its build, so it needs a vote of the other. With two voters, so does the next.
fn leader_is_elected_and_succeeded(one: Build, other: Build) {
    for (storage, voters) in [("disk", 2), ("memory", 3)] {
        let cluster = Cluster::new();
        ["a", "b"].iter().for_each(|votes| fs::create_dir(cluster.path().join(votes)).unwrap());
        let a = cluster.start(one, "a", "votes=a");
        let (b, c) = (cluster.join(other, "b", &a, "votes=b"), cluster.join(other, "c", &a, ""));
        let voters = [&*a.name, &b.name, &c.name][..voters].join(" ");
        for node in [&a, &b, &c] {
            assert_eq!(node.run(format!("election open {storage} 1 {voters}")), json!(null));
        }
        let first = lead(&a, &[&b, &c]);
        a.run("election resign");
        assert!(lead(&b, &[&a, &c]) > first);
        stop([a, b, c]);
    }
}

fn caller_keeps_its_session_while_casts_pile_up(one: Build, other: Build) {
    let cluster = Cluster::new();
    let callee = cluster.start(one, "callee", "zone=a");
    let caller = cluster.join(other, "caller", &callee, "");
    callee.run("casts serve");
    assert_eq!(caller.run(format!("casts pile-up {}", callee.name)), 0);
    stop([caller, callee]);
}
