//! Shapes, streamed requests, reports about calls to mailboxes, and entities.

mod before_0_1_2;
mod before_0_1_3;
pub(crate) mod entities;

use serde_json::{Value, json};

use crate::harness::{Build, Cluster, call_between, released};

in_both_orders! {
    calls_to_actors_end_with_reports,
    edited_arguments_are_read_by_name,
    edited_messages_are_read_by_name,
    requests_are_streamed,
    stored_shapes_open,
}

pub(crate) fn edited_ticket() -> Value {
    json!({"note": null, "extras": {"tea": 101}, "class": {"Seated": {"row": 7}}, "seat": 300})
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

fn edited_arguments_are_read_by_name(caller: Build, callee: Build) {
    call_between(caller, callee, |caller, callee| {
        callee.run("types");
        let lacks_named_bodies = released() < [0, 1, 2];
        let expected = json!({
            "same": "Ann pays Bob",
            "arguments": "Ann pays Bob",
            "fields": 1,
            "short": "Incompatible",
            "lacks_named_bodies": lacks_named_bodies,
            "dynamic": lacks_named_bodies.then_some("UnencodableResponse"),
        });
        assert_eq!(caller.run(format!("types {callee}")), expected);
    });
}

fn edited_messages_are_read_by_name(caller: Build, callee: Build) {
    call_between(caller, callee, |caller, callee| {
        callee.run("shapes listen");
        assert_eq!(caller.run("shapes send"), edited_ticket());
    });
}

/// `cluster` covers the streams of responses.
fn requests_are_streamed(caller: Build, callee: Build) {
    call_between(caller, callee, |caller, callee| {
        callee.run("request-streams");
        let has_early_end = released() >= [0, 1, 2];
        caller.run(format!("request-streams {callee} {has_early_end}"));
    });
}

fn stored_shapes_open(writer: Build, reader: Build) {
    let cluster = Cluster::new();
    let file = cluster.path().join("shapes.txt");
    cluster.start(writer, "writer", "").run("shapes write");
    let written = std::fs::read_to_string(&file).unwrap();
    let reader = cluster.start(reader, "reader", "");
    reader.run("shapes check");
    assert_eq!(std::fs::read_to_string(&file).unwrap(), written);
    assert_eq!(reader.run("shapes read"), edited_ticket());
}
