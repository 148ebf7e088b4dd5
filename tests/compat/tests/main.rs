//! Processes of the previous release and of the current build together. `tests/compat/check.sh` builds them, and runs these
//! tests.
//!
//! A test is a function of two builds, and runs in both orders. To cover another feature, add a command to the program
//! in `tests/compat/node`, and a function here.

#![cfg(unix)]

extern crate strict_tokio as tokio;

#[macro_use]
mod harness;

mod actors;
mod bridge;
mod broadcasts;
mod cluster;
#[cfg(target_os = "linux")]
mod cut_pairs;
mod delays;
mod entities;
mod feeds;
mod files;
mod guests;
mod large;
mod lost_packets;
mod pages;
mod queues;
mod releases;
mod rolling;
mod routing;
mod stored;
mod tool;
mod types;
