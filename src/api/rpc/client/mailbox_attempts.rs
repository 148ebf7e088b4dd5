//! Calls to mailboxes and casts to them, without type parameters.

use std::future::pending;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::{Mutex, oneshot};
use tokio::time::Instant;

use super::attempts::{Attempts, Plan};
use super::callees::Members;
use super::letter::{Letter, Via};
use super::outcome::{CallTally, Decoder, Failure, RawFuture, cast_error, explained, type_mismatch, unsent};
use super::send::StartedCall;
use super::span::ClientSpan;
use crate::api::deadlock::{drain_deadlock, is_drain_deadlock, restart_deadlock};
use crate::api::groups::Groups;
use crate::api::message::mailbox::address::until;
use crate::api::message::mailbox::sessions::RemoteCall;
use crate::api::message::reply::ReplyTo;
use crate::api::message::reply_guard::ReplyGuard;
use crate::error::{CallError, SendError};
use crate::id::MailboxId;
use crate::proto::balance::{Kind, MethodKey};
use crate::proto::rendezvous::Key;
use crate::session::mailbox_calls::{LocalFailure, OutgoingCall, ReceivedCall};
use crate::shared::Shared;
use crate::shared::method_stats::Verdict;
use crate::shared::pending_replies::{ReplyOutcome, ReplyTicket};
use crate::trace::TraceContext;
use crate::wire::{AttemptId, ReplyFailure};

/// Mailboxes of which one gets a message.
pub(super) enum Recipient<'a> {
    Mailbox(MailboxId),
    Group { groups: &'a Groups, group: &'a str, method: MethodKey, key: Option<Key> },
}

/// A call to a mailbox.
pub(super) struct MailboxAttempts {
    shared: Arc<Shared>,
    ticket: ReplyTicket,
    /// Guard of the `ReplyTo`, until the message is encoded.
    guard: Weak<ReplyGuard>,
    /// See [`OutgoingCall::has_copies`].
    has_copies: bool,
    attempts: AtomicU64,
}

/// Removes an attempt from the pending ones when it is dropped.
struct Registered<'a>(&'a Shared, AttemptId);

impl Drop for Registered<'_> {
    fn drop(&mut self) {
        self.0.pending_replies.forget(self.1);
    }
}

impl MailboxAttempts {
    /// Creates the message of a call.
    pub(super) fn prepare<M, R>(shared: &Arc<Shared>, message: impl FnOnce(ReplyTo<R>) -> M) -> (Self, M) {
        let ticket = shared.pending_replies.issue();
        let guard = Arc::new(ReplyGuard::default());
        let message = message(ReplyTo::new(shared.id(), ticket, Some(shared.clone()), Some(guard.clone())));
        let call = Self {
            shared: shared.clone(),
            ticket,
            guard: Arc::downgrade(&guard),
            // One reference is `guard`, and one is in the message.
            has_copies: Arc::strong_count(&guard) != 2 || guard.has_escaped(),
            attempts: AtomicU64::new(0),
        };
        (call, message)
    }

    /// Makes the call. After a success, the decoder has the reply.
    pub(super) fn run<'a>(
        &'a self,
        name: &str,
        to: &'a Recipient<'a>,
        message: &'a mut dyn Letter,
        started: &'a StartedCall,
        decoder: &'a dyn Decoder,
    ) -> RawFuture<'a, Result<(), CallError>> {
        let tally = CallTally::start(&*self.shared);
        let StartedCall { timeout, deadline, is_idempotent, .. } = *started;
        let mut trace = if cfg!(feature = "opentelemetry") { TraceContext::current() } else { None };
        let span = ClientSpan::start(name, &mut trace);
        let call: RawFuture<'a, _> = match *to {
            Recipient::Mailbox(ref to) => Box::pin(async move {
                let result = self.exchange(to, message, started, deadline, decoder).await;
                tally.end(result.map(drop).map_err(Failure::into_error))
            }),
            Recipient::Group { groups, group, method, key } => Box::pin(async move {
                let members = Members { groups, group, tag: &message.kind().schema.tag, key };
                let plan = Plan { method, kind: Kind::Unary, is_idempotent, timeout, deadline };
                let message = &Mutex::new(message);
                let attempt = |member, send_by| async move {
                    let mut original = message.lock().await;
                    let mut copy;
                    let message: &mut dyn Letter = if is_idempotent {
                        copy = original.copy().map_err(SendError::from)?;
                        drop(original);
                        &mut *copy
                    } else {
                        &mut **original
                    };
                    Ok(((), self.exchange(&member, message, started, send_by, decoder).await?))
                };
                tally.end(Attempts::new(&self.shared, &members, plan).run(attempt).await)
            }),
        };
        ClientSpan::around(span, call)
    }

    /// Sends the message, and waits for the reply. After an error with the effect `NotDone`, `message` can be sent to
    /// another mailbox.
    ///
    /// Attempts may overlap. Each one receives only the failures of its own mailbox. A reply completes the
    /// attempts to the replying node, or all attempts if there is none.
    async fn exchange(
        &self,
        to: &MailboxId,
        message: &mut dyn Letter,
        started: &StartedCall,
        send_by: Instant,
        decoder: &dyn Decoder,
    ) -> Result<Verdict, Failure> {
        let StartedCall { timeout, deadline, .. } = *started;
        let shared = &self.shared;
        let is_local = self.shared.is_own(to.node());
        let serial = to.serial();
        if is_local && (shared.mailboxes.is_own_actor(serial) || is_drain_deadlock(shared, serial)) {
            return Err(SendError::Deadlock(to.clone()).into());
        }
        let id = AttemptId { serial: self.ticket.serial, attempt: self.attempts.fetch_add(1, Ordering::Relaxed) };
        let outcome = shared.pending_replies.register(id, self.ticket.secret, to.node());
        let outcome = outcome.ok_or(Failure::NodeLimit)?;
        let _registered = Registered(shared, id);
        let call = OutgoingCall { id, timeout, deadline, has_copies: self.has_copies };
        let outcome = match is_local {
            true => {
                // A decoded `ReplyTo` is watched for one attempt, so the next attempt decodes the message again.
                let encoded = message.encoded();
                // Boxed, because the future of each remote call would have its size.
                let outcome = Box::pin(self.exchange_locally(to, message, call, send_by, outcome)).await;
                if let Some(body) = encoded {
                    message.set_encoded(body);
                }
                outcome?
            }
            false => self.exchange_remotely(to, message, call, send_by, outcome).await?,
        };
        let closed = || to.clone();
        let kind = message.kind();
        let error = match outcome.ok_or(CallError::Timeout(timeout))? {
            ReplyOutcome::Replied { call_schema, body } => {
                return Ok(decoder.decode(shared, &kind.schema.tag, &call_schema, body)?);
            }
            ReplyOutcome::TypeMismatch(found) => type_mismatch(&kind.schema.tag, kind, &found.schema),
            ReplyOutcome::Explained(explanation) => explained(&kind.schema.tag, explanation),
            ReplyOutcome::SessionEnded { .. } => CallError::Disconnected(to.node().clone()),
            ReplyOutcome::Failed(failure) => match failure {
                ReplyFailure::NotRead => SendError::MailboxClosed(closed()).into(),
                ReplyFailure::Undecodable => CallError::BadRequest,
                ReplyFailure::ShuttingDown => CallError::ShuttingDown,
                ReplyFailure::Overloaded => CallError::Overloaded,
                ReplyFailure::Dropped | ReplyFailure::Untracked => CallError::NoReply,
                ReplyFailure::Panicked => CallError::Panicked,
                ReplyFailure::MailboxClosed => CallError::MailboxClosed(closed()),
                ReplyFailure::TooLarge => CallError::ResponseTooLarge,
            },
        };
        Err(error.into())
    }

    /// Calls a mailbox of this node. Returns `None` at the deadline.
    async fn exchange_locally(
        &self,
        to: &MailboxId,
        message: &mut dyn Letter,
        call: OutgoingCall,
        send_by: Instant,
        mut outcome: oneshot::Receiver<ReplyOutcome>,
    ) -> Result<Option<ReplyOutcome>, SendError> {
        let shared = &self.shared;
        let caller = shared.lifecycle.is_shutting_down().then(|| shared.mailboxes.own_actor()).flatten();
        let _open = caller.map(|actor| actor.local_calls.clone());
        let (received, failure) = ReceivedCall::local(call, to.serial());
        if let Some(guard) = self.guard.upgrade().filter(|_| message.encoded().is_none()) {
            guard.watch(&received);
        }
        let send = send(shared, to, message, Via::Local(Some(&received)), send_by, call.timeout);
        if let Some(early) = unless_replied(send, &mut outcome).await? {
            return Ok(Some(early));
        }
        let stuck = async {
            drain_deadlock(shared, received.mailbox).await;
            if received.withdraw() {
                // The message stays in the mailbox, so the error must be one that is not repeated.
                return Err(SendError::Shutdown);
            }
            // The reply to an earlier call may come from another task.
            if !shared.mailboxes.actors.get(received.mailbox).is_some_and(|actor| actor.is_current_call(&received)) {
                pending::<()>().await;
            }
            Ok(ReplyOutcome::Failed(ReplyFailure::Dropped))
        };
        let blocks_restart = async {
            restart_deadlock(shared, received.mailbox).await;
            if !received.withdraw() {
                pending::<()>().await;
            }
        };
        let ended = async {
            tokio::select! {
                biased;
                outcome = outcome => Ok(outcome.unwrap_or(ReplyOutcome::SessionEnded { was_read: true })),
                Ok(failure) = failure => Ok(match failure {
                    LocalFailure::Failed(failure, returned) => {
                        if let Some(returned) = returned {
                            message.restore(returned);
                        }
                        ReplyOutcome::Failed(failure)
                    }
                    LocalFailure::Explained(explanation) => ReplyOutcome::Explained(explanation),
                }),
                stuck = stuck => stuck,
                () = blocks_restart => Err(SendError::Restarting(to.clone())),
            }
        };
        until(shared, Some(call.deadline), ended).await.transpose()
    }

    /// Calls a mailbox of another node. Returns `None` at the deadline.
    async fn exchange_remotely(
        &self,
        to: &MailboxId,
        message: &mut dyn Letter,
        call: OutgoingCall,
        send_by: Instant,
        mut outcome: oneshot::Receiver<ReplyOutcome>,
    ) -> Result<Option<ReplyOutcome>, SendError> {
        let shared = &self.shared;
        let peer = to.node().name();
        if shared.session(peer).is_some_and(|session| shared.may_be_lost(&session)) {
            let waited = Box::pin(until(shared, Some(send_by), shared.outlast_pause(peer))).await;
            waited
                .ok_or_else(|| unsent(shared, peer, call.timeout))?
                .map_err(|error| SendError::not_connected(peer, error))?;
        }
        let remote = RemoteCall::new(call);
        let send = send(shared, to, message, Via::Remote(Some(&remote)), send_by, call.timeout);
        if let Some(early) = unless_replied(send, &mut outcome).await? {
            return Ok(Some(early));
        }
        let session = remote.into_session().expect("a session has accepted the message");
        let _awaited = session.await_reply();
        shared.pending_replies.sent_in(call.id, session.id);
        // The session may have ended before the call was assigned to it.
        if session.is_ended() {
            shared.pending_replies.session_ended(&session.peer, session.id);
        }
        let outcome = until(shared, Some(call.deadline), outcome).await;
        Ok(outcome.map(|outcome| match outcome {
            // The peer forgets the calls that it has read at their deadline.
            Ok(ReplyOutcome::SessionEnded { was_read: false })
                if session.has_rejected_mailbox_calls() && Instant::now() < call.deadline =>
            {
                ReplyOutcome::Failed(ReplyFailure::ShuttingDown)
            }
            outcome => outcome.unwrap_or(ReplyOutcome::SessionEnded { was_read: true }),
        }))
    }
}

/// Sends the message of an attempt, unless the reply to an earlier attempt arrives first. Returns the outcome if it
/// arrived before the end of the send.
async fn unless_replied(
    send: impl Future<Output = Result<(), SendError>>,
    outcome: &mut oneshot::Receiver<ReplyOutcome>,
) -> Result<Option<ReplyOutcome>, SendError> {
    let mut send = pin!(send);
    let early = tokio::select! {
        biased;
        early = outcome => early.unwrap_or(ReplyOutcome::SessionEnded { was_read: true }),
        sent = &mut send => return sent.map(|()| None),
    };
    // The error of the send shows that the message was not handled, which a failure may leave open.
    if !matches!(early, ReplyOutcome::Replied { .. }) {
        send.await?;
    }
    Ok(Some(early))
}

/// Sends a message that expects no reply.
pub(super) fn cast<'a>(
    shared: &'a Arc<Shared>,
    to: &'a Recipient<'a>,
    message: &'a mut dyn Letter,
    timeout: Duration,
) -> RawFuture<'a, Result<(), SendError>> {
    let deadline = Instant::now() + timeout;
    let via = |to: &MailboxId| if shared.is_own(to.node()) { Via::Local(None) } else { Via::Remote(None) };
    match *to {
        Recipient::Mailbox(ref to) => Box::pin(send(shared, to, message, via(to), deadline, timeout)),
        Recipient::Group { groups, group, method, key } => Box::pin(async move {
            let members = Members { groups, group, tag: &message.kind().schema.tag, key };
            let plan = Plan { method, kind: Kind::Cast, is_idempotent: false, timeout, deadline };
            let message = &Mutex::new(message);
            let attempt = |member, send_by| async move {
                let mut message = message.lock().await;
                send(shared, &member, &mut **message, via(&member), send_by, timeout).await?;
                Ok(((), Verdict::Success))
            };
            Attempts::new(shared, &members, plan).run(attempt).await.map_err(cast_error)
        }),
    }
}

/// Sends a message, unless it finds no connection or no space in time.
async fn send(
    shared: &Arc<Shared>,
    to: &MailboxId,
    message: &mut dyn Letter,
    via: Via<'_>,
    by: Instant,
    timeout: Duration,
) -> Result<(), SendError> {
    let not_sent = || unsent(shared, to.node().name(), timeout);
    message.send(shared, to, via, by).await?.ok_or_else(not_sent)
}
