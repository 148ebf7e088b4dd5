//! Checks of private parsers, for the targets in `tests/fuzz/`.
//!
//! In each module, `check` panics if an input violates a property, and `seeds` returns valid inputs to start from.

pub mod frames;
#[cfg(feature = "guests")]
pub mod guests;
pub mod hello;
pub mod names;
pub mod shapes;
#[cfg(feature = "tunnel")]
pub mod tunnel;
pub mod votes;

use crate::id::NodeName;

fn name(text: &str) -> NodeName {
    NodeName::parse(text).expect("a valid name")
}
