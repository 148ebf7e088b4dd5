//! Calls, streams, messages, groups and gossip. Each node serves all of them, and checks them against a peer.

use std::assert_matches;
use std::time::Duration;

use distribute::error::CallError;
use distribute::gossip::Publication;
use distribute::rpc::{StreamResult, StreamSender};
use distribute::trace::TraceContext;
use distribute::{
    Address, Bytes, CallContext, Group, Mailbox, Message, Method, Node, NodeName, ReplyTo, Subscription, Topic,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::Semaphore;

use crate::Result;

const SINKS: Group<Note> = Group::new("sinks");
const NEWS: Topic<News> = Topic::new("news");

/// Sizes of payloads in bytes, from empty to several flow-control windows.
pub(crate) const SIZES: [usize; 5] = [0, 100, 5_000, 200_000, 3 << 20];

#[distribute::service]
trait Peer {
    async fn echo(&self, payload: Bytes) -> (NodeName, Bytes);
    async fn trace(&self) -> Option<String>;
    async fn count(&self, end: u64, numbers: StreamSender<u64>) -> StreamResult;
    async fn sizes(&self, payloads: StreamSender<Bytes>) -> StreamResult;
    /// Sends one item, and runs until the call is cancelled.
    async fn hang(&self, started: StreamSender<()>) -> StreamResult;
    async fn wait_until_cancelled(&self);
    /// Returns the address of a new mailbox.
    async fn sink(&self) -> Address<Note>;
    /// Returns a mailbox that is read after a pause, in which its sender uses up its credit.
    async fn late_sink(&self) -> Address<Note>;
}

struct Server {
    node: Node,
    cancelled: Semaphore,
}

impl Peer for Server {
    async fn echo(&self, payload: Bytes) -> (NodeName, Bytes) {
        (self.node.name().clone(), payload)
    }

    async fn trace(&self) -> Option<String> {
        CallContext::current()?.trace().map(|trace| trace.to_string())
    }

    async fn count(&self, end: u64, mut numbers: StreamSender<u64>) -> StreamResult {
        for number in 0..end {
            numbers.send(number).await.unwrap();
        }
        crate::stream_ends::complete()
    }

    async fn sizes(&self, mut payloads: StreamSender<Bytes>) -> StreamResult {
        for size in SIZES {
            payloads.send(payload(size)).await.unwrap();
        }
        crate::stream_ends::complete()
    }

    async fn hang(&self, mut started: StreamSender<()>) -> StreamResult {
        struct Notify<'a>(&'a Semaphore);
        impl Drop for Notify<'_> {
            fn drop(&mut self) {
                self.0.add_permits(1);
            }
        }
        let _notify = Notify(&self.cancelled);
        started.send(()).await.unwrap();
        std::future::pending().await
    }

    async fn wait_until_cancelled(&self) {
        self.cancelled.acquire().await.unwrap().forget();
    }

    async fn sink(&self) -> Address<Note> {
        spawn_sink(self.node.mailbox())
    }

    async fn late_sink(&self) -> Address<Note> {
        let mailbox = self.node.mailbox();
        let address = mailbox.address();
        tokio::spawn(async {
            tokio::time::sleep(Duration::from_millis(300)).await;
            spawn_sink(mailbox);
        });
        address
    }
}

#[derive(Serialize, Deserialize, Message)]
enum Note {
    /// The number of earlier payloads to this mailbox, and a [`payload`].
    Payload(u64, Bytes),
    /// Asks for the number of payloads.
    Count(ReplyTo<u64>),
}

fn spawn_sink(mut mailbox: Mailbox<Note>) -> Address<Note> {
    let address = mailbox.address();
    tokio::spawn(async move {
        let mut count = 0;
        while let Some(note) = mailbox.recv().await {
            match note {
                Note::Payload(number, bytes) => {
                    assert!(number == count && bytes == payload(bytes.len()), "payload {count} is wrong");
                    count += 1;
                }
                Note::Count(reply_to) => reply_to.reply(count).await.unwrap(),
            }
        }
    });
    address
}

/// Returns bytes that depend on their position and on the size.
pub(crate) fn payload(size: usize) -> Bytes {
    (0..size).map(|at| ((at + size) % 251) as u8).collect()
}

/// Unlike a string, it is published with its shape.
#[derive(Serialize, Deserialize, Message)]
#[message(tag = "news")]
struct News(String);

pub(crate) struct Traffic {
    node: Node,
    news: Subscription<Publication<News>>,
    unread: Option<Mailbox<Note>>,
}

impl Traffic {
    pub(crate) async fn serve(node: &Node) -> Result<Self> {
        node.serve(PeerServer::new(Server { node: node.clone(), cancelled: Semaphore::new(0) })).await?;
        Ok(Self { node: node.clone(), news: node.gossip().subscribe(NEWS), unread: None })
    }

    pub(crate) async fn run(&mut self, words: &[&str]) -> Result {
        let (node, groups) = (&self.node, self.node.groups());
        match *words {
            ["calls", peer] => calls(node, peer.parse()?).await?,
            ["overlapping-calls", peer] => overlapping_calls(&PeerClient::new(node, peer.parse::<NodeName>()?)).await?,
            ["streams", peer] => streams(&PeerClient::new(node, peer.parse::<NodeName>()?)).await?,
            ["messages", peer] => messages(&PeerClient::new(node, peer.parse::<NodeName>()?)).await?,
            ["join-group"] => {
                let mailbox = node.mailbox();
                groups.join(SINKS, &mailbox)?;
                spawn_sink(mailbox);
            }
            ["leave-group"] => groups.local_members(SINKS).iter().try_for_each(|member| groups.leave(SINKS, member))?,
            ["wait-group", count] => {
                let mut changes = groups.subscribe(SINKS);
                while groups.count(SINKS) != count.parse::<usize>()? {
                    changes.next().await.ok_or("the node has stopped")?;
                }
            }
            // Returns the number of members that received the payload with this number.
            ["broadcast", number] => {
                let note = Note::Payload(number.parse()?, payload(100));
                return Ok(json!(groups.broadcast(SINKS, &note).await?.delivered()));
            }
            // Sends the payloads from zero to a number. Returns the number of skipped messages.
            ["send-all", count] => {
                let mut skipped = 0;
                for number in 0..count.parse()? {
                    let size = if number % 1000 == 999 { 200_000 } else { 100 };
                    let sending = groups.send_all(SINKS, &Note::Payload(number, payload(size)));
                    skipped += sending.patience(Duration::from_secs(5)).await?.skipped().len();
                }
                return Ok(json!(skipped));
            }
            ["join-unread"] => groups.join(SINKS, self.unread.insert(node.mailbox()))?,
            // Reads one message of that mailbox, and returns the gap before it.
            ["next-gap"] => {
                let mailbox = self.unread.as_mut().ok_or("no mailbox")?;
                mailbox.recv().await.ok_or("the node has stopped")?;
                return Ok(json!(mailbox.take_missed()));
            }
            // Closes that mailbox, and returns the number of its messages.
            ["close-unread"] => {
                let mut mailbox = self.unread.take().ok_or("no mailbox")?;
                return Ok(json!(std::iter::from_fn(|| mailbox.try_recv().ok()).count()));
            }
            ["gather"] => {
                let counts = groups.gather(SINKS, Note::Count).await.into_iter().map(|(_, count)| count);
                return Ok(json!(counts.collect::<std::result::Result<Vec<_>, _>>()?));
            }
            ["call-group"] => return Ok(json!(groups.call(SINKS, Note::Count).await?)),
            ["publish", text] => node.gossip().publish(NEWS, &News(text.to_owned())).await?,
            // Returns the next publication, or null after a short time, because gossip may be lost.
            ["next-publication"] => {
                let next = tokio::time::timeout(Duration::from_secs(1), self.news.next()).await.ok().flatten();
                return Ok(json!(next.map(|news| (news.from.name().clone(), news.value))));
            }
            _ => panic!("unknown command {words:?}"),
        }
        Ok(Value::Null)
    }
}

async fn calls(node: &Node, name: NodeName) -> Result<()> {
    let peer = PeerClient::new(node, name.clone());
    for size in SIZES {
        assert!(peer.echo(payload(size)).await? == (name.clone(), payload(size)), "wrong echo of {size} bytes");
    }
    let trace: TraceContext = "00-0102030405060708090a0b0c0d0e0f10-0102030405060708-01".parse()?;
    let seen = peer.trace().trace(trace).await?.ok_or("no trace")?;
    assert_eq!(seen[..35], trace.to_string()[..35], "the trace id is the same");

    let unknown = node.call(&name, Method::<(), ()>::new("unknown"), ()).await;
    assert_matches!(unknown, Err(CallError::NoSuchMethod(_)));
    let mistyped = node.call(&name, Method::<u8, (NodeName, Bytes)>::new("Peer.echo"), 1).await;
    assert_matches!(mistyped, Err(CallError::TypeMismatch { .. }));
    Ok(())
}

async fn overlapping_calls(peer: &PeerClient) -> Result<()> {
    // After a request of this size, the current build sends each cancel on two streams.
    peer.echo(payload(20_000)).await?;
    let mut calls = Vec::new();
    for size in 0..300 {
        let peer = peer.clone();
        calls.push(tokio::spawn(async move { peer.echo(payload(size)).await }));
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    for (size, call) in calls.into_iter().enumerate() {
        assert_eq!(call.await??.1, payload(size));
    }
    cancel(peer).await
}

async fn streams(peer: &PeerClient) -> Result<()> {
    // More items than fit into the window of a stream.
    let mut numbers = peer.count(5_000).await?;
    for number in 0..5_000 {
        assert_eq!(numbers.next().await, Some(Ok(number)));
    }
    assert_eq!(numbers.next().await, None);

    let mut payloads = peer.sizes().await?;
    for size in SIZES {
        assert!(payloads.next().await.transpose()? == Some(payload(size)), "wrong item of {size} bytes");
    }
    assert_eq!(payloads.next().await, None);
    cancel(peer).await
}

async fn cancel(peer: &PeerClient) -> Result<()> {
    let mut hanging = peer.hang().await?;
    assert_eq!(hanging.next().await, Some(Ok(())));
    drop(hanging);
    Ok(peer.wait_until_cancelled().await?)
}

async fn messages(peer: &PeerClient) -> Result<()> {
    let sink = peer.sink().await?;
    // Single messages, bursts that need more credit, large messages between small ones, and more large
    // messages than a released node allows streams.
    let singles = SIZES.map(|size| vec![size]);
    let mut sent = 0;
    for sizes in singles.into_iter().chain([vec![16; 20_000], [SIZES, SIZES].concat(), vec![70_000; 100]]) {
        for size in sizes {
            sink.send(Note::Payload(sent, payload(size))).await?;
            sent += 1;
        }
        assert_eq!(sink.call(Note::Count).await?, sent);
    }
    let sink = peer.late_sink().await?;
    let accepted = (0..).take_while(|number| sink.try_send(Note::Payload(*number, payload(1000))).is_ok()).count();
    sink.send(Note::Payload(accepted as u64, payload(33_000))).await?;
    assert_eq!(sink.call(Note::Count).await?, accepted as u64 + 1);
    Ok(())
}
