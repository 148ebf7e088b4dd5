//! Shared parts of the benchmarks: processes and their network, peers, rounds, figures and charts.

#![allow(missing_docs, missing_debug_implementations, reason = "used only by the benchmarks")]

pub mod callgrind;
pub mod child;
pub mod counts;
pub mod emulator;
pub mod hosts;
pub mod machine;
pub mod nats_server;
pub mod ratios;
pub mod raw;
pub mod rounds;
pub mod table;
pub mod tcp;

// Only `bridge.rs` needs it, but a dev-dependency cannot be optional.
#[cfg(feature = "bridge")]
use distribute_http as _;
pub use kit::figures;
