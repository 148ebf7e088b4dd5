//! Tests of complete nodes: over an in-memory network for faults, and over real sockets for normal operation.
//!
//! A test that takes more than half a CPU second without optimization stays out of the build of `cargo test`: it needs
//! the feature `full`. Each feature of the library keeps a test without it.

#![cfg_attr(not(feature = "full"), allow(dead_code, unused_imports, reason = "the other tests use them"))]

extern crate strict_tokio as tokio;

mod actor_calls;
mod actor_ends;
mod actor_shutdown;
mod actor_timers;
mod actors;
#[cfg(feature = "full")]
mod admission;
mod busy;
mod call_faults;
#[cfg(feature = "full")]
mod call_outcomes;
mod calls;
mod cancels;
#[cfg(feature = "full")]
mod churn;
mod cut_pairs;
mod drain_hooks;
mod election;
mod error_causes;
mod evolution;
mod failover;
mod faults;
mod forming;
mod groups;
mod guests;
mod guide;
#[cfg(feature = "full")]
mod handovers;
mod host_networks;
mod idle_close;
mod inspect;
mod joining;
#[cfg(feature = "full")]
mod large;
mod lifecycle;
mod loopback;
mod losses;
mod lost_packets;
mod macros;
mod manual;
mod membership;
mod message_faults;
mod messages;
mod method_stats;
mod mixed;
mod monitors;
mod nat;
mod observe;
mod outages;
mod partial_results;
#[cfg(feature = "full")]
mod partitions;
mod path_queues;
mod paths;
#[cfg(all(feature = "full", unix))]
mod pauses;
mod reachability;
mod registry;
mod repeat;
mod retries;
#[cfg(feature = "full")]
mod rolling;
mod runtime;
mod send_all;
mod service_groups;
mod services;
mod sessions;
mod settings;
mod shapes;
mod shutdown;
mod signals;
mod sinks;
mod stalls;
mod stats;
mod stream_ends;
mod streams;
mod supervisors;
mod task_panics;
mod tidy;
mod trust;
mod tunnel;
#[cfg(feature = "full")]
mod vanishing;
mod yields;
mod zones;
