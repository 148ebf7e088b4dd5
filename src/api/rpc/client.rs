//! The calling side. The public builders only encode and decode, and pass the rest to code without type parameters:
//!
//! | builder | its path |
//! |---|---|
//! | `call`, `multicall` | `unary` |
//! | `stream`, `request_stream` | `responses` |
//! | `mailbox_call` | `mailbox_attempts` |
//!
//! All three select their callees in `attempts`, and count their results in `outcome`.

pub(crate) mod actor_client;
mod attempts;
pub(super) mod call;
mod callees;
#[cfg(feature = "macros")]
pub(crate) mod forward;
mod letter;
mod mailbox_attempts;
pub(super) mod mailbox_call;
pub(super) mod multicall;
mod outcome;
mod read_timer;
pub(super) mod request_stream;
mod responses;
pub(crate) mod retries;
pub(super) mod send;
pub(crate) mod span;
pub(super) mod stream;
mod unary;
