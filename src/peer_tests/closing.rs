//! Operations at the moment when a connection or a session ends.

use std::assert_matches;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Wake, Waker};

use bytes::Bytes;
use tokio::task::coop::{consume_budget, has_budget_remaining};

use super::*;
use crate::api::message::coder::Coder;
use crate::error::SendError;
use crate::proto::sessions::ConnectionId;
use crate::session::Session;
use crate::session::calls::OutgoingRequest;
use crate::session::lane::{Large, Take};
use crate::sim::Conditions;

const STREAM: Method<Bytes, u64> = Method::new("stream");

const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Nodes `a` and `b` with a session.
async fn pair(config: Config) -> (Network, Cookie, Node, Node) {
    let (network, cookie) = (Network::new(7), Cookie::generate());
    let a = node(&network, &cookie, "a@10.0.0.1:4370", config).await;
    let b = node(&network, &cookie, "b@10.0.0.2:4370", Config::default()).await;
    b.handle(DOUBLE, |n| async move { 2 * n }).unwrap();
    assert_eq!(a.call(b.name(), DOUBLE, 1).await, Ok(2));
    (network, cookie, a, b)
}

async fn poll_once<F: Future>(mut future: Pin<&mut F>) -> Poll<F::Output> {
    poll_fn(|context| Poll::Ready(future.as_mut().poll(context))).await
}

/// The call is made while the session with the earlier process of the node is still closing.
#[tokio::test(start_paused = true)]
async fn call_to_restarted_node_waits_for_its_session() {
    let (network, cookie, a, _b) = pair(Config::default()).await;
    // The next process runs on another host, so that both can run at once.
    let start = async |host: u8| {
        network.set_dns("moving", &[[10, 0, 0, host].into()]);
        let builder = Node::member("c@moving:4370", cookie.clone()).network(&network.host([10, 0, 0, host]));
        let node = builder.config(without_probes(Config::default())).start().await.unwrap();
        node.handle(DOUBLE, |n| async move { 2 * n }).unwrap();
        node
    };
    let stopped = start(3).await;
    assert_eq!(a.call(stopped.id(), DOUBLE, 1).await, Ok(2));
    let session = a.shared().session(stopped.name()).unwrap();
    let restarted = start(4).await;
    network.set_conditions(Conditions::default().latency(millis(50)));
    let stopping = tokio::spawn(async move { stopped.shutdown().await });
    while !session.is_closing() {
        sleep(millis(1)).await;
    }
    assert!(!session.is_ended());
    assert_eq!(a.call(restarted.id(), DOUBLE, 2).await, Ok(4));
    stopping.await.unwrap();
}

/// The dial fails while the idle connection is still closing, and its request is cancelled.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn request_after_a_failed_dial_dials_again() {
    let (network, _cookie, a, b) = pair(Config::with(|config| config.connection.handshake_timeout = millis(150))).await;
    let session = a.shared().session(b.name()).unwrap();
    network.set_conditions(Conditions::default().latency(millis(100)));
    while session.is_connected() {
        sleep(millis(1)).await;
    }
    assert!(a.call(b.name(), DOUBLE, 1).timeout(millis(160)).await.is_err());
    sleep(secs(5)).await;
    assert!(!session.is_ended() && !session.is_connected());
    network.set_conditions(Conditions::default());
    assert_eq!(a.call(b.name(), DOUBLE, 2).await, Ok(4));
}

/// A send may be dropped while it waits because its task has used up its coop budget.
#[tokio::test(start_paused = true)]
async fn dropped_send_keeps_the_error_of_an_ended_session() {
    let (_network, _cookie, a, b) = pair(Config::default()).await;
    let inbox = b.mailbox::<u64>();
    let address = inbox.address().bind(&a);
    address.send(0).await.unwrap();
    a.disconnect(b.name()).await;
    let sending = tokio::spawn(async move {
        while has_budget_remaining() {
            consume_budget().await;
        }
        let first = poll_once(pin!(address.send(1))).await;
        if let Poll::Ready(outcome) = first { outcome } else { address.send(2).await }
    });
    assert_eq!(sending.await.unwrap(), Err(SendError::SessionEnded(b.id())));
}

/// One message was accepted in the session that has ended. Another one waits and is accepted in the next session.
#[tokio::test(start_paused = true)]
async fn session_end_is_reported_after_blocked_send() {
    let (_network, _cookie, a, b) = pair(Config::default()).await;
    let mut inbox = b.mailbox::<Bytes>();
    let address = inbox.address().bind(&a);
    // More than the initial credit.
    let large = Bytes::from(vec![7; 256 << 10]);
    let mut first = pin!(address.send(large.clone()));
    assert!(poll_once(first.as_mut()).await.is_pending());
    assert_eq!(inbox.recv().await, Some(large.clone()));
    a.disconnect(b.name()).await;
    let mut second = pin!(address.send(large.clone()));
    assert!(poll_once(second.as_mut()).await.is_pending());
    assert_eq!((first.await, second.await), (Ok(()), Ok(())));
    let small = Bytes::from_static(b"small");
    assert_eq!(address.send(small.clone()).await, Err(SendError::SessionEnded(b.id())));
    assert_eq!(address.send(small.clone()).await, Ok(()));
    assert_eq!((inbox.recv().await, inbox.recv().await), (Some(large), Some(small)));
}

/// A connection's writer in another thread, which takes the next request as soon as it is woken.
struct Writer {
    session: Arc<Session>,
    connection: ConnectionId,
}

impl Wake for Writer {
    fn wake(self: Arc<Self>) {
        assert_matches!(self.session.take_large(self.connection, Large::Call, &[]), Take::Empty);
    }
}

/// Runs the writer at the moment when the caller cancels the queued request.
fn run_writer_on_cancel(session: &Arc<Session>) {
    let connection = session.connection().unwrap().id();
    let writer = Waker::from(Arc::new(Writer { session: session.clone(), connection }));
    session.calls().with_next_large(|request| {
        let on_written = request.on_written.as_mut().unwrap();
        assert!(on_written.poll_closed(&mut Context::from_waker(&writer)).is_pending());
    });
}

#[tokio::test(start_paused = true)]
async fn request_dropped_by_writer_counts_as_unsent() {
    let (_network, _cookie, a, b) = pair(Config::default()).await;
    let session = a.shared().session(b.name()).unwrap();
    let large = Bytes::from(vec![7; 1 << 20]);
    let request = Coder::of().encode(large.clone()).unwrap();
    let room = session.calls().buffers().try_reserve(request.body.len()).unwrap();
    let request = OutgoingRequest { method: "large", request: &request, timeout_ms: 1000, trace: None, items: None };
    let mut response = session.calls().request(room, request).unwrap();
    run_writer_on_cancel(&session);
    assert!(response.cancel_call(), "a call");
    let mut stream = a.call_stream(b.name(), STREAM, large).await.unwrap();
    run_writer_on_cancel(&session);
    assert!(stream.cancel(), "a stream");
}
