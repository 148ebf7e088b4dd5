//! Tests of whole nodes: on the in-memory network in virtual time, and as processes.

extern crate strict_tokio as tokio;

mod alarm;
mod any_store;
mod busy;
mod calls;
mod clients;
mod cluster;
mod format;
mod full_disk;
mod history;
mod later_kinds;
mod lifecycle;
mod log;
mod lost_stores;
mod new_timers;
mod ordinary_events;
mod plain;
mod poor_links;
mod postgres;
#[cfg(unix)]
mod processes;
mod queues;
mod random;
mod recipes;
mod release;
mod saves;
mod scenarios;
mod shutdown;
mod sqlite;
mod start_order;
mod stores;
mod stream_limits;
mod timers;
mod transfers;
mod types;
mod uncertain_saves;
mod versions;
#[cfg(feature = "replicated")]
mod voters;
mod warnings;
mod watches;
