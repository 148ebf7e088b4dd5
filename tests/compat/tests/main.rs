//! Processes of a released build and of the current build together. `tests/compat/check.sh` builds them, and runs these
//! tests once for each release. It skips the modules `since_…` and `before_…` whose names exclude that release.
//!
//! A test is a function of two builds, and runs in both orders. To cover another feature, add a command to the program
//! in `tests/compat/node`, and a function here.

#![cfg(unix)]

extern crate strict_tokio as tokio;

#[macro_use]
mod harness;

mod actors;
mod before_0_1_1;
mod before_0_1_2;
mod broadcasts;
mod cluster;
#[cfg(target_os = "linux")]
mod cut_pairs;
mod files;
mod guests;
mod large;
mod lost_packets;
mod rolling;
mod since_0_1_1;
mod since_0_1_2;
mod since_0_1_3;
mod since_0_1_4;
mod since_0_1_5;
mod stored;
mod tool;
