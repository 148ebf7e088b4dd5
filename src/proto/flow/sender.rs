//! Sending side of flows: accepts and numbers messages while there is credit and buffer space.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use super::buffer::{Buffer, SendBuffer, SizeClass, Usage};
use super::{CreditLimit, CreditScarcity, Fullness, MESSAGE_OVERHEAD, RecentSet};
use crate::id::BySerial;
use crate::wire::MAX_SHORT_BODY;

/// Number of closed mailboxes of the peer that are remembered, so that a send to them fails at once. A message to a
/// forgotten one is sent, and the peer responds with `MAILBOX_CLOSED` again.
const MAX_CLOSED_MAILBOXES: usize = 4096;

/// Maximum number of flows that one call of [`FlowSender::reclaim_idle_credit`] checks.
const MAX_RECLAIM_BATCH: usize = 64;

/// [`Buffer::Express`] has this part of the size of [`Buffer::Small`], and is used from a backlog of the same size.
const EXPRESS_DIVISOR: u64 = 64;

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
    pub(crate) buffer: Buffer,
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
    pub(crate) buffer: Buffer,
    /// Whether to wait for credit and buffer space.
    pub(crate) wait: bool,
    /// Whether several messages share the frame. [`FlowSender::add_shared_frame`] then counts its buffer space.
    pub(crate) is_shared: bool,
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
        mailbox: u64,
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
    /// Indexed by [`Buffer`].
    buffers: [SendBuffer; 3],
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
    /// Blocked messages by their ascending ids.
    waiting: BTreeMap<BlockedSendId, (SendRequest, T)>,
    /// Cost of these messages, in bytes.
    waiting_cost: u64,
    /// Indexed by [`Buffer`].
    usage: [Usage; 3],
    last_class: SizeClass,
    fullness: Fullness,
}

impl SendRequest {
    fn cost(&self) -> u64 {
        self.body as u64 + MESSAGE_OVERHEAD
    }
}

/// Returns the buffer for a message that is not large. `usage` is the flow's use of [`Buffer::Small`].
#[inline]
fn small_buffer([small, _, express]: &[SendBuffer; 3], usage: Usage, body: usize) -> Buffer {
    let overtakes = small.is_light(usage) && small.used >= express.max && body <= MAX_SHORT_BODY && express.has_space();
    if overtakes { Buffer::Express } else { Buffer::Small }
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
            buffers: [max_small, max_large, 0].map(SendBuffer::new),
            with_idle_credit: BTreeSet::new(),
            reclaim_cursor: 0,
            scarcity: CreditScarcity::default(),
            next_ticket: 0,
        }
    }

    /// Lets short messages use [`Buffer::Express`].
    pub(crate) fn allow_express(&mut self) {
        self.buffers[Buffer::Express as usize].max = self.buffers[Buffer::Small as usize].max / EXPRESS_DIVISOR;
    }

    /// Returns the buffer for a message that is not large.
    pub(crate) fn small_buffer(&self, mailbox: u64, body: usize) -> Buffer {
        let usage = self.flows.get(&mailbox).map(|flow| flow.usage[Buffer::Small as usize]);
        small_buffer(&self.buffers, usage.unwrap_or_default(), body)
    }

    /// Accepts a small message if its flow exists and it need not wait, and returns its number and its buffer. This is
    /// the common case of [`offer`](Self::offer).
    #[inline]
    pub(crate) fn try_accept(&mut self, mailbox: u64, body: usize) -> Option<(u64, Buffer)> {
        let flow = self.flows.get_mut(&mailbox)?;
        let buffer = small_buffer(&self.buffers, flow.usage[Buffer::Small as usize], body);
        let request = SendRequest { mailbox, body, buffer, wait: false, is_shared: false };
        flow.can_accept(&self.buffers, request).then(|| (flow.accept(&mut self.buffers, request), buffer))
    }

    /// Requests to send a message. The messages to one mailbox keep the order of the calls. `item` is called only if
    /// the message has to wait.
    pub(crate) fn offer(
        &mut self,
        request: SendRequest,
        item: impl FnOnce() -> T,
        outputs: &mut Vec<Output<T>>,
    ) -> SendResult {
        let SendRequest { mailbox, wait, .. } = request;
        let flows = self.flows.len();
        let flow = match self.flows.entry(mailbox) {
            Entry::Occupied(flow) => flow.into_mut(),
            Entry::Vacant(_) if self.closed.contains(mailbox) => return SendResult::Closed,
            Entry::Vacant(_) if flows >= self.max_flows => return SendResult::TooManyFlows,
            Entry::Vacant(entry) => entry.insert(SendFlow::new(self.initial_window)),
        };
        if flow.can_accept(&self.buffers, request) {
            return SendResult::Accepted(flow.accept(&mut self.buffers, request));
        }
        let cost = request.cost();
        let has_credit = flow.sent + cost <= flow.limit;
        let is_first = flow.waiting.is_empty();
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
        // Only a lack of credit makes an express message wait, and then its flow is not light.
        let buffer = if request.buffer == Buffer::Express { Buffer::Small } else { request.buffer };
        flow.waiting.insert(ticket, (SendRequest { buffer, ..request }, item()));
        flow.waiting_cost += cost;
        if is_first && has_credit {
            self.buffers[buffer as usize].start_waiting(mailbox, &mut flow.usage[buffer as usize]);
        }
        SendResult::Blocked(ticket)
    }

    /// Counts the buffer space of a frame that several accepted messages share.
    pub(crate) fn add_shared_frame(&mut self, cost: u64, buffer: Buffer) {
        self.buffers[buffer as usize].add_frame(cost, buffer);
    }

    /// Returns the number of flows that have messages in a buffer or wait for it, in linear time.
    pub(crate) fn flows_in(&self, buffer: Buffer) -> usize {
        let at = buffer as usize;
        self.flows.iter().filter(|(mailbox, flow)| self.buffers[at].is_used_by(**mailbox, flow.usage[at])).count()
    }

    /// Like [`flows_in`](Self::flows_in), for one class of large messages.
    pub(crate) fn large_flows(&self, class: SizeClass) -> usize {
        let at = Buffer::Large as usize;
        let users = self.flows.iter().filter(|(mailbox, flow)| self.buffers[at].is_used_by(**mailbox, flow.usage[at]));
        users.filter(|(_, flow)| flow.class() == class).count()
    }

    /// Returns the cost of the blocked messages to a mailbox, or `None` if the peer has reported it as full.
    pub(crate) fn backlog(&self, mailbox: u64) -> Option<u64> {
        self.flows.get(&mailbox).map_or(Some(0), |flow| (!flow.fullness.on).then_some(flow.waiting_cost))
    }

    /// Handles a report of the peer. Returns whether the mailbox has become full.
    pub(crate) fn on_fullness(&mut self, mailbox: u64, report: Fullness) -> bool {
        let Some(flow) = self.flows.get_mut(&mailbox) else { return false };
        let was_full = flow.fullness.on;
        flow.fullness = flow.fullness.max(report);
        flow.fullness.on && !was_full
    }

    /// Returns the blocked messages to a mailbox, oldest first.
    pub(crate) fn waiting(&mut self, mailbox: u64) -> impl DoubleEndedIterator<Item = (BlockedSendId, &mut T)> {
        let waiting = self.flows.get_mut(&mailbox).into_iter().flat_map(|flow| &mut flow.waiting);
        waiting.map(|(ticket, (_, item))| (*ticket, item))
    }

    /// Returns the mailboxes with blocked messages, in ascending order.
    pub(crate) fn blocked_mailboxes(&self) -> BTreeSet<u64> {
        self.flows.iter().filter(|(_, flow)| !flow.waiting.is_empty()).map(|(mailbox, _)| *mailbox).collect()
    }

    /// Returns the limit that the first blocked messages to a mailbox need, unless the flow has it.
    pub(crate) fn needed_limit(&self, mailbox: u64, is_included: impl Fn(&T) -> bool) -> Option<u64> {
        let flow = self.flows.get(&mailbox)?;
        let included = flow.waiting.values().take_while(|(_, item)| is_included(item));
        let cost: u64 = included.map(|(request, _)| request.cost()).sum();
        Some(flow.sent + cost).filter(|needed| *needed > flow.limit)
    }

    /// Returns the size of the accepted messages that are not written to the socket yet, in bytes: small messages, then
    /// large messages.
    pub(crate) fn buffered(&self) -> (u64, u64) {
        let [small, large, express] = &self.buffers;
        (small.used + express.used, large.used)
    }

    /// Cancels a blocked message. Returns `None` if it was accepted before.
    pub(crate) fn cancel(&mut self, mailbox: u64, ticket: BlockedSendId, outputs: &mut Vec<Output<T>>) -> Option<T> {
        let flow = self.flows.get_mut(&mailbox)?;
        let is_first = flow.waiting.keys().next() == Some(&ticket);
        let (request, item) = flow.waiting.remove(&ticket)?;
        flow.waiting_cost -= request.cost();
        if is_first {
            self.send_waiting(mailbox, outputs);
        }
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
                for mailbox in mailboxes {
                    self.return_credit(mailbox, outputs);
                }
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
        self.with_idle_credit.remove(&mailbox);
        if let Some(flow) = self.flows.remove(&mailbox) {
            flow.stop_waiting(mailbox, &mut self.buffers);
            outputs.extend(flow.waiting.into_iter().map(|(ticket, (_, item))| Output::Rejected {
                mailbox,
                ticket,
                item,
            }));
        }
    }

    /// Records that messages of this cost were written to the socket.
    pub(crate) fn written(&mut self, cost: u64, buffer: Buffer, outputs: &mut Vec<Output<T>>) {
        self.buffers[buffer as usize].on_written(cost);
        while let Some(mailbox) = self.buffers[buffer as usize].take_due() {
            self.send_waiting(mailbox, outputs);
        }
        let buffer = &self.buffers[buffer as usize];
        if buffer.has_spare_for(cost) {
            let successor = buffer.waiting().find(|mailbox| self.flows[mailbox].class() == SizeClass::of(cost));
            if let Some(mailbox) = successor {
                self.send_waiting(mailbox, outputs);
            }
        }
    }

    /// Removes all blocked messages and returns their ids, because the session has ended.
    pub(crate) fn drain_waiting(&mut self) -> Vec<BlockedSendId> {
        let mut tickets = Vec::new();
        for flow in self.flows.values_mut() {
            flow.waiting_cost = 0;
            tickets.extend(std::mem::take(&mut flow.waiting).into_keys());
        }
        tickets
    }

    fn send_waiting(&mut self, mailbox: u64, outputs: &mut Vec<Output<T>>) {
        let Some(flow) = self.flows.get_mut(&mailbox) else { return };
        flow.stop_waiting(mailbox, &mut self.buffers);
        while let Some(first) = flow.waiting.first_entry() {
            let request = first.get().0;
            let cost = request.cost();
            let buffer = &mut self.buffers[request.buffer as usize];
            if flow.sent + cost > flow.limit {
                flow.request_credit(mailbox, cost, outputs);
                break;
            }
            if !buffer.admits(cost) {
                buffer.start_waiting(mailbox, &mut flow.usage[request.buffer as usize]);
                break;
            }
            let (ticket, (_, item)) = first.remove_entry();
            flow.waiting_cost -= cost;
            let number = flow.accept(&mut self.buffers, request);
            outputs.push(Output::Write(AcceptedSend { ticket, mailbox, number, buffer: request.buffer, item }));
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
            waiting_cost: 0,
            usage: Default::default(),
            last_class: SizeClass::default(),
            fullness: Fullness::default(),
        }
    }

    /// Returns the class of the first blocked message, or else that of the last accepted one.
    fn class(&self) -> SizeClass {
        self.waiting.values().next().map_or(self.last_class, |(request, _)| SizeClass::of(request.cost()))
    }

    /// Returns whether nothing was sent or requested, and no message waits.
    fn is_unused(&self) -> bool {
        self.next_number == 0 && self.seq == 0 && self.waiting.is_empty()
    }

    fn stop_waiting(&self, mailbox: u64, buffers: &mut [SendBuffer; 3]) {
        for (buffer, usage) in buffers.iter_mut().zip(self.usage) {
            buffer.stop_waiting(mailbox, usage);
        }
    }

    #[inline]
    fn can_accept(&self, buffers: &[SendBuffer; 3], request: SendRequest) -> bool {
        let has_credit = self.sent + request.cost() <= self.limit;
        self.waiting.is_empty() && has_credit && buffers[request.buffer as usize].admits(request.cost())
    }

    #[inline]
    fn accept(&mut self, buffers: &mut [SendBuffer; 3], request: SendRequest) -> u64 {
        let cost = request.cost();
        let buffer = &mut buffers[request.buffer as usize];
        buffer.charge(&mut self.usage[request.buffer as usize], cost);
        if !request.is_shared {
            buffer.add_frame(cost, request.buffer);
        }
        self.last_class = SizeClass::of(cost);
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
