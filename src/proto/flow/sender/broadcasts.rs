//! Operations of the sending side for broadcasts: shared frames, skipped members and their gaps.

use std::time::{Duration, Instant};

use super::flow::Skip;
use super::{Backlog, BlockedSendId, FlowSender, Output, SendRequest, SharedBody};
use crate::proto::flow::{BroadcastCounts, Buffer, broadcast_cost};
use crate::wire::credit::{ReaderState, Tier};
use crate::wire::gaps::Gap;

impl<T> FlowSender<T> {
    /// Starts a broadcast. Its messages must be offered before any other.
    pub(crate) fn start_broadcast(&mut self, max_recipients: u16) -> SharedBody {
        self.next_ticket += 1;
        SharedBody { ticket: BlockedSendId(self.next_ticket - 1), max_recipients }
    }

    /// Like [`try_accept`](Self::try_accept), for one recipient of a broadcast.
    #[inline]
    pub(crate) fn try_accept_recipient(&mut self, request: &SendRequest) -> Option<u64> {
        let flow = self.flows.get_mut(&request.mailbox)?;
        if flow.skip.is_some() || !flow.can_accept(&self.commons, request) {
            return None;
        }
        let position = flow.address(request);
        Some(flow.accept(&mut self.commons, request, position))
    }

    /// Lets the blocked messages of a broadcast [wait for each other](super::convoys), until all of them have space, or until
    /// [`end_convoy`](Self::end_convoy).
    pub(crate) fn start_convoy(&mut self, ticket: BlockedSendId, mailboxes: &[u64], outputs: &mut Vec<Output<T>>) {
        if mailboxes.len() > 1 && self.is_connected() {
            self.convoys.start(ticket.0, mailboxes);
            for mailbox in mailboxes {
                self.send_waiting(*mailbox, outputs);
            }
        }
    }

    pub(crate) fn end_convoy(&mut self, ticket: BlockedSendId) {
        self.convoys.end(ticket.0);
    }

    /// Counts a frame that several accepted messages share, and returns its buffer space.
    pub(crate) fn add_shared_frame(&mut self, body: usize, recipients: usize, buffer: Buffer) -> u64 {
        let cost = broadcast_cost(body, recipients);
        self.commons.buffers[buffer as usize].add_frame(cost, buffer);
        self.commons.balance.pay(body as u64);
        cost
    }

    /// Records that all accepted messages have their frames.
    pub(crate) fn end_frames(&mut self) {
        debug_assert!(self.commons.gaps.is_empty(), "each frame has taken its gaps");
        self.commons.balance.end_frames();
    }

    /// Returns the gaps before accepted messages, which are given by mailbox and number.
    #[inline]
    pub(crate) fn take_gaps(&mut self, messages: &[(u64, u64)]) -> Vec<Gap> {
        let gaps = &mut self.commons.gaps;
        if gaps.is_empty() {
            return Vec::new();
        }
        messages.iter().filter_map(|key| Some(Gap { mailbox: key.0, position: gaps.remove(key)? })).collect()
    }

    /// Counts broadcasts to a mailbox that are not offered.
    pub(crate) fn miss(&mut self, mailbox: u64, count: u64) {
        match self.flows.get_mut(&mailbox) {
            Some(flow) => flow.addressed += count,
            None => self.missed.add(mailbox, count),
        }
    }

    /// Counts the broadcasts from before this session.
    pub(crate) fn add_earlier(&mut self, counts: BroadcastCounts) {
        for (mailbox, count) in counts.0 {
            self.miss(mailbox, count);
        }
    }

    /// Takes back the count of a blocked broadcast that the next session will send.
    pub(crate) fn uncount(&mut self, mailbox: u64) {
        if let Some(flow) = self.flows.get_mut(&mailbox) {
            flow.addressed -= 1;
        }
    }

    /// Removes the flows of an ended session, and returns their numbers of broadcasts for the next one.
    pub(crate) fn take_counts(&mut self) -> BroadcastCounts {
        let mut counts = std::mem::take(&mut self.missed);
        for (mailbox, flow) in std::mem::take(&mut self.flows) {
            debug_assert!(flow.waiting.is_empty(), "blocked messages end first");
            counts.add(mailbox, flow.addressed);
        }
        counts
    }

    /// Returns the time since which a mailbox without space has made no progress. Returns `None` if its blocked messages
    /// wait only for the path, or for a reader that continues.
    pub(crate) fn stopped_since(&mut self, mailbox: u64, now: Instant) -> Option<Instant> {
        let flow = self.flows.get_mut(&mailbox)?;
        let first = flow.first_request().filter(|first| flow.lacks_space(&self.commons, first))?;
        let progress_at = *flow.progress_at.get_or_insert(now);
        let balance = &self.commons.balance;
        if flow.report.reader == ReaderState::Stopped {
            Some(progress_at)
        } else if flow.claim(balance, &first).tier == Tier::Awaited {
            Some(progress_at.max(balance.refused_at(Tier::Awaited)?))
        } else {
            None
        }
    }

    /// Lets the first blocked message exceed the capacity of its mailbox, if the first awaited one is
    /// [overdue](crate::proto::flow::stall). If the peer has no memory, returns the messages that this node should hold instead.
    pub(crate) fn admit_overdue(
        &mut self,
        mailbox: u64,
        is_awaited: fn(&T) -> bool,
        patience: Duration,
        now: Instant,
        outputs: &mut Vec<Output<T>>,
    ) -> Option<Backlog> {
        let balance = &self.commons.balance;
        let flow = self.flows.get_mut(&mailbox)?;
        let first = flow.first_request().filter(|first| flow.lacks_space(&self.commons, first))?;
        let (ticket, _) = flow.waiting.iter().find(|(_, waiting)| is_awaited(&waiting.item))?;
        // A reader that stays behind causes no further reports.
        let read_at =
            if flow.report.reader == ReaderState::Behind { now } else { *flow.progress_at.get_or_insert(now) };
        if !flow.stall.is_overdue(ticket, read_at, patience, now) {
            return None;
        }
        if flow.has_window(&self.commons, first.cost()) {
            return Some(flow.backlog(balance.capacity)).filter(|backlog| backlog.fits_mailbox);
        }
        if flow.may_overfill(balance) {
            let limit = flow.sent + first.cost();
            self.overfill(mailbox, limit, outputs);
        }
        None
    }

    /// Lets broadcasts with at most this patience skip a mailbox, until it has read the accepted messages and `promised`
    /// further ones.
    pub(crate) fn start_skipping(
        &mut self,
        mailbox: u64,
        patience: Duration,
        promised: u64,
        outputs: &mut Vec<Output<T>>,
    ) {
        let Some(flow) = self.flows.get_mut(&mailbox) else { return };
        let until = flow.next_number + promised;
        if flow.report.messages < until {
            let patience = flow.skip.map_or(patience, |skip| skip.patience.max(patience));
            flow.skip = Some(Skip { patience, until });
            flow.request_report(mailbox, 0, outputs);
        }
    }

    /// Returns whether a broadcast with this patience skips a mailbox.
    pub(crate) fn is_skipped(&self, mailbox: u64, patience: Duration) -> bool {
        self.flows.get(&mailbox).and_then(|flow| flow.skip).is_some_and(|skip| patience <= skip.patience)
    }
}
