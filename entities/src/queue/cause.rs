//! The reason for the death of a message. Releases before 0.1.5 send and store only a text, and recognize the cause by
//! its start. So the texts must keep these starts.

pub(super) const LOST: &str = "its worker or its host was lost while it ran alone";
pub(super) const TIMEOUT: &str = "the handler has not ended within";
pub(super) const UNDECODABLE: &str = "cannot decode the message";
pub(super) const PERMANENT: &str = "failed for good";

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

impl Cause {
    /// Returns the cause in a text of a release before 0.1.5.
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

/// Returns the error of a handler as a text in which those releases find no other cause.
pub(super) fn of_handler(error: String) -> String {
    if Cause::of(&error) == Cause::Error { error } else { format!("the handler has failed: {error}") }
}

/// The end of a failed run.
#[derive(Clone)]
pub(super) struct RunError {
    pub(super) cause: Cause,
    pub(super) text: Box<str>,
}

impl RunError {
    pub(super) fn crash() -> Self {
        Self { cause: Cause::Crash, text: LOST.into() }
    }
}
