//! The requests of a guest to its gate.

use std::time::Duration;

use distribute::error::{CallError, SendError};
use distribute::guest::GATE;
use distribute::node::WeakNode;
use distribute::{Message, Method};
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::error::QueueError;
use super::item::Items;
use super::name::SectionKey;
use super::protocol::{Command, Options, Reply, Source};
use super::stored::HoldId;
use crate::key::Key;

/// Number of concurrent requests. A gate runs 16 calls for each guest, and the application needs some of them.
const MAX_REQUESTS: usize = 4;

/// Follows the section in a request with options, as a guest of 0.1.6 sends it. A gate that would ignore options refuses it.
pub(super) const WITH_OPTIONS: &str = "+";

pub(super) fn method(queue: &str) -> Method<Submission, Result<(), Refusal>> {
    Method::parse(format!("queue.{queue}.send")).expect("the name of a queue is valid and short")
}

/// The part of [`Command`] that a guest may use.
#[derive(Clone, Debug, Serialize, Deserialize, Message)]
#[message(tag = "distribute.queues.guest-submission")]
pub(super) struct Submission {
    pub(super) section: Key,
    /// Empty if the request only releases a hold.
    pub(super) items: Items,
    pub(super) hold: Option<HoldId>,
    pub(super) released: Option<HoldId>,
    pub(super) options: Option<Options>,
}

#[derive(Debug, Serialize, Deserialize, Message)]
#[message(tag = "distribute.queues.guest-refusal")]
pub(super) enum Refusal {
    /// The gate does not accept a message as it is.
    Invalid(String),
    Later(String),
    Full,
    /// The queue may have stored the messages.
    Unconfirmed,
    /// This and the following variants respond only to options.
    Duplicate,
    TooManyDelayed,
    Unsupported,
    IdTaken,
    IdCancelled,
}

impl Submission {
    fn new(section: &SectionKey, command: Command) -> Self {
        let empty =
            Self { section: section.key().clone(), items: Items::default(), hold: None, released: None, options: None };
        let (submission, source) = match command {
            Command::Append { items, source } => (Self { items, ..empty }, source),
            Command::AppendWith { items, source, options } => {
                let section = format!("{section}{WITH_OPTIONS}").into();
                (Self { section, items, options: Some(options), ..empty }, source)
            }
            Command::Release(hold) => return Self { released: Some(hold), ..empty },
            _ => unreachable!("a guest only sends"),
        };
        match source {
            Source::Outbox { hold, released } => Self { hold: Some(hold), released, ..submission },
            Source::Sender | Source::Handler => submission,
        }
    }
}

impl Refusal {
    fn into_error(self, queue: &str) -> QueueError {
        let method = method(queue).name().to_owned();
        match self {
            Self::Invalid(reason) => CallError::Refused { method, reason, is_permanent: true }.into(),
            Self::Later(reason) => CallError::Refused { method, reason, is_permanent: false }.into(),
            Self::Duplicate => unreachable!("it is a success"),
            Self::TooManyDelayed => QueueError::TooManyDelayed(queue.to_owned()),
            Self::Unsupported => QueueError::Unsupported,
            Self::IdTaken => QueueError::IdTaken,
            Self::IdCancelled => QueueError::IdCancelled,
            Self::Full => QueueError::Full { queue: queue.to_owned(), slowest: None },
            Self::Unconfirmed => {
                CallError::Aborted { method, reason: "the queue has not responded to the gate".to_owned() }.into()
            }
        }
    }
}

struct Slots(Semaphore);

/// Sends an append or a release, and again to the next gate if the session ends.
pub(super) async fn send(
    node: &WeakNode,
    section: &SectionKey,
    command: Command,
    timeout: Duration,
) -> Result<Reply, QueueError> {
    let submission = Submission::new(section, command);
    let node = || node.upgrade().ok_or_else(QueueError::shutdown);
    let mut started = Instant::now();
    let slots = node()?.extension(|| Slots(Semaphore::new(MAX_REQUESTS)));
    let slot;
    if submission.hold.or(submission.released).is_some() {
        // An outbox has no deadline. With only the rest of its time, a batch would use up the rate and then time out.
        slot = Ok(slots.0.acquire().await);
        started = Instant::now();
    } else {
        slot = tokio::time::timeout(timeout, slots.0.acquire()).await;
    }
    // Without a gate, the call reports the cause.
    if slot.is_err() && node()?.is_ready() {
        return Err(CallError::from(SendError::Timeout(timeout)).into());
    }
    let mut lost = None;
    loop {
        let call = node()?.call(GATE, method(section.queue()), submission.clone());
        let error = match call.timeout(timeout.saturating_sub(started.elapsed())).await {
            Ok(Ok(())) => return Ok(Reply::Done),
            Ok(Err(Refusal::Duplicate)) => return Ok(Reply::Duplicate),
            Ok(Err(refusal)) => refusal.into_error(section.queue()),
            Err(error @ CallError::Disconnected(_)) if started.elapsed() < timeout => {
                lost = Some(error.into());
                continue;
            }
            Err(CallError::PermissionDenied(_)) => {
                Refusal::Invalid("the credential does not list this method".to_owned()).into_error(section.queue())
            }
            Err(CallError::NoSuchMethod(_)) => {
                Refusal::Later("the gate has not called `Queue::allow_sending`".to_owned()).into_error(section.queue())
            }
            Err(CallError::Timeout(_)) => CallError::Timeout(timeout).into(),
            Err(error) => error.into(),
        };
        // A refusal does not undo an earlier attempt.
        return Err(lost.unwrap_or(error));
    }
}

#[cfg(test)]
mod tests {
    use distribute::message::Shapes;

    #[test]
    fn messages_of_guests_stay_compatible() {
        let shapes = Shapes::new().method(super::method("a"));
        shapes.check(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/guest-shapes.txt")).unwrap();
    }
}
