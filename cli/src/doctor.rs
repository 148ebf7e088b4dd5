//! Search for faults: connections from this host to each member, reports of the members, and connections between them.

mod entities;
mod finding;
mod guests;
mod issues;
mod offline;
mod outsiders;
mod paths;
mod queues;
mod store;
mod unreachable;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use distribute::NodeName;
use distribute::inspect::{InspectionClient, LimitUsage, NodeInfo, PageRequest, SessionInfo};
use distribute::membership::{Member, MemberState};
use distribute::stats::RelayReason;
use tokio::time::{Instant, sleep};

use self::finding::Severity::{Note, Problem, Warning};
use self::finding::{Finding, summary};
use self::outsiders::Rejections;
use self::unreachable::{NOT_RUNNING, PORT_CLOSED, unreachable, unreachable_member};
use crate::access::Access;
use crate::cluster::{CONNECT_TIME, Cluster, Unanswered, each};
use crate::contact::Contact;
use crate::output::{Failure, Output, duration, some_of};

pub(crate) async fn run(access: &Access, nodes: &[String], output: &Output) -> Result<(), Failure> {
    let mut findings = BTreeSet::new();
    let cluster = connect(access, &mut findings).await?;
    let mut checked = 0;
    if let Some(cluster) = cluster {
        let examined = examine(&cluster, access, nodes, &mut findings).await;
        cluster.node.shutdown().await;
        checked = examined?;
    }

    let findings: Vec<_> = findings.into_iter().collect();
    if output.json {
        output.list(&findings, [], |_| [])?;
    } else {
        output.text(&summary(&findings, checked))?;
    }
    if findings.iter().any(|finding| finding.severity == Problem) { Err(Failure::Reported) } else { Ok(()) }
}

/// Tries all contacts, and adds their faults.
async fn connect(access: &Access, findings: &mut BTreeSet<Finding>) -> Result<Option<Cluster>, Failure> {
    if access.guest.is_some() {
        findings.extend(guests::omitted());
        return Cluster::connect(access).await.map(Some);
    }
    let node = access.start_node(&access.cluster).await?;
    let mut cluster: Option<Cluster> = None;
    let mut faults = BTreeSet::new();
    for contact in access.contacts()? {
        match (access.connect(&node, contact).await, &cluster) {
            (Ok(_), Some(first)) if !first.is_contact_draining().await => {}
            (Ok(name), _) => cluster = Some(Cluster::new(node.clone(), name, access.timeout)),
            (Err(error), _) => drop(faults.insert(unreachable(access, contact, &error).await)),
        }
        // The settings of a node may have addresses that work only from other hosts.
        if access.has_derived_contacts
            && let Some(found) = &cluster
            && !found.is_contact_draining().await
        {
            return Ok(cluster);
        }
    }
    findings.append(&mut faults);
    Ok(cluster)
}

/// Answers of one member.
struct Report {
    info: NodeInfo,
    sessions: Vec<SessionInfo>,
    metrics: BTreeMap<String, f64>,
    rejections: Rejections,
    /// Smallest possible difference between the clock of the member and that of this host, in seconds.
    clock: f64,
}

/// Examines the given members or all, and returns their number.
async fn examine(
    cluster: &Cluster,
    access: &Access,
    nodes: &[String],
    findings: &mut BTreeSet<Finding>,
) -> Result<usize, Failure> {
    let selected = cluster.find(nodes).await?;
    let all = cluster.members().await?;
    let mut members = all.clone();
    members.retain(|member| {
        if selected.is_empty() { member.state != MemberState::Left } else { selected.contains(member.id.name()) }
    });

    let answers = each(members.iter().map(|member| member.id.name().clone()), async |name| {
        if cluster.forwarder(name).is_none()
            && let Err(error) = cluster.node.connect(name).timeout(cluster.timeout).await
        {
            let is_dead = members.iter().any(|member| member.id.name() == name && member.state == MemberState::Dead);
            return (false, Err(unreachable_member(cluster, access, name, is_dead, &error).await));
        }
        let report = report(cluster, name).await;
        let is_reachable = !matches!(report, Err(Unanswered::NotForwarded(..) | Unanswered::Failed(_)));
        (is_reachable, report.map_err(|error| unanswered(name, &error)))
    });
    let mut reachable = Vec::new();
    let mut reports = BTreeMap::new();
    for (name, (is_reachable, report)) in answers.await {
        if is_reachable {
            reachable.push(name.clone());
        }
        match report {
            Ok(report) => drop(reports.insert(name, report)),
            Err(finding) => {
                if finding.cause == PORT_CLOSED {
                    // The member may also be one of the given contacts.
                    let is_same = |subject: &str| Contact::parse(subject).is_ok_and(|contact| contact.denotes(&name));
                    findings.retain(|known| known.cause != NOT_RUNNING || !is_same(&known.subject));
                }
                findings.insert(finding);
            }
        }
    }
    findings.extend(members.iter().filter_map(|member| state(member, reachable.contains(member.id.name()))));
    findings.extend(reports.iter().flat_map(|(name, report)| condition(name, report)));
    // A member that the user has selected is expected to respond.
    let offline = if selected.is_empty() { offline::find(&members, &reachable) } else { Vec::new() };
    offline::excuse(findings, &offline);
    findings.extend(differences(&reports));
    let inspected: Vec<_> = reports.keys().collect();
    findings.extend(guests::findings(cluster, &inspected).await);
    findings.extend(entities::findings(cluster, &selected).await);
    if selected.is_empty() {
        findings.extend(queues::findings(cluster).await);
    }
    // A tunnel leads only to members.
    if selected.is_empty() && !access.has_tunnel() && !cluster.is_guest() {
        let connected = reports.values().flat_map(|report| &report.sessions).filter_map(|session| session.address);
        let rejections = reports.values().map(|report| &report.rejections);
        let (former, rejected) = tokio::join!(
            outsiders::former_members(cluster, access, &all),
            outsiders::rejected_nodes(cluster, access, rejections, connected)
        );
        findings.extend(former);
        for finding in rejected {
            // The name of a node says more than its address.
            let place = format!("@{}", finding.subject);
            if !findings.iter().any(|known| known.cause == finding.cause && known.subject.ends_with(&place)) {
                findings.insert(finding);
            }
        }
    }

    let pairs = each(reports.keys().cloned(), async |from| check_pairs(cluster, from, &reachable).await).await;
    let pairs = pairs.into_iter().flat_map(|(_, findings)| findings);
    findings.extend(pairs.filter(|finding| finding.cause != DIRECT || !selected.is_empty()));
    issues::add(findings, reports.values().map(|report| &report.info), &offline);
    if selected.is_empty() {
        store::add(findings, cluster, reports.into_keys().collect()).await;
    }
    Ok(members.len())
}

/// Asks a member about itself.
async fn report(cluster: &Cluster, name: &NodeName) -> Result<Report, Unanswered> {
    let sessions = cluster.list(name, InspectionClient::SESSIONS, PageRequest::default()).await?;
    let metrics = cluster.ask(name, InspectionClient::METRICS, ()).await?;
    let events = match metrics.get(REJECTED) {
        Some(count) if *count > 0.0 => cluster.ask(name, InspectionClient::EVENTS, PageRequest::default()).await?.items,
        _ => Vec::new(),
    };
    let asked = SystemTime::now();
    let info = cluster.ask(name, InspectionClient::NODE, ()).await?;
    let clock = clock_difference(asked, info.time, SystemTime::now());
    Ok(Report { rejections: Rejections::new(&events, info.time), clock, info, sessions, metrics })
}

/// Returns the seconds by which the time of a member lies outside of the query. A slow answer is no wrong clock.
fn clock_difference(asked: SystemTime, time: SystemTime, answered: SystemTime) -> f64 {
    let after = |one: SystemTime, other| one.duration_since(other).unwrap_or_default().as_secs_f64();
    after(time, answered) - after(asked, time)
}

/// Explains why a member sent no report.
fn unanswered(name: &NodeName, error: &Unanswered) -> Finding {
    let (severity, cause, advice) = match error {
        Unanswered::Off => (Warning, "no-inspection", "Turn on `Config::inspection`, or read the logs of the member."),
        Unanswered::Incompatible => (Warning, "newer-version", "Install the tool in the version of this member."),
        Unanswered::Draining => (Note, "shutting-down", "Stop its process, or wait until it has restarted."),
        _ => (Problem, "no-response", "Check that its process runs and has CPU time, and read its logs."),
    };
    Finding::new(severity, cause, name, format!("it {error}"), advice)
}

/// Maximum number of other members that a member pings, so that the work grows linearly with the cluster.
const PINGED: usize = 16;

/// Cause of the note about a direct connection.
const DIRECT: &str = "direct";

/// Lets a member ping the members that follow it in the list. Returns the failures, and the routes of its connections.
async fn check_pairs(cluster: &Cluster, from: &NodeName, members: &[NodeName]) -> Vec<Finding> {
    let start = members.iter().position(|member| member == from).unwrap_or_default();
    let others = members.iter().cycle().skip(start + 1).take(members.len().saturating_sub(1).min(PINGED));
    let pings = each(others.cloned(), async |to| {
        let ping = async || {
            let answer =
                cluster.ask_within(cluster.timeout + CONNECT_TIME, from, InspectionClient::PING, to.to_string());
            answer.await.unwrap_or_else(|error| Err(format!("{from} {error}")))
        };
        // A single ping also fails if its connection closes at that moment.
        if let Ok(rtt) = ping().await { Ok(rtt) } else { ping().await }
    });
    let failures: BTreeMap<_, _> = pings.await.into_iter().filter_map(|(to, ping)| Some((to, ping.err()?))).collect();

    // The pings have opened connections, which begin as relayed ones between nodes behind NATs.
    let deadline = Instant::now() + cluster.timeout;
    let mut sessions = loop {
        match cluster.list(from, InspectionClient::SESSIONS, PageRequest::default()).await {
            Ok(sessions) if sessions.iter().any(|session| session.punching) && Instant::now() < deadline => {
                sleep(cluster.timeout / 10).await;
            }
            Ok(sessions) => break sessions,
            Err(error) => return vec![unanswered(from, &error)],
        }
    };
    sessions.retain(|session| members.contains(session.peer.name()) && !failures.contains_key(session.peer.name()));
    let failures = failures.iter().map(|(to, error)| {
        let advice = "Both members respond to this tool. Allow UDP from the first host to the port of the second one, in \
                      firewalls, security groups and routes. If a node is behind a NAT, start it with \
                      `NodeBuilder::outbound_only`.";
        Finding::new(Problem, "unreachable-pair", format!("{from} -> {to}"), format!("ping failed: {error}"), advice)
    });
    failures.chain(sessions.iter().filter_map(|session| route(cluster, from, session))).collect()
}

/// Describes how a member is connected to a peer. Returns `None` without a connection.
fn route(cluster: &Cluster, from: &NodeName, session: &SessionInfo) -> Option<Finding> {
    let pair = format!("{from} -> {}", session.peer.name());
    let rtt = duration(session.rtt?);
    let Some(reason) = &session.relay_reason else {
        let text = format!("connected directly to {}, round trip {rtt}", session.address?);
        return Some(Finding::new(Note, DIRECT, pair, text, ""));
    };
    let relay = session.relay.as_ref().map_or("a relay that has just failed", NodeName::as_str);
    if session.is_tunnelled() {
        let text = format!("connected through a tunnel to {relay}, round trip {rtt}");
        return Some(Finding::new(
            Note,
            "tunnelled",
            pair,
            text,
            "A tunnel works, but is slower. Allow outgoing UDP to avoid it.",
        ));
    }
    let text = format!("connected through {relay}, round trip {rtt}; not directly: {reason}");
    if *reason == RelayReason::DialFailed.to_string() && !cluster.is_outbound_only(session.peer.name()) {
        // Servers on a LAN may be meant to have no port for laptops elsewhere.
        let severity = if cluster.is_outbound_only(from) { Warning } else { Problem };
        let advice = "The relay is slower, and may fail too. Allow UDP from the first host to the port of the second one, in \
                      firewalls, security groups and routes.";
        return Some(Finding::new(severity, "unreachable-pair", pair, text, advice));
    }
    let advice = "A relayed connection works, but is slower and loads the relay. If it stays relayed, forward a UDP port to \
                  one of the nodes, use the public address in its name, and do not make it outbound-only.";
    Some(Finding::new(Note, "relayed", pair, text, advice))
}

/// Judges the state of a member in the view of the contact.
fn state(member: &Member, is_reachable: bool) -> Option<Finding> {
    let name = member.id.name();
    match member.state {
        MemberState::Dead if is_reachable => Some(Finding::new(
            Problem,
            "connected-but-dead",
            name,
            "the members consider it dead, but it responds to this host",
            "If this persists, it does not respond to the probes of other members: look for a firewall between them, or \
             a lack of CPU time.",
        )),
        MemberState::Suspect => Some(Finding::new(
            Warning,
            "suspected",
            name,
            "it does not respond to probes",
            "It is declared dead within a minute, unless it responds. Usual causes are a frozen process, a lack of CPU \
             time, and lost packets.",
        )),
        _ => None,
    }
}

const DUPLICATES: &str = "distribute_duplicate_nodes_rejected_total";
const REJECTED: &str = "distribute_connections_rejected_total";

/// Counters that only faults increase, with their causes.
const SIGNS: [(&str, &str, &str, &str); 3] = [
    (
        DUPLICATES,
        "duplicate-name",
        "another process tried to use the name of a live node",
        "Give each process its own name. The events of this member show the name.",
    ),
    (
        "distribute_messages_undecodable_total",
        "undecodable-messages",
        "its mailboxes could not decode messages",
        "Nodes have different versions of a message type: see the versions in `Message`.",
    ),
    (
        REJECTED,
        "connections-rejected",
        "it rejected connections of unauthenticated or slow peers",
        "`distribute events --warnings` shows their addresses and the reasons.",
    ),
];

/// Returns the faults in the report of a member.
fn condition(name: &NodeName, report: &Report) -> Vec<Finding> {
    let Report { info, sessions, metrics, .. } = report;
    let mut findings = Vec::new();
    let mut add = |severity, cause, text: String, advice: &str| {
        findings.push(Finding::new(severity, cause, name, text, advice));
    };
    if !info.ready && metrics.get(DUPLICATES).is_some_and(|count| *count > 0.0) {
        let advice =
            "Give each process its own name. Replicas can share one without a host, as in DISTRIBUTE_NODE_NAME=shop.";
        add(Problem, "duplicate-name", "it is not ready, and another process has its name".to_owned(), advice);
    } else if !info.ready {
        let text = "it is not ready: it waits for the names and groups of the cluster".to_owned();
        let advice = "Check its seeds. A new cluster waits for all of them, or for the number of nodes in \
                      DISTRIBUTE_BOOTSTRAP_EXPECT or `NodeBuilder::bootstrap_expect`.";
        add(Problem, "not-ready", text, advice);
    }
    for limit in &info.limits {
        let LimitUsage { setting, used, max, exceeded, .. } = limit;
        let advice = "Find the cause of the load, or raise the setting in `Config`.";
        if *used as f64 > *max as f64 * 0.9 {
            add(Problem, "limit-reached", format!("it uses {used} of {max} of `{setting}`"), advice);
        } else if *exceeded > 0 {
            // The counter never falls, so the overload may have ended long ago.
            let text = format!("it has exceeded `{setting}` = {max} ({exceeded} times since its start)");
            add(Warning, "limit-reached", text, advice);
        }
    }
    for session in sessions {
        let peer = session.peer.name();
        if let Some(mtu) = session.mtu.filter(|mtu| *mtu < MTU_MIN && session.packets_sent >= 100) {
            let text = format!("packets to {peer} have at most {mtu} bytes");
            add(Warning, "small-mtu", text, "Look for a tunnel or VPN with a small MTU, or for blocked large packets.");
        }
        let loss = session.packets_lost as f64 / session.packets_sent.max(1) as f64;
        if session.packets_sent >= 200 && loss > 0.05 {
            let text = format!("{:.0} % of the packets to {peer} are lost", loss * 100.0);
            let advice = "The figure includes past outages of this connection. If it does not fall, check the network, and \
                          `net.core.rmem_max` on the host of the peer.";
            add(Warning, "packet-loss", text, advice);
        }
        if session.blocked > 0 {
            let text = format!("{} operations wait until they can send to {peer}", session.blocked);
            add(Warning, "blocked", text, "A mailbox of the peer is not read, or the path is too slow.");
        }
    }
    for (metric, cause, text, advice) in SIGNS {
        if let Some(count) = metrics.get(metric).filter(|count| **count > 0.0) {
            let reasons = if metric == REJECTED { report.rejections.reasons() } else { String::new() };
            add(Warning, cause, format!("{text} ({count} times since its start){reasons}"), advice);
        }
    }
    findings
}

/// UDP payload that fits every usual path: an MTU of 1300 minus the headers.
const MTU_MIN: u16 = 1252;

/// Difference between clocks from which conflicts of names may be resolved wrongly.
const CLOCK_DIFFERENCE_MAX: f64 = 1.0;

/// Compares the clocks and versions of the members.
fn differences(reports: &BTreeMap<NodeName, Report>) -> Vec<Finding> {
    let mut clocks: Vec<_> = reports.values().map(|report| report.clock).chain([0.0]).collect();
    clocks.sort_by(f64::total_cmp);
    let median = clocks[clocks.len() / 2];
    let mut findings = Vec::new();
    let here = ("this host".to_owned(), 0.0);
    let clocks = reports.iter().map(|(name, report)| (name.to_string(), report.clock)).chain([here]);
    for (name, clock) in clocks {
        let difference = clock - median;
        if difference.abs() > CLOCK_DIFFERENCE_MAX {
            let direction = if difference > 0.0 { "ahead" } else { "behind" };
            let text = format!("its clock is {} {direction}", duration(Duration::from_secs_f64(difference.abs())));
            let advice = "Synchronize the clocks of all hosts with NTP. They decide which owner keeps a name after a \
                          partition.";
            findings.push(Finding::new(Problem, "clock-difference", name, text, advice));
        }
    }
    let mut versions: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (name, report) in reports {
        versions.entry(&report.info.version).or_default().push(name.as_str());
    }
    if versions.len() > 1 {
        let text = versions.iter().map(|(version, nodes)| format!("{version} on {}", some_of(nodes)));
        let text = format!("the members have different versions: {}", text.collect::<Vec<_>>().join("; "));
        let advice = "This is normal during an update. Finish it soon.";
        findings.push(Finding::new(Note, "different-versions", "cluster", text, advice));
    }
    findings
}

#[cfg(test)]
mod tests {
    use distribute::sim::{Conditions, Nat, Network};
    use distribute::{Cookie, Node};
    use serde_json::json;

    use super::*;

    /// Returns the report of a member with this clock and version.
    fn report(clock: f64, version: &str) -> Report {
        let info = json!({
            "id": { "name": "a@10.0.0.1:4370", "generation": 1 },
            "cluster": "default",
            "version": version,
            "time": SystemTime::now(),
            "uptime": Duration::from_secs(1),
            "ready": true,
            "issues": [],
            "limits": [],
        });
        let info = serde_json::from_value(info).unwrap();
        Report { info, sessions: Vec::new(), metrics: BTreeMap::new(), rejections: Rejections::default(), clock }
    }

    fn causes(findings: impl IntoIterator<Item = Finding>) -> Vec<(&'static str, String)> {
        findings.into_iter().map(|finding| (finding.cause, finding.subject)).collect()
    }

    #[test]
    fn clocks_are_compared_with_the_median() {
        let names = ["a", "b", "c"].map(|name| NodeName::parse(&format!("{name}@10.0.0.1")).unwrap());
        let differences = |clocks: [f64; 3]| {
            let reports = names.iter().cloned().zip(clocks.map(|clock| report(clock, "1.0.0"))).collect();
            causes(differences(&reports))
        };
        assert_eq!(differences([0.2, -0.3, 0.9]), []);
        assert_eq!(differences([0.2, -60.0, 0.1]), [("clock-difference", names[1].to_string())]);
        assert_eq!(differences([5.0, 5.1, 5.2]), [("clock-difference", "this host".to_owned())]);
    }

    #[test]
    fn slow_answer_is_no_clock_difference() {
        let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        assert_eq!([7, 10, 14, 16].map(|time| clock_difference(at(10), at(time), at(14))), [-3.0, 0.0, 0.0, 2.0]);
    }

    #[test]
    fn only_a_limit_that_is_reached_now_is_a_problem() {
        let findings = [(1, 0), (1, 5), (8, 0)].map(|(used, exceeded)| {
            let mut report = report(0.0, "1.0.0");
            let limits = json!([{ "setting": "max_handlers", "used": used, "max": 8, "exceeded": exceeded }]);
            report.info.limits = serde_json::from_value(limits).unwrap();
            condition(report.info.id.name(), &report).first().map(|finding| finding.severity)
        });
        assert_eq!(findings, [None, Some(Warning), Some(Problem)]);
    }

    #[test]
    fn different_versions_are_reported() {
        let names = ["a", "b"].map(|name| NodeName::parse(&format!("{name}@10.0.0.1")).unwrap());
        let reports = names.into_iter().zip([report(0.0, "1.0.0"), report(0.0, "1.1.0")]).collect();
        assert_eq!(causes(differences(&reports)), [("different-versions", "cluster".to_owned())]);
    }

    /// Large packets do not pass between two members. Then a firewall separates them, but not from this host.
    #[tokio::test(start_paused = true)]
    async fn members_that_cannot_reach_each_other_are_reported() {
        let (network, cookie) = (Network::new(1), Cookie::generate());
        let mut conditions = Conditions::default();
        conditions.mtu = 1220;
        network.set_conditions(conditions);
        let start = async |name: &str, host: u8, seed: Option<&NodeName>| {
            let builder = Node::member(name, cookie.clone()).network(&network.host([10, 0, 0, host]));
            match seed {
                Some(seed) => builder.join(seed).start().await.unwrap(),
                None => builder.start().await.unwrap(),
            }
        };
        let a = start("a@10.0.0.1", 1, None).await;
        let b = start("b@10.0.0.2", 2, Some(a.name())).await;
        b.ready().await.unwrap();
        let tool = Node::member("tool@10.0.0.3", cookie).hidden().network(&network.host([10, 0, 0, 3]));
        let tool = tool.start().await.unwrap();
        tool.connect(a.name()).await.unwrap();
        tool.connect(b.name()).await.unwrap();
        let (access, cluster) = (Access::default(), Cluster::new(tool, a.name().clone(), Duration::from_secs(5)));

        let mut findings = BTreeSet::new();
        assert_eq!(examine(&cluster, &access, &[], &mut findings).await.unwrap(), 2);
        assert_eq!(causes(findings), [], "too few packets to judge the path");
        for _ in 0..100 {
            a.ping(b.name()).await.unwrap();
        }
        let mut findings = BTreeSet::new();
        examine(&cluster, &access, &[], &mut findings).await.unwrap();
        assert_eq!(causes(findings), [&a, &b].map(|node| ("small-mtu", node.name().to_string())));

        network.cut([10, 0, 0, 1].into(), [10, 0, 0, 2].into());
        let mut findings = BTreeSet::new();
        examine(&cluster, &access, &[], &mut findings).await.unwrap();
        let pairs = causes(findings).into_iter().filter(|(cause, _)| *cause == "unreachable-pair");
        let pair = |from: &Node, to: &Node| format!("{} -> {}", from.name(), to.name());
        assert_eq!(pairs.map(|(_, pair)| pair).collect::<Vec<_>>(), [pair(&a, &b), pair(&b, &a)]);
    }

    #[tokio::test(start_paused = true)]
    async fn routes_between_members_behind_nats_are_explained() {
        let (internet, cookie) = (Network::new(1), Cookie::generate());
        let builder = |name: &str| Node::member(name, cookie.clone());
        let cloud = builder("cloud@203.0.113.1").network(&internet.host([203, 0, 113, 1])).start().await.unwrap();
        // A node needs two relays to recognize a hard NAT.
        let second = builder("cloud@203.0.113.2").network(&internet.host([203, 0, 113, 2])).join(cloud.name());
        let mut nodes = vec![second.start().await.unwrap()];
        for (n, name, nat) in [(3, "home", Nat::easy()), (4, "lab", Nat::easy()), (5, "office", Nat::hard())] {
            let host = internet.nat([203, 0, 113, n], nat).host([192, 168, 1, n]);
            let builder = builder(&format!("{name}@192.168.1.{n}")).network(&host).outbound_only();
            nodes.push(builder.join(cloud.name()).start().await.unwrap());
        }
        for node in &nodes {
            node.membership().wait_for_alive(5).await.unwrap();
        }
        let tool = builder("tool@203.0.113.9").network(&internet.host([203, 0, 113, 9])).hidden();
        let cluster = Cluster::new(tool.start().await.unwrap(), cloud.name().clone(), Duration::from_secs(5));
        let doctor = async |nodes: [&str; 2]| {
            let mut findings = BTreeSet::new();
            examine(&cluster, &Access::default(), &nodes.map(str::to_owned), &mut findings).await.unwrap();
            summary(&Vec::from_iter(findings), 2)
        };

        let text = doctor(["home", "lab"]).await;
        assert!(
            text.contains("home@192.168.1.3:4370 -> lab@192.168.1.4:4370: connected directly to 203.0.113.4"),
            "{text}"
        );
        let text = doctor(["home", "office"]).await;
        assert!(text.contains("home@192.168.1.3:4370 -> office@192.168.1.5:4370: connected through cloud@"), "{text}");
        assert!(text.contains("not directly: the NAT of this node uses another port for each destination"), "{text}");
        assert!(text.ends_with("problems: 0, warnings: 0\n"), "{text}");
    }
}
