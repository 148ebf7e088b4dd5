//! Receiving side: grants credit to each flow out of the budgets of the session and the node.

mod backlog;

use std::collections::{BTreeSet, VecDeque};

use super::{CreditLimit, CreditScarcity, Fullness};
use crate::proto::flow::inbound::{Inbound, InboundLimits, ReceiveFlow, ReceivedMessages};
use crate::proto::flow::pool::{CreditBudget, CreditPool, Reclaim};
use crate::proto::flow::{MESSAGE_OVERHEAD, Violation};

/// Cost from which a message usually has a QUIC stream of its own, in bytes.
const LARGE_COST: u64 = 64 * 1024;

/// Limits of an ended session, which accepts nothing.
const ENDED_LIMITS: InboundLimits =
    InboundLimits { window: 0, max_window: 0, max_flows: 0, max_message: 0, max_windows: 0, max_large: 0 };

/// Receiving side of all flows of a session.
#[derive(Debug)]
pub(crate) struct Receiver<T> {
    /// Id of the session in the pool.
    session: u64,
    pub(in crate::proto::flow) limits: InboundLimits,
    pub(in crate::proto::flow) inbound: Inbound<T, Credit>,
    windows: CreditBudget,
    large_message_credit: CreditBudget,
    /// Flows that wait for large-message credit, in the order of their requests.
    blocked_flows: VecDeque<u64>,
    last_reported: CreditScarcity,
    /// Whether a flow got less than its window since the peer was last asked to return idle credit.
    has_scarce_windows: bool,
    /// Mailboxes whose senders have asked for credit, until they have caught up or were reported as full.
    watched: BTreeSet<u64>,
    fullness_reports: Vec<(u64, Fullness)>,
}

/// Reports for the peer, apart from new limits.
#[derive(Debug)]
pub(crate) struct Reports {
    pub(crate) fullness: Vec<(u64, Fullness)>,
    pub(crate) scarcity: Option<CreditScarcity>,
    /// Whether the peer should return idle credit.
    pub(crate) reclaims: bool,
}

/// The credit of one flow, in bytes.
#[derive(Debug, Default)]
pub(in crate::proto::flow) struct Credit {
    limit: u64,
    requested_limit: u64,
    /// Highest sequence number of a request or return of credit.
    seq: u64,
    /// Cost of the message of the last request, but at most that of all earlier messages: a single large message needs
    /// no window.
    blocked_cost: u64,
    /// Limit before the window last grew. A sender that was blocked up to here did not know the current window.
    grown_at: u64,
    /// Value of `consumed` from which a lack of credit in the pool causes the next request for idle credit.
    next_reclaim: u64,
    /// Credit from the budgets beyond the initial window: for the window, and for a message that is larger than it.
    window_credit: u64,
    large_message_credit: u64,
    /// Value of `received` at the last check of the mailbox, and whether its reader waited for a message then.
    checked_at: u64,
    is_awaited: bool,
    fullness: Fullness,
}

impl Credit {
    fn new(limit: u64) -> Self {
        Self { limit, ..Self::default() }
    }
}

impl<T> ReceiveFlow<T, Credit> {
    /// Doubles the window if the sender had used it up, all of that has been read, and the mailbox catches up soon. The
    /// window is then too small for the path. A request may overtake messages, so this is decided only when they have
    /// been read.
    fn grow(&mut self, max: u64) {
        let Some(read_at) = self.blocked_at.map(|sent| sent.max(self.window)) else { return };
        if self.consumed >= read_at && self.keeps_up() {
            // Large messages share the path and arrive together, so each step takes two round trips.
            let is_large = self.state.blocked_cost >= LARGE_COST;
            let window = if is_large { (4 * self.window).max(2 * self.state.blocked_cost) } else { 2 * self.window };
            self.window = window.min(max.max(self.window));
            self.blocked_at = None;
            self.state.grown_at = self.state.limit;
        } else if self.consumed >= read_at + self.window {
            self.blocked_at = None;
        }
    }
}

impl<T> Receiver<T> {
    pub(crate) fn new(session: u64, limits: InboundLimits) -> Self {
        Self {
            session,
            limits,
            inbound: Inbound::new(),
            windows: CreditBudget::new(limits.max_windows),
            large_message_credit: CreditBudget::new(limits.max_large),
            blocked_flows: VecDeque::new(),
            last_reported: CreditScarcity::default(),
            has_scarce_windows: false,
            watched: BTreeSet::new(),
            fullness_reports: Vec::new(),
        }
    }

    pub(crate) fn receive(&mut self, batch: ReceivedMessages<T>, ready: &mut Vec<T>) -> Result<(), Violation> {
        let ReceivedMessages { mailbox, number, messages, cost, item, .. } = batch;
        let (flow, totals) = self.inbound.open(mailbox, &self.limits, || Credit::new(self.limits.window))?;
        if flow.received + cost > flow.state.limit {
            return Err(Violation::CreditExceeded);
        }
        flow.check_new(number, messages)?;
        flow.insert(number, messages, cost, item, totals, |_, item| ready.push(item));
        Ok(())
    }

    /// Returns the cost of the early messages beyond the credit from the budgets, in bytes.
    pub(crate) fn reordered(&self) -> u64 {
        self.inbound.totals.reordered.saturating_sub(self.windows.used + self.large_message_credit.used)
    }

    /// Takes the reports about the changes since the last call.
    pub(crate) fn settle(&mut self, pool: &mut CreditPool) -> Reports {
        let fullness = std::mem::take(&mut self.fullness_reports);
        let scarcity = self.take_scarcity_report(pool);
        Reports { fullness, scarcity, reclaims: self.take_reclaim_request() }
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
        let (flow, _) = self.inbound.open(mailbox, &self.limits, || Credit::new(self.limits.window))?;
        if limit > flow.state.limit + self.limits.max_message + MESSAGE_OVERHEAD || sent > limit {
            return Err(Violation::TooLarge);
        }
        if seq <= flow.state.seq {
            return Ok(());
        }
        flow.state.seq = seq;
        flow.state.requested_limit = flow.state.requested_limit.max(limit);
        flow.state.blocked_cost = (limit - sent).min(sent).min(self.limits.max_message + MESSAGE_OVERHEAD);
        if limit <= flow.state.limit {
            // On a long path, the next limit is already under way when the request arrives.
            if sent > flow.state.grown_at {
                flow.blocked_at.get_or_insert(sent);
            }
            // The sender has not received this limit yet, or it has returned the credit in a frame that this one
            // overtook.
            grants.push(CreditLimit { mailbox, seq, limit: flow.state.limit });
            return Ok(());
        }
        self.watched.insert(mailbox);
        flow.sent = sent;
        flow.blocked_at.get_or_insert(sent);
        flow.grow(self.limits.max_window);
        let large_credit = flow.state.large_message_credit;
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
        let Some(flow) = self.inbound.flows.get_mut(&mailbox) else { return Ok(()) };
        if seq <= flow.state.seq {
            return Ok(());
        }
        flow.state.seq = seq;
        if limit > flow.state.limit || limit < flow.received {
            return Err(Violation::CreditExceeded);
        }
        flow.state.limit = limit;
        flow.state.requested_limit = limit;
        flow.window = (flow.window / 2).max(self.limits.window);
        // The rest of a large-message grant counts as window credit from now on.
        self.release_unused_credit(mailbox, self.limits.window, pool, grants);
        Ok(())
    }

    /// Records that a mailbox has read or dropped messages of this cost. New limits are appended to `grants`.
    pub(crate) fn consumed(&mut self, mailbox: u64, cost: u64, pool: &mut CreditPool, grants: &mut Vec<CreditLimit>) {
        // The mailbox may have been closed since.
        let Some(flow) = self.inbound.flows.get_mut(&mailbox) else { return };
        flow.consumed += cost;
        if flow.state.fullness.on && flow.consumed == flow.received {
            self.report_fullness(mailbox, false);
            self.watched.insert(mailbox);
        }
        self.release_unused_credit(mailbox, 0, pool, grants);
        let Some(flow) = self.inbound.flows.get_mut(&mailbox) else { return };
        flow.grow(self.limits.max_window);
        flow.shrink(&self.limits);
        let large_credit = flow.state.large_message_credit;
        if flow.state.requested_limit > flow.state.limit {
            grants.extend(self.grant_credit(mailbox, pool));
        } else if flow.state.limit + flow.step() < flow.consumed + flow.window {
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
        if self.inbound.flows.get(&mailbox).is_some_and(|flow| flow.state.large_message_credit < large_credit) {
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
        let Some(flow) = self.inbound.flows.get(&mailbox) else { return };
        let extra_credit = (flow.state.limit - flow.consumed).saturating_sub(self.limits.window);
        let window_credit = flow.state.window_credit.max(window).min(extra_credit);
        let large_credit = extra_credit - window_credit;
        let releases_large_credit = large_credit < flow.state.large_message_credit;
        self.reserve_credit(mailbox, window_credit, large_credit, pool);
        if releases_large_credit {
            self.grant_blocked(pool, grants);
        }
    }

    /// Sets the credit that a flow holds from the budgets.
    fn reserve_credit(&mut self, mailbox: u64, window_credit: u64, large_credit: u64, pool: &mut CreditPool) {
        let Some(flow) = self.inbound.flows.get_mut(&mailbox) else { return };
        for (budget, before, after) in [
            (&mut self.windows, flow.state.window_credit, window_credit),
            (&mut pool.windows, flow.state.window_credit, window_credit),
            (&mut self.large_message_credit, flow.state.large_message_credit, large_credit),
            (&mut pool.large_message_credit, flow.state.large_message_credit, large_credit),
        ] {
            budget.replace(before, after);
        }
        pool.has_released |= large_credit < flow.state.large_message_credit;
        flow.state.window_credit = window_credit;
        flow.state.large_message_credit = large_credit;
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
            if self.inbound.flows.get(&mailbox).is_some_and(|flow| flow.state.large_message_credit > 0) {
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
        if self.inbound.remove(mailbox).is_none() {
            return false;
        }
        self.blocked_flows.retain(|waiting| *waiting != mailbox);
        self.grant_blocked(pool, grants);
        self.inbound.reject(mailbox)
    }

    /// Returns all credit of the session to the pool, because the session has ended.
    pub(crate) fn end(&mut self, pool: &mut CreditPool) {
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

    /// Raises the limit of a flow to its window, as far as the budgets allow.
    fn grant_window(&mut self, mailbox: u64, pool: &mut CreditPool) -> Option<CreditLimit> {
        let flow = self.inbound.flows.get_mut(&mailbox)?;
        let pool_share = pool.windows.share(flow.state.window_credit);
        let share = self.windows.share(flow.state.window_credit).min(pool_share);
        let wanted = flow.window - self.limits.window;
        self.has_scarce_windows |= share < wanted && flow.state.window_credit < wanted;
        let window_credit = wanted.min(share).max(flow.state.window_credit);
        let limit = flow.consumed + self.limits.window + window_credit;
        if limit <= flow.state.limit {
            return None;
        }
        flow.state.limit = limit;
        if pool_share.max(window_credit) < wanted && flow.consumed >= flow.state.next_reclaim {
            flow.state.next_reclaim = flow.consumed + (limit - flow.consumed) / 8;
            pool.reclaim_from_next();
        }
        let grant = CreditLimit { mailbox, seq: flow.state.seq, limit };
        self.reserve_credit(mailbox, window_credit, 0, pool);
        Some(grant)
    }

    /// Raises the limit of a flow towards the requested limit: first within its window, then with large-message credit.
    /// The flow is queued if that budget is exhausted.
    fn grant_credit(&mut self, mailbox: u64, pool: &mut CreditPool) -> Option<CreditLimit> {
        let grant = self.grant_window(mailbox, pool);
        let may_borrow = self.may_borrow(mailbox, pool);
        let flow = self.inbound.flows.get_mut(&mailbox)?;
        if flow.state.requested_limit <= flow.state.limit {
            return grant;
        }
        let window = flow.consumed + self.limits.window + flow.state.window_credit;
        // Beyond the window, credit is granted only for one message that is larger than the window, and only when all
        // earlier messages are read. Otherwise a mailbox that is not read could use up the budget.
        let max_limit = window + self.limits.max_message + MESSAGE_OVERHEAD;
        if flow.consumed < flow.sent || flow.consumed < flow.received || flow.state.requested_limit > max_limit {
            return grant;
        }
        // The credit that this flow holds itself does not count. Otherwise two flows that both hold a part and need
        // more could wait for each other. The flow with the latest grant is therefore never blocked.
        let others = self.large_message_credit.used - flow.state.large_message_credit;
        let is_session_exhausted = others > self.large_message_credit.max && !may_borrow;
        let is_pool_exhausted = pool.large_message_credit.used - flow.state.large_message_credit
            > pool.large_message_credit.max
            && !may_borrow;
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
        let large_credit = (flow.state.requested_limit - flow.sent).min(self.limits.max_message + MESSAGE_OVERHEAD);
        let window_credit = flow.state.window_credit;
        flow.state.limit = window + large_credit;
        let grant = CreditLimit { mailbox, seq: flow.state.seq, limit: flow.state.limit };
        self.reserve_credit(mailbox, window_credit, large_credit, pool);
        Some(grant)
    }
}

#[cfg(test)]
impl<T> Receiver<T> {
    /// Returns the credit that the session holds from the budgets, in bytes.
    pub(crate) fn used(&self) -> u64 {
        self.windows.used + self.large_message_credit.used
    }

    pub(crate) fn received(&self, mailbox: u64) -> u64 {
        self.inbound.flows.get(&mailbox).map_or(0, |flow| flow.received)
    }

    pub(crate) fn window(&self, mailbox: u64) -> u64 {
        self.inbound.flows[&mailbox].window
    }

    /// Checks that the accounts are consistent and that no budget is exceeded.
    pub(crate) fn check(&self) {
        let max_cost = self.limits.max_message + MESSAGE_OVERHEAD;
        assert_eq!(self.windows.used, self.inbound.flows.values().map(|flow| flow.state.window_credit).sum::<u64>());
        assert_eq!(
            self.large_message_credit.used,
            self.inbound.flows.values().map(|flow| flow.state.large_message_credit).sum::<u64>()
        );
        assert!(
            self.large_message_credit.used <= self.limits.max_large + max_cost,
            "large messages hold {}",
            self.large_message_credit.used
        );
        for flow in self.inbound.flows.values() {
            assert!(
                flow.state.limit - flow.consumed
                    <= self.limits.window + flow.state.window_credit + flow.state.large_message_credit,
                "{}",
                flow.state.limit
            );
            assert!(flow.received - flow.consumed <= self.limits.max_window + max_cost, "a flow holds too much");
        }
    }
}

#[cfg(test)]
impl CreditPool {
    /// Checks that the pool lists exactly the sessions that can report a change of scarcity.
    pub(crate) fn check_reporting<'a, T: 'a>(&self, sessions: impl Iterator<Item = &'a Receiver<T>>) {
        let reporting = sessions.filter(|flows| flows.used() > 0 || flows.last_reported.on);
        assert_eq!(self.reporting, reporting.map(|flows| flows.session).collect());
    }
}
