//! Buffers of a connection, and the order in which its streams use them.

pub(super) mod reassembly;
pub(super) mod receive;
pub(super) mod schedule;
pub(super) mod send;

/// Logs a size in bytes if it has passed a power of two. Smaller changes can occur with each read or write.
pub(super) fn log_change(window: &'static str, before: u64, size: u64) {
    if before.checked_ilog2() != size.checked_ilog2() {
        tracing::debug!(target: "distribute::connection", window, before, size, "window changed");
    }
}
