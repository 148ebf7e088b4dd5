//! Cost of simulating ten thousand members for one virtual minute, in which some of them crash.

use std::time::Instant;

use distribute::internals::membership::{Tuning, percentile};
use measure::figures::peak_mib;

use crate::{Options, format_secs, our_checked_sim, secs};

/// Argument that starts this program as the measured process.
pub(crate) const CHILD: &str = "large-child";

pub(crate) fn run(options: &Options) {
    let nodes = if options.is_quick { 2_000 } else { 10_000 };
    println!(
        "\nlarge: {nodes} members for one virtual minute, five of which crash, every rule checked, in a fresh process"
    );
    let program = std::env::current_exe().expect("this program");
    let status = std::process::Command::new(program).args([CHILD, &nodes.to_string()]).status();
    assert!(status.expect("the child runs").success(), "the child failed");
}

pub(crate) fn child() {
    let nodes: u32 = std::env::args().skip_while(|argument| argument != CHILD).nth(1).unwrap().parse().unwrap();
    let start = Instant::now();
    let mut sim = our_checked_sim(11, nodes, Tuning::default());
    sim.start(nodes);
    let started = start.elapsed();
    sim.run_for(secs(10));
    (0..5).for_each(|node| sim.crash(node));
    sim.run_for(secs(50));
    let report = sim.report();
    let peak = peak_mib();
    println!(
        "{:.1} s to start, {:.1} s in all; {peak:.0} MiB at the peak, {:.1} KiB per member; {} events",
        started.as_secs_f64(),
        start.elapsed().as_secs_f64(),
        peak * 1_024.0 / f64::from(nodes),
        report.events,
    );
    println!(
        "{} messages, {:.0} KB sent per member, {} handshakes, at most {} connections at one member; {} false deaths",
        report.total_messages(),
        report.total_bytes() as f64 / f64::from(nodes) / 1_000.0,
        report.handshakes,
        report.max_connections,
        report.false_positives,
    );
    println!(
        "5 crashes were detected by the first member after {} s, by all after {} s (medians)",
        format_secs(percentile(&mut report.first_detections(), 0.5)),
        format_secs(percentile(&mut report.full_detections(), 0.5)),
    );
}
