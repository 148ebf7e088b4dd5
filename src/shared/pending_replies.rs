//! Requests to mailboxes that wait for replies.
//!
//! A request is sent to a mailbox as a message, but any node that holds its `ReplyTo` may reply. Each request therefore
//! has a number on this node, and a secret that only the message contains.

use std::collections::{BTreeSet, HashMap};
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use tokio::sync::oneshot;

use crate::id::{MailboxId, NodeId};
use crate::proto::sessions::SessionId;
use crate::sync::lock;
use crate::wire::CallSchema;

/// The pending requests of a node.
#[derive(Debug)]
pub(crate) struct PendingReplies {
    last: AtomicU64,
    state: Mutex<State>,
    max: usize,
}

#[derive(Debug, Default)]
struct State {
    waiting: HashMap<u64, PendingReply>,
    by_target: BTreeSet<(MailboxId, u64)>,
}

#[derive(Debug)]
struct PendingReply {
    secret: [u8; 8],
    target: MailboxId,
    /// The session through which the message was sent.
    session: Option<SessionId>,
    /// The mailbox was closed, but its last replies may still arrive.
    is_closing: bool,
    done: oneshot::Sender<Outcome>,
}

/// Outcome of a request.
#[derive(Debug)]
pub(crate) enum Outcome {
    Replied { signature: Arc<CallSchema>, body: Bytes },
    MailboxClosed,
    SessionEnded,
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
        Self { last: AtomicU64::new(0), state: Mutex::default(), max }
    }

    /// Creates the ticket of a request. Serials start at 1.
    pub(crate) fn issue(&self) -> ReplyTicket {
        let mut secret = [0; 8];
        crate::random::fill_random(&mut secret);
        ReplyTicket { serial: self.last.fetch_add(1, Ordering::Relaxed) + 1, secret }
    }

    /// Registers a request that is about to be sent to a mailbox. If it could not be sent to an earlier one, this
    /// replaces the registration. Returns `None` if too many requests are pending.
    pub(crate) fn register(&self, ticket: ReplyTicket, target: &MailboxId) -> Option<oneshot::Receiver<Outcome>> {
        let ReplyTicket { serial, secret } = ticket;
        let target = target.clone().map_node(|node| node.raised_by(0));
        let mut state = lock(&self.state);
        if state.waiting.len() >= self.max && !state.waiting.contains_key(&serial) {
            return None;
        }
        let (done, outcome) = oneshot::channel();
        let pending = PendingReply { secret, target: target.clone(), session: None, is_closing: false, done };
        if let Some(earlier) = state.waiting.insert(serial, pending) {
            state.by_target.remove(&(earlier.target, serial));
        }
        state.by_target.insert((target, serial));
        Some(outcome)
    }

    /// Records the session that accepted the message. The caller must check afterwards whether that session has ended.
    pub(crate) fn sent_in(&self, serial: u64, session: SessionId) {
        if let Some(pending) = lock(&self.state).waiting.get_mut(&serial) {
            pending.session = Some(session);
        }
    }

    /// Removes a cancelled request.
    pub(crate) fn forget(&self, serial: u64) {
        lock(&self.state).remove(serial);
    }

    /// Delivers a reply. Returns whether its request was still pending.
    pub(crate) fn replied(&self, serial: u64, secret: [u8; 8], signature: Arc<CallSchema>, body: Bytes) -> bool {
        let mut state = lock(&self.state);
        if state.waiting.get(&serial).is_none_or(|pending| pending.secret != secret) {
            return false;
        }
        let done = state.remove(serial);
        drop(state);
        done.is_some_and(|done| done.send(Outcome::Replied { signature, body }).is_ok())
    }

    /// Marks the requests to a mailbox that is closed or never existed. Returns whether there are any that were not marked
    /// before.
    pub(crate) fn start_closing(&self, node: &NodeId, mailbox: u64) -> bool {
        let mut state = lock(&self.state);
        let mut is_new = false;
        for serial in state.requests_to(node, mailbox..=mailbox) {
            let pending = state.waiting.get_mut(&serial);
            is_new |= pending.is_some_and(|pending| !std::mem::replace(&mut pending.is_closing, true));
        }
        is_new
    }

    /// Fails the requests to a mailbox that is closed or never existed.
    pub(crate) fn mailbox_closed(&self, node: &NodeId, mailbox: u64) {
        let mut state = lock(&self.state);
        let serials = state.requests_to(node, mailbox..=mailbox);
        let waiting: Vec<_> = serials.into_iter().filter_map(|serial| state.remove(serial)).collect();
        drop(state);
        waiting.into_iter().for_each(|reply| drop(reply.send(Outcome::MailboxClosed)));
    }

    /// Fails the requests that were sent through an ended session with this peer.
    pub(crate) fn session_ended(&self, peer: &NodeId, session: SessionId) {
        self.end(|state| {
            let mut serials = state.requests_to(peer, 0..=u64::MAX);
            serials.retain(|serial| state.waiting.get(serial).is_some_and(|pending| pending.session == Some(session)));
            serials
        });
    }

    /// Fails all requests because the node has stopped.
    pub(crate) fn end_all(&self) {
        self.end(|state| state.waiting.keys().copied().collect());
    }

    fn end(&self, select: impl FnOnce(&State) -> Vec<u64>) {
        let mut state = lock(&self.state);
        let ended = select(&state);
        let waiting: Vec<_> = ended.into_iter().filter_map(|serial| state.remove(serial)).collect();
        drop(state);
        waiting.into_iter().for_each(|done| drop(done.send(Outcome::SessionEnded)));
    }

    /// Returns the number of pending requests.
    pub(crate) fn waiting(&self) -> usize {
        lock(&self.state).waiting.len()
    }
}

impl State {
    fn requests_to(&self, node: &NodeId, mailboxes: RangeInclusive<u64>) -> Vec<u64> {
        if self.waiting.is_empty() {
            return Vec::new();
        }
        let node = node.clone().raised_by(0);
        let [first, last] = [mailboxes.start(), mailboxes.end()].map(|mailbox| MailboxId::new(node.clone(), *mailbox));
        self.by_target.range((first, 0)..=(last, u64::MAX)).map(|(_, serial)| *serial).collect()
    }

    fn remove(&mut self, serial: u64) -> Option<oneshot::Sender<Outcome>> {
        let PendingReply { target, done, .. } = self.waiting.remove(&serial)?;
        self.by_target.remove(&(target, serial));
        Some(done)
    }
}
