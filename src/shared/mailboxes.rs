//! The mailboxes of one node.

pub(crate) mod actors;

use std::any::Any;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, Weak};
use std::task::{Context, Poll, Waker, ready};

use tokio::sync::{Semaphore, TryAcquireError};
use tokio::task::coop::poll_proceed;

use self::actors::{ActorProgress, Actors, AwaitingDrain};
use crate::error::CodecError;
use crate::id::{BySerial, MailboxId, NodeId};
use crate::proto::flow::FlowReceiver;
use crate::proto::sessions::SessionId;
use crate::session::Session;
use crate::session::batch::MessageBatch;
use crate::session::mailbox_calls::ReceivedCall;
use crate::sync::lock;
use crate::trace::TraceContext;
use crate::wire::Schema;
use crate::wire::services::Text;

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

/// A mailbox as sessions see it.
pub(crate) trait MailboxSink: Send + Sync {
    /// Enqueues all messages, in order. Their size is already bounded by credit. Returns the waker of a waiting reader.
    #[must_use]
    fn deliver(&self, batches: &mut Vec<MessageBatch>) -> Option<Waker>;
    /// Closes the queue. The reader still receives the messages that have arrived.
    fn close(&self);
    /// Returns the number of unread messages, and of all messages that this node itself has sent here.
    fn counts(&self) -> (u64, u64);
    /// Returns the number of messages that have arrived.
    fn arrived(&self) -> u64;
    /// Returns the number of messages that were read.
    fn read(&self) -> u64;
    /// Returns whether the reader waits for a message.
    fn is_awaited(&self) -> bool;
    /// Returns the tag of the messages.
    fn tag(&self) -> String;
    fn as_any(self: Arc<Self>) -> Arc<dyn Any + Send + Sync>;
}

thread_local! {
    /// The mailbox whose actor is being polled on this thread: address of its [`Mailboxes`], and serial.
    static ACTOR: Cell<(usize, u64)> = const { Cell::new((0, 0)) };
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
    /// Sessions with a flow to the mailbox.
    senders: Mutex<BTreeMap<SessionId, Weak<Session>>>,
}

impl std::fmt::Debug for Mailboxes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Mailboxes")
    }
}

impl Mailboxes {
    /// Opens a mailbox with limits on the number and bytes of messages from senders on this node.
    pub(crate) fn open<T: Send + 'static>(
        &self,
        schema: fn() -> Schema,
        messages: usize,
        bytes: usize,
    ) -> (u64, Arc<Queue<T>>) {
        let serial = self.last.fetch_add(1, Ordering::Relaxed) + 1;
        let queue = Arc::new(Queue {
            state: Mutex::new(State { entries: VecDeque::new(), reader: None, is_closed: false, arrived: 0, local: 0 }),
            read: CachePadded::default(),
            room: Semaphore::new(bytes),
            bytes,
            least: bytes / messages,
            schema,
        });
        let mut open = self.open.write().unwrap_or_else(PoisonError::into_inner);
        open.insert(serial, Open { inbox: queue.clone(), actor: None, is_tracked: false, senders: Mutex::default() });
        drop(open);
        // After the shutdown of the node, mailboxes are created closed.
        if self.is_closed.load(Ordering::Acquire) {
            queue.close();
        }
        (serial, queue)
    }

    /// Requests a notification of the node task when this mailbox closes. Returns false if it is already closed.
    pub(crate) fn track(&self, serial: u64) -> bool {
        let mut open = self.open.write().unwrap_or_else(PoisonError::into_inner);
        open.get_mut(&serial).map(|open| open.is_tracked = true).is_some()
    }

    /// Sets the type of the actor that reads this mailbox.
    pub(crate) fn set_actor(&self, serial: u64, type_name: &'static str) {
        let mut open = self.open.write().unwrap_or_else(PoisonError::into_inner);
        if let Some(open) = open.get_mut(&serial) {
            open.actor = Some(type_name);
        }
    }

    /// Calls `visit` with the serial of each open mailbox, the mailbox, and the type of its actor, in any order.
    #[cfg(feature = "macros")]
    pub(crate) fn visit(&self, mut visit: impl FnMut(u64, &dyn MailboxSink, Option<&'static str>)) {
        let open = self.open.read().unwrap_or_else(PoisonError::into_inner);
        open.iter().for_each(|(serial, open)| visit(*serial, &*open.inbox, open.actor));
    }

    /// Polls the actor that reads this mailbox. `poll` does not unwind.
    pub(crate) fn poll_actor<T>(&self, serial: u64, poll: impl FnOnce() -> T) -> T {
        let outer = ACTOR.replace((std::ptr::from_ref(self).addr(), serial));
        let polled = poll();
        ACTOR.set(outer);
        polled
    }

    /// Returns whether the caller is the actor that reads this mailbox. An actor reads no messages until its handler
    /// returns, so the handler must not wait for that.
    pub(crate) fn is_own_actor(&self, serial: u64) -> bool {
        ACTOR.get() == (std::ptr::from_ref(self).addr(), serial)
    }

    /// Returns the actor of this node whose handler is the caller.
    pub(crate) fn own_actor(&self) -> Option<Arc<ActorProgress>> {
        let (_, serial) = ACTOR.get();
        self.is_own_actor(serial).then(|| self.actors.get(serial))?
    }

    /// Exempts the calling actor, if there is one, from the drains of this node.
    pub(crate) fn exempt_own_actor(&self) -> Option<AwaitingDrain> {
        self.own_actor().map(AwaitingDrain::new)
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
        let open = open.get(&serial)?;
        if flows.opens_flow(serial) {
            lock(&open.senders).insert(session.id, Arc::downgrade(session));
        }
        Some(open.inbox.clone())
    }

    /// Removes the flows of an ended session.
    pub(crate) fn session_ended(&self, session: SessionId, flows: &[u64]) {
        let open = self.open.read().unwrap_or_else(PoisonError::into_inner);
        for open in flows.iter().filter_map(|serial| open.get(serial)) {
            lock(&open.senders).remove(&session);
        }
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
        (is_tracked, senders.into_values().filter_map(|session| session.upgrade()).collect())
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
        inboxes.iter().for_each(|inbox| inbox.close());
    }
}

/// Queue of one mailbox.
#[derive(Debug)]
pub(crate) struct Queue<T> {
    state: Mutex<State<T>>,
    /// Limit in bytes for senders on this node. Remote senders are limited by credit.
    room: Semaphore,
    bytes: usize,
    /// Minimum size that a message counts for, which also limits the number of messages.
    least: usize,
    schema: fn() -> Schema,
    /// Number of messages that were read. Only the reader writes it.
    read: CachePadded<AtomicU64>,
}

/// Aligned to a cache line of its own, so that writes of the reader do not slow down senders.
#[derive(Debug, Default)]
#[repr(align(64))]
struct CachePadded<T>(T);

#[derive(Debug)]
struct State<T> {
    entries: VecDeque<QueuedEntry<T>>,
    reader: Option<Waker>,
    is_closed: bool,
    /// Number of all messages that arrived, and of those from this node.
    arrived: u64,
    local: u64,
}

/// An entry of the queue.
#[derive(Debug)]
pub(crate) enum QueuedEntry<T> {
    /// A message from this node, as a value.
    Local {
        message: T,
        trace: Option<Box<TraceContext>>,
        /// Capacity that it takes, in bytes.
        room: u32,
        call: Option<Arc<ReceivedCall>>,
    },
    /// One or more encoded messages from a peer.
    Remote(MessageBatch),
    /// A down notification.
    Notification(LazyMessage<T>),
}

/// Converts a notification into a message when it is read. Returns `None` if it is no longer wanted.
pub(crate) struct LazyMessage<T>(Mutex<Make<T>>);

type Make<T> = Box<dyn FnOnce() -> Option<T> + Send>;

impl<T> LazyMessage<T> {
    pub(crate) fn new(make: impl FnOnce() -> Option<T> + Send + 'static) -> Self {
        // Never locked: the mutex only makes the type `Sync`, even if the closure is not.
        Self(Mutex::new(Box::new(make)))
    }

    pub(crate) fn into_message(self) -> Option<T> {
        self.0.into_inner().unwrap_or_else(PoisonError::into_inner)()
    }
}

impl<T> std::fmt::Debug for LazyMessage<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Notice")
    }
}

/// Reason why a message from this node was not accepted.
#[derive(Debug)]
pub(crate) enum LocalSendError<T> {
    Full(T),
    Closed(T),
}

impl<T: Send + 'static> Queue<T> {
    /// Waits for space for a value, which must then be enqueued with [`push_entry`](Self::push_entry). Returns `None` if
    /// the queue is closed.
    pub(crate) async fn reserve(&self, size: usize) -> Option<u32> {
        let room = self.room_for(size);
        self.room.acquire_many(room).await.ok()?.forget();
        Some(room)
    }

    pub(crate) fn try_push(
        &self,
        value: T,
        size: usize,
        trace: Option<TraceContext>,
        call: Option<&Arc<ReceivedCall>>,
    ) -> Result<(), LocalSendError<T>> {
        let room = self.room_for(size);
        match self.room.try_acquire_many(room) {
            Ok(permit) => {
                permit.forget();
                self.push_entry(value, room, trace, call)
            }
            Err(TryAcquireError::NoPermits) => Err(LocalSendError::Full(value)),
            Err(TryAcquireError::Closed) => Err(LocalSendError::Closed(value)),
        }
    }

    /// A message larger than the limit takes all of the space.
    fn room_for(&self, size: usize) -> u32 {
        size.clamp(self.least, self.bytes) as u32
    }

    /// Enqueues a value for which space was reserved.
    pub(crate) fn push_entry(
        &self,
        value: T,
        room: u32,
        trace: Option<TraceContext>,
        call: Option<&Arc<ReceivedCall>>,
    ) -> Result<(), LocalSendError<T>> {
        let mut state = lock(&self.state);
        if state.is_closed {
            return Err(LocalSendError::Closed(value));
        }
        state.arrived += 1;
        state.local += 1;
        state.entries.push_back(QueuedEntry::Local {
            message: value,
            trace: trace.map(Box::new),
            room,
            call: call.cloned(),
        });
        let reader = state.reader.take();
        drop(state);
        if let Some(reader) = reader {
            reader.wake();
        }
        Ok(())
    }

    /// Enqueues a notification. It needs no space, because each one was requested.
    pub(crate) fn push_notification(&self, notice: LazyMessage<T>) {
        let mut state = lock(&self.state);
        if state.is_closed {
            return;
        }
        state.arrived += 1;
        state.entries.push_back(QueuedEntry::Notification(notice));
        let reader = state.reader.take();
        drop(state);
        if let Some(reader) = reader {
            reader.wake();
        }
    }

    /// Waits for messages and moves all of them into `taken`, which must be empty. Returns false once the queue is
    /// closed and empty.
    pub(crate) fn poll_take(&self, taken: &mut VecDeque<QueuedEntry<T>>, context: &mut Context<'_>) -> Poll<bool> {
        let coop = ready!(poll_proceed(context));
        let mut state = lock(&self.state);
        if !state.entries.is_empty() || state.is_closed {
            std::mem::swap(&mut state.entries, taken);
            coop.made_progress();
            return Poll::Ready(!taken.is_empty());
        }
        if !state.reader.as_ref().is_some_and(|reader| reader.will_wake(context.waker())) {
            state.reader = Some(context.waker().clone());
        }
        Poll::Pending
    }

    /// Moves all messages into `taken`, which must be empty. Returns false once the queue is closed and empty.
    pub(crate) fn try_take(&self, taken: &mut VecDeque<QueuedEntry<T>>) -> bool {
        let mut state = lock(&self.state);
        std::mem::swap(&mut state.entries, taken);
        !(state.is_closed && taken.is_empty())
    }

    /// Called after each message or notification that is read. There is only one reader.
    pub(crate) fn count_read(&self) {
        let read = &self.read.0;
        read.store(read.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
    }

    /// Releases the space of messages from this node that were read.
    pub(crate) fn make_room(&self, room: usize) {
        self.room.add_permits(room);
    }

    /// Called when the reader is gone. Returns the remaining messages.
    pub(crate) fn abandon(&self) -> VecDeque<QueuedEntry<T>> {
        self.room.close();
        let mut state = lock(&self.state);
        state.is_closed = true;
        std::mem::take(&mut state.entries)
    }
}

impl<T: Send + 'static> MailboxSink for Queue<T> {
    fn deliver(&self, batches: &mut Vec<MessageBatch>) -> Option<Waker> {
        if batches.is_empty() {
            return None;
        }
        let mut state = lock(&self.state);
        state.arrived += batches.iter().map(MessageBatch::unread).sum::<u64>();
        state.entries.extend(batches.drain(..).map(QueuedEntry::Remote));
        state.reader.take()
    }

    fn arrived(&self) -> u64 {
        lock(&self.state).arrived
    }

    fn read(&self) -> u64 {
        self.read.0.load(Ordering::Relaxed)
    }

    fn is_awaited(&self) -> bool {
        lock(&self.state).reader.is_some()
    }

    fn tag(&self) -> String {
        (self.schema)().tag
    }

    fn close(&self) {
        self.room.close();
        let mut state = lock(&self.state);
        state.is_closed = true;
        let reader = state.reader.take();
        drop(state);
        if let Some(reader) = reader {
            reader.wake();
        }
    }

    fn counts(&self) -> (u64, u64) {
        let state = lock(&self.state);
        (state.arrived.saturating_sub(self.read.0.load(Ordering::Relaxed)), state.local)
    }

    fn as_any(self: Arc<Self>) -> Arc<dyn Any + Send + Sync> {
        self
    }
}
