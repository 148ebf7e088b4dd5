//! The command-line tool `distribute`, which shows and changes running clusters.
//!
//! It connects as a hidden node, which the members do not list and which decides on nothing.

#[cfg(test)]
extern crate strict_tokio as tokio;

mod access;
mod call;
mod change;
mod cluster;
mod contact;
mod credentials;
mod dead_letters;
mod describe;
mod discard;
mod doctor;
mod entities;
mod feeds;
mod guests;
mod help;
mod json;
mod keys;
mod node_files;
mod output;
mod queues;
mod ready;
mod relay;
mod remove;
mod services;
mod show;
mod store;
mod subscribe;
mod top;

use std::process::ExitCode;

use clap::{Arg, ArgMatches, CommandFactory, FromArgMatches, Parser, Subcommand};
use distribute::node::stop_signal;

use crate::access::Access;
use crate::cluster::Cluster;
use crate::output::{FAILED, Failure, INTERRUPTED, Output, USAGE, explain};

#[derive(Parser)]
#[command(name = "distribute", version, about = "Shows and changes clusters of the Rust library distribute.")]
#[command(long_about = help::ABOUT)]
#[command(after_help = "\
Examples:
  export DISTRIBUTE_NODE=10.0.0.2:4370 DISTRIBUTE_COOKIE_FILE=/etc/shop/cookie
  distribute members                    members and their state
  distribute sessions shop desk         connections of two nodes
  distribute names user/                names that begin with `user/`
  distribute services                   methods, their calls and latencies
  distribute describe Shop              methods with their types
  distribute call Shop.stock 7          calls a method with JSON
  distribute entities                   hosts of entities, their shards and leases
  distribute queues                     backlog and workers of each consumer
  distribute store status               voters of the replicated store
  distribute feeds                      publishers, subscribers and their lag
  distribute subscribe prices 'eu/*'    values of a feed as they are published
  distribute guests                     connected guests and their expiry
  distribute events --follow            events of all members as they happen
  distribute top                        live view of the cluster
  distribute doctor                     looks for faults and explains them
  distribute doctor home office         how two nodes are connected
  distribute relay cloud.node           runs a relay for nodes behind NATs
  distribute --json members | jq        output for scripts

Exit status:
    0  success
    1  the command found a fault, or failed on some nodes
    2  wrong arguments
    3  no connection to the cluster
    4  no such node, or an ambiguous name
  130  interrupted before the end")]
struct Arguments {
    /// Prints JSON instead of a table.
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    access: Access,
}

#[derive(Subcommand)]
enum Command {
    /// Lists the members of the cluster and their state.
    Members {
        /// Also lists the clients that have left. The JSON always contains them.
        #[arg(long, short)]
        all: bool,
    },
    /// Lists the sessions of nodes, with round-trip times and traffic.
    Sessions {
        /// The nodes. The default is the node to which the tool connects.
        nodes: Vec<String>,
    },
    /// Lists the names of mailboxes and their owners.
    Names(show::Selected),
    /// Lists the groups, with the number of members on each node.
    Groups(show::Selected),
    /// Lists the open mailboxes and actors of nodes, with their names.
    Mailboxes {
        /// The nodes. The default is the node to which the tool connects.
        nodes: Vec<String>,
    },
    /// Lists the methods that nodes serve, with their types, calls, failures and latencies.
    #[command(after_long_help = help::SERVICES)]
    Services(services::Options),
    /// Lists methods with the types of their arguments and results, in the layout of their JSON.
    #[command(after_long_help = help::DESCRIBE)]
    Describe {
        /// Lists only the methods that begin with this text, such as the name of a service.
        #[arg(default_value = "", hide_default_value = true)]
        prefix: String,
    },
    /// Calls a method, and prints each response as a line of JSON. Exits with 1 if one is an `Err`.
    #[command(after_long_help = help::CALL)]
    Call(call::Options),
    /// Lists the elections of all members and their leaders.
    Elections,
    /// Lists the hosts of entities, with their leases, shards, active entities and moves.
    #[command(after_long_help = help::ENTITIES)]
    Entities {
        /// Lists only the kinds that begin with this text.
        #[arg(default_value = "", hide_default_value = true)]
        prefix: String,
    },
    /// Lists the stored keys of a kind of entity, one per line.
    #[command(after_long_help = help::KEYS)]
    Keys {
        /// The kind, such as `chat.room`.
        kind: String,
        /// Lists only the keys that begin with this text.
        #[arg(default_value = "", hide_default_value = true)]
        prefix: String,
    },
    /// Prints the host of one entity as JSON, and its stored state if the host has `show_state`.
    #[command(after_long_help = help::ENTITY)]
    Entity {
        /// The kind, such as `chat.room`.
        kind: String,
        /// The key.
        #[arg(value_name = "KEY")]
        entity: String,
    },
    /// Lists queues, with the backlog, its oldest age and the workers of each consumer.
    #[command(after_long_help = help::QUEUES)]
    Queues {
        /// Lists only the queues that begin with this text.
        #[arg(default_value = "", hide_default_value = true)]
        prefix: String,
    },
    /// Lists the dead letters of a consumer with their errors, or retries or deletes them. Needs `manage_dead_letters` on the hosts.
    #[command(after_long_help = help::DEAD_LETTERS)]
    DeadLetters(dead_letters::Options),
    /// Discards the waiting, delayed and running messages of one key for a consumer. Needs `manage_dead_letters` on the hosts.
    Cancel {
        #[command(flatten)]
        consumer: queues::ConsumerName,
        /// The key.
        #[arg(value_name = "KEY")]
        message_key: String,
    },
    /// Like `cancel`, for all keys.
    Purge(queues::ConsumerName),
    /// Shows and backs up the replicated store.
    #[command(subcommand)]
    Store(store::StoreCommand),
    /// Lists the publishers of feeds, with their subscribers and the lag of each.
    #[command(after_long_help = help::FEEDS)]
    Feeds {
        /// Lists only the feeds that begin with this text.
        #[arg(default_value = "", hide_default_value = true)]
        prefix: String,
    },
    /// Prints the events of a feed as lines of JSON, until the tool is interrupted. Needs `show_values` on the publishers.
    #[command(after_long_help = help::SUBSCRIBE)]
    Subscribe(subscribe::Options),
    /// Lists the connected guests, with their gates and their expiry.
    Guests {
        /// Lists only the guests that begin with this text.
        #[arg(default_value = "", hide_default_value = true)]
        prefix: String,
    },
    /// Issues, shows and revokes the credentials of guests. Needs no cluster.
    #[command(subcommand)]
    Guest(credentials::GuestCommand),
    /// Prints the counters and gauges of nodes.
    Stats {
        /// The nodes. The default is the node to which the tool connects.
        nodes: Vec<String>,
        /// Prints only metrics whose names contain this text.
        #[arg(long, default_value = "")]
        filter: String,
    },
    /// Prints the latest events of nodes, ordered by their clocks.
    Events {
        /// The nodes. The default is all members.
        nodes: Vec<String>,
        /// Continues with new events until the tool is interrupted.
        #[arg(long, short)]
        follow: bool,
        /// Prints only warnings and errors.
        #[arg(long, short)]
        warnings: bool,
    },
    /// Shows the members, their traffic and their events, and updates them until `q` is pressed.
    #[command(after_long_help = help::TOP)]
    Top(top::Options),
    /// Measures the round-trip time from here to nodes.
    #[command(after_long_help = help::PING)]
    Ping {
        /// The nodes. The default is all members that have not left, including dead ones.
        nodes: Vec<String>,
    },
    /// Looks for faults of the cluster, and explains their causes.
    #[command(after_long_help = help::DOCTOR)]
    Doctor {
        /// Examines only these nodes, and prints how they are connected to each other. The default is all members.
        nodes: Vec<String>,
    },
    /// Exits with 0 if the node of this environment is serving. Use it as a readiness probe.
    #[command(after_long_help = help::READY)]
    Ready,
    /// Creates an authority for certificates. Needs no cluster.
    #[command(subcommand)]
    Authority(node_files::AuthorityCommand),
    /// Writes node files, and renews, revokes and lists their certificates. Needs no cluster.
    #[command(subcommand)]
    Node(node_files::NodeCommand),
    /// Runs a member through which nodes behind NATs reach each other, until SIGTERM or Ctrl-C.
    #[command(after_long_help = help::RELAY)]
    Relay(relay::Relay),
    /// Creates and compares cookies. Needs no cluster.
    #[command(subcommand)]
    Cookie(change::CookieCommand),
    /// Replaces the cookie of the whole cluster while it runs.
    ///
    /// Needs `Config::management` on all members.
    #[command(after_long_help = help::TRUST)]
    Trust {
        /// File with the new cookie; `distribute cookie new` creates one.
        new_cookie_file: std::path::PathBuf,
        /// Continues although some members are dead or suspected. They cannot return with the old cookie.
        #[arg(long)]
        ignore_dead: bool,
    },
    /// Drains a node before its shutdown.
    ///
    /// It resigns leaderships, releases its names, rejects new calls, and finishes
    /// running ones. Cannot be undone. Needs `Config::management` on the node.
    #[command(after_long_help = help::DRAIN)]
    Drain {
        /// The node.
        node: String,
        /// Time for running handlers, in seconds.
        #[arg(long, default_value_t = 30)]
        wait: u32,
        /// Also drains a voter without which the replicated store has no quorum.
        #[arg(long)]
        force: bool,
    },
    /// Removes dead members, so that they no longer count as faults.
    ///
    /// All members then list them as left. A member that is alive, or that responds, is not removed. Needs
    /// `Config::management` on one member.
    #[command(after_long_help = help::FORCE_LEAVE)]
    ForceLeave {
        /// The dead members.
        #[arg(required = true)]
        nodes: Vec<String>,
    },
    /// Prints a completion script for a shell.
    Completions {
        /// The shell.
        shell: clap_complete::Shell,
    },
}

impl Command {
    /// The other commands must work while the settings in the environment are incomplete.
    fn needs_settings(&self) -> bool {
        match self {
            Self::Node(command) => matches!(command, node_files::NodeCommand::New(_)),
            // A relay reads the settings as a node does.
            Self::Relay(_) | Self::Completions { .. } | Self::Cookie(change::CookieCommand::New { .. }) => false,
            _ => true,
        }
    }

    /// Returns whether the command changes the cluster or reads values, which a guest cannot.
    fn needs_member(&self) -> bool {
        matches!(
            self,
            Self::Call(_)
                | Self::Ready
                | Self::Keys { .. }
                | Self::Entity { .. }
                | Self::DeadLetters(_)
                | Self::Cancel { .. }
                | Self::Purge(_)
                | Self::Store(store::StoreCommand::Backup { .. })
                | Self::Subscribe(_)
                | Self::Trust { .. }
                | Self::Drain { .. }
                | Self::ForceLeave { .. }
        )
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    // An empty variable counts as unset, as it does for a node.
    let is_empty = |name: &std::ffi::OsStr| std::env::var(name).is_ok_and(|value| access::trimmed(&value).is_empty());
    let without_empty =
        |option: Arg| if option.get_env().is_some_and(is_empty) { option.env(None::<&str>) } else { option };
    let matches = Arguments::command().mut_args(without_empty).get_matches();
    let Arguments { access, json, command } =
        Arguments::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    let output = Output { json };
    match run(access, command, &matches, &output).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.report(),
    }
}

async fn run(mut access: Access, command: Command, matches: &ArgMatches, output: &Output) -> Result<(), Failure> {
    if command.needs_settings() {
        access.complete(matches)?;
    }
    if access.guest.is_some() && command.needs_member() {
        let reason = "this command changes the cluster or reads its values, so it needs the cookie instead of --guest";
        return Err(Failure::Failed(USAGE, reason.to_owned()));
    }
    match command {
        Command::Guest(command) => return credentials::run(command, &access, output),
        Command::Cookie(command) => return change::cookie(&command, &access, output),
        Command::Authority(command) => return command.run(&access, output),
        Command::Node(command) => return command.run(&access, output),
        Command::Relay(relay) => return relay.run(&access, matches, output).await,
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Arguments::command(), "distribute", &mut script);
            return output.text(&String::from_utf8_lossy(&script));
        }
        Command::Ready => return ready::run(&access, output).await,
        Command::Doctor { nodes } => return doctor::run(&access, &nodes, output).await,
        Command::Trust { new_cookie_file, ignore_dead } => {
            return change::trust(&access, &new_cookie_file, ignore_dead, output).await;
        }
        _ => {}
    }
    let cluster = Cluster::connect(&access).await?;
    let signal = stop_signal().map_err(|error| Failure::Failed(FAILED, explain(&error)))?;
    let mut joined = None;
    let is_endless = matches!(command, Command::Top(_) | Command::Subscribe(_) | Command::Events { follow: true, .. });
    let work = async {
        match command {
            Command::Members { all } => show::members(&cluster, all, output).await,
            Command::Sessions { nodes } => show::sessions(&cluster, &nodes, output).await,
            Command::Names(selected) => show::names(&cluster, &selected, output).await,
            Command::Groups(selected) => show::groups(&cluster, &selected, output).await,
            Command::Mailboxes { nodes } => show::mailboxes(&cluster, &nodes, output).await,
            Command::Services(options) => services::run(&cluster, &options, output).await,
            Command::Describe { prefix } => describe::run(&cluster, &prefix, output).await,
            Command::Call(options) => call::run(&access, &cluster, &mut joined, &options, output).await,
            Command::Elections => show::elections(&cluster, output).await,
            Command::Entities { prefix } => entities::run(&cluster, &prefix, output).await,
            Command::Keys { kind, prefix } => keys::list(&cluster, &kind, prefix, output).await,
            Command::Entity { kind, entity } => keys::show(&cluster, &kind, &entity, output).await,
            Command::Queues { prefix } => queues::run(&cluster, &prefix, output).await,
            Command::DeadLetters(options) => dead_letters::run(&cluster, &options, output).await,
            Command::Cancel { consumer, message_key } => {
                discard::run(&cluster, &consumer, Some(message_key.into()), output).await
            }
            Command::Purge(consumer) => discard::run(&cluster, &consumer, None, output).await,
            Command::Store(command) => command.run(&access, &cluster, &mut joined, output).await,
            Command::Feeds { prefix } => feeds::run(&access, &cluster, &mut joined, &prefix, output).await,
            Command::Subscribe(options) => subscribe::run(&access, &cluster, &mut joined, &options, output).await,
            Command::Guests { prefix } => guests::run(&cluster, &prefix, output).await,
            Command::Stats { nodes, filter } => show::stats(&cluster, &nodes, &filter, output).await,
            Command::Events { nodes, follow, warnings } => {
                show::events(&cluster, &nodes, follow, warnings, output).await
            }
            Command::Top(options) => top::run(&cluster, &options, output).await,
            Command::Ping { nodes } => show::ping(&cluster, &nodes, output).await,
            Command::Drain { node, wait, force } => change::drain(&cluster, &node, wait, force, output).await,
            Command::ForceLeave { nodes } => remove::force_leave(&cluster, &nodes, output).await,
            Command::Trust { .. }
            | Command::Doctor { .. }
            | Command::Ready
            | Command::Cookie(_)
            | Command::Guest(_)
            | Command::Authority(_)
            | Command::Node(_)
            | Command::Relay(_)
            | Command::Completions { .. } => {
                unreachable!("handled above")
            }
        }
    };
    let done = tokio::select! {
        done = work => done,
        () = signal => {
            if is_endless { Ok(()) } else { Err(Failure::Failed(INTERRUPTED, "interrupted".to_owned())) }
        }
    };
    // Otherwise the members would report a lost session.
    joined.unwrap_or(cluster).node.shutdown().await;
    done
}
