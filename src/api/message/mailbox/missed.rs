//! Finds the broadcasts that a mailbox has missed, by counting those of each sender.

use std::num::NonZeroU64;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Instant;

use crate::id::NodeId;
use crate::session::Session;
use crate::session::batch::MessageBatch;
use crate::shared::Shared;
use crate::util::clock::now;
use crate::views::reunions::REUNION_TIME;

/// Number of senders from which departed ones are removed.
const MIN_PRUNED: usize = 4;

pub(super) struct MissedBroadcasts {
    /// Number of missed broadcasts that the application has not taken.
    count: u64,
    /// Sorted by node. Most mailboxes have few senders, and the limits on members and sessions bound the others.
    senders: Vec<Sender>,
    created: Instant,
    /// After the return of one sender, the time from which the others that have not returned count as ended.
    reunion_ends: Option<Instant>,
}

struct Sender {
    node: NodeId,
    /// Its unread messages keep the session in memory, even after the node has left.
    session: Weak<Session>,
    /// [`Session::is_lost`], until that loss has counted as a gap.
    is_lost: Option<Arc<AtomicBool>>,
    /// Number of its broadcasts that were received, or found to be missing.
    position: u64,
}

impl MissedBroadcasts {
    pub(super) fn new() -> Self {
        Self { count: 0, senders: Vec::new(), created: now(), reunion_ends: None }
    }

    pub(super) fn take(&mut self) -> u64 {
        std::mem::take(&mut self.count)
    }

    pub(super) fn add(&mut self, missed: u64) {
        self.count = self.count.saturating_add(missed);
    }

    #[inline]
    pub(super) fn on_batch(&mut self, batch: &MessageBatch, shared: &Shared) {
        if !batch.is_broadcast && batch.position.is_none() {
            return;
        }
        let sender = self.sender(batch, shared);
        let is_same_session = sender.session.as_ptr() == Arc::as_ptr(&batch.from);
        if !is_same_session {
            sender.session = Arc::downgrade(&batch.from);
            sender.is_lost = Some(batch.from.is_lost.clone());
        }
        // A new session states its position, unless the sender counts from zero again.
        let expected = if is_same_session { sender.position } else { 0 };
        let position = batch.position.map_or(expected, NonZeroU64::get);
        // A sender with a lower position has forgotten this mailbox. The unknown part of the gap counts as one broadcast.
        let missed = position.checked_sub(sender.position).unwrap_or(position + 1);
        sender.position = position + if batch.is_broadcast { batch.unread() } else { 0 };
        self.add(missed);
        if !is_same_session {
            self.reunion_ends = Some(now() + REUNION_TIME);
        } else if self.reunion_ends.take_if(|end| *end <= now()).is_some() {
            let lost = self.take_lost_senders(&batch.from.peer, shared);
            self.add(lost);
        }
    }

    fn sender(&mut self, batch: &MessageBatch, shared: &Shared) -> &mut Sender {
        let node = &batch.from.peer;
        if let Ok(at) = self.senders.binary_search_by(|sender| sender.node.cmp(node)) {
            return &mut self.senders[at];
        }
        let lost = self.take_lost_senders(node, shared);
        // Without a position, it has not known this mailbox during the outage.
        let has_started_unseen = batch.position.is_none() && shared.members.was_found_after(node.name(), self.created);
        self.add(lost.max(has_started_unseen.into()));
        if self.senders.len() == self.senders.capacity() {
            if self.senders.len() >= MIN_PRUNED {
                self.senders.retain(|sender| sender.session.strong_count() > 0 || shared.may_return(&sender.node));
            }
            self.senders.reserve_exact(self.senders.len().max(1));
        }
        let at = self.senders.partition_point(|sender| sender.node < *node);
        let session = Arc::downgrade(&batch.from);
        let is_lost = Some(batch.from.is_lost.clone());
        self.senders.insert(at, Sender { node: node.clone(), session, is_lost, position: 0 });
        &mut self.senders[at]
    }

    /// Returns the number of senders that have ended after the loss of their session. Each leaves one gap of unknown size.
    #[cold]
    fn take_lost_senders(&mut self, present: &NodeId, shared: &Shared) -> u64 {
        let mut lost = 0;
        for Sender { node, is_lost, .. } in &mut self.senders {
            let is_member =
                || shared.members.member(node.name()).is_some_and(|it| it.id == *node && it.state.is_live());
            let has_ended = || node != present && (node.name() == present.name() || !is_member());
            if is_lost.take_if(|is_lost| is_lost.load(Ordering::Relaxed) && has_ended()).is_some() {
                lost += 1;
            }
        }
        lost
    }
}
