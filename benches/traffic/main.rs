//! Messages and calls compared with tarpc over TLS and with raw quinn, in the same run.
//!
//! ```text
//! cargo bench --bench traffic                                full table, takes some minutes
//! cargo bench --bench traffic -- --mtu 1500                  as between hosts; needs `unshare`, `nsenter` and `ip`
//! cargo bench --bench traffic -- --quick                     rough table, under a minute
//! cargo bench --bench traffic -- --only calls-64 --rounds 9
//! cargo bench --bench traffic -- --svg ratios.svg            also draws the ratios
//! ```
//!
//! The loads of a group take turns: in each round, every load runs once for a fixed time, after a warm-up. Each figure
//! is the median of the rounds, and each ratio is the median of the ratios within the rounds. The two ends are two
//! processes on one machine, each with a multi-thread runtime. With `--runtime current`, each has a current-thread
//! runtime and a CPU of its own. Messages are counted at the receiver, calls at the caller. The CPU time is the sum of
//! both processes, per operation.
//!
//! All contenders use mutual TLS with the same provider and kind of certificates. Raw quinn is used in the fastest way,
//! with the same MTU as this library. Small messages are framed on one stream, written in batches of 64 KiB, and split
//! and counted at the receiver, without a mailbox. Each large message has its own stream. Calls use either one stream
//! each or numbered requests on one stream, whichever is faster in that round. tarpc has no messages, so large ones are
//! calls with an empty response.
//!
//! | group | measures |
//! |---|---|
//! | `call`, `calls-16`, `calls-64`, `calls-256` | 64-byte calls; each caller has one pending call |
//! | `one-way-64`, `one-way-1k` | one sender to one mailbox, and to a thousand mailboxes in turn |
//! | `one-way-1m` | four senders of 1 MiB messages |
//! | `call-beside-bulk` | one caller, while four senders send 1 MiB messages on the same connection |
//! | `long-path` | the same beside tarpc only; not part of the full table |
//! | `blocking` | calls beside a handler that blocks its thread |
//! | `local` | messages between two tasks on one node |
//! | `unread` | traffic on a connection that also has full, unread mailboxes |
//! | `peers` | the same load divided among 1 to 200 peers |

use std::process::ExitCode;
use std::time::{Duration, Instant};

use measure::{hosts, machine};

use crate::far::{Far, Secrets};
use crate::groups::{GROUPS, Group, LONG_PATH};
use crate::load::Sample;
use crate::options::{Options, RuntimeKind, USAGE};
use crate::report::Outcome;
use crate::watchdog::Watchdog;

mod baseline;
mod far;
mod groups;
mod load;
mod options;
mod ours;
mod plot;
mod report;
mod tarpc;
mod watchdog;

/// Payload size of a small message.
const SMALL: usize = 64;
/// Payload size of a large message.
const LARGE: usize = 1024 * 1024;

fn main() -> ExitCode {
    if std::env::args().nth(1).as_deref() == Some(far::ARGUMENT) {
        far::run();
        return ExitCode::SUCCESS;
    }
    let options = match Options::parse(std::env::args().skip(1)) {
        Ok(options) => options,
        Err(error) => {
            eprintln!("{error}\n{USAGE}");
            return ExitCode::FAILURE;
        }
    };
    if let Some(Err(error)) = options.mtu.map(hosts::enter) {
        eprintln!("cannot run unshare: {error}");
        return ExitCode::FAILURE;
    }
    Bench::new(options).run()
}

/// State of one run.
struct Bench {
    options: Options,
    watchdog: Watchdog,
    started: Instant,
    cpus: Vec<u32>,
    outcomes: Vec<Outcome>,
    notes: Vec<String>,
}

impl Bench {
    fn new(options: Options) -> Self {
        let (watchdog, started) = (Watchdog::start(), Instant::now());
        Self { options, watchdog, started, cpus: machine::allowed_cpus(), outcomes: Vec::new(), notes: Vec::new() }
    }

    fn run(mut self) -> ExitCode {
        let only = &self.options.only;
        let is_selected =
            |name: &&str| if only.is_empty() { *name != LONG_PATH } else { only.iter().any(|only| only == name) };
        let groups: Vec<_> = GROUPS.into_iter().filter(is_selected).collect();
        if groups.is_empty() {
            eprintln!("no such group; there are {}", GROUPS.join(", "));
            return ExitCode::FAILURE;
        }
        let conditions = self.conditions();
        eprintln!("{conditions}");
        let runtime = self.options.runtime.build();
        for name in groups {
            runtime.block_on(self.run_group(name));
        }
        runtime.shutdown_timeout(Duration::from_secs(1));
        report::print(&conditions, &self.outcomes, &self.notes);
        if let Some(path) = &self.options.svg
            && let Err(error) = std::fs::write(path, plot::draw(&conditions, &self.outcomes))
        {
            eprintln!("{}: {error}", path.display());
            return ExitCode::FAILURE;
        }
        ExitCode::SUCCESS
    }

    /// Each group starts a new far end, so that no group inherits the memory of another.
    async fn run_group(&mut self, name: &'static str) {
        self.watchdog.step(name);
        let secrets = Secrets::generate(self.options.runtime, self.options.mtu);
        let mut far = Far::start(&secrets);
        if self.options.runtime == RuntimeKind::Current {
            // The scheduler sometimes puts both ends on one CPU, and the figures would vary by half.
            machine::place_apart([std::process::id(), far.process()], &self.cpus);
        }
        let mut group = groups::build(name, &secrets, &mut far).await;
        let samples = self.run_rounds(name, &group, &mut far).await;
        self.notes.append(&mut group.notes);
        self.outcomes.extend(group.rows.iter().map(|row| Outcome::new(row, &group.contenders, &samples)));
    }

    /// Runs all rounds. Returns the samples by round and contender.
    async fn run_rounds(&self, name: &'static str, group: &Group, far: &mut Far) -> Vec<Vec<Sample>> {
        let mut rounds = Vec::new();
        for round in 1..=self.options.rounds {
            let mut samples = Vec::new();
            for contender in &group.contenders {
                self.watchdog.step(name);
                samples.push(contender.measure(far, self.options.times()).await);
            }
            let (seconds, of) = (self.started.elapsed().as_secs_f64(), self.options.rounds);
            eprintln!("[{seconds:5.1} s] {name}, round {round} of {of}: {}", brief(group, &samples));
            rounds.push(samples);
        }
        rounds
    }

    fn conditions(&self) -> String {
        let (rounds, span, runtime) =
            (self.options.rounds, self.options.times().span.as_millis(), self.options.runtime.name());
        let network = match self.options.mtu {
            Some(mtu) => format!("MTU {mtu}"),
            None if hosts::own_address().is_loopback() => "loopback".to_owned(),
            None => "two namespaces".to_owned(),
        };
        format!("{}, {network}; {runtime} runtimes; medians of {rounds} rounds of {span} ms", machine::describe())
    }
}

fn brief(group: &Group, samples: &[Sample]) -> String {
    let each = group.contenders.iter().zip(samples);
    let each = each.map(|(contender, sample)| format!("{} {}", contender.name, report::rate(sample.per_second)));
    each.collect::<Vec<_>>().join(", ")
}
