//! Nodes: start, shutdown, sessions.

pub(crate) mod builder;
pub(crate) mod extension;
pub(crate) mod handle;
pub(super) mod hooks;
pub(crate) mod operation;
pub(crate) mod operations;
mod readiness;
pub(crate) mod sessions;
pub(crate) mod settings;
pub(crate) mod signals;
#[cfg(feature = "tunnel")]
mod tunnel;
pub(crate) mod watch;
