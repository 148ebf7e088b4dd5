//! The queue of one mailbox.

use std::any::Any;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock, PoisonError};
use std::task::{Context, Poll, Waker, ready};

use tokio::task::coop::poll_proceed;

use super::senders::{LocalDelivery, LocalSenders};
use crate::config::Config;
use crate::session::batch::MessageBatch;
use crate::session::destinations::Routes;
use crate::session::schemas::TypeInfo;
use crate::util::sync::lock;

/// A mailbox as sessions see it.
pub(crate) trait MailboxSink: Any + Send + Sync {
    fn core(&self) -> &QueueCore;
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
    fn read(&self) -> u64 {
        self.core().read.0.load(Ordering::Relaxed)
    }
    /// Returns the waker of a reader that has waited since the last message arrived.
    fn waiting_reader(&self) -> Option<Waker>;
    /// Returns the tag of the messages.
    fn tag(&self) -> String {
        (self.core().kind)().schema.tag.clone()
    }
}

/// Queue of one mailbox.
#[derive(Debug)]
pub(crate) struct Queue<T> {
    state: Mutex<State<T>>,
    core: QueueCore,
}

/// The part of a queue that does not depend on the type of its messages.
#[derive(Debug)]
pub(crate) struct QueueCore {
    pub(crate) senders: LocalSenders,
    /// The names and groups by which senders of this node have found the mailbox.
    pub(crate) local_routes: OnceLock<Box<Mutex<Routes>>>,
    owes_notice: AtomicBool,
    pub(crate) kind: fn() -> TypeInfo,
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
    Local(T, LocalDelivery),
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

impl QueueCore {
    fn new(kind: fn() -> TypeInfo, config: &Config) -> Self {
        Self {
            senders: LocalSenders::new(config),
            local_routes: OnceLock::new(),
            kind,
            owes_notice: AtomicBool::new(false),
            read: CachePadded::default(),
        }
    }

    /// Asks the reader to return its credit with the next message, and to notify the sessions that wait for that.
    pub(crate) fn request_notice(&self) {
        self.owes_notice.store(true, Ordering::Release);
    }

    /// Returns true once after a sender has asked for a notice of the reader.
    #[inline]
    pub(crate) fn take_owed_notice(&self) -> bool {
        self.owes_notice.load(Ordering::Relaxed) && self.owes_notice.swap(false, Ordering::AcqRel)
    }

    /// Called after each message or notification that is read. There is only one reader.
    pub(crate) fn count_read(&self) {
        let read = &self.read.0;
        read.store(read.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
    }
}

impl<T: Send + 'static> Queue<T> {
    pub(crate) fn new(kind: fn() -> TypeInfo, config: &Config) -> Self {
        let core = QueueCore::new(kind, config);
        let state = State { entries: VecDeque::new(), reader: None, is_closed: false, arrived: 0, local: 0 };
        Self { state: Mutex::new(state), core }
    }

    /// Enqueues a value for which space was reserved. Returns it if the queue is closed.
    pub(crate) fn push(&self, value: T, delivery: LocalDelivery) -> Result<(), T> {
        let mut state = lock(&self.state);
        if state.is_closed {
            return Err(value);
        }
        state.arrived += 1;
        state.local += 1;
        state.entries.push_back(QueuedEntry::Local(value, delivery));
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

    /// Called when the reader is gone. Returns the remaining messages.
    pub(crate) fn abandon(&self) -> VecDeque<QueuedEntry<T>> {
        self.core.senders.close();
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
        for batch in batches.drain(..) {
            state.arrived += batch.unread();
            state.entries.push_back(QueuedEntry::Remote(batch));
        }
        state.reader.take()
    }

    fn arrived(&self) -> u64 {
        lock(&self.state).arrived
    }

    fn waiting_reader(&self) -> Option<Waker> {
        lock(&self.state).reader.clone()
    }

    fn close(&self) {
        self.core.senders.close();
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
        (state.arrived.saturating_sub(self.read()), state.local)
    }

    fn core(&self) -> &QueueCore {
        &self.core
    }
}
