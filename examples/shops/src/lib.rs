//! The nodes of a chain of shops. `main.rs` runs them as processes, and `tests/chain.rs` in virtual time.
#![allow(missing_docs, missing_debug_implementations, reason = "only the example uses this library")]

pub mod backend;
pub mod protocol;
pub mod state;
pub mod till;

pub type Error = Box<dyn std::error::Error + Send + Sync>;

/// Returns the text of an error with all its causes.
pub fn explain(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(|| error.to_string(), |cause| format!("{error}: {}", explain(cause)))
}
