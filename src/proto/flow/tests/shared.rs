//! Shared credit: both sides of several sessions, whose frames arrive in any order.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Instant;

use fastrand::Rng;

use crate::proto::flow::*;
use crate::test_env::seeds;
use crate::wire::credit::{CreditDemand, CreditGrant, MailboxLimits, ReadReport};

const LIMITS: InboundLimits = InboundLimits {
    window: 1000,
    max_window: 64_000,
    max_flows: 1,
    max_message: 20_000,
    max_windows: 50_000,
    max_large: 10_000,
};
const CAPACITY: MailboxLimits = MailboxLimits { messages: 16, bytes: 30_000, flows: 100 };
const MAX_COST: u64 = LIMITS.max_message + MESSAGE_OVERHEAD;
const MAX_RECIPIENTS: u16 = 5;
const MAILBOXES: u64 = 12;

/// Size of each of the two budgets of the node.
const BUDGET: u64 = 60_000;

fn pool() -> CreditPool {
    CreditPool::new(BUDGET, BUDGET).with_space_for(MAX_COST)
}

fn receiver(session: u64) -> SharedReceiver<Letter> {
    SharedReceiver::new(session, LIMITS, CAPACITY)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Letter {
    id: u64,
    size: usize,
    is_broadcast: bool,
}

impl Letter {
    fn cost(self) -> u64 {
        self.size as u64 + MESSAGE_OVERHEAD
    }
}

#[derive(Debug)]
enum Frame {
    Data(Letter, Vec<(u64, u64)>),
    Blocked { mailbox: u64, sent: u64, limit: u64 },
    Demand(CreditDemand),
    Returned(u64),
    Grant(CreditGrant),
    Report(u64, ReadReport),
}

#[derive(Default)]
struct Mailbox {
    /// Messages that were offered and not read, and the delivered part of them.
    expected: VecDeque<Letter>,
    unread: VecDeque<Letter>,
    reads: u64,
    owes_notice: bool,
}

struct Session {
    sender: FlowSender<Letter>,
    receiver: SharedReceiver<Letter>,
    outputs: Vec<Output<Letter>>,
    frames: Vec<Frame>,
    mailboxes: Vec<Mailbox>,
}

impl Session {
    fn new(id: u64) -> Self {
        let mut sender = FlowSender::new(LIMITS.window, LIMITS.max_flows, 1 << 40, 1 << 40);
        sender.share_credit(CAPACITY);
        sender.set_connected(true, &mut Vec::new());
        let mailboxes = (0..MAILBOXES).map(|_| Mailbox::default()).collect();
        Self { sender, receiver: receiver(id), outputs: Vec::new(), frames: Vec::new(), mailboxes }
    }

    fn offer(&mut self, letter: Letter, mailboxes: &[u64]) {
        let shared = letter.is_broadcast.then(|| self.sender.start_broadcast(MAX_RECIPIENTS));
        let mut to = Vec::new();
        for &mailbox in mailboxes {
            self.mailboxes[mailbox as usize].expected.push_back(letter);
            let request = SendRequest { shared, ..SendRequest::new(mailbox, letter.size, Buffer::Small, true) };
            if let SendResult::Accepted(number) = self.sender.offer(request, || letter, &mut self.outputs) {
                to.push((mailbox, number));
            }
        }
        self.write(BTreeMap::from([(letter, to)]));
    }

    fn write(&mut self, accepted: BTreeMap<Letter, Vec<(u64, u64)>>) {
        for (letter, to) in accepted {
            for to in to.chunks(MAX_RECIPIENTS.into()) {
                if letter.is_broadcast {
                    self.sender.add_shared_frame(letter.size, to.len(), Buffer::Small);
                }
                self.frames.push(Frame::Data(letter, to.to_vec()));
            }
        }
        self.sender.end_frames();
    }

    fn settle(&mut self, pool: &mut CreditPool) {
        self.sender.settle(&mut self.outputs);
        let mut accepted = BTreeMap::<_, Vec<_>>::new();
        for output in self.outputs.drain(..) {
            match output {
                Output::Write(it) => accepted.entry(it.item).or_default().push((it.mailbox, it.number)),
                Output::RequestCredit { mailbox, sent, limit, .. } => {
                    self.frames.push(Frame::Blocked { mailbox, sent, limit })
                }
                Output::DemandSharedCredit(demand) => self.frames.push(Frame::Demand(demand)),
                Output::Full { .. } => {}
                other => panic!("{other:?}"),
            }
        }
        self.write(accepted);
        let SharedOutputs { grants, reports, notices } = self.receiver.settle(pool);
        self.frames.extend(grants.into_iter().flatten().map(Frame::Grant));
        self.frames.extend(reports.into_iter().map(|(mailbox, report)| Frame::Report(mailbox, report)));
        for notice in notices {
            self.mailboxes[notice.mailbox as usize].owes_notice = true;
        }
    }

    fn receive(&mut self, frame: Frame) {
        let receiver = &mut self.receiver;
        match frame {
            Frame::Data(item, to) => {
                let body = item.is_broadcast.then(|| receiver.start_broadcast(item.size as u64).unwrap());
                for (mailbox, number) in to {
                    let mut ready = Vec::new();
                    let batch =
                        ReceivedMessages { mailbox, number, messages: 1, cost: item.cost(), body: body.clone(), item };
                    receiver.receive(batch, &mut ready).unwrap();
                    self.mailboxes[mailbox as usize].unread.extend(ready);
                }
                if let Some(body) = body {
                    receiver.end_broadcast(body);
                }
            }
            Frame::Blocked { mailbox, sent, limit } => receiver.on_blocked(mailbox, sent, limit).unwrap(),
            Frame::Demand(demand) => receiver.on_demand(demand).unwrap(),
            Frame::Returned(total) => receiver.on_shared_credit_returned(total).unwrap(),
            Frame::Grant(grant) => self.sender.on_grant(grant, Instant::now(), &mut self.outputs),
            Frame::Report(mailbox, report) => self.sender.on_report(mailbox, report, Instant::now(), &mut self.outputs),
        }
    }

    fn read(&mut self, serial: u64) {
        let mailbox = &mut self.mailboxes[serial as usize];
        let letter = mailbox.unread.pop_front();
        if std::mem::take(&mut mailbox.owes_notice) {
            self.receiver.on_reader(serial, letter.is_none());
        }
        if let Some(letter) = letter {
            assert_eq!(mailbox.expected.pop_front(), Some(letter));
            mailbox.reads += 1;
            self.receiver.read(serial, 1, letter.cost());
        }
    }

    /// Returns the memory of the unread messages, with each body counted once.
    fn unread(&self) -> u64 {
        let letters: Vec<_> = self.mailboxes.iter().flat_map(|mailbox| &mailbox.unread).collect();
        let bodies: usize = BTreeSet::from_iter(&letters).iter().map(|letter| letter.size).sum();
        bodies as u64 + letters.len() as u64 * MESSAGE_OVERHEAD
    }
}

struct Node {
    rng: Rng,
    pool: CreditPool,
    sessions: Vec<Session>,
}

impl Node {
    /// Takes one random step, in which only the first mailboxes of each session are read.
    fn step(&mut self, readers: u64) {
        let Self { rng, pool, sessions } = self;
        let at = rng.usize(..sessions.len());
        let session = &mut sessions[at];
        match rng.u16(..500) {
            0 => session.frames.extend(session.sender.give_back().map(Frame::Returned)),
            1..10 => session.receiver.check_readers(usize::MAX, |serial| session.mailboxes[serial as usize].reads),
            10..350 if !session.frames.is_empty() => {
                let frame = session.frames.swap_remove(rng.usize(..session.frames.len()));
                session.receive(frame);
            }
            _ => session.read(rng.u64(..readers)),
        }
        session.settle(pool);
        while let Some(admitted) = { pool.admitted_sessions().next() } {
            sessions[admitted as usize].settle(pool);
        }
        assert!(pool.used() <= 2 * BUDGET + 9 * MAX_COST / 4 + 2 * LIMITS.window, "{pool:?}");
    }

    fn run_until_read(&mut self, readers: u64) {
        for _ in 0..200_000 {
            if self.sessions.iter().all(|it| it.mailboxes[..readers as usize].iter().all(|it| it.expected.is_empty())) {
                return;
            }
            self.step(readers);
        }
        panic!("a mailbox that is read gets no credit: {:?}", self.pool);
    }
}

#[test]
#[cfg_attr(not(feature = "_slow-tests"), ignore = "slow")]
fn read_mailboxes_get_all_messages_while_unread_ones_stay_within_the_budget() {
    for seed in seeds(0..30) {
        println!("seed {seed}");
        let mut rng = Rng::with_seed(seed);
        let sessions = (0..rng.u64(1..4)).map(Session::new).collect();
        let mut node = Node { rng: rng.fork(), pool: pool(), sessions };
        let readers = rng.u64(1..=MAILBOXES);
        for id in 0..150 {
            let size = rng.choice([0, 0, 100, 872, 873, 5000, LIMITS.max_message as usize]).unwrap();
            let letter = Letter { id, size, is_broadcast: rng.bool() };
            let to = rng.choose_multiple(0..MAILBOXES, if letter.is_broadcast { 8 } else { 1 });
            let session = rng.choice(&mut node.sessions).unwrap();
            session.offer(letter, &to);
            session.settle(&mut node.pool);
            for _ in 0..rng.usize(..40) {
                node.step(readers);
            }
            let unread = node.sessions.iter().map(|it| it.unread().saturating_sub(6 * LIMITS.window));
            assert!(unread.sum::<u64>() <= node.pool.used());
        }
        node.run_until_read(readers);
        node.run_until_read(MAILBOXES);
        for _ in 0..50_000 {
            if node.pool.used() > 0 {
                node.step(MAILBOXES);
            }
        }
        assert_eq!(node.pool.used(), 0, "idle sessions return their credit");
    }
}

fn message(mailbox: u64, cost: u64) -> ReceivedMessages<Letter> {
    let item = Letter { id: 0, size: 0, is_broadcast: false };
    ReceivedMessages { mailbox, number: 0, messages: 1, cost, body: None, item }
}

#[test]
fn one_byte_beyond_the_highest_limit_is_a_violation() {
    let mut receiver = receiver(0);
    assert_eq!(receiver.receive(message(1, 6 * LIMITS.window), &mut Vec::new()), Ok(()));
    assert_eq!(receiver.receive(message(2, 1), &mut Vec::new()), Err(Violation::CreditExceeded));
    assert_eq!(receiver.start_broadcast(1).err(), Some(Violation::CreditExceeded));
    assert_eq!(receiver.discard(1, 1, None), Err(Violation::CreditExceeded));
    assert_eq!(receiver.on_shared_credit_returned(1), Err(Violation::CreditExceeded));
}

#[test]
fn repeated_demands_stay_within_the_budgets_of_their_peer() {
    let mut pool = CreditPool::new(1 << 30, BUDGET).with_space_for(MAX_COST);
    let mut receiver = receiver(0);
    for (seq, tier) in (1..1000).zip(Tier::ALL.into_iter().cycle()) {
        receiver.on_demand(CreditDemand { tier, seq, first: 100, total: u64::MAX >> 2 }).unwrap();
        receiver.settle(&mut pool);
    }
    let awaited = (BUDGET / 4 + 5 * MAX_COST / 4) / 2;
    assert!(pool.used() <= LIMITS.max_windows + LIMITS.max_large + awaited + 300, "{pool:?}");
    let too_large = CreditDemand { tier: Tier::Any, seq: 1000, first: 2 * MAX_COST, total: 0 };
    assert_eq!(receiver.on_demand(too_large), Err(Violation::TooLarge));
    receiver.end(&mut pool);
    assert_eq!((pool.used(), pool.admitted_sessions().count()), (0, 0));
}

#[test]
fn unread_messages_count_after_the_end_of_their_session() {
    let mut pool = pool();
    let mut receiver = receiver(0);
    for mailbox in [1, 2] {
        receiver.receive(message(mailbox, 2000), &mut Vec::new()).unwrap();
    }
    receiver.end(&mut pool);
    assert_eq!(pool.used(), 4000);
    receiver.read(1, 1, 2000);
    receiver.settle(&mut pool);
    assert_eq!(pool.used(), 2000);
    receiver.close(2);
    receiver.settle(&mut pool);
    assert_eq!(pool.used(), 0);
}
