//! Tests of whole nodes: on the in-memory network in virtual time, and as processes.

mod alarm;
mod busy;
mod calls;
mod clients;
mod cluster;
mod format;
mod history;
mod lifecycle;
mod log;
mod poor_links;
mod postgres;
#[cfg(unix)]
mod processes;
mod queues;
mod random;
mod saves;
mod scenarios;
mod sqlite;
mod stores;
mod timers;
mod transfers;
mod types;
mod versions;
mod watches;
