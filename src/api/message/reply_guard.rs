//! Detection of calls to mailboxes that can no longer receive a reply.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use tokio::runtime::Handle;
use tokio::time::Instant;

use crate::id::NodeId;
use crate::session::mailbox_calls::ReceivedCall;
use crate::util::sync::lock;
use crate::util::tasks::boxed;
use crate::wire::{Explanation, ReplyFailure};

/// State that the clones of a `ReplyTo` share on the node of the called mailbox. The call fails when the last clone is
/// dropped, unless a copy has escaped, for example by serialization.
#[derive(Default)]
pub(crate) struct ReplyGuard(Mutex<State>);

#[derive(Default)]
struct State {
    call: Option<Arc<ReceivedCall>>,
    has_escaped: bool,
    /// Reason why the last reply was not sent.
    failure: Option<ReplyFailure>,
    explanation: Option<Box<Explanation>>,
}

/// The call whose message is being decoded.
struct Decoding {
    guard: Arc<ReplyGuard>,
    caller: NodeId,
    serial: u64,
    is_found: bool,
}

thread_local! {
    static DECODING: RefCell<Option<Decoding>> = const { RefCell::new(None) };
}

impl ReplyGuard {
    /// Assigns the guard to the call that carries its `ReplyTo` to a mailbox of this node.
    pub(crate) fn watch(&self, call: &Arc<ReceivedCall>) {
        let state = State { call: Some(call.clone()), has_escaped: call.has_copies, ..State::default() };
        let _earlier = std::mem::replace(&mut *lock(&self.0), state);
    }

    /// Runs the decoder of a call's message. The `ReplyTo` of that call receives the returned guard.
    pub(super) fn decode<T>(call: &Arc<ReceivedCall>, caller: NodeId, decode: impl FnOnce() -> T) -> (Arc<Self>, T) {
        /// Restores the state of an enclosing decoder, even if this one panics.
        struct Restore(Option<Decoding>);
        impl Drop for Restore {
            fn drop(&mut self) {
                DECODING.replace(self.0.take());
            }
        }
        let guard = Arc::new(Self::default());
        guard.watch(call);
        let decoding = Decoding { guard: guard.clone(), caller, serial: call.id.serial, is_found: false };
        let _restore = Restore(DECODING.replace(Some(decoding)));
        let decoded = decode();
        // The message may contain the `ReplyTo` as bytes, for example in an `Envelope`.
        if !DECODING.with_borrow(|decoding| decoding.as_ref().is_some_and(|decoding| decoding.is_found)) {
            guard.escape();
        }
        (guard, decoded)
    }

    /// Returns the guard for a `ReplyTo` that is being decoded, if it belongs to the call of its message.
    pub(super) fn for_decoded(caller: &NodeId, serial: u64) -> Option<Arc<Self>> {
        DECODING.with_borrow_mut(|decoding| {
            let decoding = decoding.as_mut().filter(|call| call.serial == serial && call.caller == *caller)?;
            decoding.is_found = true;
            Some(decoding.guard.clone())
        })
    }

    /// Runs an encoder whose bytes only the current decoder reads, so a `ReplyTo` in them is no copy.
    pub(super) fn without_escape<T>(encode: &mut dyn FnMut() -> T) -> T {
        let guard = DECODING.with_borrow(|decoding| Some(decoding.as_ref()?.guard.clone()));
        let before = guard.map(|guard| (guard.has_escaped(), guard));
        let encoded = encode();
        if let Some((has_escaped, guard)) = before {
            lock(&guard.0).has_escaped = has_escaped;
        }
        encoded
    }

    /// Records that there is a copy of the `ReplyTo` without this guard.
    pub(super) fn escape(&self) {
        lock(&self.0).has_escaped = true;
    }

    pub(crate) fn has_escaped(&self) -> bool {
        lock(&self.0).has_escaped
    }

    /// Records that a reply was accepted.
    pub(super) fn replied(&self) {
        let call = lock(&self.0).call.take();
        if let Some(call) = call {
            call.end();
        }
    }

    /// Sets the failure that the caller receives if no other reply is accepted.
    pub(super) fn set_failure(&self, failure: ReplyFailure, explanation: Option<Explanation>) {
        let mut state = lock(&self.0);
        state.failure = Some(failure);
        state.explanation = explanation.map(Box::new);
    }
}

impl Drop for ReplyGuard {
    fn drop(&mut self) {
        /// Fails the call, also if its task never runs.
        struct Report(Arc<ReceivedCall>, ReplyFailure, Option<Box<Explanation>>);
        impl Drop for Report {
            fn drop(&mut self) {
                match self.2.take() {
                    Some(explanation) => self.0.explain(self.1, *explanation),
                    None => self.0.fail(self.1),
                }
            }
        }
        let State { call, has_escaped, failure, explanation } = std::mem::take(&mut *lock(&self.0));
        let Some(call) = call.filter(|call| call.is_running()) else { return };
        if has_escaped {
            return call.release();
        }
        let failure = if std::thread::panicking() { Some(ReplyFailure::Panicked) } else { failure };
        let report = Report(call, failure.unwrap_or(ReplyFailure::Dropped), explanation);
        // A task that ends drops its `ReplyTo` before its mailbox. The report waits for that, so that the caller learns
        // that the mailbox is closed.
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(boxed(async move { drop(report) }));
        }
    }
}

/// Maximum number of calls without a reply that a mailbox keeps after a cleanup.
const MAX_READ_CALLS: usize = 16 * 1024;

/// Number of calls from which a mailbox looks for expired ones.
const MIN_CALLS_FOR_CLEANUP: usize = 16;

/// Calls that a mailbox has read, and that may have no reply yet. They fail when the mailbox is dropped.
#[derive(Default)]
pub(super) struct ReadCalls {
    open: VecDeque<Arc<ReceivedCall>>,
    /// Number of calls after the last cleanup.
    kept: usize,
    /// The call of the message that was read last, if it has not been taken.
    pub(super) last: Option<Arc<ReceivedCall>>,
}

impl ReadCalls {
    pub(super) fn push(&mut self, call: Arc<ReceivedCall>) {
        while self.open.front().is_some_and(|call| call.has_ended()) {
            self.open.pop_front();
        }
        if self.open.len() >= MIN_CALLS_FOR_CLEANUP.max(2 * self.kept) {
            let now = Instant::now();
            self.open.retain(|call| call.deadline > now && !call.has_ended());
            // Callers choose the deadlines, and this node does not see the replies to forwarded calls.
            self.open.drain(..self.open.len().saturating_sub(MAX_READ_CALLS)).for_each(|call| call.report_read());
            self.kept = self.open.len();
        }
        self.open.push_back(call.clone());
        self.last = Some(call);
    }

    pub(super) fn fail_all(&mut self) {
        self.open.drain(..).for_each(|call| call.fail(ReplyFailure::MailboxClosed));
    }
}
