//! The reason for the death of a message.

pub(super) const UNDECODABLE: &str = "cannot decode the message";

/// How the last run of a [`DeadLetter`](super::DeadLetter) has ended.
// Dead letters store the index of the variant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Cause {
    /// The handler has returned an error.
    Error,
    /// The handler has returned [`JobError::permanent`](super::JobError::permanent).
    Permanent,
    /// The handler has exceeded its [timeout](super::Consumer::timeout).
    Timeout,
    /// The handler has panicked.
    Panic,
    /// Its worker was lost while the message ran alone.
    Crash,
    /// No worker could receive and decode the message.
    Undecodable,
}

/// The end of a failed run.
#[derive(Clone)]
pub(super) struct RunError {
    pub(super) cause: Cause,
    pub(super) text: Box<str>,
}

impl RunError {
    pub(super) fn crash() -> Self {
        Self { cause: Cause::Crash, text: "its worker or its host was lost while it ran alone".into() }
    }
}
