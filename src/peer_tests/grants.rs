//! Tests of a receiver whose grants and reports are false.

use bytes::Bytes;
use tokio::task::JoinSet;

use super::fake::{Joined, MAX_VARINT, control_frame, next_stream};
use super::groups::add_remote_members;
use super::*;
use crate::api::message::mailbox::Address;
use crate::id::MailboxId;
use crate::names::Group;
use crate::wire::ControlFrame;
use crate::wire::credit::{CreditGrant, MailboxLimits, ReadReport, ReaderState, Tier};

/// Size of each message to a [`Receiver`], and the credit that it costs, in bytes.
const BODY: usize = 896;
const COST: u64 = 1024;

/// Number of these messages in the initial window of the fake peer, and in one of its mailboxes.
const WINDOW: usize = 64;
const CAPACITY: usize = 200;

/// A session of the attacker, to whose mailbox 1 the node sends as fast as it can.
struct Receiver {
    fake: Fake,
    joined: Joined,
    /// Number of completed sends.
    sent: Arc<AtomicUsize>,
    tasks: JoinSet<()>,
}

impl Receiver {
    async fn join(world: &mut World, capacity: u64) -> Self {
        let fake = world.member("x@10.0.0.9:4370");
        let limits = MailboxLimits { messages: capacity, bytes: MAX_VARINT, flows: u32::MAX };
        let joined = fake.join_as(&world.a, |hello| hello.mailbox_limits = limits).await.unwrap();
        assert_eq!(world.next_event().await, SessionChange::Up(fake.id.clone()));
        let mut receiver = Self { fake, joined, sent: Arc::default(), tasks: JoinSet::new() };
        receiver.start_sender(world, 1, BODY);
        receiver
    }

    /// Starts a task that sends until the session ends.
    fn start_sender(&mut self, world: &World, mailbox: u64, size: usize) {
        let address = Address::<Bytes>::bound(MailboxId::new(self.fake.id.clone(), mailbox), world.a.shared());
        let (sent, body) = (self.sent.clone(), Bytes::from(vec![0; size]));
        self.tasks.spawn(async move {
            while address.send(body.clone()).await.is_ok() {
                sent.fetch_add(1, Ordering::Relaxed);
            }
        });
    }

    /// Reads and drops all messages from now on.
    fn read_messages(&self) {
        let connection = self.joined.connection.clone();
        tokio::spawn(async move {
            while let Some(mut frames) = next_stream(&connection).await {
                tokio::spawn(async move { while frames.next().await.is_some() {} });
            }
        });
    }

    /// Sends frames, and returns the number of all completed sends once the node has reacted.
    async fn sent_after(&mut self, frames: impl IntoIterator<Item = ControlFrame>) -> usize {
        self.joined.control.write(&Vec::from_iter(frames.into_iter().flat_map(control_frame))).await.unwrap();
        self.joined.listen(Duration::from_millis(200)).await;
        self.sent.load(Ordering::Relaxed)
    }

    /// Ends the session, and checks that this ends each blocked send.
    async fn leave(self, world: &mut World) {
        self.joined.connection.close_as(0, b"");
        assert_eq!(world.next_event().await, down(&self.fake.id, DisconnectReason::Disconnected));
        within(secs(60), self.tasks.join_all()).await;
    }
}

fn grant(tier: Tier, seq: u64, is_served: bool, limit: u64) -> ControlFrame {
    ControlFrame::SharedCredit { grant: CreditGrant { tier, seq, is_served, limit } }
}

/// Reports that mailbox 1 has read messages.
fn read(seq: u64, messages: u64, window: u64) -> ControlFrame {
    let cost = messages.saturating_mul(COST).min(MAX_VARINT);
    let report = ReadReport { seq, messages, cost, window, share: 0, reader: ReaderState::Reading };
    ControlFrame::MailboxRead { mailbox: 1, report }
}

/// A busy flow leaves one window of the credit to others.
#[tokio::test(start_paused = true)]
async fn sender_keeps_to_the_highest_limit_that_it_has_got() {
    let mut world = World::new().await;
    let mut receiver = Receiver::join(&mut world, MAX_VARINT).await;
    receiver.read_messages();
    assert_eq!(receiver.sent_after([]).await, 3 * WINDOW, "the free credit");
    let empty = (1..1000).map(|seq| grant(Tier::Any, seq, true, 0));
    assert_eq!(receiver.sent_after(empty).await, 3 * WINDOW, "demands that are served with nothing");
    let shrinking = [1000, 500, 0].map(|messages| grant(Tier::Any, MAX_VARINT, true, messages * COST));
    assert_eq!(receiver.sent_after(shrinking).await, 1000 - WINDOW);
    let higher = [Tier::Reading, Tier::Awaited].map(|tier| grant(tier, 1, true, 2000 * COST));
    assert_eq!(receiver.sent_after(higher).await, 1000 - WINDOW, "the tiers for mailboxes that are being read");
    world.wait_for_traffic().await;
    receiver.leave(&mut world).await;
    world.assert_unharmed().await;
}

/// The peer allows everything, and reads nothing.
#[tokio::test(start_paused = true)]
async fn largest_limits_do_not_lift_those_of_the_send_buffers() {
    let mut world = World::new().await;
    let mut receiver = Receiver::join(&mut world, MAX_VARINT).await;
    let grants = Tier::ALL.map(|tier| grant(tier, MAX_VARINT, true, MAX_VARINT));
    receiver.sent_after(grants).await;
    let sent = receiver.sent_after([read(1, MAX_VARINT, MAX_VARINT)]).await;
    // The stream window of the peer, and the send buffer.
    assert!((2 << 20..4 << 20).contains(&(sent as u64 * COST)), "{sent}");
    assert_eq!(receiver.sent_after([read(MAX_VARINT, MAX_VARINT, MAX_VARINT)]).await, sent);

    let frames = receiver.joined.listen(secs(7)).await;
    let returned = frames.iter().filter_map(|frame| match frame {
        ControlFrame::SharedCreditReturned { total } => Some(*total),
        _ => None,
    });
    assert!(returned.max().is_some_and(|total| total > MAX_VARINT - (16 << 20)), "idle credit is returned: {frames:?}");
    world.wait_for_traffic().await;
    receiver.leave(&mut world).await;
    world.assert_unharmed().await;
}

#[tokio::test(start_paused = true)]
async fn false_reports_count_only_for_messages_that_were_sent() {
    let mut world = World::new().await;
    let mut receiver = Receiver::join(&mut world, CAPACITY as u64).await;
    receiver.read_messages();
    assert_eq!(receiver.sent_after([grant(Tier::Any, 1, true, 1 << 40)]).await, CAPACITY);
    assert_eq!(receiver.sent_after([read(5, MAX_VARINT, 0)]).await, 2 * CAPACITY, "more than was sent");
    assert_eq!(receiver.sent_after([read(5, MAX_VARINT, 0), read(4, 400, 0)]).await, 2 * CAPACITY, "old reports");
    assert_eq!(receiver.sent_after([read(6, 0, 0)]).await, 2 * CAPACITY, "less than before");
    let report = ReadReport { seq: 7, messages: MAX_VARINT, cost: MAX_VARINT, ..ReadReport::default() };
    let others = (2..10_000).map(|mailbox| ControlFrame::MailboxRead { mailbox, report });
    assert_eq!(receiver.sent_after(others).await, 2 * CAPACITY, "other mailboxes");
    assert_eq!(receiver.sent_after([read(7, 250, 0)]).await, 250 + CAPACITY, "a true report");
    // The report for this mailbox came before its first message.
    receiver.start_sender(&world, 2, BODY);
    assert_eq!(receiver.sent_after([]).await, 250 + 2 * CAPACITY);
    receiver.leave(&mut world).await;
    world.assert_unharmed().await;
}

/// Sends and broadcasts of each kind wait while the frames arrive. The reader of the control stream handles these frames,
/// so a panic leaves the next ping without a response.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn random_grants_and_reports_cause_no_panic() {
    const GROUP: Group<Bytes> = Group::new("group");
    const MAILBOXES: u64 = 12;
    for seed in 0..8 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut world = World::new().await;
        let mut receiver = Receiver::join(&mut world, [0, 1, 20, 1000][seed as usize % 4]).await;
        receiver.read_messages();
        for (mailbox, size) in [(2, 0), (3, 20_000), (4, 300_000)] {
            receiver.start_sender(&world, mailbox, size);
        }
        let members = (1..=MAILBOXES).map(|serial| MailboxId::new(receiver.fake.id.clone(), serial));
        add_remote_members(&world.a, &GROUP, members);
        let mut limit = 0;
        for round in 1..200 {
            let body = Bytes::from(vec![0; [0, 1000, 20_000, 100_000][rng.usize(..4)]]);
            let (groups, patience) = (world.a.groups(), Duration::from_millis([0, 30, 2000][rng.usize(..3)]));
            if rng.bool() {
                let sending = groups.send_all(GROUP, &body).patience(patience).into_future();
                receiver.tasks.spawn(async move { drop(sending.await.unwrap()) });
            } else {
                let sending = groups.broadcast(GROUP, &body).timeout(patience).into_future();
                receiver.tasks.spawn(async move { drop(sending.await.unwrap()) });
            }
            // The limits rise slowly, so that the node often lacks credit.
            limit += rng.u64(..40_000);
            for _ in 0..4 {
                let [a, b, c, d] =
                    [(); _].map(|()| [0, 1, rng.u64(..100), rng.u64(..1 << 20), MAX_VARINT][rng.usize(..5)]);
                let mailbox = rng.u64(..=MAILBOXES);
                let frame = match rng.u8(..100) {
                    0 => ControlFrame::MailboxClosed { mailbox },
                    1..5 => ControlFrame::BroadcastsReceived { total: a },
                    5..40 => grant(Tier::ALL[rng.usize(..3)], a, rng.bool(), rng.u64(limit / 2..=limit)),
                    _ => {
                        let (seq, reader) = (round - rng.u64(..2), rng.choice(ReaderState::ALL).unwrap());
                        let report = ReadReport { seq, messages: a, cost: b, window: c, share: d, reader };
                        ControlFrame::MailboxRead { mailbox, report }
                    }
                };
                receiver.joined.control(frame).await;
            }
            receiver.joined.listen(Duration::from_millis(20)).await;
            assert!(within(secs(1), receiver.joined.responds_to_ping(round)).await, "seed {seed}");
        }
        receiver.leave(&mut world).await;
        world.wait_for_traffic().await;
    }
}
