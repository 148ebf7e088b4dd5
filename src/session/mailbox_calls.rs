//! Calls to mailboxes: the deadlines that travel with their messages, and the reports of calls without a reply.
//!
//! The header of the message identifies the call, so the node of the mailbox can report a failure without decoding the
//! message.
//!
//! Lock order: the state of a call, then the outbox or the table of open calls.

use std::any::Any;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::config::LONGEST;
use crate::id::BySerial;
use crate::session::Session;
use crate::session::schemas::TypeInfo;
use crate::util::sync::{LazyNotify, lock};
use crate::wire::{AttemptId, CallHeader, Explanation, MailboxCallHeader, ReplyFailure};

/// A call whose message is about to be sent to one mailbox.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OutgoingCall {
    pub(crate) id: AttemptId,
    pub(crate) timeout: Duration,
    pub(crate) deadline: Instant,
    /// Whether the `ReplyTo` may have copies outside of the message.
    pub(crate) has_copies: bool,
}

impl OutgoingCall {
    /// Returns the header of the message, with the time that remains now.
    pub(crate) fn header(&self) -> MailboxCallHeader {
        let remaining = self.deadline.saturating_duration_since(Instant::now());
        // Rounded up, so that the call does not end at the callee before it ends here.
        let [timeout_us, remaining_us] = [self.timeout, remaining].map(|time| time.as_nanos().div_ceil(1000) as u64);
        MailboxCallHeader { id: self.id, timeout_us, remaining_us, has_copies: self.has_copies }
    }
}

/// Failure of a call from this node to one of its own mailboxes.
#[derive(Debug)]
pub(crate) enum LocalFailure {
    /// It has the message if that was not handled.
    Failed(ReplyFailure, Option<Box<dyn Any + Send>>),
    Explained(Explanation),
}

/// A call to a mailbox of this node. If it is dropped before the mailbox has read it, the caller is notified.
#[derive(Debug)]
pub(crate) struct ReceivedCall {
    pub(crate) id: AttemptId,
    pub(crate) mailbox: u64,
    /// Total time of the call, including the time before it arrived.
    pub(crate) timeout: Duration,
    pub(crate) deadline: Instant,
    /// See [`OutgoingCall::has_copies`].
    pub(crate) has_copies: bool,
    state: Mutex<State>,
    settled: LazyNotify,
}

#[derive(Debug)]
struct State {
    /// `None` once the call has ended.
    caller: Option<Caller>,
    stage: Stage,
    is_withdrawn: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Queued,
    Read,
    /// All known copies of the `ReplyTo` are dropped, but another one may still reply.
    Released,
}

#[derive(Debug)]
enum Caller {
    /// A peer, and the key of the call in the table of its session.
    Peer(Weak<Session>, u64),
    Local(oneshot::Sender<LocalFailure>),
}

impl ReceivedCall {
    fn new(call: OutgoingCall, mailbox: u64, caller: Caller) -> Arc<Self> {
        let OutgoingCall { id, timeout, deadline, has_copies } = call;
        let state = Mutex::new(State { caller: Some(caller), stage: Stage::Queued, is_withdrawn: false });
        Arc::new(Self { id, mailbox, timeout, deadline, has_copies, state, settled: LazyNotify::default() })
    }

    /// Creates a call from this node. The receiver resolves if the call fails.
    pub(crate) fn local(call: OutgoingCall, mailbox: u64) -> (Arc<Self>, oneshot::Receiver<LocalFailure>) {
        let (failed, failure) = oneshot::channel();
        (Self::new(call, mailbox, Caller::Local(failed)), failure)
    }

    /// Records that the mailbox reads the message. Returns false if the call was rejected, so the message must be
    /// skipped.
    pub(crate) fn start_reading(&self) -> bool {
        let mut state = lock(&self.state);
        state.stage = Stage::Read;
        state.caller.is_some()
    }

    pub(crate) fn has_ended(&self) -> bool {
        lock(&self.state).caller.is_none()
    }

    /// Returns whether the message was read, and the caller has neither a reply nor a failure.
    pub(crate) fn is_running(&self) -> bool {
        let state = lock(&self.state);
        state.caller.is_some() && state.stage != Stage::Queued
    }

    /// Returns the round-trip time to the caller.
    pub(crate) fn rtt(&self) -> Duration {
        let session = lock(&self.state).session();
        session.map_or(Duration::ZERO, |session| session.rtt())
    }

    /// Ends the call without a report: its reply is accepted, or its deadline has passed.
    pub(crate) fn end(&self) {
        self.finish(lock(&self.state), |_, _| {});
    }

    /// Ends the call, and notifies the caller. Does nothing if the call has ended.
    pub(crate) fn fail(&self, failure: ReplyFailure) {
        self.fail_locked(lock(&self.state), failure, None);
    }

    /// Fails the call with [`ReplyFailure::ShuttingDown`] if its message is unread, and returns whether it is. The
    /// mailbox then skips the message.
    pub(crate) fn withdraw(&self) -> bool {
        let mut state = lock(&self.state);
        let is_unread = state.stage == Stage::Queued;
        if is_unread {
            state.is_withdrawn = true;
            self.fail_locked(state, ReplyFailure::ShuttingDown, None);
        }
        is_unread
    }

    pub(crate) fn is_withdrawn(&self) -> bool {
        lock(&self.state).is_withdrawn
    }

    /// Like [`fail`](Self::fail), for a message that is not handled. A caller on this node gets the message back.
    pub(crate) fn reject(&self, failure: ReplyFailure, message: Box<dyn Any + Send>) {
        self.fail_locked(lock(&self.state), failure, Some(message));
    }

    /// Like [`fail`](Self::fail), for a message of another type than the mailbox takes.
    pub(crate) fn reject_type(&self, expected: TypeInfo) {
        self.finish(lock(&self.state), |session, _| {
            let head = |call_schema| CallHeader::MessageTypeMismatch { id: self.id, call_schema };
            if let Some(session) = session
                && !session.calls().push_type(self.id.serial, expected, || true, head)
            {
                session.report(self.id, ReplyFailure::Undecodable);
            }
        });
    }

    /// Like [`fail`](Self::fail). `failure` is reported if there is no buffer space for the explanation.
    pub(crate) fn explain(&self, failure: ReplyFailure, explanation: Explanation) {
        self.finish(lock(&self.state), |session, local| match (session, local) {
            (Some(session), _) => {
                let explained = CallHeader::MessageExplained { id: self.id, explanation };
                if !session.calls().push_report(self.id.serial, &explained) {
                    session.report(self.id, failure);
                }
            }
            (None, Some(failed)) => _ = failed.send(LocalFailure::Explained(explanation)),
            (None, None) => {}
        });
    }

    /// Records that no known copy of the `ReplyTo` remains on this node.
    pub(crate) fn release(&self) {
        lock(&self.state).stage = Stage::Released;
        self.settled.notify();
    }

    /// Notifies a peer that the message was read, and that a failure of the call may not be reported.
    pub(crate) fn report_read(&self) {
        let session = lock(&self.state).session();
        if let Some(session) = session {
            session.report(self.id, ReplyFailure::Untracked);
        }
    }

    /// Returns whether this node has no more work for the call.
    pub(crate) fn is_settled(&self) -> bool {
        let state = lock(&self.state);
        state.caller.is_none() || state.stage == Stage::Released
    }

    /// Waits until the call [is settled](Self::is_settled).
    pub(crate) async fn settled(&self) {
        self.settled.wait_until(|| self.is_settled()).await;
    }

    fn fail_locked(&self, state: MutexGuard<'_, State>, failure: ReplyFailure, message: Option<Box<dyn Any + Send>>) {
        let local = self.finish(state, |session, local| {
            if let Some(session) = session {
                session.report(self.id, failure);
            }
            local
        });
        // The message is dropped without the lock, because its `ReplyTo` refers to this call.
        if let Some(failed) = local.flatten() {
            let _ = failed.send(LocalFailure::Failed(failure, message));
        }
    }

    /// Removes the caller. `report` runs under the lock, so a call that is seen as ended has its report in the outbox.
    fn finish<T>(
        &self,
        mut state: MutexGuard<'_, State>,
        report: impl FnOnce(Option<&Arc<Session>>, Option<oneshot::Sender<LocalFailure>>) -> T,
    ) -> Option<T> {
        let reported = match state.caller.take()? {
            Caller::Local(failed) => report(None, Some(failed)),
            Caller::Peer(session, key) => {
                let session = session.upgrade();
                let reported = report(session.as_ref(), None);
                if let Some(session) = session {
                    drop(lock(&session.mailbox_calls.table).open.remove(&key));
                }
                reported
            }
        };
        drop(state);
        self.settled.notify();
        Some(reported)
    }
}

impl State {
    fn session(&self) -> Option<Arc<Session>> {
        match self.caller.as_ref()? {
            Caller::Peer(session, _) => session.upgrade(),
            Caller::Local(_) => None,
        }
    }
}

impl Drop for ReceivedCall {
    fn drop(&mut self) {
        let is_queued = lock(&self.state).stage == Stage::Queued;
        if is_queued { self.fail(ReplyFailure::NotRead) } else { self.end() }
    }
}

/// Calls to mailboxes in one session.
#[derive(Debug, Default)]
pub(crate) struct MailboxCalls {
    table: Mutex<Table>,
    /// Number of calls of this node that wait for their replies.
    awaited: AtomicUsize,
    /// Whether a report was dropped, because the peer left too many unread.
    has_lost_reports: AtomicBool,
    /// Whether the peer has sent [`CallHeader::MailboxCallsDrained`].
    is_peer_drained: AtomicBool,
}

/// Open calls of the peer.
#[derive(Debug, Default)]
struct Table {
    open: BySerial<Weak<ReceivedCall>>,
    last: u64,
    /// Whether new calls are rejected.
    is_closed: bool,
}

/// Counts in [`Session::awaited_replies`] until it is dropped.
pub(crate) struct AwaitedReply<'a>(&'a MailboxCalls);

impl Drop for AwaitedReply<'_> {
    fn drop(&mut self) {
        self.0.awaited.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Session {
    pub(crate) fn await_reply(&self) -> AwaitedReply<'_> {
        self.mailbox_calls.awaited.fetch_add(1, Ordering::Relaxed);
        if let Some(connection) = self.connection() {
            connection.transport().on_short_call();
        }
        AwaitedReply(&self.mailbox_calls)
    }

    pub(crate) fn awaited_replies(&self) -> usize {
        self.mailbox_calls.awaited.load(Ordering::Relaxed)
    }

    /// Adds a call of the peer whose message has arrived.
    pub(crate) fn receive_mailbox_call(self: &Arc<Self>, mailbox: u64, header: MailboxCallHeader) -> Arc<ReceivedCall> {
        let MailboxCallHeader { id, timeout_us, remaining_us, has_copies } = header;
        let [timeout, remaining] = [timeout_us, remaining_us].map(|time| Duration::from_micros(time).min(LONGEST));
        let call = OutgoingCall { id, timeout, deadline: Instant::now() + remaining, has_copies };
        let mut table = lock(&self.mailbox_calls.table);
        table.last += 1;
        let key = table.last;
        let is_closed = table.is_closed;
        let call = ReceivedCall::new(call, mailbox, Caller::Peer(Arc::downgrade(self), key));
        table.open.insert(key, Arc::downgrade(&call));
        drop(table);
        if is_closed {
            call.fail(ReplyFailure::ShuttingDown);
        }
        call
    }

    /// Returns the calls of the peer that have not ended.
    pub(crate) fn open_mailbox_calls(&self) -> Vec<Arc<ReceivedCall>> {
        lock(&self.mailbox_calls.table).open.values().filter_map(Weak::upgrade).collect()
    }

    /// Rejects the unread calls of the peer and all later ones, before the connection closes. Reports of calls that are
    /// still in flight could not be written, so the peer receives the calls that were read instead.
    pub(crate) fn close_mailbox_calls(self: &Arc<Self>) {
        lock(&self.mailbox_calls.table).is_closed = true;
        for call in self.open_mailbox_calls() {
            if !call.withdraw() {
                call.report_read();
            }
        }
        let is_complete = !self.mailbox_calls.has_lost_reports.load(Ordering::Acquire);
        if is_complete && self.is_connected() {
            self.calls().push_report(0, &CallHeader::MailboxCallsDrained);
        }
    }

    pub(crate) fn on_mailbox_calls_drained(&self) {
        self.mailbox_calls.is_peer_drained.store(true, Ordering::Release);
    }

    /// Returns whether the peer has left, and has not read the calls for which it sent neither a reply nor a report.
    pub(crate) fn has_rejected_mailbox_calls(&self) -> bool {
        self.is_drained.load(Ordering::Acquire) && self.mailbox_calls.is_peer_drained.load(Ordering::Acquire)
    }

    fn report(self: &Arc<Self>, id: AttemptId, failure: ReplyFailure) {
        if !self.calls().push_report(id.serial, &CallHeader::NoReply { id, failure }) {
            self.mailbox_calls.has_lost_reports.store(true, Ordering::Release);
        }
    }
}
