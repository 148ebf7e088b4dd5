//! Supervision trees.

mod children;
mod escalation;
mod fixture;
mod random;
mod shutdown;
mod stops;
mod strategies;
