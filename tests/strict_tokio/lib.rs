//! tokio for tests: a runtime panics on drop if one of its tasks has panicked.
//!
//! tokio only prints the panic of a task, and so does the library for handlers and actors. A test would pass beside it.
//! Each crate of tests therefore has the line `extern crate strict_tokio as tokio;`. It also applies to `#[tokio::test]`,
//! which builds its runtime with `tokio::runtime::Builder`.

mod panics;
pub mod runtime;

pub use tokio::*;

pub use crate::panics::expect_panics;
