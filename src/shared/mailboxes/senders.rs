//! The space of a mailbox for messages of its own node, and the messages that wait for it.
//!
//! The line holds the messages themselves, so their order does not depend on the order in which their futures are polled.
//! Each argument `queue` is the queue of the mailbox. Its lock follows the lock of the line.

use std::any::Any;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use tokio::sync::{Semaphore, TryAcquireError};

use crate::config::Config;
use crate::proto::flow::stall::{MAX_OVERFILL, Stall};
use crate::session::fates::{Fate, Fates};
use crate::session::mailbox_calls::ReceivedCall;
use crate::trace::TraceContext;
use crate::util::line::Line;
use crate::util::sync::lock;

/// Data that accompanies a message from this node.
#[derive(Debug, Default)]
pub(crate) struct LocalDelivery {
    pub(crate) trace: Option<Box<TraceContext>>,
    pub(crate) place: Place,
    pub(crate) call: Option<Arc<ReceivedCall>>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Place {
    /// Space that the message takes, in bytes.
    pub(crate) room: u32,
    /// Number of skipped broadcasts before it.
    pub(crate) missed: u32,
}

/// A value of the type of the mailbox.
pub(crate) trait LocalMessage: Any + Send {
    /// Moves the value into its queue. Returns false if that is closed.
    fn push_to(&mut self, queue: &dyn Any, delivery: LocalDelivery) -> bool;
}

/// The operation of a waiting message.
pub(crate) enum Waiter {
    Send(Waker),
    Broadcast { fates: Arc<Fates>, mailbox: u64 },
}

impl Waiter {
    fn finish(&self, fate: Fate) {
        match self {
            Self::Send(waker) => waker.wake_by_ref(),
            Self::Broadcast { fates, mailbox } => fates.set(&[*mailbox], fate),
        }
    }
}

struct Waiting {
    message: Box<dyn LocalMessage>,
    delivery: LocalDelivery,
    waiter: Waiter,
}

#[derive(Default)]
struct State {
    line: Line<Waiting>,
    last_ticket: u64,
    /// Number of skipped broadcasts behind the line.
    missed: u32,
    /// Number of read messages when a broadcast last saw progress, and that time.
    progress: Option<(u64, Instant)>,
    /// Broadcasts with at most this patience skip the mailbox, until it has read this number of messages.
    skip: Option<(Duration, u64)>,
    stall: Stall,
    /// Bytes by which overdue messages exceed the capacity.
    excess: usize,
}

pub(crate) struct LocalSenders {
    /// Free bytes. No task waits on it.
    room: Semaphore,
    bytes: usize,
    /// Minimum size that a message counts for, which also limits the number of messages.
    least: usize,
    /// Whether the next message follows a waiting or a skipped one. Otherwise it needs no lock.
    has_predecessor: AtomicBool,
    state: Mutex<State>,
}

impl std::fmt::Debug for LocalSenders {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LocalSenders").field("room", &self.room).finish_non_exhaustive()
    }
}

impl LocalSenders {
    pub(super) fn new(config: &Config) -> Self {
        let bytes = config.flow_control.mailbox_capacity_bytes;
        let least = bytes / config.mailbox_capacity;
        Self {
            room: Semaphore::new(bytes),
            bytes,
            least,
            has_predecessor: AtomicBool::new(false),
            state: Mutex::default(),
        }
    }

    /// A message larger than the limit takes all of the space.
    fn room_for(&self, size: usize) -> u32 {
        size.clamp(self.least, self.bytes) as u32
    }

    fn unlock(&self, state: MutexGuard<'_, State>) {
        self.has_predecessor.store(!state.line.is_empty() || state.missed > 0, Ordering::Release);
    }

    /// Reserves space for a value of this size in bytes, which must then be pushed to the queue.
    pub(crate) fn try_reserve(&self, queue: &dyn Any, size: usize) -> Result<Place, TryAcquireError> {
        let room = self.room_for(size);
        if !self.has_predecessor.load(Ordering::Acquire) {
            self.room.try_acquire_many(room)?.forget();
            return Ok(Place { room, missed: 0 });
        }
        let mut state = lock(&self.state);
        self.advance(&mut state, queue, u64::MAX);
        if !state.line.is_empty() && !self.room.is_closed() {
            return Err(TryAcquireError::NoPermits);
        }
        self.room.try_acquire_many(room)?.forget();
        let missed = std::mem::take(&mut state.missed);
        self.unlock(state);
        Ok(Place { room, missed })
    }

    /// Moves waiting messages into the queue while it has space. `caller` is the ticket of the running send, or zero.
    ///
    /// A send that nothing follows is only woken. If its task drops it instead, the message is not sent.
    fn advance(&self, state: &mut State, queue: &dyn Any, caller: u64) {
        loop {
            let is_last = state.line.len() == 1;
            let Some((ticket, first)) = state.line.iter_mut().next() else { return };
            let Ok(room) = self.room.try_acquire_many(first.delivery.place.room) else { return };
            if let Waiter::Send(waker) = &first.waiter
                && is_last
                && caller < ticket
            {
                return waker.wake_by_ref();
            }
            room.forget();
            if !first.message.push_to(queue, std::mem::take(&mut first.delivery)) {
                return;
            }
            if ticket != caller {
                first.waiter.finish(Fate::Done);
            }
            state.line.pop();
        }
    }

    /// Adds a value of this size in bytes to the line, and returns its ticket. [`withdraw`](Self::withdraw) must follow.
    pub(crate) fn join(
        &self,
        queue: &dyn Any,
        message: Box<dyn LocalMessage>,
        size: usize,
        mut delivery: LocalDelivery,
        waiter: Waiter,
    ) -> u64 {
        let mut state = lock(&self.state);
        if self.room.is_closed() {
            waiter.finish(Fate::MailboxClosed);
        }
        delivery.place = Place { room: self.room_for(size), missed: std::mem::take(&mut state.missed) };
        state.last_ticket += 1;
        let ticket = state.last_ticket;
        state.line.push(ticket, Waiting { message, delivery, waiter });
        self.advance(&mut state, queue, 0);
        self.unlock(state);
        ticket
    }

    /// Waits until the message of a send is in the queue, or the mailbox is closed.
    pub(crate) fn poll_turn(&self, queue: &dyn Any, ticket: u64, context: &Context<'_>) -> Poll<()> {
        let mut state = lock(&self.state);
        self.advance(&mut state, queue, ticket);
        if let Some(waiting) = state.line.get_mut(ticket).filter(|_| !self.room.is_closed()) {
            waiting.waiter = Waiter::Send(context.waker().clone());
            return Poll::Pending;
        }
        self.unlock(state);
        Poll::Ready(())
    }

    /// Takes a message back. Returns `None` if it is in the queue.
    pub(crate) fn withdraw(&self, queue: &dyn Any, ticket: u64) -> Option<Box<dyn LocalMessage>> {
        let mut state = lock(&self.state);
        let Waiting { message, delivery, waiter } = state.line.remove(ticket)?;
        let State { line, missed, .. } = &mut *state;
        let missed = line.behind(ticket).map_or(missed, |next| &mut next.delivery.place.missed);
        let is_broadcast = matches!(waiter, Waiter::Broadcast { .. });
        *missed = missed.saturating_add(delivery.place.missed).saturating_add(is_broadcast.into());
        self.advance(&mut state, queue, 0);
        self.unlock(state);
        Some(message)
    }

    /// Releases the space of messages that were read.
    pub(crate) fn make_room(&self, queue: &dyn Any, room: usize) {
        let mut state = lock(&self.state);
        let repaid = room.min(state.excess);
        state.excess -= repaid;
        self.room.add_permits(room - repaid);
        if !state.line.is_empty() {
            self.advance(&mut state, queue, 0);
            self.unlock(state);
        }
    }

    /// Ends all waits. The operations drop their values, because a destructor may send to this mailbox.
    pub(super) fn close(&self) {
        let state = lock(&self.state);
        self.room.close();
        for (_, waiting) in state.line.iter() {
            waiting.waiter.finish(Fate::MailboxClosed);
        }
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.room.is_closed()
    }

    /// Counts a broadcast that skips the mailbox.
    pub(crate) fn miss(&self) {
        let mut state = lock(&self.state);
        state.missed = state.missed.saturating_add(1);
        self.unlock(state);
    }

    /// Returns the time at which a broadcast with this patience stops waiting for a mailbox that has `read` messages, or
    /// `None` if it skips the mailbox even with space. Each call samples the progress.
    pub(crate) fn deadline(&self, patience: Duration, read: u64, now: Instant) -> Option<Instant> {
        let mut state = lock(&self.state);
        state.skip.take_if(|(_, until)| read >= *until);
        let is_empty = self.room.available_permits() == self.bytes;
        state.progress.take_if(|(before, _)| *before != read || is_empty);
        let (_, since) = *state.progress.get_or_insert((read, now));
        state.skip.is_none_or(|(used_up, _)| used_up < patience).then(|| since + patience)
    }

    /// Lets the first waiting message exceed the capacity, if it is [overdue](crate::proto::flow::stall).
    pub(crate) fn admit_overdue(&self, queue: &dyn Any, patience: Duration, now: Instant) {
        let mut state = lock(&self.state);
        let Some(((ticket, first), (_, read_at))) = state.line.first().zip(state.progress) else { return };
        let lacking = (first.delivery.place.room as usize).saturating_sub(self.room.available_permits());
        let fits = lacking <= (MAX_OVERFILL as usize - 1) * self.bytes - state.excess;
        if state.stall.is_overdue(ticket, read_at, patience, now) && fits {
            state.excess += lacking;
            self.room.add_permits(lacking);
            self.advance(&mut state, queue, 0);
            self.unlock(state);
        }
    }

    /// Lets broadcasts with at most this patience skip the mailbox, until it has read this number of messages.
    pub(crate) fn start_skipping(&self, patience: Duration, until: u64) {
        let skip = &mut lock(&self.state).skip;
        *skip = (*skip).max(Some((patience, until)));
    }
}
