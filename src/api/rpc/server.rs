//! The serving side: handlers, services and their middleware.

pub(super) mod context;
pub(super) mod handler;
pub(crate) mod service;
pub(super) mod stream_handler;
#[cfg(feature = "tower")]
pub(crate) mod tower;
