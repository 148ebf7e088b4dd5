//! Percentiles and memory. They are here, so that the tests of entities need not build the library of the benchmarks.

/// Returns the value that follows this percentage of the sorted values.
pub fn percentile(mut values: Vec<f64>, percent: usize) -> f64 {
    values.sort_by(f64::total_cmp);
    values[(values.len() * percent / 100).min(values.len() - 1)]
}

/// Returns the median. For an even number of values, this is the upper of the two middle ones.
pub fn median(values: Vec<f64>) -> f64 {
    percentile(values, 50)
}

/// Returns a field of the status of a process, such as `VmRSS`. It is NaN on other systems than Linux.
pub fn memory_kib(process: u32, field: &str) -> f64 {
    let Ok(status) = std::fs::read_to_string(format!("/proc/{process}/status")) else { return f64::NAN };
    let line = status.lines().find(|line| line.starts_with(field)).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

/// Returns the resident memory of this process.
pub fn resident_kib() -> f64 {
    memory_kib(std::process::id(), "VmRSS")
}

/// Returns the peak of the resident memory of this process.
pub fn peak_mib() -> f64 {
    memory_kib(std::process::id(), "VmHWM") / 1024.0
}
