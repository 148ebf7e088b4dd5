//! Messages of operations that do not wait, which wait here for credit or buffer space.
//!
//! `try_send` has returned `Ok` for its message, so that one is *promised*: only the end of its mailbox or its session
//! drops it. A broadcast still has its report, so its message is dropped when the peer reports the mailbox as full.
//!
//! Promised messages precede all other blocked messages of their flow. Their numbers are therefore known in advance, and
//! the notification of a monitor can wait for them.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::{Content, Outbox, QueuedMessage};
use crate::proto::flow::{Backlog, MESSAGE_OVERHEAD, SendRequest};
use crate::session::fates::Fate;
use crate::session::lane::{Lane, Large};
use crate::util::budget::MemoryShare;

/// A message counts as at most this part of the capacity, so that one large message leaves space for others.
const MAX_CHARGE_DIVISOR: usize = 4;

/// Maximum memory from the budget of the node, in bytes. A third of it exceeds the default capacity of a mailbox.
const MAX_EXTRA: usize = 64 * 1024 * 1024;

/// Memory for the held messages of a session, in bytes.
#[derive(Debug)]
pub(super) struct HeldMemory {
    capacity: usize,
    /// Addition from the budget of the node. A lowered `send_buffer_size` gets none.
    extra: Option<MemoryShare>,
    used: Arc<AtomicUsize>,
}

/// Part of the [`HeldMemory`], until it is dropped.
#[derive(Debug)]
pub(super) struct Charge {
    bytes: usize,
    used: Arc<AtomicUsize>,
}

impl HeldMemory {
    pub(super) fn new(capacity: usize, extra: Option<MemoryShare>) -> Self {
        Self { capacity, extra, used: Arc::default() }
    }

    pub(super) fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }

    /// Returns whether a flow may hold another message. It may have half of the free memory, so mailboxes that are not read
    /// leave a part for others. The memory grows for messages that their mailbox would take.
    pub(super) fn admits(&mut self, backlog: Backlog, used: usize) -> bool {
        let needed = used.saturating_add(2 * (backlog.cost as usize + 1));
        let lacking = needed.saturating_sub(self.capacity);
        let extra = self.extra.as_mut().filter(|_| backlog.fits_mailbox && lacking <= MAX_EXTRA);
        lacking == 0 || extra.is_some_and(|extra| lacking <= extra.bytes() || extra.try_resize(lacking))
    }

    pub(super) fn charge(&self, body: usize) -> Charge {
        let bytes = body.min(self.capacity / MAX_CHARGE_DIVISOR) + MESSAGE_OVERHEAD as usize;
        self.used.fetch_add(bytes, Ordering::Relaxed);
        Charge { bytes, used: self.used.clone() }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        let before = self.used.fetch_sub(self.bytes, Ordering::Relaxed);
        debug_assert!(before >= self.bytes, "the total includes each charge");
    }
}

/// The reason why a blocked message stays.
#[derive(Debug)]
pub(super) enum Hold {
    /// Its sender waits, which bounds the memory.
    Awaited,
    /// It belongs to a broadcast that does not wait for a full mailbox.
    Droppable(Charge),
    Promised(Charge),
}

impl QueuedMessage {
    pub(super) fn is_awaited(&self) -> bool {
        matches!(self.hold, Hold::Awaited)
    }

    fn is_droppable(&self) -> bool {
        matches!(self.hold, Hold::Droppable(_))
    }

    pub(super) fn is_promised(&self) -> bool {
        matches!(self.hold, Hold::Promised(_))
    }

    fn promise(&mut self, memory: &HeldMemory) {
        let charge = match std::mem::replace(&mut self.hold, Hold::Awaited) {
            Hold::Awaited => memory.charge(self.content.size()),
            Hold::Droppable(charge) | Hold::Promised(charge) => charge,
        };
        self.hold = Hold::Promised(charge);
    }
}

impl Outbox {
    /// Returns the size of the held messages in bytes, which can be read without a lock.
    pub(crate) fn held_bytes(&self) -> Arc<AtomicUsize> {
        self.held.used.clone()
    }

    /// Returns whether a closing session will queue no more frames.
    pub(crate) fn is_finished(&self) -> bool {
        self.is_closing && !self.is_flushing
    }

    /// Returns whether a message without credit may be held, while held messages have `used` bytes.
    pub(super) fn may_hold(&mut self, request: &SendRequest, used: usize) -> bool {
        self.flows.backlog(request).is_some_and(|backlog| self.held.admits(backlog, used))
    }

    /// Promises all blocked messages to a mailbox, and completes the operations that wait only for their acceptance.
    pub(super) fn promise(&mut self, mailbox: u64) {
        let mut broadcasts = Vec::new();
        for (ticket, message) in self.flows.waiting(mailbox).rev().take_while(|(_, message)| !message.is_promised()) {
            message.promise(&self.held);
            if let Some(done) = self.blocked.remove(&ticket) {
                let _ = done.send(Ok(()));
            }
            if let Content::Broadcast(broadcast) = &message.content
                && broadcast.message.mode.patience().is_some()
            {
                broadcast.fates.set(&[mailbox], Fate::Done);
                broadcasts.push(ticket);
            }
        }
        // Their futures may end now, and with them the time limits of their convoys.
        for ticket in broadcasts {
            self.flows.end_convoy(ticket);
        }
    }

    /// Returns the number of promised messages to a mailbox.
    pub(super) fn promised(&mut self, mailbox: u64) -> u64 {
        self.flows.waiting(mailbox).take_while(|(_, message)| message.is_promised()).count() as u64
    }

    /// Handles a mailbox whose blocked messages wait for a reader that does not keep up.
    pub(super) fn on_full(&mut self, mailbox: u64) {
        self.reject_all(mailbox, Fate::Full, QueuedMessage::is_droppable);
        // In the mailbox, they survive this node and leave its memory to other flows.
        self.overfill(mailbox);
    }

    /// Lets the held messages at the front of a flow exceed the capacity of their mailbox.
    fn overfill(&mut self, mailbox: u64) {
        if let Some(limit) = self.flows.needed_limit(mailbox, |message| !message.is_awaited()) {
            self.flows.overfill(mailbox, limit, &mut self.flow_outputs);
        }
    }

    /// Removes the blocked sends of a closing session, and asks for the credit of its held messages.
    pub(super) fn flush_held(&mut self) {
        for mailbox in self.flows.blocked_mailboxes() {
            self.reject_all(mailbox, Fate::NotConnected, QueuedMessage::is_awaited);
            self.overfill(mailbox);
        }
        self.settle();
        self.is_flushing = self.held.used() > 0;
        if self.is_flushing {
            // A closing connection starts no writers later.
            self.wake_message_lanes();
        }
    }

    /// Returns unused memory, and lets the writers of a closing session end after its last held message.
    pub(super) fn settle_held(&mut self) {
        let used = self.held.used();
        if let Some(extra) = &mut self.held.extra {
            extra.shrink_to(used.saturating_mul(3));
        }
        if self.is_flushing && self.held.used() == 0 {
            self.is_flushing = false;
            self.wake_message_lanes();
        }
    }

    fn wake_message_lanes(&mut self) {
        self.woken.extend((0..self.lane_count).map(Lane::Messages));
        self.woken.push(Lane::Large(Large::Message));
    }
}
