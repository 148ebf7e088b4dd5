//! The ends of a handler that streams its responses. `check.sh` edits this file for the previous release.

use distribute::rpc::{StreamResult, StreamSender};

pub(crate) fn complete() -> StreamResult {
    Ok(())
}

pub(crate) fn break_off<R>(_: StreamSender<R>, reason: &str) -> StreamResult {
    Err(reason.into())
}
