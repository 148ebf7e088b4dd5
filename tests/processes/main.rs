//! Nodes in separate processes that are killed, stopped and restarted.
//!
//! These tests have their own binary for two reasons. They run in real time, so they should not compete with
//! simulations for the CPU. A new process also holds the sockets of its parent until `exec`, which would fail the tests
//! that expect a free port after a shutdown.

extern crate strict_tokio as tokio;

mod actors;
mod deaths;
mod election;
mod membership;
mod sessions;
