//! The command-line tool of one build with nodes of the other.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::harness::{Build, Cluster, Process, assert_kept, lead, released, until, wait_until_members};

in_both_orders!(tool_inspects_nodes, tool_changes_nodes);

/// Runs the tool, and returns its output if it succeeds.
pub(crate) fn try_tool(cluster: &Cluster, build: Build, contact: &Process, arguments: &str) -> Option<String> {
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
pub(crate) fn items(cluster: &Cluster, build: Build, contact: &Process, arguments: &str) -> Vec<Value> {
    let text = try_tool(cluster, build, contact, &format!("--json {arguments}")).expect("the tool succeeds");
    let values = serde_json::Deserializer::from_str(&text).into_iter::<Value>().map(Result::unwrap);
    values.flat_map(|value| value.as_array().cloned().unwrap_or_else(|| vec![value])).collect()
}

/// Starts two nodes with a name, a group and a leader.
pub(crate) fn start(cluster: &Cluster, build: Build) -> (Process, Process) {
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
    if tool == Build::Current {
        assert_eq!(
            items(&cluster, tool, &a, "mailboxes").iter().filter(|item| item["names"][0]["name"] == "orders").count(),
            1
        );
    }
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
#[ignore = "run tests/compat/check.sh"]
fn json_of_the_tool_keeps_its_fields() {
    let cluster = Cluster::new();
    let (a, _b) = start(&cluster, Build::Released);
    let mut commands =
        vec!["members", "sessions", "names", "groups", "mailboxes", "elections", "stats", "events", "ping"];
    if released() >= [0, 1, 1] {
        a.run("entities host sqlite");
        commands.extend(["services", "entities"]);
    }
    for command in commands {
        assert_kept(|build| {
            lead(&a, &[]);
            shape(&json!(items(&cluster, build, &a, command)), command)
        });
    }
}

#[test]
#[ignore = "run tests/compat/check.sh"]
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
#[ignore = "run tests/compat/check.sh"]
fn metrics_keep_their_names() {
    let cluster = Cluster::new();
    assert_kept(|build| shape(&cluster.start(build, "a", "").run("metrics"), ""));
}

/// The first two releases report the version 0.1.0, but only the first one reads by position.
#[test]
#[ignore = "run tests/compat/check.sh"]
fn doctor_names_the_members_that_read_by_position() {
    let cluster = Cluster::new();
    let old = cluster.start(Build::Released, "old", "");
    let new = cluster.join(Build::Current, "new", &old, "");
    let old_home = cluster.join(Build::Released, "old-home", &old, "outbound-only");
    let new_home = cluster.join(Build::Current, "new-home", &old, "outbound-only");
    wait_until_members(&[&old, &new, &old_home, &new_home]);
    let expected = if released() < [0, 1, 1] { vec![&*old_home.name, &old.name] } else { Vec::new() };
    for contact in [&old, &new] {
        let findings = items(&cluster, Build::Current, contact, "doctor");
        let subjects = |cause: &str| -> Vec<_> {
            let with_cause = findings.iter().filter(|finding| finding["cause"] == cause);
            with_cause.map(|finding| finding["subject"].clone()).collect()
        };
        assert_eq!(subjects("reads-by-position"), expected);
        assert_eq!(subjects("different-versions"), ["cluster"]);
    }
}
