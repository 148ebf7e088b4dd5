//! Tests of complete nodes: over an in-memory network for faults, and over real sockets for normal operation.

mod actors;
mod admission;
mod call_faults;
mod calls;
mod captured;
mod churn;
mod common;
mod election;
mod evolution;
mod faults;
mod groups;
mod inspect;
mod joining;
mod lifecycle;
mod loopback;
mod macros;
mod membership;
mod message_faults;
mod messages;
mod monitors;
mod nat;
mod observe;
mod partitions;
mod registry;
mod retries;
mod rolling;
mod runtime;
#[path = "../../src/seeds.rs"]
mod seeds;
mod services;
mod sessions;
mod shutdown;
mod stats;
mod tidy;
mod trust;
mod yields;
