//! The memory from which all sessions of a node get credit.

use crate::wire::credit::Tier;

/// [`Tier::Awaited`] has this part of the budget for large messages.
const AWAITED_DIVISOR: u64 = 4;

/// Credit that is shared by several flows or sessions, in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct CreditBudget {
    pub(super) used: u64,
    pub(super) max: u64,
}

impl CreditBudget {
    pub(super) fn free(&self) -> u64 {
        self.max.saturating_sub(self.used)
    }
}

/// Memory that all sessions of a node share beyond their free credit.
#[derive(Debug)]
pub(crate) struct CreditPool {
    /// Indexed by [`Tier`].
    budgets: [CreditBudget; 3],
    /// Number of sessions with credit from the last budget whose message is still on its way.
    pub(super) transfers: usize,
    /// For each tier, the sessions that wait for credit and the memory that they require, oldest first.
    demands: [Vec<(u64, u64)>; 3],
}

impl CreditPool {
    /// Creates a pool with `max_windows` bytes for [`Tier::Any`]. The other tiers divide `max_large` bytes.
    pub(crate) fn new(max_windows: u64, max_large: u64) -> Self {
        let awaited = max_large / AWAITED_DIVISOR;
        let budgets = [max_windows, max_large - awaited, awaited].map(|max| CreditBudget { used: 0, max });
        Self { budgets, transfers: 0, demands: Default::default() }
    }

    /// Adds the memory with which a waiting reader gets a message of this cost.
    pub(crate) fn with_space_for(mut self, cost: u64) -> Self {
        self.budgets[Tier::Awaited as usize].max += Self::required(Tier::Awaited, cost);
        self
    }

    /// Returns the used memory of the first tier, and of the others, in bytes.
    #[cfg(feature = "internals")]
    pub(crate) fn granted(&self) -> (u64, u64) {
        let [any, reading, awaited] = self.budgets;
        (any.used, reading.used + awaited.used)
    }

    /// Returns the used memory of all tiers, in bytes.
    #[cfg(test)]
    pub(crate) fn used(&self) -> u64 {
        self.budgets.iter().map(|budget| budget.used).sum()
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
        self.budgets[tier as usize]
    }

    pub(super) fn replace(&mut self, tier: Tier, before: u64, after: u64) {
        let used = &mut self.budgets[tier as usize].used;
        *used = *used - before + after;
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
