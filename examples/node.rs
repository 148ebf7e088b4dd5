//! A node with a prompt, to try a cluster by hand or by a script.
//!
//! ```text
//! cargo run --bin node -- --name a@127.0.0.1:4370 --cookie-file cluster.cookie
//! cargo run --bin node -- --name b@127.0.0.1:4371 --cookie-file cluster.cookie --join a@127.0.0.1:4370
//! ```
//!
//! Then type `help`. To use two hosts, put their addresses into the node names and copy the cookie to the second host.
//!
//! Lines that begin with `*` report events. All other lines are responses, and begin with the command or with `error`.
//! With `--script`, each response is one line. When the input ends, the node leaves the cluster gracefully. Set
//! `RUST_LOG=distribute=debug` to see the logs of the node.
//!
//! Start with [`Prompt`] for the commands, and [`print_events`] for the events.

use std::collections::{BTreeMap, HashMap};
use std::io::IsTerminal;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use distribute::election::{Election, Leader, LeaderChange, Voters};
use distribute::groups::{GroupChange, GroupEvent, GroupMember};
use distribute::membership::{Health, HealthIssue, MemberChange, MemberEvent};
use distribute::node::{SessionChange, SessionEvent};
use distribute::registry::{NameChange, NameEvent, NameFilter, Registration};
use distribute::stats::Route;
use distribute::{Event, Group, Mailbox, MailboxId, Method, Name, Node, NodeId, NodeName};
use tokio::task::AbortHandle;
use tracing_subscriber::prelude::*;

use crate::common::{NodeOptions, Result, explain, say};

mod common;

const COMMANDS: &str = "\
  who                   lists the members and their states
  wait N                waits until N members are alive
  ready                 waits until this node knows the names and groups of the cluster
  names                 lists the names and their owners
  groups                lists the groups and their members
  register NAME         opens a mailbox with this name
  unregister NAME       unregisters the name
  join GROUP            opens a mailbox in this group
  leave GROUP           closes the mailbox in this group
  send NAME TEXT        sends to the mailbox that has the name
  broadcast GROUP TEXT  sends to all mailboxes in the group
  call NODE TEXT        calls a node, which returns the text in upper case
  ping NODE             prints the round-trip time to a node
  route NODE            whether the connection to a node is direct, or through which relay or tunnel server
  watch NODE|NAME       monitors a node or the owner of a name
  lead NAME VERSION VOTER..  campaigns in an election, and prints its leaders
  resign NAME           resigns as leader
  health                prints the health issues of this node
  stats                 prints counters
  quit                  leaves the cluster gracefully";

/// Method that every node serves. It returns the text in upper case.
const SHOUT: Method<String, String> = Method::new("node.shout");

/// Runs a node that takes commands from its input
#[derive(Parser)]
#[command(after_help = format!("Commands:\n  {COMMANDS}"))]
struct Options {
    /// One line for each response
    #[arg(long = "script")]
    is_script: bool,
    /// Where this node keeps its votes in elections
    #[arg(long, value_name = "DIRECTORY")]
    votes: Option<PathBuf>,
    #[command(flatten)]
    options: NodeOptions,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    common::exit_code(run(Options::parse()).await)
}

async fn run(Options { is_script, votes, options }: Options) -> Result<()> {
    let filter = common::log_filter("error")?;
    let log = tracing_subscriber::fmt::layer().with_writer(std::io::stderr);
    tracing_subscriber::registry().with(log.with_filter(filter)).init();

    let mut builder = options.builder()?;
    if let Some(votes) = votes {
        builder = builder.vote_dir(votes);
    }
    let node = builder.start().await?;
    node.handle(SHOUT, |text| async move { text.to_uppercase() })?;
    say!("node {}", node.name());
    let mut printer = tokio::spawn(print_events(node.clone()));
    let mut prompt =
        Prompt { node, is_script, names: HashMap::new(), groups: HashMap::new(), elections: HashMap::new() };
    let mut input = common::input();
    loop {
        if std::io::stdin().is_terminal() && !is_script {
            eprint!("> ");
        }
        tokio::select! {
            line = input.recv() => match line {
                Some(line) if line.trim() == "quit" => break,
                Some(line) => prompt.execute(line.trim()).await,
                None => break,
            },
            // The node has ended by itself, because a newer generation superseded it.
            _ = &mut printer => break,
        }
    }
    prompt.node.shutdown().await;
    say!("bye");
    Ok(())
}

/// State of the commands.
struct Prompt {
    node: Node,
    is_script: bool,
    /// Names of the mailboxes that this prompt opened, with the tasks that read them.
    names: HashMap<String, (Registration<String>, Reader)>,
    groups: HashMap<String, (MailboxId, Reader)>,
    elections: HashMap<String, Election>,
}

/// A task that reads a mailbox. Dropping it closes the mailbox.
struct Reader(AbortHandle);

impl Reader {
    fn start(about: String, mut mailbox: Mailbox<String>) -> Self {
        let reading = tokio::spawn(async move {
            while let Some(received) = mailbox.recv_from().await {
                say!("* message for {about} from {}: {}", received.from.name(), received.message);
            }
        });
        Self(reading.abort_handle())
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Prompt {
    /// Runs a command and prints the response.
    async fn execute(&mut self, line: &str) {
        let (command, rest) = line.split_once(' ').unwrap_or((line, ""));
        let response = match (command, rest.trim()) {
            ("", _) => return,
            ("help", _) => return say!("{COMMANDS}"),
            ("who", _) => Ok(self.who()),
            ("wait", number) => self.wait(number).await,
            ("ready", _) => self.node.ready().await.map(|()| Vec::new()).map_err(Into::into),
            ("names", _) => Ok(self.names()),
            ("groups", _) => Ok(self.groups()),
            ("register", name) => self.register(name).await,
            ("unregister", name) => self.unregister(name).await,
            ("join", group) => self.join(group),
            ("leave", group) => self.leave(group),
            ("send", rest) => self.send(rest).await,
            ("broadcast", rest) => self.broadcast(rest).await,
            ("call", rest) => self.call(rest).await,
            ("ping", node) => self.ping(node).await,
            ("route", node) => self.route(node),
            ("watch", target) => self.watch(target),
            ("lead", rest) => self.lead(rest).await,
            ("resign", name) => self.resign(name).await,
            ("health", _) => Ok(self.health()),
            ("stats", _) => Ok(self.stats()),
            _ => Err("no such command; try help".into()),
        };
        match response {
            Ok(items) if self.is_script || items.len() < 2 => {
                say!("{}", [&[command.to_owned()], &*items].concat().join(" "))
            }
            Ok(items) => say!("{command}\n  {}", items.join("\n  ")),
            Err(error) => say!("error {command}: {}", explain(&*error)),
        }
    }

    fn who(&self) -> Vec<String> {
        let members = self.node.membership().members();
        members.iter().map(|member| format!("{}={}", member.id.name(), lower(member.state))).collect()
    }

    async fn wait(&self, number: &str) -> Result<Vec<String>> {
        let members = self.node.membership().wait_for_alive(number.parse()?).await;
        Ok(names_of(&members.ok_or("the node has ended")?))
    }

    fn names(&self) -> Vec<String> {
        let entries = self.node.registry().entries();
        entries.iter().map(|entry| format!("{}={}", entry.name, entry.owner.node().name())).collect()
    }

    fn groups(&self) -> Vec<String> {
        let groups = self.node.groups();
        let members = |name: &str| {
            // The type of the members does not matter here.
            let members = Group::<()>::parse(name).map(|group| groups.entries(group)).unwrap_or_default();
            members.iter().map(|member| member.mailbox.node().name().to_string()).collect::<Vec<_>>().join(",")
        };
        groups.names().iter().map(|name| format!("{name}={}", members(name))).collect()
    }

    async fn register(&mut self, name: &str) -> Result<Vec<String>> {
        let mailbox = self.node.mailbox();
        let registration = self.node.registry().register(Name::parse(name)?, &mailbox).await?;
        let (claim, about) = (registration.clone(), name.to_owned());
        tokio::spawn(async move {
            if let Some(owner) = claim.lost().await {
                say!("* lost {about} to {}", owner.node().name());
            }
        });
        self.names.insert(name.to_owned(), (registration, Reader::start(name.to_owned(), mailbox)));
        Ok(vec![name.to_owned()])
    }

    async fn unregister(&mut self, name: &str) -> Result<Vec<String>> {
        let (registration, _reader) = self.names.remove(name).ok_or("this node has not registered the name")?;
        registration.unregister().await?;
        Ok(vec![name.to_owned()])
    }

    fn join(&mut self, group: &str) -> Result<Vec<String>> {
        if !self.groups.contains_key(group) {
            let mailbox = self.node.mailbox();
            self.node.groups().join(Group::parse(group)?, &mailbox)?;
            self.groups.insert(group.to_owned(), (mailbox.id(), Reader::start(group.to_owned(), mailbox)));
        }
        Ok(vec![group.to_owned()])
    }

    fn leave(&mut self, group: &str) -> Result<Vec<String>> {
        let (member, _reader) = self.groups.remove(group).ok_or("this node has not joined the group")?;
        self.node.groups().leave(Group::<String>::parse(group)?, member)?;
        Ok(vec![group.to_owned()])
    }

    async fn send(&self, rest: &str) -> Result<Vec<String>> {
        let (name, text) = rest.split_once(' ').ok_or("send NAME TEXT")?;
        self.node.registry().send(Name::parse(name)?, text.to_owned()).await?;
        Ok(vec![name.to_owned()])
    }

    async fn broadcast(&self, rest: &str) -> Result<Vec<String>> {
        let (group, text) = rest.split_once(' ').ok_or("broadcast GROUP TEXT")?;
        let report = self.node.groups().broadcast(Group::parse(group)?, &text.to_owned()).await?;
        let mut counts = BTreeMap::new();
        for (_, outcome) in report.iter() {
            *counts.entry(lower(outcome)).or_insert(0) += 1;
        }
        let counts = counts.iter().map(|(outcome, count)| format!("{outcome}={count}"));
        Ok([format!("members={}", report.len())].into_iter().chain(counts).collect())
    }

    async fn call(&self, rest: &str) -> Result<Vec<String>> {
        let (node, text) = rest.split_once(' ').ok_or("call NODE TEXT")?;
        let node: NodeName = node.parse()?;
        Ok(vec![self.node.call(&node, SHOUT, text.to_owned()).await?])
    }

    async fn ping(&self, node: &str) -> Result<Vec<String>> {
        let round_trip = self.node.ping(&node.parse()?).timeout(Duration::from_secs(5)).await?;
        Ok(vec![format!("{:.1}ms", round_trip.as_secs_f64() * 1e3)])
    }

    fn route(&self, node: &str) -> Result<Vec<String>> {
        let node: NodeName = node.parse()?;
        let peer = self.node.stats().peers.into_iter().find(|peer| *peer.id.name() == node);
        Ok(vec![match peer.and_then(|peer| peer.route) {
            None => "none".to_owned(),
            Some(Route::Relayed { relay, reason }) => match relay {
                Some(relay) => format!("relayed by {relay}: {reason}"),
                None => format!("relayed: {reason}"),
            },
            Some(Route::Tunnelled { server }) => format!("tunnelled by {server}"),
            Some(_) => "direct".to_owned(),
        }])
    }

    fn watch(&self, target: &str) -> Result<Vec<String>> {
        // The monitor is already active; the task only waits for its notification.
        let monitor = match target.parse::<NodeName>() {
            Ok(node) => self.node.monitor(&node),
            Err(_) => self.node.monitor(&Name::<String>::parse(target)?),
        };
        let about = target.to_owned();
        tokio::spawn(async move { say!("* gone {about}: {}", lower(monitor.await.reason)) });
        Ok(vec![target.to_owned()])
    }

    async fn lead(&mut self, rest: &str) -> Result<Vec<String>> {
        let words: Vec<_> = rest.split_whitespace().collect();
        let [name, version, voters @ ..] = &*words else { return Err("lead NAME VERSION VOTER..".into()) };
        let voters = Voters::new(version.parse()?, voters.iter().copied());
        let election = self.node.election(*name, voters).await?;
        if self.elections.insert((*name).to_owned(), election.clone()).is_none() {
            tokio::spawn(print_election(election.clone()));
        }
        if election.is_voter() {
            tokio::spawn(async move { election.while_leading(|_| std::future::pending::<()>()).await });
        }
        Ok(vec![(*name).to_owned()])
    }

    async fn resign(&self, name: &str) -> Result<Vec<String>> {
        self.elections.get(name).ok_or("this node has not opened the election")?.resign().await;
        Ok(vec![name.to_owned()])
    }

    fn health(&self) -> Vec<String> {
        let status = self.node.health();
        let heading = match &status {
            Health::Healthy => "healthy",
            Health::Degraded(_) => "degraded",
            Health::Isolated(_) => "isolated",
            _ => "unknown",
        };
        let reason = |reason: &HealthIssue| match reason {
            HealthIssue::Suspected(nodes) => format!("suspected={}", names_of(nodes).join(",")),
            HealthIssue::Died(nodes) => format!("died={}", names_of(nodes).join(",")),
            HealthIssue::ConnectedButDead(nodes) => format!("connected-but-dead={}", names_of(nodes).join(",")),
            HealthIssue::Unresponsive { score } => format!("unresponsive={score}"),
            HealthIssue::Relayed { peer, .. } => format!("relayed={}", peer.name()),
            other => lower(other),
        };
        [heading.to_owned()].into_iter().chain(status.issues().iter().map(reason)).collect()
    }

    fn stats(&self) -> Vec<String> {
        let stats = self.node.stats();
        vec![
            format!("uptime={}s", stats.uptime.as_secs()),
            format!("sessions={}", stats.peers.len()),
            format!("sessions_lost={}", stats.events.sessions_lost),
            format!("messages_sent={}", stats.traffic.sent.messages),
            format!("messages_received={}", stats.traffic.received.messages),
            format!("messages_undecodable={}", stats.events.undecodable_messages),
            format!("calls_completed={}", stats.calls.completed),
            format!("calls_handled={}", stats.calls.handled),
            format!("probes={}", stats.membership.probes),
            format!("probes_failed={}", stats.membership.failures),
            format!("deaths={}", stats.membership.deaths),
            format!("false_positives={}", stats.membership.false_positives),
            format!("name_changes={}", stats.registry.changes),
            format!("name_conflicts={}", stats.registry.conflicts),
        ]
    }
}

/// Prints events until the node ends.
async fn print_events(node: Node) {
    let (mut sessions, mut members) = (node.subscribe(), node.membership().subscribe());
    let (mut names, mut groups) = (node.registry().subscribe(NameFilter::all()), node.groups().subscribe_all());
    let ready = node.clone();
    tokio::spawn(async move {
        if ready.ready().await.is_ok() {
            say!("* ready");
        }
    });
    drop(node);
    loop {
        tokio::select! {
            Some(event) = sessions.next() => print_session(event),
            Some(event) = members.next() => print_member(event),
            Some(event) = names.next() => print_name(event),
            Some(event) = groups.next() => print_group(event),
            else => break,
        }
    }
}

async fn print_election(election: Election) {
    let mut events = election.subscribe();
    while let Some(event) = events.next().await {
        match event {
            Event::Snapshot(Some(Leader { node, token, .. }))
            | Event::Change(LeaderChange { token, leader: Some(node), .. }) => {
                say!("* leader {} is {node} by {token}", election.name());
            }
            Event::Change(LeaderChange { token, .. }) => say!("* leader {} by {token} has stopped", election.name()),
            _ => {}
        }
    }
}

fn print_session(event: SessionEvent) {
    match event {
        Event::Change(SessionChange::Up(node)) => say!("* session {} up", node.name()),
        Event::Change(SessionChange::Down { node, reason }) => {
            say!("* session {} down: {}", node.name(), lower(reason))
        }
        Event::Change(SessionChange::DuplicateRejected { live, rejected }) => {
            say!("* duplicate node {rejected} rejected: {live} is running")
        }
        Event::Change(other) => say!("* session {other:?}"),
        Event::Snapshot(nodes) => nodes.iter().for_each(|node| say!("* session {} up", node.name())),
        Event::Lagged => {}
    }
}

fn print_member(event: MemberEvent) {
    // Members that are already present are not printed. The command `who` lists them.
    let Event::Change(event) = event else { return };
    match event {
        MemberChange::Joined(member) => say!("* member {} joined", member.id.name()),
        MemberChange::Superseded { member, .. } => say!("* member {} replaced: it has restarted", member.id.name()),
        MemberChange::Suspected { member, by } => say!("* member {} suspected by {}", member.id.name(), by.name()),
        MemberChange::Refuted(member) => say!("* member {} cleared", member.id.name()),
        MemberChange::Died { member, by } => say!("* member {} died, reported by {}", member.id.name(), by.name()),
        MemberChange::Returned(member) => say!("* member {} returned", member.id.name()),
        MemberChange::Left(member) => say!("* member {} left", member.id.name()),
        _ => {}
    }
}

fn print_name(event: NameEvent) {
    let Event::Change(NameChange { name, before, after: now, reason, .. }) = event else { return };
    match (before, now) {
        (_, Some(now)) => say!("* name {name} at {}: {}", now.owner.node().name(), lower(reason)),
        (Some(before), None) => say!("* name {name} gone from {}: {}", before.owner.node().name(), lower(reason)),
        (None, None) => {}
    }
}

fn print_group(event: GroupEvent) {
    let who = |member: &GroupMember| format!("{}: {}", member.group, member.mailbox.node().name());
    match event {
        Event::Change(GroupChange::Joined { member, .. }) => say!("* group {} joined", who(&member)),
        Event::Change(GroupChange::Left { member, reason, .. }) => {
            say!("* group {} gone: {}", who(&member), lower(reason))
        }
        _ => {}
    }
}

fn names_of(nodes: &[NodeId]) -> Vec<String> {
    nodes.iter().map(|node| node.name().to_string()).collect()
}

/// Returns the name of an enum variant, as in `alive`.
fn lower(case: impl std::fmt::Debug) -> String {
    format!("{case:?}").to_lowercase()
}
