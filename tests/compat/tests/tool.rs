//! The command-line tool of one build with nodes of the other.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::harness::{Build, Cluster, Process, assert_kept, lead, until, wait_until_members};

in_both_orders! {
    tool_inspects_nodes,
    tool_changes_nodes,
    tool_calls_methods_and_lists_keys,
    tool_removes_a_dead_member,
    tool_reaches_outbound_only_nodes_of_both_builds,
}

/// Runs the tool, and returns its output if it succeeds.
fn try_tool(cluster: &Cluster, build: Build, contact: &Process, arguments: &str) -> Option<String> {
    let mut command = cluster.command(build, "distribute");
    // `force-leave` waits this long for the dead member.
    let timeout = if arguments.starts_with("force-leave") { "10" } else { "60" };
    command.args(["--node", &contact.name, "--cookie-file", "cookie", "--timeout", timeout]);
    let output = command.args(arguments.split(' ')).output().unwrap();
    let [text, errors] = [output.stdout, output.stderr].map(|text| String::from_utf8(text).unwrap());
    if !output.status.success() {
        println!("{build:?} tool, {arguments}: {}\n{text}{errors}", output.status);
    }
    output.status.success().then_some(text)
}

/// Returns the items of a JSON list, or of JSON lines.
fn items(cluster: &Cluster, build: Build, contact: &Process, arguments: &str) -> Vec<Value> {
    let text = try_tool(cluster, build, contact, &format!("--json {arguments}")).expect("the tool succeeds");
    let values = serde_json::Deserializer::from_str(&text).into_iter::<Value>().map(Result::unwrap);
    values.flat_map(|value| value.as_array().cloned().unwrap_or_else(|| vec![value])).collect()
}

/// Starts two nodes with a name, a group and a leader.
fn start(cluster: &Cluster, build: Build) -> (Process, Process) {
    let a = cluster.start(build, "a", "");
    let b = cluster.join(build, "b", &a, "");
    a.run("name orders register");
    a.run("traffic join-group");
    assert_eq!(a.run(format!("election open memory 1 {a}")), Value::Null);
    lead(&a, &[]);
    (a, b)
}

fn tool_inspects_nodes(tool: Build, nodes: Build) {
    let cluster = Cluster::new();
    let (a, b) = start(&cluster, nodes);
    for (command, expected) in [
        ("members", &*b.name),
        ("sessions", &b.name),
        ("names", "orders"),
        ("groups", "sinks"),
        ("mailboxes", "distribute-compat.Note"),
        ("elections", &a.name),
        ("stats", "distribute_sessions"),
        ("events", &b.name),
        ("ping", &b.name),
    ] {
        let items = json!(items(&cluster, tool, &a, command));
        assert!(items.to_string().contains(expected), "{command} does not show {expected}: {items}");
    }
    let mailboxes = items(&cluster, tool, &a, "mailboxes");
    assert_eq!(mailboxes.iter().filter(|item| item["names"][0]["name"] == "orders").count(), 1);
    let view = try_tool(&cluster, tool, &a, "top --once").expect("top succeeds");
    assert!(view.contains(&b.name) && !view.contains("silent"), "{view}");
    // A busy machine can cause findings for a while.
    until("doctor finds no fault", || {
        let report = try_tool(&cluster, tool, &a, "doctor");
        report.is_some_and(|report| report.contains("members checked: 2, problems: 0, warnings: 0"))
    });
    b.stop();
    a.stop();
}

fn tool_changes_nodes(tool: Build, nodes: Build) {
    let cluster = Cluster::new();
    let (a, b) = start(&cluster, nodes);
    b.run("name drained register");
    a.run(format!("name drained wait {b} new"));
    try_tool(&cluster, tool, &a, "drain b").expect("drain succeeds");
    a.run("name drained wait");
    b.stop();

    try_tool(&cluster, tool, &a, "cookie new next").expect("the cookie is created");
    try_tool(&cluster, tool, &a, "trust next").expect("trust succeeds");
    cluster.join(tool, "c", &a, "cookie=next").stop();
    a.stop();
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

fn tool_removes_a_dead_member(one: Build, other: Build) {
    let cluster = Cluster::new();
    let contact = cluster.start(other, "contact", "detect-failures");
    let member = cluster.join(one, "member", &contact, "detect-failures");
    let victim = cluster.join(other, "victim", &contact, "");
    wait_until_members(&[&member, &victim]);
    let name = victim.name.clone();
    drop(victim);
    contact.run(format!("wait-dead {name}"));
    member.run(format!("wait-dead {name}"));
    try_tool(&cluster, one, &contact, "force-leave victim").expect("the member is removed");
    for node in [&contact, &member] {
        let has_left = |item: &Value| item["id"]["name"] == name && item["state"] == "Left";
        until("the member has left", || items(&cluster, one, node, "members").iter().any(has_left));
    }
    member.stop();
    contact.stop();
}

fn tool_reaches_outbound_only_nodes_of_both_builds(one: Build, other: Build) {
    let cluster = Cluster::new();
    let contact = cluster.start(other, "contact", "");
    let [a, b] = [(one, "a"), (other, "b")].map(|(build, name)| cluster.join(build, name, &contact, "outbound-only"));
    wait_until_members(&[&a, &b]);
    let methods = items(&cluster, one, &contact, "services");
    let echoes = methods.iter().filter(|method| method["method"].as_str().unwrap().ends_with("Peer.echo"));
    assert_eq!(Vec::from_iter(echoes.map(|method| &method["node"])), [&a.name, &b.name, &contact.name]);
    let findings = items(&cluster, one, &contact, "doctor");
    assert!(findings.iter().any(|finding| finding["cause"] == "different-versions"), "{findings:?}");
    [b, a, contact].into_iter().for_each(Process::stop);
}

/// Returns the path and the type of each value that is not null.
fn shape(value: &Value, path: &str) -> BTreeSet<String> {
    match value {
        Value::Object(fields) => {
            fields.iter().flat_map(|(key, value)| shape(value, &format!("{path}.{key}"))).collect()
        }
        Value::Array(items) => items.iter().flat_map(|item| shape(item, &format!("{path}[]"))).collect(),
        Value::Null => BTreeSet::new(),
        Value::Bool(_) => [format!("{path}: boolean")].into(),
        Value::Number(_) => [format!("{path}: number")].into(),
        Value::String(_) => [format!("{path}: string")].into(),
    }
}

#[test]
#[ignore = "needs the previous release"]
fn json_of_the_tool_keeps_its_fields() {
    let cluster = Cluster::new();
    let (a, _b) = start(&cluster, Build::Released);
    a.run("entities host sqlite");
    let commands = "members sessions names groups mailboxes elections stats events ping services entities";
    for command in commands.split(' ') {
        assert_kept(|build| {
            lead(&a, &[]);
            shape(&json!(items(&cluster, build, &a, command)), command)
        });
    }
}

#[test]
#[ignore = "needs the previous release"]
fn tool_keeps_its_commands_and_flags() {
    let cluster = Cluster::new();
    // The completions for fish have a line for each command and for each flag of a command.
    assert_kept(|build| {
        let script = cluster.command(build, "distribute").args(["completions", "fish"]).output().unwrap().stdout;
        let script = String::from_utf8(script).unwrap();
        let lines = script.lines().filter_map(|line| {
            let (condition, rest) = line.strip_prefix("complete -c distribute -n \"")?.split_once('"')?;
            Some(format!("{}{}", condition.split("; and not").next()?, rest.split(" -d ").next()?))
        });
        lines.collect()
    });
}

#[test]
#[ignore = "needs the previous release"]
fn metrics_keep_their_names() {
    let cluster = Cluster::new();
    assert_kept(|build| shape(&cluster.start(build, "a", "").run("metrics"), ""));
}
