//! Tests of a sender that violates or exhausts shared credit.
//!
//! Most messages here are *early*: their flow lacks the message with the number 0, so they keep their credit and reach no
//! mailbox.

use std::assert_matches;

use bytes::Bytes;
use tracing::Level;

use super::captured::Log;
use super::fake::{
    FREE_CREDIT, Joined, MAX_VARINT, after_gaps, batch_frame, broadcast_batch_frame, broadcast_frame, closed,
    control_frame, mailbox_call_frame, message_frame, number_schema, schema_frame,
};
use super::flood::resident_kib;
use super::*;
use crate::event_log::target;
use crate::proto::flow::{MESSAGE_OVERHEAD, Violation};
use crate::transport::connection::Sender;
use crate::wire::credit::{CreditDemand, Tier};
use crate::wire::{CloseCode, ControlFrame, MAX_OVERHEAD, StreamKind};

const KIB: u64 = 1024;
const MIB: u64 = 1024 * KIB;
const FREE: u64 = FREE_CREDIT as u64;
const WINDOW: u64 = 32 * KIB;

/// Limits of [`small_budgets`].
const MAX_MESSAGE: u64 = 256 * KIB;
const MAX_DEMAND: u64 = MAX_MESSAGE + MESSAGE_OVERHEAD + 2 * WINDOW;
/// The budgets of the tiers, for the node and for one session. One demand may exceed each of the latter.
const OF_NODE: [u64; 3] = [2 * MIB, 3 * MIB, MIB + (MAX_MESSAGE + MAX_OVERHEAD as u64) * 5 / 4];
const OF_SESSION: [u64; 3] = [MIB, MIB, OF_NODE[2] / 2];

/// A mailbox that has never existed.
const UNKNOWN: u64 = 1 << 40;

fn small_budgets() -> Config {
    Config::with(|config| {
        config.max_message_size = MAX_MESSAGE as usize;
        let flow_control = &mut config.flow_control;
        flow_control.max_window = MIB as usize;
        (flow_control.window_budget_per_peer, flow_control.window_budget) = (MIB as usize, 2 * MIB as usize);
        flow_control.large_message_budget_per_peer = MIB as usize;
        flow_control.large_message_budget = 4 * MIB as usize;
    })
}

/// Returns the credit that A has taken from its budgets.
fn granted(world: &World) -> u64 {
    lock(&world.a.shared().sessions.budgets.credit).used()
}

fn unused_port(world: &World) -> u64 {
    5000 + world.a.stats().events.sessions_started
}

fn zeros(len: u64) -> Vec<u8> {
    vec![0; len as usize]
}

fn serials<M: crate::Message>(mailboxes: &[Mailbox<M>]) -> Vec<u64> {
    mailboxes.iter().map(|mailbox| mailbox.id().serial()).collect()
}

fn demand(tier: Tier, seq: u64, first: u64, total: u64) -> Vec<u8> {
    control_frame(ControlFrame::SharedCreditWanted { demand: CreditDemand { tier, seq, first, total } })
}

fn returned(total: u64) -> Vec<u8> {
    control_frame(ControlFrame::SharedCreditReturned { total })
}

fn blocked(mailbox: u64, sent: u64, limit: u64) -> Vec<u8> {
    control_frame(ControlFrame::Blocked { mailbox, seq: 1, sent, limit })
}

/// Frames on the stream of messages, or on the control stream.
enum Frames {
    Messages(Vec<u8>),
    Control(Vec<u8>),
}

use Frames::{Control, Messages};

/// A session of the attacker, which has declared `u64` as the schema 0.
struct Spender {
    fake: Fake,
    joined: Joined,
    stream: Sender,
    /// The limit of the highest tier, as the grants state it.
    limit: u64,
    /// Cost and number of the messages of [`spend_all`](Self::spend_all).
    spent: u64,
    messages: u64,
    demands: u64,
}

impl Spender {
    /// Each session has a name of its own, and all are on one host.
    async fn join(world: &mut World) -> Self {
        let fake = world.member(&format!("x@10.0.0.9:{}", unused_port(world)));
        let joined = fake.join(&world.a).await;
        assert_eq!(world.next_event().await, SessionChange::Up(fake.id.clone()));
        let stream =
            joined.open(&[vec![StreamKind::Messages.to_byte()], schema_frame(0, &number_schema())].concat()).await;
        Self { fake, joined, stream, limit: FREE, spent: 0, messages: 0, demands: 0 }
    }

    async fn write(&mut self, frames: Frames) {
        // The node may close the connection during the write.
        let _ = match frames {
            Messages(bytes) => self.stream.write(&bytes).await,
            Control(bytes) => self.joined.control.write(&bytes).await,
        };
    }

    /// Sends frames that the node must accept, and returns its responses.
    async fn send(&mut self, frames: Frames) -> Vec<ControlFrame> {
        self.write(frames).await;
        let responses = self.joined.listen(Duration::from_millis(100)).await;
        for frame in &responses {
            if let ControlFrame::SharedCredit { grant } = frame {
                self.limit = self.limit.max(grant.limit + (Tier::Awaited as u64 - grant.tier as u64) * WINDOW);
            }
        }
        responses
    }

    /// Returns whether the node has served the demand.
    async fn demand(&mut self, tier: Tier, first: u64, total: u64) -> bool {
        self.demands += 1;
        let responses = self.send(Control(demand(tier, self.demands, first, total))).await;
        let answer = responses.iter().rev().find_map(|frame| match frame {
            ControlFrame::SharedCredit { grant } if (grant.tier, grant.seq) == (tier, self.demands) => Some(grant),
            _ => None,
        });
        answer.expect("each demand has an answer").is_served
    }

    /// Sends early messages until the credit does not suffice for an empty one.
    async fn spend_all(&mut self, mailbox: u64) {
        while self.limit - self.spent >= MESSAGE_OVERHEAD {
            let mut frames = Vec::new();
            while let Some(size) = (self.limit - self.spent).min(30_000).checked_sub(MESSAGE_OVERHEAD) {
                self.spent += size + MESSAGE_OVERHEAD;
                self.messages += 1;
                frames.extend(message_frame(mailbox, self.messages, 0, &zeros(size)));
            }
            self.send(Messages(frames)).await;
        }
    }

    /// Demands and spends the credit of the tiers up to `last`, until the node refuses.
    async fn exhaust(&mut self, last: Tier, mailbox: u64) {
        for tier in Tier::ALL.into_iter().filter(|tier| *tier <= last) {
            while self.demand(tier, MAX_DEMAND, MAX_VARINT).await {
                self.spend_all(mailbox).await;
                assert!(self.spent < 8 * MIB, "the credit has no limit");
            }
        }
        self.spend_all(mailbox).await;
    }

    /// Checks that the frames end the session for this reason, and for no other.
    async fn violate(mut self, world: &mut World, frames: Frames, violation: Violation, case: &str) {
        let (log, _guard) = Log::capture_target(target::PROTOCOL, Level::DEBUG);
        self.write(frames).await;
        let end = timeout(secs(1), closed(&self.joined.connection)).await.expect(case);
        assert_eq!(end.code, CloseCode::PROTOCOL_VIOLATION, "{case}");
        assert_eq!(log.only("flow control violation").field("violation"), violation.to_string(), "{case}");
        assert_eq!(world.next_event().await, down(&self.fake.id, DisconnectReason::ProtocolViolation), "{case}");
    }

    async fn leave(self, world: &mut World) {
        self.joined.connection.close_as(0, b"");
        assert_eq!(world.next_event().await, down(&self.fake.id, DisconnectReason::Disconnected));
    }
}

/// Also checks that all credit is back in the budgets.
async fn assert_unharmed(world: &mut World) {
    world.assert_unharmed().await;
    assert_eq!(granted(world), 0);
}

/// Checks that messages of this size from a new node reach a mailbox of A that is being read.
async fn assert_serves_honest_node(world: &mut World, size: u64) {
    let name = format!("c@10.0.0.3:{}", unused_port(world));
    let c = node(&world.network, &world.cookie, &name, Config::default()).await;
    let mut inbox = world.a.mailbox::<Bytes>();
    let (address, body) = (inbox.address().bind(&c), Bytes::from(zeros(size)));
    let sending = async {
        for _ in 0..10 {
            address.send(body.clone()).await.unwrap();
        }
    };
    let reading = async {
        for _ in 0..10 {
            assert_eq!(inbox.recv().await.as_ref(), Some(&body));
        }
    };
    within(secs(2), async { tokio::join!(sending, reading) }).await;
    assert_eq!(world.next_event().await, SessionChange::Up(c.id()));
    c.shutdown().await;
    assert_eq!(world.next_event().await, down(&c.id(), DisconnectReason::Left));
}

/// Each frame costs all of the free credit, and then one byte more.
#[tokio::test(start_paused = true)]
async fn each_kind_of_frame_is_charged_exactly() {
    let mut world = World::new().await;
    let victim = world.victim.id().serial();
    let mailboxes: Vec<_> = (0..1000).map(|_| world.a.mailbox::<u64>()).collect();
    let many: Vec<_> = serials(&mailboxes).into_iter().map(|mailbox| (mailbox, 1)).collect();
    let repeated: Vec<_> = (1..=1000).map(|number| (victim, number)).collect();
    let unknown: Vec<_> = (0..1000).map(|n| (UNKNOWN + n, 0)).collect();
    // The number of messages that a frame delivers, and the frame with this body for the first one.
    type Case<'a> = (&'a str, u64, &'a dyn Fn(&[u8]) -> Vec<u8>);
    let cases: [Case<'_>; _] = [
        ("a message", 1, &|body| message_frame(victim, 1, 0, body)),
        ("the highest number", 1, &|body| message_frame(victim, MAX_VARINT, 0, body)),
        ("a message to an unknown mailbox", 1, &|body| message_frame(UNKNOWN, 0, 0, body)),
        ("a message after a gap", 1, &|body| after_gaps(&[(victim, 9)], message_frame(victim, 1, 0, body))),
        ("a call", 1, &|body| mailbox_call_frame(victim, 1, 0, body)),
        ("a batch", 1535, &|body| batch_frame(victim, MAX_VARINT, 0, &[&[body][..], &[&[][..]; 1534]].concat())),
        ("a broadcast", 1000, &|body| broadcast_frame(0, 0, many.clone(), body)),
        ("a repeated recipient", 1000, &|body| broadcast_frame(0, 0, repeated.clone(), body)),
        ("unknown recipients", 1000, &|body| broadcast_frame(0, 0, unknown.clone(), body)),
        ("a batch of broadcasts", 3 * 510, &|body| broadcast_batch_frame(0, &many[..510], &[body, &[], &[]])),
        ("a batch for unknown recipients", 3 * 510, &|body| {
            broadcast_batch_frame(0, &unknown[..510], &[body, &[], &[]])
        }),
    ];
    for (case, messages, frame) in cases {
        let size = FREE - messages * MESSAGE_OVERHEAD;
        let mut spender = Spender::join(&mut world).await;
        spender.send(Messages(frame(&zeros(size)))).await;
        spender.leave(&mut world).await;
        let spender = Spender::join(&mut world).await;
        spender.violate(&mut world, Messages(frame(&zeros(size + 1))), Violation::CreditExceeded, case).await;
    }
    assert_unharmed(&mut world).await;
}

/// A few bytes on the wire stand for eight million messages.
#[tokio::test(start_paused = true)]
async fn largest_batch_for_the_most_recipients_exceeds_any_credit() {
    let mut world = World::new().await;
    let victim = world.victim.id().serial();
    for mailbox in [victim, UNKNOWN] {
        let mut spender = Spender::join(&mut world).await;
        assert!(spender.demand(Tier::Any, 16 * MIB, MAX_VARINT).await);
        let to: Vec<_> = (0..4096).map(|n| (mailbox, 1 + 2048 * n)).collect();
        let frame = broadcast_batch_frame(0, &to, &[&[][..]; 2048]);
        spender.violate(&mut world, Messages(frame), Violation::CreditExceeded, "all recipients").await;
    }
    assert_unharmed(&mut world).await;
}

/// A session gets its part of each tier, and not one message more. An honest peer is served meanwhile.
#[tokio::test(start_paused = true)]
async fn message_beyond_an_exhausted_tier_ends_the_session() {
    for tier in Tier::ALL {
        let mut world = World::with(small_budgets()).await;
        let victim = world.victim.id().serial();
        let mut spender = Spender::join(&mut world).await;
        spender.exhaust(tier, victim).await;
        let least: u64 = OF_SESSION[..=tier as usize].iter().sum();
        // Credit in advance comes from the second tier when the first one is empty.
        let most: u64 = OF_SESSION[..=tier.max(Tier::Reading) as usize].iter().map(|max| max + MAX_DEMAND).sum();
        assert!((least..=most).contains(&granted(&world)), "{tier:?}: {}", granted(&world));
        assert_eq!(spender.limit, FREE + granted(&world), "{tier:?}");
        assert_serves_honest_node(&mut world, MAX_MESSAGE).await;

        // The credit that the honest node has freed may have gone to the attacker.
        spender.send(Control(vec![])).await;
        spender.spend_all(victim).await;
        let more = Messages(message_frame(victim, MAX_VARINT, 0, &[]));
        spender.violate(&mut world, more, Violation::CreditExceeded, &format!("{tier:?}")).await;
        assert_unharmed(&mut world).await;
    }
}

/// One host uses many names, and each session sends as many early messages as it can. Other peers keep their free credit.
#[tokio::test(start_paused = true)]
async fn early_messages_of_one_host_are_bounded() {
    const NAMES: u64 = 5;
    let mut world = World::with(small_budgets()).await;
    let victim = world.victim.id().serial();
    let mut spenders = Vec::new();
    for _ in 0..NAMES {
        let mut spender = Spender::join(&mut world).await;
        spender.exhaust(Tier::Awaited, victim).await;
        spenders.push(spender);
    }
    let (spent, budgets) = (spenders.iter().map(|it| it.spent).sum::<u64>(), OF_NODE.iter().sum::<u64>());
    assert!((budgets - 3 * MAX_DEMAND..=budgets + MAX_DEMAND).contains(&granted(&world)), "{}", granted(&world));
    assert!(spent <= granted(&world) + NAMES * FREE, "{spent}");
    assert_serves_honest_node(&mut world, 3 * WINDOW).await;
    world.wait_for_traffic().await;

    let last = spenders.pop().unwrap();
    assert!(last.spent < FREE + MAX_DEMAND, "a further name gets little more than the free credit: {}", last.spent);
    let more = Messages(message_frame(victim, MAX_VARINT, 0, &[]));
    last.violate(&mut world, more, Violation::CreditExceeded, "the last name").await;
    for mut spender in spenders {
        assert!(spender.joined.responds_to_ping(1).await);
        spender.leave(&mut world).await;
    }
    assert_serves_honest_node(&mut world, MAX_MESSAGE).await;
    assert_unharmed(&mut world).await;
}

#[tokio::test(start_paused = true)]
async fn closed_mailbox_frees_the_credit_of_its_early_messages() {
    let mut world = World::with(small_budgets()).await;
    let inbox = world.a.mailbox::<u64>();
    let mailbox = inbox.id().serial();
    let mut spender = Spender::join(&mut world).await;
    spender.exhaust(Tier::Reading, mailbox).await;
    drop(inbox);
    assert!(spender.send(Control(vec![])).await.contains(&ControlFrame::MailboxClosed { mailbox }));
    assert_eq!(spender.limit - spender.spent, FREE + granted(&world), "only unused credit takes memory");
    spender.leave(&mut world).await;
    assert_unharmed(&mut world).await;
}

#[tokio::test(start_paused = true)]
async fn body_of_a_broadcast_keeps_its_credit_until_the_last_recipient_reads() {
    let mut world = World::new().await;
    let victim = world.victim.id().serial();
    for unread in [0, 1] {
        let mut mailboxes: Vec<_> = (0..100).map(|_| world.a.mailbox::<Bytes>()).collect();
        let to = serials(&mailboxes).into_iter().map(|mailbox| (mailbox, 0)).collect();
        let mut spender = Spender::join(&mut world).await;
        spender.send(Messages([bytes_schema(1), broadcast_frame(0, 1, to, &zeros(100_000))].concat())).await;
        for mailbox in &mut mailboxes[unread..] {
            assert_eq!(mailbox.try_recv().unwrap().len(), 100_000);
        }
        let rest = FREE - unread as u64 * (100_000 + MESSAGE_OVERHEAD);
        spender.send(Messages(message_frame(victim, 1, 0, &zeros(rest - MESSAGE_OVERHEAD)))).await;
        let more = Messages(message_frame(victim, 2, 0, &[]));
        spender.violate(&mut world, more, Violation::CreditExceeded, &format!("{unread} unread")).await;
    }
    assert_unharmed(&mut world).await;
}

fn bytes_schema(id: u64) -> Vec<u8> {
    schema_frame(id, &crate::api::message::types::schema::<Bytes>())
}

#[tokio::test(start_paused = true)]
async fn returning_more_than_the_unused_credit_ends_the_session() {
    let mut world = World::new().await;
    let victim = world.victim.id().serial();
    for (used, total) in [(1000, FREE - 999), (FREE, 1), (1000, MAX_VARINT)] {
        let mut spender = Spender::join(&mut world).await;
        spender.send(Messages(message_frame(victim, 1, 0, &zeros(used - MESSAGE_OVERHEAD)))).await;
        let case = format!("{total} after {used}");
        spender.violate(&mut world, Control(returned(total)), Violation::CreditExceeded, &case).await;
    }
    let mut spender = Spender::join(&mut world).await;
    assert!(spender.demand(Tier::Any, MIB, MIB).await);
    let more = Control(returned(spender.limit + 1));
    spender.violate(&mut world, more, Violation::CreditExceeded, "after a grant").await;
    assert_unharmed(&mut world).await;
}

/// The sums rise, repeat themselves and fall.
#[tokio::test(start_paused = true)]
async fn returning_credit_creates_none() {
    let mut world = World::new().await;
    let victim = world.victim.id().serial();
    let mut spender = Spender::join(&mut world).await;
    assert!(spender.demand(Tier::Any, MIB, MIB).await);
    let all = spender.limit;
    spender.send(Control(returned(all))).await;
    assert_eq!(granted(&world), 0);
    let totals = (1..1000).flat_map(|n| [all + n * FREE, all + n * FREE, n]);
    spender.send(Control(totals.flat_map(returned).collect())).await;
    spender.send(Messages(message_frame(victim, 1, 0, &zeros(FREE - MESSAGE_OVERHEAD)))).await;
    spender.violate(&mut world, Messages(message_frame(victim, 2, 0, &[])), Violation::CreditExceeded, "more").await;
    assert_unharmed(&mut world).await;
}

#[tokio::test(start_paused = true)]
async fn demand_beyond_the_largest_message_ends_the_session() {
    let mut world = World::with(small_budgets()).await;
    for tier in Tier::ALL {
        for first in [MAX_DEMAND + 1, MAX_VARINT] {
            let mut spender = Spender::join(&mut world).await;
            assert!(spender.demand(tier, MAX_DEMAND, MAX_VARINT).await);
            let absurd = Control(demand(tier, MAX_VARINT, first, 0));
            spender.violate(&mut world, absurd, Violation::TooLarge, &format!("{first} in {tier:?}")).await;
        }
    }
    assert_unharmed(&mut world).await;
}

/// The attacker uses none of its credit, and reads no answer until the end.
#[tokio::test(start_paused = true)]
async fn flood_of_demands_takes_only_the_budgets_of_one_session() {
    const FLOOD: u64 = 30_000;
    let mut world = World::with(small_budgets()).await;
    let mut spender = Spender::join(&mut world).await;
    let demands = (1..=FLOOD).flat_map(|seq| demand(Tier::ALL[seq as usize % 3], seq, seq % 1000, MAX_VARINT));
    spender.write(Control(demands.collect())).await;
    assert_serves_honest_node(&mut world, MAX_MESSAGE).await;
    let answers = spender.send(Control(vec![])).await;
    assert!(answers.len() < FLOOD as usize / 10, "newer grants replace queued ones: {}", answers.len());
    assert!(answers.iter().any(|it| matches!(it, ControlFrame::SharedCredit { grant } if grant.seq == FLOOD)));
    let budgets: u64 = OF_SESSION.iter().sum();
    assert!((budgets..=budgets + 3 * 1000).contains(&(spender.limit - FREE)), "{}", spender.limit);
    spender.leave(&mut world).await;
    assert_unharmed(&mut world).await;
}

/// The requests claim any numbers. They widen a window only to its maximum, and take no memory.
#[tokio::test(start_paused = true)]
async fn flood_of_blocked_frames_takes_no_credit() {
    const FLOOD: u64 = 30_000;
    let mut world = World::with(small_budgets()).await;
    let mut mailboxes: Vec<_> = (0..10).map(|_| world.a.mailbox::<u64>()).collect();
    let serials = serials(&mailboxes);
    let mut spender = Spender::join(&mut world).await;
    let claims = [(0, MAX_VARINT), (MAX_VARINT, MAX_VARINT), (MAX_VARINT / 2, MAX_VARINT)];
    let requests = (0..FLOOD as usize).flat_map(|n| blocked(serials[n % 10], claims[n % 3].0, claims[n % 3].1));
    spender.write(Control(requests.collect())).await;
    world.wait_for_traffic().await;
    let messages = serials.iter().flat_map(|mailbox| message_frame(*mailbox, 0, 0, &[7]));
    spender.write(Messages(messages.collect())).await;
    for mailbox in &mut mailboxes {
        assert_eq!(within(secs(1), mailbox.recv()).await, Some(7));
    }
    let reports = spender.send(Control(vec![])).await;
    let windows = reports.iter().filter_map(|frame| match frame {
        ControlFrame::MailboxRead { report, .. } => Some(report.window),
        _ => None,
    });
    assert_eq!(windows.max(), Some(MIB));
    assert!(reports.len() < 100, "{}", reports.len());
    assert_eq!(granted(&world), 0);
    spender.joined.listen(secs(1)).await;
    let session = world.a.shared().session(spender.fake.name()).unwrap();
    assert_eq!(lock(&session.inbox).flows.watched(), 0, "the periodic checks end");
    drop(session);
    spender.violate(&mut world, Control(blocked(serials[0], 2, 1)), Violation::TooLarge, "a negative window").await;
    assert_unharmed(&mut world).await;
}

/// False gaps change only the count of the mailbox that gets the message.
#[tokio::test(start_paused = true)]
async fn flood_of_gaps_loses_no_message() {
    let mut world = World::new().await;
    let mut inbox = world.a.mailbox::<u64>();
    let (victim, mailbox) = (world.victim.id().serial(), inbox.id().serial());
    let mut spender = Spender::join(&mut world).await;
    let frames = (0..1000).flat_map(|number| {
        let position = [MAX_VARINT, MAX_VARINT - 1, 1, 0][number as usize % 4];
        let gaps = [(victim, position), (mailbox, position), (mailbox, position), (UNKNOWN + number, position)];
        after_gaps(&gaps, broadcast_frame(0, 0, vec![(mailbox, number)], &[number as u8 % 100]))
    });
    spender.send(Messages(frames.collect())).await;
    for number in 0..1000 {
        assert_eq!(inbox.try_recv(), Ok(u64::from(number as u8 % 100)));
    }
    assert_eq!((inbox.take_missed(), world.victim.take_missed()), (u64::MAX, 0));
    spender.leave(&mut world).await;
    assert_unharmed(&mut world).await;
}

#[tokio::test(start_paused = true)]
async fn messages_to_closed_mailboxes_are_reported_once_and_keep_no_credit() {
    let mut world = World::new().await;
    let dropped = world.a.mailbox::<u64>().id().serial();
    let mut spender = Spender::join(&mut world).await;
    let mut reported = Vec::new();
    for round in 0..10 {
        let frames = [
            message_frame(dropped, 0, 0, &zeros(60_000)),
            batch_frame(UNKNOWN, MAX_VARINT, 0, &[&[][..]; 400]),
            broadcast_frame(0, 0, vec![(dropped, 0), (UNKNOWN, 0), (UNKNOWN, 0)], &zeros(60_000)),
        ];
        let responses = spender.send(Messages(frames.concat())).await;
        reported.extend(responses.into_iter().filter(|it| matches!(it, ControlFrame::MailboxClosed { .. })));
        assert_eq!(granted(&world), 0, "round {round}");
    }
    assert_eq!(reported, [dropped, UNKNOWN].map(|mailbox| ControlFrame::MailboxClosed { mailbox }));
    assert_matches!(spender.send(Control(blocked(dropped, 0, 1))).await[..], [ControlFrame::MailboxClosed { .. }]);
    spender.leave(&mut world).await;
    assert_unharmed(&mut world).await;
}

/// Mailboxes that are closed or unknown do not count.
#[tokio::test(start_paused = true)]
async fn flow_to_one_mailbox_too_many_ends_the_session() {
    let mut world = World::with(Config::with(|config| config.flow_control.max_mailboxes_per_peer = 8)).await;
    type Open = fn(u64) -> Frames;
    let cases: [(&str, Open); _] = [
        ("messages", |mailbox| Messages(message_frame(mailbox, 1, 0, &[7]))),
        ("broadcasts", |mailbox| Messages(broadcast_frame(0, 0, vec![(mailbox, 1)], &[7]))),
        ("requests for reports", |mailbox| Control(blocked(mailbox, 0, 1))),
    ];
    for (case, open) in cases {
        let mut mailboxes: Vec<_> = (0..10).map(|_| world.a.mailbox::<u64>()).collect();
        let serials = serials(&mailboxes);
        let mut spender = Spender::join(&mut world).await;
        for mailbox in serials[..8].iter().chain(&[UNKNOWN]) {
            spender.send(open(*mailbox)).await;
        }
        drop(mailboxes.remove(0));
        spender.send(open(serials[8])).await;
        spender.violate(&mut world, open(serials[9]), Violation::TooManyFlows, case).await;
    }
    assert_unharmed(&mut world).await;
}

/// Gaps and closed recipients keep no credit, so they must keep no memory. Runs in a process of its own, because other
/// tests also allocate memory.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "reads the memory use from /proc")]
#[cfg_attr(target_os = "linux", ignore = "slow")]
fn unread_messages_do_not_keep_long_headers_in_memory() {
    run_alone("peer_tests::credit::long_headers", |command| command.env(ALONE, "1"));
}

/// Set in the process that [`unread_messages_do_not_keep_long_headers_in_memory`] starts.
const ALONE: &str = "DISTRIBUTE_TEST_ALONE";

#[tokio::test(start_paused = true)]
async fn long_headers() {
    const MESSAGES: u64 = 150;
    if std::env::var_os(ALONE).is_none() {
        return;
    }
    let mut world = World::new().await;
    let (victim, body) = (world.victim.id().serial(), zeros(4 * KIB));
    let mut spender = Spender::join(&mut world).await;
    assert!(spender.demand(Tier::Any, 16 * MIB, MAX_VARINT).await);
    let padding = [(MAX_VARINT, MAX_VARINT); 4095];
    type Case<'a> = (&'a str, &'a dyn Fn(u64) -> Vec<u8>);
    let cases: [Case<'_>; _] = [
        ("gaps", &|number| after_gaps(&padding, message_frame(victim, number, 0, &body))),
        ("recipients", &|number| broadcast_frame(0, 0, [&[(victim, number)], &padding[..]].concat(), &body)),
    ];
    let mut grown = Vec::new();
    // The first round fills the pool of unused buffers.
    for (case, frame) in [cases[0], cases[0], cases[1]] {
        let before = resident_kib();
        for _ in 0..MESSAGES {
            spender.messages += 1;
            spender.send(Messages(frame(spender.messages))).await;
        }
        grown.push((case, resident_kib().saturating_sub(before)));
    }
    // The bodies have 600 KiB, and the headers 9,600 KiB.
    println!("{grown:?} KiB");
    assert!(grown[1..].iter().all(|(_, kib)| *kib < 5000), "{grown:?} KiB");
    spender.leave(&mut world).await;
    assert_unharmed(&mut world).await;
}
