//! The tool against clusters of real processes.

extern crate strict_tokio as tokio;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant, SystemTime};

use distribute::election::Voters;
use distribute::inspect::{InspectionClient, PageRequest};
use distribute::trust::{AllowList, CertificateNames};
use distribute::{Actor, ActorContext, Config, Cookie, Group, Identity, Message, Method, Name, Node, NodeName};
use kit::firewall::Firewall;
use kit::ports::{reserve_address, reserve_name};
use kit::process::{Process, run_child};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, SanType};
use serde::{Deserialize, Serialize};
use serde_json::{Value, from_value, json};

use crate::terminal::Terminal;

mod addresses;
mod calls;
mod entities;
mod feeds;
mod guests;
mod maintenance;
mod node_files;
mod node_settings;
mod paths;
mod queues;
mod terminal;
mod tunnel;
mod views;

/// Time after which a test stops waiting.
const PATIENCE: Duration = Duration::from_secs(120);

/// Name of the tool in clusters with a PKI.
const TOOL: &str = "admin@admin.invalid:4370";

/// Variable with the options of a child, one in each line.
const OPTIONS: &str = "DISTRIBUTE_TEST_NODE";

/// Entry point of the child process, not a test of its own: a node with a named actor, a group and an election.
#[tokio::test]
async fn child() {
    let Ok(options) = std::env::var(OPTIONS) else { return };
    let filter = tracing_subscriber::EnvFilter::from_default_env();
    tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).init();
    let option = |key: &str| options.lines().find_map(|word| word.strip_prefix(key)?.strip_prefix('='));
    let has = |key: &str| options.lines().any(|word| word == key);
    let mut config = Config::local();
    config.inspection = !has("uninspected") && !has("newer") && !has("ahead");
    config.management = has("managed");
    if option("others").is_some() {
        // All nodes of this process share one thread.
        let connection = &mut config.connection;
        (connection.handshake_timeout, connection.hello_timeout) = (PATIENCE / 2, PATIENCE / 2);
    }
    if has("one-election") {
        config.election.max_elections = 1;
    }
    let name = option("name").unwrap();
    let cookie = Cookie::load(option("cookie").unwrap()).unwrap();
    let file = |file: &str| Path::new(option("cookie").unwrap()).with_file_name(file);
    let pki = || Identity::from_pem(file("ca.pem"), file(&certificate_file(name)), file("key")).unwrap();
    let builder = match option("pki") {
        None => Node::member(name, cookie),
        Some("uri") => Node::member(name, pki().certificate_names(CertificateNames::Uri)),
        Some("cookie") => Node::member(name, pki().with_cookie(cookie)),
        Some(list) => Node::member(name, pki())
            .allow(list.split(',').map(|name| name.parse().unwrap()).fold(AllowList::new(), AllowList::name)),
    };
    let mut builder = builder.bind(option("bind").unwrap_or("127.0.0.1:0").parse().unwrap()).config(config);
    if has("tunnels") {
        builder = builder.listen_for_tunnels(([127, 0, 0, 1], 0).into());
    }
    if has("outbound-only") {
        builder = builder.outbound_only();
    }
    let seed = option("join").map(|seed| seed.parse::<NodeName>().unwrap());
    if let Some(seed) = &seed {
        builder = builder.join(seed);
    }
    let node = builder.start().await.unwrap();
    if let Some(address) = node.tunnel_addr() {
        let file = Path::new(option("cookie").unwrap()).with_file_name("url");
        std::fs::write(file, format!("ws://{address}")).unwrap();
    }
    node.ready().await.unwrap();
    let mut crowd = Vec::new();
    for n in 0..option("others").map_or(0, |count| count.parse().unwrap()) {
        let builder = Node::member(format!("n{n}@127.0.0.1:0"), Cookie::load(option("cookie").unwrap()).unwrap());
        crowd.push(builder.join(node.name()).start().await.unwrap());
    }
    node.membership().wait_for_alive(1 + crowd.len()).await.unwrap();
    if has("newer") {
        serve_newer_inspection(&node);
    }
    if has("ahead") {
        report_later_time_and_version(&node);
    }
    let name = Name::parse(format!("owner/{}", node.name().local())).unwrap();
    let _worker = node.spawn(Worker).named(name).in_group(Group::new("workers")).await.unwrap();
    let election = node.election("cron", Voters::new(1, [node.name()]).in_memory(1)).await;
    let _leadership = match &election {
        Ok(election) if seed.is_none() => Some(election.campaign().await.unwrap()),
        _ => None,
    };
    run_child(node).await;
}

struct Worker;

impl Actor for Worker {
    type Message = String;

    async fn handle(&mut self, _: String, _: &ActorContext<String>) {}
}

/// Serves one method with an incompatible response, one with an incompatible request, and one with an additional field.
fn serve_newer_inspection(node: &Node) {
    #[derive(Serialize, Deserialize, Message)]
    #[message(tag = "distribute.inspection.page", version = 2)]
    struct ChangedPage(u8);

    #[derive(Serialize, Deserialize, Message)]
    #[message(tag = "distribute.inspection.request", version = 2)]
    struct ChangedRequest(u8);

    #[derive(Serialize, Deserialize, Message)]
    #[message(tag = "distribute.inspection.page", version = 2, readable_since = 1)]
    struct ExtendedPage(Vec<u8>, Option<String>, u64);

    node.handle(Method::new("distribute.inspection.sessions"), async |_: PageRequest| ChangedPage(0)).unwrap();
    node.handle(Method::new("distribute.inspection.events"), async |_: ChangedRequest| ChangedPage(0)).unwrap();
    let extended = async |_: PageRequest| ExtendedPage(Vec::new(), None, 7);
    node.handle(Method::new("distribute.inspection.mailboxes"), extended).unwrap();
}

/// Answers `doctor` like a node with version 99 whose clock is an hour ahead.
fn report_later_time_and_version(node: &Node) {
    let info = json!({
        "id": node.id(), "cluster": "default", "version": "99.0.0", "time": SystemTime::now() + Duration::from_hours(1),
        "uptime": Duration::ZERO, "ready": true, "issues": [], "limits": [],
    });
    node.handle(InspectionClient::NODE, move |()| std::future::ready(from_value(info.clone()).unwrap())).unwrap();
    node.handle(InspectionClient::SESSIONS, async |_| from_value(json!({ "items": [] })).unwrap()).unwrap();
    node.handle(InspectionClient::METRICS, async |()| BTreeMap::new()).unwrap();
    node.handle(InspectionClient::PING, async |_| Ok(Duration::ZERO)).unwrap();
}

/// A cluster whose nodes are child processes.
struct Cluster {
    directory: tempfile::TempDir,
    nodes: Vec<Process>,
}

impl Cluster {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        Cookie::load_or_generate(directory.path().join("cookie")).unwrap();
        Self { directory, nodes: Vec::new() }
    }

    fn file(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Starts a node that joins the first one.
    fn add(&mut self, name: &str, options: &str) -> &Process {
        let seed = self.nodes.first().map(|first| format!(" join={}", first.name)).unwrap_or_default();
        let cookie = self.file("cookie");
        let options =
            format!("name={name}{seed} {options}").replace(' ', "\n") + &format!("\ncookie={}", cookie.display());
        self.nodes.push(Process::start("child", OPTIONS, options));
        self.nodes.last().unwrap()
    }

    /// Returns a command of the tool, which connects to the first node.
    fn command(&self, arguments: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_distribute"));
        let contact = self.nodes.first().map_or("a@127.0.0.1:1", |first| first.name.as_str());
        command.current_dir(&self.directory).env("DISTRIBUTE_NODE", contact);
        if !arguments.contains("--ca ") {
            command.env("DISTRIBUTE_COOKIE_FILE", "cookie");
        }
        command.args(arguments.split_whitespace()).stdin(Stdio::null());
        command
    }

    /// Runs the tool, and returns its exit status with its standard output and error.
    fn run(&self, arguments: &str) -> (i32, String, String) {
        let output = self.command(arguments).output().unwrap();
        let [out, error] = [output.stdout, output.stderr].map(|text| String::from_utf8(text).unwrap());
        assert!(!error.contains("panicked"), "{arguments}: {error}");
        (output.status.code().expect("it exits"), out, error)
    }

    /// Runs the tool with `--json`, and returns the list that it prints.
    fn json(&self, arguments: &str) -> Vec<Value> {
        let (_, out, error) = self.run(&format!("--json {arguments}"));
        serde_json::from_str(&out).unwrap_or_else(|_| panic!("{arguments}: {out}\n{error}"))
    }

    /// Repeats a command until the condition holds.
    fn until(&self, arguments: &str, what: impl Fn(&[Value]) -> bool) {
        let deadline = Instant::now() + PATIENCE;
        while !what(&self.json(arguments)) {
            assert!(Instant::now() < deadline, "{arguments}: {:#?}", self.json(arguments));
        }
    }

    /// Repeats `top --once` until it shows a text. It waits only briefly for each node.
    fn wait_for_top(&self, text: &str) {
        let deadline = Instant::now() + PATIENCE;
        while let (_, out, error) = self.run("top --once --interval 0.1")
            && !out.contains(text)
        {
            assert!(Instant::now() < deadline, "{out}{error}");
        }
    }

    fn wait_for_alive(&self, count: usize) {
        self.until("members", |members| members.iter().filter(|member| member["state"] == "Alive").count() == count);
    }
}

fn texts<'a>(items: &'a [Value], key: &str) -> Vec<&'a str> {
    items.iter().map(|item| item[key].as_str().unwrap()).collect()
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs all of 127.0.0.0/8")]
fn doctor_names_a_pair_that_needs_a_relay() {
    let mut cluster = Cluster::new();
    let firewall = Firewall::new();
    let hosts = [1, 2, 3].map(|host| IpAddr::from([127, 0, 4, host]));
    firewall.separate([hosts[1], hosts[2]]);
    for (name, host) in ["a", "b", "c"].into_iter().zip(hosts) {
        let (outside, inside) = firewall.forward_port(host);
        cluster.add(&format!("{name}@{outside}"), &format!("bind={inside}"));
    }
    cluster.wait_for_alive(3);
    cluster
        .until("sessions b", |sessions| sessions.iter().any(|session| session["relay_reason"] == "direct dials fail"));
    let pair = format!("{} -> {}", cluster.nodes[1].name, cluster.nodes[2].name);
    assert_finds(&cluster.json("doctor"), "unreachable-pair", &pair, "The relay is slower");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs all of 127.0.0.0/8, and `script` of util-linux")]
fn commands_show_and_change_five_processes() {
    let mut cluster = Cluster::new();
    let (firewall, host) = (Firewall::new(), |at: u8| IpAddr::from([127, 0, 2, 1 + at]));
    for (at, name) in (0..).zip(["a", "b", "c", "d", "e"]) {
        let (outside, inside) = firewall.forward_port(host(at));
        cluster.add(&format!("{name}@{outside}"), &format!("bind={inside} managed"));
    }
    cluster.wait_for_alive(5);
    let names: Vec<String> = cluster.nodes.iter().map(|node| node.name.to_string()).collect();
    let members = cluster.json("members");
    assert_eq!(members.iter().map(|member| member["id"]["name"].as_str().unwrap()).collect::<Vec<_>>(), names);

    cluster.until("names", |names| names.len() == 5);
    assert_eq!(texts(&cluster.json("names owner/c"), "name"), ["owner/c"]);
    cluster.until("groups", |groups| groups.len() == 5);
    let elections = cluster.json("elections");
    assert_eq!((texts(&elections, "name"), texts(&elections, "leader")), (vec!["cron"], vec![&*names[0]]));
    let sessions = cluster.json("sessions b");
    assert!(sessions.iter().any(|session| session["peer"]["name"] == names[0]), "{sessions:?}");
    assert_eq!(texts(&cluster.json("mailboxes b c"), "actor"), ["cluster::Worker"; 2]);
    assert_eq!(cluster.json("stats --filter uptime a b").len(), 2);
    let pings = cluster.json("ping");
    assert_eq!(texts(&pings, "node"), names);
    assert!(pings.iter().all(|ping| ping["rtt"].as_f64().unwrap() > 0.0), "{pings:?}");
    let (status, out, _) = cluster.run("events a");
    assert!(status == 0 && out.contains("session started"), "{out}");
    let (status, out, _) = cluster.run("members");
    assert!(status == 0 && out.starts_with("NODE ") && out.lines().count() == 6, "{out}");
    let (status, out, error) = cluster.run("doctor");
    assert_eq!((status, &*error), (0, ""), "{out}");

    assert_eq!(texts(&cluster.json("doctor b c"), "cause"), ["direct"; 2]);

    // The process that is killed next is the contact of the commands that keep running.
    let mut follow = Terminal::run(&cluster.command(&format!("events --follow a -n {}", names[4])), 200, 60);
    follow.wait_for(&["session started"]);
    let mut tops = [(80, 24), (200, 60)]
        .map(|(width, height)| Terminal::run(&cluster.command(&format!("top -n {}", names[4])), width, height));
    for top in &mut tops {
        top.wait_for(&[
            "5 alive 0 messages/s, 0 calls/s",
            "UNREAD BLK ERR",
            "sessions (4)",
            "owner/a",
            "Worker",
            "events of e@",
        ]);
        names.iter().for_each(|name| top.wait_for(&[&format!("{name} alive")]));
        top.press("c");
        top.wait_for(&[&format!("3 {} 4 ● ● ● ●", names[2])]);
        top.press("c\x1b[B");
        top.wait_for(&["owner/b"]);
        top.press("/c@\rsp");
        top.wait_for(&["owner/c", "sort: name", "filter: c@", "PAUSED"]);
        top.press("p\x7f\x7f");
    }
    tops[1].wait_for(&["TRAFFIC"]);

    // One process is killed.
    cluster.nodes[4].kill();
    follow.wait_for(&[&format!("member declared dead {}", names[4])]);
    follow.quit("\x03");
    for mut top in tops {
        top.wait_for(&["4 alive, 1 dead", &format!("{} dead", names[4]), "events of a@"]);
        top.quit("q");
    }
    cluster.until("members", |members| members[4]["state"] == "Dead");
    cluster.until("names", |names| texts(names, "name") == ["owner/a", "owner/b", "owner/c", "owner/d"]);
    let (status, out, _) = cluster.run("events --warnings a");
    assert!(status == 0 && out.contains("member declared dead") && !out.contains("session started"), "{out}");

    // One process is cut off from the others, but not from the tool.
    firewall.isolate(host(3));
    cluster.until("members", |members| texts(members, "state") == ["Alive", "Alive", "Alive", "Dead", "Dead"]);
    cluster.until("groups", |groups| groups.len() == 3);
    let findings = cluster.json("doctor a d");
    assert_finds(&findings, "connected-but-dead", &names[3], "firewall");
    assert_finds(&findings, "unreachable-pair", &format!("{} -> {}", names[0], names[3]), "Allow UDP");
    assert_finds(&findings, "unreachable-pair", &format!("{} -> {}", names[3], names[0]), "Allow UDP");
    let (status, _, error) = cluster.run("force-leave d");
    assert!(status == 1 && error.contains("responds to this host"), "{error}");
    assert_eq!(cluster.run("cookie new new").0, 0);
    let (status, _, error) = cluster.run("trust new");
    assert!(status == 1 && error.contains(&format!("would be excluded: {}, {}", names[3], names[4])), "{error}");

    let (status, out, error) = cluster.run("trust new --ignore-dead");
    assert!(status == 0 && out.contains("reject the old cookie: 3 of 3 members"), "{out}{error}");
    assert_eq!(cluster.run("drain c -c new").0, 0);
    cluster.until("names -c new", |names| texts(names, "name") == ["owner/a", "owner/b"]);
}

#[track_caller]
fn assert_finds(findings: &[Value], cause: &str, subject: &str, advice: &str) {
    let found = findings.iter().find(|finding| finding["cause"] == cause && finding["subject"] == subject);
    let has_advice = found.is_some_and(|finding| finding["advice"].as_str().unwrap().contains(advice));
    assert!(has_advice, "{cause} of {subject}: {findings:#?}");
}

#[test]
fn wrong_input_has_a_clear_message_and_exit_status() {
    let mut cluster = Cluster::new();
    let (status, _, error) = cluster.run("members --timeout 1");
    assert!(status == 3 && error.starts_with("error: cannot connect to a@127.0.0.1:1"), "{error}");
    cluster.add("a@127.0.0.1:0", "");
    cluster.add("newer@127.0.0.1:0", "newer");
    assert_eq!(cluster.run("mailboxes newer").0, 0, "additional fields are ignored");
    assert_eq!(cluster.run("cookie new other").0, 0);
    let failures = [
        ("members --cookie-file other", 3, "different cookies"),
        ("sessions newer", 1, "update this tool"),
        ("events newer", 1, "update this tool"),
        ("doctor nobody", 4, "knows no member nobody"),
        ("doctor --timeout 1e19", 2, "up to 86400"),
        ("drain a --wait 18446744073709551615", 2, "invalid value"),
        ("members --ca ca.pem", 2, "needs all of"),
        ("cookie new other", 2, "other exists"),
        ("top", 2, "not a terminal"),
        ("sessions nobody", 4, "knows no member nobody"),
        ("members --cookie-file /nonexistent", 2, "cannot read /nonexistent"),
        ("members --cluster other", 3, "different cookies"),
        ("drain a", 1, "`Config::management` is false"),
        ("members --timeout 0", 2, "expected a number of seconds above 0"),
    ];
    for (arguments, expected, message) in failures {
        let (status, _, error) = cluster.run(arguments);
        assert!(status == expected && error.contains(message), "{arguments}: {status}, {error}");
    }

    // The reader closes the pipe before the tool writes.
    for arguments in ["members", "--json stats", "events --follow a", "completions zsh"] {
        let (_, closed) = std::io::pipe().unwrap();
        let output = cluster.command(arguments).stdout(closed).output().unwrap();
        assert_eq!((output.status.code(), String::from_utf8(output.stderr).unwrap()), (Some(0), String::new()));
    }

    let (status, script, _) = cluster.run("completions bash");
    assert!(status == 0 && script.contains("distribute"), "{script}");
}

#[test]
#[cfg_attr(not(unix), ignore = "needs SIGSTOP")]
fn frozen_node_has_a_clear_message_and_exit_status() {
    let mut cluster = Cluster::new();
    cluster.add("a@127.0.0.1:0", "");
    cluster.add("frozen@127.0.0.1:0", "").stop();
    let (status, out, _) = cluster.run("ping frozen --timeout 2");
    assert!(status == 1 && out.contains("the process is stopped or frozen"), "{out}");
    let (status, _, error) = cluster.run(&format!("members --timeout 1 -n {}", cluster.nodes[1].name));
    assert!(status == 3 && error.contains("the process is stopped or frozen"), "{error}");
    let (status, _, error) = cluster.run("stats frozen --timeout 2");
    assert!(status == 1 && error.contains("stopped, frozen or overloaded"), "{error}");
}

#[test]
fn timeout_above_the_default_applies_to_connecting() {
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let cluster = Cluster::new();
    let (status, _, error) = cluster.run(&format!("members --timeout 6 -n a@{}", silent.local_addr().unwrap()));
    assert!(status == 3 && error.contains("no response within 6s"), "{error}");
}

#[test]
#[cfg_attr(not(unix), ignore = "needs SIGSTOP")]
fn doctor_names_the_causes_of_faults() {
    let mut cluster = Cluster::new();
    cluster.add("a@127.0.0.1:0", "");
    // Each node is named after its fault.
    let not_running = reserve_name("not-running");
    let faults = [
        (not_running.as_str(), "", "Start the process"),
        ("no-response@127.0.0.1:0", "", "frozen"),
        ("no-inspection@127.0.0.1:0", "uninspected", "`Config::inspection`"),
        ("limit-reached@127.0.0.1:0", "one-election", "raise the setting"),
        ("newer-version@127.0.0.1:0", "newer", "Install the tool"),
        ("clock-difference@127.0.0.1:0", "ahead", "NTP"),
        ("name-not-dialable@unknown.invalid:0", "", "IP address or DNS name"),
    ];
    for (name, options, _) in faults {
        cluster.add(name, options);
    }
    cluster.wait_for_alive(8);
    cluster.nodes[1].kill();
    cluster.nodes[2].stop();
    let findings = cluster.json("doctor --timeout 3");
    for (node, (.., advice)) in cluster.nodes[1..].iter().zip(faults) {
        assert_finds(&findings, node.name.local(), node.name.as_str(), advice);
    }
    assert_finds(&findings, "different-versions", "cluster", "update");
    let (status, out, _) = cluster.run("doctor limit-reached");
    assert!(status == 1 && out.starts_with("problem: limit-reached\n") && out.contains("max_elections"), "{out}");

    let other = format!("other@127.0.0.1:{}", cluster.nodes[0].name.port());
    assert_finds(&cluster.json(&format!("doctor -n {other}")), "wrong-node-name", &other, "host and port");
    assert_eq!(texts(&cluster.json("doctor --cluster other"), "cause"), ["wrong-cluster-name"]);
    let (status, _, _) = cluster.run("cookie new new");
    assert_eq!(status, 0);
    let wrong = cluster.json("doctor --cookie-file new");
    assert_eq!(texts(&wrong, "cause"), ["wrong-cookie"]);
    let (_, fingerprint, _) = cluster.run("cookie show-fingerprint -c new");
    assert!(wrong[0]["advice"].as_str().unwrap().contains(fingerprint.trim()), "{wrong:?}");
}

#[test]
fn trust_replaces_the_cookie_only_if_all_members_follow() {
    let mut cluster = Cluster::new();
    for name in ["a", "b", "c"] {
        cluster.add(&format!("{name}@127.0.0.1:0"), "managed");
    }
    cluster.add("d@127.0.0.1:0", "");
    cluster.wait_for_alive(4);
    assert_eq!(cluster.run("cookie new new").0, 0);

    let (status, out, error) = cluster.run("trust new");
    assert!(status == 1 && out.contains("accept the new cookie: 3 of 4 members"), "{out}{error}");
    assert!(out.contains("all members still use the old cookie"), "{out}");
    cluster.wait_for_alive(4);

    // The node that cannot follow leaves.
    drop(cluster.nodes[3].child.stdin.take());
    cluster.wait_for_alive(3);
    let (status, out, error) = cluster.run("trust new");
    assert_eq!(status, 0, "{out}{error}");
    assert!(out.contains("reject the old cookie: 3 of 3 members"), "{out}");
    assert_eq!(cluster.run("members").0, 3, "the old cookie is rejected");
    let (status, out, _) = cluster.run("members -c new");
    assert!(status == 0 && out.matches(" alive ").count() == 3, "{out}");
    let (status, out, error) = cluster.run("trust new");
    assert_eq!(status, 0, "the command can be repeated: {out}{error}");
}

#[test]
fn drained_node_releases_its_names() {
    let mut cluster = Cluster::new();
    cluster.add("a@127.0.0.1:0", "");
    cluster.add("b@127.0.0.1:0", "managed");
    cluster.until("names", |names| names.len() == 2);
    let (status, out, error) = cluster.run("drain b");
    assert!(status == 0 && out.contains("is drained and can be stopped"), "{out}{error}");
    cluster.until("names", |names| texts(names, "name") == ["owner/a"]);
    let (status, _, error) = cluster.run("stats b");
    assert!(status == 1 && error.contains("is draining or shutting down"), "{error}");
}

#[test]
fn outbound_only_members_are_reached_through_the_contact() {
    let mut cluster = Cluster::new();
    cluster.add("a@127.0.0.1:0", "managed");
    cluster.add("home@home.invalid:0", "managed outbound-only");
    cluster.wait_for_alive(2);
    assert_eq!(texts(&cluster.json("mailboxes home"), "actor"), ["cluster::Worker"]);
    let ping = &cluster.json("ping home")[0];
    assert!(ping["rtt"].is_number() && ping["from"] == cluster.nodes[0].name.as_str(), "{ping}");
    assert_eq!(texts(&cluster.json("doctor a home"), "cause"), ["direct"; 2]);
    let (_, out, _) = cluster.run("top --once --interval 0.1");
    assert!(out.starts_with("2 alive "), "{out}");

    assert_eq!(cluster.run("cookie new new").0, 0);
    let (status, out, error) = cluster.run("--json trust new");
    assert_eq!(status, 0, "{out}{error}");
    let lines: Vec<Value> = out.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(lines[2..], [json!({ "step": "Forget", "followed": 2, "members": 2 }), json!({ "done": true })]);
    assert_eq!(cluster.run("drain home -c new").0, 0);
    cluster.until("names -c new", |names| texts(names, "name") == ["owner/a"]);
}

fn certificate_file(name: &str) -> String {
    format!("{}.pem", NodeName::parse(name).unwrap().local())
}

/// Writes `ca.pem`, a certificate for each node, and their common `key`.
fn issue_certificates(cluster: &Cluster, names: &[String]) {
    let write = |file: &str, label: &str, der: &[u8]| {
        let text = format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", data_encoding::BASE64.encode(der));
        std::fs::write(cluster.file(file), text).unwrap();
        #[cfg(unix)]
        std::fs::set_permissions(cluster.file(file), std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
    };
    let (authority_key, key) = (KeyPair::generate().unwrap(), KeyPair::generate().unwrap());
    let mut authority = CertificateParams::default();
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    authority.distinguished_name.push(DnType::CommonName, "authority");
    write("ca.pem", "CERTIFICATE", authority.self_signed(&authority_key).unwrap().der());
    write("key", "PRIVATE KEY", &key.serialize_der());
    let issuer = Issuer::new(authority, authority_key);
    for name in names {
        let mut node = CertificateParams::new([NodeName::parse(name).unwrap().host().to_owned()]).unwrap();
        node.subject_alt_names.push(SanType::URI(format!("distribute://default/{name}").try_into().unwrap()));
        write(&certificate_file(name), "CERTIFICATE", node.signed_by(&key, &issuer).unwrap().der());
    }
}

#[test]
fn tool_connects_with_certificates_of_a_pki() {
    let addresses = [(); 2].map(|()| reserve_address([127, 0, 0, 1]));
    let names = [format!("a@{}", addresses[0]), format!("b@localhost:{}", addresses[1].port()), TOOL.to_owned()];
    let allow_list = names.join(",");
    for (mode, options, wrong_options) in [
        ("uri", "", "-c cookie"),
        ("cookie", "--cert-names host -c cookie", ""),
        (&allow_list, "--cert-names host", "-c cookie"),
    ] {
        let mut cluster = Cluster::new();
        issue_certificates(&cluster, &names);
        for (name, address) in names.iter().zip(addresses) {
            cluster.add(name, &format!("bind={address} pki={mode}"));
        }
        let pki = format!("--ca ca.pem --cert admin.pem --key key --name {TOOL}");
        for command in ["ping b", "doctor", &format!("ping -n {}", addresses[0])] {
            let (status, out, error) = cluster.run(&format!("{command} {pki} {options}"));
            assert_eq!(status, 0, "{mode}: {out}{error}");
        }
        let findings = cluster.json(&format!("doctor {pki} {wrong_options}"));
        assert_finds(&findings, "wrong-credentials", &names[0], "--cookie-file");
        let (status, _, error) = cluster.run("members");
        assert!(status == 3 && error.contains("a cluster with a PKI needs --ca"), "{mode}: {error}");
        let (status, _, error) = cluster.run(&format!("members -n {} {pki} {wrong_options}", addresses[0]));
        assert!(status == 3 && error.contains("authentication failed"), "{mode}: {error}");
    }
}

/// `measure.sh` measures the time with 200 nodes.
#[test]
fn members_of_a_large_cluster_are_listed_in_order() {
    let mut cluster = Cluster::new();
    cluster.add("a@127.0.0.1:0", "others=29");
    let members = cluster.json("members --timeout 60");
    assert_eq!(members.len(), 30);
    assert!(members[29]["id"]["name"].as_str().unwrap().starts_with("n28@"), "{members:?}");
}
