//! Mailboxes, addresses and encoded messages.

#[cfg(feature = "macros")]
pub(crate) mod bodies;
pub(crate) mod coder;
pub(crate) mod envelope;
mod guesses;
mod layout;
pub(crate) mod loss;
pub(crate) mod mailbox;
pub(crate) mod reading;
pub(crate) mod reply;
pub(crate) mod reply_guard;
pub(crate) mod shapes;
pub(crate) mod standard;
pub(crate) mod types;
pub(crate) mod undecodable;
