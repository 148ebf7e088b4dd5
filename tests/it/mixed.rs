//! Several kinds of traffic at once, under two rules:
//!
//! - Each flow whose receiver reads makes progress, and the load of a node never ends a session.
//! - An idle flow holds nothing that other flows need.

#[cfg(feature = "full")]
mod fanout;
mod flows;
mod idle;
#[cfg(feature = "full")]
mod search;
#[cfg(feature = "full")]
mod shares;
mod unwaiting;
