//! Receiving side of flows: restores their order, charges their credit, and reports on the readers of mailboxes.
//!
//! A flow is *watched* after a broadcast or a request of its sender: it is checked periodically, until it is read or
//! nothing changes any more. The mailbox itself then reports its next read, so unread mailboxes cost no time.

mod account;
mod flow;

use std::collections::VecDeque;
use std::collections::hash_map::Entry;

use self::account::Account;
pub(crate) use self::flow::BodyCredit;
use self::flow::{BatchCredit, ReceiveFlow, Totals};
use super::pool::CreditPool;
use super::{RecentSet, Violation};
use crate::id::BySerial;
use crate::wire::credit::{CreditDemand, CreditGrant, MailboxLimits, ReadReport, ReaderState};

/// Number of checks without a change after which a flow is no longer watched. The first one asks the mailbox for a
/// notice, and the second one sees a read that came just before that.
const QUIET_CHECKS: u8 = 2;

/// Number of closed mailboxes for which this side remembers that it notified the peer. It must be lower than the number
/// that the peer remembers. Otherwise the peer could forget a closed mailbox, send to it again and receive no response.
const MAX_REJECTED_MAILBOXES: usize = 1024;

/// Limits of the receiving side of a session. Sizes are in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InboundLimits {
    /// Initial window of a flow.
    pub(crate) window: u64,
    pub(crate) max_window: u64,
    /// Maximum size of a message body.
    pub(crate) max_message: u64,
    /// Memory that the session may take from the pool for the first tier, and for the second one.
    pub(crate) max_windows: u64,
    pub(crate) max_large: u64,
    /// The limits that the peer knows from the HELLO.
    pub(crate) capacity: MailboxLimits,
}

/// Messages with consecutive numbers that arrived together.
#[derive(Clone, Debug)]
pub(crate) struct ReceivedMessages<T> {
    pub(crate) mailbox: u64,
    /// Number of the first message.
    pub(crate) number: u64,
    pub(crate) messages: u64,
    /// Cost of all messages in bytes: their bodies, and [`MESSAGE_OVERHEAD`](super::MESSAGE_OVERHEAD) for each.
    pub(crate) cost: u64,
    /// Present for a broadcast.
    pub(crate) body: Option<BodyCredit>,
    pub(crate) item: T,
}

/// Receiving side of all flows of a session. [`settle`](Self::settle) must follow each series of changes.
#[derive(Debug)]
pub(crate) struct FlowReceiver<T> {
    /// Id of the session in the pool.
    session: u64,
    limits: InboundLimits,
    flows: BySerial<ReceiveFlow<T>>,
    totals: Totals,
    rejected: RecentSet,
    /// Created on its first use, because most sessions of a large cluster are idle.
    active: Option<Box<Active>>,
}

/// Request that a mailbox calls [`FlowReceiver::on_reader`] when it next reads or waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NoticeRequest {
    pub(crate) mailbox: u64,
    /// Whether a waiting reader must be woken. A registered waker alone may belong to a cancelled receive.
    pub(crate) wakes_reader: bool,
}

/// Actions for the caller.
#[derive(Debug, Default)]
pub(crate) struct ReceiverOutputs {
    pub(crate) grants: [Option<CreditGrant>; 3],
    pub(crate) reports: Vec<(u64, ReadReport)>,
    pub(crate) notices: Vec<NoticeRequest>,
}

#[derive(Debug)]
struct Active {
    account: Account,
    /// Mailboxes in the order of their next checks.
    watched: VecDeque<u64>,
    outputs: ReceiverOutputs,
}

impl Active {
    #[cold]
    fn new(session: u64, limits: InboundLimits) -> Box<Self> {
        let account = Account::new(session, limits);
        Box::new(Self { account, watched: VecDeque::new(), outputs: ReceiverOutputs::default() })
    }

    fn watch<T>(&mut self, mailbox: u64, flow: &mut ReceiveFlow<T>) {
        flow.quiet_checks = 0;
        if !std::mem::replace(&mut flow.is_watched, true) {
            self.watched.push_back(mailbox);
        }
    }

    fn report<T>(&mut self, mailbox: u64, flow: &mut ReceiveFlow<T>, reader: ReaderState) {
        let seq = flow.reported.seq + 1;
        flow.reported =
            ReadReport { seq, messages: flow.read, cost: flow.consumed, window: flow.window, share: 0, reader };
        flow.is_asked = false;
        self.outputs.reports.push((mailbox, flow.reported));
    }

    fn request_notice<T>(&mut self, mailbox: u64, flow: &ReceiveFlow<T>) {
        let wakes_reader = flow.lacks_memory() && flow.reported.reader != ReaderState::Waiting;
        self.outputs.notices.push(NoticeRequest { mailbox, wakes_reader });
    }
}

impl<T> FlowReceiver<T> {
    pub(crate) fn new(session: u64, limits: InboundLimits) -> Self {
        let rejected = RecentSet::new(MAX_REJECTED_MAILBOXES);
        Self { session, limits, flows: BySerial::default(), totals: Totals::default(), rejected, active: None }
    }

    fn account(&mut self) -> &mut Account {
        &mut self.active.get_or_insert_with(|| Active::new(self.session, self.limits)).account
    }

    /// Returns the flow to a mailbox, and creates it if necessary.
    #[inline]
    fn open(&mut self, mailbox: u64) -> Result<(&mut ReceiveFlow<T>, &mut Active, &mut Totals), Violation> {
        let is_full = self.is_full();
        let flow = match self.flows.entry(mailbox) {
            Entry::Occupied(flow) => flow.into_mut(),
            Entry::Vacant(_) if is_full => return Err(Violation::TooManyFlows),
            Entry::Vacant(entry) => entry.insert(ReceiveFlow::new(self.limits.window)),
        };
        Ok((flow, self.active.get_or_insert_with(|| Active::new(self.session, self.limits)), &mut self.totals))
    }

    fn is_full(&self) -> bool {
        self.flows.len() >= self.limits.capacity.flows as usize
    }

    /// Accepts messages to an open mailbox. Appends all messages that can now be delivered to `ready`, in order.
    pub(crate) fn receive(&mut self, batch: ReceivedMessages<T>, ready: &mut Vec<T>) -> Result<(), Violation> {
        let ReceivedMessages { mailbox, number, messages, cost, body, item } = batch;
        let (flow, active, totals) = self.open(mailbox)?;
        flow.check_new(number, messages)?;
        // A request may overtake messages.
        if body.is_some() || flow.is_asked {
            active.watch(mailbox, flow);
        }
        let credit = BatchCredit::new(number, messages, cost, body);
        active.account.charge(credit.own)?;
        flow.received += cost;
        flow.insert(number, (item, credit), totals, ready);
        Ok(())
    }

    /// Returns the mailboxes that have a flow.
    pub(crate) fn mailboxes(&self) -> Vec<u64> {
        self.flows.keys().copied().collect()
    }

    /// Returns whether a message to this mailbox starts a new flow.
    pub(crate) fn opens_flow(&self, mailbox: u64) -> bool {
        !self.is_full() && !self.flows.contains_key(&mailbox)
    }

    /// Returns the number of the next message to be delivered to this mailbox.
    pub(crate) fn next_number(&self, mailbox: u64) -> u64 {
        self.flows.get(&mailbox).map_or(0, |flow| flow.next_number)
    }

    /// Returns whether a message waits for an earlier one.
    pub(crate) fn has_early_messages(&self) -> bool {
        self.totals.early > 0
    }

    /// Returns the number of delivered messages.
    pub(crate) fn delivered(&self) -> u64 {
        self.totals.delivered
    }

    /// Returns the cost of all messages that were received but not read, in bytes.
    pub(crate) fn unread_bytes(&self) -> u64 {
        let Some(active) = &self.active else { return 0 };
        // Only the account counts the body of a broadcast once.
        active.account.in_use().min(self.flows.values().map(|flow| flow.received - flow.consumed).sum())
    }

    /// Returns the number of flows that need [`check_readers`](Self::check_readers).
    pub(crate) fn watched(&self) -> usize {
        self.active.as_ref().map_or(0, |active| active.watched.len().max(active.account.is_starved().into()))
    }

    /// Removes the flow of a closed mailbox. Returns whether the peer must be notified, because it has a flow to it.
    pub(crate) fn close(&mut self, mailbox: u64) -> bool {
        let Some(flow) = self.flows.remove(&mailbox) else { return false };
        let freed = flow.close(&mut self.totals);
        self.account().free(freed);
        self.reject(mailbox)
    }

    /// Handles a message to a mailbox that is not open. Returns whether the peer must be notified, which is true once
    /// for each remembered mailbox.
    pub(crate) fn reject(&mut self, mailbox: u64) -> bool {
        self.rejected.insert(mailbox)
    }

    /// Returns whether a delivery concerns the pool, so that [`settle`](Self::settle) must follow.
    pub(crate) fn is_unsettled(&self) -> bool {
        self.active.as_ref().is_some_and(|active| active.account.is_unsettled())
    }

    /// Applies the changes since the last call to the pool.
    pub(crate) fn settle(&mut self, pool: &mut CreditPool) -> ReceiverOutputs {
        let Some(active) = &mut self.active else { return ReceiverOutputs::default() };
        let mut outputs = std::mem::take(&mut active.outputs);
        outputs.grants = active.account.settle(pool);
        for (_, report) in &mut outputs.reports {
            report.share = active.account.share(pool);
        }
        outputs
    }

    /// Charges the bodies of a broadcast frame. [`end_broadcast`](Self::end_broadcast) must follow its recipients.
    pub(crate) fn start_broadcast(&mut self, size: u64) -> Result<BodyCredit, Violation> {
        self.account().charge(size)?;
        Ok(BodyCredit::new(size))
    }

    pub(crate) fn end_broadcast(&mut self, body: BodyCredit) {
        self.account().free(body.freed());
    }

    /// Frees the credit of messages to a closed mailbox.
    pub(crate) fn discard(&mut self, messages: u64, cost: u64, body: Option<BodyCredit>) -> Result<(), Violation> {
        let account = self.account();
        let batch = BatchCredit::new(0, messages, cost, body);
        account.charge(batch.own)?;
        account.free(batch.freed());
        Ok(())
    }

    pub(crate) fn on_demand(&mut self, demand: CreditDemand) -> Result<(), Violation> {
        self.account().on_demand(demand)
    }

    pub(crate) fn on_credit_returned(&mut self, total: u64) -> Result<(), Violation> {
        self.account().on_returned(total)
    }

    /// Records that a mailbox has read messages of this cost.
    pub(crate) fn read(&mut self, mailbox: u64, messages: u64, cost: u64) {
        let Some(active) = &mut self.active else { return };
        let Some(flow) = self.flows.get_mut(&mailbox) else { return };
        active.account.free(flow.on_read(messages, cost, &self.limits));

        let ReceiveFlow { read, reported, is_asked, .. } = *flow;
        let capacity = self.limits.capacity;
        let unreported = flow.consumed - reported.cost;
        let needs_space = read - reported.messages >= capacity.messages / 4 || unreported >= capacity.bytes / 8;
        let is_due = unreported >= flow.step() && (needs_space || active.account.is_scarce());
        let reader = flow.state_after_read();
        if is_asked || is_due || reported.reader.is_late() && reader != reported.reader {
            active.report(mailbox, flow, reader);
        }
    }

    /// Handles the request of a sender that has sent `sent` bytes, and needs a window up to `limit`.
    pub(crate) fn on_blocked(&mut self, mailbox: u64, sent: u64, limit: u64) -> Result<(), Violation> {
        let max_window = self.limits.max_window;
        let (flow, active, _) = self.open(mailbox)?;
        let window = limit.checked_sub(sent).ok_or(Violation::TooLarge)?;
        flow.sent = flow.sent.max(sent);
        flow.is_asked = true;
        if window > flow.window && flow.blocked_at.is_none() && !flow.reported.reader.is_late() {
            flow.blocked_at = Some(sent);
            flow.needed_window = window;
            flow.widen(max_window);
        }
        active.watch(mailbox, flow);
        if flow.has_unreported_reads() {
            active.report(mailbox, flow, flow.state_after_read());
        } else if flow.lacks_memory() {
            active.request_notice(mailbox, flow);
        }
        Ok(())
    }

    /// Handles the notice that a mailbox has read a message of any sender, or waits for one.
    pub(crate) fn on_reader(&mut self, mailbox: u64, is_waiting: bool) {
        let Some((active, flow)) = self.active.as_mut().zip(self.flows.get_mut(&mailbox)) else { return };
        let before = flow.reported.reader;
        let reader = if is_waiting && flow.lacks_memory() { ReaderState::Waiting } else { flow.state_after_read() };
        if before == ReaderState::Stopped || flow.is_asked && reader != before {
            active.report(mailbox, flow, reader);
        }
        active.watch(mailbox, flow);
    }

    /// Checks the next watched flows. `reads` returns the number of messages that a mailbox has read from all senders.
    pub(crate) fn check_readers(&mut self, flows: usize, reads: impl Fn(u64) -> u64) {
        let Some(active) = &mut self.active else { return };
        for _ in 0..flows.min(active.watched.len()) {
            let Some(mailbox) = active.watched.pop_front() else { break };
            let Some(flow) = self.flows.get_mut(&mailbox) else { continue };
            let is_idle = flow.is_read() && !flow.is_asked && !flow.reported.reader.is_late();
            flow.is_watched = !is_idle && check_reader(active, mailbox, flow, reads(mailbox));
            if flow.is_watched {
                active.watched.push_back(mailbox);
            }
        }
    }

    /// Tells a sender that waits for memory whether other transfers will free it. It belongs to each periodic check.
    pub(crate) fn reassure(&mut self, pool: &CreditPool) {
        if let Some(active) = &mut self.active {
            active.account.reassure(pool);
        }
    }

    /// Ends the session. Its flows stay until their messages are read or dropped.
    pub(crate) fn end(&mut self, pool: &mut CreditPool) {
        let Some(active) = &mut self.active else { return };
        self.flows.retain(|_, flow| {
            active.account.free(flow.drop_early(&mut self.totals));
            !flow.is_read()
        });
        self.flows.shrink_to_fit();
        active.watched = VecDeque::new();
        active.account.end(pool);
    }
}

/// Reports a change of the reader. Returns whether the flow needs another check.
fn check_reader<T>(active: &mut Active, mailbox: u64, flow: &mut ReceiveFlow<T>, reads: u64) -> bool {
    let lacks_memory = flow.lacks_memory();
    let has_read = std::mem::replace(&mut flow.mailbox_reads, reads) != reads;
    let is_behind = std::mem::replace(&mut flow.checked, flow.next_number) > flow.read;
    flow.quiet_checks = if has_read { 0 } else { flow.quiet_checks + 1 };
    let is_quiet = flow.quiet_checks >= QUIET_CHECKS;
    let before = flow.reported.reader;
    let reader = match (has_read, is_behind) {
        (true, true) => ReaderState::Behind,
        (true, false) => ReaderState::Reading,
        (false, true) => ReaderState::Stopped,
        (false, false) if lacks_memory && is_quiet && before != ReaderState::Waiting => ReaderState::Stopped,
        (false, false) => before,
    };
    if reader == ReaderState::Stopped {
        // The path was not the limit.
        flow.blocked_at = None;
    }
    let is_asked = flow.is_asked;
    let is_wanted = is_asked || reader.is_late() || before.is_late();
    if is_wanted && (reader != before || flow.has_unreported_reads()) {
        active.report(mailbox, flow, reader);
    }
    // A slow reader would otherwise keep the credit for which its sender waits.
    if !has_read || is_asked {
        active.request_notice(mailbox, flow);
    }
    !is_quiet || reader != ReaderState::Stopped && !flow.is_read()
}
