//! Information from Linux about this process and machine.

use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// Returns the CPU time of all threads of this process, in user and kernel mode.
pub fn cpu() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap()
}

/// Parses one CPU or a range: `3`, `0-7`.
fn range(text: &str) -> Option<std::ops::RangeInclusive<u32>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some(first.parse().ok()?..=last.parse().ok()?)
}

/// Returns the CPUs that this process may use.
pub fn allowed_cpus() -> Vec<u32> {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let list = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:")).unwrap_or_default();
    list.trim().split(',').filter_map(range).flatten().collect()
}

/// Pins each process to one of the CPUs, if the program `taskset` is installed.
pub fn place_apart(processes: [u32; 2], cpus: &[u32]) {
    for (process, cpu) in processes.iter().zip(cpus.iter().cycle()) {
        let mut taskset = Command::new("taskset");
        taskset.args(["--all-tasks", "--cpu-list", "--pid", &cpu.to_string(), &process.to_string()]);
        let _ = taskset.stdout(Stdio::null()).stderr(Stdio::null()).status();
    }
}

/// Describes the machine in one line.
pub fn describe() -> String {
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    let kernel = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let info = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = info.lines().find(|line| line.starts_with("model name")).and_then(|line| line.split(": ").nth(1));
    let kernel = kernel.split('-').next().unwrap_or_default().trim().to_owned();
    format!("{cpus} CPUs ({}), Linux {kernel}", model.unwrap_or("unknown"))
}
