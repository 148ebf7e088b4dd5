//! Tests of broadcasts between real nodes, and to a misbehaving peer.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::fake::{Frames, Joined, broadcast_frame, next_stream, number_schema, schema_frame};
use super::*;
use crate::api::groups::{BroadcastReport, Delivery};
use crate::api::message::types::{Message, schema, type_info};
use crate::id::MailboxId;
use crate::names::Group;
use crate::proto::replication::ChangeCause;
use crate::session::fates::Fate;
use crate::session::outbox::broadcast::{GroupMessage, MAX_PENDING_BROADCASTS, Mode};
use crate::views::groups::GroupMember;
use crate::wire::{BroadcastFrame, CloseCode, ControlFrame, MessageStreamFrame, StreamKind};

const NUMBERS: Group<u64> = Group::new("numbers");
const PARTS: Group<Part> = Group::new("parts");

/// A message of any size.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Part {
    number: u64,
    filler: Bytes,
}

impl Message for Part {
    const TAG: &'static str = "test.part";
    const VERSION: u32 = 1;
}

/// Adds remote members to a node's view of a group, as the node task does.
pub(super) fn add_remote_members<M: Message>(
    node: &Node,
    group: &Group<M>,
    members: impl IntoIterator<Item = MailboxId>,
) {
    for mailbox_id in members {
        let tag = schema::<M>().tag.into();
        let member = GroupMember { group: group.name().into(), mailbox: mailbox_id, tag, count: 1 };
        node.shared().groups.apply("", member, ChangeCause::Written, |_, _| {});
    }
}

fn outcomes(report: &BroadcastReport) -> Vec<Delivery> {
    report.iter().map(|(_, outcome)| outcome).collect()
}

async fn broadcast(node: &Node, number: u64) -> BroadcastReport {
    node.groups().broadcast(NUMBERS, &number).await.unwrap()
}

/// Two nodes with a session.
async fn pair(config: Config) -> (Node, Node) {
    let (network, cookie) = (Network::new(3), Cookie::generate());
    let a = node(&network, &cookie, "a@10.0.0.1:4370", config.clone()).await;
    let b = node(&network, &cookie, "b@10.0.0.2:4370", config).await;
    a.connect(b.name()).await.unwrap();
    (a, b)
}

/// Members on both nodes, some of them slower, receive direct messages and broadcasts of all sizes. Each member
/// receives exactly the messages that were reported as delivered, in the order of sending.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn broadcasts_and_sends_arrive_in_sending_order() {
    for seed in 0..6 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let (a, b) = pair(Config::default()).await;
        let members = [a.mailbox::<Part>(), b.mailbox(), b.mailbox(), b.mailbox()];
        a.groups().join(PARTS, &members[0]).unwrap();
        add_remote_members(&a, &PARTS, members[1..].iter().map(Mailbox::id));
        let addresses: Vec<_> = members.iter().map(|member| member.address().bind(&a)).collect();
        let readers = members.map(|mut member| {
            tokio::spawn(async move {
                let mut numbers = Vec::new();
                while let Some(part) = member.recv().await {
                    if part.number == u64::MAX {
                        break;
                    }
                    numbers.push(part.number);
                    if part.number.is_multiple_of(7) {
                        sleep(Duration::from_millis(3)).await;
                    }
                }
                numbers
            })
        });
        let mut sent = vec![Vec::new(); 4];
        let mut reports = Vec::new();
        for number in 0..120 {
            // Small messages, messages that exceed the credit of a flow, and large messages.
            let size = [0, 10, 3_000, 40_000, 70_000, 300_000][rng.usize(..6)];
            let part = Part { number, filler: vec![7; size].into() };
            let to = rng.usize(..8);
            if to < 4 {
                addresses[to].send(part).await.unwrap();
                sent[to].push((number, None));
            } else {
                // The next message is sent before the response arrives.
                let mut report = Box::pin(a.groups().broadcast(PARTS, &part).into_future());
                let first = std::future::poll_fn(|context| std::task::Poll::Ready(report.as_mut().poll(context))).await;
                reports.push(tokio::spawn(async move {
                    match first {
                        std::task::Poll::Ready(report) => report,
                        std::task::Poll::Pending => report.await,
                    }
                }));
                sent.iter_mut().for_each(|sent| sent.push((number, Some(reports.len() - 1))));
            }
        }
        let mut results = Vec::new();
        for report in reports {
            results.push(report.await.unwrap().unwrap());
        }
        for address in &addresses {
            address.send(Part { number: u64::MAX, filler: Bytes::new() }).await.unwrap();
        }
        assert!(results.iter().any(BroadcastReport::is_complete), "seed {seed}");
        for ((reader, sent), address) in readers.into_iter().zip(sent).zip(addresses) {
            let is_delivered = |report: usize| results[report].get(address.id()) == Some(Delivery::Delivered);
            let expected: Vec<_> = sent
                .into_iter()
                .filter(|(_, report)| report.is_none_or(is_delivered))
                .map(|(number, _)| number)
                .collect();
            assert_eq!(reader.await.unwrap(), expected, "seed {seed}");
        }
    }
}

/// A member that does not read is skipped once its mailbox is full.
/// The others receive every message.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn blocked_member_does_not_delay_others() {
    let (a, b) = pair(Config::default()).await;
    let (mut stuck, mut reader) = (b.mailbox::<u64>(), b.mailbox::<u64>());
    add_remote_members(&a, &NUMBERS, [stuck.id(), reader.id()]);
    let mut delivered = 0;
    for number in 0..1200 {
        let report = broadcast(&a, number).await;
        assert_eq!(report.get(&reader.id()), Some(Delivery::Delivered));
        match report.get(&stuck.id()) {
            Some(Delivery::Delivered) => delivered += 1,
            outcome => assert_eq!(outcome, Some(Delivery::Full)),
        }
        assert_eq!(reader.recv().await, Some(number));
    }
    assert_eq!(delivered, Config::default().mailbox_capacity as u64);
    for number in 0..delivered {
        assert_eq!(stuck.try_recv(), Ok(number));
    }
    assert_eq!(stuck.try_recv(), Err(TryRecvError::Empty));
}

/// The first broadcast learns from the peer that a mailbox is closed, and the second knows it already. A member of
/// another message type is skipped.
#[tokio::test(start_paused = true)]
async fn broadcast_reports_delivery_per_member() {
    let (a, b) = pair(Config::default()).await;
    let (mut open, closed, mut local) = (b.mailbox::<u64>(), b.mailbox::<u64>(), a.mailbox::<u64>());
    let (open_id, closed_id) = (open.id(), closed.id());
    let other = b.mailbox::<String>();
    drop(closed);
    a.groups().join(NUMBERS, &local).unwrap();
    add_remote_members(&a, &NUMBERS, [open_id.clone(), closed_id.clone()]);
    add_remote_members(&a, &Group::<String>::new("numbers"), [other.id()]);
    assert_eq!(a.groups().count(NUMBERS), 4);
    for number in [1, 2] {
        let report = broadcast(&a, number).await;
        assert_eq!(report.get(&closed_id), Some(Delivery::MailboxClosed));
        assert_eq!([&open_id, &local.id()].map(|mailbox_id| report.get(mailbox_id)), [Some(Delivery::Delivered); 2]);
        assert_eq!((report.get(&other.id()), report.len(), report.is_complete()), (None, 3, false));
        assert_eq!((open.recv().await, local.recv().await), (Some(number), Some(number)));
    }
    let report = a.groups().broadcast(NUMBERS, &3).local().await.unwrap();
    assert_eq!((report.len(), report.delivered(), open.try_recv()), (1, 1, Err(TryRecvError::Empty)));
    let report = a.groups().broadcast(NUMBERS, &4).except(&local).except(&closed_id).await.unwrap();
    assert_eq!((outcomes(&report), open.recv().await), (vec![Delivery::Delivered], Some(4)));
    assert_eq!((local.try_recv(), local.try_recv()), (Ok(3), Err(TryRecvError::Empty)));
}

/// Nodes without a session are dialled, while the others receive the message. One node does not exist, which is
/// reported at the deadline.
#[tokio::test(start_paused = true)]
async fn nodes_without_a_session_are_dialled() {
    let (network, cookie) = (Network::new(3), Cookie::generate());
    let a = node(&network, &cookie, "a@10.0.0.1:4370", Config::default()).await;
    let b = node(&network, &cookie, "b@10.0.0.2:4370", Config::default()).await;
    let c = node(&network, &cookie, "c@10.0.0.3:4370", Config::default()).await;
    a.connect(b.name()).await.unwrap();
    let (mut connected, mut unconnected) = (b.mailbox::<u64>(), c.mailbox::<u64>());
    let unreachable = MailboxId::new(NodeId::new("x@10.0.0.9:4370".parse().unwrap(), 1), 1);
    let earlier = MailboxId::new(NodeId::new(b.name().clone(), 1), 1);
    add_remote_members(&a, &NUMBERS, [connected.id(), unconnected.id(), unreachable.clone(), earlier.clone()]);
    let sending = tokio::spawn(a.groups().broadcast(NUMBERS, &7).timeout(secs(2)).into_future());
    assert_eq!(connected.recv().await, Some(7));
    assert_eq!(unconnected.recv().await, Some(7));
    assert!(!sending.is_finished());
    let started = tokio::time::Instant::now();
    let report = sending.await.unwrap().unwrap();
    assert!(started.elapsed() <= secs(2));
    let delivery = |mailbox_id: &MailboxId| report.get(mailbox_id).unwrap();
    assert_eq!([delivery(&connected.id()), delivery(&unconnected.id())], [Delivery::Delivered; 2]);
    assert_eq!([delivery(&unreachable), delivery(&earlier)], [Delivery::NotConnected; 2]);
}

/// The number of broadcast messages in a frame is limited by the peer's maximum frame size. Here the payload has the
/// maximum size.
#[tokio::test(start_paused = true)]
async fn broadcast_of_largest_message_reaches_all_members() {
    let config = Config::with(|config| {
        config.max_message_size = 100_000;
        config.flow_control.initial_window = 150_000;
        config.flow_control.max_window = 150_000;
    });
    let (a, b) = pair(config).await;
    let mut members: Vec<_> = (0..130).map(|_| b.mailbox::<Bytes>()).collect();
    let group = Group::<Bytes>::new("large");
    add_remote_members(&a, &group, members.iter().map(Mailbox::id));
    let body = Bytes::from(vec![7; 100_000]);
    let report = a.groups().broadcast(group.clone(), &body).await.unwrap();
    assert_eq!((report.len(), report.delivered()), (130, 130));
    for member in &mut members {
        assert_eq!(member.recv().await.as_ref(), Some(&body));
    }
    let larger = Bytes::from(vec![7; 100_001]);
    let error = crate::error::SendError::TooLarge { size: 100_001, max: 100_000 };
    assert_eq!(a.groups().broadcast(group, &larger).await, Err(error));
}

/// Returns the next broadcast frame of a message stream.
async fn next_broadcast(frames: &mut Frames) -> BroadcastFrame {
    loop {
        match MessageStreamFrame::decode(frames.next().await.unwrap()).unwrap() {
            Some(MessageStreamFrame::Broadcast(frame)) => return frame,
            Some(MessageStreamFrame::Schema { .. }) => {}
            other => panic!("{other:?}"),
        }
    }
}

/// Connects a peer and adds `members` of its mailboxes to the group.
async fn with_members(world: &World, members: u64) -> (Fake, Joined, Vec<MailboxId>) {
    let fake = world.member("x@10.0.0.9:4370");
    let joined = fake.join(&world.a).await;
    let mailbox_ids: Vec<_> = (1..=members).map(|serial| MailboxId::new(fake.id.clone(), serial)).collect();
    add_remote_members(&world.a, &NUMBERS, mailbox_ids.clone());
    (fake, joined, mailbox_ids)
}

/// One node receives one frame with one payload for up to 4,096 members. The responses list closed mailboxes.
#[tokio::test(start_paused = true)]
async fn members_on_one_node_share_one_broadcast_frame() {
    let world = World::new().await;
    let (_fake, mut joined, mailbox_ids) = with_members(&world, 4097).await;
    joined.grant(1 << 20).await;
    let sending = tokio::spawn(world.a.groups().broadcast(NUMBERS, &300).into_future());
    let mut frames = next_stream(&joined.connection).await.unwrap();
    assert_eq!(frames.kind(), Some(StreamKind::Messages));
    let (first, second) = (next_broadcast(&mut frames).await, next_broadcast(&mut frames).await);
    assert_eq!(first.head.to, (1..=4096).map(|mailbox| (mailbox, 0)).collect::<Vec<_>>());
    assert_eq!(second.head.to, [(4097, 0)]);
    assert!(first.body.len() < 8 && first.body == second.body);
    joined.control(ControlFrame::BroadcastAck { id: second.head.id, closed: vec![] }).await;
    joined.control(ControlFrame::BroadcastAck { id: first.head.id, closed: vec![4096, 1, 9999] }).await;
    let report = sending.await.unwrap().unwrap();
    assert_eq!((report.len(), report.delivered(), report.count(Delivery::MailboxClosed)), (4097, 4095, 2));
    assert_eq!(
        [&mailbox_ids[0], &mailbox_ids[4095]].map(|mailbox_id| report.get(mailbox_id)),
        [Some(Delivery::MailboxClosed); 2]
    );
}

/// A broadcast is unconfirmed if its ack is missing at the deadline or when the session ends.
#[tokio::test(start_paused = true)]
async fn missing_broadcast_ack_is_reported_as_unconfirmed() {
    let world = World::new().await;
    let (_fake, mut joined, _) = with_members(&world, 3).await;
    let report = world.a.groups().broadcast(NUMBERS, &1).timeout(secs(1)).await.unwrap();
    assert_eq!(outcomes(&report), [Delivery::Unconfirmed; 3]);
    let mut frames = next_stream(&joined.connection).await.unwrap();
    let late = next_broadcast(&mut frames).await;
    joined.control(ControlFrame::BroadcastAck { id: late.head.id, closed: vec![] }).await;
    assert!(joined.responds_to_ping(1).await, "a late ack is no protocol violation");

    let sending = tokio::spawn(world.a.groups().broadcast(NUMBERS, &2).timeout(secs(3600)).into_future());
    assert_eq!(next_broadcast(&mut frames).await.head.to, [(1, 1), (2, 1), (3, 1)]);
    joined.connection.close_as(0, b"");
    assert_eq!(outcomes(&sending.await.unwrap().unwrap()), [Delivery::Unconfirmed; 3]);
}

/// Two acks of one frame are a protocol violation.
#[tokio::test(start_paused = true)]
async fn duplicate_broadcast_ack_ends_session() {
    let mut world = World::new().await;
    let (fake, mut joined, _) = with_members(&world, 1).await;
    let sending = tokio::spawn(world.a.groups().broadcast(NUMBERS, &1).into_future());
    let id = next_broadcast(&mut next_stream(&joined.connection).await.unwrap()).await.head.id;
    joined.control(ControlFrame::BroadcastAck { id, closed: vec![] }).await;
    assert_eq!(outcomes(&sending.await.unwrap().unwrap()), [Delivery::Delivered]);
    joined.control(ControlFrame::BroadcastAck { id, closed: vec![] }).await;
    assert_eq!(fake::closed(&joined.connection).await.code, CloseCode::PROTOCOL_VIOLATION);
    world.expect_up_then_down(&fake.id, DisconnectReason::ProtocolViolation, "duplicate ack").await;
    world.assert_unharmed().await;
}

/// Unacknowledged broadcasts to a peer are limited. At the limit, broadcasts fail as full before anything is stored.
#[tokio::test(start_paused = true)]
async fn unacknowledged_broadcasts_are_bounded() {
    let world = World::new().await;
    let (fake, mut joined, _) = with_members(&world, 1).await;
    joined.grant(1 << 40).await;
    let connection = joined.connection.clone();
    let reading = tokio::spawn(async move {
        let mut frames = next_stream(&connection).await.unwrap();
        while frames.next().await.is_some() {}
    });
    let session = world.a.shared().session(fake.name()).unwrap();
    let schema = &type_info::<u64>().schema;
    let message =
        GroupMessage { schema, trace: None, body: Bytes::new(), stream: 0, mode: Mode::Confirmed, is_admitted: false };
    let offer = |mailbox| {
        let mut fates = None;
        assert!(session.messages().broadcast(&message, &[mailbox], &mut fates));
        fates.unwrap().list()[0].1
    };
    for n in 1..=MAX_PENDING_BROADCASTS as u64 {
        assert_eq!(offer(n % 1000), Fate::Sent, "{n}");
        if n % 1000 == 0 {
            // The send buffer to the peer must be emptied.
            sleep(Duration::from_millis(10)).await;
        }
    }
    sleep(secs(1)).await;
    assert_eq!(offer(1001), Fate::Full);
    joined.control(ControlFrame::BroadcastAck { id: 1, closed: vec![] }).await;
    assert!(joined.responds_to_ping(1).await);
    assert_eq!([offer(1001), offer(1001)], [Fate::Sent, Fate::Full], "each ack makes space for one frame");
    reading.abort();
}

/// A peer that broadcasts to unknown mailboxes and does not read the responses reaches its limit.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn unread_broadcast_acks_are_bounded() {
    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    let mut joined = fake.join(&world.a).await;
    joined.take_credit().await;
    let mut stream = joined.open(&[StreamKind::Messages.to_byte()]).await;
    stream.write(&schema_frame(0, &number_schema())).await.unwrap();
    let to: Vec<_> = (0..4096).map(|mailbox| (1 << 40 | mailbox, 0)).collect();
    for id in 1.. {
        if stream.write(&broadcast_frame(id, 0, to.clone(), &[7])).await.is_err() {
            break;
        }
        assert!(id < 10_000, "the limit is never reached");
    }
    assert_eq!(fake::closed(&joined.connection).await.code, CloseCode::LIMIT_REACHED);
    world.expect_up_then_down(&fake.id, DisconnectReason::LimitReached, "flooded").await;
    world.assert_unharmed().await;
}

/// Broadcast messages that arrive early wait for their predecessors, and then reach their mailboxes.
#[tokio::test(start_paused = true)]
async fn early_broadcast_message_waits_for_predecessor() {
    let mut world = World::new().await;
    let (victim, mut other) = (world.victim.id().serial(), world.a.mailbox::<u64>());
    let fake = world.member("x@10.0.0.9:4370");
    let mut joined = fake.join(&world.a).await;
    let to = vec![(victim, 1), (other.id().serial(), 0), (1 << 40, 5)];
    let stream = [&[2][..], &schema_frame(0, &number_schema()), &broadcast_frame(9, 0, to, &[8])].concat();
    let mut stream = joined.open(&stream).await;
    assert_eq!(other.recv().await, Some(8));
    assert_eq!(world.victim.try_recv(), Err(TryRecvError::Empty));
    stream.write(&fake::message_frame(victim, 0, 0, &[7])).await.unwrap();
    assert_eq!((world.victim.recv().await, world.victim.recv().await), (Some(7), Some(8)));
    let mut ack = None;
    while ack.is_none() {
        if let Some(ControlFrame::BroadcastAck { id, closed }) = joined.frames.next_control().await {
            ack = Some((id, closed));
        }
    }
    assert_eq!(ack, Some((9, vec![1 << 40])));
}
