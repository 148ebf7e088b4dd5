//! Shapes and named bodies.

use serde_json::{Value, json};

use crate::harness::{Build, Cluster, call_between};

in_both_orders! {
    edited_arguments_are_read_by_name,
    edited_messages_are_read_by_name,
    stored_shapes_open,
    named_bodies_are_exchanged,
    named_envelopes_open,
}

pub(crate) fn edited_ticket() -> Value {
    json!({"note": null, "extras": {"tea": 101}, "class": {"Seated": {"row": 7}}, "seat": 300})
}

fn edited_arguments_are_read_by_name(caller: Build, callee: Build) {
    call_between(caller, callee, |caller, callee| {
        callee.run("types");
        let expected = json!({
            "same": "Ann pays Bob",
            "arguments": "Ann pays Bob",
            "fields": 1,
            "short": "Incompatible",
            "dynamic": 1,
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
