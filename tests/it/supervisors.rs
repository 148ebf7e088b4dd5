//! Supervision trees.

mod children;
#[cfg(feature = "slow")]
mod erlang;
mod escalation;
mod fixture;
mod random;
mod shutdown;
mod stops;
mod strategies;
