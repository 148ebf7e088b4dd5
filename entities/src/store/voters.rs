//! The part of the replicated store that the command-line tool shares. It needs neither openraft nor SQLite.
#![allow(missing_docs, reason = "the public items are hidden")]

pub(crate) mod backup;
pub(crate) mod faults;
pub(crate) mod overview;
pub(crate) mod status;
pub(crate) mod statuses;
pub(crate) mod stored;
