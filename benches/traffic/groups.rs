//! Groups of compared loads, with their targets.

use distribute::{Address, Bytes};
use measure::figures::resident_kib;
use quinn::Connection;
use tokio::task::JoinSet;

use crate::baseline::{self, MuxCalls, Pace, StreamCalls};
use crate::far::{Addresses, Far, Secrets};
use crate::load::{Contender, Sample, start_callers};
use crate::ours::{self, BLOCK_HANDLER, BLOCK_TASK, Pair, Reading, send_to_all};
use crate::{LARGE, SMALL, tarpc};

/// Number of senders of large messages.
const SENDERS: usize = 4;

/// Loads that take turns, and the table rows that result.
pub(crate) struct Group {
    pub(crate) contenders: Vec<Contender>,
    pub(crate) rows: Vec<Row>,
    /// Notes below the table.
    pub(crate) notes: Vec<String>,
    /// Keeps the near nodes running, because addresses do not.
    _pairs: Vec<Pair>,
}

pub(crate) const LONG_PATH: &str = "long-path";

/// Names of all groups.
pub(crate) const GROUPS: [&str; 13] = [
    "call",
    "calls-16",
    "calls-64",
    "calls-256",
    "one-way-64",
    "one-way-1k",
    "one-way-1m",
    "call-beside-bulk",
    LONG_PATH,
    "blocking",
    "local",
    "unread",
    "peers",
];

/// A row of the table.
pub(crate) struct Row {
    pub(crate) what: String,
    pub(crate) quantity: Quantity,
    pub(crate) ours: String,
    /// Contenders to compare with. In each round, the best of them counts.
    pub(crate) baseline: Vec<String>,
    pub(crate) target: Target,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Quantity {
    PerSecond,
    MibPerSecond,
    BesideMibPerSecond,
    P50,
    P99,
    Cpu,
}

impl Quantity {
    pub(crate) fn of(self, sample: &Sample) -> f64 {
        match self {
            Self::PerSecond | Self::MibPerSecond => sample.per_second,
            Self::BesideMibPerSecond => sample.beside_per_second,
            Self::P50 => sample.p50_us,
            Self::P99 => sample.p99_us,
            Self::Cpu => sample.cpu_us,
        }
    }

    pub(crate) fn more_is_better(self) -> bool {
        matches!(self, Self::PerSecond | Self::MibPerSecond | Self::BesideMibPerSecond)
    }
}

/// Target of a row.
#[derive(Clone, Copy)]
pub(crate) enum Target {
    None,
    /// Ratio to the baseline: a minimum or a maximum, depending on the quantity.
    Ratio(f64),
    /// Value of this library: a minimum or a maximum, depending on the quantity.
    Value(f64),
}

/// Both ends, as the setup of a group uses them.
struct Ends<'a> {
    secrets: &'a Secrets,
    places: &'a Addresses,
}

impl Ends<'_> {
    /// Returns the target on loopback, or with `--mtu`.
    fn ratio(&self, loopback: f64, between_hosts: f64) -> Target {
        Target::Ratio(if self.secrets.mtu.is_some() { between_hosts } else { loopback })
    }

    async fn raw(&self) -> Connection {
        let raw = self.secrets.raw();
        raw.endpoint().connect_with(raw.client(), self.places.raw, "localhost").unwrap().await.unwrap()
    }

    async fn tarpc(&self) -> tarpc::Calls {
        tarpc::Calls::connect(&self.secrets.raw(), self.places.tarpc, SMALL).await
    }

    async fn pair(&self) -> Pair {
        Pair::connect(ours::start("near", &self.secrets.cookie).await, &self.places.node).await
    }
}

/// Sets up a group: connections, mailboxes and loads.
pub(crate) async fn build(name: &str, secrets: &Secrets, far: &mut Far) -> Group {
    let places = far.places.clone();
    let ends = &Ends { secrets, places: &places };
    match name {
        "call" => one_caller(ends).await,
        "calls-16" => many_callers(ends, 16, [Target::None, Target::None]).await,
        "calls-64" => many_callers(ends, 64, [ends.ratio(2.5, 2.4), Target::Ratio(0.4)]).await,
        "calls-256" => many_callers(ends, 256, [ends.ratio(3.5, 3.0), Target::None]).await,
        "one-way-64" => small_messages(ends).await,
        "one-way-1k" => messages_of_1k(ends).await,
        "one-way-1m" => large_messages(ends).await,
        "call-beside-bulk" => call_beside_bulk(ends).await,
        LONG_PATH => long_path(ends).await,
        "blocking" => beside_blocking_handler(ends).await,
        "local" => local(ends).await,
        "unread" => unread(ends, far).await,
        "peers" => peers(ends, far).await,
        other => unreachable!("{other} is no group"),
    }
}

fn row(what: impl Into<String>, quantity: Quantity, ours: impl Into<String>, baseline: &[&str], target: Target) -> Row {
    let baseline = baseline.iter().map(|name| (*name).to_owned()).collect();
    Row { what: what.into(), quantity, ours: ours.into(), baseline, target }
}

async fn small_messages(ends: &Ends<'_>) -> Group {
    let (raw, pair) = (ends.raw().await, ends.pair().await);
    let (one, many) = (pair.open(1).await, pair.open(1000).await);
    let reading = pair.open_readings().await;
    let (to_channel, message) = (raw.clone(), payload(SMALL));
    let for_many = message.clone();
    let contenders = vec![
        Contender::far("raw", move |tasks| baseline::messages(tasks, &raw, SMALL)),
        Contender::far("raw into a channel", move |tasks| baseline::messages_to_channel(tasks, &to_channel, SMALL)),
        Contender::far("ours", move |tasks| send_to_all(tasks, one.clone(), &message)),
        Contender::far("ours to 1000", move |tasks| send_to_all(tasks, many.clone(), &for_many)),
        Contender::far("ours of a struct", move |tasks| send_to_all(tasks, vec![reading.clone()], &Reading::example())),
    ];
    let rate = Quantity::PerSecond;
    let rows = vec![
        row("one-way 64 B", rate, "ours", &["raw"], Target::Ratio(0.85)),
        row("one-way 64 B, raw into a channel", rate, "ours", &["raw into a channel"], Target::None),
        row("one-way struct of 64 B", rate, "ours of a struct", &["raw"], Target::None),
        row("one-way 64 B to 1000 mailboxes, beside to one", rate, "ours to 1000", &["ours"], Target::Ratio(0.5)),
    ];
    Group { contenders, rows, notes: Vec::new(), _pairs: vec![pair] }
}

async fn messages_of_1k(ends: &Ends<'_>) -> Group {
    const SIZE: usize = 1024;
    let (raw, pair) = (ends.raw().await, ends.pair().await);
    let (addresses, message) = (pair.open(1).await, payload(SIZE));
    let contenders = vec![
        Contender::far("raw", move |tasks| baseline::messages(tasks, &raw, SIZE)),
        Contender::far("ours", move |tasks| send_to_all(tasks, addresses.clone(), &message)),
    ];
    let rows = vec![row("one-way 1 KiB", Quantity::PerSecond, "ours", &["raw"], ends.ratio(0.85, 1.0))];
    Group { contenders, rows, notes: Vec::new(), _pairs: vec![pair] }
}

const RAW_BULK: &[&str] = &["raw", "raw acknowledged"];

async fn large_messages(ends: &Ends<'_>) -> Group {
    let (pair, tarpc, message) = (ends.pair().await, ends.tarpc().await, payload(LARGE));
    let contenders = vec![
        raw_bulk("raw", ends.raw().await, Pace::Taken),
        raw_bulk("raw acknowledged", ends.raw().await, Pace::Acknowledged),
        Contender::far("tarpc", move |tasks| tarpc.send(tasks, SENDERS, &message)),
        bulk("ours", &pair).await,
    ];
    let rate = Quantity::MibPerSecond;
    let rows = vec![
        row("1 MiB messages", rate, "ours", &["tarpc"], ends.ratio(1.1, 0.65)),
        row("1 MiB messages", rate, "ours", RAW_BULK, Target::None),
    ];
    Group { contenders, rows, notes: Vec::new(), _pairs: vec![pair] }
}

fn raw_bulk(name: &str, raw: Connection, pace: Pace) -> Contender {
    Contender::far(name, move |tasks| baseline::large_messages(tasks, &raw, SENDERS, LARGE, pace))
}

async fn bulk(name: &str, pair: &Pair) -> Contender {
    let (addresses, message) = (pair.open(1).await, payload(LARGE));
    Contender::far(name, move |tasks| send_bulk(tasks, &addresses, &message))
}

fn send_bulk(tasks: &mut JoinSet<()>, addresses: &[Address<Bytes>], message: &Bytes) {
    (0..SENDERS).for_each(|_| send_to_all(tasks, addresses.to_vec(), message));
}

const RAW_CALLS: &[&str] = &["raw streams", "raw mux"];

async fn one_caller(ends: &Ends<'_>) -> Group {
    let rows = vec![
        row("one call, p50", Quantity::P50, "ours", &["tarpc"], Target::Ratio(1.0)),
        row("one call, p50", Quantity::P50, "ours", RAW_CALLS, Target::None),
        row("one call, p99", Quantity::P99, "ours", &["tarpc"], Target::None),
    ];
    calls(ends, 1, rows).await
}

/// `targets` apply to the rate and the CPU time, beside tarpc.
async fn many_callers(ends: &Ends<'_>, callers: usize, targets: [Target; 2]) -> Group {
    let what = format!("{callers} callers");
    let rows = vec![
        row(&what, Quantity::PerSecond, "ours", &["tarpc"], targets[0]),
        row(&what, Quantity::PerSecond, "ours", RAW_CALLS, Target::None),
        row(format!("{what}, p99"), Quantity::P99, "ours", &["tarpc"], Target::None),
        row(what + ", CPU per call", Quantity::Cpu, "ours", &["tarpc"], targets[1]),
    ];
    calls(ends, callers, rows).await
}

async fn calls(ends: &Ends<'_>, callers: usize, rows: Vec<Row>) -> Group {
    let (raw, tarpc, pair) = (ends.raw().await, [ends.tarpc().await], ends.pair().await);
    let (streams, ours) = ([StreamCalls::new(&raw, SMALL)], [pair.calls(SMALL)]);
    let contenders = vec![
        Contender::near("raw streams", move |tasks, counters| start_callers(tasks, counters, callers, &streams)),
        Contender::near("raw mux", move |tasks, counters| {
            start_callers(tasks, counters, callers, &[MuxCalls::start(&raw, SMALL)]);
        }),
        Contender::near("tarpc", move |tasks, counters| start_callers(tasks, counters, callers, &tarpc)),
        Contender::near("ours", move |tasks, counters| start_callers(tasks, counters, callers, &ours)),
    ];
    Group { contenders, rows, notes: Vec::new(), _pairs: vec![pair] }
}

/// On a slow path, a load would not end before the next one starts. Raw quinn takes no part, to keep the run short.
async fn long_path(ends: &Ends<'_>) -> Group {
    let mut group = call_beside_bulk(ends).await;
    group.contenders.retain(|contender| !contender.name.starts_with("raw"));
    // TCP may deliver messages for many seconds after its load has stopped, so tarpc runs last.
    group.contenders.reverse();
    group.rows.retain(|row| row.baseline == ["tarpc"]);
    group.rows.iter_mut().for_each(|row| row.target = Target::None);
    group
}

async fn call_beside_bulk(ends: &Ends<'_>) -> Group {
    let (raw, tarpc, pair) = (ends.raw().await, [ends.tarpc().await], ends.pair().await);
    let (addresses, message) = (pair.open(1).await, payload(LARGE));
    let (for_tarpc, calls) = (message.clone(), [pair.calls(SMALL)]);
    let contenders = vec![
        raw_call_beside_bulk("raw", raw.clone(), Pace::Taken),
        raw_call_beside_bulk("raw acknowledged", raw, Pace::Acknowledged),
        Contender::near("tarpc", move |tasks, counters| {
            tarpc[0].send(tasks, SENDERS, &for_tarpc);
            start_callers(tasks, counters, 1, &tarpc);
        }),
        Contender::near("ours", move |tasks, counters| {
            send_bulk(tasks, &addresses, &message);
            start_callers(tasks, counters, 1, &calls);
        }),
    ];
    let rows = vec![
        row("call beside bulk, p50", Quantity::P50, "ours", &["tarpc"], Target::None),
        row("call beside bulk, p50", Quantity::P50, "ours", RAW_BULK, Target::None),
        row("call beside bulk, p99", Quantity::P99, "ours", &["tarpc"], Target::Value(3000.0)),
        row("bulk beside a call", Quantity::BesideMibPerSecond, "ours", &["tarpc"], Target::None),
    ];
    Group { contenders, rows, notes: Vec::new(), _pairs: vec![pair] }
}

fn raw_call_beside_bulk(name: &str, raw: Connection, pace: Pace) -> Contender {
    Contender::near(name, move |tasks, counters| {
        baseline::large_messages(tasks, &raw, SENDERS, LARGE, pace);
        start_callers(tasks, counters, 1, &[StreamCalls::new(&raw, SMALL)]);
    })
}

/// A blocked thread reduces the rate in any case. It must make no difference that a handler blocks it.
async fn beside_blocking_handler(ends: &Ends<'_>) -> Group {
    const CALLERS: usize = 64;
    let pair = ends.pair().await;
    let contenders = [("blocked task", BLOCK_TASK), ("blocked handler", BLOCK_HANDLER)].map(|(name, method)| {
        let (pair, calls) = (pair.clone(), [pair.calls(SMALL)]);
        Contender::near(name, move |tasks, counters| {
            pair.call_blocking(tasks, method.clone());
            start_callers(tasks, counters, CALLERS, &calls);
        })
    });
    let what = "64 callers beside a handler that blocks for 2 ms";
    let rows = vec![row(what, Quantity::PerSecond, "blocked handler", &["blocked task"], Target::Ratio(0.9))];
    Group { contenders: contenders.into(), rows, notes: Vec::new(), _pairs: vec![pair] }
}

async fn local(ends: &Ends<'_>) -> Group {
    let pair = ends.pair().await;
    let node = pair.near.clone();
    let contenders = vec![Contender::near("ours", move |tasks, counters| ours::send_within(&node, tasks, counters))];
    let rows = vec![row("send on one node, 64 B", Quantity::PerSecond, "ours", &[], Target::Value(5e6))];
    Group { contenders, rows, notes: Vec::new(), _pairs: vec![pair] }
}

/// Numbers of full, unread mailboxes on the connection.
const UNREAD: [u32; 4] = [0, 1, 100, 1000];

async fn unread(ends: &Ends<'_>, far: &mut Far) -> Group {
    const CALLERS: usize = 64;
    let mut group = Group { contenders: Vec::new(), rows: Vec::new(), notes: Vec::new(), _pairs: Vec::new() };
    for unread in UNREAD {
        let pair = ends.pair().await;
        let before = resident_mib(far);
        pair.fill_unread(unread, SMALL).await;
        let grown = resident_mib(far) - before;
        group
            .notes
            .push(format!("{unread} full mailboxes of 64 B messages: {grown:.1} MiB resident, both ends together"));
        let (calls, addresses, message) = ([pair.calls(SMALL)], pair.open(1).await, payload(SMALL));
        let messages = Contender::far(format!("messages, {unread}"), move |tasks| {
            send_to_all(tasks, addresses.clone(), &message);
        });
        let calls = Contender::near(format!("calls, {unread}"), move |tasks, counters| {
            start_callers(tasks, counters, CALLERS, &calls);
        });
        group.contenders.extend([messages, calls]);
        group._pairs.push(pair);
    }
    for (what, kind) in [("one-way 64 B", "messages"), ("calls, 64 callers", "calls")] {
        for unread in &UNREAD[1..] {
            let (ours, unloaded) = (format!("{kind}, {unread}"), format!("{kind}, 0"));
            let what = format!("{what}, {unread} unread");
            group.rows.push(row(&what, Quantity::PerSecond, &ours, &[&unloaded], Target::Ratio(0.9)));
            group.rows.push(row(what + ", CPU", Quantity::Cpu, &ours, &[&unloaded], Target::Ratio(1.15)));
        }
    }
    group
}

/// Numbers of connected peers that share the same load.
const PEERS: [u32; 4] = [1, 10, 100, 200];

async fn peers(ends: &Ends<'_>, far: &mut Far) -> Group {
    const CALLERS: usize = 64;
    let mut group = Group { contenders: Vec::new(), rows: Vec::new(), notes: Vec::new(), _pairs: Vec::new() };
    // A member would introduce its peers to each other, and they would form a cluster during the measurement.
    let near = ours::builder("near", &ends.secrets.cookie).hidden().start().await.unwrap();
    let first = Pair::connect(near, &ends.places.node).await;
    let mut pairs = Vec::new();
    for peers in PEERS {
        let (added, before) = (peers - pairs.len() as u32, resident_mib(far));
        pairs.extend(first.connect_peers(added).await);
        let grown = 1024.0 * (resident_mib(far) - before) / f64::from(added);
        group
            .notes
            .push(format!("{peers} peers: {grown:.0} KiB for each new one, its node and both ends of its connection"));
        let mut addresses = Vec::new();
        for pair in &pairs {
            addresses.extend(pair.open(1).await);
        }
        let (calls, message): (Vec<_>, _) = (pairs.iter().map(|pair| pair.calls(SMALL)).collect(), payload(SMALL));
        group.contenders.push(Contender::far(format!("messages, {peers}"), move |tasks| {
            send_to_all(tasks, addresses.clone(), &message);
        }));
        group.contenders.push(Contender::near(format!("calls, {peers}"), move |tasks, counters| {
            start_callers(tasks, counters, CALLERS, &calls);
        }));
    }
    for (what, kind) in [("one-way 64 B", "messages"), ("64 callers", "calls")] {
        for peers in &PEERS[1..] {
            let (ours, one) = (format!("{kind}, {peers}"), format!("{kind}, 1"));
            group.rows.push(row(format!("{what}, {peers} peers"), Quantity::Cpu, ours, &[&one], Target::None));
        }
    }
    group._pairs.push(first);
    group
}

fn payload(size: usize) -> Bytes {
    Bytes::from(vec![7; size])
}

fn resident_mib(far: &mut Far) -> f64 {
    (far.report().resident_kib + resident_kib()) / 1024.0
}
