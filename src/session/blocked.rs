//! Sends that wait for credit or buffer space.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::oneshot;

use crate::proto::flow::BlockedSendId;
use crate::session::Session;
use crate::session::traffic::BlockedGuard;

/// Reason why a message was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SendRejection {
    Full,
    MailboxClosed,
    TooManyMailboxes,
    SessionEnded,
}

/// Result of a send: the message was accepted, or waits for credit.
#[derive(Debug)]
pub(crate) enum SendOutcome {
    Accepted,
    /// Boxed, because most sends are accepted, and a large result takes longer to return.
    Blocked(Box<BlockedSend>),
}

/// Message that waits for credit. Dropping it cancels the send, unless the message has been accepted meanwhile.
#[derive(Debug)]
pub(crate) struct BlockedSend {
    pub(crate) session: Arc<Session>,
    pub(crate) mailbox: u64,
    pub(crate) ticket: BlockedSendId,
    pub(crate) outcome: oneshot::Receiver<Result<(), SendRejection>>,
    /// Measures the waiting time.
    pub(crate) _blocked: Option<BlockedGuard>,
}

impl BlockedSend {
    pub(crate) fn session(&self) -> &Arc<Session> {
        &self.session
    }

    pub(crate) async fn accepted(&mut self) -> Result<(), SendRejection> {
        (&mut self.outcome).await.unwrap_or(Err(SendRejection::SessionEnded))
    }

    /// Cancels the send. Returns false if the message has already been accepted or rejected. The result is then
    /// available.
    pub(crate) fn cancel_send(&self) -> bool {
        self.session.messages().cancel_send(self.mailbox, self.ticket)
    }
}

impl Drop for BlockedSend {
    fn drop(&mut self) {
        self.session.messages().cancel_send(self.mailbox, self.ticket);
    }
}

/// A broadcast that waits for space in a session. Meanwhile the connection stays open, and the peer must respond to pings.
#[derive(Debug)]
pub(crate) struct WaitingBroadcast {
    session: Arc<Session>,
    _blocked: BlockedGuard,
}

impl WaitingBroadcast {
    pub(crate) fn new(session: &Arc<Session>) -> Self {
        if session.broadcasts_waiting.fetch_add(1, Ordering::AcqRel) == 0
            && let Some(connection) = session.connection()
        {
            connection.on_operation_started();
        }
        Self { session: session.clone(), _blocked: session.blocked_meter.enter() }
    }
}

impl Drop for WaitingBroadcast {
    fn drop(&mut self) {
        self.session.broadcasts_waiting.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Sends that wait for credit or buffer space.
#[derive(Default)]
pub(crate) struct BlockedSends {
    by_ticket: BTreeMap<BlockedSendId, oneshot::Sender<Result<(), SendRejection>>>,
    /// Number of waiting sends, readable without the lock.
    pub(crate) count: Arc<AtomicUsize>,
}

impl BlockedSends {
    pub(crate) fn insert(&mut self, ticket: BlockedSendId, done: oneshot::Sender<Result<(), SendRejection>>) {
        self.by_ticket.insert(ticket, done);
        self.counted();
    }

    pub(crate) fn remove(&mut self, ticket: &BlockedSendId) -> Option<oneshot::Sender<Result<(), SendRejection>>> {
        let done = self.by_ticket.remove(ticket);
        self.counted();
        done
    }

    pub(crate) fn drain(&mut self) -> Vec<oneshot::Sender<Result<(), SendRejection>>> {
        let all = std::mem::take(&mut self.by_ticket);
        self.counted();
        all.into_values().collect()
    }

    pub(crate) fn len(&self) -> usize {
        self.by_ticket.len()
    }

    fn counted(&self) {
        self.count.store(self.by_ticket.len(), Ordering::Release);
    }
}

/// Fails the waiting sends, because the session has ended.
pub(crate) fn refuse_all(waiting: Vec<oneshot::Sender<Result<(), SendRejection>>>) {
    for done in waiting {
        let _ = done.send(Err(SendRejection::SessionEnded));
    }
}
