//! Named bodies, timers, live views, exports, tunnels, zones, and seeds without names.

use kit::ports::reserve_name;
use serde_json::{Value, json};

use crate::harness::{Build, Cluster, Process, call_between, new_database, output_of, until, wait_until_members};
use crate::since_0_1_1::entities::update_and_roll_back;
use crate::tool::try_tool;

in_both_orders! {
    named_bodies_are_exchanged,
    named_envelopes_open,
    timers_and_named_state_move_between_hosts,
    live_view_follows_a_host,
    exports_are_imported,
    hosts_share_a_complete_store_of_the_user,
    tunnel_reaches_members_of_both_builds,
    calls_stay_in_their_zone,
    seed_is_joined_by_address,
    tool_calls_methods_and_lists_keys,
}

fn named_bodies_are_exchanged(caller: Build, callee: Build) {
    call_between(caller, callee, |caller, callee| {
        callee.run("named serve");
        caller.run(format!("named call {callee}"));
    });
}

fn named_envelopes_open(writer: Build, reader: Build) {
    let cluster = Cluster::new();
    cluster.start(writer, "writer", "").run("named write");
    cluster.start(reader, "reader", "").run("named read");
}

/// Stores a named state and a due timer. The node already hosts the journals.
pub(crate) fn save_timer_and_named_state(host: &Process, store: &str) {
    host.run("entities annotate 7");
    host.run("timers mute");
    assert_eq!(host.run(format!("timers host {store}")), Value::Null);
    host.run("timers set");
}

pub(crate) fn expect_timer_and_named_state(host: &Process, store: &str) {
    assert_eq!(host.run("entities annotate 7"), "[7]");
    assert_eq!(host.run(format!("timers host {store}")), Value::Null);
    host.run("timers wait");
}

fn timers_and_named_state_move_between_hosts(from: Build, to: Build) {
    for kind in ["sqlite", "served", "postgres", "complete"] {
        let cluster = Cluster::new();
        let seed = cluster.start(from, "seed", "");
        let store = match kind {
            "served" => {
                seed.run("entities serve");
                format!("served {seed}")
            }
            "postgres" => format!("postgres {}", new_database()),
            _ => kind.to_owned(),
        };
        let first = cluster.join(from, "first", &seed, "");
        first.run(format!("entities host {store}"));
        save_timer_and_named_state(&first, &store);
        first.stop();
        let second = cluster.join(to, "second", &seed, "");
        second.run(format!("entities host {store}"));
        expect_timer_and_named_state(&second, &store);
        second.stop();
        seed.stop();
    }
}

fn live_view_follows_a_host(watcher: Build, host: Build) {
    call_between(watcher, host, |watcher, host| {
        host.run("entities host sqlite");
        watcher.run("entities append first");
        assert_eq!(watcher.run("entities watch"), json!(["seen"]));
    });
}

/// Exports or imports both kinds.
pub(crate) fn transfer(node: &Process, direction: &str, store: &str) {
    assert_eq!(node.run(format!("entities {direction} compat.journal {store}")), 41);
    assert_eq!(node.run(format!("entities {direction} compat.alarm {store}")), 1);
}

fn exports_are_imported(writer: Build, reader: Build) {
    let cluster = Cluster::new();
    let writer = cluster.start(writer, "writer", "");
    writer.run("entities host complete");
    writer.run("entities append exported");
    save_timer_and_named_state(&writer, "complete");
    transfer(&writer, "export", "complete");
    writer.stop();

    let reader = cluster.start(reader, "reader", "");
    transfer(&reader, "import", "sqlite");
    reader.run("entities host sqlite");
    reader.run("entities expect exported");
    expect_timer_and_named_state(&reader, "sqlite");
    reader.stop();
}

fn hosts_share_a_complete_store_of_the_user(from: Build, to: Build) {
    update_and_roll_back(from, to, |seed| {
        seed.run("entities check-complete-store");
        "complete".to_owned()
    });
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

fn tool_calls_methods_and_lists_keys(tool: Build, node: Build) {
    let cluster = Cluster::new();
    let node = cluster.start(node, "a", "");
    node.run("types");
    node.run("entities host sqlite");
    node.run("entities annotate 7");
    for (command, expected) in [
        ("describe Bank.pay", "from"),
        (r#"call Bank.pay {"from":"Ann","to":"Bob"}"#, "Ann pays Bob"),
        ("keys compat.journal", "annotated"),
        ("entity compat.journal annotated", &node.name),
    ] {
        let output = try_tool(&cluster, tool, &node, command).expect("the tool succeeds");
        assert!(output.contains(expected), "{command}: {output}");
    }
    node.stop();
}

#[test]
#[ignore = "run tests/compat/check.sh"]
fn kind_with_timers_is_watched_on_a_released_host() {
    let cluster = Cluster::new();
    let host = cluster.start(Build::Released, "host", "");
    host.run("timers mute");
    assert_eq!(host.run("timers host sqlite"), Value::Null);
    let watcher = cluster.join(Build::Current, "watcher", &host, "");
    assert_eq!(watcher.run("timers watch").to_string(), "[false,true]");
}
