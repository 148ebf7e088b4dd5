//! The bridge, delayed messages, the marks of long jobs, and the pages of feeds on slow paths.

mod bridge;
pub(crate) mod delays;
mod pages;
