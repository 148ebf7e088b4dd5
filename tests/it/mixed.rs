//! Several kinds of traffic at once, under two rules:
//!
//! - Each flow whose receiver reads makes progress, and the load of a node never ends a session.
//! - An idle flow holds nothing that other flows need.

mod flows;
mod idle;
mod search;
mod shares;
mod unwaiting;
