//! Feeds, compared with subjects of NATS and with a watch of its key-value store.

mod peer;

use std::process::Command;
use std::time::{Duration, Instant};

use distribute::Cookie;
use measure::child::Process;
use measure::hosts;
use measure::ratios::{self, quartiles};
use measure::rounds::take_turns;
use measure::table::{RATIO, Table};

pub(crate) use self::peer::run_child;
use self::peer::{Request, Setup};
use crate::nats;

/// The argument of this mode.
pub(crate) const FEEDS: &str = "feeds";

const KEYS: u64 = 100_000;

/// Numbers of values in a round at full speed, for all subscribers together, and in a round with pauses.
const BURST: u64 = 300_000;
const PACED: u64 = 150;

struct FeedFanout {
    /// They end first, because the end of the publisher would be a gap.
    subscribers: Vec<Process>,
    publisher: Process,
}

impl FeedFanout {
    fn start(server: Option<&nats::Server>, subscribers: usize) -> Self {
        let program = std::env::current_exe().unwrap();
        let mut setup =
            Setup { nats: server.map(|it| it.access.clone()), cookie: Cookie::generate().reveal(), seed: None };
        let mut start = |mut command: Command| {
            command.arg(FEEDS);
            let mut process = Process::start(command);
            let name = process.ask(&setup);
            setup.seed.get_or_insert(name);
            process
        };
        let publisher = start(Command::new(&program));
        Self { publisher, subscribers: (0..subscribers).map(|_| start(hosts::far_command(&program))).collect() }
    }

    fn subscribe(&mut self, patterns: u64) {
        self.subscribers.iter_mut().for_each(|it| it.ask(&Request::Subscribe { patterns }));
    }

    /// Returns the values per second for each subscriber, and the median latency in microseconds.
    fn publish(&mut self, count: u64, keys: u64, patterns: u64) -> [f64; 2] {
        let start = Instant::now();
        self.publisher.ask::<()>(&Request::Publish { count, keys, patterns, is_paced: count == PACED });
        let latencies = quartiles(self.subscribers.iter_mut().map(|it| it.ask(&Request::Collect { count })));
        [count as f64 / start.elapsed().as_secs_f64(), latencies[1]]
    }

    /// Returns the CPU time of the publisher, and its resident memory in KiB.
    fn usage(&mut self) -> (Duration, f64) {
        self.publisher.ask(&Request::Usage)
    }
}

pub(crate) fn run(server: Option<&nats::Server>, rounds: usize) {
    let table = Table::start(&[("figure", 30)], &[("feed", 9), ("NATS", 9), ("ratio (quartiles)", RATIO)]);
    let start =
        |nodes| Vec::from_iter([None].into_iter().chain(server.map(Some)).map(|it| FeedFanout::start(it, nodes)));
    for nodes in [1, 10] {
        let mut fanouts = start(nodes);
        fanouts.iter_mut().for_each(|fanout| fanout.subscribe(1));
        let rate = |fanout: &mut FeedFanout| fanout.publish(BURST / nodes as u64, 100, 1)[0];
        compare(&table, &format!("values per second, to {nodes}"), &mut fanouts, rounds, rate);
        compare(&table, &format!("latency in µs, to {nodes}"), &mut fanouts, rounds, |fanout| {
            fanout.publish(PACED, 100, 1)[1]
        });
    }
    let mut fanouts = start(1);
    fanouts.iter_mut().for_each(|fanout| fanout.publisher.ask(&Request::Fill { keys: KEYS }));
    compare(&table, "first read, values per second", &mut fanouts, rounds, |fanout| {
        KEYS as f64 / fanout.subscribers[0].ask::<Duration>(&Request::FirstRead { keys: KEYS }).as_secs_f64()
    });
    drop(fanouts);
    measure_growth(rounds);
}

/// The second fanout is that of NATS, if it is installed.
fn compare(
    table: &Table,
    name: &str,
    fanouts: &mut [FeedFanout],
    rounds: usize,
    measure: impl Fn(&mut FeedFanout) -> f64,
) {
    // The first round warms up.
    take_turns(fanouts, 1, &measure);
    let samples = take_turns(fanouts, rounds, &measure);
    let medians = samples.iter().map(|samples| format!("{:.0}", quartiles(samples.iter().copied())[1]));
    let ratios = samples.get(1).map(|nats| quartiles(samples[0].iter().zip(nats).map(|(ours, nats)| ours / nats)));
    table.print([name.to_owned()].into_iter().chain(medians).chain(ratios.map(ratios::format)));
}

/// Each value has one match. Only the publisher's process is measured.
fn measure_growth(rounds: usize) {
    println!();
    let columns =
        [("keys", 6), ("patterns", 0), ("bytes per key", 0), ("bytes per pattern", 0), ("CPU per value, ns", 0)];
    let table = Table::start(&[], &columns);
    let mut cases = [(10_000, 1000), (100_000, 1000), (10_000, 10_000), (100_000, 10_000)].map(|(keys, patterns)| {
        let mut fanout = FeedFanout::start(None, 1);
        let empty = fanout.usage().1;
        fanout.subscribe(patterns);
        let with_patterns = fanout.usage().1;
        fanout.publisher.ask::<()>(&Request::Fill { keys });
        let per_key = (fanout.usage().1 - with_patterns) * 1024.0 / keys as f64;
        let per_pattern = (with_patterns - empty) * 1024.0 / patterns as f64;
        (fanout, keys, patterns, [per_key, per_pattern], Vec::new())
    });
    for _ in 0..=rounds {
        for (fanout, keys, patterns, _, times) in &mut cases {
            let before = fanout.usage().0;
            fanout.publish(KEYS, *keys, *patterns);
            times.push((fanout.usage().0 - before).as_secs_f64() * 1e9 / KEYS as f64);
        }
    }
    for (_, keys, patterns, [per_key, per_pattern], times) in cases {
        let time = quartiles(times.into_iter().skip(1))[1];
        table.print([keys as f64, patterns as f64, per_key, per_pattern, time].map(|figure| format!("{figure:.0}")));
    }
}
