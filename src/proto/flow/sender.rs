//! Sending side of flows: accepts and numbers messages while there is credit and buffer space.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use super::{CreditLimit, CreditScarcity, MESSAGE_OVERHEAD, RecentSet, broadcast_cost};
use crate::id::BySerial;

/// Number of closed mailboxes of the peer that are remembered, so that a send to them fails at once. A message to a
/// forgotten one is sent, and the peer responds with `MAILBOX_CLOSED` again.
const MAX_CLOSED_MAILBOXES: usize = 4096;

/// Maximum number of flows that one call of [`FlowSender::reclaim_idle_credit`] checks.
const MAX_RECLAIM_BATCH: usize = 64;

/// Id of a message that waits for credit or buffer space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct BlockedSendId(u64);

#[cfg(test)]
impl BlockedSendId {
    /// Id for messages that did not wait.
    pub(super) const NONE: Self = Self(u64::MAX);
}

/// A message that was blocked and is now accepted. It must be written at once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AcceptedSend<T> {
    pub(crate) ticket: BlockedSendId,
    pub(crate) mailbox: u64,
    pub(crate) number: u64,
    pub(crate) is_large: bool,
    pub(crate) item: T,
}

/// Result of a send request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SendResult {
    /// The message is accepted with this number and must be written at once.
    Accepted(u64),
    /// The message waits. [`FlowSender::cancel`] removes it.
    Blocked(BlockedSendId),
    /// There is no credit or no buffer space, and the request does not wait.
    Full,
    /// The mailbox is closed.
    Closed,
    /// The session already has the maximum number of flows that the peer accepts.
    TooManyFlows,
}

/// A request to send a message.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SendRequest {
    pub(crate) mailbox: u64,
    /// Size of the body in bytes.
    pub(crate) body: usize,
    pub(crate) is_large: bool,
    /// Whether to wait for credit and buffer space.
    pub(crate) wait: bool,
}

/// Action for the caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Output<T> {
    Write(AcceptedSend<T>),
    /// Send `BLOCKED`: `sent` bytes were sent, and credit up to `limit` is needed.
    RequestCredit {
        mailbox: u64,
        seq: u64,
        sent: u64,
        limit: u64,
    },
    /// Return unused credit, because other flows wait for it.
    ReturnCredit {
        mailbox: u64,
        seq: u64,
        limit: u64,
    },
    /// The mailbox is closed, so this blocked message cannot be sent.
    Rejected {
        ticket: BlockedSendId,
        item: T,
    },
}

/// Sending side of all flows of a session.
#[derive(Debug)]
pub(crate) struct FlowSender<T> {
    initial_window: u64,
    max_flows: usize,
    flows: BySerial<SendFlow<T>>,
    closed: RecentSet,
    small: SendBuffer,
    large: SendBuffer,
    /// Flows whose first blocked message has credit but no buffer space.
    waiting_for_buffer: BTreeSet<u64>,
    /// Flows that may have unused credit beyond the initial window.
    with_idle_credit: BTreeSet<u64>,
    /// Mailbox at which the next search for idle credit starts.
    reclaim_cursor: u64,
    /// Last report of the peer on whether its credit is scarce.
    scarcity: CreditScarcity,
    next_ticket: u64,
}

#[derive(Debug)]
struct SendFlow<T> {
    next_number: u64,
    sent: u64,
    limit: u64,
    requested_limit: u64,
    /// Whether anything was sent since the last search for idle credit.
    is_active: bool,
    /// Sequence number of the last request or return of credit.
    seq: u64,
    /// Sequence number of the last return of credit.
    last_return_seq: u64,
    /// Blocked messages by their ascending ids: cost in bytes, whether the message is large, and payload.
    waiting: BTreeMap<BlockedSendId, (u64, bool, T)>,
}

/// Space in the buffers between acceptance and the socket, in bytes.
#[derive(Debug)]
struct SendBuffer {
    used: u64,
    max: u64,
}

impl SendBuffer {
    /// Returns whether a message may be added. The last one may exceed the limit, so a message of any size fits an
    /// empty buffer.
    fn has_space(&self) -> bool {
        self.used < self.max
    }
}

impl<T> FlowSender<T> {
    /// Creates the sending side for a peer that accepts flows to `max_flows` mailboxes, each with an initial window of
    /// `initial_window` bytes. The buffers between acceptance and the socket hold up to `max_small` and `max_large`
    /// bytes, and may exceed that by one message.
    pub(crate) fn new(initial_window: u64, max_flows: usize, max_small: u64, max_large: u64) -> Self {
        Self {
            initial_window,
            max_flows,
            flows: BySerial::default(),
            closed: RecentSet::new(MAX_CLOSED_MAILBOXES),
            small: SendBuffer { used: 0, max: max_small },
            large: SendBuffer { used: 0, max: max_large },
            waiting_for_buffer: BTreeSet::new(),
            with_idle_credit: BTreeSet::new(),
            reclaim_cursor: 0,
            scarcity: CreditScarcity::default(),
            next_ticket: 0,
        }
    }

    /// Accepts a small message if its flow exists and it need not wait, and returns its number. This is the common case
    /// of [`offer`](Self::offer).
    #[inline]
    pub(crate) fn try_accept(&mut self, mailbox: u64, body: usize) -> Option<u64> {
        let flow = self.flows.get_mut(&mailbox)?;
        let cost = body as u64 + MESSAGE_OVERHEAD;
        let can_send = flow.waiting.is_empty() && flow.sent + cost <= flow.limit && self.small.has_space();
        can_send.then(|| flow.accept(&mut self.small, cost))
    }

    /// Requests to send a message. The messages to one mailbox keep the order of the calls. `item` is called only if
    /// the message has to wait.
    pub(crate) fn offer(
        &mut self,
        request: SendRequest,
        item: impl FnOnce() -> T,
        outputs: &mut Vec<Output<T>>,
    ) -> SendResult {
        let SendRequest { mailbox, body, is_large, wait } = request;
        let flows = self.flows.len();
        let flow = match self.flows.entry(mailbox) {
            Entry::Occupied(flow) => flow.into_mut(),
            Entry::Vacant(_) if self.closed.contains(mailbox) => return SendResult::Closed,
            Entry::Vacant(_) if flows >= self.max_flows => return SendResult::TooManyFlows,
            Entry::Vacant(entry) => entry.insert(SendFlow::new(self.initial_window)),
        };
        let cost = body as u64 + MESSAGE_OVERHEAD;
        let buffer = if is_large { &mut self.large } else { &mut self.small };
        let has_credit = flow.sent + cost <= flow.limit;
        let is_first = flow.waiting.is_empty();
        if is_first && has_credit && buffer.has_space() {
            return SendResult::Accepted(flow.accept(buffer, cost));
        }
        // Credit is requested even if the caller does not wait. Otherwise a message larger than the initial window
        // could never be sent.
        if is_first && !has_credit {
            flow.request_credit(mailbox, cost, outputs);
        }
        if !wait {
            self.remove_if_unused(mailbox);
            return SendResult::Full;
        }
        let ticket = BlockedSendId(self.next_ticket);
        self.next_ticket += 1;
        flow.waiting.insert(ticket, (cost, is_large, item()));
        if is_first && has_credit {
            self.waiting_for_buffer.insert(mailbox);
        }
        SendResult::Blocked(ticket)
    }

    /// Sends one message to several mailboxes without waiting, and returns the result for each, in the same order. The
    /// message is sent in one frame, which takes [`broadcast_cost`] of the buffer space.
    pub(crate) fn offer_broadcast(
        &mut self,
        mailboxes: &[u64],
        body: usize,
        is_large: bool,
        outputs: &mut Vec<Output<T>>,
    ) -> Vec<SendResult> {
        let used = if is_large { self.large.used } else { self.small.used };
        let results: Vec<_> = mailboxes
            .iter()
            .map(|mailbox| {
                let request = SendRequest { mailbox: *mailbox, body, is_large, wait: false };
                let result = self.offer(request, || unreachable!("the request does not wait"), outputs);
                // The messages share one frame, so its space is counted once, below.
                *self.buffered_mut(is_large) = used;
                result
            })
            .collect();
        let accepted = results.iter().filter(|result| matches!(result, SendResult::Accepted(_))).count();
        if accepted > 0 {
            *self.buffered_mut(is_large) += broadcast_cost(body, accepted);
        }
        results
    }

    /// Returns the size of the accepted messages that are not written to the socket yet, in bytes: small messages, then
    /// large messages.
    pub(crate) fn buffered(&self) -> (u64, u64) {
        (self.small.used, self.large.used)
    }

    fn buffered_mut(&mut self, is_large: bool) -> &mut u64 {
        if is_large { &mut self.large.used } else { &mut self.small.used }
    }

    /// Cancels a blocked message. Returns `None` if it was accepted before.
    pub(crate) fn cancel(&mut self, mailbox: u64, ticket: BlockedSendId, outputs: &mut Vec<Output<T>>) -> Option<T> {
        let flow = self.flows.get_mut(&mailbox)?;
        let (_, _, item) = flow.waiting.remove(&ticket)?;
        self.send_waiting(mailbox, outputs);
        self.remove_if_unused(mailbox);
        Some(item)
    }

    /// Removes a flow that the peer does not know. The peer would not report that its mailbox has closed.
    fn remove_if_unused(&mut self, mailbox: u64) {
        if let Entry::Occupied(flow) = self.flows.entry(mailbox)
            && flow.get().is_unused()
        {
            flow.remove();
            self.with_idle_credit.remove(&mailbox);
        }
    }

    /// Returns the number of the next message to this mailbox. All accepted messages have lower numbers.
    pub(crate) fn next_number(&self, mailbox: u64) -> u64 {
        self.flows.get(&mailbox).map_or(0, |flow| flow.next_number)
    }

    /// Handles a new limit for a mailbox.
    pub(crate) fn on_max_data(&mut self, grant: CreditLimit, outputs: &mut Vec<Output<T>>) {
        let CreditLimit { mailbox, seq, limit } = grant;
        // A limit may arrive after the mailbox has closed, and limits may overtake each other on different connections.
        let Some(flow) = self.flows.get_mut(&mailbox) else { return };
        // A limit from before the last return of credit is ignored, because it may include the returned credit.
        if limit > flow.limit && seq >= flow.last_return_seq {
            flow.limit = limit;
            self.send_waiting(mailbox, outputs);
        }
    }

    /// Handles the peer's report on whether its credit is scarce. All messages that are larger than their window share
    /// one budget of the peer. So unused credit of a cancelled message must be returned, or it could block the next
    /// message forever.
    pub(crate) fn on_credit_scarce(&mut self, scarcity: CreditScarcity, outputs: &mut Vec<Output<T>>) {
        if scarcity.seq > self.scarcity.seq {
            self.scarcity = scarcity;
            if scarcity.on {
                let mailboxes: Vec<_> = self.with_idle_credit.iter().copied().collect();
                mailboxes.into_iter().for_each(|mailbox| self.return_credit(mailbox, outputs));
            }
        }
    }

    /// Gives back the credit of a few flows that have been idle since the last search. The peer requests this when many
    /// flows share its budget and their windows are small.
    pub(crate) fn reclaim_idle_credit(&mut self, outputs: &mut Vec<Output<T>>) {
        let from_cursor = self
            .with_idle_credit
            .range(self.reclaim_cursor..)
            .chain(self.with_idle_credit.range(..self.reclaim_cursor));
        let batch: Vec<_> = from_cursor.take(MAX_RECLAIM_BATCH).copied().collect();
        for mailbox in batch {
            self.reclaim_cursor = mailbox + 1;
            let Some(flow) = self.flows.get_mut(&mailbox) else { continue };
            if !std::mem::take(&mut flow.is_active) {
                self.return_credit(mailbox, outputs);
            }
        }
    }

    /// Gives back the credit of a flow beyond the initial window, unless a message waits to use it.
    fn return_credit(&mut self, mailbox: u64, outputs: &mut Vec<Output<T>>) {
        let Some(flow) = self.flows.get_mut(&mailbox) else { return };
        let reduced_limit = flow.sent + self.initial_window;
        if flow.limit <= reduced_limit {
            self.with_idle_credit.remove(&mailbox);
        } else if flow.waiting.is_empty() {
            flow.limit = reduced_limit;
            flow.requested_limit = reduced_limit;
            flow.seq += 1;
            flow.last_return_seq = flow.seq;
            outputs.push(Output::ReturnCredit { mailbox, seq: flow.seq, limit: reduced_limit });
            self.with_idle_credit.remove(&mailbox);
        }
    }

    /// Handles the peer's report that a mailbox is closed or never existed.
    pub(crate) fn on_mailbox_closed(&mut self, mailbox: u64, outputs: &mut Vec<Output<T>>) {
        self.closed.insert(mailbox);
        self.waiting_for_buffer.remove(&mailbox);
        self.with_idle_credit.remove(&mailbox);
        if let Some(flow) = self.flows.remove(&mailbox) {
            outputs.extend(flow.waiting.into_iter().map(|(ticket, (_, _, item))| Output::Rejected { ticket, item }));
        }
    }

    /// Records that messages of this cost were written to the socket.
    pub(crate) fn written(&mut self, cost: u64, is_large: bool, outputs: &mut Vec<Output<T>>) {
        let buffer = if is_large { &mut self.large } else { &mut self.small };
        let had_space = buffer.has_space();
        buffer.used = buffer.used.saturating_sub(cost);
        if !had_space && buffer.has_space() && !self.waiting_for_buffer.is_empty() {
            for mailbox in std::mem::take(&mut self.waiting_for_buffer) {
                self.send_waiting(mailbox, outputs);
            }
        }
    }

    /// Removes all blocked messages and returns their ids, because the session has ended.
    pub(crate) fn drain_waiting(&mut self) -> Vec<BlockedSendId> {
        self.flows.values_mut().flat_map(|flow| std::mem::take(&mut flow.waiting).into_keys()).collect()
    }

    fn send_waiting(&mut self, mailbox: u64, outputs: &mut Vec<Output<T>>) {
        let Some(flow) = self.flows.get_mut(&mailbox) else { return };
        self.waiting_for_buffer.remove(&mailbox);
        while let Some(first) = flow.waiting.first_entry() {
            let (cost, is_large, _) = *first.get();
            let buffer = if is_large { &mut self.large } else { &mut self.small };
            if flow.sent + cost > flow.limit {
                flow.request_credit(mailbox, cost, outputs);
                break;
            }
            if !buffer.has_space() {
                self.waiting_for_buffer.insert(mailbox);
                break;
            }
            let (ticket, (_, _, item)) = first.remove_entry();
            let number = flow.accept(buffer, cost);
            outputs.push(Output::Write(AcceptedSend { ticket, mailbox, number, is_large, item }));
        }
        if flow.limit > flow.sent + self.initial_window {
            self.with_idle_credit.insert(mailbox);
        }
        if self.scarcity.on {
            self.return_credit(mailbox, outputs);
        }
    }
}

impl<T> SendFlow<T> {
    fn new(limit: u64) -> Self {
        let waiting = BTreeMap::new();
        Self {
            next_number: 0,
            sent: 0,
            limit,
            requested_limit: limit,
            is_active: true,
            seq: 0,
            last_return_seq: 0,
            waiting,
        }
    }

    /// Returns whether nothing was sent or requested, and no message waits.
    fn is_unused(&self) -> bool {
        self.next_number == 0 && self.seq == 0 && self.waiting.is_empty()
    }

    #[inline]
    fn accept(&mut self, buffer: &mut SendBuffer, cost: u64) -> u64 {
        buffer.used += cost;
        self.sent += cost;
        self.is_active = true;
        self.next_number += 1;
        self.next_number - 1
    }

    fn request_credit(&mut self, mailbox: u64, cost: u64, outputs: &mut Vec<Output<T>>) {
        let limit = self.sent + cost;
        if limit > self.limit && limit > self.requested_limit {
            self.requested_limit = limit;
            self.seq += 1;
            outputs.push(Output::RequestCredit { mailbox, seq: self.seq, sent: self.sent, limit });
        }
    }
}
