//! The receiving side alone.

use super::*;
use crate::wire::credit::{CreditDemand, CreditGrant};

/// A message is represented by its cost.
struct Receiver {
    flows: FlowReceiver<u64>,
    pool: CreditPool,
    ready: Vec<u64>,
    demands: u64,
    /// The window in the last report.
    window: u64,
}

impl Receiver {
    fn new(limits: InboundLimits, pool: CreditPool) -> Self {
        Self { flows: FlowReceiver::new(0, limits), pool, ready: Vec::new(), demands: 0, window: limits.window }
    }

    /// Returns a receiver that has granted more credit than any test uses.
    fn with_credit() -> Self {
        let mut receiver = Self::new(InboundLimits { max_windows: 1 << 30, ..LIMITS }, CreditPool::new(1 << 40, 0));
        assert!(receiver.demand(Tier::Any, 1, 1 << 29).is_served);
        receiver
    }

    fn receive(&mut self, mailbox: u64, number: u64, messages: u64, cost: u64) -> Result<(), Violation> {
        let batch = ReceivedMessages { mailbox, number, messages, cost, body: None, item: cost };
        self.flows.receive(batch, &mut self.ready)
    }

    fn settle(&mut self) -> ReceiverOutputs {
        let outputs = self.flows.settle(&mut self.pool);
        self.window = outputs.reports.last().map_or(self.window, |(_, report)| report.window);
        outputs
    }

    fn demand(&mut self, tier: Tier, first: u64, total: u64) -> CreditGrant {
        self.demands += 1;
        self.flows.on_demand(CreditDemand { tier, seq: self.demands, first, total }).unwrap();
        self.settle().grants[tier as usize].expect("each demand has a response")
    }

    /// Reads a message of the first mailbox, and returns the window that its sender then knows.
    fn read(&mut self, cost: u64) -> u64 {
        self.flows.read(1, 1, cost);
        self.settle();
        self.window
    }

    /// In each round, the sender fills the window and asks for one more byte, and the mailbox is read at once. Returns the
    /// windows.
    fn transfer(&mut self, rounds: u64) -> Vec<u64> {
        let mut sent = 0;
        let round = |number| {
            let cost = self.window;
            sent += cost;
            self.receive(1, number, 1, cost).unwrap();
            self.flows.on_blocked(1, sent, sent + cost + 1).unwrap();
            self.read(cost)
        };
        (0..rounds).map(round).collect()
    }
}

#[test]
fn one_byte_beyond_the_highest_limit_is_a_violation() {
    let mut receiver = Receiver::new(LIMITS, pool());
    assert_eq!(receiver.receive(1, 0, 1, FREE_CREDIT), Ok(()));
    assert_eq!(receiver.receive(2, 0, 1, 1), Err(Violation::CreditExceeded));
    assert_eq!(receiver.flows.start_broadcast(1).err(), Some(Violation::CreditExceeded));
    assert_eq!(receiver.flows.discard(1, 1, None), Err(Violation::CreditExceeded));
    assert_eq!(receiver.flows.on_credit_returned(1), Err(Violation::CreditExceeded));
}

#[test]
fn invalid_frames_are_violations() {
    let mut receiver = Receiver::new(LIMITS, pool());
    assert_eq!(receiver.receive(0, 5, 1, 129), Ok(()));
    assert_eq!(receiver.receive(0, 5, 1, 129), Err(Violation::Duplicate));
    assert_eq!(receiver.flows.on_blocked(0, 2, 1), Err(Violation::TooLarge));
    for mailbox in 1..LIMITS.capacity.flows.into() {
        assert_eq!(receiver.flows.on_blocked(mailbox, 0, 1), Ok(()));
    }
    assert_eq!(receiver.receive(99, 0, 1, 129), Err(Violation::TooManyFlows));
    assert_eq!(receiver.flows.on_blocked(99, 0, 1), Err(Violation::TooManyFlows));
}

/// Consecutive messages are received together and in order, and none of them twice.
#[test]
fn message_runs_are_received_once_and_in_order() {
    let mut receiver = Receiver::new(LIMITS, pool());
    assert_eq!(receiver.receive(1, 2, 2, 301), Ok(()), "early");
    for (number, messages) in [(1, 2), (2, 1), (3, 1), (3, 3), (0, 3), (0, 5)] {
        assert_eq!(receiver.receive(1, number, messages, 700), Err(Violation::Duplicate), "{number}, {messages}");
    }
    assert!(receiver.ready.is_empty() && receiver.flows.has_early_messages());
    assert_eq!(receiver.receive(1, 0, 2, 302), Ok(()));
    assert_eq!(receiver.ready, [302, 301]);
    assert_eq!((receiver.flows.delivered(), receiver.flows.has_early_messages()), (4, false));
    assert_eq!(receiver.receive(1, 3, 2, 700), Err(Violation::Duplicate));
    assert_eq!(receiver.receive(1, 4, 1, 303), Ok(()));
    assert_eq!(receiver.ready, [302, 301, 303]);
}

#[test]
fn closed_mailbox_leaves_no_gap_and_frees_its_early_messages() {
    let mut receiver = Receiver::new(LIMITS, pool());
    receiver.receive(1, 7, 1, FREE_CREDIT).unwrap();
    assert!(receiver.flows.close(1));
    receiver.settle();
    assert!(!receiver.flows.has_early_messages());
    assert_eq!(receiver.receive(2, 0, 1, FREE_CREDIT), Ok(()));
}

#[test]
fn window_of_a_read_flow_grows_to_its_limit() {
    assert_eq!(Receiver::with_credit().transfer(7), [2002, 4006, 8014, 16_030, 32_062, 64_000, 64_000]);
}

#[test]
fn request_that_overtakes_its_messages_grows_the_window_only_after_their_read() {
    let mut receiver = Receiver::with_credit();
    receiver.flows.on_blocked(1, 1000, 2500).unwrap();
    assert_eq!(receiver.settle().reports, []);
    receiver.receive(1, 0, 1, 1000).unwrap();
    assert_eq!(receiver.settle().reports, []);
    assert_eq!(receiver.read(1000), 3000);
}

#[test]
fn window_grows_at_once_to_hold_two_large_messages() {
    let mut receiver = Receiver::with_credit();
    receiver.receive(1, 0, 1, MAX_COST).unwrap();
    receiver.flows.on_blocked(1, MAX_COST, 2 * MAX_COST).unwrap();
    assert_eq!(receiver.read(MAX_COST), 2 * MAX_COST);
}

#[test]
fn window_shrinks_while_its_mailbox_stays_behind() {
    let mut receiver = Receiver::with_credit();
    assert_eq!(receiver.transfer(6).pop(), Some(LIMITS.max_window));
    let mut number = 6;
    for _ in 0..2000 {
        while receiver.flows.unread_bytes() + 1000 <= receiver.window {
            receiver.receive(1, number, 1, 1000).unwrap();
            number += 1;
        }
        receiver.read(1000);
    }
    assert_eq!(receiver.window, LIMITS.max_window / 8);
}

#[test]
fn requests_for_windows_take_nothing_from_the_pool() {
    let mut receiver = Receiver::new(LIMITS, pool());
    for mailbox in 0..LIMITS.capacity.flows.into() {
        receiver.flows.on_blocked(mailbox, 0, 1 << 61).unwrap();
    }
    assert_eq!(receiver.settle().grants, [None; 3]);
    assert_eq!(receiver.pool.used(), 0);
}

#[test]
fn repeated_demands_stay_within_the_budgets_of_their_peer() {
    let mut receiver = Receiver::new(LIMITS, CreditPool::new(1 << 30, BUDGET).with_space_for(MAX_COST));
    for tier in Tier::ALL.into_iter().cycle().take(999) {
        receiver.demand(tier, 100, u64::MAX >> 2);
    }
    let Receiver { mut flows, mut pool, .. } = receiver;
    let awaited = (BUDGET / 4 + 5 * MAX_COST / 4) / 2;
    assert!(pool.used() <= LIMITS.max_windows + LIMITS.max_large + awaited + 300, "{pool:?}");
    let too_large = CreditDemand { tier: Tier::Any, seq: 1000, first: 2 * MAX_COST, total: 0 };
    assert_eq!(flows.on_demand(too_large), Err(Violation::TooLarge));
    flows.end(&mut pool);
    assert_eq!((pool.used(), pool.admitted_sessions().count()), (0, 0));
}

#[test]
fn demand_waits_until_another_session_returns_its_memory() {
    let mut one = Receiver::new(LIMITS, CreditPool::new(10_000, 0));
    assert!(one.demand(Tier::Any, MAX_COST, 0).is_served, "one message may exceed the budget");
    let mut two = Receiver { flows: FlowReceiver::new(2, LIMITS), ..Receiver::new(LIMITS, one.pool) };
    assert!(!two.demand(Tier::Any, 5000, 0).is_served);
    assert_eq!(two.pool.admitted_sessions().next(), None);
    one.flows.end(&mut two.pool);
    assert_eq!(two.pool.admitted_sessions().next(), Some(2));
    assert!(two.settle().grants[0].is_some_and(|grant| grant.is_served && grant.limit >= 9000));
    two.flows.end(&mut two.pool);
    assert_eq!(two.pool.used(), 0);
}

#[test]
fn unread_messages_count_after_the_end_of_their_session() {
    let mut receiver = Receiver::new(LIMITS, pool());
    for mailbox in [1, 2] {
        receiver.receive(mailbox, 0, 1, 2000).unwrap();
    }
    receiver.flows.end(&mut receiver.pool);
    assert_eq!(receiver.pool.used(), 4000);
    receiver.read(2000);
    assert_eq!(receiver.pool.used(), 2000);
    receiver.flows.close(2);
    receiver.settle();
    assert_eq!(receiver.pool.used(), 0);
}
