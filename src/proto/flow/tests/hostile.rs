//! The receiving side with senders that ignore the protocol.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use proptest::prelude::*;

use super::*;
use crate::test_env::seeds;
use crate::wire::credit::CreditDemand;

/// The largest number in a frame.
const MAX_NUMBER: u64 = (1 << 62) - 1;

const SESSIONS: usize = 2;

/// An action of such a peer, or of the mailboxes to which it sends.
#[derive(Clone, Debug)]
enum Action {
    /// The number is relative to the next expected one.
    Receive {
        mailbox: u64,
        number: u64,
        messages: u64,
        size: Size,
    },
    Broadcast {
        to: Vec<u64>,
        size: Size,
    },
    RequestReport {
        mailbox: u64,
        sent: u64,
        limit: u64,
    },
    Demand {
        tier: Tier,
        seq: u64,
        first: u64,
        total: u64,
    },
    Return(Size),
    Read {
        mailbox: u64,
    },
    Wait {
        mailbox: u64,
    },
    Close {
        mailbox: u64,
    },
    CheckReaders,
    End,
}

#[derive(Clone, Copy, Debug)]
enum Size {
    Any(u64),
    /// Relative to the unused credit, so that the peer often comes close to a violation.
    Near(i64),
}

/// The receiving side of a session with such a peer.
struct Victim {
    id: u64,
    flows: FlowReceiver<(u64, u64)>,
    /// Number and cost of the messages in each unread batch.
    queues: BTreeMap<u64, VecDeque<(u64, u64)>>,
    closed: BTreeSet<u64>,
    /// The highest limit that the peer knows, and the credit that it has used or returned.
    limit: u64,
    spent: u64,
    returned: u64,
}

impl Victim {
    fn new(id: u64) -> Self {
        let flows = FlowReceiver::new(id, LIMITS);
        Self { id, flows, queues: BTreeMap::new(), closed: BTreeSet::new(), limit: FREE_CREDIT, spent: 0, returned: 0 }
    }

    fn resolve(&self, size: Size) -> u64 {
        match size {
            Size::Any(size) => size,
            Size::Near(offset) => self.limit.saturating_sub(self.spent).saturating_add_signed(offset),
        }
    }

    fn receive(
        &mut self,
        [mailbox, number, messages]: [u64; 3],
        size: u64,
        body: Option<BodyCredit>,
    ) -> Result<(), Violation> {
        let cost = size + messages * MESSAGE_OVERHEAD;
        self.spent += messages * MESSAGE_OVERHEAD;
        if self.closed.contains(&mailbox) {
            self.flows.reject(mailbox);
            return self.flows.discard(messages, cost, body);
        }
        let number = MAX_NUMBER.min(self.flows.next_number(mailbox) + number);
        let mut ready = Vec::new();
        self.flows
            .receive(ReceivedMessages { mailbox, number, messages, cost, body, item: (messages, cost) }, &mut ready)?;
        self.queues.entry(mailbox).or_default().extend(ready);
        Ok(())
    }

    fn apply(&mut self, action: Action) -> Result<(), Violation> {
        match action {
            Action::Receive { mailbox, number, messages, size } => {
                let size = self.resolve(size).min(LIMITS.max_message);
                self.spent += size;
                self.receive([mailbox, number, messages], size, None)?;
            }
            Action::Broadcast { to, size } => {
                let size = self.resolve(size).min(LIMITS.max_message);
                self.spent += size;
                let body = self.flows.start_broadcast(size)?;
                let result = to.into_iter().try_for_each(|to| self.receive([to, 0, 1], size, Some(body.clone())));
                self.flows.end_broadcast(body);
                result?;
            }
            Action::RequestReport { mailbox, .. } if self.closed.contains(&mailbox) => {}
            Action::RequestReport { mailbox, sent, limit } => self.flows.on_blocked(mailbox, sent, limit)?,
            Action::Demand { tier, seq, first, total } => {
                self.flows.on_demand(CreditDemand { tier, seq, first, total })?
            }
            Action::Return(size) => {
                let size = self.resolve(size).min(MAX_NUMBER - self.returned);
                self.spent += size;
                self.returned += size;
                self.flows.on_credit_returned(self.returned)?;
            }
            Action::Read { mailbox } => {
                if let Some((messages, cost)) = self.queues.entry(mailbox).or_default().pop_front() {
                    self.flows.read(mailbox, messages, cost);
                }
            }
            Action::Wait { mailbox } => self.flows.on_reader(mailbox, true),
            Action::Close { mailbox } => {
                self.closed.insert(mailbox);
                self.queues.remove(&mailbox);
                self.flows.close(mailbox);
            }
            Action::CheckReaders => self.flows.check_readers(usize::MAX, |_| 0),
            Action::End => {}
        }
        Ok(())
    }

    fn settle(&mut self, pool: &mut CreditPool) {
        for grant in self.flows.settle(pool).grants.into_iter().flatten() {
            self.limit = self.limit.max(grant.limit + (Tier::Awaited as u64 - grant.tier as u64) * LIMITS.window);
        }
    }

    /// Returns the memory beyond the free credit that the peer has taken, or may take.
    fn claimed(&self) -> u64 {
        (self.flows.unread_bytes() + self.limit.saturating_sub(self.spent)).saturating_sub(FREE_CREDIT)
    }

    /// Ends the session, and then drops its messages.
    fn end(&mut self, pool: &mut CreditPool) {
        self.flows.end(pool);
        for mailbox in self.flows.mailboxes() {
            self.flows.close(mailbox);
        }
        self.flows.settle(pool);
    }
}

fn action() -> impl Strategy<Value = Action> {
    let mailbox = || prop_oneof![9 => 0..4u64, 1 => 0..=u64::from(LIMITS.capacity.flows)];
    let number = |max| prop_oneof![30 => 0..max, 1 => 0..=MAX_NUMBER, 1 => Just(MAX_NUMBER)];
    let size = || prop_oneof![4 => number(600).prop_map(Size::Any), 1 => (-2000..10i64).prop_map(Size::Near)];
    let tier = proptest::sample::select(Tier::ALL.to_vec());
    prop_oneof![
        16 => (mailbox(), prop_oneof![4 => Just(0), 1 => number(3)], 1..3u64, size())
            .prop_map(|(mailbox, number, messages, size)| Action::Receive { mailbox, number, messages, size }),
        6 => (proptest::collection::vec(mailbox(), 1..5), size()).prop_map(|(to, size)| Action::Broadcast { to, size }),
        6 => (mailbox(), number(20_000), number(20_000), any::<u8>()).prop_map(|(mailbox, sent, window, below)| {
            Action::RequestReport { mailbox, sent, limit: if below == 0 { sent / 2 } else { MAX_NUMBER.min(sent + window) } }
        }),
        12 => (tier, number(1000), number(MAX_COST), number(200_000))
            .prop_map(|(tier, seq, first, total)| Action::Demand { tier, seq, first, total }),
        3 => size().prop_map(Action::Return),
        20 => mailbox().prop_map(|mailbox| Action::Read { mailbox }),
        2 => mailbox().prop_map(|mailbox| Action::Wait { mailbox }),
        1 => mailbox().prop_map(|mailbox| Action::Close { mailbox }),
        3 => Just(Action::CheckReaders),
        1 => Just(Action::End),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: seeds(0..40).count() as u32,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    /// Any input of a peer, with any numbers and in any order, is either a violation or handled. The pool covers all unread
    /// messages and all credit, stays within its budgets, and gets everything back.
    #[test]
    fn arbitrary_peer_input_stays_within_credit_limits(
        actions in proptest::collection::vec((0..SESSIONS, action()), 1..300)
    ) {
        let mut pool = pool();
        let mut ids = 0..;
        let mut victims: Vec<_> = ids.by_ref().take(SESSIONS).map(Victim::new).collect();
        for (session, action) in actions {
            let victim = &mut victims[session];
            let ends = matches!(action, Action::End);
            let result = victim.apply(action);
            prop_assert!(result != Err(Violation::CreditExceeded) || victim.spent > victim.limit, "it had the credit");
            if result.is_err() || ends {
                victim.end(&mut pool);
                *victim = Victim::new(ids.next().unwrap());
            }
            victim.settle(&mut pool);
            while let Some(admitted) = { pool.admitted_sessions().next() } {
                victims.iter_mut().find(|victim| victim.id == admitted).expect("its session runs").settle(&mut pool);
            }
            prop_assert!(pool.used() <= MAX_POOL, "{:?}", pool);
            prop_assert!(victims.iter().map(Victim::claimed).sum::<u64>() <= pool.used(), "{:?}", pool);
        }
        for victim in &mut victims {
            victim.end(&mut pool);
        }
        prop_assert_eq!((pool.used(), pool.transfers, pool.admitted_sessions().count()), (0, 0, 0));
    }
}
