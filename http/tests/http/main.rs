//! The bridge through its public API. `../../checks` tests it with the tools of other languages.

extern crate strict_tokio as tokio;

mod adapters;
mod calls;
mod client;
mod document;
mod failures;
mod outages;
mod rules;
mod server;
mod streams;
mod webhooks;
