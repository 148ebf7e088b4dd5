//! The sender's account of the credit, and the flows that wait for it. Sizes are in bytes.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::time::Instant;

use crate::proto::flow::{MESSAGE_OVERHEAD, SizeClass, free_credit};
use crate::wire::credit::{CreditDemand, CreditGrant, MailboxLimits, Tier};

/// The credit that a message needs.
#[derive(Clone, Copy, Debug)]
pub(super) struct Claim {
    pub(super) tier: Tier,
    pub(super) body: u64,
    /// Credit that must remain for other flows.
    pub(super) margin: u64,
    /// Ticket of its broadcast.
    pub(super) broadcast: Option<u64>,
}

impl Claim {
    fn need(&self) -> u64 {
        self.body + MESSAGE_OVERHEAD + self.margin
    }

    /// Returns its part of the credit that all waiting flows need.
    fn weight(&self) -> u64 {
        MESSAGE_OVERHEAD + if self.broadcast.is_some() { 0 } else { self.body }
    }
}

/// Place of a waiting flow. Each tier and size has its own order, so that no message waits behind one that needs more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place {
    tier: Tier,
    class: SizeClass,
    ticket: u64,
    mailbox: u64,
}

#[derive(Clone, Copy, Debug)]
struct TierState {
    /// `seq` and `first` of the last demand.
    demanded: u64,
    first: u64,
    /// `seq` and `is_served` of the latest grant.
    answer: (u64, bool),
    refused_at: Option<Instant>,
    /// Sum of the weights of the waiting flows.
    waiting: u64,
}

impl Default for TierState {
    fn default() -> Self {
        Self { demanded: 0, first: 0, answer: (0, true), refused_at: None, waiting: 0 }
    }
}

#[derive(Debug)]
pub(super) struct Balance {
    pub(super) capacity: MailboxLimits,
    pub(super) initial_window: u64,
    limits: [u64; 3],
    /// Created on demand, because most sessions never lack credit.
    tiers: Option<Box<[TierState; 3]>>,
    /// Credit that was used or returned, now and at the last search for idle credit.
    spent: u64,
    spent_before: u64,
    returned: u64,
    /// Credit for the bodies of broadcasts that have recipients, but no frame yet.
    earmarked: u64,
    /// Ticket of the last such broadcast, and the number of recipients for which its frame still has space.
    open_frame: Option<(u64, u16)>,
    waiting: BTreeMap<Place, Claim>,
}

impl Balance {
    pub(super) fn new(capacity: MailboxLimits, initial_window: u64) -> Self {
        Self {
            capacity,
            initial_window,
            limits: Tier::ALL.map(|tier| free_credit(tier, initial_window)),
            tiers: None,
            spent: 0,
            spent_before: 0,
            returned: 0,
            earmarked: 0,
            open_frame: None,
            waiting: BTreeMap::new(),
        }
    }

    fn tier_mut(&mut self, tier: Tier) -> &mut TierState {
        &mut self.tiers.get_or_insert_default()[tier as usize]
    }

    #[inline]
    pub(super) fn can_pay(&self, claim: &Claim) -> bool {
        let has_frame = self.open_frame.is_some_and(|(ticket, space)| claim.broadcast == Some(ticket) && space > 0);
        let need = claim.need() - if has_frame { claim.body } else { 0 };
        self.spent + self.earmarked + need <= self.limits[claim.tier as usize]
    }

    #[inline]
    pub(super) fn pay(&mut self, cost: u64) {
        self.spent += cost;
        debug_assert!(self.spent <= self.limits[Tier::Awaited as usize], "only available credit is spent");
    }

    /// Pays for one recipient of a broadcast. Its body is paid with the frame, which may join several earmarked ones.
    #[inline]
    pub(super) fn pay_recipient(&mut self, ticket: u64, body: u64, max_recipients: u16) {
        self.pay(MESSAGE_OVERHEAD);
        match &mut self.open_frame {
            Some((open, space @ 1..)) if *open == ticket => *space -= 1,
            frame => {
                *frame = Some((ticket, max_recipients - 1));
                self.earmarked += body;
            }
        }
    }

    pub(super) fn end_frames(&mut self) {
        self.earmarked = 0;
        self.open_frame = None;
    }

    pub(super) fn start_waiting(&mut self, mailbox: u64, ticket: u64, claim: Claim) -> Place {
        let place = Place { tier: claim.tier, class: SizeClass::of(claim.need()), ticket, mailbox };
        self.waiting.insert(place, claim);
        self.tier_mut(claim.tier).waiting += claim.weight();
        place
    }

    pub(super) fn stop_waiting(&mut self, place: Place) {
        let claim = self.waiting.remove(&place).expect("a flow leaves its place once");
        self.tier_mut(claim.tier).waiting -= claim.weight();
    }

    /// Returns the oldest message of each tier and size.
    fn fronts(&self) -> impl Iterator<Item = (&Place, &Claim)> {
        std::iter::successors(self.waiting.first_key_value(), |(place, _)| {
            let last = Place { ticket: u64::MAX, ..**place };
            self.waiting.range((Bound::Excluded(last), Bound::Unbounded)).next()
        })
    }

    /// Returns the flow with the oldest message that has credit. The recipients of a broadcast thus follow each other.
    pub(super) fn next_mailbox(&self) -> Option<u64> {
        let (place, _) =
            self.fronts().filter(|(_, claim)| self.can_pay(claim)).min_by_key(|(place, _)| place.ticket)?;
        Some(place.mailbox)
    }

    pub(super) fn mailboxes_in(&self, tier: Tier) -> Vec<u64> {
        self.waiting.keys().filter(|place| place.tier == tier).map(|place| place.mailbox).collect()
    }

    /// Returns the next demand of a tier, if the last one has its answer.
    pub(super) fn demand(&mut self, tier: Tier) -> Option<CreditDemand> {
        let state = self.tiers.as_ref()?[tier as usize];
        let (answered, is_served) = state.answer;
        if answered < state.demanded || is_served && state.waiting == 0 {
            return None;
        }
        let mut fronts = self.fronts().filter(|(place, _)| place.tier == tier);
        let first = if is_served {
            fronts.min_by_key(|(place, _)| place.ticket)?.1.need()
        } else {
            // The peer may have memory for a smaller message, and must not reserve any for a message that has left.
            let smallest = fronts.next().map_or(0, |(_, claim)| claim.need());
            drop(fronts);
            Some(smallest).filter(|smallest| *smallest < state.first)?
        };
        let state = self.tier_mut(tier);
        state.demanded += 1;
        state.first = first;
        Some(CreditDemand { tier, seq: state.demanded, first, total: state.waiting })
    }

    /// Returns whether the peer has just run out of memory for the tier.
    pub(super) fn on_grant(&mut self, grant: CreditGrant, now: Instant) -> bool {
        let is_repeated = grant.limit == self.limits[grant.tier as usize];
        for (limit, steps) in self.limits[grant.tier as usize..].iter_mut().zip(0..) {
            *limit = (*limit).max(grant.limit + steps * self.initial_window);
        }
        let state = self.tier_mut(grant.tier);
        state.answer = state.answer.max((grant.seq.min(state.demanded), grant.is_served));
        let before = state.refused_at;
        state.refused_at = if state.answer.1 { None } else { before.filter(|_| !is_repeated).or(Some(now)) };
        before.is_none() && state.refused_at.is_some()
    }

    /// Returns the time since which the peer has no memory for a tier, and has not shown progress by repeating that.
    pub(super) fn refused_at(&self, tier: Tier) -> Option<Instant> {
        self.tiers.as_ref()?[tier as usize].refused_at
    }

    /// Returns the unused credit beyond the free part. It takes memory from the budgets of the peer.
    pub(super) fn surplus(&self) -> u64 {
        let needed = self.spent + self.earmarked + free_credit(Tier::Awaited, self.initial_window);
        self.limits[Tier::Awaited as usize].saturating_sub(needed)
    }

    /// Gives back the credit from the budgets, and returns the sum of all such credit. If the session `is_active`, it
    /// keeps twice as much as it has used since the last call.
    pub(super) fn give_back(&mut self, is_active: bool) -> Option<u64> {
        let kept = if is_active { 2 * (self.spent - self.spent_before) } else { 0 };
        let idle = self.surplus().saturating_sub(kept);
        self.spent += idle;
        self.spent_before = self.spent;
        self.returned += idle;
        (idle > 0).then_some(self.returned)
    }
}
