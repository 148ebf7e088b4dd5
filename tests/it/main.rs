//! Tests of complete nodes: over an in-memory network for faults, and over real sockets and processes for normal
//! operation.

#[cfg(unix)]
mod actor_processes;
mod actors;
mod admission;
mod call_faults;
mod calls;
mod captured;
#[cfg(unix)]
mod children;
mod churn;
mod common;
mod election;
#[cfg(unix)]
mod election_processes;
mod evolution;
mod faults;
mod groups;
mod inspect;
mod joining;
mod lifecycle;
mod loopback;
mod macros;
#[cfg(unix)]
mod member_processes;
mod membership;
mod message_faults;
mod messages;
mod monitors;
mod nat;
mod observe;
mod partitions;
#[cfg(unix)]
mod processes;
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
