//! Sending side of flows: accepts and numbers messages while there is credit and buffer space.

mod balance;
mod broadcasts;
mod convoys;
mod credit;
mod flow;
mod requests;

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use self::balance::Balance;
use self::convoys::Convoys;
use self::flow::{Commons, Obstacle, SendFlow, Waiting};
pub(crate) use self::requests::{AcceptedSend, Backlog, BlockedSendId, Output, SendRequest, SendResult, SharedBody};
use super::buffer::{Buffer, SendBuffer, SizeClass, Usage};
use super::{BroadcastCounts, RecentSet};
use crate::id::BySerial;
use crate::util::trees::IntoTree;
use crate::wire::MAX_SHORT_BODY;
use crate::wire::credit::MailboxLimits;

/// Number of closed mailboxes of the peer that are remembered, so that a send to them fails at once. A message to a
/// forgotten one is sent, and the peer responds with `MAILBOX_CLOSED` again.
const MAX_CLOSED_MAILBOXES: usize = 4096;

/// [`Buffer::Express`] has this part of the size of [`Buffer::Small`], and is used from a backlog of the same size.
const EXPRESS_DIVISOR: u64 = 64;

/// Sending side of all flows of a session. [`settle`](Self::settle) must follow each series of changes.
#[derive(Debug)]
pub(crate) struct FlowSender<T> {
    flows: BySerial<SendFlow<T>>,
    closed: RecentSet,
    commons: Commons,
    convoys: Convoys,
    /// Earlier broadcasts to the mailboxes without a flow.
    missed: BroadcastCounts,
    next_ticket: u64,
}

/// Returns the buffer for a message that is not large. `usage` is the flow's use of [`Buffer::Small`].
#[inline]
fn small_buffer([small, _, express]: &[SendBuffer; 3], usage: Usage, body: usize) -> Buffer {
    let overtakes = small.is_light(usage) && small.used >= express.max && body <= MAX_SHORT_BODY && express.has_space();
    if overtakes { Buffer::Express } else { Buffer::Small }
}

impl<T> FlowSender<T> {
    /// Creates the sending side for a peer that has announced this initial window and this capacity. The buffers between
    /// acceptance and the socket hold up to `max_small` and `max_large` bytes, and may exceed that by one message.
    pub(crate) fn new(initial_window: u64, capacity: MailboxLimits, max_small: u64, max_large: u64) -> Self {
        Self {
            flows: BySerial::default(),
            closed: RecentSet::new(MAX_CLOSED_MAILBOXES),
            commons: Commons {
                buffers: [max_small, max_large, 0].map(SendBuffer::new),
                balance: Balance::new(capacity, initial_window),
                is_connected: false,
                unconnected: BTreeSet::new(),
                late: Vec::new(),
                gaps: BTreeMap::new(),
            },
            convoys: Convoys::default(),
            missed: BroadcastCounts::default(),
            next_ticket: 0,
        }
    }

    /// Lets short messages use [`Buffer::Express`].
    pub(crate) fn allow_express(&mut self) {
        self.commons.buffers[Buffer::Express as usize].max =
            self.commons.buffers[Buffer::Small as usize].max / EXPRESS_DIVISOR;
    }

    /// Returns the buffer for a message that is not large.
    pub(crate) fn small_buffer(&self, mailbox: u64, body: usize) -> Buffer {
        let usage = self.flows.get(&mailbox).map(|flow| flow.usage[Buffer::Small as usize]);
        small_buffer(&self.commons.buffers, usage.unwrap_or_default(), body)
    }

    /// Accepts a small message if its flow exists and it need not wait, and returns its number and its buffer. This is
    /// the common case of [`offer`](Self::offer).
    #[inline]
    pub(crate) fn try_accept(&mut self, mailbox: u64, body: usize) -> Option<(u64, Buffer)> {
        let flow = self.flows.get_mut(&mailbox)?;
        let buffer = small_buffer(&self.commons.buffers, flow.usage[Buffer::Small as usize], body);
        let request = SendRequest::new(mailbox, body, buffer, false);
        let position = flow.addressed;
        let is_usual = position == flow.announced && flow.can_accept(&self.commons, &request);
        is_usual.then(|| (flow.accept(&mut self.commons, &request, position), buffer))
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
        let Balance { capacity, initial_window, .. } = self.commons.balance;
        let is_full = self.flows.len() >= capacity.flows as usize;
        let flow = match self.flows.entry(mailbox) {
            Entry::Occupied(flow) => flow.into_mut(),
            Entry::Vacant(_) if self.closed.contains(mailbox) => return SendResult::Closed,
            Entry::Vacant(_) if is_full => {
                self.missed.add(mailbox, request.shared.is_some().into());
                return SendResult::TooManyFlows;
            }
            Entry::Vacant(entry) => entry.insert(SendFlow::new(initial_window, self.missed.take(mailbox))),
        };
        let position = flow.address(&request);
        let is_first = flow.waiting.is_empty();
        let obstacle = flow.obstacle(&self.commons, &request).filter(|_| is_first);
        if is_first && obstacle.is_none() {
            return SendResult::Accepted(flow.accept(&mut self.commons, &request, position));
        }
        if !wait {
            // Without a report, the next attempt would fail in the same way.
            if obstacle == Some(Obstacle::Window) {
                flow.request_window(&request, outputs);
            }
            self.remove_if_unused(mailbox);
            return SendResult::Full;
        }
        let ticket = request.shared.map_or(BlockedSendId(self.next_ticket), |shared| shared.ticket);
        self.next_ticket += 1;
        // Only a lack of credit makes an express message wait, and then its flow is not light.
        let buffer = if request.buffer == Buffer::Express { Buffer::Small } else { request.buffer };
        flow.waiting.push(ticket.0, Waiting { request: SendRequest { buffer, ..request }, position, item: item() });
        flow.waiting_cost += request.cost();
        if let Some(obstacle) = obstacle {
            flow.start_waiting(&mut self.commons, obstacle, outputs);
        }
        SendResult::Blocked(ticket)
    }

    /// Records whether the session has a connection.
    pub(crate) fn set_connected(&mut self, is_connected: bool, outputs: &mut Vec<Output<T>>) {
        self.commons.is_connected = is_connected;
        for mailbox in std::mem::take(&mut self.commons.unconnected) {
            self.send_waiting(mailbox, outputs);
        }
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.commons.is_connected
    }

    /// Returns whether a blocked message waits for a connection, or credit that arrived during the close of the last one.
    pub(crate) fn needs_connection(&self) -> bool {
        let has_surplus = self.commons.balance.surplus() > 0;
        !self.commons.is_connected && (has_surplus || !self.commons.unconnected.is_empty())
    }

    /// Returns the number of flows that have messages in a buffer or wait for it, in linear time.
    pub(crate) fn flows_in(&self, buffer: Buffer) -> usize {
        let at = buffer as usize;
        self.flows
            .iter()
            .filter(|(mailbox, flow)| self.commons.buffers[at].is_used_by(**mailbox, flow.usage[at]))
            .count()
    }

    /// Like [`flows_in`](Self::flows_in), for one class of large messages.
    pub(crate) fn large_flows(&self, class: SizeClass) -> usize {
        let at = Buffer::Large as usize;
        let users =
            self.flows.iter().filter(|(mailbox, flow)| self.commons.buffers[at].is_used_by(**mailbox, flow.usage[at]));
        users.filter(|(_, flow)| flow.class() == class).count()
    }

    /// Returns the messages behind which a new one would wait, or `None` if its mailbox is full.
    pub(crate) fn backlog(&self, request: &SendRequest) -> Option<Backlog> {
        let capacity = self.commons.balance.capacity;
        match self.flows.get(&request.mailbox) {
            Some(flow) if flow.is_full(&self.commons, &flow.first_request().unwrap_or(*request)) => None,
            Some(flow) => Some(flow.backlog(capacity)),
            None => Some(Backlog { cost: 0, fits_mailbox: capacity.messages > 0 && capacity.bytes > 0 }),
        }
    }

    /// Returns the blocked messages to a mailbox, oldest first.
    pub(crate) fn waiting(&mut self, mailbox: u64) -> impl DoubleEndedIterator<Item = (BlockedSendId, &mut T)> {
        let waiting = self.flows.get_mut(&mailbox).into_iter().flat_map(|flow| flow.waiting.iter_mut());
        waiting.map(|(ticket, waiting)| (BlockedSendId(ticket), &mut waiting.item))
    }

    pub(crate) fn waiting_item(&mut self, mailbox: u64, ticket: BlockedSendId) -> Option<&T> {
        Some(&self.flows.get_mut(&mailbox)?.waiting.get_mut(ticket.0)?.item)
    }

    /// Returns the mailboxes with blocked messages, in ascending order.
    pub(crate) fn blocked_mailboxes(&self) -> BTreeSet<u64> {
        self.flows.iter().filter(|(_, flow)| !flow.waiting.is_empty()).map(|(mailbox, _)| *mailbox).into_tree()
    }

    /// Returns the limit that the first blocked messages to a mailbox need, unless the flow has it.
    pub(crate) fn needed_limit(&self, mailbox: u64, is_included: impl Fn(&T) -> bool) -> Option<u64> {
        let flow = self.flows.get(&mailbox)?;
        let included = flow.waiting.iter().take_while(|(_, waiting)| is_included(&waiting.item));
        let cost: u64 = included.map(|(_, waiting)| waiting.request.cost()).sum();
        Some(flow.sent + cost).filter(|needed| cost > 0 && *needed > flow.limit)
    }

    /// Lets a flow exceed the capacity of its mailbox up to a limit, while the peer has memory.
    pub(crate) fn overfill(&mut self, mailbox: u64, limit: u64, outputs: &mut Vec<Output<T>>) {
        let Some(flow) = self.flows.get_mut(&mailbox) else { return };
        flow.limit = flow.limit.max(limit);
        self.send_waiting(mailbox, outputs);
    }

    /// Returns the size of the accepted messages that are not written to the socket yet, in bytes: small messages, then
    /// large messages.
    pub(crate) fn buffered(&self) -> (u64, u64) {
        let [small, large, express] = &self.commons.buffers;
        (small.used + express.used, large.used)
    }

    /// Cancels a blocked message. Returns `None` if it was accepted before.
    pub(crate) fn cancel(&mut self, mailbox: u64, ticket: BlockedSendId, outputs: &mut Vec<Output<T>>) -> Option<T> {
        let flow = self.flows.get_mut(&mailbox)?;
        let is_first = flow.waiting.first()?.0 == ticket.0;
        let Waiting { request, item, .. } = flow.waiting.remove(ticket.0)?;
        flow.waiting_cost -= request.cost();
        self.convoys.arrive(ticket.0, mailbox);
        if is_first {
            self.commons.unconnected.remove(&mailbox);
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
            self.missed.add(mailbox, flow.remove().addressed);
        }
    }

    /// Returns the number of the next message to this mailbox. All accepted messages have lower numbers.
    pub(crate) fn next_number(&self, mailbox: u64) -> u64 {
        self.flows.get(&mailbox).map_or(0, |flow| flow.next_number)
    }

    /// Handles the peer's report that a mailbox is closed or never existed.
    pub(crate) fn on_mailbox_closed(&mut self, mailbox: u64, outputs: &mut Vec<Output<T>>) {
        self.closed.insert(mailbox);
        if let Some(mut flow) = self.flows.remove(&mailbox) {
            flow.stop_waiting(mailbox, &mut self.commons);
            for (ticket, _) in flow.waiting.iter() {
                self.convoys.arrive(ticket, mailbox);
            }
            outputs.extend(flow.waiting.drain().map(|(ticket, Waiting { item, .. })| Output::Rejected {
                mailbox,
                ticket: BlockedSendId(ticket),
                item,
            }));
        }
    }

    /// Records that messages of this cost were written to the socket.
    pub(crate) fn written(&mut self, cost: u64, buffer: Buffer, outputs: &mut Vec<Output<T>>) {
        self.commons.buffers[buffer as usize].on_written(cost);
        while let Some(mailbox) = self.commons.buffers[buffer as usize].take_due() {
            self.send_waiting(mailbox, outputs);
        }
        let buffer = &self.commons.buffers[buffer as usize];
        if buffer.has_spare_for(cost) {
            let successor = buffer.waiting().find(|mailbox| self.flows[mailbox].class() == SizeClass::of(cost));
            if let Some(mailbox) = successor {
                self.send_waiting(mailbox, outputs);
            }
        }
    }

    /// Removes all blocked messages and returns them with their mailboxes, because the session has ended.
    pub(crate) fn drain_waiting(&mut self) -> Vec<(BlockedSendId, u64, T)> {
        let mut items = Vec::new();
        for (mailbox, flow) in &mut self.flows {
            flow.stop_waiting(*mailbox, &mut self.commons);
            flow.waiting_cost = 0;
            items.extend(flow.waiting.drain().map(|(ticket, waiting)| (BlockedSendId(ticket), *mailbox, waiting.item)));
        }
        items
    }

    fn send_waiting(&mut self, mailbox: u64, outputs: &mut Vec<Output<T>>) {
        self.accept_waiting(mailbox, false, outputs);
    }

    /// Accepts the blocked messages of a flow up to the first obstacle. A broadcast takes credit only when the flow
    /// `has_turn`, so that its recipients pay for one body.
    fn accept_waiting(&mut self, mailbox: u64, mut has_turn: bool, outputs: &mut Vec<Output<T>>) {
        let Some(flow) = self.flows.get_mut(&mailbox) else { return };
        flow.stop_waiting(mailbox, &mut self.commons);
        while let Some((ticket, &Waiting { request, position, .. })) = flow.waiting.first() {
            if self.convoys.contains(ticket) && !flow.lacks_space(&self.commons, &request) {
                return self.convoys.arrive(ticket, mailbox);
            }
            let lacks_turn = request.shared.is_some() && !has_turn;
            let turn = lacks_turn.then_some(Obstacle::Credit);
            if let Some(obstacle) = flow.obstacle(&self.commons, &request).or(turn) {
                return flow.start_waiting(&mut self.commons, obstacle, outputs);
            }
            has_turn = false;
            let Waiting { item, .. } = flow.waiting.pop().expect("the line has a first message");
            flow.waiting_cost -= request.cost();
            let number = flow.accept(&mut self.commons, &request, position);
            let ticket = BlockedSendId(ticket);
            outputs.push(Output::Write(AcceptedSend { ticket, mailbox, number, buffer: request.buffer, item }));
        }
    }
}
