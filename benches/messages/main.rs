//! Messages, broadcasts, feeds and requests of an ordinary program, compared with NATS and zenoh. Needs Linux.
//! Without `nats-server`, it prints only our own figures.
//!
//! ```text
//! cargo bench --bench messages              all workloads, about ten minutes
//! cargo bench --bench messages -- --check   fails if the instructions of a workload have risen; needs only `valgrind`
//! cargo bench --bench messages -- feeds     latency, first reads and memory of feeds
//! cargo bench --bench messages -- send_all  the workloads whose names contain this text, or one of several
//!   --rounds N     rounds of about 0.4 s in which the libraries take turns; default 11
//!   --zenoh        adds zenoh, whose first build takes minutes. All processes then share a namespace, and use its loopback
//!   --beside FILE  adds another build of this benchmark, to measure a change
//!   --loopback     without network namespaces, which need `unshare`, `nsenter` and `ip`
//!   --count        prints instructions, packets, system calls and page faults per delivery; needs `valgrind`.
//!                  The instructions of nats-server are not included
//!   --plot FILE    draws the ratios to NATS as SVG
//! ```
//!
//! Each library has one sending process and three receiving ones, each with two workers. The link between them has an MTU of
//! 1500. The server of NATS uses TLS, and runs beside the receivers. A round ends when each receiver has decoded its last
//! message. Ratios are medians of the rounds, with their quartiles. They leave out the rounds in which the peer has lost messages.

mod events;
mod feeds;
mod limits;
mod load;
mod nats;
mod ours;
mod process;
mod zenoh;

use std::path::PathBuf;
use std::process::ExitCode;

use measure::callgrind::Callgrind;
use measure::counts::Counts;
use measure::ratios::{Bars, quartiles};
use measure::rounds::take_turns;
use measure::table::{RATIO, Table};
use measure::{child, counts, hosts, machine, ratios};

use crate::load::{Pattern, Workload};
use crate::process::{Access, MessagePipeline, Sample};

const MTU: u16 = 1500;

/// Time of a round in seconds, and the number of earlier rounds that find its number of messages.
const ROUND_TIME: f64 = 0.4;
const WARM_UP_ROUNDS: usize = 3;

#[derive(Default)]
struct Options {
    filters: Vec<String>,
    rounds: usize,
    is_loopback: bool,
    is_counting: bool,
    has_zenoh: bool,
    beside: Option<PathBuf>,
    plot: Option<PathBuf>,
}

impl Options {
    fn selects(&self, name: &str) -> bool {
        self.filters.is_empty() || self.filters.iter().any(|filter| name.contains(filter))
    }
}

/// A column of the table.
struct Peer<'a> {
    name: &'static str,
    /// Returns `None` if it has no such workload.
    start: Box<dyn Fn(Workload) -> Option<MessagePipeline> + 'a>,
}

impl<'a> Peer<'a> {
    fn new(name: &'static str, start: impl Fn(Workload) -> Option<MessagePipeline> + 'a) -> Self {
        Self { name, start: Box::new(start) }
    }
}

fn options() -> Option<Options> {
    let mut options = Options { rounds: 11, ..Options::default() };
    let mut arguments = std::env::args().skip(1);
    while let Some(argument) = arguments.next() {
        match &argument[..] {
            "--bench" => {}
            "--rounds" => options.rounds = arguments.next()?.parse().ok().filter(|rounds| *rounds > 0)?,
            "--count" => options.is_counting = true,
            "--loopback" => options.is_loopback = true,
            "--zenoh" => options.has_zenoh = true,
            "--beside" => options.beside = Some(arguments.next()?.into()),
            "--plot" => options.plot = Some(arguments.next()?.into()),
            unknown if unknown.starts_with('-') => return None,
            _ => options.filters.push(argument),
        }
    }
    Some(options)
}

fn main() -> ExitCode {
    let has = |flag| std::env::args().any(|argument| argument == flag);
    if has(child::CHILD) {
        match has(limits::CHECK) {
            true => limits::run_child(),
            false if has(feeds::FEEDS) => feeds::run_child(),
            false => process::run_child(),
        }
        return ExitCode::SUCCESS;
    }
    if has(limits::CHECK) {
        return limits::check();
    }
    let Some(options) = options() else {
        eprintln!(
            "usage: cargo bench --bench messages -- [FILTER].. [--rounds N] [--zenoh] [--beside FILE] [--loopback] [--count] [--plot FILE]"
        );
        return ExitCode::FAILURE;
    };
    let (program, version) = nats::find_server().unzip();
    if program.is_none() {
        println!("No comparison with NATS: {}", measure::nats_server::MISSING);
    }
    // Cargo has no network in a namespace.
    let zenoh = options.has_zenoh.then(zenoh::Program::build);
    let (entered, network) = match (options.is_loopback, options.has_zenoh) {
        (true, _) => (Ok(()), "loopback".to_owned()),
        (false, true) => (hosts::enter_loopback(MTU), format!("loopback with MTU {MTU}")),
        (false, false) => (hosts::enter(MTU), format!("MTU {MTU}")),
    };
    entered.expect("cannot run `unshare`; try --loopback");
    let server = program.map(|program| nats::Server::start(program, ""));
    let workloads = Vec::from_iter(Workload::all().filter(|workload| options.selects(&workload.to_string())));
    if options.is_counting {
        let table = counts::start_table();
        for workload in workloads {
            count(&table, "distribute", None, workload);
            if let Some(server) = &server {
                count(&table, "NATS", Some(server), workload);
            }
        }
        return ExitCode::SUCCESS;
    }
    let version = version.as_deref().unwrap_or("no NATS");
    let conditions = format!("{}, {network}, {version}, {} rounds", machine::describe(), options.rounds);
    println!("{conditions}\n");
    if options.selects(feeds::FEEDS) {
        feeds::run(server.as_ref(), options.rounds);
        println!();
    }
    if workloads.is_empty() {
        return ExitCode::SUCCESS;
    }
    let mut peers = vec![
        Peer::new("NATS", |workload| Some(start(Access::Nats(server.as_ref()?.access.clone()), workload))),
        Peer::new("our send or service", |workload| Some(start(Access::ours(), plainer(workload)?))),
    ];
    if let Some(zenoh) = &zenoh {
        peers.push(Peer::new("zenoh, callback", |workload| zenoh.start(workload, zenoh::Handler::Callback)));
        peers.push(Peer::new("zenoh, channel", |workload| zenoh.start(workload, zenoh::Handler::Channel)));
    }
    if let Some(program) = &options.beside {
        peers
            .push(Peer::new("other build", |workload| Some(MessagePipeline::start(program, Access::ours(), workload))));
    }
    let chart = print_table(&workloads, &peers, options.rounds);
    if let Some(path) = &options.plot {
        std::fs::write(path, ratios::draw("Deliveries per second", "NATS", &conditions, &chart)).unwrap();
    }
    ExitCode::SUCCESS
}

fn start(access: Access, workload: Workload) -> MessagePipeline {
    MessagePipeline::start(&std::env::current_exe().unwrap(), access, workload)
}

/// Returns the workload that makes the same deliveries with the plainest means of this library.
fn plainer(workload: Workload) -> Option<Workload> {
    let pattern = match workload.pattern {
        Pattern::Feed { nodes: 1 } | Pattern::SendEach { mailboxes: 2.. } => Pattern::Send,
        Pattern::GroupCall { callers } => Pattern::Service { callers },
        _ => return None,
    };
    Some(Workload { pattern, ..workload })
}

/// Returns the number of messages in a round.
fn warm_up(pipeline: &mut MessagePipeline) -> u64 {
    let mut count = 256;
    for _ in 0..WARM_UP_ROUNDS {
        let sample = pipeline.run(count);
        if sample.lost > 0 {
            break;
        }
        count = (count as f64 * ROUND_TIME / sample.seconds).ceil() as u64;
    }
    count
}

fn count(table: &Table, name: &str, server: Option<&nats::Server>, workload: Workload) {
    let access = || server.map_or_else(Access::ours, |server| Access::Nats(server.access.clone()));
    let mut pipeline = start(access(), workload);
    let messages = warm_up(&mut pipeline);
    let mut processes = pipeline.processes();
    processes.extend(server.map(nats::Server::id));
    let counts = Counts::of(&processes, || pipeline.run(messages).delivered as f64);
    drop(pipeline);
    let callgrind = Callgrind::new(&std::env::current_exe().unwrap());
    let mut pipeline = MessagePipeline::start(&callgrind.program(), access(), workload);
    warm_up(&mut pipeline);
    let instructions = callgrind.count(&pipeline.processes(), || pipeline.run(messages.div_ceil(10)).delivered as f64);
    counts.print(table, &workload.to_string(), name, instructions);
}

/// Returns the chart of the ratios to the first peer.
fn print_table(workloads: &[Workload], peers: &[Peer<'_>], rounds: usize) -> Vec<Bars> {
    let titles = Vec::from_iter(peers.iter().map(|peer| format!("ratio to {}", peer.name)));
    let mut figures = vec![("deliveries per second", 0)];
    figures.extend(titles.iter().map(|title| (title.as_str(), RATIO)));
    figures.push(("lost (peers)", 0));
    let table = Table::start(&[("workload", 36)], &figures);
    let mut chart: Vec<Bars> = Vec::new();
    for &workload in workloads {
        let Some(ratios) = print_row(&table, workload, peers, rounds) else { continue };
        let (label, variant) = workload.names();
        match chart.last_mut() {
            _ if matches!(workload.pattern, Pattern::SendEach { .. } | Pattern::Broadcast { .. }) => {}
            Some(last) if last.label == label => last.bars.push((variant, ratios)),
            _ => chart.push(Bars { label, bars: vec![(variant, ratios)] }),
        }
    }
    chart
}

/// Measures a workload, and returns the quartiles of the ratio to the first peer.
fn print_row(table: &Table, workload: Workload, peers: &[Peer<'_>], rounds: usize) -> Option<[f64; 3]> {
    let own = Peer::new("distribute", |workload| Some(start(Access::ours(), workload)));
    let prepare = |peer: &Peer<'_>| (peer.start)(workload).map(|mut pipeline| (warm_up(&mut pipeline), pipeline));
    let mut loads = Vec::from_iter([&own].into_iter().chain(peers).map(|peer| (peer, prepare(peer))));
    let samples = take_turns(&mut loads, rounds, |(peer, load)| {
        let (count, pipeline) = load.as_mut()?;
        let sample = pipeline.run(*count);
        // Under this load, zenoh sometimes loses a connection for good.
        if sample.lost > 0 {
            drop(load.take());
            *load = prepare(peer);
        }
        Some(sample)
    });
    let mut samples: Vec<Vec<Sample>> = samples.into_iter().map(|it| it.into_iter().flatten().collect()).collect();
    let ours = samples.remove(0);

    let spread = |peer: &[Sample]| {
        let mut complete = ours.iter().zip(peer).filter(|(_, peer)| peer.lost == 0).peekable();
        complete.peek()?;
        Some(quartiles(complete.map(|(ours, peer)| ours.rate() / peer.rate())))
    };
    let cells = samples.iter().map(|peer| spread(peer).map(ratios::format).unwrap_or_default());
    let rate = quartiles(ours.iter().map(Sample::rate))[1];
    let lost: u64 = ours.iter().map(|sample| sample.lost).sum();
    let lost_by_peers: u64 = samples.iter().flatten().map(|sample| sample.lost).sum();
    let own = [workload.to_string(), format!("{rate:.0}")];
    table.print(own.into_iter().chain(cells).chain([format!("{lost} ({lost_by_peers})")]));
    spread(&samples[0])
}
