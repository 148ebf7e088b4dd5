//! Messages, broadcasts, feeds and requests of an ordinary program, compared with NATS. Needs Linux and `nats-server`.
//!
//! ```text
//! cargo bench --bench messages              all workloads, about five minutes
//! cargo bench --bench messages -- --check   fails if the instructions of a workload have risen; needs only `valgrind`
//! cargo bench --bench messages -- feeds     only feeds
//! cargo bench --bench messages -- send_all  the workloads whose names contain this text
//!   --rounds N     rounds of about 0.4 s in which the libraries take turns; default 11
//!   --loopback     without the two network namespaces, which need `unshare`, `nsenter` and `ip`
//!   --count        prints instructions, packets, system calls and page faults per delivery; needs `valgrind`.
//!                  The instructions of nats-server are not included
//!   --plot FILE    draws the ratios as SVG
//! ```
//!
//! Each library has one sending process and three receiving ones, each with two workers. The link between them has an MTU of
//! 1500. The server of NATS uses TLS, and runs beside the receivers. A round ends when each receiver has decoded its last
//! message. Ratios are medians of the rounds, with their quartiles.

mod feeds;
mod limits;
mod load;
mod nats;
mod ours;
mod process;

use std::path::PathBuf;
use std::process::ExitCode;

use measure::callgrind::Callgrind;
use measure::counts::Counts;
use measure::ratios::{Bars, quartiles};
use measure::rounds::take_turns;
use measure::{child, counts, hosts, machine, ratios};

use crate::load::{Pattern, Workload};
use crate::process::{MessagePipeline, Sample};

const MTU: u16 = 1500;

/// Time of a round in seconds, and the number of earlier rounds that find its number of messages.
const ROUND_TIME: f64 = 0.4;
const WARM_UP_ROUNDS: usize = 3;

const HEADER: &str = "\
| workload | deliveries per second | NATS | ratio (quartiles) | lost (NATS) |
|---|---:|---:|---:|---:|";

#[derive(Default)]
struct Options {
    filter: String,
    rounds: usize,
    is_loopback: bool,
    is_counting: bool,
    plot: Option<PathBuf>,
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
            "--plot" => options.plot = Some(arguments.next()?.into()),
            unknown if unknown.starts_with('-') => return None,
            _ => options.filter = argument,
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
        eprintln!("usage: cargo bench --bench messages -- [FILTER] [--rounds N] [--loopback] [--count] [--plot FILE]");
        return ExitCode::FAILURE;
    };
    let Some((program, version)) = nats::find_server() else {
        // No failure, so that cargo continues with other selected benchmarks.
        eprintln!("skipped: {}", measure::nats_server::MISSING);
        return ExitCode::SUCCESS;
    };
    if !options.is_loopback {
        hosts::enter(MTU).expect("cannot run `unshare`; try --loopback");
    }
    let server = nats::Server::start(program, "");
    let mut workloads = Workload::all().filter(|workload| workload.to_string().contains(&options.filter)).peekable();
    if options.is_counting {
        println!("{}", counts::HEADER);
        for workload in workloads {
            count("distribute", None, workload);
            count("NATS", Some(&server), workload);
        }
        return ExitCode::SUCCESS;
    }
    let network = if options.is_loopback { "loopback".to_owned() } else { format!("MTU {MTU}") };
    let conditions = format!("{}, {network}, {version}, {} rounds", machine::describe(), options.rounds);
    println!("{conditions}\n");
    if feeds::FEEDS.contains(&options.filter) {
        feeds::run(&server, options.rounds);
        println!();
    }
    if workloads.peek().is_none() {
        return ExitCode::SUCCESS;
    }
    let own = std::env::current_exe().unwrap();
    let mut pipelines = [MessagePipeline::start(None, &own), MessagePipeline::start(Some(&server), &own)];
    println!("{HEADER}");
    let mut chart: Vec<Bars> = Vec::new();
    for workload in workloads {
        let samples = measure(&mut pipelines, workload, options.rounds);
        let ratios = print_row(workload, &samples[0], &samples[1]);
        if let Pattern::GroupCall { callers } = workload.pattern {
            let service = Workload { pattern: Pattern::Service { callers }, ..workload };
            compare_with_service(&mut pipelines[0], [workload, service], options.rounds);
        }
        let (label, variant) = workload.names();
        match chart.last_mut() {
            _ if matches!(workload.pattern, Pattern::SendEach | Pattern::Broadcast { .. }) => {}
            Some(last) if last.label == label => last.bars.push((variant, ratios)),
            _ => chart.push(Bars { label, bars: vec![(variant, ratios)] }),
        }
    }
    if let Some(path) = options.plot {
        std::fs::write(path, ratios::draw("Deliveries per second", "NATS", &conditions, &chart)).unwrap();
    }
    ExitCode::SUCCESS
}

/// Prepares a workload, and returns its number of messages in a round.
fn warm_up(pipeline: &mut MessagePipeline, workload: Workload) -> u64 {
    pipeline.prepare(workload);
    let mut count = 256;
    for _ in 0..WARM_UP_ROUNDS {
        count = (count as f64 * ROUND_TIME / pipeline.run(workload, count).seconds).ceil() as u64;
    }
    count
}

fn count(name: &str, server: Option<&nats::Server>, workload: Workload) {
    let own = std::env::current_exe().unwrap();
    let mut pipeline = MessagePipeline::start(server, &own);
    let messages = warm_up(&mut pipeline, workload);
    let mut processes = pipeline.processes();
    processes.extend(server.map(nats::Server::id));
    let counts = Counts::of(&processes, || pipeline.run(workload, messages).delivered as f64);
    drop(pipeline);
    let callgrind = Callgrind::new(&own);
    let mut pipeline = MessagePipeline::start(server, &callgrind.program());
    warm_up(&mut pipeline, workload);
    let instructions =
        callgrind.count(&pipeline.processes(), || pipeline.run(workload, messages.div_ceil(10)).delivered as f64);
    counts.print(&workload.to_string(), name, instructions);
}

/// Returns the rounds of each pipeline.
fn measure(pipelines: &mut [MessagePipeline; 2], workload: Workload, rounds: usize) -> Vec<Vec<Sample>> {
    let mut loads = pipelines.each_mut().map(|pipeline| (warm_up(pipeline, workload), pipeline));
    take_turns(&mut loads, rounds, |(count, pipeline)| pipeline.run(workload, *count))
}

/// Lets calls to mailboxes and calls to services take turns.
fn compare_with_service(pipeline: &mut MessagePipeline, workloads: [Workload; 2], rounds: usize) {
    let loads = workloads.map(|workload| (workload, warm_up(pipeline, workload)));
    let rates = (0..rounds).map(|_| loads.map(|(workload, count)| pipeline.run(workload, count).rate()));
    let ratio = ratios::format(quartiles(rates.map(|[mailbox, service]| mailbox / service)));
    println!("| the same, as a ratio to a service | | | {ratio} | |");
}

/// Returns the quartiles of the ratio.
fn print_row(workload: Workload, ours: &[Sample], nats: &[Sample]) -> [f64; 3] {
    let rate = |samples: &[Sample]| quartiles(samples.iter().map(Sample::rate))[1];
    let lost = |samples: &[Sample]| samples.iter().map(|sample| sample.lost).sum::<u64>();
    let spread = quartiles(ours.iter().zip(nats).map(|(ours, nats)| ours.rate() / nats.rate()));
    let ratio = ratios::format(spread);
    println!("| {workload} | {:.0} | {:.0} | {ratio} | {} ({}) |", rate(ours), rate(nats), lost(ours), lost(nats));
    spread
}
