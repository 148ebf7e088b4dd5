//! The public API: handles that read shared state and send commands to the node task.

pub(crate) mod actor;
mod deadlock;
pub(crate) mod discovery;
pub(crate) mod election;
pub(crate) mod gossip;
pub(crate) mod groups;
#[cfg(feature = "guests")]
pub(crate) mod guest;
#[cfg(feature = "macros")]
pub(crate) mod inspect;
#[cfg(feature = "macros")]
pub(crate) mod manage;
pub(crate) mod membership;
pub(crate) mod message;
pub(crate) mod monitor;
pub(crate) mod node;
mod outline;
mod partial_timeout;
pub(crate) mod registry;
pub(crate) mod retry;
pub(crate) mod rpc;
pub(crate) mod stats;
pub(crate) mod trust;
