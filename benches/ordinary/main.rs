//! Calls of an ordinary program: a service trait, serde types, replicas, and handlers that await. Needs Linux.
//!
//! ```text
//! cargo bench --bench ordinary                          eight workloads, about four minutes
//! cargo bench --bench ordinary -- bytes,1000,16         a workload: `orders`, `bytes` or `floats`, their number, callers
//! cargo bench --bench ordinary -- orders,1,2000/s,1     calls per second at random times; one replica instead of three
//!   --rounds N       rounds of 0.4 s in which the libraries take turns; default 15
//!   --loopback       without the two network namespaces, which need `unshare`, `nsenter` and `ip`
//!   --with PROGRAM   also runs distribute in another build of this benchmark, in place of all peers but tarpc
//!   --count          prints instructions, packets, system calls and page faults per call; needs `valgrind`
//!   --plot FILE      draws the ratios as SVG
//! ```
//!
//! Each library has one calling process and its replicas, each with two workers. They use mutual TLS, on a link with
//! an MTU of 1500. The peers call their replicas in turn. Ratios are medians of the rounds, with their quartiles.
//! Each workload has new processes, because the allocator adapts to earlier ones.

mod load;
mod ours;
mod process;
mod quic;
mod report;
mod tcp;

use std::path::{Path, PathBuf};

use measure::callgrind::Callgrind;
use measure::counts::Counts;
use measure::rounds::take_turns;
use measure::table::Table;
use measure::{child, counts, hosts, machine};

use crate::load::{Content, Workload};
use crate::process::{Entrant, Library, ReplicatedService};
use crate::report::Row;

const MTU: u16 = 1500;

const WORKLOADS: [&str; 8] = [
    "orders,1,1",
    "orders,1,8",
    "orders,1,8,1",
    "orders,1,64",
    "orders,1,2000/s,1",
    "orders,100,8",
    "bytes,65536,8",
    "floats,1536,8",
];

#[derive(Default)]
struct Options {
    workloads: Vec<Workload>,
    rounds: usize,
    is_loopback: bool,
    is_counting: bool,
    builds: Vec<PathBuf>,
    plot: Option<PathBuf>,
}

fn options() -> Option<Options> {
    let mut options = Options { rounds: 15, ..Options::default() };
    let mut arguments = std::env::args().skip(1);
    while let Some(argument) = arguments.next() {
        match &argument[..] {
            "--bench" => {}
            "--rounds" => options.rounds = arguments.next()?.parse().ok().filter(|rounds| *rounds > 0)?,
            "--count" => options.is_counting = true,
            "--loopback" => options.is_loopback = true,
            "--with" => options.builds.push(arguments.next()?.into()),
            "--plot" => options.plot = Some(arguments.next()?.into()),
            workload => options.workloads.push(Workload::parse(workload)?),
        }
    }
    if options.workloads.is_empty() {
        options.workloads = WORKLOADS.into_iter().map(Workload::parse).collect::<Option<_>>()?;
    }
    Some(options)
}

fn main() {
    if std::env::args().any(|argument| argument == child::CHILD) {
        return process::run_child();
    }
    let options = options().expect("the arguments are listed in benches/ordinary/main.rs");
    if !options.is_loopback {
        hosts::enter(MTU).expect("cannot run `unshare`; try --loopback");
    }
    if options.is_counting {
        let table = counts::start_table();
        return options.workloads.iter().for_each(|workload| count(&table, &options, *workload));
    }
    let network = if options.is_loopback { "loopback".to_owned() } else { format!("MTU {MTU}") };
    let conditions = format!("{}, {network}, {} rounds", machine::describe(), options.rounds);
    println!("{conditions}\n");
    let table = report::start_table();
    let rows = options.workloads.iter().map(|workload| measure(&options, *workload));
    let rows: Vec<_> = rows.inspect(|row| row.print(&table)).collect();
    if let Some(path) = options.plot {
        std::fs::write(path, report::draw(&conditions, &rows)).unwrap();
    }
}

fn entrants(options: &Options, workload: Workload) -> Vec<Entrant> {
    let own = std::env::current_exe().unwrap();
    let libraries =
        if options.builds.is_empty() && !options.is_counting { &Library::ALL[..] } else { &Library::ALL[..2] };
    let mut entrants = Vec::new();
    for &(library, name) in libraries {
        if library != Library::TarpcWithBytes || workload.content == Content::Bytes {
            entrants.push(Entrant { library, name: name.to_owned(), program: own.clone() });
        }
    }
    for build in &options.builds {
        entrants.push(Entrant {
            library: Library::Distribute,
            name: build.display().to_string(),
            program: build.clone(),
        });
    }
    entrants
}

fn count(table: &Table, options: &Options, workload: Workload) {
    for Entrant { library, name, program } in entrants(options, workload) {
        let warm_up = |program: &Path| {
            let mut service = ReplicatedService::start(library, program, workload.replicas);
            service.run(workload);
            service
        };
        let mut service = warm_up(&program);
        let counts =
            Counts::of(&service.processes(), || (0..options.rounds).map(|_| service.run(workload).calls).sum());
        let callgrind = Callgrind::new(&program);
        let mut service = warm_up(&callgrind.program());
        let instructions = callgrind.count(&service.processes(), || service.run(workload).calls);
        counts.print(table, &workload.to_string(), &name, instructions);
    }
}

fn measure(options: &Options, workload: Workload) -> Row {
    let entrants = entrants(options, workload);
    let start = |entrant: &Entrant| ReplicatedService::start(entrant.library, &entrant.program, workload.replicas);
    let mut services: Vec<_> = entrants.iter().map(start).collect();
    // The first round warms up.
    take_turns(&mut services, 1, |service| service.run(workload));
    let samples = take_turns(&mut services, options.rounds, |service| service.run(workload));
    let series = entrants.into_iter().map(|entrant| entrant.name).zip(samples).collect();
    Row { workload, series, builds: options.builds.len() }
}
