//! The reason for the death of a message. The stored letter has only a text, whose start therefore names the cause.

pub(super) const LOST: &str = "its worker or its host was lost while it ran alone";
pub(super) const TIMEOUT: &str = "the handler has not ended within";
pub(super) const UNDECODABLE: &str = "cannot decode the message";
pub(super) const PERMANENT: &str = "failed for good";

/// How the last run of a [`DeadLetter`](super::DeadLetter) has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize)]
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

impl Cause {
    #[doc(hidden)]
    pub fn of(error: &str) -> Self {
        // This is how tokio prints the panic of a task.
        let after_task = error.strip_prefix("task ").map(|rest| rest.trim_start_matches(char::is_numeric));
        if after_task.is_some_and(|rest| rest.starts_with(" panicked")) {
            return Self::Panic;
        }
        let starts = [
            (LOST, Self::Crash),
            (TIMEOUT, Self::Timeout),
            (UNDECODABLE, Self::Undecodable),
            (PERMANENT, Self::Permanent),
        ];
        starts.into_iter().find(|(start, _)| error.starts_with(start)).map_or(Self::Error, |(_, cause)| cause)
    }
}

/// Returns the error of a handler as a text that has no other cause.
pub(super) fn of_handler(error: String) -> String {
    if Cause::of(&error) == Cause::Error { error } else { format!("the handler has failed: {error}") }
}
