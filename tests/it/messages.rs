//! Messages to mailboxes, over real sockets.

use std::assert_matches;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use distribute::error::{CallError, CodecError, SendError, TryRecvError};
use distribute::message::UndecodableMessage;
use distribute::node::{DisconnectReason, SessionChange};
use distribute::stats::RejectedMessages;
use distribute::trace::TraceContext;
use distribute::{Address, Bytes, Config, Cookie, Effect, Mailbox, Message, Method, Node, ReplyTo};
use kit::{Sessions, down, retype, send_all, within};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

const TIMEOUT: Duration = Duration::from_secs(60);

async fn node(name: &str, cookie: &Cookie) -> Node {
    node_with(name, cookie, Config::default()).await
}

async fn node_with(name: &str, cookie: &Cookie, config: Config) -> Node {
    let node = Node::member(format!("{name}@127.0.0.1:0"), cookie.clone()).config(config);
    node.start().await.unwrap()
}

async fn pair() -> (Node, Node) {
    let cookie = Cookie::generate();
    (node("a", &cookie).await, node("b", &cookie).await)
}

/// Sends 64 messages of 32 KiB, then 32 of 64 KiB, which are below and above the size limit for a stream of their own.
/// The counts of messages and bytes are exact.
#[tokio::test]
async fn messages_below_and_above_stream_limit_arrive_once() {
    let (a, b) = pair().await;
    for (count, size) in [(64, 32 << 10), (32, 64 << 10)] {
        let mut inbox = b.mailbox::<Vec<u8>>();
        let remote = inbox.address().bind(&a);
        let sending = tokio::spawn(async move { send_all(&remote, (0..count).map(|n| vec![n; size])).await });
        let mut bytes = 0;
        for n in 0..count {
            let message = within(TIMEOUT, inbox.recv()).await.unwrap();
            assert!(message.iter().all(|byte| *byte == n));
            bytes += message.len();
        }
        sending.await.unwrap().unwrap();
        assert_eq!(bytes, usize::from(count) * size);
        assert_eq!(inbox.try_recv(), Err(TryRecvError::Empty));
    }
}

/// One message of 16,384 chunks of 65 random bytes comes back equal.
#[tokio::test]
#[cfg(feature = "full")]
async fn message_with_many_chunks_is_echoed_unchanged() {
    type Chunks = Vec<Vec<u8>>;
    let (a, b) = pair().await;
    let (mut home, mut echo) = (a.mailbox::<Chunks>(), b.mailbox::<(Address<Chunks>, Chunks)>());
    let mut rng = fastrand::Rng::with_seed(83);
    let chunks: Chunks = (0..16_384).map(|_| (0..65).map(|_| rng.u8(..)).collect()).collect();
    echo.address().bind(&a).send((home.address(), chunks.clone())).await.unwrap();
    let (back, seen) = within(TIMEOUT, echo.recv()).await.unwrap();
    back.send(seen).await.unwrap();
    assert!(within(TIMEOUT, home.recv()).await.unwrap() == chunks);
}

/// Messages of 1 B and 8 MiB in turn, to one mailbox, arrive in the order of sending.
#[tokio::test]
#[cfg(feature = "full")]
async fn small_and_large_messages_keep_order() {
    let (a, b) = pair().await;
    let mut inbox = b.mailbox::<Bytes>();
    let remote = inbox.address().bind(&a);
    let body = |n: u8| Bytes::from(vec![n; if n.is_multiple_of(2) { 1 } else { 8 << 20 }]);
    let sending = tokio::spawn(async move { send_all(&remote, (0..20).map(body)).await });
    for n in 0..20 {
        assert!(within(TIMEOUT, inbox.recv()).await.unwrap() == body(n), "message {n}");
    }
    sending.await.unwrap().unwrap();
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Shape {
    Nothing,
    Circle { radius: f64 },
    Polygon(Vec<(i32, i32)>),
    Group(Box<Self>, Box<Self>),
}

/// A value that uses many kinds of serde types.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Rich {
    number: i128,
    text: String,
    maybe: Option<Option<bool>>,
    map: BTreeMap<String, Vec<char>>,
    shapes: [Shape; 3],
    outcome: Result<(), String>,
    bytes: Bytes,
    time: Duration,
    home: Address<u64>,
}

impl Message for Rich {
    const TAG: &'static str = "test.rich";
    const VERSION: u32 = 1;
}

fn rich(home: &Mailbox<u64>) -> Rich {
    let group = Shape::Group(Box::new(Shape::Circle { radius: -0.0 }), Box::new(Shape::Nothing));
    Rich {
        number: i128::MIN,
        text: "naïve 🦀\0".to_owned(),
        maybe: Some(None),
        map: [(String::new(), vec![]), ("ß".to_owned(), vec!['\u{10ffff}', 'a'])].into(),
        shapes: [Shape::Nothing, Shape::Polygon(vec![(i32::MIN, 0), (7, i32::MAX)]), group],
        outcome: Err("failure".to_owned()),
        bytes: vec![0xff; 70_000].into(),
        time: Duration::new(7, 999_999_999),
        home: home.address(),
    }
}

/// The first send to a node without a connection behaves like later ones. After the session has ended, an address that
/// was used in it fails once and delivers the next message; a stored address delivers at once.
#[tokio::test]
async fn message_arrives_unchanged_in_first_and_later_sessions() {
    let (a, b) = pair().await;
    let (mut home, mut inbox) = (a.mailbox::<u64>(), b.mailbox::<Rich>());
    let remote = inbox.address().bind(&a);
    let stored = serde_json::to_string(&remote).unwrap();
    let message = rich(&home);
    let mut events = Sessions::of(&a);
    let mut expect_echo = async |n: u64| {
        let received = within(TIMEOUT, inbox.recv()).await.unwrap();
        assert_eq!(received, message);
        received.home.send(n).await.unwrap();
        assert_eq!(within(TIMEOUT, home.recv()).await, Some(n), "the address in it works");
    };
    assert_eq!(a.sessions(), []);
    remote.send(message.clone()).await.unwrap();
    expect_echo(1).await;
    remote.send(message.clone()).await.unwrap();
    expect_echo(2).await;

    b.disconnect(a.name()).await;
    assert_eq!(events.next().await, Some(SessionChange::Up(b.id())));
    assert_eq!(events.next().await, Some(down(&b.id(), DisconnectReason::Disconnected)));
    assert_eq!(remote.send(message.clone()).await, Err(SendError::SessionEnded(b.id())));
    remote.send(message.clone()).await.unwrap();
    expect_echo(3).await;

    b.disconnect(a.name()).await;
    while events.next().await != Some(down(&b.id(), DisconnectReason::Disconnected)) {}
    let restored: Address<Rich> = serde_json::from_str(&stored).unwrap();
    restored.bind(&a).send(message.clone()).await.unwrap();
    expect_echo(4).await;
}

/// A message of the maximum size arrives. One more byte is rejected by the sender, even if only the peer's limit is
/// lower, and nothing is sent.
#[tokio::test]
async fn oversized_message_is_rejected_by_sender() {
    const MIB: usize = 1 << 20;
    let cookie = Cookie::generate();
    let mut small_limit = Config::default();
    small_limit.max_message_size = MIB;
    let a = node("a", &cookie).await;
    for (config, max) in [(Config::default(), 16 * MIB), (small_limit, MIB)] {
        let b = node_with("b", &cookie, config).await;
        let mut inbox = b.mailbox::<Bytes>();
        let remote = inbox.address().bind(&a);
        let too_large = Bytes::from(vec![1; max + 1]);
        let error = SendError::TooLarge { size: max + 1, max };
        for _ in 0..2 {
            assert_eq!(remote.send(too_large.clone()).await.as_ref(), Err(&error));
            assert_eq!(error.effect(), Effect::NotDone);
        }
        if max == 16 * MIB {
            assert_eq!(a.sessions(), [], "the local limit is checked before a dial");
        }
        let largest = Bytes::from(vec![2; max]);
        remote.send(largest.clone()).await.unwrap();
        let rejected = remote.try_send(too_large.clone()).unwrap_err();
        assert_eq!(rejected.error, error);
        assert_eq!(rejected.message, too_large);
        remote.send(Bytes::from_static(b"end")).await.unwrap();
        assert!(within(TIMEOUT, inbox.recv()).await.unwrap() == largest);
        assert_eq!(within(TIMEOUT, inbox.recv()).await.as_deref(), Some(&b"end"[..]));
    }
}

/// A value that cannot be encoded fails its own send only.
#[tokio::test]
async fn unencodable_message_is_not_sent() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Even(#[serde(serialize_with = "only_even")] u64);
    fn only_even<S: serde::Serializer>(n: &u64, serializer: S) -> Result<S::Ok, S::Error> {
        if n.is_multiple_of(2) { serializer.serialize_u64(*n) } else { Err(serde::ser::Error::custom("odd number")) }
    }
    impl Message for Even {
        const TAG: &'static str = "test.even";
        const VERSION: u32 = 1;
    }
    let (a, b) = pair().await;
    let mut inbox = b.mailbox::<Even>();
    let remote = inbox.address().bind(&a);
    remote.send(Even(2)).await.unwrap();
    let error = remote.send(Even(3)).await.unwrap_err();
    assert_matches!(&error, SendError::Codec(source) if source.to_string().contains("odd"));
    assert_eq!(remote.try_send(Even(5)).unwrap_err().message, Even(5));
    remote.send(Even(4)).await.unwrap();
    assert_eq!(within(TIMEOUT, inbox.recv()).await, Some(Even(2)));
    assert_eq!(within(TIMEOUT, inbox.recv()).await, Some(Even(4)));
}

/// A message with an optional field before other fields, which some values omit although the reader requires it.
#[derive(Debug, Serialize, Deserialize)]
struct Payment {
    #[serde(deserialize_with = "Option::deserialize", skip_serializing_if = "Option::is_none")]
    discount: Option<u8>,
    customer: u8,
    items: Vec<u8>,
    reply_to: Option<ReplyTo<u8>>,
}

impl Payment {
    fn new(customer: u8) -> Self {
        Self { discount: None, customer, items: vec![2, 0], reply_to: None }
    }
}

impl Message for Payment {
    const TAG: &'static str = "test.payment";
    const VERSION: u32 = 1;
}

/// Without the check, a payment by customer 1 would be decoded as one by customer 2, with a discount of 2 and no
/// items.
#[tokio::test]
async fn message_with_skipped_required_field_is_refused() {
    const PAY: Method<Payment, ()> = Method::new("pay");
    let (a, b) = pair().await;
    let mut inbox = b.mailbox::<Payment>();
    let remote = inbox.address().bind(&a);
    let names_field = |source: &CodecError| source.to_string().contains("Payment.discount: it is missing");
    let error = remote.send(Payment::new(1)).await.unwrap_err();
    assert_matches!(&error, SendError::Codec(source) if names_field(source));
    b.handle(PAY, |_| async {}).unwrap();
    let error = a.call(b.name(), PAY, Payment::new(1)).await.unwrap_err();
    assert_matches!(&error, CallError::NotSent(SendError::Codec(source)) if names_field(source));
    remote.send(Payment { discount: Some(5), ..Payment::new(1) }).await.unwrap();
    assert_eq!(within(TIMEOUT, inbox.recv()).await.map(|payment| payment.discount), Some(Some(5)));
}

#[tokio::test]
async fn local_messages_are_encoded_if_configured() {
    let moving = node("a", &Cookie::generate()).await;
    let mut inbox = moving.mailbox::<Payment>();
    inbox.address().send(Payment::new(1)).await.unwrap();
    assert_eq!(inbox.recv().await.map(|payment| payment.customer), Some(1));

    let mut config = Config::default();
    (config.encode_local, config.mailbox_capacity) = (true, 1);
    let encoding = node_with("b", &Cookie::generate(), config).await;
    let mut inbox = encoding.mailbox::<Payment>();
    let remote = inbox.address();
    assert_matches!(remote.send(Payment::new(1)).await, Err(SendError::Codec(_)));
    let rejected = remote.try_send(Payment::new(2)).unwrap_err();
    assert_matches!(rejected.error, SendError::Codec(_));
    assert_eq!(rejected.message.customer, 2);

    // A decoded `ReplyTo` is bound to the node.
    let reader = tokio::spawn(async move {
        let payment = inbox.recv().await.unwrap();
        payment.reply_to.unwrap().reply(payment.customer).await.unwrap();
        inbox
    });
    let reply =
        remote.call(|reply_to| Payment { discount: Some(5), reply_to: Some(reply_to), ..Payment::new(3) }).await;
    assert_eq!(reply, Ok(3));
    let _inbox = reader.await.unwrap();
    remote.try_send(Payment { discount: Some(5), ..Payment::new(4) }).unwrap();
    let rejected = remote.try_send(Payment { discount: Some(5), ..Payment::new(5) }).unwrap_err();
    assert_eq!(rejected.error, SendError::Full);
    assert_eq!(rejected.message.customer, 5);
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Note {
    id: u64,
    text: String,
}

impl Message for Note {
    const TAG: &'static str = "test.note";
    const VERSION: u32 = 1;
}

/// A type with the tag of a note but different contents.
#[derive(Serialize, Deserialize)]
struct Garbled;

impl Message for Garbled {
    const TAG: &'static str = "test.note";
    const VERSION: u32 = 1;
    const HAS_SHAPE: bool = false;

    fn encode(&self, out: &mut Vec<u8>) -> Result<(), CodecError> {
        out.extend_from_slice(&[7, 200, 0xff, 0xff]);
        Ok(())
    }
}

/// Returns the number of messages from one node that another one could not decode. `None` without a session.
fn rejected_messages(from: &Node, to: &Node) -> Option<RejectedMessages> {
    from.stats().peers.into_iter().find(|peer| peer.id == to.id()).map(|peer| peer.rejected)
}

/// An undecodable message is skipped, passed to the hook and counted once on each side. The connection and other
/// messages are not affected.
#[tokio::test]
async fn undecodable_message_is_skipped_and_counted_once() {
    let cookie = Cookie::generate();
    let a = node("a", &cookie).await;
    let (sender, mut reports) = mpsc::unbounded_channel();
    let hook = move |message: &UndecodableMessage| sender.send(message.clone()).unwrap();
    let b = Node::member("b@127.0.0.1:0", cookie).on_undecodable(hook).on_undecodable(|_| ()).start().await.unwrap();
    let mut events = Sessions::of(&a);
    let mut inbox = b.mailbox::<Note>();
    let remote = inbox.address().bind(&a);
    assert_eq!(rejected_messages(&a, &b), None, "there is no session");
    let note = |id| Note { id, text: "valid".to_owned() };
    remote.send(note(1)).await.unwrap();
    retype::<_, Garbled>(&remote, &a).send(Garbled).await.unwrap();
    remote.send(note(2)).await.unwrap();
    retype::<_, u64>(&remote, &a).send(7).await.unwrap();
    remote.send(note(3)).await.unwrap();
    for id in 1..=3 {
        assert_eq!(within(TIMEOUT, inbox.recv()).await, Some(note(id)));
    }
    assert_eq!(inbox.undecodable(), 2);
    let garbled = reports.recv().await.unwrap();
    assert_eq!((&garbled.mailbox, &garbled.from, &garbled.tag[..]), (remote.id(), &a.id(), "test.note"));
    assert_matches!(garbled.error, CodecError::Malformed(_));
    let other = reports.recv().await.unwrap();
    assert_eq!((&other.tag[..], other.version), ("u64", 1));
    assert_matches!(other.error, CodecError::Tag { .. });
    assert!(reports.try_recv().is_err());

    // The peer is notified soon after. The response to a ping arrives after all earlier notifications.
    let counted = async {
        loop {
            let seen = rejected_messages(&a, &b).unwrap();
            if (seen.malformed, seen.tag, seen.version) == (1, 1, 0) {
                return;
            }
            assert!(seen.malformed <= 1 && seen.tag <= 1, "{seen:?}");
            a.ping(b.name()).timeout(TIMEOUT).await.unwrap();
        }
    };
    tokio::time::timeout(TIMEOUT, counted).await.expect("the sender is notified");
    assert_eq!(events.next().await, Some(SessionChange::Up(b.id())));
    assert!(tokio::time::timeout(Duration::ZERO, events.next()).await.is_err(), "the session stays open");
}

/// 16,384 messages to an open mailbox all arrive in order, from its own node and from another.
#[tokio::test]
async fn every_send_to_open_mailbox_arrives_in_order() {
    let (a, b) = pair().await;
    let mut inbox = b.mailbox::<(bool, u64)>();
    let sends = [&a, &b].map(|from| {
        let (remote, is_local) = (inbox.address().bind(from), from.id() == b.id());
        tokio::spawn(async move { send_all(&remote, (0..16_384).map(|n| (is_local, n))).await })
    });
    let mut next = [0; 2];
    for _ in 0..2 * 16_384 {
        let (is_local, n) = within(TIMEOUT, inbox.recv()).await.unwrap();
        assert_eq!(n, std::mem::replace(&mut next[usize::from(is_local)], n + 1));
    }
    for sending in sends {
        sending.await.unwrap().unwrap();
    }
    assert_eq!(inbox.try_recv(), Err(TryRecvError::Empty));
}

/// Sends to a closed mailbox fail, locally and remotely, including sends that are already waiting. `try_send` returns
/// the message.
#[tokio::test]
async fn send_to_closed_mailbox_fails_locally_and_remotely() {
    let (a, b) = pair().await;
    for from in [&b, &a] {
        let inbox = b.mailbox::<Vec<u8>>();
        let remote = inbox.address().bind(from);
        // Fill the window, then add one send that waits.
        from.connect(b.name()).await.unwrap();
        while remote.try_send(vec![0; 1000]).is_ok() {}
        let waiting = tokio::spawn({
            let remote = remote.clone();
            async move { remote.send(vec![0; 1000]).await }
        });
        tokio::task::yield_now().await;
        let closed = SendError::MailboxClosed(remote.id().clone());
        drop(inbox);
        assert_eq!(waiting.await.unwrap(), Err(closed.clone()), "from {from:?}");
        for n in 0..16_384 {
            let rejected = remote.try_send(vec![n as u8]).unwrap_err();
            assert_eq!(rejected.error, closed);
            assert_eq!(rejected.message, [n as u8]);
        }
    }
    // If the sender does not know yet that the mailbox is closed, an accepted send reveals it.
    let remote = b.mailbox::<u64>().address();
    assert_eq!(remote.send(1).await, Err(SendError::MailboxClosed(remote.id().clone())));
    let remote = remote.bind(&a);
    let sending = async {
        while remote.send(1).await.is_ok() {
            a.ping(b.name()).timeout(TIMEOUT).await.unwrap();
        }
        remote.send(1).await
    };
    let found = tokio::time::timeout(TIMEOUT, sending).await.expect("the sender is notified");
    assert_eq!(found, Err(SendError::MailboxClosed(remote.id().clone())));
}

/// A message that is too large for the peer is not sent. The others arrive in order.
#[tokio::test]
async fn message_above_limit_of_the_peer_is_rejected() {
    let cookie = Cookie::generate();
    let mut small_limit = Config::default();
    small_limit.max_message_size = 1000;
    let (a, b) = (node("a", &cookie).await, node_with("b", &cookie, small_limit).await);
    let mut inbox = b.mailbox::<Bytes>();
    let remote = inbox.address().bind(&a);
    for size in [1, 1000, 1001, 0] {
        let expected = if size > 1000 { Err(SendError::TooLarge { size, max: 1000 }) } else { Ok(()) };
        assert_eq!(remote.send(vec![7; size].into()).await, expected);
    }
    for size in [1, 1000, 0] {
        assert_eq!(within(TIMEOUT, inbox.recv()).await.unwrap().len(), size);
    }
}

/// A burst fills several send buffers. Each message fits the limit of the peer, but two of them together do not.
#[tokio::test]
async fn burst_arrives_in_order_at_a_peer_with_a_small_limit() {
    let cookie = Cookie::generate();
    let mut config = Config::default();
    (config.max_message_size, config.flow_control.initial_window) = (1000, 1 << 20);
    let (a, b) = (node("a", &cookie).await, node_with("b", &cookie, config).await);
    let mut inbox = b.mailbox::<Bytes>();
    let messages = || (0..2000).map(|n| Bytes::from(vec![n as u8; n % 700]));
    send_all(&inbox.address().bind(&a), messages()).await.unwrap();
    for message in messages() {
        assert_eq!(within(TIMEOUT, inbox.recv()).await, Some(message));
    }
}

/// Each session accepts several messages, so that the address has cached it when it ends.
#[tokio::test]
async fn address_reports_the_end_of_each_session_once() {
    let (a, b) = pair().await;
    let mut inbox = b.mailbox::<u64>();
    let remote = inbox.address().bind(&a);
    for _ in 0..3 {
        for n in 0..3 {
            remote.send(n).await.unwrap();
            assert_eq!(within(TIMEOUT, inbox.recv()).await, Some(n));
        }
        a.disconnect(b.name()).await;
        assert_eq!(remote.send(3).await, Err(SendError::SessionEnded(b.id())));
    }
}

/// A received message carries its sender and trace context, whether local or remote, small or large. Messages sent
/// while handling it continue the trace.
#[tokio::test]
async fn message_carries_its_sender_and_trace() {
    let (a, b) = pair().await;
    let trace: TraceContext = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01".parse().unwrap();
    let mut inbox = b.mailbox::<Vec<u8>>();
    for from in [&a, &b] {
        let remote = inbox.address().bind(from);
        for size in [1, 200_000] {
            let sending = async {
                remote.send(vec![1; size]).await.unwrap();
                trace.scope(remote.send(vec![2; size])).await.unwrap();
                trace.scope(send_all(&remote, [vec![3; size], vec![4; size]])).await.unwrap();
            };
            let reading = async {
                for (first, expected) in [(1, None), (2, Some(trace)), (3, Some(trace)), (4, Some(trace))] {
                    let received = inbox.recv_from().await.unwrap();
                    assert_eq!((received.message.len(), received.message[0]), (size, first));
                    assert_eq!((&received.from, received.trace), (&from.id(), expected));
                }
            };
            tokio::join!(sending, reading);
        }
        trace.scope(async { remote.try_send(vec![5]) }).await.unwrap();
        let received = inbox.recv_from().await.unwrap();
        assert_eq!(received.trace, Some(trace));
        // Plain reads discard this information.
        trace.scope(remote.send(vec![6])).await.unwrap();
        assert_eq!(inbox.recv().await, Some(vec![6]));
    }
}

/// A message to a mailbox of the same node is moved without encoding. A message to another node is encoded once.
#[tokio::test]
async fn local_send_moves_value_without_encoding() {
    static ENCODED: AtomicU64 = AtomicU64::new(0);
    #[derive(Debug, Serialize, Deserialize)]
    struct Counted(Box<u64>);
    impl Message for Counted {
        const TAG: &'static str = "test.counted";
        const VERSION: u32 = 1;

        fn encode(&self, out: &mut Vec<u8>) -> Result<(), CodecError> {
            ENCODED.fetch_add(1, Ordering::Relaxed);
            self.0.encode(out)
        }
    }
    let (a, b) = pair().await;
    let mut inbox = a.mailbox::<Counted>();
    let remote = inbox.address();
    let pointer = |message: &Counted| std::ptr::from_ref(&*message.0).addr();
    let (one, two) = (Counted(Box::new(1)), Counted(Box::new(2)));
    let pointers = [pointer(&one), pointer(&two)];
    remote.send(one).await.unwrap();
    remote.try_send(two).unwrap();
    for (n, at) in (1..).zip(pointers) {
        let message = inbox.recv().await.unwrap();
        assert_eq!((*message.0, pointer(&message)), (n, at));
    }
    assert_eq!(ENCODED.load(Ordering::Relaxed), 0);
    remote.bind(&b).send(Counted(Box::new(3))).await.unwrap();
    assert_eq!(within(TIMEOUT, inbox.recv()).await.map(|message| *message.0), Some(3));
    assert_eq!(ENCODED.load(Ordering::Relaxed), 1);
    // A local send with the wrong message type is not even attempted.
    let wrong = retype::<_, u64>(&remote, &a);
    let mismatch = SendError::TypeMismatch { expected: "u64".into(), found: Counted::TAG.into() };
    assert_eq!(wrong.send(1).await, Err(mismatch.clone()));
    assert_eq!(wrong.try_send(1).unwrap_err().error, mismatch);
    assert_eq!(inbox.try_recv().map(|message| *message.0), Err(TryRecvError::Empty));
}

/// With two nodes in one process, a decoded address is bound to the node that decoded it. An address read from JSON is
/// unbound.
#[tokio::test]
async fn decoded_address_is_bound_to_decoding_node() {
    let cookie = Cookie::generate();
    let (a, b, c) = (node("a", &cookie).await, node("b", &cookie).await, node("c", &cookie).await);
    let mut home = c.mailbox::<u64>();
    let mut senders = Vec::new();
    let (mut at_a, mut at_b) = (a.mailbox::<Option<Address<u64>>>(), b.mailbox::<Option<Address<u64>>>());
    at_a.address().bind(&c).send(Some(home.address())).await.unwrap();
    at_b.address().bind(&c).send(Some(home.address())).await.unwrap();
    senders.push(within(TIMEOUT, at_a.recv()).await.unwrap().unwrap());
    senders.push(within(TIMEOUT, at_b.recv()).await.unwrap().unwrap());
    // An address inside a local message keeps its binding.
    at_b.address().send(Some(senders[0].clone())).await.unwrap();
    senders.push(within(TIMEOUT, at_b.recv()).await.unwrap().unwrap());
    for (n, (remote, from)) in (0..).zip(senders.iter().zip([&a, &b, &a])) {
        remote.send(n).await.unwrap();
        let received = home.recv_from().await.unwrap();
        assert_eq!((received.message, &received.from), (n, &from.id()));
    }

    let text = serde_json::to_string(&senders[0]).unwrap();
    let unbound: Address<u64> = serde_json::from_str(&text).unwrap();
    assert_eq!(unbound, senders[0]);
    assert_eq!(unbound.send(1).await, Err(SendError::Unbound));
    assert_eq!(unbound.try_send(1).unwrap_err().error, SendError::Unbound);
    unbound.bind(&b).send(9).await.unwrap();
    let received = home.recv_from().await.unwrap();
    assert_eq!((received.message, received.from), (9, b.id()));
}

/// A hundred thousand undecodable messages do not starve senders of valid ones, to the same mailbox or to another.
#[tokio::test]
#[cfg(feature = "full")]
async fn flood_of_undecodable_messages_does_not_starve_others() {
    const FLOOD: u64 = 100_000;
    let cookie = Cookie::generate();
    let (a, c) = (node("a", &cookie).await, node("c", &cookie).await);
    let hook_calls = Arc::new(AtomicU64::new(0));
    let counter = hook_calls.clone();
    let hook = move |_: &UndecodableMessage| {
        counter.fetch_add(1, Ordering::Relaxed);
    };
    let b = Node::member("b@127.0.0.1:0", cookie).on_undecodable(hook).start().await.unwrap();
    let (mut same, mut other) = (b.mailbox::<Note>(), b.mailbox::<Note>());
    let flood = retype::<_, Garbled>(&same.address(), &a);
    let flooding = tokio::spawn(async move { send_all(&flood, (0..FLOOD).map(|_| Garbled)).await });
    let note = |id| Note { id, text: "valid".to_owned() };
    let mut valid_senders = Vec::new();
    for remote in [same.address().bind(&c), other.address().bind(&a), other.address().bind(&c)] {
        valid_senders.push(tokio::spawn(async move { send_all(&remote, (0..1000).map(note)).await }));
    }
    let reading = tokio::spawn(async move {
        let mut next = BTreeMap::new();
        for _ in 0..2000 {
            let received = other.recv_from().await.unwrap();
            let n: &mut u64 = next.entry(received.from).or_default();
            assert_eq!(received.message, note(*n));
            *n += 1;
        }
    });
    for n in 0..1000 {
        assert_eq!(within(TIMEOUT, same.recv()).await, Some(note(n)));
    }
    let before_the_end = same.undecodable();
    for sending in valid_senders {
        sending.await.unwrap().unwrap();
    }
    reading.await.unwrap();
    println!("1,000 valid messages arrived after {before_the_end} of {FLOOD} undecodable ones");
    assert!(before_the_end < FLOOD, "valid messages waited for the end of the flood");
    // The flood ends while the mailbox is read.
    let mut sent = false;
    tokio::pin!(flooding);
    while same.undecodable() < FLOOD {
        tokio::select! {
            done = &mut flooding, if !sent => { done.unwrap().unwrap(); sent = true; }
            message = tokio::time::timeout(Duration::from_millis(1), same.recv()) => assert!(message.is_err()),
        }
    }
    assert_eq!(hook_calls.load(Ordering::Relaxed), FLOOD);
    let counted = async {
        while rejected_messages(&a, &b).unwrap().malformed != FLOOD {
            a.ping(b.name()).timeout(TIMEOUT).await.unwrap();
        }
    };
    tokio::time::timeout(TIMEOUT, counted).await.expect("the sender counts each rejection");
}
