//! Receiving side of flows: delivers messages in order, and grants credit out of its budgets.

mod account;
mod backlog;
mod pool;
mod shared;

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

pub(crate) use self::pool::CreditPool;
use self::pool::{CreditBudget, Reclaim, SHARE_DIVISOR};
use self::shared::{BatchCredit, Progress, SharedState};
pub(crate) use self::shared::{BodyCredit, NoticeRequest, SharedOutputs};
use super::{CreditLimit, CreditScarcity, Fullness, MESSAGE_OVERHEAD, RecentSet, Violation};
use crate::id::BySerial;
use crate::wire::credit::MailboxLimits;

/// Number of closed mailboxes for which this side remembers that it notified the peer. It must be lower than the number
/// that the peer remembers. Otherwise the peer could forget a closed mailbox, send to it again and receive no response.
const MAX_REJECTED_MAILBOXES: usize = 1024;

/// The limit of a flow rises by half of its window at a time, so that many small messages need few `MAX_DATA` frames.
/// Above this step in bytes, it rises by an eighth, so that most of the window can be in flight.
const LARGE_STEP: u64 = 256 * 1024;

/// Cost from which a message usually has a QUIC stream of its own, in bytes.
const LARGE_COST: u64 = 64 * 1024;

/// A window shrinks to the maximum window divided by this number. Below it, a busy reader would lose throughput.
const SHRINK_DIVISOR: u64 = 8;

/// Limits of the receiving side of a session.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InboundLimits {
    /// Initial window of a flow, in bytes. It is always available without a request.
    pub(crate) window: u64,
    /// Maximum window of a flow, in bytes.
    pub(crate) max_window: u64,
    /// Maximum number of flows.
    pub(crate) max_flows: usize,
    /// Maximum size of a message body, in bytes.
    pub(crate) max_message: u64,
    /// Credit for all windows together beyond their initial size, in bytes.
    pub(crate) max_windows: u64,
    /// Credit for messages that are larger than their window, in bytes. One such message may exceed it.
    pub(crate) max_large: u64,
}

/// Receiving side of all flows of a session.
#[derive(Debug)]
pub(crate) struct FlowReceiver<T> {
    /// Id of the session in the pool.
    session: u64,
    limits: InboundLimits,
    flows: BySerial<ReceiveFlow<T>>,
    windows: CreditBudget,
    large_message_credit: CreditBudget,
    /// Flows that wait for large-message credit, in the order of their requests.
    blocked_flows: VecDeque<u64>,
    last_reported: CreditScarcity,
    /// Whether a flow got less than its window since the peer was last asked to return idle credit.
    has_scarce_windows: bool,
    rejected: RecentSet,
    delivered: u64,
    /// Cost of the reordered messages of all flows, in bytes.
    reordered: u64,
    /// Mailboxes whose senders have asked for credit, until they have caught up or were reported as full.
    watched: BTreeSet<u64>,
    fullness_reports: Vec<(u64, Fullness)>,
    /// `None` if each flow has its own credit.
    capacity: Option<MailboxLimits>,
    /// State of shared credit, from its first use.
    shared: Option<Box<SharedState>>,
}

/// Messages that arrived before an earlier one.
#[derive(Debug)]
struct EarlyBatch<T> {
    messages: u64,
    cost: u64,
    credit: BatchCredit,
    item: T,
}

#[derive(Debug)]
struct ReceiveFlow<T> {
    next_number: u64,
    /// By their first numbers. They are boxed, because a map allocates space for eleven values.
    reordered: BTreeMap<u64, Box<EarlyBatch<T>>>,
    received: u64,
    consumed: u64,
    limit: u64,
    requested_limit: u64,
    /// Highest sequence number of a request or return of credit.
    seq: u64,
    /// Bytes that the sender had sent when it was last blocked.
    sent: u64,
    /// Value of `sent` in a request for credit, until it is known whether the window was too small.
    blocked_at: Option<u64>,
    /// Cost of the message of the last request, but at most that of all earlier messages: a single large message needs
    /// no window. With shared credit, the window that the request needed.
    blocked_cost: u64,
    /// Limit before the window last grew. A sender that was blocked up to here did not know the current window.
    grown_at: u64,
    /// Value of `consumed` when the mailbox last kept up with the sender, or when the window last shrank.
    kept_up_at: u64,
    /// Value of `consumed` from which a lack of credit in the pool causes the next request for idle credit.
    next_reclaim: u64,
    /// Current size of the window, which is granted while the budgets suffice.
    window: u64,
    /// Credit from the budgets beyond the initial window: for the window, and for a message that is larger than it.
    window_credit: u64,
    large_message_credit: u64,
    /// Value of `received` at the last check of the mailbox, and whether its reader waited for a message then.
    checked_at: u64,
    is_awaited: bool,
    fullness: Fullness,
    progress: Progress,
}

impl<T> ReceiveFlow<T> {
    fn new(window: u64) -> Self {
        let reordered = BTreeMap::new();
        Self {
            next_number: 0,
            reordered,
            received: 0,
            consumed: 0,
            limit: window,
            requested_limit: 0,
            seq: 0,
            sent: 0,
            blocked_at: None,
            blocked_cost: 0,
            grown_at: 0,
            kept_up_at: 0,
            next_reclaim: 0,
            window,
            window_credit: 0,
            large_message_credit: 0,
            checked_at: 0,
            is_awaited: false,
            fullness: Fullness::default(),
            progress: Progress::default(),
        }
    }

    /// Doubles the window if the sender had used it up, all of that has been read, and the mailbox catches up soon. The
    /// window is then too small for the path. A request may overtake messages, so this is decided only when they have
    /// been read.
    fn grow(&mut self, max: u64) {
        let Some(read_at) = self.blocked_at.map(|sent| sent.max(self.window)) else { return };
        if self.consumed >= read_at && self.keeps_up() {
            // Large messages share the path and arrive together, so each step takes two round trips.
            let is_large = self.blocked_cost >= LARGE_COST;
            let window = if is_large { (4 * self.window).max(2 * self.blocked_cost) } else { 2 * self.window };
            self.window = window.min(max.max(self.window));
            self.blocked_at = None;
            self.grown_at = self.limit;
        } else if self.consumed >= read_at + self.window {
            self.blocked_at = None;
        }
    }

    /// Returns the number of read bytes after which the sender gets more of its window.
    fn step(&self) -> u64 {
        (self.window / 8).max(LARGE_STEP).min(self.window / 2)
    }

    fn keeps_up(&self) -> bool {
        self.received - self.consumed <= self.window / 4
    }

    /// Halves the window if more than a quarter of it has stayed unread while two windows were read. The mailbox then limits
    /// the rate, and not the path.
    fn shrink(&mut self, min: u64) {
        if self.keeps_up() {
            self.kept_up_at = self.consumed;
        } else if self.consumed - self.kept_up_at >= 2 * self.window {
            self.window = (self.window / 2).max(min.min(self.window));
            self.kept_up_at = self.consumed;
        }
    }
}

/// Messages with consecutive numbers that arrived together.
#[derive(Clone, Debug)]
pub(crate) struct ReceivedMessages<T> {
    pub(crate) mailbox: u64,
    /// Number of the first message.
    pub(crate) number: u64,
    pub(crate) messages: u64,
    /// Cost of all messages in bytes: their bodies, and [`MESSAGE_OVERHEAD`] for each.
    pub(crate) cost: u64,
    /// Present for a broadcast with shared credit.
    pub(crate) body: Option<BodyCredit>,
    pub(crate) item: T,
}

/// Limits of an ended session, which accepts nothing.
const ENDED_LIMITS: InboundLimits =
    InboundLimits { window: 0, max_window: 0, max_flows: 0, max_message: 0, max_windows: 0, max_large: 0 };

impl<T> FlowReceiver<T> {
    pub(crate) fn new(session: u64, limits: InboundLimits) -> Self {
        Self {
            session,
            limits,
            flows: BySerial::default(),
            windows: CreditBudget::new(limits.max_windows),
            large_message_credit: CreditBudget::new(limits.max_large),
            blocked_flows: VecDeque::new(),
            last_reported: CreditScarcity::default(),
            has_scarce_windows: false,
            rejected: RecentSet::new(MAX_REJECTED_MAILBOXES),
            delivered: 0,
            reordered: 0,
            watched: BTreeSet::new(),
            fullness_reports: Vec::new(),
            capacity: None,
            shared: None,
        }
    }

    /// Accepts messages to an open mailbox. Appends all messages that can now be delivered to `ready`, in order.
    ///
    /// # Errors
    /// A [`Violation`] ends the session.
    pub(crate) fn receive(&mut self, batch: ReceivedMessages<T>, ready: &mut Vec<T>) -> Result<(), Violation> {
        let ReceivedMessages { mailbox, number, messages, cost, body, item } = batch;
        self.open_account();
        let is_full = self.flows.len() >= self.limits.max_flows;
        let flow = match self.flows.entry(mailbox) {
            Entry::Occupied(flow) => flow.into_mut(),
            Entry::Vacant(_) if is_full => return Err(Violation::TooManyFlows),
            Entry::Vacant(entry) => entry.insert(ReceiveFlow::new(self.limits.window)),
        };
        let received = flow.received + cost;
        if received > flow.limit && self.shared.is_none() {
            return Err(Violation::CreditExceeded);
        }
        let end = number + messages;
        let before = flow.reordered.range(..end).next_back();
        if number < flow.next_number || before.is_some_and(|(first, early)| first + early.messages > number) {
            return Err(Violation::Duplicate);
        }
        let credit = BatchCredit::new(number, messages, cost, body);
        if let Some(shared) = &mut self.shared {
            shared.receive(mailbox, &mut flow.progress, &credit)?;
        }
        flow.received = received;
        if number > flow.next_number {
            flow.reordered.insert(number, Box::new(EarlyBatch { messages, cost, credit, item }));
            self.reordered += cost;
            return Ok(());
        }
        let before = flow.next_number;
        flow.next_number = end;
        let mut deliver = |item, credit| {
            ready.push(item);
            if self.shared.is_some() {
                flow.progress.unread.push_back(credit);
            }
        };
        deliver(item, credit);
        while let Some(early) = flow.reordered.remove(&flow.next_number) {
            self.reordered -= early.cost;
            flow.next_number += early.messages;
            deliver(early.item, early.credit);
        }
        self.delivered += flow.next_number - before;
        Ok(())
    }

    /// Returns the mailboxes that have a flow.
    pub(crate) fn mailboxes(&self) -> impl Iterator<Item = u64> {
        self.flows.keys().copied()
    }

    /// Returns whether a message to this mailbox starts a new flow.
    pub(crate) fn opens_flow(&self, mailbox: u64) -> bool {
        self.flows.len() < self.limits.max_flows && !self.flows.contains_key(&mailbox)
    }

    /// Returns the number of the next message to be delivered to this mailbox.
    pub(crate) fn next_number(&self, mailbox: u64) -> u64 {
        self.flows.get(&mailbox).map_or(0, |flow| flow.next_number)
    }

    /// Returns the cost of all messages that were received but not read, in bytes.
    pub(crate) fn unread_bytes(&self) -> u64 {
        let of_flows: u64 = self.flows.values().map(|flow| flow.received - flow.consumed).sum();
        // Only the account counts the body of a broadcast once.
        self.shared.as_ref().map_or(of_flows, |shared| shared.account.in_use().min(of_flows))
    }

    /// Returns the cost of the messages that wait for an earlier one, in bytes, as far as it exceeds the credit
    /// from the budgets.
    pub(crate) fn reordered(&self) -> u64 {
        if self.shares_credit() {
            return 0;
        }
        self.reordered.saturating_sub(self.windows.used + self.large_message_credit.used)
    }

    /// Returns whether a message waits for an earlier one.
    pub(crate) fn has_early_messages(&self) -> bool {
        self.reordered > 0
    }

    /// Returns the number of delivered messages.
    pub(crate) fn delivered(&self) -> u64 {
        self.delivered
    }

    /// Handles the peer's request for credit for an open mailbox. New limits are appended to `grants`.
    ///
    /// # Errors
    /// A [`Violation`] ends the session.
    pub(crate) fn on_blocked(
        &mut self,
        mailbox: u64,
        seq: u64,
        sent: u64,
        limit: u64,
        pool: &mut CreditPool,
        grants: &mut Vec<CreditLimit>,
    ) -> Result<(), Violation> {
        self.open_account();
        let is_full = self.flows.len() >= self.limits.max_flows;
        let flow = match self.flows.entry(mailbox) {
            Entry::Occupied(flow) => flow.into_mut(),
            Entry::Vacant(_) if is_full => return Err(Violation::TooManyFlows),
            Entry::Vacant(entry) => entry.insert(ReceiveFlow::new(self.limits.window)),
        };
        if self.shared.is_some() {
            self.on_report_requested(mailbox, sent, limit.checked_sub(sent).ok_or(Violation::TooLarge)?);
            return Ok(());
        }
        if limit > flow.limit + self.limits.max_message + MESSAGE_OVERHEAD || sent > limit {
            return Err(Violation::TooLarge);
        }
        if seq <= flow.seq {
            return Ok(());
        }
        flow.seq = seq;
        flow.requested_limit = flow.requested_limit.max(limit);
        flow.blocked_cost = (limit - sent).min(sent).min(self.limits.max_message + MESSAGE_OVERHEAD);
        if limit <= flow.limit {
            // On a long path, the next limit is already under way when the request arrives.
            if sent > flow.grown_at {
                flow.blocked_at.get_or_insert(sent);
            }
            // The sender has not received this limit yet, or it has returned the credit in a frame that this one
            // overtook.
            grants.push(CreditLimit { mailbox, seq, limit: flow.limit });
            return Ok(());
        }
        self.watched.insert(mailbox);
        flow.sent = sent;
        flow.blocked_at.get_or_insert(sent);
        flow.grow(self.limits.max_window);
        let large_credit = flow.large_message_credit;
        grants.extend(self.grant_credit(mailbox, pool));
        self.grant_released_credit(mailbox, large_credit, pool, grants);
        Ok(())
    }

    /// Handles credit that the sender of a flow returns. New limits for blocked flows are appended to `grants`.
    ///
    /// # Errors
    /// A [`Violation`] ends the session.
    pub(crate) fn on_credit_returned(
        &mut self,
        mailbox: u64,
        seq: u64,
        limit: u64,
        pool: &mut CreditPool,
        grants: &mut Vec<CreditLimit>,
    ) -> Result<(), Violation> {
        let Some(flow) = self.flows.get_mut(&mailbox) else { return Ok(()) };
        if seq <= flow.seq {
            return Ok(());
        }
        flow.seq = seq;
        if limit > flow.limit || limit < flow.received {
            return Err(Violation::CreditExceeded);
        }
        flow.limit = limit;
        flow.requested_limit = limit;
        flow.window = (flow.window / 2).max(self.limits.window);
        // The rest of a large-message grant counts as window credit from now on.
        self.release_unused_credit(mailbox, self.limits.window, pool, grants);
        Ok(())
    }

    /// Records that a mailbox has read or dropped messages of this cost. New limits are appended to `grants`.
    pub(crate) fn consumed(&mut self, mailbox: u64, cost: u64, pool: &mut CreditPool, grants: &mut Vec<CreditLimit>) {
        // The mailbox may have been closed since.
        let Some(flow) = self.flows.get_mut(&mailbox) else { return };
        flow.consumed += cost;
        if flow.fullness.on && flow.consumed == flow.received {
            self.report_fullness(mailbox, false);
            self.watched.insert(mailbox);
        }
        self.release_unused_credit(mailbox, 0, pool, grants);
        let Some(flow) = self.flows.get_mut(&mailbox) else { return };
        flow.grow(self.limits.max_window);
        flow.shrink(self.limits.window.max(self.limits.max_window / SHRINK_DIVISOR));
        let large_credit = flow.large_message_credit;
        if flow.requested_limit > flow.limit {
            grants.extend(self.grant_credit(mailbox, pool));
        } else if flow.limit + flow.step() < flow.consumed + flow.window {
            grants.extend(self.grant_window(mailbox, pool));
        }
        self.grant_released_credit(mailbox, large_credit, pool, grants);
    }

    /// Grants credit to blocked flows if a larger window has replaced large-message credit of this flow.
    fn grant_released_credit(
        &mut self,
        mailbox: u64,
        large_credit: u64,
        pool: &mut CreditPool,
        grants: &mut Vec<CreditLimit>,
    ) {
        if self.flows.get(&mailbox).is_some_and(|flow| flow.large_message_credit < large_credit) {
            self.grant_blocked(pool, grants);
        }
    }

    /// Releases credit that a flow no longer uses beyond its initial window, and grants it to blocked flows. Up to
    /// `window` bytes of the rest count as window credit.
    fn release_unused_credit(
        &mut self,
        mailbox: u64,
        window: u64,
        pool: &mut CreditPool,
        grants: &mut Vec<CreditLimit>,
    ) {
        let Some(flow) = self.flows.get(&mailbox) else { return };
        let extra_credit = (flow.limit - flow.consumed).saturating_sub(self.limits.window);
        let window_credit = flow.window_credit.max(window).min(extra_credit);
        let large_credit = extra_credit - window_credit;
        let releases_large_credit = large_credit < flow.large_message_credit;
        self.reserve_credit(mailbox, window_credit, large_credit, pool);
        if releases_large_credit {
            self.grant_blocked(pool, grants);
        }
    }

    /// Sets the credit that a flow holds from the budgets.
    fn reserve_credit(&mut self, mailbox: u64, window_credit: u64, large_credit: u64, pool: &mut CreditPool) {
        let Some(flow) = self.flows.get_mut(&mailbox) else { return };
        for (budget, before, after) in [
            (&mut self.windows, flow.window_credit, window_credit),
            (&mut pool.windows, flow.window_credit, window_credit),
            (&mut self.large_message_credit, flow.large_message_credit, large_credit),
            (&mut pool.large_message_credit, flow.large_message_credit, large_credit),
        ] {
            budget.replace(before, after);
        }
        pool.has_released |= large_credit < flow.large_message_credit;
        flow.window_credit = window_credit;
        flow.large_message_credit = large_credit;
    }

    /// Grants released credit, of this session or of the pool, to blocked flows.
    pub(crate) fn grant_blocked(&mut self, pool: &mut CreditPool, grants: &mut Vec<CreditLimit>) {
        while let Some(mailbox) = self.blocked_flows.pop_front() {
            grants.extend(self.grant_credit(mailbox, pool));
            if self.blocked_flows.back() == Some(&mailbox) {
                // First come, first served: the flows behind this one wait too.
                self.blocked_flows.rotate_right(1);
                break;
            }
        }
        // Flows that hold a part of their credit are an exception, because the first flow may wait for that part.
        for at in 1..self.blocked_flows.len() {
            let mailbox = self.blocked_flows[at];
            if self.flows.get(&mailbox).is_some_and(|flow| flow.large_message_credit > 0) {
                let used = self.large_message_credit.used;
                grants.extend(self.grant_credit(mailbox, pool));
                if self.large_message_credit.used < used {
                    // The released credit may unblock the first flow.
                    return self.grant_blocked(pool, grants);
                }
            }
        }
    }

    /// Removes the flow of a closed mailbox, and grants its credit to blocked flows. Returns whether the peer must be
    /// notified, because it has a flow to this mailbox.
    pub(crate) fn close(&mut self, mailbox: u64, pool: &mut CreditPool, grants: &mut Vec<CreditLimit>) -> bool {
        self.reserve_credit(mailbox, 0, 0, pool);
        let Some(mut flow) = self.flows.remove(&mailbox) else { return false };
        self.reordered -= flow.reordered.values().map(|early| early.cost).sum::<u64>();
        if let Some(shared) = &mut self.shared {
            shared.close(&mut flow);
        }
        self.blocked_flows.retain(|waiting| *waiting != mailbox);
        self.grant_blocked(pool, grants);
        self.rejected.insert(mailbox)
    }

    /// Returns all credit of the session to the pool, because the session has ended.
    pub(crate) fn end(&mut self, pool: &mut CreditPool) {
        if self.shares_credit() {
            return self.end_shared(pool);
        }
        pool.windows.replace(self.windows.used, 0);
        pool.large_message_credit.replace(self.large_message_credit.used, 0);
        pool.has_released |= self.large_message_credit.used > 0;
        pool.waiting.remove(&self.session);
        pool.reporting.remove(&self.session);
        *self = Self::new(self.session, ENDED_LIMITS);
    }

    /// Returns the state of the credit budgets if the peer must be notified of a change. A peer without credit from the
    /// budgets is not notified of scarcity: it has nothing to return, and each idle session would need a connection for
    /// the notification.
    ///
    /// Must be called after each change of the session's credit, because it also registers the session for
    /// [`CreditPool::take_sessions_to_report`].
    pub(crate) fn take_scarcity_report(&mut self, pool: &mut CreditPool) -> Option<CreditScarcity> {
        let is_scarce = !self.blocked_flows.is_empty() || !pool.waiting.is_empty();
        let has_credit = self.windows.used + self.large_message_credit.used > 0;
        if pool.reclaim == (self.session, Reclaim::Notified) {
            pool.reclaim.1 = Reclaim::Done;
            self.has_scarce_windows |= self.windows.used > 0;
        }
        let on = is_scarce && (self.last_reported.on || has_credit);
        if on || has_credit {
            pool.reporting.insert(self.session);
        } else {
            pool.reporting.remove(&self.session);
        }
        (on != self.last_reported.on).then(|| {
            self.last_reported = CreditScarcity { seq: self.last_reported.seq + 1, on };
            self.last_reported
        })
    }

    /// Returns whether the peer should return idle credit, and resets this state.
    pub(crate) fn take_reclaim_request(&mut self) -> bool {
        std::mem::take(&mut self.has_scarce_windows)
    }

    /// Handles a message to a mailbox that is not open. Returns whether the peer must be notified, which is true once
    /// for each remembered mailbox.
    pub(crate) fn reject(&mut self, mailbox: u64) -> bool {
        self.rejected.insert(mailbox)
    }

    /// Checks that no message is missing, after all streams of the peer have been read.
    ///
    /// # Errors
    /// [`Violation::Gap`] if a message waits for an earlier one that can no longer arrive.
    pub(crate) fn finish(&self) -> Result<(), Violation> {
        if self.flows.values().any(|flow| !flow.reordered.is_empty()) { Err(Violation::Gap) } else { Ok(()) }
    }

    /// Raises the limit of a flow to its window, as far as the budgets allow.
    fn grant_window(&mut self, mailbox: u64, pool: &mut CreditPool) -> Option<CreditLimit> {
        let flow = self.flows.get_mut(&mailbox)?;
        let pool_share = pool.windows.share(flow.window_credit);
        let share = self.windows.share(flow.window_credit).min(pool_share);
        let wanted = flow.window - self.limits.window;
        self.has_scarce_windows |= share < wanted && flow.window_credit < wanted;
        let window_credit = wanted.min(share).max(flow.window_credit);
        let limit = flow.consumed + self.limits.window + window_credit;
        if limit <= flow.limit {
            return None;
        }
        flow.limit = limit;
        if pool_share.max(window_credit) < wanted && flow.consumed >= flow.next_reclaim {
            flow.next_reclaim = flow.consumed + (limit - flow.consumed) / 8;
            pool.reclaim_from_next();
        }
        let grant = CreditLimit { mailbox, seq: flow.seq, limit };
        self.reserve_credit(mailbox, window_credit, 0, pool);
        Some(grant)
    }

    /// Raises the limit of a flow towards the requested limit: first within its window, then with large-message credit.
    /// The flow is queued if that budget is exhausted.
    fn grant_credit(&mut self, mailbox: u64, pool: &mut CreditPool) -> Option<CreditLimit> {
        let grant = self.grant_window(mailbox, pool);
        let may_borrow = self.may_borrow(mailbox, pool);
        let flow = self.flows.get_mut(&mailbox)?;
        if flow.requested_limit <= flow.limit {
            return grant;
        }
        let window = flow.consumed + self.limits.window + flow.window_credit;
        // Beyond the window, credit is granted only for one message that is larger than the window, and only when all
        // earlier messages are read. Otherwise a mailbox that is not read could use up the budget.
        let max_limit = window + self.limits.max_message + MESSAGE_OVERHEAD;
        if flow.consumed < flow.sent || flow.consumed < flow.received || flow.requested_limit > max_limit {
            return grant;
        }
        // The credit that this flow holds itself does not count. Otherwise two flows that both hold a part and need
        // more could wait for each other. The flow with the latest grant is therefore never blocked.
        let others = self.large_message_credit.used - flow.large_message_credit;
        let is_session_exhausted = others > self.large_message_credit.max && !may_borrow;
        let is_pool_exhausted =
            pool.large_message_credit.used - flow.large_message_credit > pool.large_message_credit.max && !may_borrow;
        if is_session_exhausted || is_pool_exhausted {
            if is_pool_exhausted {
                pool.waiting.insert(self.session);
            }
            if !self.blocked_flows.contains(&mailbox) {
                self.blocked_flows.push_back(mailbox);
            }
            return grant;
        }
        // This credit comes in addition to the window, so that a small message behind the large one need not wait until
        // that is read. It covers one message at most, because the peer's `sent` may be outdated or wrong.
        let large_credit = (flow.requested_limit - flow.sent).min(self.limits.max_message + MESSAGE_OVERHEAD);
        let window_credit = flow.window_credit;
        flow.limit = window + large_credit;
        let grant = CreditLimit { mailbox, seq: flow.seq, limit: flow.limit };
        self.reserve_credit(mailbox, window_credit, large_credit, pool);
        Some(grant)
    }
}

#[cfg(test)]
impl<T> FlowReceiver<T> {
    /// Returns the credit that the session holds from the budgets, in bytes.
    pub(super) fn used(&self) -> u64 {
        self.windows.used + self.large_message_credit.used
    }

    pub(super) fn received(&self, mailbox: u64) -> u64 {
        self.flows.get(&mailbox).map_or(0, |flow| flow.received)
    }

    pub(super) fn window(&self, mailbox: u64) -> u64 {
        self.flows[&mailbox].window
    }

    /// Checks that the accounts are consistent and that no budget is exceeded.
    pub(super) fn check(&self) {
        let max_cost = self.limits.max_message + MESSAGE_OVERHEAD;
        assert_eq!(self.windows.used, self.flows.values().map(|flow| flow.window_credit).sum::<u64>());
        assert_eq!(
            self.large_message_credit.used,
            self.flows.values().map(|flow| flow.large_message_credit).sum::<u64>()
        );
        assert!(
            self.large_message_credit.used <= self.limits.max_large + max_cost,
            "large messages hold {}",
            self.large_message_credit.used
        );
        for flow in self.flows.values() {
            assert!(
                flow.limit - flow.consumed <= self.limits.window + flow.window_credit + flow.large_message_credit,
                "{}",
                flow.limit
            );
            assert!(flow.received - flow.consumed <= self.limits.max_window + max_cost, "a flow holds too much");
        }
    }
}

#[cfg(test)]
impl CreditPool {
    /// Checks that the pool lists exactly the sessions that can report a change of scarcity.
    pub(super) fn check_reporting<'a, T: 'a>(&self, sessions: impl Iterator<Item = &'a FlowReceiver<T>>) {
        let reporting = sessions.filter(|flows| flows.used() > 0 || flows.last_reported.on);
        assert_eq!(self.reporting, reporting.map(|flows| flows.session).collect());
    }
}
