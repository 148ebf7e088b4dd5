//! Counts per operation, which vary less than times.

use std::fs;
use std::io::Read;
use std::process::{Child, Command, Stdio};

use crate::table::Table;

pub fn start_table() -> Table {
    let figures = [
        ("instructions", 0),
        ("packets", 8),
        ("system calls", NO_PERF.len()),
        ("page faults", 0),
        ("context switches", 0),
    ];
    Table::start(&[("workload", 40), ("library", 10)], &figures)
}

const NO_PERF: &str = "needs `perf` and root";

/// Sums over several processes, which run at full speed.
pub struct Counts {
    /// In both directions. A batch for segmentation offload counts once.
    packets: f64,
    /// `None` without `perf`, or without the rights of root.
    system_calls: Option<f64>,
    page_faults: f64,
    switches: f64,
}

impl Counts {
    /// `work` returns its number of operations.
    pub fn of(processes: &[u32], work: impl FnOnce() -> f64) -> Self {
        let perf = start_perf(processes);
        let earlier_packets = packets();
        let earlier_faults = page_faults(processes);
        let earlier_switches = switches(processes);
        let operations = work();
        Self {
            packets: (packets() - earlier_packets) / operations,
            page_faults: (page_faults(processes) - earlier_faults) / operations,
            switches: (switches(processes) - earlier_switches) / operations,
            system_calls: perf.and_then(stop_perf).map(|calls| calls / operations),
        }
    }

    pub fn print(&self, table: &Table, workload: &str, library: &str, instructions: f64) {
        let Self { packets, system_calls, page_faults, switches } = self;
        let system_calls = system_calls.map_or_else(|| NO_PERF.to_owned(), |calls| format!("{calls:.3}"));
        let figures = [
            format!("{instructions:.0}"),
            format!("{packets:.3}"),
            system_calls,
            format!("{page_faults:.3}"),
            format!("{switches:.3}"),
        ];
        table.print([workload.to_owned(), library.to_owned()].into_iter().chain(figures));
    }
}

fn column(line: &str, at: usize) -> f64 {
    line.split_whitespace().nth(at).unwrap().parse().unwrap()
}

fn packets() -> f64 {
    let table = fs::read_to_string("/proc/self/net/dev").unwrap();
    let row = |name| table.lines().find_map(|line| line.trim().strip_prefix(name)).unwrap();
    // The columns have the received and the sent packets, which are the same ones on loopback.
    match crate::hosts::own_address().is_loopback() {
        true => column(row("lo:"), 1),
        false => column(row("eth0:"), 1) + column(row("eth0:"), 9),
    }
}

fn page_faults(processes: &[u32]) -> f64 {
    let states = processes.iter().map(|process| fs::read_to_string(format!("/proc/{process}/stat")).unwrap());
    states.map(|state| column(state.rsplit_once(')').unwrap().1, 7)).sum()
}

/// Returns the voluntary and other context switches of the threads that exist now.
fn switches(processes: &[u32]) -> f64 {
    let threads = processes.iter().flat_map(|process| fs::read_dir(format!("/proc/{process}/task")).unwrap());
    let states: String =
        threads.filter_map(|thread| fs::read_to_string(thread.ok()?.path().join("status")).ok()).collect();
    states.lines().filter(|line| line.contains("_ctxt_switches:")).map(|line| column(line, 1)).sum()
}

/// Counts system calls until the input of the child ends.
fn start_perf(processes: &[u32]) -> Option<Child> {
    let processes: Vec<_> = processes.iter().map(u32::to_string).collect();
    let mut command = Command::new("perf");
    command.args(["stat", "-x,", "-e", "raw_syscalls:sys_enter", "-p", &processes.join(","), "sh", "-c", "echo; cat"]);
    let mut perf = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().ok()?;
    perf.stdout.as_mut()?.read_exact(&mut [0]).ok()?;
    Some(perf)
}

fn stop_perf(perf: Child) -> Option<f64> {
    let report = String::from_utf8(perf.wait_with_output().ok()?.stderr).ok()?;
    report.split(',').next()?.parse().ok().filter(|calls| *calls > 0.0)
}
