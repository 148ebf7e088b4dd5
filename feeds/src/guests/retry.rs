//! The pauses between the calls of a guest.

use std::time::Duration;

use distribute::__companion::{Backoff, BackoffPolicy};
use distribute::error::CallError;
use distribute::{Event, Node};
use tokio::time::{Instant, timeout};

use crate::TARGET;

pub(super) const START_TIMEOUT: Duration = Duration::from_secs(60);

const CALLS: BackoffPolicy =
    BackoffPolicy { operation: "feed of a guest", first: Duration::from_millis(50), longest: Duration::from_secs(10) };

/// Time from which a missing method or a limit counts as a refusal. A gate opens its feeds soon after its start.
const LASTING: Duration = Duration::from_millis(1500);

/// Number of refusals in a row after which the pauses are longer, and their factor. A device may pay for its traffic.
const MANY_REFUSALS: u32 = 60;
const SLOWDOWN: u32 = 60;

/// Reason for the end of a call.
pub(super) enum Failure {
    Call(CallError),
    Refused(String),
    /// Without an error, for example because the gate drains.
    Ended,
}

impl Failure {
    /// The gate has sent no hello or no ticket.
    pub(super) fn old_gate() -> Self {
        Self::Refused("the gate is too old for the feeds of this guest; update it".to_owned())
    }
}

impl From<CallError> for Failure {
    fn from(error: CallError) -> Self {
        Self::Call(error)
    }
}

pub(super) struct Retry {
    backoff: Backoff,
    /// Time since which each call has met a missing method or a limit.
    rejected_since: Option<Instant>,
    last_start: Instant,
    logged: Option<String>,
    refusals: u32,
}

impl Retry {
    pub(super) fn new(node: &Node) -> Self {
        Self {
            backoff: Backoff::new(node, CALLS),
            rejected_since: None,
            last_start: Instant::now(),
            logged: None,
            refusals: 0,
        }
    }

    /// Returns the reason if the gate will refuse the next call too, and logs it once.
    pub(super) fn on_failure(&mut self, feed: &str, failure: Failure) -> Option<String> {
        if self.last_start.elapsed() > CALLS.longest {
            self.backoff.reset();
            self.rejected_since = None;
        }
        let is_rejected = matches!(failure, Failure::Call(CallError::NoSuchMethod(_) | CallError::Overloaded));
        let since = self.rejected_since.unwrap_or_else(Instant::now);
        self.rejected_since = is_rejected.then_some(since);
        let is_lasting = since.elapsed() >= LASTING;
        let reason = match failure {
            Failure::Refused(reason) => Some(reason),
            Failure::Call(CallError::PermissionDenied(method)) => {
                Some(format!("the credential does not list {method:?}"))
            }
            Failure::Call(CallError::NoSuchMethod(method)) if is_lasting => {
                Some(format!("it does not serve {method:?}; see `Feed::allow_publishing` and `allow_subscribing`"))
            }
            Failure::Call(CallError::Overloaded) if is_lasting => {
                Some("this guest or the gate has too many open streams".to_owned())
            }
            Failure::Call(_) | Failure::Ended => None,
        };
        if reason.is_some() && reason != self.logged {
            tracing::warn!(target: TARGET, feed, reason, "gate refuses a feed");
        }
        self.refusals = if reason.is_some() { self.refusals.saturating_add(1) } else { 0 };
        self.logged.clone_from(&reason);
        reason
    }

    /// Ends early if the session changes, because the next one may have another gate or credential.
    pub(super) async fn pause(&mut self, node: &Node) {
        let mut sessions = node.subscribe();
        let changed = async { while let Some(Event::Snapshot(_)) = sessions.next().await {} };
        let factor = if self.refusals > MANY_REFUSALS { SLOWDOWN } else { 1 };
        let _ = timeout(factor * self.backoff.next_delay(), changed).await;
        self.last_start = Instant::now();
    }
}
