//! Operations of the receiving side for shared credit, and its reports about the readers of mailboxes.
//!
//! A flow is *watched* after a broadcast or a request of its sender: it is checked periodically, until it is read or
//! nothing changes any more. The mailbox itself then reports its next read, so unread mailboxes cost no time.

use std::collections::VecDeque;
use std::sync::Arc;

use super::account::Account;
use super::{CreditPool, FlowReceiver, ReceiveFlow, SHRINK_DIVISOR};
use crate::proto::flow::{CreditLimit, MESSAGE_OVERHEAD, Violation};
use crate::wire::credit::{CreditDemand, CreditGrant, MailboxLimits, ReadReport, ReaderState};

/// Number of checks without a change after which a flow is no longer watched. The first one asks the mailbox for a
/// notice, and the second one sees a read that came just before that.
const QUIET_CHECKS: u8 = 2;

/// Number of batches for which an empty flow keeps its memory.
const KEPT_BATCHES: usize = 8;

/// Size of the bodies of a broadcast frame, in bytes. The last recipient frees their credit.
#[derive(Clone, Debug)]
pub(crate) struct BodyCredit(Arc<u64>);

impl BodyCredit {
    fn freed(self) -> u64 {
        Arc::into_inner(self.0).unwrap_or(0)
    }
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
    pub(super) fn new(number: u64, messages: u64, cost: u64, body: Option<BodyCredit>) -> Self {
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
    pub(super) unread: VecDeque<BatchCredit>,
    /// Number of read messages.
    read: u64,
    reported: ReadReport,
    /// Whether the sender waits for a report.
    is_asked: bool,
    is_watched: bool,
    /// At the last check: the number of delivered messages, and of messages that the mailbox had read from all senders.
    checked: u64,
    mailbox_reads: u64,
    quiet_checks: u8,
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
pub(crate) struct SharedOutputs {
    pub(crate) grants: [Option<CreditGrant>; 3],
    pub(crate) reports: Vec<(u64, ReadReport)>,
    pub(crate) notices: Vec<NoticeRequest>,
}

#[derive(Debug)]
pub(super) struct SharedState {
    pub(super) account: Account,
    /// Mailboxes in the order of their next checks.
    pub(super) watched: VecDeque<u64>,
    outputs: SharedOutputs,
}

impl SharedState {
    /// Charges a batch.
    pub(super) fn receive(
        &mut self,
        mailbox: u64,
        progress: &mut Progress,
        batch: &BatchCredit,
    ) -> Result<(), Violation> {
        // A request may overtake messages.
        if batch.body.is_some() || progress.is_asked {
            self.watch(mailbox, progress);
        }
        self.account.charge(batch.own)
    }

    /// Frees the credit of a flow whose mailbox has closed.
    pub(super) fn close<T>(&mut self, flow: &mut ReceiveFlow<T>) {
        self.drop_reordered(flow);
        self.account.free(flow.progress.unread.drain(..).map(BatchCredit::freed).sum());
    }

    fn drop_reordered<T>(&mut self, flow: &mut ReceiveFlow<T>) {
        self.account.free(std::mem::take(&mut flow.reordered).into_values().map(|early| early.credit.freed()).sum());
    }

    fn watch(&mut self, mailbox: u64, progress: &mut Progress) {
        progress.quiet_checks = 0;
        if !std::mem::replace(&mut progress.is_watched, true) {
            self.watched.push_back(mailbox);
        }
    }

    fn report<T>(&mut self, mailbox: u64, flow: &mut ReceiveFlow<T>, reader: ReaderState) {
        let progress = &mut flow.progress;
        let seq = progress.reported.seq + 1;
        progress.reported =
            ReadReport { seq, messages: progress.read, cost: flow.consumed, window: flow.window, share: 0, reader };
        progress.is_asked = false;
        self.outputs.reports.push((mailbox, progress.reported));
    }

    fn request_notice<T>(&mut self, mailbox: u64, flow: &ReceiveFlow<T>) {
        let wakes_reader = flow.lacks_memory() && flow.progress.reported.reader != ReaderState::Waiting;
        self.outputs.notices.push(NoticeRequest { mailbox, wakes_reader });
    }
}

impl<T> ReceiveFlow<T> {
    fn is_read(&self) -> bool {
        self.progress.read == self.next_number
    }

    fn has_unreported_reads(&self) -> bool {
        self.progress.read > self.progress.reported.messages
    }

    /// Returns whether the sender waits, although all of its messages are read.
    fn lacks_memory(&self) -> bool {
        self.progress.is_asked && self.consumed == self.sent && self.is_read()
    }

    fn state_after_read(&self) -> ReaderState {
        if self.progress.reported.reader.is_late() && !self.is_read() {
            ReaderState::Behind
        } else {
            ReaderState::Reading
        }
    }

    /// Sets the window to twice the size at which the sender was blocked, if the mailbox catches up with those messages.
    fn widen(&mut self, max: u64) {
        let Some(read_at) = self.blocked_at.filter(|read_at| self.consumed >= *read_at) else { return };
        if self.received - self.consumed <= self.blocked_cost / 4 {
            self.window = self.window.max(max.min(2 * self.blocked_cost));
            self.blocked_at = None;
        } else if self.consumed >= read_at + self.blocked_cost {
            self.blocked_at = None;
        }
    }
}

impl<T> FlowReceiver<T> {
    /// Switches to shared credit, before the first message.
    pub(crate) fn share_credit(&mut self, capacity: MailboxLimits) {
        self.limits.max_flows = capacity.flows as usize;
        self.capacity = Some(capacity);
    }

    /// Returns the account of a session with shared credit, and creates it if necessary.
    pub(super) fn open_account(&mut self) -> Option<&mut Account> {
        let capacity = self.capacity?;
        let shared = self.shared.get_or_insert_with(|| {
            let account = Account::new(self.session, self.limits, capacity);
            Box::new(SharedState { account, watched: VecDeque::new(), outputs: SharedOutputs::default() })
        });
        Some(&mut shared.account)
    }

    pub(crate) fn shares_credit(&self) -> bool {
        self.capacity.is_some()
    }

    /// Returns whether a delivery concerns the pool, so that [`settle`](Self::settle) must follow.
    pub(crate) fn is_unsettled(&self) -> bool {
        self.shared.as_ref().is_some_and(|shared| shared.account.is_unsettled())
    }

    /// Applies the changes since the last call to the pool.
    pub(crate) fn settle(&mut self, pool: &mut CreditPool) -> SharedOutputs {
        let Some(shared) = &mut self.shared else { return SharedOutputs::default() };
        let mut outputs = std::mem::take(&mut shared.outputs);
        outputs.grants = shared.account.settle(pool);
        for (_, report) in &mut outputs.reports {
            report.share = shared.account.share(pool);
        }
        outputs
    }

    /// Charges the bodies of a broadcast frame. [`end_broadcast`](Self::end_broadcast) must follow its recipients.
    pub(crate) fn start_broadcast(&mut self, size: u64) -> Result<Option<BodyCredit>, Violation> {
        let Some(account) = self.open_account() else { return Ok(None) };
        account.charge(size)?;
        Ok(Some(BodyCredit(Arc::new(size))))
    }

    pub(crate) fn end_broadcast(&mut self, body: Option<BodyCredit>) {
        if let Some((shared, body)) = self.shared.as_mut().zip(body) {
            shared.account.free(body.freed());
        }
    }

    /// Frees the credit of messages to a closed mailbox.
    pub(crate) fn discard(&mut self, messages: u64, cost: u64, body: Option<BodyCredit>) -> Result<(), Violation> {
        let Some(account) = self.open_account() else { return Ok(()) };
        let batch = BatchCredit::new(0, messages, cost, body);
        account.charge(batch.own)?;
        account.free(batch.freed());
        Ok(())
    }

    pub(crate) fn on_demand(&mut self, demand: CreditDemand) -> Result<(), Violation> {
        self.open_account().map_or(Ok(()), |account| account.on_demand(demand))
    }

    pub(crate) fn on_shared_credit_returned(&mut self, total: u64) -> Result<(), Violation> {
        self.open_account().map_or(Ok(()), |account| account.on_returned(total))
    }

    /// Records that a mailbox has read messages of this cost. Without shared credit, new limits are appended to `grants`.
    pub(crate) fn read(
        &mut self,
        mailbox: u64,
        messages: u64,
        cost: u64,
        pool: &mut CreditPool,
        grants: &mut Vec<CreditLimit>,
    ) {
        let Some(shared) = &mut self.shared else { return self.consumed(mailbox, cost, pool, grants) };
        let Some(flow) = self.flows.get_mut(&mailbox) else { return };
        flow.consumed += cost;
        let progress = &mut flow.progress;
        progress.read += messages;
        let batches = progress.unread.iter().take_while(|batch| batch.end <= progress.read).count();
        shared.account.free(progress.unread.drain(..batches).map(BatchCredit::freed).sum());
        if progress.unread.is_empty() {
            progress.unread.shrink_to(KEPT_BATCHES);
        }
        flow.widen(self.limits.max_window);
        flow.shrink(self.limits.window.max(self.limits.max_window / SHRINK_DIVISOR));

        let Progress { read, reported, is_asked, .. } = flow.progress;
        let capacity = shared.account.capacity;
        let unreported = flow.consumed - reported.cost;
        let needs_space = read - reported.messages >= capacity.messages / 4 || unreported >= capacity.bytes / 8;
        let is_due = unreported >= flow.step() && (needs_space || shared.account.is_scarce());
        let reader = flow.state_after_read();
        if is_asked || is_due || reported.reader.is_late() && reader != reported.reader {
            shared.report(mailbox, flow, reader);
        }
    }

    /// Handles the request of a sender that has sent `sent` bytes, and needs a window of this size.
    pub(super) fn on_report_requested(&mut self, mailbox: u64, sent: u64, window: u64) {
        let Some((shared, flow)) = self.shared.as_mut().zip(self.flows.get_mut(&mailbox)) else { return };
        flow.sent = flow.sent.max(sent);
        flow.progress.is_asked = true;
        if window > flow.window && flow.blocked_at.is_none() && !flow.progress.reported.reader.is_late() {
            flow.blocked_at = Some(sent);
            flow.blocked_cost = window;
            flow.widen(self.limits.max_window);
        }
        shared.watch(mailbox, &mut flow.progress);
        if flow.has_unreported_reads() {
            shared.report(mailbox, flow, flow.state_after_read());
        } else if flow.lacks_memory() {
            shared.request_notice(mailbox, flow);
        }
    }

    /// Handles the notice that a mailbox has read a message of any sender, or waits for one.
    pub(crate) fn on_reader(&mut self, mailbox: u64, is_waiting: bool) {
        let Some((shared, flow)) = self.shared.as_mut().zip(self.flows.get_mut(&mailbox)) else { return };
        let before = flow.progress.reported.reader;
        let reader = if is_waiting && flow.lacks_memory() { ReaderState::Waiting } else { flow.state_after_read() };
        if before == ReaderState::Stopped || flow.progress.is_asked && reader != before {
            shared.report(mailbox, flow, reader);
        }
        shared.watch(mailbox, &mut flow.progress);
    }

    /// Checks the next watched flows. `reads` returns the number of messages that a mailbox has read from all senders.
    pub(crate) fn check_readers(&mut self, flows: usize, reads: impl Fn(u64) -> u64) {
        let Some(shared) = &mut self.shared else { return };
        for _ in 0..flows.min(shared.watched.len()) {
            let Some(mailbox) = shared.watched.pop_front() else { break };
            let Some(flow) = self.flows.get_mut(&mailbox) else { continue };
            let is_idle = flow.is_read() && !flow.progress.is_asked && !flow.progress.reported.reader.is_late();
            flow.progress.is_watched = !is_idle && check_reader(shared, mailbox, flow, reads(mailbox));
            if flow.progress.is_watched {
                shared.watched.push_back(mailbox);
            }
        }
    }

    /// Tells a sender that waits for memory whether other transfers will free it. It belongs to each periodic check.
    pub(crate) fn reassure(&mut self, pool: &CreditPool) {
        if let Some(shared) = &mut self.shared {
            shared.account.reassure(pool);
        }
    }

    /// Ends a session with shared credit. Its flows stay until their messages are read or dropped.
    pub(super) fn end_shared(&mut self, pool: &mut CreditPool) {
        let Some(shared) = &mut self.shared else { return };
        self.flows.retain(|_, flow| {
            shared.drop_reordered(flow);
            !flow.is_read()
        });
        self.flows.shrink_to_fit();
        shared.watched = VecDeque::new();
        shared.account.end(pool);
    }
}

/// Reports a change of the reader. Returns whether the flow needs another check.
fn check_reader<T>(shared: &mut SharedState, mailbox: u64, flow: &mut ReceiveFlow<T>, reads: u64) -> bool {
    let lacks_memory = flow.lacks_memory();
    let progress = &mut flow.progress;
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
    let is_wanted = progress.is_asked || reader.is_late() || before.is_late();
    if is_wanted && (reader != before || flow.has_unreported_reads()) {
        shared.report(mailbox, flow, reader);
    }
    if !has_read || lacks_memory {
        shared.request_notice(mailbox, flow);
    }
    !is_quiet || reader != ReaderState::Stopped && !flow.is_read()
}
