//! Each kind of call with each outcome, to a node or mailbox and to a group: its error, and how it is counted.

use std::future::pending;
use std::time::Duration;

use distribute::error::{CallError, SendError};
use distribute::rpc::{Destination, RequestStream, ResponseFuture, ResponseStream, StreamSender};
use distribute::{Address, Group, Message, Method, Node, ReplyTo, Retry};
use kit::{World, ip, millis, secs, until};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

const TIMEOUT: Duration = secs(1);

const NODES: Group<()> = Group::new("nodes");
const MAILBOXES: Group<Question> = Group::new("mailboxes");
const UNARY: Method<Outcome, Answer> = Method::new("unary");
const DOWN: Method<Outcome, Answer> = Method::new("down");
const UP: Method<Outcome, Answer, RequestStream<u8>> = Method::new("up");
const BOTH: Method<Outcome, Answer, RequestStream<u8>> = Method::new("both");

type Question = (Outcome, ReplyTo<Answer>);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Unary,
    Retried,
    Idempotent,
    Down,
    Up,
    Both,
    Mailbox,
    Cast,
    MailboxCast,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, Message)]
enum Outcome {
    Success,
    Undecodable,
    Panic,
    Timeout,
    Cancelled,
    #[serde(skip_serializing)]
    Unencodable,
    Unreachable,
}

/// 77 cannot be decoded.
#[derive(Debug, Serialize, Deserialize, Message)]
#[serde(try_from = "u8")]
struct Answer(u8);

impl TryFrom<u8> for Answer {
    type Error = &'static str;

    fn try_from(number: u8) -> Result<Self, Self::Error> {
        if number == 77 { Err("unlucky") } else { Ok(Self(number)) }
    }
}

async fn answer(outcome: Outcome) -> Answer {
    match outcome {
        Outcome::Undecodable => Answer(77),
        Outcome::Panic => std::panic::resume_unwind(Box::new(())),
        Outcome::Timeout | Outcome::Cancelled => pending().await,
        _ => Answer(0),
    }
}

fn serve(node: &Node) -> Address<Question> {
    node.handle(UNARY, answer).unwrap();
    node.handle_stream(DOWN, |outcome, mut out| async move {
        _ = out.send(answer(outcome).await).await;
        Ok(())
    })
    .unwrap();
    node.handle_client_stream(UP, |outcome, _| answer(outcome)).unwrap();
    node.handle_bidi_stream(BOTH, |outcome, _, mut out| async move {
        _ = out.send(answer(outcome).await).await;
        Ok(())
    })
    .unwrap();
    let member = node.mailbox();
    let mut questions = node.mailbox();
    node.groups().join(NODES, &member).unwrap();
    node.groups().join(MAILBOXES, &questions).unwrap();
    let address = questions.address();
    tokio::spawn(async move {
        let _member = member;
        while let Some((outcome, reply_to)) = questions.recv().await {
            tokio::spawn(async move { reply_to.reply(answer(outcome).await).await });
        }
    });
    address
}

async fn read(mut responses: ResponseStream<Answer>) -> Result<(), CallError> {
    responses.next().await.unwrap()?;
    assert!(responses.next().await.is_none());
    Ok(())
}

/// Without an address, calls to mailboxes go to their group.
async fn call(
    node: &Node,
    to: impl Destination,
    address: Option<&Address<Question>>,
    kind: Kind,
    outcome: Outcome,
) -> Result<(), CallError> {
    let mailbox_call = match address {
        Some(address) => address.call(move |reply_to| (outcome, reply_to)),
        None => node.groups().call(MAILBOXES, move |reply_to| (outcome, reply_to)),
    };
    let unary = |to| node.call(to, UNARY, outcome).timeout(TIMEOUT);
    match kind {
        Kind::Unary => unary(to).await.map(drop),
        Kind::Retried => unary(to).retry(Retry::new().attempts(2)).await.map(drop),
        Kind::Idempotent => unary(to).idempotent().await.map(drop),
        Kind::Cast => Ok(unary(to).cast().await?),
        Kind::Down => read(node.call_stream(to, DOWN, outcome).timeout(TIMEOUT).await?).await,
        Kind::Up => {
            let (_requests, response) = node.call_client_stream(to, UP, outcome).total_timeout(TIMEOUT).await?;
            response.await.map(drop)
        }
        Kind::Both => {
            let (_requests, responses) = node.call_bidi_stream(to, BOTH, outcome).total_timeout(TIMEOUT).await?;
            read(responses).await
        }
        Kind::Mailbox => mailbox_call.timeout(TIMEOUT).await.map(drop),
        Kind::MailboxCast => Ok(mailbox_call.timeout(TIMEOUT).cast().await?),
    }
}

async fn check(kind: Kind, outcome: Outcome, is_group: bool) {
    let world = World::new(1);
    let nodes = world.cluster(3).await;
    let (caller, callee) = (&nodes[0], &nodes[1]);
    let address = serve(callee).bind(caller);
    serve(&nodes[2]);
    until("the members are known", || caller.groups().count(MAILBOXES) == 2).await;
    if outcome == Outcome::Unreachable {
        tokio::join!(caller.disconnect(nodes[1].name()), caller.disconnect(nodes[2].name()));
        world.network.partition(&[ip(1)], &[ip(2), ip(3)]);
    }
    let patience = if outcome == Outcome::Cancelled { millis(100) } else { secs(60) };
    let result = match is_group {
        true => timeout(patience, call(caller, NODES, None, kind, outcome)).await,
        false => timeout(patience, call(caller, callee.name(), Some(&address), kind, outcome)).await,
    };
    let is_cast = matches!(kind, Kind::Cast | Kind::MailboxCast);
    let case = format!("{kind:?}, {outcome:?}, group: {is_group}: {result:?}");
    let expected = match (outcome, result.ok()) {
        (Outcome::Unencodable, Some(Err(CallError::NotSent(SendError::Codec(_)))))
        | (Outcome::Unreachable, Some(Err(CallError::NotSent(_))))
        | (Outcome::Undecodable, Some(Err(CallError::BadResponse { .. })))
        | (Outcome::Panic, Some(Err(CallError::Panicked))) => [1, 0, 1, 0, 0],
        (Outcome::Success, Some(Ok(()))) => [1, 1, 0, 0, 0],
        (Outcome::Timeout, Some(Err(CallError::Timeout(TIMEOUT)))) => [1, 0, 0, 1, 0],
        (Outcome::Cancelled, None) => [1, 0, 0, 0, 1],
        (Outcome::Undecodable | Outcome::Panic | Outcome::Timeout | Outcome::Cancelled, Some(Ok(()))) if is_cast => {
            [0; 5]
        }
        _ => panic!("{case}"),
    };
    let calls = caller.stats().calls;
    let counts = [calls.made, calls.completed, calls.failed, calls.timed_out, calls.cancelled];
    assert_eq!(counts, if is_cast { [0; 5] } else { expected }, "{case}");
    assert_eq!(calls.pending + calls.pending_mailbox_calls, 0, "{case}");
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn each_call_has_the_same_error_and_counts_once() {
    use Kind::*;
    use Outcome::*;
    for kind in [Unary, Retried, Idempotent, Down, Up, Both, Mailbox, Cast, MailboxCast] {
        for outcome in [Success, Undecodable, Panic, Timeout, Cancelled, Unencodable, Unreachable] {
            check(kind, outcome, false).await;
            check(kind, outcome, true).await;
        }
    }
}

/// Programs may depend on these properties. The compiler checks them.
#[expect(dead_code, reason = "it is only compiled")]
fn futures_and_streams_are_send_and_sync<R>(
    node: &Node,
    reply_to: ReplyTo<u8>,
    mut stream: ResponseStream<R>,
    response: ResponseFuture<R>,
) {
    fn both(_: impl Send + Sync) {}
    both(node.call(NODES, UNARY, Outcome::Success).cast());
    both(reply_to.reply(0));
    both(stream.next());
    both((stream, response));
}

#[expect(dead_code, reason = "it is only compiled")]
fn futures_of_senders_and_readers_are_send_and_sync(
    mut mailbox: distribute::Mailbox<u8>,
    mut responses: StreamSender<u8>,
    mut sender: distribute::rpc::RequestSender<u8>,
    mut requests: RequestStream<u8>,
) {
    fn both(_: impl Send + Sync) {}
    both(mailbox.address().send(0));
    both(mailbox.recv());
    both(responses.send(0));
    both(sender.send(0));
    both(requests.next());
    both((mailbox, responses, sender, requests));
}
