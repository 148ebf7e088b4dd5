//! Supervision trees.

mod children;
mod concurrent;
#[cfg(feature = "full")]
mod erlang;
mod escalation;
mod fixture;
mod random;
mod recovery;
mod shutdown;
mod stops;
mod strategies;
