//! The serving side: handlers, services and their middleware.

pub(super) mod context;
pub(crate) mod handler;
pub(super) mod request_stream;
pub(crate) mod service;
pub(crate) mod service_handle;
mod stream_handler;
pub(super) mod stream_sender;
mod streamed_call;
#[cfg(feature = "tower")]
pub(crate) mod tower;
