//! The task that subscribes at the gate, again after each interruption.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use distribute::guest::GATE;
use distribute::message::Envelope;
use distribute::rpc::ResponseStream;
use distribute::{MailboxId, Node};
use tokio::sync::mpsc;

use super::protocol::{self, Event, Interest, Publication, Update};
use super::retry::{Failure, Retry, START_TIMEOUT};
use crate::error::FeedError;
use crate::queue::{Content, Item, Kind};
use crate::task::Task;

/// The items of a subscription of a guest.
pub(crate) struct GateEvents {
    batches: mpsc::Receiver<Vec<Arc<Item>>>,
    _task: Task,
}

impl GateEvents {
    /// Waits until a gate has started the subscription, and returns the publishers that it reaches.
    pub(crate) async fn start(
        node: Node,
        feed: String,
        pattern: String,
        kind: Kind,
    ) -> Result<(Self, Vec<MailboxId>), FeedError> {
        let interest = Interest { pattern, replays: kind == Kind::Replay, is_map: kind == Kind::Map };
        let mut caller = Caller { node: node.clone(), feed, interest, retry: Retry::new(&node) };
        let (updates, publishers) = caller.open().await?;
        caller.interest.replays = false;
        let (sender, batches) = mpsc::channel(1);
        let known = publishers.iter().map(|publisher| (publisher.clone(), false)).collect();
        let reader = Reader { known, batch: Vec::new(), sender };
        Ok((Self { batches, _task: Task::spawn(&node, reader.run(caller, updates)) }, publishers))
    }

    /// Adds no item only after the node has stopped.
    pub(crate) fn poll_batch(&mut self, context: &mut Context<'_>, batch: &mut VecDeque<Arc<Item>>) -> Poll<()> {
        self.batches.poll_recv(context).map(|items| batch.extend(items.unwrap_or_default()))
    }
}

struct Caller {
    node: Node,
    feed: String,
    interest: Interest,
    retry: Retry,
}

type Opened = (ResponseStream<Update>, Vec<MailboxId>);

impl Caller {
    async fn open(&mut self) -> Result<Opened, FeedError> {
        loop {
            self.node.ready().await.map_err(FeedError::of_registry)?;
            let failure = match self.call().await {
                Ok(opened) => return Ok(opened),
                Err(failure) => failure,
            };
            if let Some(reason) = self.retry.on_failure(&self.feed, failure) {
                return Err(FeedError::Refused(reason));
            }
            self.retry.pause(&self.node).await;
        }
    }

    async fn call(&self) -> Result<Opened, Failure> {
        let call = self.node.call_stream(GATE, protocol::subscribe(&self.feed), self.interest.clone());
        let mut updates = call.timeout(START_TIMEOUT).idle_timeout(None).await?;
        match updates.next().await.transpose()? {
            Some(Update::Started(publishers)) => Ok((updates, publishers)),
            Some(Update::Refused(reason)) => Err(Failure::Refused(reason)),
            Some(Update::Events(_)) | None => Err(Failure::Ended),
        }
    }

    /// Continues after refusals, because the gate or the credential may change. Returns `None` if the node has stopped.
    async fn reopen(&mut self, failure: Failure) -> Option<Opened> {
        self.retry.on_failure(&self.feed, failure);
        loop {
            self.retry.pause(&self.node).await;
            match self.open().await {
                Err(FeedError::Refused(_)) => {}
                result => return result.ok(),
            }
        }
    }
}

struct Reader {
    /// The publishers that have not ended, and whether their last item was an interruption.
    known: BTreeMap<MailboxId, bool>,
    batch: Vec<Arc<Item>>,
    sender: mpsc::Sender<Vec<Arc<Item>>>,
}

impl Reader {
    async fn run(mut self, mut caller: Caller, mut updates: ResponseStream<Update>) {
        loop {
            let Err(failure) = self.read(updates).await;
            for (publisher, _) in self.known.clone().iter().filter(|(_, is_interrupted)| !**is_interrupted) {
                self.push(publisher, Content::Interrupted);
            }
            self.deliver().await;
            let Some((reopened, publishers)) = caller.reopen(failure).await else { return };
            updates = reopened;
            self.on_reopened(&caller.node, publishers.into_iter().collect());
            self.deliver().await;
        }
    }

    /// The new call starts with the latest values, so each publisher has a gap.
    fn on_reopened(&mut self, node: &Node, publishers: BTreeSet<MailboxId>) {
        if publishers.is_empty() {
            // A publisher may have started and ended in between. Each event needs an id.
            let unknown = node.mailbox::<()>().id();
            self.push(&unknown, Content::Reconnected);
            self.push(&unknown, Content::Ended);
        }
        for publisher in self.known.clone().keys().filter(|known| !publishers.contains(known)) {
            self.push(publisher, Content::Lost);
            self.push(publisher, Content::Ended);
        }
        for publisher in &publishers {
            self.push(publisher, Content::Reconnected);
            self.push(publisher, Content::Reset);
        }
    }

    async fn read(&mut self, mut updates: ResponseStream<Update>) -> Result<Infallible, Failure> {
        let mut publisher = None;
        let mut header = None;
        while let Some(Update::Events(events)) = updates.next().await.transpose()? {
            for event in events {
                let content = match event {
                    Event::Publisher(id) => {
                        publisher = Some(id);
                        continue;
                    }
                    Event::Header(bytes) => {
                        header = Envelope::from_bytes(bytes).ok().map(Arc::new);
                        continue;
                    }
                    Event::Published(Publication { key, body: Some(body) }) => {
                        Content::Value { key, header: header.clone().ok_or(Failure::Ended)?, body }
                    }
                    Event::Published(Publication { key, body: None }) => Content::Removed { key },
                    Event::Overrun => Content::Overrun,
                    Event::Lost => Content::Lost,
                    Event::Interrupted => Content::Interrupted,
                    Event::Current => Content::Current,
                    Event::Reset => Content::Reset,
                    Event::Ended => Content::Ended,
                };
                self.push(publisher.as_ref().ok_or(Failure::Ended)?, content);
            }
            self.deliver().await;
        }
        Err(Failure::Ended)
    }

    fn push(&mut self, publisher: &MailboxId, content: Content) {
        match content {
            Content::Ended => self.known.remove(publisher),
            _ => self.known.insert(publisher.clone(), matches!(content, Content::Interrupted)),
        };
        self.batch.push(Arc::new(Item { publisher: publisher.clone(), content }));
    }

    async fn deliver(&mut self) {
        if !self.batch.is_empty() {
            // This task ends with the receiver.
            let _ = self.sender.send(std::mem::take(&mut self.batch)).await;
        }
    }
}
