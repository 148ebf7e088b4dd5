//! Protocols as pure state machines: they take inputs and the current time, and return outputs. They use no sockets,
//! clocks, locks or system randomness.

pub(crate) mod admission;
pub(crate) mod balance;
pub(crate) mod bootstrap;
pub(crate) mod callback;
pub(crate) mod connection;
pub(crate) mod deadlines;
pub(crate) mod election;
pub(crate) mod flow;
#[cfg(feature = "guests")]
pub(crate) mod guest;
pub(crate) mod hello;
pub(crate) mod membership;
#[cfg(any(test, feature = "internals"))]
pub(crate) mod membership_sim;
pub(crate) mod monitor;
pub(crate) mod node;
pub(crate) mod peer;
pub(crate) mod punch;
pub(crate) mod registry;
pub(crate) mod relay;
pub(crate) mod rendezvous;
pub(crate) mod replication;
pub(crate) mod restarts;
pub(crate) mod sessions;
pub(crate) mod streams;
pub(crate) mod supervisor;
