//! Helpers that all layers use. They have no public type and no log event.

pub(crate) mod budget;
pub(crate) mod buffers;
pub(crate) mod clock;
pub(crate) mod coop;
pub(crate) mod handoff;
pub(crate) mod line;
pub(crate) mod memory;
pub(crate) mod random;
#[cfg(feature = "_recorders")]
pub(crate) mod recorders;
pub(crate) mod sync;
pub(crate) mod tasks;
pub(crate) mod text;
pub(crate) mod trees;
