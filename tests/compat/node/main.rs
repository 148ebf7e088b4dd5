//! A node that the tests control. It is built against the previous release and against the current library, so it may use
//! only the API that both have.
//!
//! Each line of standard input is a command, and each line of standard output is its result as JSON. A command panics
//! if it sees a wrong result. Commands wait without a time limit, because the tests have one.

mod actors;
mod bridge;
mod casts;
mod delays;
mod entities;
mod envelopes;
mod feeds;
mod guests;
mod keys;
mod load;
mod named;
mod names;
mod own_store;
mod pages;
mod pauses;
mod queues;
#[cfg(feature = "replicated")]
mod replicated;
mod request_streams;
mod shapes;
mod stored;
mod stores;
mod stream_ends;
mod supervisors;
mod timers;
mod traffic;
mod types;

use std::collections::HashMap;
use std::error::Error;
use std::time::Duration;

use distribute::election::{Election, Leadership, Voters};
use distribute::inspect::InspectionClient;
use distribute::membership::{Member, MemberState};
use distribute::monitor::Monitor;
use distribute::stats::Route;
use distribute::trust::CertificateNames;
use distribute::{Config, Cookie, Identity, Name, Node, NodeName};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader, stdin};

type Result<T = Value> = std::result::Result<T, Box<dyn Error>>;

/// Time limit that a busy machine does not reach.
const LONG: Duration = Duration::from_secs(60);

/// Runs the node until its input ends.
///
/// With a single thread, a burst of messages is complete before the writer runs, so it is sent in batches.
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    tracing_subscriber::fmt().with_ansi(false).with_writer(std::io::stderr).init();
    // A panic in any task fails the test.
    std::panic::set_hook(Box::new(|panic| {
        eprintln!("{panic}");
        std::process::exit(101);
    }));
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let mut program = Program::new(start(&arguments[0], &arguments[1..]).await?).await?;
    println!("{}", json!(program.node.name()));
    let mut lines = BufReader::new(stdin()).lines();
    while let Some(line) = lines.next_line().await? {
        let result = program.run(&line.split_whitespace().collect::<Vec<_>>()).await;
        println!("{}", result.unwrap_or_else(|error| panic!("{line}: {error:?}")));
    }
    Ok(())
}

async fn start(name: &str, options: &[String]) -> Result<Node> {
    let mut config = Config::default();
    config.management = true;
    config.relay.hole_punching = false;
    (config.connect_timeout, config.call_timeout, config.shutdown_timeout) = (LONG, LONG, LONG);
    let connection = &mut config.connection;
    (connection.handshake_timeout, connection.hello_timeout, connection.liveness_timeout) = (LONG, LONG, LONG);
    (config.registry.timeout, config.registry.grant_timeout) = (LONG, LONG);
    config.election.lease_duration *= 2;
    (config.membership.suspicion_multiplier, config.membership.dead_retention) = (60, LONG * 60);

    let last = |key: &str| options.iter().rev().find_map(|option| option.strip_prefix(key));
    let identity = match last("pki=") {
        Some(stem) => Identity::from_pem("ca.pem", format!("{stem}.pem"), format!("{stem}.key"))?
            .certificate_names(CertificateNames::Uri),
        None => Cookie::load(last("cookie=").ok_or("a node needs `cookie` or `pki`")?)?.into(),
    };
    let mut builder = Node::member(name, identity);
    for option in options {
        builder = match option.split_once('=').unwrap_or((option, "")) {
            ("cookie" | "pki", _) => builder,
            ("bind", address) => builder.bind(address.parse()?),
            ("join", seed) => builder.join(seed),
            ("expect", nodes) => builder.bootstrap_expect(nodes.parse()?),
            ("votes", directory) => builder.vote_dir(directory),
            ("zone", zone) => builder.zone(zone),
            ("client", _) => builder.client(),
            ("outbound-only", _) => builder.outbound_only(),
            ("tunnel", url) => builder.tunnel(url),
            ("listen-for-tunnels", address) => builder.listen_for_tunnels(address.parse()?),
            ("tunnel-only", _) => {
                config.relay.tunnel_only = true;
                builder
            }
            ("wan", _) => {
                config = Config::wan();
                builder
            }
            ("punch", _) => {
                config.relay.hole_punching = true;
                builder
            }
            ("max-members", count) => {
                config.membership.max_members = count.parse()?;
                builder
            }
            ("detect-failures", _) => {
                config.membership = Config::local().membership;
                builder
            }
            ("detect-lost-connections", _) => {
                config.connection.liveness_timeout = Config::default().connection.liveness_timeout;
                builder
            }
            _ => panic!("unknown option {option}"),
        };
    }
    Ok(builder.config(config).start().await?)
}

struct Program {
    node: Node,
    traffic: traffic::Traffic,
    names: names::Names,
    load: load::Load,
    pauses: pauses::Pauses,
    feeds: feeds::Feeds,
    guests: guests::Guests,
    pages: pages::Pages,
    monitors: HashMap<String, Monitor>,
    election: Option<Election>,
    leadership: Option<Leadership>,
}

impl Program {
    async fn new(node: Node) -> Result<Self> {
        Ok(Self {
            traffic: traffic::Traffic::serve(&node).await?,
            names: names::Names::new(&node),
            load: load::Load::new(&node),
            pauses: pauses::Pauses::new(&node),
            feeds: feeds::Feeds::default(),
            guests: guests::Guests::default(),
            pages: pages::Pages::default(),
            monitors: HashMap::new(),
            election: None,
            leadership: None,
            node,
        })
    }

    async fn run(&mut self, words: &[&str]) -> Result {
        let node = &self.node;
        match *words {
            ["traffic", ref words @ ..] => return self.traffic.run(words).await,
            ["actors", ref words @ ..] => return actors::run(node, words).await,
            ["casts", "serve"] => casts::serve(node)?,
            ["casts", "pile-up", callee] => return Ok(json!(casts::pile_up(node, &callee.parse()?).await?)),
            ["types", ref words @ ..] => return types::run(node, words).await,
            ["request-streams", ref words @ ..] => return request_streams::run(node, words).await,
            ["entities", ref words @ ..] => return entities::run(node, words).await,
            ["shapes", ref words @ ..] => return shapes::run(node, words).await,
            ["timers", ref words @ ..] => return timers::run(node, words).await,
            ["queues", ref words @ ..] => return queues::run(node, words).await,
            ["named", ref words @ ..] => return named::run(node, words).await,
            ["tunnel-address"] => return Ok(json!(node.tunnel_addr())),
            ["feeds", ref words @ ..] => return self.feeds.run(node, words).await,
            ["guests", ref words @ ..] => return self.guests.run(node, words).await,
            ["supervisors", ref words @ ..] => return supervisors::run(node, words).await,
            ["bridge", ref words @ ..] => return bridge::run(node, words).await,
            ["delays", ref words @ ..] => return delays::run(node, words).await,
            ["pages", ref words @ ..] => return self.pages.run(node, words).await,
            ["keys", ref words @ ..] => return keys::run(node, words).await,
            #[cfg(feature = "replicated")]
            ["replicated", ref words @ ..] => return replicated::run(node, words).await,
            ["name", ref words @ ..] => return self.names.run(words).await,
            ["load", ref words @ ..] => return self.load.run(words).await,
            ["pauses", ref words @ ..] => return self.pauses.run(words).await,
            ["stored", ref words @ ..] => return stored::run(words),
            ["election", ref words @ ..] => return self.run_election(words).await,
            ["reach", group] => {
                const REACH: distribute::Method<(), Option<NodeName>> = distribute::Method::new("reach");
                return Ok(json!(self.node.call(distribute::Group::parse(group.to_string())?, REACH, ()).await.ok()));
            }
            ["ready"] => node.ready().await?,
            ["connect", peer] => drop(node.connect(&peer.parse()?).await?),
            ["shutdown"] => node.shutdown().await,
            ["set-metadata", text] => node.membership().set_metadata(text.to_owned())?,
            ["wait-metadata", peer, text] => {
                let text = text.to_owned();
                self.wait_for_member(peer, move |member| member.metadata == text).await?;
            }
            ["wait-alive", peer] => self.wait_for_member(peer, |member| member.state == MemberState::Alive).await?,
            ["wait-dead", peer] => self.wait_for_member(peer, |member| member.state == MemberState::Dead).await?,
            ["arbiters"] => {
                let members = node.membership().members().into_iter().filter(|member| !member.client);
                return Ok(members.map(|member| json!(member.id.name())).collect());
            }
            ["route", peer] => {
                let peer = node.stats().peers.into_iter().find(|stats| stats.id.name().as_str() == peer);
                return Ok(match peer.and_then(|peer| peer.route) {
                    Some(Route::Direct) => json!("direct"),
                    Some(Route::Relayed { relay, .. }) => json!(relay),
                    Some(Route::Tunnelled { server }) => json!(format!("tunnelled by {server}")),
                    _ => Value::Null,
                });
            }
            ["forwarded"] => return Ok(json!(node.stats().relay.bytes_forwarded)),
            ["metrics"] => {
                let metrics = node.call(node.name(), InspectionClient::METRICS, ()).await?;
                return Ok(metrics.into_iter().collect());
            }
            // Counters of input that this node did not understand.
            ["rejected"] => {
                let stats = node.stats();
                return Ok(json!({
                    "frames": stats.events.frames_rejected,
                    "messages": stats.events.undecodable_messages,
                    "publications": stats.events.undecodable_publications,
                    "membership": stats.membership.malformed,
                    "registry": stats.registry.malformed,
                    "election": self.election.as_ref().map_or(0, |election| {
                        election.stats().malformed + election.stats().undecodable
                    }),
                }));
            }
            ["monitor", kind, target] => {
                let monitor = match kind {
                    "node" => node.monitor_until_dead(node.connect(&target.parse()?).await?),
                    "mailbox" => node.monitor(&node.registry().wait_for(Name::<u64>::parse(target)?).await?),
                    _ => panic!("unknown target {kind}"),
                };
                self.monitors.insert(target.to_owned(), monitor);
            }
            ["wait-down", target] => {
                let down = self.monitors.remove(target).ok_or("no monitor")?.await;
                return Ok(json!(format!("{:?}", down.reason)));
            }
            _ => panic!("unknown command {words:?}"),
        }
        Ok(Value::Null)
    }

    async fn wait_for_member(&self, name: &str, is: impl Fn(&Member) -> bool + Send + 'static) -> Result<()> {
        let name: NodeName = name.parse()?;
        let condition = move |members: &[Member]| members.iter().any(|member| *member.id.name() == name && is(member));
        self.node.membership().wait_until(condition).await.ok_or("the node has stopped")?;
        Ok(())
    }

    async fn run_election(&mut self, words: &[&str]) -> Result {
        if let ["open", storage, version, ref voters @ ..] = *words {
            let voters = Voters::new(version.parse()?, voters.iter().copied());
            let voters = if storage == "memory" { voters.in_memory(1) } else { voters };
            match self.node.election("leader", voters).await {
                Ok(election) => self.election = Some(election),
                Err(error) => return Ok(json!(format!("{error:?}"))),
            }
            return Ok(Value::Null);
        }
        let election = self.election.as_ref().ok_or("no election")?;
        match *words {
            // Returns the token of a current leadership. A busy machine can end a lease at any time.
            ["lead"] => {
                if !self.leadership.as_ref().is_some_and(Leadership::is_current) {
                    self.leadership = None;
                    self.leadership = Some(election.campaign().await?);
                }
                Ok(json!(self.leadership.as_ref().map(|leadership| leadership.token().to_string())))
            }
            ["resign"] => {
                self.leadership = None;
                Ok(Value::Null)
            }
            ["leader"] => Ok(json!(election.leader().map(|leader| (leader.node, leader.token.to_string())))),
            _ => panic!("unknown command {words:?}"),
        }
    }
}
