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
use super::protocol::{Command, Source};
use super::stored::HoldId;
use crate::key::Key;

/// Number of concurrent requests. A gate runs 16 calls for each guest, and the application needs some of them.
const MAX_REQUESTS: usize = 4;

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
}

impl Refusal {
    fn into_error(self, queue: &str) -> QueueError {
        let method = method(queue).name().to_owned();
        match self {
            Self::Invalid(reason) => CallError::Refused { method, reason, is_permanent: true }.into(),
            Self::Later(reason) => CallError::Refused { method, reason, is_permanent: false }.into(),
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
) -> Result<(), QueueError> {
    let (items, hold, released) = match command {
        Command::Append { items, source: Source::Outbox { hold, released } } => (items, Some(hold), released),
        Command::Append { items, .. } => (items, None, None),
        Command::Release(hold) => (Items::default(), None, Some(hold)),
        _ => unreachable!("a guest only sends"),
    };
    let submission = Submission { section: section.key().clone(), items, hold, released };
    let node = || node.upgrade().ok_or_else(QueueError::shutdown);
    let mut started = Instant::now();
    let slots = node()?.extension(|| Slots(Semaphore::new(MAX_REQUESTS)));
    let slot;
    if hold.or(released).is_some() {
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
            Ok(Ok(())) => return Ok(()),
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
        Shapes::new()
            .method(super::method("a"))
            .check(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/guest-shapes.txt"))
            .unwrap();
    }
}
