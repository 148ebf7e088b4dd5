//! Both sides of several sessions, whose frames arrive in any order.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Instant;

use fastrand::Rng;

use super::*;
use crate::test_env::seeds;
use crate::wire::credit::{CreditDemand, CreditGrant, ReadReport};

const MAX_RECIPIENTS: u16 = 5;
const MAILBOXES: u64 = LIMITS.capacity.flows as u64;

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
    /// A message with its recipients, and its space in the send buffer.
    Data(Letter, Vec<(u64, u64)>, u64),
    Blocked {
        mailbox: u64,
        sent: u64,
        limit: u64,
    },
    Demand(CreditDemand),
    Returned(u64),
    Grant(CreditGrant),
    Report(u64, ReadReport),
    Closed(u64),
}

#[derive(Default)]
struct Mailbox {
    /// Messages that were offered and not read, and the delivered part of them.
    expected: VecDeque<Letter>,
    unread: VecDeque<Letter>,
    reads: u64,
    owes_notice: bool,
    is_closed: bool,
}

impl Mailbox {
    fn is_done(&self) -> bool {
        self.is_closed || self.expected.is_empty()
    }
}

struct Session {
    sender: FlowSender<Letter>,
    receiver: FlowReceiver<Letter>,
    outputs: Vec<Output<Letter>>,
    frames: Vec<Frame>,
    mailboxes: Vec<Mailbox>,
    /// Messages that had to wait, with their mailboxes.
    tickets: Vec<(u64, BlockedSendId)>,
}

impl Session {
    fn new(id: u64, send_buffer: u64) -> Self {
        let mut sender = FlowSender::new(LIMITS.window, LIMITS.capacity, send_buffer, send_buffer);
        sender.set_connected(true, &mut Vec::new());
        let mailboxes = (0..MAILBOXES).map(|_| Mailbox::default()).collect();
        let receiver = FlowReceiver::new(id, LIMITS);
        Self { sender, receiver, outputs: Vec::new(), frames: Vec::new(), mailboxes, tickets: Vec::new() }
    }

    fn offer(&mut self, letter: Letter, mailboxes: &[u64], wait: bool) {
        let shared = letter.is_broadcast.then(|| self.sender.start_broadcast(MAX_RECIPIENTS));
        let mut to = Vec::new();
        for &mailbox in mailboxes {
            let state = &mut self.mailboxes[mailbox as usize];
            let request = SendRequest { shared, ..SendRequest::new(mailbox, letter.size, Buffer::Small, wait) };
            match self.sender.offer(request, || letter, &mut self.outputs) {
                SendResult::Accepted(number) => to.push((mailbox, number)),
                SendResult::Blocked(ticket) => self.tickets.push((mailbox, ticket)),
                SendResult::Full if !wait => continue,
                SendResult::Closed if state.is_closed => continue,
                other => panic!("{other:?}"),
            }
            state.expected.push_back(letter);
        }
        self.write(BTreeMap::from([(letter, to)]));
    }

    fn write(&mut self, accepted: BTreeMap<Letter, Vec<(u64, u64)>>) {
        for (letter, to) in accepted {
            for to in to.chunks(MAX_RECIPIENTS.into()) {
                let cost = match letter.is_broadcast {
                    true => self.sender.add_shared_frame(letter.size, to.len(), Buffer::Small),
                    false => letter.cost(),
                };
                self.sender.take_gaps(to);
                self.frames.push(Frame::Data(letter, to.to_vec(), cost));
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
                Output::RequestReport { mailbox, sent, limit } => {
                    self.frames.push(Frame::Blocked { mailbox, sent, limit })
                }
                Output::DemandCredit(demand) => self.frames.push(Frame::Demand(demand)),
                Output::Full { .. } => {}
                Output::Rejected { mailbox, .. } => assert!(self.mailboxes[mailbox as usize].is_closed),
            }
        }
        self.write(accepted);
        let ReceiverOutputs { grants, reports, notices } = self.receiver.settle(pool);
        self.frames.extend(grants.into_iter().flatten().map(Frame::Grant));
        self.frames.extend(reports.into_iter().map(|(mailbox, report)| Frame::Report(mailbox, report)));
        for notice in notices {
            self.mailboxes[notice.mailbox as usize].owes_notice = true;
        }
    }

    fn receive(&mut self, frame: Frame) {
        let receiver = &mut self.receiver;
        match frame {
            Frame::Data(item, to, cost) => {
                self.sender.written(cost, Buffer::Small, &mut self.outputs);
                let body = item.is_broadcast.then(|| receiver.start_broadcast(item.size as u64).unwrap());
                for (mailbox, number) in to {
                    if self.mailboxes[mailbox as usize].is_closed {
                        self.frames.extend(receiver.reject(mailbox).then_some(Frame::Closed(mailbox)));
                        receiver.discard(1, item.cost(), body.clone()).unwrap();
                        continue;
                    }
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
            Frame::Closed(mailbox) => self.sender.on_mailbox_closed(mailbox, &mut self.outputs),
            Frame::Blocked { mailbox, .. } if self.mailboxes[mailbox as usize].is_closed => {
                self.frames.push(Frame::Closed(mailbox))
            }
            Frame::Blocked { mailbox, sent, limit } => receiver.on_blocked(mailbox, sent, limit).unwrap(),
            Frame::Demand(demand) => receiver.on_demand(demand).unwrap(),
            Frame::Returned(total) => receiver.on_credit_returned(total).unwrap(),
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

    /// Cancels the last message that had to wait, unless it is accepted.
    fn cancel(&mut self) {
        let Some((mailbox, ticket)) = self.tickets.pop() else { return };
        let cancelled = self.sender.cancel(mailbox, ticket, &mut self.outputs);
        self.mailboxes[mailbox as usize].expected.retain(|letter| Some(*letter) != cancelled);
    }

    fn close(&mut self, serial: u64) {
        self.mailboxes[serial as usize] = Mailbox { is_closed: true, ..Mailbox::default() };
        self.frames.extend(self.receiver.close(serial).then_some(Frame::Closed(serial)));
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
        let Self { rng, sessions, .. } = self;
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
        self.settle(at);
    }

    fn settle(&mut self, at: usize) {
        let Self { pool, sessions, .. } = self;
        sessions[at].settle(pool);
        while let Some(admitted) = { pool.admitted_sessions().next() } {
            sessions[admitted as usize].settle(pool);
        }
        assert!(pool.used() <= MAX_POOL, "{pool:?}");
    }

    /// Offers a random message, and takes some steps.
    fn offer(&mut self, id: u64, wait: bool, readers: u64) {
        let Self { rng, sessions, .. } = self;
        let size = rng.choice([0, 0, 100, 872, 873, 5000, LIMITS.max_message as usize]).unwrap();
        let letter = Letter { id, size, is_broadcast: rng.bool() };
        let to = rng.choose_multiple(0..MAILBOXES, if letter.is_broadcast { 8 } else { 1 });
        let at = rng.usize(..sessions.len());
        sessions[at].offer(letter, &to, wait);
        self.settle(at);
        for _ in 0..self.rng.usize(..40) {
            self.step(readers);
        }
        let unread = self.sessions.iter().map(|it| it.unread().saturating_sub(FREE_CREDIT));
        assert!(unread.sum::<u64>() <= self.pool.used());
    }

    /// Ends a session, and drops its messages. Everything in flight is lost, and a new session takes its place.
    fn replace(&mut self, at: usize, session: Session) {
        let mut receiver = std::mem::replace(&mut self.sessions[at], session).receiver;
        receiver.end(&mut self.pool);
        for mailbox in receiver.mailboxes() {
            receiver.close(mailbox);
        }
        receiver.settle(&mut self.pool);
        self.settle(at);
    }

    /// Checks that the first mailboxes get all messages, then that all do, and then that no credit remains.
    fn drain(&mut self, readers: u64) {
        self.run_until_read(readers);
        self.run_until_read(MAILBOXES);
        for _ in 0..50_000 {
            if self.pool.used() > 0 {
                self.step(MAILBOXES);
            }
        }
        assert_eq!(self.pool.used(), 0, "idle sessions return their credit");
    }

    fn run_until_read(&mut self, readers: u64) {
        for _ in 0..200_000 {
            if self.sessions.iter().all(|it| it.mailboxes[..readers as usize].iter().all(Mailbox::is_done)) {
                return;
            }
            self.step(readers);
        }
        panic!("a mailbox that is read gets no credit: {:?}", self.pool);
    }
}

#[test]
#[ignore = "slow"]
fn read_mailboxes_get_all_messages_while_unread_ones_stay_within_the_budget() {
    for seed in seeds(0..30) {
        println!("seed {seed}");
        let mut rng = Rng::with_seed(seed);
        let sessions = (0..rng.u64(1..4)).map(|id| Session::new(id, 1 << 40)).collect();
        let mut node = Node { rng: rng.fork(), pool: pool(), sessions };
        let readers = rng.u64(1..=MAILBOXES);
        for id in 0..150 {
            node.offer(id, true, readers);
        }
        node.drain(readers);
    }
}

/// The send buffer is small, so that messages also wait for it.
#[test]
#[ignore = "slow"]
fn messages_stay_ordered_and_bounded_while_sends_mailboxes_and_sessions_end() {
    let new_session = |at: usize| Session::new(at as u64, 4000);
    for seed in seeds(0..40) {
        println!("seed {seed}");
        let mut rng = Rng::with_seed(seed);
        let mut node = Node { rng: rng.fork(), pool: pool(), sessions: (0..2).map(new_session).collect() };
        let readers = rng.u64(1..=MAILBOXES);
        for id in 0..150 {
            node.offer(id, rng.u8(..4) > 0, readers);
            let at = rng.usize(..node.sessions.len());
            match rng.u8(..100) {
                0 => node.replace(at, new_session(at)),
                1..5 => node.sessions[at].close(rng.u64(..MAILBOXES)),
                5..30 => node.sessions[at].cancel(),
                _ => {}
            }
            node.settle(at);
        }
        node.drain(readers);
    }
}
