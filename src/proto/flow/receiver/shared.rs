//! The receiving side for shared credit, and its reports about the readers of mailboxes.
//!
//! A flow is *watched* after a broadcast or a request of its sender: it is checked periodically, until it is read or
//! nothing changes any more. The mailbox itself then reports its next read, so unread mailboxes cost no time.

use std::collections::VecDeque;

use super::account::Account;
use crate::proto::flow::inbound::{BodyCredit, Inbound, InboundLimits, ReceiveFlow, ReceivedMessages};
use crate::proto::flow::pool::CreditPool;
use crate::proto::flow::{MESSAGE_OVERHEAD, Violation};
use crate::wire::credit::{CreditDemand, CreditGrant, MailboxLimits, ReadReport, ReaderState};

/// Number of checks without a change after which a flow is no longer watched. The first one asks the mailbox for a
/// notice, and the second one sees a read that came just before that.
const QUIET_CHECKS: u8 = 2;

/// Number of batches for which an empty flow keeps its memory.
const KEPT_BATCHES: usize = 8;

type Flow<T> = ReceiveFlow<(T, BatchCredit), Progress>;

/// Receiving side of all flows of a session.
#[derive(Debug)]
pub(crate) struct SharedReceiver<T> {
    /// Id of the session in the pool.
    session: u64,
    pub(super) limits: InboundLimits,
    capacity: MailboxLimits,
    pub(super) inbound: Inbound<(T, BatchCredit), Progress>,
    /// Created on its first use, because most sessions of a large cluster are idle.
    active: Option<Box<SharedState>>,
}

/// Credit of messages that arrived together. They keep their memory until the last one is read.
#[derive(Debug)]
pub(super) struct BatchCredit {
    /// Number of the next message.
    end: u64,
    own: u64,
    body: Option<BodyCredit>,
}

impl BatchCredit {
    fn new(number: u64, messages: u64, cost: u64, body: Option<BodyCredit>) -> Self {
        Self { end: number + messages, own: if body.is_some() { messages * MESSAGE_OVERHEAD } else { cost }, body }
    }

    fn freed(self) -> u64 {
        self.own + self.body.map_or(0, BodyCredit::freed)
    }
}

/// The part of a flow that only shared credit uses.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// Delivered batches that are not read completely.
    unread: VecDeque<BatchCredit>,
    /// Number of read messages.
    read: u64,
    reported: ReadReport,
    /// Size of the window that the blocked sender has asked for, in bytes.
    needed_window: u64,
    /// Whether the sender waits for a report.
    is_asked: bool,
    is_watched: bool,
    /// At the last check: the number of delivered messages, and of messages that the mailbox had read from all senders.
    checked: u64,
    mailbox_reads: u64,
    quiet_checks: u8,
}

/// Request that a mailbox calls [`SharedReceiver::on_reader`] when it next reads or waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NoticeRequest {
    pub(crate) mailbox: u64,
    /// Whether a waiting reader must be woken. A registered waker alone may belong to a cancelled receive.
    pub(crate) wakes_reader: bool,
}

/// Actions for the caller.
#[derive(Debug, Default)]
pub(crate) struct SharedOutputs {
    pub(crate) grants: [Option<CreditGrant>; 3],
    pub(crate) reports: Vec<(u64, ReadReport)>,
    pub(crate) notices: Vec<NoticeRequest>,
}

#[derive(Debug)]
struct SharedState {
    account: Account,
    /// Mailboxes in the order of their next checks.
    watched: VecDeque<u64>,
    outputs: SharedOutputs,
}

impl SharedState {
    #[cold]
    fn new(session: u64, limits: InboundLimits, capacity: MailboxLimits) -> Box<Self> {
        let account = Account::new(session, limits, capacity);
        Box::new(Self { account, watched: VecDeque::new(), outputs: SharedOutputs::default() })
    }

    /// Charges a batch.
    fn receive(&mut self, mailbox: u64, progress: &mut Progress, batch: &BatchCredit) -> Result<(), Violation> {
        // A request may overtake messages.
        if batch.body.is_some() || progress.is_asked {
            self.watch(mailbox, progress);
        }
        self.account.charge(batch.own)
    }

    /// Frees the credit of a flow whose mailbox has closed.
    fn close<T>(&mut self, flow: &mut Flow<T>) {
        self.drop_reordered(flow);
        self.account.free(flow.state.unread.drain(..).map(BatchCredit::freed).sum());
    }

    fn drop_reordered<T>(&mut self, flow: &mut Flow<T>) {
        self.account.free(flow.take_reordered().map(|(_, credit)| credit.freed()).sum());
    }

    fn watch(&mut self, mailbox: u64, progress: &mut Progress) {
        progress.quiet_checks = 0;
        if !std::mem::replace(&mut progress.is_watched, true) {
            self.watched.push_back(mailbox);
        }
    }

    fn report<T>(&mut self, mailbox: u64, flow: &mut Flow<T>, reader: ReaderState) {
        let progress = &mut flow.state;
        let seq = progress.reported.seq + 1;
        progress.reported =
            ReadReport { seq, messages: progress.read, cost: flow.consumed, window: flow.window, share: 0, reader };
        progress.is_asked = false;
        self.outputs.reports.push((mailbox, progress.reported));
    }

    fn request_notice<T>(&mut self, mailbox: u64, flow: &Flow<T>) {
        let wakes_reader = flow.lacks_memory() && flow.state.reported.reader != ReaderState::Waiting;
        self.outputs.notices.push(NoticeRequest { mailbox, wakes_reader });
    }
}

impl<T> Flow<T> {
    fn is_read(&self) -> bool {
        self.state.read == self.next_number
    }

    fn has_unreported_reads(&self) -> bool {
        self.state.read > self.state.reported.messages
    }

    /// Returns whether the sender waits, although all of its messages are read.
    fn lacks_memory(&self) -> bool {
        self.state.is_asked && self.consumed == self.sent && self.is_read()
    }

    fn state_after_read(&self) -> ReaderState {
        if self.state.reported.reader.is_late() && !self.is_read() { ReaderState::Behind } else { ReaderState::Reading }
    }

    /// Sets the window to twice the size at which the sender was blocked, if the mailbox catches up with those messages.
    fn widen(&mut self, max: u64) {
        let Some(read_at) = self.blocked_at.filter(|read_at| self.consumed >= *read_at) else { return };
        if self.received - self.consumed <= self.state.needed_window / 4 {
            self.window = self.window.max(max.min(2 * self.state.needed_window));
            self.blocked_at = None;
        } else if self.consumed >= read_at + self.state.needed_window {
            self.blocked_at = None;
        }
    }
}

impl<T> SharedReceiver<T> {
    pub(crate) fn new(session: u64, limits: InboundLimits, capacity: MailboxLimits) -> Self {
        let limits = InboundLimits { max_flows: capacity.flows as usize, ..limits };
        Self { session, limits, capacity, inbound: Inbound::new(), active: None }
    }

    fn account(&mut self) -> &mut Account {
        &mut self.active.get_or_insert_with(|| SharedState::new(self.session, self.limits, self.capacity)).account
    }

    pub(crate) fn receive(&mut self, batch: ReceivedMessages<T>, ready: &mut Vec<T>) -> Result<(), Violation> {
        let ReceivedMessages { mailbox, number, messages, cost, body, item } = batch;
        let shared = self.active.get_or_insert_with(|| SharedState::new(self.session, self.limits, self.capacity));
        let (flow, totals) = self.inbound.open(mailbox, &self.limits, Progress::default)?;
        flow.check_new(number, messages)?;
        let credit = BatchCredit::new(number, messages, cost, body);
        shared.receive(mailbox, &mut flow.state, &credit)?;
        flow.insert(number, messages, cost, (item, credit), totals, |progress, (item, credit)| {
            ready.push(item);
            progress.unread.push_back(credit);
        });
        Ok(())
    }

    pub(super) fn unread_bytes(&self) -> u64 {
        // Only the account counts the body of a broadcast once.
        self.active.as_ref().map_or(0, |shared| shared.account.in_use().min(self.inbound.unread_bytes()))
    }

    /// Returns the number of flows that need [`check_readers`](Self::check_readers).
    pub(super) fn watched(&self) -> usize {
        self.active.as_ref().map_or(0, |shared| shared.watched.len().max(shared.account.is_starved().into()))
    }

    /// Removes the flow of a closed mailbox. Returns whether the peer must be notified.
    pub(crate) fn close(&mut self, mailbox: u64) -> bool {
        let Some((shared, mut flow)) = self.active.as_mut().zip(self.inbound.remove(mailbox)) else { return false };
        shared.close(&mut flow);
        self.inbound.reject(mailbox)
    }

    /// Returns whether a delivery concerns the pool, so that [`settle`](Self::settle) must follow.
    pub(crate) fn is_unsettled(&self) -> bool {
        self.active.as_ref().is_some_and(|shared| shared.account.is_unsettled())
    }

    /// Applies the changes since the last call to the pool.
    pub(crate) fn settle(&mut self, pool: &mut CreditPool) -> SharedOutputs {
        let Some(shared) = &mut self.active else { return SharedOutputs::default() };
        let mut outputs = std::mem::take(&mut shared.outputs);
        outputs.grants = shared.account.settle(pool);
        for (_, report) in &mut outputs.reports {
            report.share = shared.account.share(pool);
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

    pub(crate) fn on_shared_credit_returned(&mut self, total: u64) -> Result<(), Violation> {
        self.account().on_returned(total)
    }

    /// Records that a mailbox has read messages of this cost.
    pub(crate) fn read(&mut self, mailbox: u64, messages: u64, cost: u64) {
        let Some(shared) = &mut self.active else { return };
        let Some(flow) = self.inbound.flows.get_mut(&mailbox) else { return };
        flow.consumed += cost;
        let progress = &mut flow.state;
        progress.read += messages;
        let batches = progress.unread.iter().take_while(|batch| batch.end <= progress.read).count();
        shared.account.free(progress.unread.drain(..batches).map(BatchCredit::freed).sum());
        if progress.unread.is_empty() {
            progress.unread.shrink_to(KEPT_BATCHES);
        }
        flow.widen(self.limits.max_window);
        flow.shrink(&self.limits);

        let Progress { read, reported, is_asked, .. } = flow.state;
        let capacity = shared.account.capacity;
        let unreported = flow.consumed - reported.cost;
        let needs_space = read - reported.messages >= capacity.messages / 4 || unreported >= capacity.bytes / 8;
        let is_due = unreported >= flow.step() && (needs_space || shared.account.is_scarce());
        let reader = flow.state_after_read();
        if is_asked || is_due || reported.reader.is_late() && reader != reported.reader {
            shared.report(mailbox, flow, reader);
        }
    }

    /// Handles the request of a sender that has sent `sent` bytes, and needs a window up to `limit`.
    pub(crate) fn on_blocked(&mut self, mailbox: u64, sent: u64, limit: u64) -> Result<(), Violation> {
        let shared = self.active.get_or_insert_with(|| SharedState::new(self.session, self.limits, self.capacity));
        let (flow, _) = self.inbound.open(mailbox, &self.limits, Progress::default)?;
        let window = limit.checked_sub(sent).ok_or(Violation::TooLarge)?;
        flow.sent = flow.sent.max(sent);
        flow.state.is_asked = true;
        if window > flow.window && flow.blocked_at.is_none() && !flow.state.reported.reader.is_late() {
            flow.blocked_at = Some(sent);
            flow.state.needed_window = window;
            flow.widen(self.limits.max_window);
        }
        shared.watch(mailbox, &mut flow.state);
        if flow.has_unreported_reads() {
            shared.report(mailbox, flow, flow.state_after_read());
        } else if flow.lacks_memory() {
            shared.request_notice(mailbox, flow);
        }
        Ok(())
    }

    /// Handles the notice that a mailbox has read a message of any sender, or waits for one.
    pub(crate) fn on_reader(&mut self, mailbox: u64, is_waiting: bool) {
        let Some((shared, flow)) = self.active.as_mut().zip(self.inbound.flows.get_mut(&mailbox)) else { return };
        let before = flow.state.reported.reader;
        let reader = if is_waiting && flow.lacks_memory() { ReaderState::Waiting } else { flow.state_after_read() };
        if before == ReaderState::Stopped || flow.state.is_asked && reader != before {
            shared.report(mailbox, flow, reader);
        }
        shared.watch(mailbox, &mut flow.state);
    }

    /// Checks the next watched flows. `reads` returns the number of messages that a mailbox has read from all senders.
    pub(crate) fn check_readers(&mut self, flows: usize, reads: impl Fn(u64) -> u64) {
        let Some(shared) = &mut self.active else { return };
        for _ in 0..flows.min(shared.watched.len()) {
            let Some(mailbox) = shared.watched.pop_front() else { break };
            let Some(flow) = self.inbound.flows.get_mut(&mailbox) else { continue };
            let is_idle = flow.is_read() && !flow.state.is_asked && !flow.state.reported.reader.is_late();
            flow.state.is_watched = !is_idle && check_reader(shared, mailbox, flow, reads(mailbox));
            if flow.state.is_watched {
                shared.watched.push_back(mailbox);
            }
        }
    }

    /// Tells a sender that waits for memory whether other transfers will free it. It belongs to each periodic check.
    pub(crate) fn reassure(&mut self, pool: &CreditPool) {
        if let Some(shared) = &mut self.active {
            shared.account.reassure(pool);
        }
    }

    /// Ends the session. Its flows stay until their messages are read or dropped.
    pub(crate) fn end(&mut self, pool: &mut CreditPool) {
        let Some(shared) = &mut self.active else { return };
        self.inbound.flows.retain(|_, flow| {
            shared.drop_reordered(flow);
            !flow.is_read()
        });
        self.inbound.flows.shrink_to_fit();
        shared.watched = VecDeque::new();
        shared.account.end(pool);
    }
}

/// Reports a change of the reader. Returns whether the flow needs another check.
fn check_reader<T>(shared: &mut SharedState, mailbox: u64, flow: &mut Flow<T>, reads: u64) -> bool {
    let lacks_memory = flow.lacks_memory();
    let progress = &mut flow.state;
    let has_read = std::mem::replace(&mut progress.mailbox_reads, reads) != reads;
    let is_behind = std::mem::replace(&mut progress.checked, flow.next_number) > progress.read;
    progress.quiet_checks = if has_read { 0 } else { progress.quiet_checks + 1 };
    let is_quiet = progress.quiet_checks >= QUIET_CHECKS;
    let before = progress.reported.reader;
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
    let is_asked = progress.is_asked;
    let is_wanted = is_asked || reader.is_late() || before.is_late();
    if is_wanted && (reader != before || flow.has_unreported_reads()) {
        shared.report(mailbox, flow, reader);
    }
    // A slow reader would otherwise keep the credit for which its sender waits.
    if !has_read || is_asked {
        shared.request_notice(mailbox, flow);
    }
    !is_quiet || reader != ReaderState::Stopped && !flow.is_read()
}
