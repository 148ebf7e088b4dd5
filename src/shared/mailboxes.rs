//! The mailboxes of one node.

pub(crate) mod actors;
mod queue;
pub(crate) mod senders;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, Weak};

use self::actors::{ActorProgress, Actors, AwaitingDrain};
pub(crate) use self::queue::{LazyMessage, MailboxSink, Queue, QueueCore, QueuedEntry};
pub(crate) use self::senders::LocalDelivery;
use crate::error::CodecError;
use crate::id::{BySerial, MailboxId, NodeId};
use crate::proto::flow::{FlowReceiver, NoticeRequest};
use crate::proto::sessions::SessionId;
use crate::session::Session;
use crate::session::batch::MessageBatch;
use crate::shared::current::{self, ActorKey};
use crate::util::sync::lock;
use crate::wire::directory::Text;

/// A message that its mailbox could not decode, as passed to
/// [`NodeBuilder::on_undecodable`](crate::node::NodeBuilder::on_undecodable). The connection and the mailbox stay open.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct UndecodableMessage {
    /// The receiving mailbox.
    pub mailbox: MailboxId,
    /// The sending node.
    pub from: NodeId,
    /// Tag of the message.
    pub tag: String,
    /// Version of the message.
    pub version: u32,
    /// Reason why it could not be decoded.
    pub error: CodecError,
}

/// Callback for undecodable messages.
#[derive(Clone)]
pub(crate) struct UndecodableHook(pub(crate) Arc<dyn Fn(&UndecodableMessage) + Send + Sync>);

impl UndecodableHook {
    pub(crate) fn call(&self, message: &UndecodableMessage) {
        (self.0)(message);
    }
}

impl std::fmt::Debug for UndecodableHook {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("UndecodableHook")
    }
}

/// Reason why a mailbox closed, as reported to its monitors.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum CloseCause {
    /// Dropped; counts as a panic if the dropping task panics.
    #[default]
    Closed,
    /// The owner panicked, and the panic was caught.
    Panicked,
    /// Closed with a reason from the owner.
    Failed(Text),
}

/// The open mailboxes of a node, by serial. Serials are never reused.
#[derive(Default)]
pub(crate) struct Mailboxes {
    open: RwLock<BySerial<Open>>,
    /// Closed mailboxes that the node task tracks and has not processed yet.
    closing: Mutex<BTreeSet<u64>>,
    last: AtomicU64,
    /// Messages between mailboxes of this node, for mailboxes that are closed now.
    local: AtomicU64,
    is_closed: std::sync::atomic::AtomicBool,
    pub(crate) actors: Actors,
}

/// Totals over all mailboxes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct MailboxTotals {
    pub(crate) open: usize,
    pub(crate) unread: u64,
    /// Messages from this node to itself.
    pub(crate) local: u64,
}

struct Open {
    inbox: Arc<dyn MailboxSink>,
    /// Type of the actor that reads the mailbox.
    #[cfg_attr(not(feature = "macros"), allow(dead_code, reason = "only the inspection reads it"))]
    actor: Option<&'static str>,
    /// Whether the node task must be notified when the mailbox closes.
    is_tracked: bool,
    is_refusing: bool,
    /// Sessions with a flow to the mailbox.
    senders: Mutex<BTreeMap<SessionId, Sender>>,
}

struct Sender {
    session: Weak<Session>,
    wants_notice: bool,
}

impl std::fmt::Debug for Mailboxes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Mailboxes")
    }
}

impl Mailboxes {
    /// Opens a mailbox, and returns its serial.
    pub(crate) fn open(&self, queue: Arc<dyn MailboxSink>) -> u64 {
        let serial = self.last.fetch_add(1, Ordering::Relaxed) + 1;
        let mut open = self.open.write().unwrap_or_else(PoisonError::into_inner);
        open.insert(
            serial,
            Open {
                inbox: queue.clone(),
                actor: None,
                is_tracked: false,
                is_refusing: false,
                senders: Mutex::default(),
            },
        );
        drop(open);
        // After the shutdown of the node, mailboxes are created closed.
        if self.is_closed.load(Ordering::Acquire) {
            queue.close();
        }
        serial
    }

    /// Requests a notification of the node task when this mailbox closes. Returns false if it is already closed.
    pub(crate) fn track(&self, serial: u64) -> bool {
        let mut open = self.open.write().unwrap_or_else(PoisonError::into_inner);
        let Some(mailbox) = open.get_mut(&serial) else { return false };
        mailbox.is_tracked = true;
        true
    }

    /// Sets the type of the actor that reads this mailbox.
    pub(crate) fn set_actor(&self, serial: u64, type_name: &'static str) {
        let mut open = self.open.write().unwrap_or_else(PoisonError::into_inner);
        if let Some(open) = open.get_mut(&serial) {
            open.actor = Some(type_name);
        }
    }

    /// Calls `visit` with the serial, the mailbox and the type of the actor, for the first `limit` open mailboxes after a serial.
    #[cfg(feature = "macros")]
    pub(crate) fn visit(
        &self,
        after: Option<u64>,
        limit: usize,
        mut visit: impl FnMut(u64, &dyn MailboxSink, Option<&'static str>),
    ) {
        let open = self.open.read().unwrap_or_else(PoisonError::into_inner);
        let first = after.map_or(0, |after| after.saturating_add(1));
        // Trying the next serials finds a page without a scan, unless most of their mailboxes are closed.
        let mut serials: Vec<_> =
            (first..u64::MAX).take(open.len()).filter(|serial| open.contains_key(serial)).take(limit).collect();
        if serials.len() < limit {
            serials = open.keys().copied().filter(|serial| *serial >= first).collect();
            serials.sort_unstable();
        }
        for serial in serials.into_iter().take(limit) {
            visit(serial, &*open[&serial].inbox, open[&serial].actor);
        }
    }

    /// Polls the actor that reads this mailbox. `poll` does not unwind.
    pub(crate) fn poll_actor<T>(&self, serial: u64, poll: impl FnOnce() -> T) -> T {
        current::within_actor(self.actor_key(serial), poll)
    }

    #[inline]
    fn actor_key(&self, serial: u64) -> ActorKey {
        ActorKey { mailboxes: std::ptr::from_ref(self).addr(), serial }
    }

    /// Returns whether the caller is the actor that reads this mailbox. An actor reads no messages until its handler
    /// returns, so the handler must not wait for that.
    pub(crate) fn is_own_actor(&self, serial: u64) -> bool {
        current::actor() == Some(self.actor_key(serial))
    }

    /// Returns the actor of this node whose handler is the caller.
    pub(crate) fn own_actor(&self) -> Option<Arc<ActorProgress>> {
        let serial = current::actor()?.serial;
        self.is_own_actor(serial).then(|| self.actors.get(serial))?
    }

    /// Exempts the calling actor, if there is one, from the drains of this node.
    pub(crate) fn exempt_own_actor(&self) -> Option<AwaitingDrain> {
        self.own_actor().map(AwaitingDrain::new)
    }

    /// Hides the end of a mailbox from the directory, so that its monitors report the end of the node.
    pub(crate) fn untrack(&self, serial: u64) {
        if let Some(open) = self.open.write().unwrap_or_else(PoisonError::into_inner).get_mut(&serial) {
            open.is_tracked = false;
        }
    }

    /// Returns the mailboxes with unread messages, including the closed ones that an actor still reads.
    pub(crate) fn with_unread(&self) -> Vec<u64> {
        let actors = self.actors.backlogs().into_iter().map(|(serial, actor, _)| (serial, actor.unread()));
        let open = self.open.read().unwrap_or_else(PoisonError::into_inner);
        let all = open.iter().map(|(serial, open)| (*serial, open.inbox.counts().0)).chain(actors);
        all.filter(|(_, unread)| *unread > 0).map(|(serial, _)| serial).collect()
    }

    pub(crate) fn inbox(&self, serial: u64) -> Option<Arc<dyn MailboxSink>> {
        self.open.read().unwrap_or_else(PoisonError::into_inner).get(&serial).map(|open| open.inbox.clone())
    }

    /// Looks up a mailbox for a session that is about to open a flow to it. The caller holds the lock of the flows, so
    /// the flow exists before the mailbox can close it.
    pub(crate) fn inbox_for(
        &self,
        serial: u64,
        session: &Arc<Session>,
        flows: &FlowReceiver<MessageBatch>,
    ) -> Option<Arc<dyn MailboxSink>> {
        let open = self.open.read().unwrap_or_else(PoisonError::into_inner);
        let open = open.get(&serial).filter(|open| !open.is_refusing)?;
        if flows.opens_flow(serial) {
            lock(&open.senders).insert(session.id, Sender { session: Arc::downgrade(session), wants_notice: false });
        }
        Some(open.inbox.clone())
    }

    /// Asks mailboxes to tell a session when they next read or wait.
    pub(crate) fn request_notices(&self, session: SessionId, requests: &[NoticeRequest]) {
        let mut readers = Vec::new();
        let open = self.open.read().unwrap_or_else(PoisonError::into_inner);
        for request in requests {
            let Some(open) = open.get(&request.mailbox) else { continue };
            if let Some(sender) = lock(&open.senders).get_mut(&session) {
                sender.wants_notice = true;
            }
            open.inbox.core().request_notice();
            if request.wakes_reader {
                readers.extend(open.inbox.waiting_reader());
            }
        }
        drop(open);
        for reader in readers {
            reader.wake();
        }
    }

    /// Tells the sessions that have asked for it that a mailbox has read a message, or waits for one.
    #[cold]
    pub(crate) fn give_notice(&self, serial: u64, is_waiting: bool) {
        let mut sessions = Vec::new();
        if let Some(open) = self.open.read().unwrap_or_else(PoisonError::into_inner).get(&serial) {
            for sender in lock(&open.senders).values_mut() {
                if std::mem::take(&mut sender.wants_notice) {
                    sessions.extend(sender.session.upgrade());
                }
            }
        }
        for session in sessions {
            session.messages().on_reader(serial, is_waiting);
        }
    }

    /// Removes the flows of an ended session.
    pub(crate) fn session_ended(&self, session: SessionId, flows: &[u64]) {
        let open = self.open.read().unwrap_or_else(PoisonError::into_inner);
        for open in flows.iter().filter_map(|serial| open.get(serial)) {
            lock(&open.senders).remove(&session);
        }
    }

    /// Lets a mailbox take no more messages. Returns the sessions with a flow to it.
    pub(crate) fn refuse(&self, serial: u64) -> Vec<Arc<Session>> {
        let mut all = self.open.write().unwrap_or_else(PoisonError::into_inner);
        let Some(open) = all.get_mut(&serial) else { return Vec::new() };
        open.is_refusing = true;
        let (inbox, senders) = (open.inbox.clone(), std::mem::take(&mut *lock(&open.senders)));
        drop(all);
        inbox.close();
        senders.into_values().filter_map(|sender| sender.session.upgrade()).collect()
    }

    /// Removes a mailbox. Returns whether the node task must be notified, and the sessions with a flow to the mailbox.
    pub(crate) fn remove(&self, serial: u64) -> (bool, Vec<Arc<Session>>) {
        let mut open = self.open.write().unwrap_or_else(PoisonError::into_inner);
        let removed = open.remove(&serial);
        if let Some(Open { inbox, .. }) = &removed {
            self.local.fetch_add(inbox.counts().1, Ordering::Relaxed);
        }
        let is_tracked = removed.as_ref().is_some_and(|open| open.is_tracked);
        if is_tracked {
            // Moved while `open` is locked, so that the mailbox is always in one of the two maps.
            lock(&self.closing).insert(serial);
        }
        drop(open);
        let senders = removed.map(|open| std::mem::take(&mut *lock(&open.senders))).unwrap_or_default();
        (is_tracked, senders.into_values().filter_map(|sender| sender.session.upgrade()).collect())
    }

    /// Returns whether the node task still has to process the end of this mailbox.
    pub(crate) fn is_closing(&self, serial: u64) -> bool {
        lock(&self.closing).contains(&serial)
    }

    /// Called when the node task has processed the end of the mailbox.
    pub(crate) fn closed(&self, serial: u64) {
        lock(&self.closing).remove(&serial);
    }

    /// Returns the totals over all mailboxes. Takes time proportional to their number.
    pub(crate) fn holding(&self) -> MailboxTotals {
        let open = self.open.read().unwrap_or_else(PoisonError::into_inner);
        let local = self.local.load(Ordering::Relaxed);
        let none = MailboxTotals { open: open.len(), unread: 0, local };
        open.values().map(|open| open.inbox.counts()).fold(none, |sum, (unread, local)| MailboxTotals {
            unread: sum.unread + unread,
            local: sum.local + local,
            ..sum
        })
    }

    pub(crate) fn close_all(&self) {
        self.is_closed.store(true, Ordering::Release);
        let open = self.open.read().unwrap_or_else(PoisonError::into_inner);
        let inboxes: Vec<_> = open.values().map(|open| open.inbox.clone()).collect();
        drop(open);
        for inbox in &inboxes {
            inbox.close();
        }
    }
}
