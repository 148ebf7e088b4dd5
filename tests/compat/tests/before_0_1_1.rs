//! Fallbacks for version 0.1.0, which has no shapes, no streamed requests, no reports about calls to mailboxes, and fewer
//! queries for the tool.

use std::fs;

use serde_json::{Value, json};

use crate::harness::{Build, Cluster, Process, call_between, wait_until_members};
use crate::tool::{items, start, try_tool};

in_both_orders!(
    calls_to_actors_end_without_reports,
    edited_types_are_read_by_position,
    new_streams_fail_before_their_handler
);

fn new_streams_fail_before_their_handler(caller_build: Build, callee: Build) {
    let cluster = Cluster::new();
    let caller = cluster.start(caller_build, "caller", "");
    let callee = cluster.join(callee, "callee", &caller, "");
    callee.run("streams");
    let unsupported = format!("{callee} does not accept streamed requests; upgrade it");
    let expected = match caller_build {
        // A released handler cannot report a response that was too large.
        Build::Current => json!(["None", {"upload": unsupported, "both": unsupported}]),
        Build::Released => json!([
            "Some(Err(ResponseTooLarge))",
            {"upload": r#"Err(StreamMismatch("upload"))"#, "aborted": "Some(Err(Cancelled))"},
        ]),
    };
    assert_eq!(caller.run(format!("streams {callee}")), expected);
    callee.stop();
    caller.stop();
}

fn calls_to_actors_end_without_reports(caller: Build, callee: Build) {
    call_between(caller, callee, |caller, callee| {
        callee.run("actors spawn callee");
        assert_eq!(caller.run("actors drop callee"), "timeout");
        assert_eq!(caller.run("actors panic callee"), "timeout");
        for size in [0, 200_000] {
            assert_eq!(caller.run(format!("actors size callee {size}")), size);
        }
        assert_eq!(caller.run("actors stop callee"), "closed");
    });
}

fn edited_types_are_read_by_position(caller: Build, callee: Build) {
    call_between(caller, callee, |caller, callee| {
        callee.run("types");
        let expected = json!({
            "same": "Ann pays Bob",
            "arguments": "Bob pays Ann",
            "fields": 2,
            "short": "BadRequest",
            "lacks_named_bodies": true,
            "dynamic": "Panicked",
        });
        assert_eq!(caller.run(format!("types {callee}")), expected);
    });
}

#[test]
#[ignore = "run tests/compat/check.sh"]
fn services_notes_the_released_nodes() {
    let cluster = Cluster::new();
    let old = cluster.start(Build::Released, "old", "");
    let new = cluster.join(Build::Current, "new", &old, "");
    let behind_nat = [(Build::Released, "old-home"), (Build::Current, "new-home")];
    let [old_home, new_home] = behind_nat.map(|(build, name)| cluster.join(build, name, &old, "outbound-only"));
    wait_until_members(&[&old, &new, &old_home, &new_home]);
    // A released contact cannot forward the query.
    for (contact, expected) in [(&old, vec![&*new.name]), (&new, vec![&*new_home.name, &new.name])] {
        let mut command = cluster.command(Build::Current, "distribute");
        let address = contact.name.split_once('@').unwrap().1;
        let output =
            command.args(["--json", "services", "-n", address, "-c", "cookie", "--timeout", "60"]).output().unwrap();
        let notes = String::from_utf8_lossy(&output.stderr);
        let methods: Vec<Value> = serde_json::from_slice(&output.stdout).unwrap();
        let echoes = methods.iter().filter(|method| method["method"].as_str().unwrap().ends_with("Peer.echo"));
        assert_eq!(echoes.map(|method| method["node"].as_str().unwrap()).collect::<Vec<_>>(), expected);
        let count =
            notes.lines().filter(|line| line.starts_with("note: ") && line.contains("without this query")).count();
        assert!(output.status.success() && count == 4 - expected.len(), "{notes}");
    }
    [old_home, new_home, new, old].into_iter().for_each(Process::stop);
}

#[test]
#[ignore = "run tests/compat/check.sh"]
fn released_nodes_accept_the_removal_of_a_dead_member() {
    let cluster = Cluster::new();
    let old = cluster.start(Build::Released, "old", "detect-failures");
    let new = cluster.join(Build::Current, "new", &old, "detect-failures");
    let victims = ["first", "second"].map(|name| cluster.join(Build::Released, name, &old, ""));
    wait_until_members(&[&old, &new, &victims[0], &victims[1]]);
    for name in victims.map(|victim| victim.name.clone()) {
        old.run(format!("wait-dead {name}"));
        new.run(format!("wait-dead {name}"));
    }
    try_tool(&cluster, Build::Current, &old, "force-leave first").expect("the current node removes the member");
    new.stop();
    assert_eq!(try_tool(&cluster, Build::Current, &old, "force-leave second"), None);
    let members = items(&cluster, Build::Released, &old, "members");
    assert_eq!([&members[0]["state"], &members[3]["state"]], ["Left", "Dead"], "{members:?}");
    old.stop();
}

/// The upgrade step of `docs/upgrades.md` for a cookie file that the released build takes for a passphrase.
#[test]
#[ignore = "run tests/compat/check.sh"]
fn released_tool_replaces_a_cookie_with_a_byte_order_mark() {
    let cluster = Cluster::new();
    let file = cluster.path().join("cookie");
    fs::write(&file, format!("\u{feff}{}", fs::read_to_string(&file).unwrap())).unwrap();
    let (a, b) = start(&cluster, Build::Released);
    try_tool(&cluster, Build::Released, &a, "cookie new clean").expect("the cookie is created");
    try_tool(&cluster, Build::Released, &a, "trust clean").expect("trust succeeds");
    b.stop();
    cluster.join(Build::Current, "b", &a, "cookie=clean").stop();
    a.stop();
}
