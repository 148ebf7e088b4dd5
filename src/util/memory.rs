//! The memory limit of the process.

/// Returns the limit of the container or service in bytes, unless that is all memory of the machine.
#[cfg(target_os = "linux")]
pub(crate) fn memory_limit() -> Option<usize> {
    use sysinfo::{ProcessRefreshKind, ProcessesToUpdate, System};

    static LIMIT: std::sync::LazyLock<Option<u64>> = std::sync::LazyLock::new(|| {
        let (mut system, own) = (System::new().ok()?, sysinfo::get_current_pid().ok()?);
        system.refresh_memory();
        system.refresh_processes_specifics(ProcessesToUpdate::Some(&[own]), false, ProcessRefreshKind::nothing());
        Some(system.process(own)?.cgroup_limits()?.total_memory).filter(|limit| *limit < system.total_memory())
    });
    LIMIT.and_then(|limit| limit.try_into().ok())
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn memory_limit() -> Option<usize> {
    None
}
