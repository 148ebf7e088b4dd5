//! The argument and the error of a handler.

use std::error::Error;
use std::fmt;
use std::time::Duration;

use super::item::MessageId;
use crate::key::Key;

/// One run of a message, which a worker passes to its handler.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Job<T> {
    /// The message.
    pub value: T,
    /// Its key.
    pub key: Key,
    /// Is the same in each run of the message, also after the retry of a dead letter. Use it to ignore repetitions.
    pub id: MessageId,
    /// Is at least 1, and is higher for each later message of the key in this queue. A retried dead letter has a new
    /// position.
    ///
    /// A receiver that stores the last position can ignore repeated and late runs. But **positions repeat after a
    /// restore of the store**, or after a failover that loses writes, and that receiver would then ignore new messages.
    /// So prefer the `id`.
    pub position: u64,
    /// Number of this [attempt](super::Consumer::attempts), from 1. A run with the number 1 may also be a repetition.
    pub attempt: u32,
}

impl<T> Job<T> {
    /// Returns a job for a unit test of a handler. It has a random id, and its position and attempt are 1.
    pub fn for_test(key: impl fmt::Display, value: T) -> Self {
        Self { value, key: Key::format(&key), id: MessageId::random(), position: 1, attempt: 1 }
    }
}

/// An error of a handler that decides on the next run. `?` converts any other error to an ordinary failed attempt.
///
/// Return it as it is, or in a `Box<dyn Error + Send + Sync>`. Other errors can wrap that box, as long as they keep its
/// [sources](Error::source). Only a conversion to a text loses the decision.
///
/// ```rust
/// use std::time::Duration;
///
/// use distribute_entities::{Job, JobError};
///
/// async fn fetch(job: Job<String>) -> Result<(), JobError> {
///     // `?` fails this attempt. A boxed error or a text needs `.map_err(JobError::new)?`.
///     match status_of(&job.value).await? {
///         200 => Ok(()),
///         404 => Err(JobError::permanent("no such page")),            // a dead letter at once
///         429 => Err(JobError::retry_after(Duration::from_secs(30))), // uses no attempt
///         status => Err(JobError::new(format!("status {status}"))),   // like `?`
///     }
/// }
///
/// async fn status_of(_url: &str) -> std::io::Result<u16> {
///     Ok(200) // your HTTP client
/// }
/// ```
#[derive(Debug)]
pub struct JobError(Decided);

/// `JobError` itself cannot be an `Error`, because it converts from each one. The decision is the source, because
/// transparent wrappers hide an error, but pass its source on.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub(super) struct Decided {
    pub(super) text: String,
    #[source]
    pub(super) decision: Option<Decision>,
}

#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(super) enum Decision {
    #[error("the job does not run again")]
    Permanent,
    #[error("the job is postponed")]
    RetryAfter(Duration),
}

impl Decided {
    /// Joins the texts of an error and of its sources, and finds the decision among them.
    pub(super) fn of(error: &(dyn Error + 'static)) -> Self {
        let chain = || std::iter::successors(Some(error), |error| (*error).source());
        let texts = Vec::from_iter(chain().filter(|error| !error.is::<Decision>()).map(ToString::to_string));
        Self { text: texts.join(": "), decision: chain().find_map(|error| error.downcast_ref()).copied() }
    }
}

impl JobError {
    /// Fails this attempt, like any other error. It also takes a text, which `?` does not convert. If the error wraps
    /// another `JobError`, the decision of that one applies.
    pub fn new(error: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self(Decided::of(&*error.into()))
    }

    /// Makes the message a [dead letter](super::DeadLetter) at once, also with `attempts(None)`.
    pub fn permanent(error: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self(Decided { decision: Some(Decision::Permanent), ..Decided::of(&*error.into()) })
    }

    /// Runs the message again after a delay, without using an attempt. Later messages of its key wait.
    ///
    /// Nothing limits how often a handler does this. To give up at some time, put a deadline into the message. Thousands of
    /// postponed keys can [clog](super::ConsumerStats::clogged_sections) the queue.
    pub fn retry_after(delay: Duration) -> Self {
        Self(Decided {
            text: format!("the job runs again after {delay:?}"),
            decision: Some(Decision::RetryAfter(delay)),
        })
    }
}

impl<E: Error + Send + Sync + 'static> From<E> for JobError {
    fn from(error: E) -> Self {
        Self::new(error)
    }
}

impl From<JobError> for Box<dyn Error + Send + Sync> {
    fn from(JobError(decided): JobError) -> Self {
        Box::new(decided)
    }
}

impl fmt::Display for JobError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
