//! Calls and uploads across a long and lossy path with real sockets, compared with tarpc over TCP with BBR and with CUBIC.
//! Needs Linux with user namespaces or root, `/dev/net/tun`, `ip` and `python3`.
//!
//! ```text
//! cargo bench --bench wan                        eight cases; 12 minutes with `--jobs 3`
//! cargo bench --bench wan -- upload,2 --rtt 150  an upload at 2 % loss and 150 ms
//! cargo bench --bench wan -- --help              all options
//! ```
//!
//! | case | load |
//! |---|---|
//! | `alone` | small calls; also the same echoes through 16 pairs of mailboxes, and through 16 streaming calls |
//! | `upload` | calls beside an upload |
//! | `cubic` | the same, after the start of a competing upload over TCP with CUBIC; runs three times as long |
//! | `policer` | calls beside an upload, through a token bucket in place of the queue |
//!
//! Calls start at a fixed rate, without waiting for each other. distribute uploads through a streaming call, with the
//! default settings. tarpc uploads through concurrent calls, on a second connection or on the connection of its small calls.
//! Each run has new processes and a new path, and warms up for 50 round trips. Loss is independent in both directions.
//! Figures are medians of the rounds. Ratios are to tarpc with BBR and a second connection, with their quartiles.

mod case;
mod ends;
mod load;
mod options;
mod ours;
mod report;
mod tcp;

use std::process::ExitCode;

use measure::rounds::take_turns;
use measure::{child, emulator, machine};

use crate::case::{Case, Contender, Kind};
use crate::ends::Sample;
use crate::options::{Options, USAGE};
use crate::report::Table;

fn main() -> ExitCode {
    let has = |flag| std::env::args().any(|argument| argument == flag);
    if has(child::CHILD) {
        ends::run_child();
        return ExitCode::SUCCESS;
    }
    if has("--help") {
        println!("{USAGE}");
        return ExitCode::SUCCESS;
    }
    match Options::parse().and_then(|options| run(&options)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

fn run(options: &Options) -> Result<(), String> {
    if let Err(reason) = emulator::check_machine() {
        // No failure, so that cargo continues with other selected benchmarks.
        eprintln!("skipped: {reason}");
        return Ok(());
    }
    println!("{}; {options}", machine::describe());
    let tables = options.cases.iter().map(|case| measure(options, *case));
    let tables: Vec<_> = tables.inspect(Table::print).collect();
    let Some(path) = &options.plot else { return Ok(()) };
    let chart = report::draw(&options.to_string(), &tables);
    std::fs::write(path, chart).map_err(|error| format!("cannot write {}: {error}", path.display()))
}

fn measure(options: &Options, case: Case) -> Table {
    let contenders = options.contenders(case);
    // Without an upload, a contender takes little CPU time.
    let jobs = if case.kind == Kind::Alone { contenders.len() } else { options.jobs };
    let mut batches: Vec<_> = contenders.chunks(jobs).collect();
    eprint!("\n{case}: {} runs ", batches.len() * options.rounds);
    let samples = take_turns(&mut batches, options.rounds, |batch| {
        eprint!(".");
        run_together(options, case, batch)
    });
    eprintln!();
    let mut series = Vec::new();
    for (batch, rounds) in batches.iter().zip(samples) {
        for (at, contender) in batch.iter().enumerate() {
            series.push((*contender, rounds.iter().map(|round| round[at]).collect()));
        }
    }
    Table { case, series }
}

/// Runs each contender on a path of its own.
fn run_together(options: &Options, case: Case, contenders: &[Contender]) -> Vec<Sample> {
    let trials = contenders.iter().map(|contender| options.trial(case, *contender));
    let threads: Vec<_> = trials.map(|trial| std::thread::spawn(move || ends::run(trial))).collect();
    threads.into_iter().map(|thread| thread.join().unwrap()).collect()
}
