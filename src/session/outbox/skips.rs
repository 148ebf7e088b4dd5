//! Broadcast messages that are not sent.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::broadcast::BlockedBroadcast;
use super::{Content, Outbox, QueuedMessage};
use crate::error::DisconnectReason;
use crate::proto::flow::{BlockedSendId, BroadcastCounts};
use crate::session::fates::{Fate, Fates, LazyFates};
use crate::session::lane::Lane;

/// State of an ended session that the next one with the same peer needs.
#[derive(Debug)]
pub(crate) struct Leftover {
    /// Whether accepted messages or requests were not written.
    pub(crate) has_dropped: bool,
    pub(crate) counts: BroadcastCounts,
    /// Broadcasts that have waited for the connection of the next session, with their recipients, oldest first.
    pub(crate) unsent: Vec<(Arc<BlockedBroadcast>, Vec<u64>)>,
}

/// The limit for the blocked messages of one broadcast.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Patience {
    /// The value that the sender has selected.
    pub(crate) selected: Duration,
    /// That value, plus the time until this node learns of progress.
    pub(crate) total: Duration,
    /// Time since which the peer has acknowledged no data.
    pub(crate) stalled_since: Option<Instant>,
    /// Whether members with space have waited long enough for the others.
    pub(crate) ends_convoy: bool,
}

impl Outbox {
    /// Counts a broadcast that is not offered to the flows of these mailboxes.
    pub(crate) fn miss(&mut self, mailboxes: &[u64], fate: Fate, fates: &mut LazyFates) {
        for mailbox in mailboxes {
            self.flows.miss(*mailbox, 1);
        }
        self.record(mailboxes, fate, fates.get_or_insert_default());
    }

    pub(super) fn record(&mut self, mailboxes: &[u64], fate: Fate, fates: &Fates) {
        if fate != Fate::MailboxClosed {
            self.skipped += mailboxes.len() as u64;
        }
        if fate == Fate::Full {
            self.full += mailboxes.len() as u64;
        }
        fates.set(mailboxes, fate);
    }

    /// Drops a blocked message, and tells its broadcast.
    pub(super) fn reject(&mut self, mailbox: u64, message: QueuedMessage, fate: Fate) {
        if let Content::Broadcast(broadcast) = message.content {
            self.record(&[mailbox], fate, &broadcast.fates);
        }
    }

    /// Drops the selected blocked messages to a mailbox.
    pub(super) fn reject_all(&mut self, mailbox: u64, fate: Fate, is_selected: fn(&QueuedMessage) -> bool) {
        // The last one first, so that no removal lets another one through.
        let selected = self.flows.waiting(mailbox).rev().filter(|(_, message)| is_selected(message));
        for ticket in selected.map(|(ticket, _)| ticket).collect::<Vec<_>>() {
            if let Some(message) = self.flows.cancel(mailbox, ticket, &mut self.flow_outputs) {
                self.reject(mailbox, message, fate);
            }
        }
    }

    /// Drops the blocked message of a broadcast to one mailbox, unless it is promised.
    fn withdraw_one(&mut self, mailbox: u64, ticket: BlockedSendId, fate: Fate) {
        if self.flows.waiting_item(mailbox, ticket).is_some_and(|message| !message.is_promised())
            && let Some(message) = self.flows.cancel(mailbox, ticket, &mut self.flow_outputs)
        {
            self.reject(mailbox, message, fate);
        }
    }

    /// Drops the blocked messages of a broadcast. If they are `held` and have a connection, they stay.
    pub(crate) fn withdraw(&mut self, ticket: BlockedSendId, fates: &Fates, are_held: bool) {
        let fate = match self.flows.is_connected() {
            true if are_held => return,
            true => Fate::Full,
            false => Fate::NotConnected,
        };
        // Members that wait only for other members still get the message.
        self.flows.end_convoy(ticket);
        self.settle();
        for mailbox in fates.waiting() {
            self.withdraw_one(mailbox, ticket, fate);
        }
        self.settle();
    }

    /// Skips the members of a broadcast that have used up its patience. Returns the time at which the next one will.
    pub(crate) fn skip_stopped(
        &mut self,
        ticket: BlockedSendId,
        fates: &Fates,
        patience: Patience,
        now: Instant,
    ) -> Option<Instant> {
        if patience.ends_convoy {
            self.flows.end_convoy(ticket);
        }
        let mut next = None;
        for mailbox in fates.waiting() {
            let since = self.flows.stopped_since(mailbox, now).into_iter().chain(patience.stalled_since).min();
            let Some(deadline) = since.map(|since| since + patience.total) else { continue };
            if deadline <= now {
                self.start_skipping(mailbox, patience.selected);
                self.withdraw_one(mailbox, ticket, Fate::Full);
            } else if next.is_none_or(|next| deadline < next) {
                next = Some(deadline);
            }
        }
        for mailbox in fates.waiting() {
            let is_awaited = QueuedMessage::is_awaited;
            let overdue = self.flows.admit_overdue(mailbox, is_awaited, patience.selected, now, &mut self.flow_outputs);
            if overdue.is_some_and(|backlog| self.held.admits(backlog, self.held.used())) {
                self.promise(mailbox);
            }
        }
        self.settle();
        next
    }

    pub(super) fn start_skipping(&mut self, mailbox: u64, patience: Duration) {
        let promised = self.promised(mailbox);
        self.flows.start_skipping(mailbox, patience, promised, &mut self.flow_outputs);
    }

    /// Counts the broadcasts to the peer from before this session.
    pub(crate) fn add_earlier(&mut self, counts: BroadcastCounts) {
        self.flows.add_earlier(counts);
    }

    /// Drops the blocked messages of an ended session.
    pub(super) fn end_blocked(&mut self, reason: DisconnectReason) -> Leftover {
        self.push_released();
        let has_dropped = self.held.used() > 0 || self.filled().any(|lane| lane != Lane::Directory);
        // The dial of an idle session has found that the peer wants a new one.
        let has_successor = reason == DisconnectReason::EndedByPeer && !self.flows.is_connected();
        let mut unsent = BTreeMap::new();
        for (ticket, mailbox, message) in self.flows.drain_waiting() {
            match message.content {
                Content::Broadcast(broadcast) if has_successor => {
                    self.flows.uncount(mailbox);
                    unsent.entry(ticket).or_insert((broadcast, Vec::new())).1.push(mailbox);
                }
                _ => self.reject(mailbox, message, Fate::NotConnected),
            }
        }
        let broadcasts = self.broadcasts.take().unwrap_or_default();
        self.skipped += broadcasts.in_flight();
        broadcasts.end();
        Leftover { has_dropped, counts: self.flows.take_counts(), unsent: unsent.into_values().collect() }
    }
}
