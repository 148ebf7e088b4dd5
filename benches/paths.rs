//! Transfers on long, lossy and reordering paths: whole nodes with default settings, on the in-memory network in
//! virtual time.
//!
//! ```text
//! cargo bench --bench paths                        all paths, takes some minutes
//! cargo bench --bench paths -- --seed 2 100,40,1   100 Mbit/s, a round trip of 40 ms, 1 % loss
//! ```
//!
//! A path is `MBIT,RTT[,LOSS[,JITTER[,QUEUE[,IDLE[,LATE[,DELAY]]]]]]`: the rate in Mbit/s, the round trip in ms, the
//! loss in percent, the jitter in ms, the queue of the bottleneck in round trips, the number of idle connections of the
//! receiver, the late packets in percent, and their delay in ms (10 by default). Faults apply in both directions.
//! `--seconds N` sets the duration, `--only 1m|64k|1k|stream|cubic` selects loads, and `--cubic` uses plain CUBIC.
//!
//! Goodput is the share of the path that arrives as payload, from the first message on. Calls are small ones beside
//! the transfer, in round trips. Dropped is the share of packets that overflow the queue. The load `cubic` runs two
//! transfers of 1 MiB messages, one with plain CUBIC, and then that one alone. The order in which the two start affects
//! their shares, so these are the means of both orders. A closed connection ends the run.

use std::net::Ipv4Addr;
use std::process::ExitCode;
use std::time::Duration;

use distribute::config::CongestionControl;
use distribute::node::NodeBuilder;
use distribute::sim::Network;
use distribute::{Config, Cookie, Node};
use kit::transfer::{self, Load, Transfer, call_for};

const PATHS: [&str; 7] = ["100,150", "1000,40", "1000,150", "100,40,0,5", "100,40,1", "100,150,1", "100,40,0,0,1,200"];

const LARGE: Load = Load::Messages(1024 * 1024);
const LOADS: [(&str, Load); 4] =
    [("1m", LARGE), ("64k", Load::Messages(64 * 1024)), ("1k", Load::Messages(1024)), ("stream", Load::Stream)];

#[derive(Clone, Copy)]
struct Path {
    mbit: u64,
    rtt: Duration,
    loss_percent: f64,
    jitter: Duration,
    queue_round_trips: f64,
    idle_connections: u16,
    late_percent: f64,
    late_by: Duration,
}

impl Path {
    fn parse(text: &str) -> Option<Self> {
        let numbers: Vec<f64> = text.split(',').map(|number| number.parse().ok()).collect::<Option<_>>()?;
        let number = |at: usize, default| numbers.get(at).copied().unwrap_or(default);
        let millis = |millis: f64| Duration::try_from_secs_f64(millis / 1000.0).ok();
        Some(Self {
            mbit: *numbers.first()? as u64,
            rtt: millis(*numbers.get(1)?)?,
            loss_percent: number(2, 0.0),
            jitter: millis(number(3, 0.0))?,
            queue_round_trips: number(4, 1.0),
            idle_connections: number(5, 0.0) as u16,
            late_percent: number(6, 0.0),
            late_by: millis(number(7, 10.0))?,
        })
    }
}

struct Options {
    seed: u64,
    time: Duration,
    only: Vec<String>,
    control: CongestionControl,
    paths: Vec<(String, Path)>,
}

impl Options {
    fn parse(mut arguments: impl Iterator<Item = String>) -> Option<Self> {
        let (time, control) = (Duration::from_secs(30), CongestionControl::default());
        let mut options = Self { seed: 1, time, only: Vec::new(), control, paths: Vec::new() };
        while let Some(argument) = arguments.next() {
            match argument.as_str() {
                // Cargo passes this argument to every benchmark.
                "--bench" => {}
                "--seed" => options.seed = arguments.next()?.parse().ok()?,
                "--seconds" => options.time = Duration::from_secs(arguments.next()?.parse().ok()?),
                "--only" => options.only.push(arguments.next()?),
                "--cubic" => options.control = CongestionControl::Cubic,
                path => options.paths.push((path.to_owned(), Path::parse(path)?)),
            }
        }
        if options.paths.is_empty() {
            options.paths =
                PATHS.iter().map(|path| Some(((*path).to_owned(), Path::parse(path)?))).collect::<Option<_>>()?;
        }
        Some(options)
    }

    fn has(&self, load: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|only| only == load)
    }
}

/// Two hosts with a path between them. All nodes on these hosts share its bottleneck.
struct World {
    network: Network,
    cookie: Cookie,
    path: Path,
    time: Duration,
}

impl World {
    fn new(options: &Options, path: Path) -> Self {
        let network = Network::new(options.seed);
        let conditions = transfer::path(path.mbit, path.rtt).loss(path.loss_percent / 100.0).jitter(path.jitter);
        let conditions = conditions.reorder(path.late_percent / 100.0).reorder_by(path.late_by);
        let queue = (conditions.queue as f64 * path.queue_round_trips) as usize;
        network.set_conditions(conditions.queue(queue));
        Self { network, cookie: Cookie::generate(), path, time: options.time }
    }

    fn builder(&self, host: u16, port: u16, control: CongestionControl) -> NodeBuilder {
        let ip = Ipv4Addr::from_bits(Ipv4Addr::new(10, 0, 0, 0).to_bits() + u32::from(host));
        let mut config = Config::default();
        config.quic.congestion_control = control;
        let builder = Node::member(format!("n@{ip}:{port}"), self.cookie.clone()).config(config);
        builder.network(&self.network.host(ip))
    }

    /// Returns a sender, a receiver, and the peers of its idle connections.
    async fn pair(&self, port: u16, control: CongestionControl) -> (Node, Node, Vec<Node>) {
        let from = self.builder(1, port, control).start().await.unwrap();
        let to = self.builder(2, port, control).start().await.unwrap();
        let mut idle = Vec::new();
        for host in 0..self.path.idle_connections {
            // Members would also connect to each other, which takes minutes of CPU time.
            let peer = self.builder(3 + host, port, control).hidden().start().await.unwrap();
            peer.connect(to.name()).await.unwrap();
            idle.push(peer);
        }
        from.connect(to.name()).await.unwrap();
        assert!(to.stats().peers.iter().filter(|peer| peer.connection.is_some()).count() >= idle.len());
        (from, to, idle)
    }

    /// Returns the goodput in percent. Panics if the transfer has failed or used several connections.
    fn goodput(&self, transfer: &mut Transfer, from: &Node, to: &Node) -> f64 {
        let received = transfer.received();
        assert!(sent(from, to).1 >= received, "the connection was closed");
        100.0 * received as f64 / (self.path.mbit as f64 * 125_000.0 * self.time.as_secs_f64())
    }

    async fn measure(&self, control: CongestionControl, load: Load) -> String {
        let (from, to, _idle) = self.pair(4370, control).await;
        let mut transfer = Transfer::start(&from, &to, load);
        let calls = call_for(&from, &to, self.time).await;
        let goodput = self.goodput(&mut transfer, &from, &to);
        let call = |percent: usize| calls[calls.len() * percent / 100].div_duration_f64(self.path.rtt);
        let dropped = 100.0 * self.network.stats().queue_full as f64 / sent(&from, &to).0 as f64;
        format!("goodput {goodput:4.1} %, calls p50 {:.2} p99 {:.2}, dropped {dropped:.2} %", call(50), call(99))
    }

    /// Runs a transfer for each controller at the same time, and returns their goodputs.
    async fn compete(&self, controls: &[CongestionControl]) -> Vec<f64> {
        let mut pairs = Vec::new();
        for (port, control) in (4370..).zip(controls) {
            pairs.push(self.pair(port, *control).await);
        }
        let mut transfers: Vec<_> = pairs.iter().map(|(from, to, _)| Transfer::start(from, to, LARGE)).collect();
        tokio::time::sleep(self.time).await;
        transfers.iter_mut().zip(&pairs).map(|(transfer, (from, to, _))| self.goodput(transfer, from, to)).collect()
    }
}

/// Returns the number of packets and bytes that the current connection has sent.
fn sent(from: &Node, to: &Node) -> (u64, u64) {
    let peer = from.stats().peers.into_iter().find(|peer| peer.id == to.id());
    let connection = peer.and_then(|peer| peer.connection).expect("the connection is open");
    (connection.packets_sent, connection.bytes_sent)
}

/// Each run has its own runtime, whose end stops all nodes.
fn run<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap().block_on(future)
}

fn main() -> ExitCode {
    let Some(options) = Options::parse(std::env::args().skip(1)) else {
        eprintln!("invalid arguments: see the top of benches/paths.rs");
        return ExitCode::FAILURE;
    };
    for (name, path) in &options.paths {
        let world = || World::new(&options, *path);
        for (load_name, load) in LOADS.into_iter().filter(|(load, _)| options.has(load)) {
            println!("{name:<23} {load_name:<8}{}", run(async { world().measure(options.control, load).await }));
        }
        if options.has("cubic") {
            let compete = |controls: &[_]| run(async { world().compete(controls).await });
            let (ours, cubic) = (options.control, CongestionControl::Cubic);
            let (first, second, alone) = (compete(&[ours, cubic]), compete(&[cubic, ours]), compete(&[cubic])[0]);
            let (ours, cubic) = (first[0].midpoint(second[1]), first[1].midpoint(second[0]));
            println!(
                "{name:<23} cubic   goodput {ours:4.1} %, CUBIC {cubic:.1} % beside it and {alone:.1} % alone, ratio {:.2}",
                ours / cubic
            );
        }
    }
    ExitCode::SUCCESS
}
