//! The receiver's account of the credit of one session. Sizes are in bytes.
//!
//! The limit of a tier is the sum of the released credit, the free credit, and the memory that the session holds in this
//! tier and the lower ones. Released credit reduces the memory of the highest tier first, so no limit ever falls.

use super::InboundLimits;
use crate::proto::flow::pool::{CreditBudget, CreditPool};
use crate::proto::flow::{MESSAGE_OVERHEAD, Violation, free_credit};
use crate::wire::credit::{CreditDemand, CreditGrant, Tier};

/// Factor by which each demand raises the credit that the sender gets in advance.
const GROWTH: u64 = 4;

#[derive(Clone, Copy, Debug, Default)]
struct TierState {
    /// Memory from the pool.
    held: u64,
    /// `seq` of the last demand, and that demand until it is served.
    seq: u64,
    demand: Option<CreditDemand>,
    needs_answer: bool,
    /// The limit as the sender knows it.
    announced: u64,
}

#[derive(Debug)]
pub(super) struct Account {
    session: u64,
    limits: InboundLimits,
    tiers: [TierState; 3],
    /// Credit that the sender has used or returned, and the returned part.
    spent: u64,
    returned: u64,
    /// The part of `spent` that takes no memory any more, and the part for which the pool does not know that yet.
    released: u64,
    freed: u64,
    /// Credit that the sender should have in advance.
    advance: u64,
    /// Whether the session counts in [`CreditPool::transfers`].
    has_transfer: bool,
}

impl Account {
    pub(super) fn new(session: u64, limits: InboundLimits) -> Self {
        let tiers =
            Tier::ALL.map(|tier| TierState { announced: free_credit(tier, limits.window), ..TierState::default() });
        Self { session, limits, tiers, spent: 0, returned: 0, released: 0, freed: 0, advance: 0, has_transfer: false }
    }

    fn limit(&self, tier: Tier) -> u64 {
        let held: u64 = self.tiers[..=tier as usize].iter().map(|state| state.held).sum();
        self.released + free_credit(tier, self.limits.window) + held
    }

    pub(super) fn charge(&mut self, cost: u64) -> Result<(), Violation> {
        // A peer that returns its credit again and again could otherwise overflow the sums.
        if self.spent + cost > self.limit(Tier::Awaited).min(1 << 61) {
            return Err(Violation::CreditExceeded);
        }
        self.spent += cost;
        Ok(())
    }

    pub(super) fn free(&mut self, cost: u64) {
        self.freed += cost;
        debug_assert!(self.released + self.freed <= self.spent, "only charged credit is freed");
    }

    /// Returns the credit of the messages that still take memory.
    pub(super) fn in_use(&self) -> u64 {
        self.spent - self.released - self.freed
    }

    pub(super) fn is_unsettled(&self) -> bool {
        self.freed > 0 || self.has_transfer
    }

    /// Returns whether a reader waits for a message for which there is no memory.
    pub(super) fn is_starved(&self) -> bool {
        self.tiers[Tier::Awaited as usize].demand.is_some()
    }

    /// Repeats the refusal for such a reader, if its memory will be free when other messages have arrived.
    pub(super) fn reassure(&mut self, pool: &CreditPool) {
        self.tiers[Tier::Awaited as usize].needs_answer |= self.is_starved() && pool.transfers > 0;
    }

    fn set_transfer(&mut self, has_transfer: bool, pool: &mut CreditPool) {
        pool.transfers += usize::from(has_transfer);
        pool.transfers -= usize::from(std::mem::replace(&mut self.has_transfer, has_transfer));
    }

    /// Returns whether the lowest tier does not suffice.
    pub(super) fn is_scarce(&self) -> bool {
        self.tiers[Tier::Any as usize].demand.is_some() || self.tiers[Tier::Reading as usize].held > 0
    }

    pub(super) fn on_returned(&mut self, total: u64) -> Result<(), Violation> {
        let credit = total.saturating_sub(self.returned);
        self.charge(credit)?;
        self.free(credit);
        self.returned += credit;
        let kept = self.limit(Tier::Awaited) - self.spent;
        self.advance = self.advance.min(kept.saturating_sub(free_credit(Tier::Awaited, self.limits.window)));
        Ok(())
    }

    pub(super) fn on_demand(&mut self, demand: CreditDemand) -> Result<(), Violation> {
        if demand.first > self.limits.max_message + MESSAGE_OVERHEAD + 2 * self.limits.window {
            return Err(Violation::TooLarge);
        }
        let state = &mut self.tiers[demand.tier as usize];
        if demand.seq > state.seq {
            state.seq = demand.seq;
            state.demand = Some(demand);
            state.needs_answer = true;
            let grown = self.advance.max(free_credit(Tier::Any, self.limits.window)).saturating_mul(GROWTH);
            self.advance = grown.max(demand.total).min(self.limits.max_windows);
        }
        Ok(())
    }

    /// Returns the part of a tier that this session may have.
    fn own_budget(&self, tier: Tier, pool: &CreditPool) -> CreditBudget {
        let max = match tier {
            Tier::Any => self.limits.max_windows,
            Tier::Reading => self.limits.max_large,
            Tier::Awaited => pool.budget(tier).max / 2,
        };
        CreditBudget { used: self.tiers[tier as usize].held, max }
    }

    fn room(&self, tier: Tier, pool: &CreditPool) -> u64 {
        self.own_budget(tier, pool).free().min(pool.budget(tier).free())
    }

    /// Returns how much one mailbox may have in [`Tier::Reading`]. Mailboxes that stop then leave a part for others.
    pub(super) fn share(&self, pool: &CreditPool) -> u64 {
        (self.room(Tier::Reading, pool) / 4).max(self.limits.window)
    }

    fn hold(&mut self, tier: Tier, bytes: u64, pool: &mut CreditPool) {
        let held = &mut self.tiers[tier as usize].held;
        pool.replace(tier, *held, bytes);
        *held = bytes;
    }

    fn hold_more(&mut self, tier: Tier, bytes: u64, pool: &mut CreditPool) {
        self.hold(tier, self.tiers[tier as usize].held + bytes, pool);
    }

    /// Returns freed memory to the pool, takes the memory that the sender needs, and returns the grants for it.
    pub(super) fn settle(&mut self, pool: &mut CreditPool) -> [Option<CreditGrant>; 3] {
        self.release(pool);
        for tier in Tier::ALL {
            self.serve(tier, pool);
        }
        if self.advance > 0 && !self.top_up(Tier::Any, pool) {
            self.top_up(Tier::Reading, pool);
        }
        let has_credit = self.limit(Tier::Awaited) > self.spent + free_credit(Tier::Awaited, self.limits.window);
        self.set_transfer(has_credit && self.tiers[Tier::Awaited as usize].held > 0, pool);
        Tier::ALL.map(|tier| self.announce(tier))
    }

    fn release(&mut self, pool: &mut CreditPool) {
        let mut rest = std::mem::take(&mut self.freed);
        self.released += rest;
        for tier in Tier::ALL.into_iter().rev() {
            let held = self.tiers[tier as usize].held;
            self.hold(tier, held.saturating_sub(rest), pool);
            rest = rest.saturating_sub(held);
        }
    }

    /// Adds the credit of a demand to the present limit. Other messages thus cannot use it before the grant arrives.
    fn serve(&mut self, tier: Tier, pool: &mut CreditPool) {
        let Some(demand) = self.tiers[tier as usize].demand else { return };
        let deficit = self.spent.saturating_sub(self.limit(tier));
        let required = |source, pool: &CreditPool| {
            let own = self.own_budget(source, pool);
            (own.used + deficit <= own.max).then(|| deficit + CreditPool::required(source, demand.first))
        };
        pool.set_demand(tier, self.session, required(tier, pool));
        let admits = |source: &Tier| required(*source, pool).is_some_and(|it| pool.admits(*source, self.session, it));
        let Some(source) = [Tier::Any, tier].into_iter().find(admits) else { return };
        pool.set_demand(tier, self.session, None);
        self.hold_more(source, deficit + demand.first, pool);
        let spare = self.room(source, pool) / if source == Tier::Any { 1 } else { 4 };
        self.hold_more(source, demand.total.saturating_sub(demand.first).min(spare), pool);
        let state = &mut self.tiers[tier as usize];
        state.demand = None;
        state.needs_answer = true;
    }

    /// Gives credit in advance. The last quarter of a budget stays for demands. Returns false if nothing else is free.
    fn top_up(&mut self, tier: Tier, pool: &mut CreditPool) -> bool {
        let own = self.own_budget(tier, pool);
        let all = pool.budget(tier);
        let deficit = self.spent.saturating_sub(self.limit(tier));
        let credit = self.limit(tier).saturating_sub(self.spent);
        let unused = credit.min(own.used);
        let of_session = own.max.saturating_sub(own.used - unused + deficit) / 2;
        let taken = all.used - unused + deficit;
        let of_node = (all.max / 3).saturating_sub(taken).max((all.max - all.max / 4).saturating_sub(taken) / 4);
        let wanted = self.advance.min(of_session).min(of_node);
        if credit < wanted - wanted / 8 {
            self.hold_more(tier, deficit + wanted - credit, pool);
        }
        wanted > 0
    }

    fn announce(&mut self, tier: Tier) -> Option<CreditGrant> {
        let limit = self.limit(tier);
        // The sender can return only the credit that it knows.
        let holds_memory = self.tiers.iter().any(|state| state.held > 0);
        let state = &mut self.tiers[tier as usize];
        let step = if state.demand.is_some() || holds_memory { 1 } else { self.limits.window };
        if !std::mem::take(&mut state.needs_answer) && limit < state.announced + step {
            return None;
        }
        let grant = CreditGrant { tier, seq: state.seq, is_served: state.demand.is_none(), limit };
        // The sender knows that each tier has one more window.
        for (state, steps) in self.tiers[tier as usize..].iter_mut().zip(0..) {
            state.announced = state.announced.max(limit + steps * self.limits.window);
        }
        Some(grant)
    }

    /// Keeps only the memory of the unread messages, which outlive their session.
    pub(super) fn end(&mut self, pool: &mut CreditPool) {
        self.release(pool);
        self.advance = 0;
        self.set_transfer(false, pool);
        let mut unread = self.spent - self.released;
        for tier in Tier::ALL {
            self.tiers[tier as usize].demand = None;
            pool.set_demand(tier, self.session, None);
            let kept = unread.min(self.tiers[tier as usize].held);
            self.hold(tier, kept, pool);
            unread -= kept;
        }
        self.hold_more(Tier::Any, unread, pool);
    }
}
