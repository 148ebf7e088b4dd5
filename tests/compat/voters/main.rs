//! The replicated store with the processes of the previous release, and the files of all releases. `tests/compat/check.sh` runs
//! the ignored tests.

// The stored voters have addresses in 127.0.0.0/8.
#![cfg(target_os = "linux")]

#[macro_use]
#[allow(dead_code, reason = "the other tests of releases use the rest")]
#[path = "../tests/harness.rs"]
mod harness;

mod files;
mod mixed;
#[path = "../tests/releases.rs"]
mod releases;
mod site;
mod tool;
