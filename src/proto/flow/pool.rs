//! The memory from which all sessions of a node get credit.

use std::collections::BTreeSet;

use crate::wire::credit::Tier;

/// Of the second half of a budget, one flow gets at most the free credit divided by this number.
pub(super) const SHARE_DIVISOR: u64 = 8;

/// [`Tier::Awaited`] has this part of the budget for large messages.
const AWAITED_DIVISOR: u64 = 4;

/// Credit that is shared by several flows or sessions, in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct CreditBudget {
    pub(super) used: u64,
    pub(super) max: u64,
}

impl CreditBudget {
    pub(super) fn new(max: u64) -> Self {
        Self { used: 0, max }
    }

    /// Returns the most credit that a flow may have, which has `own` bytes of it.
    pub(super) fn share(&self, own: u64) -> u64 {
        (self.max / 2).saturating_sub(self.used - own).max(self.max.saturating_sub(self.used) / SHARE_DIVISOR)
    }

    pub(super) fn free(&self) -> u64 {
        self.max.saturating_sub(self.used)
    }

    pub(super) fn replace(&mut self, before: u64, after: u64) {
        self.used = self.used - before + after;
    }
}

/// Credit that all sessions of a node share beyond the initial windows.
#[derive(Debug)]
pub(crate) struct CreditPool {
    pub(super) windows: CreditBudget,
    pub(super) large_message_credit: CreditBudget,
    awaited: CreditBudget,
    /// Number of sessions with credit from that budget whose message is still on its way.
    pub(super) transfers: usize,
    /// For each tier, the sessions that wait for shared credit and the memory that they require, oldest first.
    demands: [Vec<(u64, u64)>; 3],
    /// Sessions with a flow that waits for large-message credit of the pool.
    pub(super) waiting: BTreeSet<u64>,
    /// Sessions that hold credit or whose last report says that credit is scarce. No other session has a change of
    /// scarcity to report.
    pub(super) reporting: BTreeSet<u64>,
    is_scarce: bool,
    /// Whether large-message credit was released since the last search for unblocked sessions.
    pub(super) has_released: bool,
    /// Session that was last selected to ask its peer for idle credit, and the progress of that request.
    pub(super) reclaim: (u64, Reclaim),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reclaim {
    Selected,
    Notified,
    Done,
}

impl CreditPool {
    /// Creates a pool with `max_windows` bytes for windows and `max_large` bytes for messages that are larger than
    /// their window. One such message may exceed the limit.
    pub(crate) fn new(max_windows: u64, max_large: u64) -> Self {
        Self {
            windows: CreditBudget::new(max_windows),
            large_message_credit: CreditBudget::new(max_large),
            awaited: CreditBudget::new(max_large / AWAITED_DIVISOR),
            transfers: 0,
            demands: Default::default(),
            waiting: BTreeSet::new(),
            reporting: BTreeSet::new(),
            is_scarce: false,
            has_released: false,
            reclaim: (0, Reclaim::Done),
        }
    }

    /// Returns the sessions that may request large-message credit again, because some was released.
    pub(crate) fn take_unblocked_sessions(&mut self) -> BTreeSet<u64> {
        // A flow's own credit does not count against it, so a release may unblock it although the pool is exceeded.
        if std::mem::take(&mut self.has_released) || self.large_message_credit.used <= self.large_message_credit.max {
            std::mem::take(&mut self.waiting)
        } else {
            BTreeSet::new()
        }
    }

    /// Returns the sessions that may have to notify their peers, because credit has become scarce or is no longer
    /// scarce since the last call, or because another session needs their idle credit.
    pub(crate) fn take_sessions_to_report(&mut self) -> BTreeSet<u64> {
        let is_scarce = !self.waiting.is_empty();
        let has_changed = std::mem::replace(&mut self.is_scarce, is_scarce) != is_scarce;
        let mut sessions = if has_changed { self.reporting.clone() } else { BTreeSet::new() };
        if let (session, progress @ Reclaim::Selected) = &mut self.reclaim {
            *progress = Reclaim::Notified;
            sessions.insert(*session);
        }
        sessions
    }

    /// Selects the next session that holds credit, to ask its peer for the idle part.
    pub(super) fn reclaim_from_next(&mut self) {
        let last = self.reclaim.0;
        if let Some(next) = self.reporting.range(last.saturating_add(1)..).chain(&self.reporting).next() {
            self.reclaim = (*next, Reclaim::Selected);
        }
    }

    /// Returns the credit for windows, and for messages that exceed their window, in bytes.
    #[cfg(feature = "internals")]
    pub(crate) fn granted(&self) -> (u64, u64) {
        (self.windows.used, self.large_message_credit.used + self.awaited.used)
    }

    /// Returns the credit granted beyond the initial windows, in bytes.
    #[cfg(test)]
    pub(crate) fn used(&self) -> u64 {
        self.windows.used + self.large_message_credit.used + self.awaited.used
    }
}

/// Shared credit. [`Tier::Any`] has the budget for windows, and the other tiers divide the budget for large messages.
impl CreditPool {
    /// Adds the memory with which a waiting reader gets a message of this cost.
    pub(crate) fn with_space_for(mut self, cost: u64) -> Self {
        self.awaited.max += Self::required(Tier::Awaited, cost);
        self
    }

    /// Returns the memory that must be free for a message of this cost.
    pub(super) fn required(tier: Tier, cost: u64) -> u64 {
        match tier {
            // One message may exceed the budget.
            Tier::Any => 0,
            Tier::Reading => cost,
            // A reader may stop just before its message arrives, so each one leaves a part for smaller ones.
            Tier::Awaited => cost + cost / 4,
        }
    }

    pub(super) fn budget(&self, tier: Tier) -> CreditBudget {
        let large = self.large_message_credit;
        match tier {
            Tier::Any => self.windows,
            Tier::Reading => CreditBudget { max: large.max - large.max / AWAITED_DIVISOR, ..large },
            Tier::Awaited => self.awaited,
        }
    }

    pub(super) fn replace(&mut self, tier: Tier, before: u64, after: u64) {
        match tier {
            Tier::Any => self.windows.replace(before, after),
            Tier::Reading => self.large_message_credit.replace(before, after),
            Tier::Awaited => self.awaited.replace(before, after),
        }
        self.has_released |= tier == Tier::Reading && after < before;
    }

    /// Returns whether a session may take memory now. It must have the oldest of the demands that fit.
    pub(super) fn admits(&self, tier: Tier, session: u64, required: u64) -> bool {
        let budget = self.budget(tier);
        budget.used + required <= budget.max && self.next_demand(tier).is_none_or(|next| next == session)
    }

    fn next_demand(&self, tier: Tier) -> Option<u64> {
        let budget = self.budget(tier);
        let free = budget.max.checked_sub(budget.used)?;
        self.demands[tier as usize].iter().find(|(_, required)| *required <= free).map(|(session, _)| *session)
    }

    /// Sets the memory for which a session waits. A changed demand keeps its place.
    pub(super) fn set_demand(&mut self, tier: Tier, session: u64, required: Option<u64>) {
        let demands = &mut self.demands[tier as usize];
        match (demands.iter().position(|(other, _)| *other == session), required) {
            (Some(at), Some(required)) => demands[at].1 = required,
            (Some(at), None) => _ = demands.remove(at),
            (None, Some(required)) => demands.push((session, required)),
            (None, None) => {}
        }
    }

    /// Returns the sessions whose demands can be served now.
    pub(crate) fn admitted_sessions(&self) -> impl Iterator<Item = u64> {
        Tier::ALL.into_iter().filter_map(|tier| self.next_demand(tier))
    }
}
