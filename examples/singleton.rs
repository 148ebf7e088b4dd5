//! A till that exists once in the cluster, even if nodes crash or freeze: a singleton on the elected leader, with a
//! ledger that checks fencing tokens.
//!
//! ```text
//! cargo run --bin singleton
//!     starts three voters and the ledger; freezes the leader, whose late write is rejected; kills the next leader
//!
//! V="a@10.0.0.1,b@10.0.0.2,c@10.0.0.3"
//! cargo run --bin singleton -- --name ledger@10.0.0.4 --cookie-file cluster.cookie --ledger
//! cargo run --bin singleton -- --name a@10.0.0.1 --cookie-file cluster.cookie \
//!     --join ledger@10.0.0.4 --voters $V --votes votes
//!     on four hosts, with `b` and `c` like `a`, each with its own directory `votes`: type `pay ITEM` or `force ITEM`
//! ```
//!
//! During a partition, each side can register the same name. A singleton is stricter: it runs only while its leader has
//! a majority of the voters. A till that was frozen does no harm when it resumes, because the ledger has seen a newer
//! token and rejects the old one.
//!
//! Start with [`till`] for the singleton, [`Ledger`] for the protected resource, and [`Voter`] for the election.

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use distribute::election::{Election, Fence, FencingToken, Lease, Voters};
use distribute::error::StaleToken;
use distribute::node::NodeBuilder;
use distribute::{Mailbox, Message, Name, Node, NodeName, ReplyTo};
use serde::{Deserialize, Serialize};

use crate::common::{LocalCluster, Process, Result, explain, say};

mod common;

/// Request to the till to write an entry to the ledger. The reply is the fencing token of the write.
#[derive(Serialize, Deserialize, Message)]
#[message(tag = "singleton.pay")]
struct Pay(String, ReplyTo<Option<FencingToken>>);

const TILL: Name<Pay> = Name::new("till");
const LEDGER: Name<()> = Name::new("ledger");

/// Time limit for finding the till or the ledger.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(25);

/// The protected resource.
#[distribute::service]
trait Ledger {
    /// Writes an entry, unless the ledger has seen a newer token.
    async fn write(&self, token: FencingToken, line: String) -> Result<(), StaleToken>;
}

/// Prints its entries. A real ledger stores the fence together with its data.
struct PrintedLedger(Mutex<Fence>);

impl Ledger for PrintedLedger {
    async fn write(&self, token: FencingToken, line: String) -> Result<(), StaleToken> {
        // The lock is held until the entry is written.
        let mut fence = self.0.lock().expect("no holder panics");
        fence.check(token).inspect_err(|stale| say!("* rejected {line:?}: {stale}"))?;
        say!("* written with token {token}: {line}");
        Ok(())
    }
}

/// Writes an entry to the ledger with the token of a leadership.
async fn write(node: &Node, token: FencingToken, line: String) -> Result<Result<(), StaleToken>> {
    node.registry().wait_for(LEDGER).timeout(LOOKUP_TIMEOUT).await?;
    Ok(LedgerClient::new(node, LEDGER).write(token, line).await?)
}

/// The singleton. It runs on the leader, and is dropped when the node stops leading.
async fn till(node: Node, last: Arc<Mutex<Option<FencingToken>>>, lease: Lease, mut mailbox: Mailbox<Pay>) {
    let token = lease.token();
    if let Ok(mut last) = last.lock() {
        *last = Some(token);
    }
    say!("* the till is here, with token {token}");
    while let Some(Pay(item, reply_to)) = mailbox.recv().await {
        let written = write(&node, token, item).await;
        // The caller may have cancelled.
        let _ = reply_to.reply(matches!(written, Ok(Ok(()))).then_some(token)).await;
    }
}

/// A node that votes, and runs the till while it leads.
struct Voter {
    node: Node,
    election: Election,
    /// Token of this node's last leadership.
    last: Arc<Mutex<Option<FencingToken>>>,
}

impl Voter {
    async fn start(builder: NodeBuilder, voters: &str, votes: PathBuf) -> Result<Self> {
        let node = builder.vote_dir(votes).start().await?;
        say!("node {}", node.name());
        let election = node.election("till", Voters::new(1, voters.split(','))).await?;
        let last = Arc::<Mutex<_>>::default();
        tokio::spawn(Self::lead(node.clone(), election.clone(), last.clone()));
        Ok(Self { node, election, last })
    }

    async fn lead(node: Node, election: Election, last: Arc<Mutex<Option<FencingToken>>>) {
        let leading = election.singleton(TILL, |lease, mailbox| till(node.clone(), last.clone(), lease, mailbox));
        if let Err(error) = leading.await {
            say!("* the election has ended: {error}");
        }
    }

    async fn execute(&self, line: &str) -> Result<String> {
        match line.split_once(' ').unwrap_or((line, "")) {
            ("pay", item) => {
                // The name may still lead to a till that was frozen or killed.
                let till = self.election.find_singleton(TILL).timeout(LOOKUP_TIMEOUT).await?;
                let item = item.to_owned();
                let token = till.call(|reply_to| Pay(item, reply_to)).await?;
                Ok(token
                    .map_or_else(|| "not paid: the write failed".into(), |token| format!("paid with token {token}")))
            }
            // Simulates a task that continues after the end of its leadership and does not check the lease.
            ("force", item) => {
                let last = self.last.lock().ok().and_then(|last| *last).ok_or("the till was never here")?;
                let mut tries = 0;
                loop {
                    match write(&self.node, last, item.to_owned()).await {
                        Ok(Ok(())) => return Ok(format!("written with token {last}")),
                        Ok(Err(StaleToken { newest, .. })) => {
                            return Ok(format!("rejected: {last} is older than {newest}"));
                        }
                        // After a long freeze, the other nodes have declared this one dead and ended its sessions.
                        // Retry until it reconnects.
                        Err(_) if tries < 50 => tries += 1,
                        Err(error) => return Err(error),
                    }
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
            _ => Err("pay ITEM, or force ITEM".into()),
        }
    }
}

#[derive(clap::Args)]
struct Options {
    /// Runs the ledger instead of a voter
    #[arg(long, conflicts_with_all = ["voters", "votes"])]
    ledger: bool,
    /// Names of the voters, the same on all of them
    #[arg(long, value_name = "A,B,C", required_unless_present = "ledger")]
    voters: Option<String>,
    /// Directory for the votes of this voter
    #[arg(long, value_name = "DIRECTORY", required_unless_present = "ledger")]
    votes: Option<PathBuf>,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    common::main(run, demo).await
}

/// Runs a voter with its list of voters and its directory, or else the ledger.
async fn run(builder: NodeBuilder, options: Options) -> Result<()> {
    let mut input = common::input();
    let Some((voters, votes)) = options.voters.zip(options.votes) else {
        let node = builder.start().await?;
        node.ready().await?;
        node.serve(LedgerServer::new(PrintedLedger(Mutex::default()))).named(LEDGER).await?;
        say!("node {}", node.name());
        while input.recv().await.is_some() {}
        node.shutdown().await;
        return Ok(());
    };
    let voter = Voter::start(builder, &voters, votes).await?;
    while let Some(line) = input.recv().await {
        match voter.execute(&line).await {
            Ok(response) => say!("{response}"),
            Err(error) => say!("error: {}", explain(&*error)),
        }
    }
    voter.node.shutdown().await;
    Ok(())
}

/// Returns names of nodes on free ports.
fn free_names(locals: &[&str]) -> Result<Vec<NodeName>> {
    let name = |local: &&str| {
        let socket = std::net::UdpSocket::bind("127.0.0.1:0")?;
        let name = NodeName::parse(&format!("{local}@127.0.0.1:{}", socket.local_addr()?.port()))?;
        Ok((name, socket))
    };
    // The sockets stay open until all ports are chosen, so that the ports differ.
    let named = locals.iter().map(name).collect::<Result<Vec<_>>>()?;
    Ok(named.into_iter().map(|(name, _)| name).collect())
}

/// Waits for the next voter that runs the till. Returns its index and its token.
async fn next_till(voters: &mut [Option<Process>]) -> Result<(usize, FencingToken)> {
    let here = |line: &str| line.strip_prefix("* the till is here, with token ").and_then(|token| token.parse().ok());
    let waits = voters.iter_mut().enumerate().filter_map(|(at, voter)| voter.as_mut().map(|voter| (at, voter)));
    let mut waits: Vec<_> =
        waits.map(|(at, voter)| Box::pin(async move { (at, voter.until("the till", here).await) })).collect();
    let first = std::future::poll_fn(|context| {
        let ready = waits.iter_mut().find_map(|wait| match wait.as_mut().poll(context) {
            std::task::Poll::Ready(found) => Some(found),
            std::task::Poll::Pending => None,
        });
        ready.map_or(std::task::Poll::Pending, std::task::Poll::Ready)
    });
    let (at, token) = first.await;
    Ok((at, token?))
}

/// Stops the process of the leader until another voter runs the till. Returns the index and the token of that voter.
async fn freeze(
    voters: &mut [Option<Process>],
    first: usize,
    token: FencingToken,
    ledger: &mut Process,
) -> Result<(usize, FencingToken)> {
    say!("\nThe leader is frozen, and another voter runs the till");
    let frozen = voters[first].take().ok_or("no such voter")?;
    frozen.signal("STOP")?;
    let (second, later) = next_till(voters).await?;
    let other = voters[second].as_mut().ok_or("no such voter")?;
    other.type_line("pay for the cake").await?;
    other.expect(&format!("paid with token {later}")).await?;

    say!("\nThe frozen node resumes, and the ledger rejects its write");
    frozen.signal("CONT")?;
    let old = voters[first].insert(frozen);
    old.type_line("force the cake, again").await?;
    old.expect(&format!("rejected: {token} is older than {later}")).await?;
    ledger.expect("* rejected").await?;
    old.type_line("pay for the coffee").await?;
    old.expect(&format!("paid with token {later}")).await?;
    if later <= token {
        return Err("the tokens do not increase".into());
    }
    Ok((second, later))
}

async fn demo() -> Result<()> {
    let mut cluster = LocalCluster::new()?;
    let votes = tempfile::tempdir()?;
    let mut ledger = cluster.start("ledger", &["--ledger"]).await?;
    let names = free_names(&["a", "b", "c"])?;
    let list = names.iter().map(NodeName::as_str).collect::<Vec<_>>().join(",");
    let mut voters = Vec::new();
    for name in &names {
        let directory = votes.path().join(name.local());
        std::fs::create_dir(&directory)?;
        let directory = directory.to_string_lossy();
        voters.push(Some(cluster.start(name.as_str(), &["--voters", &list, "--votes", &directory]).await?));
    }
    let (first, token) = next_till(&mut voters).await?;
    for voter in voters.iter_mut().flatten() {
        voter.type_line("pay for the tea").await?;
        voter.expect(&format!("paid with token {token}")).await?;
    }

    let (second, later) = if cfg!(unix) {
        freeze(&mut voters, first, token, &mut ledger).await?
    } else {
        say!("\nThis system has no SIGSTOP, so no leader is frozen");
        (first, token)
    };

    say!("\nThe leader is killed");
    voters[second].take().ok_or("no such voter")?.kill().await?;
    let (third, last) = next_till(&mut voters).await?;
    let leader = voters[third].as_mut().ok_or("no such voter")?;
    leader.type_line("pay for the dinner").await?;
    leader.expect(&format!("paid with token {last}")).await?;
    if last <= later {
        return Err("the tokens do not increase".into());
    }
    for voter in voters.into_iter().flatten() {
        voter.stop().await?;
    }
    ledger.stop().await
}
