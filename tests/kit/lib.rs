//! Helpers for the tests and benchmarks of all packages.
//!
//! The unit tests of the library must not depend on this crate, because Cargo would then compile the library twice for
//! them. They include [`ca`], [`log`] and [`test_env`] by path, so these modules must not use the library.

#![allow(missing_docs, missing_debug_implementations, reason = "only tests use this crate")]

extern crate strict_tokio as tokio;

pub mod busy;
pub mod ca;
pub mod figures;
pub mod firewall;
pub mod gates;
pub mod log;
mod messages;
pub mod namespace;
pub mod ports;
pub mod process;
pub mod proxy;
pub mod recorder;
pub mod runs;
mod sessions;
pub mod test_env;
pub mod transfer;
mod wait;
mod world;

// Only `tests/srv.rs` needs it, but a dev-dependency cannot be optional.
#[cfg(feature = "full")]
use hickory_server as _;

pub use self::messages::{retype, send_all};
pub use self::sessions::{Sessions, down, next, no_event_within};
pub use self::wait::{millis, secs, until, within};
pub use self::world::{World, config_without_probes, ip, lossy, start_cluster, start_nodes};

/// Prints a measured value to stderr directly, because the test harness hides the output of successful tests.
pub fn print_measurement(measurement: impl std::fmt::Display) {
    use std::io::Write;
    let _ = writeln!(std::io::stderr(), "{measurement}");
}
