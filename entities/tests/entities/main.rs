//! Tests of whole nodes: on the in-memory network in virtual time, and as processes.

mod calls;
#[cfg(unix)]
#[path = "../../../tests/processes/children.rs"]
mod children;
mod cluster;
mod format;
mod history;
mod log;
#[cfg(unix)]
#[path = "../../../tests/it/ports.rs"]
#[allow(dead_code, reason = "shared with the tests of the library")]
mod ports;
mod postgres;
#[cfg(unix)]
mod processes;
mod random;
mod scenarios;
#[path = "../../../src/seeds.rs"]
mod seeds;
mod sqlite;
mod stores;
mod versions;
