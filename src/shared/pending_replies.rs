//! Requests to mailboxes that wait for replies.
//!
//! A request is sent to a mailbox as a message, but any node that holds its `ReplyTo` may reply. Each request therefore
//! has a number on this node, and a secret that only the message contains. A request has one attempt for each
//! mailbox to which it is sent.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::hash::BuildHasher;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use tokio::sync::oneshot;

use crate::id::NodeId;
use crate::proto::sessions::SessionId;
use crate::util::sync::lock;
use crate::wire::{AttemptId, CallSchema, Explanation, ReplyFailure};

/// Number of secrets that one system call provides.
const SECRETS_AT_ONCE: usize = 64;

/// The pending requests of a node.
#[derive(Debug)]
pub(crate) struct PendingReplies {
    tickets: Mutex<Tickets>,
    state: Mutex<State>,
    max: usize,
}

#[derive(Debug, Default)]
struct State {
    waiting: BTreeMap<AttemptId, PendingReply>,
    /// Each attempt after the [`node_key`] of its target.
    by_target: BTreeSet<(u64, AttemptId)>,
}

/// Returns a number that few nodes share, because names are slow to compare.
fn node_key(node: &NodeId) -> u64 {
    foldhash::fast::FixedState::default().hash_one(node)
}

#[derive(Default)]
struct Tickets {
    last: u64,
    unused_secrets: Vec<[u8; 8]>,
}

impl fmt::Debug for Tickets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tickets").field("last", &self.last).finish_non_exhaustive()
    }
}

/// A reply that has not been passed to its attempts yet.
pub(crate) struct ArrivedReply {
    first: oneshot::Sender<ReplyOutcome>,
    later: Vec<oneshot::Sender<ReplyOutcome>>,
    call_schema: Arc<CallSchema>,
    body: Bytes,
}

impl ArrivedReply {
    pub(crate) fn wake_caller(self) {
        let Self { first, later, call_schema, body } = self;
        // A caller that sees the reply to one attempt also sees it for the later ones.
        for attempt in later.into_iter().rev() {
            let _ = attempt.send(ReplyOutcome::Replied { call_schema: call_schema.clone(), body: body.clone() });
        }
        let _ = first.send(ReplyOutcome::Replied { call_schema, body });
    }
}

#[derive(Debug)]
struct PendingReply {
    secret: [u8; 8],
    /// The node of the mailbox.
    target: NodeId,
    /// The session through which the message was sent.
    session: Option<SessionId>,
    /// The mailbox was closed, but its last replies may still arrive.
    is_closing: bool,
    /// The node of the mailbox has reported that the message was read.
    was_read: bool,
    done: oneshot::Sender<ReplyOutcome>,
}

/// Outcome of an attempt.
#[derive(Debug)]
pub(crate) enum ReplyOutcome {
    Replied {
        call_schema: Arc<CallSchema>,
        body: Bytes,
    },
    Failed(ReplyFailure),
    /// The mailbox takes messages with this schema.
    TypeMismatch(Arc<CallSchema>),
    Explained(Explanation),
    SessionEnded {
        was_read: bool,
    },
}

/// Identifies the reply to one request on the requesting node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReplyTicket {
    pub(crate) serial: u64,
    pub(crate) secret: [u8; 8],
}

impl ReplyTicket {
    /// Identifies no request: a reply is discarded without being sent.
    pub(crate) const NONE: Self = Self { serial: 0, secret: [0; 8] };
}

impl PendingReplies {
    pub(crate) fn new(max: usize) -> Self {
        Self { tickets: Mutex::default(), state: Mutex::default(), max }
    }

    /// Creates the ticket of a request. Serials start at 1.
    pub(crate) fn issue(&self) -> ReplyTicket {
        let Tickets { last, unused_secrets } = &mut *lock(&self.tickets);
        if unused_secrets.is_empty() {
            unused_secrets.resize(SECRETS_AT_ONCE, [0; 8]);
            crate::util::random::fill_random(unused_secrets.as_flattened_mut());
        }
        *last += 1;
        ReplyTicket { serial: *last, secret: unused_secrets.pop().expect("the list was just filled") }
    }

    /// Registers an attempt that is about to be sent to a mailbox of a node. Returns `None` if too many are pending.
    pub(crate) fn register(
        &self,
        id: AttemptId,
        secret: [u8; 8],
        target: &NodeId,
    ) -> Option<oneshot::Receiver<ReplyOutcome>> {
        let mut state = lock(&self.state);
        if state.waiting.len() >= self.max {
            return None;
        }
        let (done, outcome) = oneshot::channel();
        state.by_target.insert((node_key(target), id));
        state.waiting.insert(
            id,
            PendingReply { secret, target: target.clone(), session: None, is_closing: false, was_read: false, done },
        );
        Some(outcome)
    }

    /// Records the session that accepted the message. The caller must check afterwards whether that session has ended.
    pub(crate) fn sent_in(&self, id: AttemptId, session: SessionId) {
        if let Some(pending) = lock(&self.state).waiting.get_mut(&id) {
            pending.session = Some(session);
        }
    }

    /// Removes an attempt that has ended or was cancelled.
    pub(crate) fn forget(&self, id: AttemptId) {
        lock(&self.state).remove(id);
    }

    /// Ends the attempts that went to the replying node, or all attempts if the request was forwarded. Returns `None` if
    /// there are none.
    pub(crate) fn replied(
        &self,
        from: &NodeId,
        ticket: ReplyTicket,
        call_schema: Arc<CallSchema>,
        body: Bytes,
    ) -> Option<ArrivedReply> {
        let ReplyTicket { serial, secret } = ticket;
        let mut state = lock(&self.state);
        let attempts = state.waiting.range(AttemptId { serial, attempt: 0 }..=AttemptId { serial, attempt: u64::MAX });
        let attempts = attempts.filter(|(_, pending)| pending.secret == secret);
        let is_forwarded = attempts.clone().all(|(_, pending)| pending.target != *from);
        let mut ids = attempts.filter(|(_, pending)| is_forwarded || pending.target == *from).map(|(id, _)| *id);
        let first = ids.next()?;
        let later: Vec<_> = ids.collect();
        let mut remove = |id| state.remove(id).expect("it was just found").done;
        Some(ArrivedReply { first: remove(first), later: later.into_iter().map(remove).collect(), call_schema, body })
    }

    /// Ends an attempt with the report of a node, if the attempt went to that node.
    pub(crate) fn failed(&self, from: &NodeId, id: AttemptId, outcome: ReplyOutcome) {
        let mut state = lock(&self.state);
        let pending = state.sent_to(from, id).is_some().then(|| state.remove(id)).flatten();
        drop(state);
        if let Some(pending) = pending {
            let _ = pending.done.send(outcome);
        }
    }

    /// Records the report of a node that its mailbox has read the message of an attempt, and whether that mailbox is
    /// closed. Returns true for the first report of the close.
    pub(crate) fn read(&self, from: &NodeId, id: AttemptId, is_closed: bool) -> bool {
        lock(&self.state).sent_to(from, id).is_some_and(|pending| {
            pending.was_read = true;
            is_closed && !std::mem::replace(&mut pending.is_closing, true)
        })
    }

    /// Fails the attempts that were sent through an ended session with this peer.
    pub(crate) fn session_ended(&self, peer: &NodeId, session: SessionId) {
        let select = |state: &State| {
            let mut ids = state.attempts_to(peer);
            ids.retain(|id| state.waiting.get(id).is_some_and(|pending| pending.session == Some(session)));
            ids
        };
        self.end(select);
    }

    /// Fails all attempts because the node has stopped.
    pub(crate) fn end_all(&self) {
        self.end(|state| state.waiting.keys().copied().collect());
    }

    /// Fails the selected attempts.
    fn end(&self, select: impl FnOnce(&State) -> Vec<AttemptId>) {
        let mut state = lock(&self.state);
        let ended = select(&state);
        let waiting: Vec<_> = ended.into_iter().filter_map(|id| state.remove(id)).collect();
        drop(state);
        for PendingReply { done, was_read, .. } in waiting.into_iter().rev() {
            let _ = done.send(ReplyOutcome::SessionEnded { was_read });
        }
    }

    /// Returns whether an attempt to a mailbox of a node is pending.
    pub(crate) fn has_calls_to(&self, node: &NodeId) -> bool {
        !lock(&self.state).attempts_to(node).is_empty()
    }

    /// Returns the number of pending attempts.
    pub(crate) fn waiting(&self) -> usize {
        lock(&self.state).waiting.len()
    }
}

impl State {
    fn attempts_to(&self, node: &NodeId) -> Vec<AttemptId> {
        if self.waiting.is_empty() {
            return Vec::new();
        }
        let bound = |id| (node_key(node), AttemptId { serial: id, attempt: id });
        let ids = self.by_target.range(bound(0)..=bound(u64::MAX)).map(|(_, id)| *id);
        ids.filter(|id| self.waiting[id].target == *node).collect()
    }

    fn sent_to(&mut self, node: &NodeId, id: AttemptId) -> Option<&mut PendingReply> {
        self.waiting.get_mut(&id).filter(|pending| pending.target == *node)
    }

    fn remove(&mut self, id: AttemptId) -> Option<PendingReply> {
        let pending = self.waiting.remove(&id)?;
        self.by_target.remove(&(node_key(&pending.target), id));
        Some(pending)
    }
}
