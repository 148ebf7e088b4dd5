//! Reasons to make a call again, and retries with backoff.

use tokio::time::sleep;

use crate::api::node::handle::Node;
use crate::api::retry::Retry;
use crate::error::{CallError, CodecError, Effect, SendError};
use crate::proto::balance::budget::Prospect;
use crate::shared::Shared;
use crate::util::sync::lock;

/// Reason to repeat a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RetryReason {
    /// The request did not leave this node.
    Unsent,
    /// The callee cannot serve the method at any load.
    Rejected,
    Overloaded,
    /// The handler failed, and may have had an effect.
    Failed,
    /// The callee is dead or cannot be reached, and may have executed the call.
    Lost,
    /// The callee may still respond.
    Slow,
}

impl RetryReason {
    /// Returns `None` if another callee would fail too, or if the call must not run twice.
    pub(super) fn of(shared: &Shared, error: &CallError, is_idempotent: bool) -> Option<Self> {
        match error {
            // An actor cannot call itself, but it can call the other members of its group.
            CallError::NotSent(SendError::Deadlock(_)) => Some(Self::Unsent),
            CallError::NotSent(SendError::TooLarge { size, .. }) if *size <= shared.config.max_message_size => {
                Some(Self::Unsent)
            }
            // Another member may have a later version of this library.
            CallError::NotSent(SendError::Codec(CodecError::UnknownCodec(_))) => Some(Self::Unsent),
            CallError::NotSent(error) => (!error.is_permanent()).then_some(Self::Unsent),
            CallError::Overloaded => Some(Self::Overloaded),
            _ if error.effect() == Effect::NotDone => Some(Self::Rejected),
            _ if !is_idempotent => None,
            CallError::ResponseTooLarge => None,
            CallError::Disconnected(_) | CallError::Stopped { .. } | CallError::MailboxClosed(_) => Some(Self::Lost),
            _ => Some(Self::Failed),
        }
    }

    /// Returns `None` if the retry cannot add to an overload, and needs no budget.
    pub(super) fn prospect(self) -> Option<Prospect> {
        match self {
            Self::Unsent | Self::Rejected => None,
            Self::Lost => Some(Prospect::Good),
            Self::Overloaded | Self::Failed => Some(Prospect::Fair),
            Self::Slow => Some(Prospect::Poor),
        }
    }
}

/// Returns the error that describes a call with two failed attempts: one with a possible effect, or else one that
/// reports a loss, or else one that a later attempt can avoid, or else the later one.
pub(super) fn combine(earlier: Option<CallError>, later: CallError) -> CallError {
    let is_loss = |error: &CallError| matches!(error, CallError::NotSent(error) if error.reports_loss());
    let rank = |error: &CallError| (error.effect() != Effect::NotDone, is_loss(error), !error.is_permanent());
    earlier.filter(|earlier| rank(earlier) > rank(&later)).unwrap_or(later)
}

/// Repeats a call with backoff, within the budget of the node.
pub(super) async fn with_retries<R, F: Future<Output = Result<R, CallError>>>(
    shared: &Shared,
    retry: Retry,
    is_idempotent: bool,
    mut attempt: impl FnMut() -> F,
) -> Result<R, CallError> {
    let mut delays = retry.delays(shared.choices.seed());
    let mut earlier = None;
    let mut prospect = None;
    loop {
        let error = match attempt().await {
            Ok(response) => {
                lock(&shared.retry_budget).on_success(prospect);
                return Ok(response);
            }
            Err(error) => error,
        };
        if let Some(prospect) = prospect {
            lock(&shared.retry_budget).on_failure(prospect);
        }
        let cause = RetryReason::of(shared, &error, is_idempotent)
            .filter(|_| !error.is_permanent() && error.effect() != Effect::Done);
        // The caller must learn that an earlier attempt may have had an effect.
        let error = combine(earlier.filter(|earlier: &CallError| earlier.effect() != Effect::NotDone), error);
        let Some(cause) = cause else { return Err(error) };
        prospect = cause.prospect();
        loop {
            let Some(delay) = delays.next() else { return Err(error) };
            sleep(delay).await;
            if prospect.is_none_or(|prospect| lock(&shared.retry_budget).try_start(prospect, crate::util::clock::now()))
            {
                break;
            }
        }
        earlier = Some(error);
    }
}

/// Repeats a call of another crate like those of the node. The future does not keep the node running.
pub fn retry_call<R, F, A>(
    node: &Node,
    retry: Retry,
    is_idempotent: bool,
    attempt: A,
) -> impl Future<Output = Result<R, CallError>> + use<R, F, A>
where
    F: Future<Output = Result<R, CallError>>,
    A: FnMut() -> F,
{
    let shared = node.shared().clone();
    async move { with_retries(&shared, retry, is_idempotent, attempt).await }
}
