//! Tour of the library: three nodes in three processes count the words of a file, and an untrusted node is rejected.
//!
//! ```text
//! cargo run -p tour -- FILE
//!
//!                      ┌─ words ──▶ counter-1
//!  FILE ─▶ coordinator ┤                           one process per node, on loopback;
//!              ▲       └─ words ──▶ counter-2      found by name; counts are returned by calls
//!              └── rejected ── outsider            a fourth process, with another cookie
//! ```
//!
//! Start with [`WordCount`] for a service, [`serve_claims`] for a contested name, and [`work`] for a member of a group.
//! Then read [`stream`] for messages, [`collect`] for calls, [`register_names`] and [`contest_names`] for names,
//! [`broadcast`] for groups, [`kill_counter`] for failure detection, `leader.rs` for elections, and
//! [`reject_outsider`] for authentication. The other files start processes and format results.
//!
//! Without FILE, the tour counts the words of README.md. Set `RUST_LOG=distribute=debug` to see the logs of the nodes.

use std::collections::{BTreeMap, HashMap};
use std::error::Error;
use std::fs::File;
use std::io::Read;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use distribute::error::{AuthError, ConnectError, RegistryError, TryRecvError};
use distribute::membership::MemberChange;
use distribute::monitor::{Down, DownReason};
use distribute::node::{DisconnectReason, SessionChange};
use distribute::registry::NameFamily;
use distribute::{
    Address, Config, Cookie, Event, Group, Mailbox, MailboxId, Message, Method, Name, Node, NodeName, ReplyTo,
};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::timeout;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

use crate::output::{explain, grouped, heading, median, microseconds, milliseconds, slowest};
use crate::process::{Process, launch, parent_is_done, report};

type Result<T, E = Box<dyn Error + Send + Sync>> = std::result::Result<T, E>;

const USAGE: &str =
    "usage: tour [FILE]    counts the words of FILE, by default README.md, in a cluster on this machine";

/// Time limit for every wait of the tour. It is reached only if something is wrong.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Minimum duration of the streaming part, which always sends the whole file.
const STREAM_FOR: Duration = Duration::from_secs(1);

/// Duration of the calls whose latency is measured, and of the calls before them.
const CALL_FOR: Duration = Duration::from_secs(1);
const WARM_UP_FOR: Duration = Duration::from_millis(100);

/// Maximum duration of the registrations, of the lookups, and of the broadcasts. A slow build makes fewer of them.
const REPEAT_FOR: Duration = Duration::from_secs(1);

const MAX_FILE: u64 = 8 << 20;
const MAX_WORD: usize = 100;
const PAGE: usize = 1_000;
const MAX_REGISTRATIONS: usize = 100;
const MAX_LOOKUPS: u32 = 200_000;
const LOOKUPS_PER_ROUND: u32 = 1_000;
const CONTESTS: u32 = 20;
const LINE_WORDS: usize = 10;
const MAX_LINES: usize = 1_000;

/// Printed beside the rates.
const BUILD: &str = if cfg!(debug_assertions) {
    "This is a debug build, which is many times slower. For real figures: cargo run --release -p tour"
} else {
    "This is a release build."
};

/// A word that is sent to a counter.
#[derive(Serialize, Deserialize, Message)]
#[message(tag = "tour.word")]
struct Word(String);

/// Prefix of the names of the word mailboxes, as in `words/counter-1`.
const COUNTERS: NameFamily<Word> = NameFamily::new("words");

/// Prefix of the names that all nodes claim, as in `tour.contested/1`.
const CONTESTED: NameFamily<u64> = NameFamily::new("tour.contested");

/// Group of workers, with one member on each node.
const WORKERS: Group<Work> = Group::new("tour.workers");

#[derive(Serialize, Deserialize, Message)]
#[message(tag = "tour.work")]
enum Work {
    /// Words to count.
    Line(Vec<String>),
    /// Request for the number of words counted so far.
    Total(ReplyTo<u64>),
}

#[distribute::service]
trait WordCount {
    /// Waits until the given number of words has been counted.
    #[idempotent]
    async fn wait_for(&self, total: u64);

    /// Returns the next page of counts, starting after the given word.
    #[idempotent]
    async fn page(&self, after: String) -> Vec<(String, u64)>;

    /// Returns the next number. This is a minimal call, for measuring latency.
    async fn increment(&self, number: u64) -> u64;
}

/// Waits until the named member is declared dead. Returns the microseconds from the request to its suspicion and to its
/// death.
const DETECT_DEATH: Method<NodeName, (u64, u64)> = Method::new("tour.detect_death");

/// Claims a contested name at a given time of the clock that these processes share. Returns the owner and the duration of
/// the claim.
const CLAIM: Method<(u32, SystemTime), Result<(MailboxId, Duration), String>> = Method::new("tour.claim");

/// Returns the owner of a contested name, as soon as there is one.
const OWNER: Method<u32, Result<MailboxId, String>> = Method::new("tour.owner");

/// The coordinator's monitor of a counter.
#[derive(Serialize, Deserialize, Message)]
#[message(tag = "tour.notification")]
enum Notification {
    #[serde(skip)]
    Down(Down),
}

/// Prints a line and ignores a closed standard output.
macro_rules! say {
    ($($text:tt)*) => {{
        use std::io::Write as _;
        let _ = writeln!(std::io::stdout(), $($text)*);
    }};
}

mod leader;
mod output;
mod process;

#[tokio::main]
async fn main() -> ExitCode {
    let filter: Targets = std::env::var("RUST_LOG").unwrap_or_default().parse().unwrap_or_else(|error| {
        eprintln!("RUST_LOG is ignored: {error}");
        Targets::default()
    });
    let log = tracing_subscriber::fmt::layer().with_writer(std::io::stderr);
    tracing_subscriber::registry().with(log.with_filter(filter)).init();
    let arguments: Vec<_> = std::env::args_os().skip(1).collect();
    let role: Vec<_> = arguments.iter().map(|argument| argument.to_str().unwrap_or_default()).collect();
    let outcome = match *role {
        // The tour starts its other processes with these arguments.
        ["--counter", name, cookie, join] => counter(name, cookie, join).await,
        ["--outsider", coordinator] => outsider(coordinator).await,
        ["--help" | "-h"] => {
            say!("{USAGE}");
            Ok(())
        }
        [] | [_] => {
            let path = arguments.first().map_or_else(default_file, PathBuf::from);
            match read_words(&path) {
                Ok(words) => tour(&path, &words).await,
                Err(error) => {
                    eprintln!("tour: cannot read {}: {error}", path.display());
                    return ExitCode::from(2);
                }
            }
        }
        _ => {
            eprintln!("{USAGE}");
            return ExitCode::from(2);
        }
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("tour: {}", explain(&*error));
            ExitCode::FAILURE
        }
    }
}

// Counters.

/// Counts of one counter.
#[derive(Default)]
struct Counts {
    total: u64,
    by_word: BTreeMap<String, u64>,
}

impl WordCount for watch::Sender<Counts> {
    async fn wait_for(&self, total: u64) {
        // No timeout is needed here: the deadline of the caller ends this wait.
        let _ = self.subscribe().wait_for(|counts| counts.total >= total).await;
    }

    async fn page(&self, after: String) -> Vec<(String, u64)> {
        let counts = self.borrow();
        let rest = counts.by_word.range((Bound::Excluded(after), Bound::Unbounded));
        rest.take(PAGE).map(|(word, count)| (word.clone(), *count)).collect()
    }

    async fn increment(&self, number: u64) -> u64 {
        number.wrapping_add(1)
    }
}

/// Runs a counter until its standard input ends, which happens at the latest when its parent process dies.
async fn counter(name: &str, cookie: &str, join: &str) -> Result<()> {
    let builder = Node::builder(name).strict_names().cookie(Cookie::load(cookie)?).join(join).config(Config::local());
    let node = builder.vote_dir(leader::votes(Path::new(cookie), name)?).start().await?;
    leader::serve_campaign(&node, join.parse()?)?;
    serve_detection_times(&node)?;
    serve_claims(&node)?;
    work(&node)?;
    report(node.name())?;
    // Before that, the node does not know which names are taken.
    node.ready().await?;
    count_words(&node).await?;
    parent_is_done().await;
    node.shutdown().await;
    Ok(())
}

/// Registers a mailbox for words, and serves their counts.
async fn count_words(node: &Node) -> Result<()> {
    let mut words = node.mailbox::<Word>();
    let counts = Arc::new(watch::Sender::new(Counts::default()));
    node.serve(WordCountServer::from_arc(counts.clone())).await?;
    node.registry().register(COUNTERS.name(node.name().local())?, &words).await?;
    tokio::spawn(async move {
        // Ends when the node is shut down.
        while let Some(Word(word)) = words.recv().await {
            counts.send_modify(|counts| {
                counts.total += 1;
                *counts.by_word.entry(word).or_default() += 1;
            });
        }
    });
    Ok(())
}

/// Claims a name at the same moment as all other nodes.
fn serve_claims(node: &Node) -> Result<()> {
    // Each name gets its own mailbox, because a closed mailbox loses all its names.
    let (registry, mailbox) = (node.registry(), node.mailbox());
    node.handle(CLAIM, move |(number, at)| {
        let claim = CONTESTED.name(number).map(|name| registry.register(name, &mailbox));
        async move {
            let claim = claim.map_err(|error| error.to_string())?;
            tokio::time::sleep(at.duration_since(SystemTime::now()).unwrap_or_default()).await;
            let began = Instant::now();
            let owner = match claim.await {
                Ok(registration) => registration.mailbox().clone(),
                Err(RegistryError::Taken { owner, .. }) => owner,
                Err(error) => return Err(explain(&error)),
            };
            Ok((owner, began.elapsed()))
        }
    })?;
    let registry = node.registry();
    node.handle(OWNER, move |number: u32| {
        let holder = CONTESTED.name(number).map(|name| registry.wait_for(name));
        async move {
            let holder = holder.map_err(|error| error.to_string())?.await;
            Ok(holder.map_err(|error| explain(&error))?.id().clone())
        }
    })?;
    Ok(())
}

/// A worker: a member of a group that counts words and reports the count on request.
fn work(node: &Node) -> Result<()> {
    let mut worker = node.mailbox();
    node.groups().join(WORKERS, &worker)?;
    tokio::spawn(async move {
        let mut total = 0;
        while let Some(work) = worker.recv().await {
            match work {
                Work::Line(words) => total += words.len() as u64,
                // The requester may have cancelled.
                Work::Total(reply_to) => drop(reply_to.reply(total).await),
            }
        }
    });
    Ok(())
}

/// Reports, on request, when this node detected the death of another.
fn serve_detection_times(node: &Node) -> Result<()> {
    let membership = node.membership();
    node.handle(DETECT_DEATH, move |name: NodeName| {
        let (started, mut changes) = (Instant::now(), membership.subscribe());
        async move {
            let mut suspected = 0;
            while let Some(change) = changes.next().await {
                let passed = started.elapsed().as_micros() as u64;
                match change {
                    Event::Change(MemberChange::Suspected { member, .. }) if *member.id.name() == name => {
                        suspected = passed;
                    }
                    Event::Change(MemberChange::Died { member, .. }) if *member.id.name() == name => {
                        return (suspected, passed);
                    }
                    _ => {}
                }
            }
            (suspected, 0)
        }
    })?;
    Ok(())
}

// Coordinator.

async fn tour(path: &Path, words: &[String]) -> Result<()> {
    let mut local = HashMap::<&str, u64>::new();
    for word in words {
        *local.entry(word).or_default() += 1;
    }
    say!("{} holds {} words, {} different ones.", path.display(), grouped(words.len()), grouped(local.len()));

    heading("Three nodes, three processes, one cookie");
    let directory = tempfile::tempdir()?;
    let cookie_file = directory.path().join("cookie");
    let cookie = Cookie::load_or_generate(&cookie_file)?;
    let began = Instant::now();
    let builder = Node::builder("coordinator@127.0.0.1:0").strict_names().cookie(cookie).config(Config::local());
    let node = builder.vote_dir(leader::votes(&cookie_file, "coordinator")?).start().await?;
    serve_detection_times(&node)?;
    serve_claims(&node)?;
    work(&node)?;
    let mut events = node.subscribe();
    say!("{} runs in process {}.", node.name(), std::process::id());
    let cookie_file = cookie_file.to_str().ok_or("the temporary directory has a name that is not UTF-8")?;
    let mut counters = Vec::new();
    for name in ["counter-1@127.0.0.1:0", "counter-2@127.0.0.1:0"] {
        let (process, name): (_, NodeName) = launch(&["--counter", name, cookie_file, node.name().as_str()]).await?;
        say!("{name} runs in process {}.", process.id());
        let began = Instant::now();
        node.connect(&name).await?;
        say!("The connection, with authentication of both sides, took {}.", milliseconds(began.elapsed()));
        let words = node.registry().wait_for(COUNTERS.name(name.local())?).timeout(TIMEOUT).await?;
        counters.push(Counter { process, node: name, words });
    }
    say!("They share a new random cookie, in a file that only its owner can read.");
    say!("Starting the nodes and finding their mailboxes by name took {}.", milliseconds(began.elapsed()));

    heading("Messages");
    let (passes, took) = stream(&node, &counters, words).await?;
    let sent = passes * words.len() as u64;
    if sent == 0 {
        say!("There was nothing to send.");
    } else {
        say!("Sent the words of the file {} times over, each word as a message of its own,", grouped(passes));
        say!("alternately to one mailbox in each counter: {} messages in {:.2} s,", grouped(sent), took.as_secs_f64());
        say!("from the first send until both counters had counted the last word.");
        say!("That is {} messages per second, counting included.", grouped((sent as f64 / took.as_secs_f64()) as u64));
        say!("{BUILD}");
    }

    heading("Counts, collected by calls");
    let began = Instant::now();
    let counts = collect(&node, &counters).await?;
    say!("The counters answered with {} counts in {}.", grouped(counts.len()), milliseconds(began.elapsed()));
    let mut top: Vec<_> = counts.iter().collect();
    top.sort_by(|(a, m), (b, n)| n.cmp(m).then(a.cmp(b)));
    for (word, count) in top.into_iter().take(10) {
        say!("{:>12}  {word}", grouped(count / passes));
    }
    let expected = local.iter().map(|(word, count)| (word.to_string(), count * passes));
    if counts != expected.collect() {
        return Err("the counts differ from those of a local count".into());
    }
    say!("All of them equal a local count: every message was delivered, and none twice.");

    heading("Call latency");
    call_and_measure(&node, &counters, WARM_UP_FOR).await?;
    let mut latencies = call_and_measure(&node, &counters, CALL_FOR).await?;
    latencies.sort();
    let percentile = |percent: usize| microseconds(latencies[latencies.len() * percent / 100]);
    say!("{} calls with one number each were made one after the other, alternately to", grouped(latencies.len()));
    say!("both counters: median {}, 99th percentile {}.", percentile(50), percentile(99));
    say!("{BUILD}");

    heading("Names");
    register_names(&node).await?;

    heading("Three nodes claim one name");
    contest_names(&node, &counters).await?;

    heading("A group");
    broadcast(&node, words).await?;

    heading("A member dies");
    kill_counter(&node, &mut counters, cookie_file).await?;

    heading("Leaders are frozen and killed");
    leader::fail_leaders(&node, &mut counters, cookie_file).await?;

    heading("An outsider with another cookie");
    reject_outsider(&node).await?;

    heading("Encryption");
    say!("QUIC version 1 with TLS 1.3, and no other version of either. Both ends of a connection present a");
    say!("certificate, signed by an authority whose key each node derives from the cookie; then each proves in");
    say!("its HELLO, keyed by a second secret and bound to this TLS channel, that it holds the cookie.");
    say!("Keys are agreed by X25519MLKEM768 wherever both nodes have the default TLS provider, as here.");

    heading("Shutdown");
    let began = Instant::now();
    for counter in &mut counters {
        counter.process.stop().await?;
    }
    let mut left = 0;
    while left < counters.len() {
        match within("the counters' leave", TIMEOUT, async { Ok(events.next().await) }).await? {
            Some(Event::Change(SessionChange::Down { reason, .. })) => match reason {
                DisconnectReason::Left => left += 1,
                // This event belongs to the killed process.
                DisconnectReason::Dead | DisconnectReason::ConnectionLost | DisconnectReason::Superseded => {}
                other => return Err(format!("expected a node to leave, got {other:?}").into()),
            },
            Some(_) => {}
            None => return Err("the node has stopped".into()),
        }
    }
    node.shutdown().await;
    say!("Both counters left gracefully, and the coordinator was notified, in {}.", milliseconds(began.elapsed()));
    Ok(())
}

/// A counter, as seen by the coordinator.
struct Counter {
    process: Process,
    node: NodeName,
    words: Address<Word>,
}

/// Sends all words repeatedly, then waits until they are counted. Returns the number of passes and the duration.
async fn stream(node: &Node, counters: &[Counter], words: &[String]) -> Result<(u64, Duration)> {
    let began = Instant::now();
    let mut passes = 0;
    let mut sent = vec![0; counters.len()];
    while passes == 0 || (began.elapsed() < STREAM_FOR && !words.is_empty()) {
        for page in words.chunks(PAGE) {
            within("sending words", TIMEOUT, send_words(counters, page, &mut sent)).await?;
        }
        passes += 1;
    }
    // Calls are not ordered with messages, so the call states the count to wait for.
    for (counter, sent) in counters.iter().zip(sent) {
        WordCountClient::new(node, &counter.node).wait_for(sent).timeout(TIMEOUT).await?;
    }
    Ok((passes, began.elapsed()))
}

/// Sends words to the counters in turn, and counts them for each one.
async fn send_words(counters: &[Counter], words: &[String], sent: &mut [u64]) -> Result<()> {
    for (n, word) in words.iter().enumerate() {
        let to = n % counters.len();
        // Waits while the mailbox is full. This is the backpressure.
        counters[to].words.send(Word(word.clone())).await?;
        sent[to] += 1;
    }
    Ok(())
}

/// Fetches the counts of all counters, page by page, and adds them up.
async fn collect(node: &Node, counters: &[Counter]) -> Result<HashMap<String, u64>> {
    let mut all = HashMap::new();
    for counter in counters {
        let mut last = String::new();
        loop {
            let page = WordCountClient::new(node, &counter.node).page(last).timeout(TIMEOUT).await?;
            let Some((word, _)) = page.last() else { break };
            last = word.clone();
            for (word, count) in page {
                *all.entry(word).or_default() += count;
            }
        }
    }
    Ok(all)
}

/// Calls the counters in turn for a time, and at least once. Returns the latencies.
async fn call_and_measure(node: &Node, counters: &[Counter], time: Duration) -> Result<Vec<Duration>> {
    let end = Instant::now() + time;
    let mut latencies = Vec::new();
    while latencies.is_empty() || Instant::now() < end {
        let number = latencies.len() as u64;
        let callee = &counters[latencies.len() % counters.len()].node;
        let began = Instant::now();
        let next = WordCountClient::new(node, callee).increment(number).timeout(TIMEOUT).await?;
        latencies.push(began.elapsed());
        if next != number + 1 {
            return Err(format!("{callee} returned {next} for {number}").into());
        }
    }
    Ok(latencies)
}

/// Registers and looks up names, and measures the latency.
async fn register_names(node: &Node) -> Result<()> {
    const ENTRIES: NameFamily<u64> = NameFamily::new("tour.entry");
    let (registry, mailbox) = (node.registry(), node.mailbox());
    let names = || registry.entries().into_iter().map(|entry| entry.name).collect::<Vec<_>>();
    let before = names();
    say!("All nodes know the same names, here {}.", before.join(" and "));
    let mut times = Vec::new();
    let mut last = None;
    let end = Instant::now() + REPEAT_FOR;
    for n in (0..MAX_REGISTRATIONS).take_while(|_| Instant::now() < end) {
        let began = Instant::now();
        last = Some(registry.register(ENTRIES.name(n)?, &mailbox).timeout(TIMEOUT).await?);
        times.push(began.elapsed());
    }
    times.sort();
    let registered = times.len();
    say!("{registered} names registered one after the other, each granted by a majority of its arbiters:");
    say!("median {}, maximum {}.", median(&times), slowest(&times));

    let name: Name<Word> = Name::parse(before[0].to_string())?;
    let began = Instant::now();
    let mut lookups = 0;
    while lookups == 0 || (lookups < MAX_LOOKUPS && began.elapsed() < REPEAT_FOR) {
        for _ in 0..LOOKUPS_PER_ROUND {
            std::hint::black_box(registry.lookup(name.clone())?);
        }
        lookups += LOOKUPS_PER_ROUND;
    }
    say!(
        "A lookup reads memory: {} of them took {} ns each.",
        grouped(lookups),
        (began.elapsed() / lookups).as_nanos()
    );

    let Some(last) = last else { return Ok(()) };
    let began = Instant::now();
    drop(mailbox);
    if registry.lookup(last.name().clone()) != Err(RegistryError::NotFound) {
        return Err("a mailbox that is closed is found by its name".into());
    }
    let mut changes = registry.subscribe(ENTRIES);
    within("removing the names of a closed mailbox", TIMEOUT, async {
        while names() != before {
            changes.next().await.ok_or("the node has ended")?;
        }
        Ok(())
    })
    .await?;
    say!("Their mailbox is dropped: all {registered} names are removed {} later.", milliseconds(began.elapsed()));
    Ok(())
}

/// Lets all nodes claim the same name at the same moment, repeatedly.
async fn contest_names(node: &Node, counters: &[Counter]) -> Result<()> {
    let nodes: Vec<_> = [node.name()].into_iter().chain(counters.iter().map(|counter| &counter.node)).collect();
    let mut wins = BTreeMap::<_, u32>::new();
    let mut times = Vec::new();
    for number in 0..CONTESTS {
        let at = SystemTime::now() + Duration::from_millis(20);
        let results = call_all(node, &nodes, CLAIM, (number, at)).await?;
        let winners: Vec<_> =
            nodes.iter().zip(&results).filter(|(at, (owner, _))| owner.node().name() == **at).collect();
        let [(winner, (holder, _))] = winners[..] else {
            return Err(format!("{} claims of one name were granted", winners.len()).into());
        };
        if results.iter().any(|(owner, _)| owner != holder) {
            return Err("a rejected claim reported another owner".into());
        }
        if call_all(node, &nodes, OWNER, number).await?.iter().any(|seen| seen != holder) {
            return Err("not all nodes see one owner".into());
        }
        *wins.entry(winner.local()).or_default() += 1;
        times.extend(results.iter().map(|(_, took)| *took));
    }
    times.sort();
    let wins: Vec<_> = wins.iter().map(|(node, wins)| format!("{node} {wins}")).collect();
    say!("{CONTESTS} names, each claimed by all three at one moment: exactly one got each ({}).", wins.join(", "));
    say!("The errors of the other two named the owner, and all three nodes find it by the name.");
    say!("Half of the claims were decided within {}, the slowest after {}.", median(&times), slowest(&times));
    Ok(())
}

/// Calls a method on all nodes at once.
async fn call_all<Q, A>(
    node: &Node,
    nodes: &[&NodeName],
    method: Method<Q, Result<A, String>>,
    request: Q,
) -> Result<Vec<A>>
where
    Q: Message,
    A: Message,
{
    let responses = node.multicall(nodes.iter().copied(), method, request).timeout(TIMEOUT).await;
    responses.into_iter().map(|response| Ok(response??)).collect()
}

/// Broadcasts the words to all members of a group, and asks each member for its count.
async fn broadcast(node: &Node, words: &[String]) -> Result<()> {
    let groups = node.groups();
    let mut changes = groups.subscribe(WORKERS);
    within("waiting for the workers", TIMEOUT, async {
        while groups.count(WORKERS) < 3 {
            changes.next().await.ok_or("the node has ended")?;
        }
        Ok(())
    })
    .await?;
    let mut lines = Vec::new();
    let began = Instant::now();
    for line in words.chunks(LINE_WORDS).take(MAX_LINES).take_while(|_| began.elapsed() < REPEAT_FOR) {
        lines.push(line);
        let report = groups.send_all(WORKERS, &Work::Line(line.to_vec())).patience(TIMEOUT).await?;
        if let [(member, reason), ..] = report.skipped() {
            return Err(format!("a broadcast has skipped {member}: {reason:?}").into());
        }
    }
    let totals = groups.gather(WORKERS, Work::Total).timeout(TIMEOUT).await;
    let took = began.elapsed();
    let expected = lines.iter().map(|line| line.len() as u64).sum::<u64>();
    if totals.len() != 3 || totals.iter().any(|(_, total)| *total != Ok(expected)) {
        return Err(format!("each of three workers should have counted {expected} words: {totals:?}").into());
    }
    say!(
        "{}, one mailbox on each node, got {} lines of up to {LINE_WORDS} words",
        WORKERS.name(),
        grouped(lines.len())
    );
    say!("by as many broadcasts in {}. Each one waited only for space in the mailboxes.", milliseconds(took));
    say!("A gather returned {} words for each of the three, which equals a local count.", grouped(expected));
    Ok(())
}

/// Kills a counter, reports how the other nodes detected its death, and restarts it.
async fn kill_counter(node: &Node, counters: &mut [Counter], cookie_file: &str) -> Result<()> {
    let membership = node.membership();
    within("waiting for all members", TIMEOUT, async { Ok(membership.wait_for_alive(1 + counters.len()).await) })
        .await?;
    let alive: Vec<_> = membership.alive().iter().map(|id| id.name().local().to_string()).collect();
    say!("Each counter joined through one seed. The members are {}.", alive.join(", "));
    let [survivor, victim] = counters else { return Err("the tour has two counters".into()) };
    let name = COUNTERS.name(victim.node.local())?;
    let mut notifications = node.mailbox();
    notifications.monitor_until_dead(&victim.words, Notification::Down);
    let before = membership.member(&victim.node).ok_or("the victim is no member")?;
    let reports = [node.name(), &survivor.node].map(|at| {
        let (at, call) = (at.clone(), node.call(at, DETECT_DEATH, victim.node.clone()).timeout(TIMEOUT));
        tokio::spawn(async move { (at, call.await) })
    });
    // Both nodes must have the request before the victim dies.
    WordCountClient::new(node, &survivor.node).increment(0).await?;
    let killed = Instant::now();
    victim.process.kill().await?;
    say!("Process {} is killed (SIGKILL): it does not leave gracefully.", victim.process.id());
    for report in reports {
        let (at, seen) = report.await?;
        let (suspected, dead) = seen?;
        say!(
            "{:>12} suspected it after {:.1} s, and declared it dead after {:.1} s.",
            at.local(),
            suspected as f64 / 1e6,
            dead as f64 / 1e6
        );
    }
    let replacement = take_over(node, &mut notifications, &name, killed).await?;
    let mut changes = membership.subscribe();
    let began = Instant::now();
    // This releases the name.
    drop(replacement);
    let arguments = ["--counter", victim.node.as_str(), cookie_file, node.name().as_str()];
    (victim.process, _) = launch::<NodeName>(&arguments).await?;
    victim.words = node.registry().wait_for(name).timeout(TIMEOUT).await?;
    let back = within("restarting the counter", TIMEOUT, async {
        loop {
            match changes.next().await.ok_or("the node has ended")? {
                Event::Change(MemberChange::Joined(member)) if *member.id.name() == victim.node => {
                    return Ok(member);
                }
                _ => {}
            }
        }
    })
    .await?;
    say!("After a restart, it joined within {}, under the same name,", milliseconds(began.elapsed()));
    say!("with a new generation: {} after {}.", back.id.generation(), before.id.generation());
    if *victim.words.node() != back.id {
        return Err(format!("the name of the restarted counter belongs to {}", victim.words.node()).into());
    }
    say!("It has registered its name again, which the replacement had released.");
    if !matches!(notifications.try_recv(), Err(TryRecvError::Empty)) {
        return Err("there was a second down notification".into());
    }
    Ok(())
}

/// Waits for the down notification of a counter, and claims its name at once.
async fn take_over(
    node: &Node,
    notifications: &mut Mailbox<Notification>,
    name: &Name<Word>,
    killed: Instant,
) -> Result<Mailbox<Word>> {
    let Notification::Down(down) = timeout(TIMEOUT, notifications.recv()).await?.ok_or("the node has stopped")?;
    let after = killed.elapsed();
    if down.reason != DownReason::NodeDead {
        return Err(format!("the monitor of the killed counter reported {:?}", down.reason).into());
    }
    say!(
        "The coordinator's monitor of the counter's mailbox reported {:?} after {:.1} s.",
        down.reason,
        after.as_secs_f64()
    );
    let registry = node.registry();
    if !matches!(registry.lookup(name.clone()), Err(RegistryError::NotFound)) {
        return Err(format!("{name} is not free after the down notification").into());
    }
    let (began, mut replacement) = (Instant::now(), node.mailbox());
    registry.register(name.clone(), &replacement).timeout(TIMEOUT).await?;
    say!("{name} was free by then, and a replacement owns it {} later.", milliseconds(began.elapsed()));
    registry.send(name.clone(), Word("successor".into())).await?;
    timeout(TIMEOUT, replacement.recv()).await?.ok_or("the node has stopped")?;
    Ok(replacement)
}

// Untrusted node.

/// Report of the untrusted node.
#[derive(Serialize, Deserialize)]
struct Rejection {
    node: NodeName,
    text: String,
    is_wrong_cookie: bool,
    took: Duration,
}

/// Runs a node with a different cookie. It dials the coordinator, and then waits to be dialled.
async fn outsider(coordinator: &str) -> Result<()> {
    let coordinator = NodeName::parse(coordinator)?;
    let node = Node::builder("outsider@127.0.0.1:0").strict_names().cookie(Cookie::generate()).start().await?;
    let rejection = expect_rejection(&node, &coordinator).await?;
    report(&rejection)?;
    parent_is_done().await;
    node.shutdown().await;
    Ok(())
}

/// Dials a node that must reject the connection.
async fn expect_rejection(node: &Node, at: &NodeName) -> Result<Rejection> {
    let began = Instant::now();
    let Err(error) = node.connect(at).await else {
        return Err(format!("{at} accepted {}, which has another cookie", node.name()).into());
    };
    let is_wrong_cookie = matches!(error, ConnectError::Auth(AuthError::WrongCookie));
    Ok(Rejection { node: node.name().clone(), text: explain(&error), is_wrong_cookie, took: began.elapsed() })
}

/// Checks that this node and the untrusted node reject each other, whichever dials.
async fn reject_outsider(node: &Node) -> Result<()> {
    let (mut process, theirs): (_, Rejection) = launch(&["--outsider", node.name().as_str()]).await?;
    let ours = expect_rejection(node, &theirs.node).await?;
    say!("{} runs in process {}, without the cookie of the cluster.", theirs.node, process.id());
    say!("It dialled the coordinator, and was rejected after {}:\n    {}", milliseconds(theirs.took), theirs.text);
    say!("The coordinator dialled it, and failed after {}:\n    {}", milliseconds(ours.took), ours.text);
    if !(theirs.is_wrong_cookie && ours.is_wrong_cookie) {
        return Err("the outsider was rejected for another reason than its cookie".into());
    }
    say!("Both errors are `ConnectError::Auth(AuthError::WrongCookie)`. The side that dials sees a certificate");
    say!("first, so it aborts the TLS handshake. If it continued, the other side would reject it,");
    say!("because it has to present a certificate as well.");
    process.stop().await
}

async fn within<T>(what: &str, limit: Duration, wait: impl Future<Output = Result<T>>) -> Result<T> {
    let late = |_| format!("{what} took longer than {limit:?}");
    timeout(limit, wait).await.map_err(late)?
}

// Words.

fn default_file() -> PathBuf {
    let repository = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2);
    let readme = repository.map(|repository| repository.join("README.md"));
    readme.filter(|readme| readme.exists()).unwrap_or_else(|| "README.md".into())
}

/// Reads the words of any file. Invalid UTF-8 separates words, and long words are truncated.
fn read_words(path: &Path) -> std::io::Result<Vec<String>> {
    let file = File::open(path)?;
    let mut bytes = Vec::new();
    file.take(MAX_FILE + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_FILE {
        bytes.truncate(MAX_FILE as usize);
        say!("Only the first {} MiB of the file are read.", MAX_FILE >> 20);
    }
    let text = String::from_utf8_lossy(&bytes).to_lowercase();
    let words = text.split(|c: char| !c.is_alphanumeric()).filter(|word| !word.is_empty());
    Ok(words.map(|word| word.chars().take(MAX_WORD).collect()).collect())
}
