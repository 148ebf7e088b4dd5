//! The task that subscribes at the gate, again after each interruption.

use std::collections::{BTreeSet, VecDeque};
use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use distribute::__companion::{GuestSubscription, max_message_size};
use distribute::guest::GATE;
use distribute::message::Envelope;
use distribute::rpc::{RequestSender, ResponseStream};
use distribute::{MailboxId, Node, NodeId};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use super::bookmarks::Bookmarks;
use super::protocol::{self, Event, Hello, Interest, Publication, Update};
use super::retry::{Failure, Retry, START_TIMEOUT};
use crate::error::FeedError;
use crate::item::Content;
use crate::queue::{Entry, Kind};
use crate::task::Task;

/// Time for which a map waits for a ping of its gate.
const PING_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns whether the gate has pinged a member in vain.
pub(crate) async fn is_silent_for_gate(node: &Node, feed: &str, member: &NodeId) -> bool {
    let interest = Interest { wants_hello: true, ping: Some(member.clone()), ..Interest::default() };
    let ask = async { node.call_stream(GATE, protocol::subscribe(feed), interest).await.ok()?.next().await };
    matches!(timeout(PING_TIMEOUT, ask).await, Ok(Some(Ok(Update::Silent))))
}

/// The items of a subscription of a guest.
pub(crate) struct GateEvents {
    batches: mpsc::Receiver<Vec<Entry>>,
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
        let interest = Interest {
            pattern,
            replays: kind == Kind::Replay,
            is_map: kind == Kind::Map,
            wants_hello: true,
            ..Interest::default()
        };
        let mut caller =
            Caller { node: node.clone(), feed, interest, retry: Retry::new(&node), is_first: true, refused: None };
        let mut bookmarks = Bookmarks::default();
        let Opened { call, publishers, start } = caller.open(&bookmarks).await?;
        caller.is_first = false;
        if let Start::New { began } = start {
            bookmarks.restart(began, &publishers);
        }
        let (sender, batches) = mpsc::channel(1);
        let mut reader = Reader { node: node.clone(), bookmarks, batch: Vec::new(), sender, reported: None };
        reader.report_state();
        Ok((Self { batches, _task: Task::spawn(&node, reader.run(caller, call)) }, publishers))
    }

    /// Adds no item only after the node has stopped.
    pub(crate) fn poll_batch(&mut self, context: &mut Context<'_>, batch: &mut VecDeque<Entry>) -> Poll<()> {
        self.batches.poll_recv(context).map(|items| batch.extend(items.unwrap_or_default()))
    }
}

struct Caller {
    node: Node,
    feed: String,
    interest: Interest,
    retry: Retry,
    is_first: bool,
    /// The last call, if the gate has refused its pattern. The gate ends it when that changes.
    refused: Option<Call>,
}

struct Call {
    updates: ResponseStream<Update>,
    pongs: RequestSender<()>,
}

struct Opened {
    call: Call,
    publishers: Vec<MailboxId>,
    start: Start,
}

enum Start {
    New { began: Instant },
    Resumed,
}

impl Caller {
    async fn open(&mut self, bookmarks: &Bookmarks) -> Result<Opened, FeedError> {
        loop {
            self.node.ready().await.map_err(FeedError::of_registry)?;
            let failure = match self.call(bookmarks).await {
                Ok(opened) => return Ok(opened),
                Err(failure) => failure,
            };
            if let Some(reason) = self.retry.on_failure(&self.feed, failure) {
                return Err(FeedError::Refused(reason));
            }
            self.retry.pause(&self.node).await;
        }
    }

    /// A subscription that starts again must not repeat its replay.
    fn new_interest(&self) -> Interest {
        Interest { replays: self.interest.replays && self.is_first, ..self.interest.clone() }
    }

    async fn call(&mut self, bookmarks: &Bookmarks) -> Result<Opened, Failure> {
        let hello = self.hello().await?;
        let (mut call, start) = self.call_after_hello(hello, bookmarks).await?;
        match call.updates.next().await.transpose()? {
            Some(Update::Started(publishers)) => Ok(Opened { call, publishers, start }),
            Some(Update::Refused(reason)) => {
                self.refused = Some(call);
                Err(Failure::Refused(reason))
            }
            _ => Err(Failure::Ended),
        }
    }

    async fn hello(&self) -> Result<Hello, Failure> {
        let call = self.node.call_stream(GATE, protocol::subscribe(&self.feed), self.new_interest());
        let mut updates = call.timeout(START_TIMEOUT).idle_timeout(None).await?;
        let Update::Hello(hello) = updates.next().await.ok_or(Failure::Ended)?? else {
            return Err(Failure::old_gate());
        };
        // Its end frees a stream.
        updates.next().await.transpose()?;
        Ok(hello)
    }

    async fn call_after_hello(&self, hello: Hello, bookmarks: &Bookmarks) -> Result<(Call, Start), Failure> {
        let max_size = max_message_size(&self.node, hello.gate.name()).ok_or(Failure::Ended)?;
        let (interest, start) = match bookmarks.resume(hello, max_size) {
            None => (self.new_interest(), Start::New { began: Instant::now() }),
            resume => (Interest { resume, ..self.interest.clone() }, Start::Resumed),
        };
        let call = self.node.call_bidi_stream(GATE, protocol::subscribe_2(&self.feed), interest);
        let (pongs, updates) = call.start_timeout(START_TIMEOUT).await?;
        Ok((Call { updates, pongs }, start))
    }

    /// Continues after refusals, because the gate or the credential may change. Returns `None` if the node has stopped.
    async fn reopen(&mut self, failure: Failure, bookmarks: &Bookmarks) -> Option<Opened> {
        self.retry.on_failure(&self.feed, failure);
        loop {
            self.retry.pause(&self.node).await;
            if let Some(mut refused) = self.refused.take() {
                refused.updates.next().await;
            }
            match self.open(bookmarks).await {
                Err(FeedError::Refused(_)) => {}
                result => return result.ok(),
            }
        }
    }
}

struct Reader {
    node: Node,
    bookmarks: Bookmarks,
    batch: Vec<Entry>,
    sender: mpsc::Sender<Vec<Entry>>,
    reported: Option<GuestSubscription>,
}

impl Reader {
    async fn run(mut self, mut caller: Caller, mut call: Call) {
        loop {
            let Err(failure) = self.read(call).await;
            for publisher in self.bookmarks.publishers() {
                self.push(&publisher, None, Content::Interrupted);
            }
            self.deliver().await;
            let Some(opened) = caller.reopen(failure, &self.bookmarks).await else { return };
            call = opened.call;
            match opened.start {
                Start::Resumed => self.on_resumed(&caller, &opened.publishers),
                Start::New { began } => {
                    caller.interest.replays = false;
                    self.on_restarted(&opened.publishers);
                    self.bookmarks.restart(began, &opened.publishers);
                }
            }
            self.deliver().await;
        }
    }

    fn on_resumed(&mut self, caller: &Caller, publishers: &[MailboxId]) {
        let known = self.bookmarks.publishers();
        // No `Interrupted` has shown this outage.
        if known.is_empty() && publishers.is_empty() {
            self.report_unknown_gap();
        }
        // A map keeps the outdated values of each publisher until that has sent its latest ones.
        if caller.interest.is_map {
            self.batch.extend(known.iter().map(|publisher| Entry::unnumbered(publisher, Content::Reset)));
        }
    }

    /// The new call starts with the latest values, so each publisher has a gap.
    fn on_restarted(&mut self, publishers: &[MailboxId]) {
        let publishers = BTreeSet::from_iter(publishers);
        if publishers.is_empty() {
            self.report_unknown_gap();
        }
        for publisher in self.bookmarks.publishers().iter().filter(|known| !publishers.contains(known)) {
            self.push(publisher, None, Content::Lost);
            self.push(publisher, None, Content::Ended);
        }
        for publisher in publishers {
            self.push(publisher, None, Content::Reconnected);
            self.push(publisher, None, Content::Reset);
        }
    }

    /// A publisher may have started and ended in between. Each event needs an id.
    fn report_unknown_gap(&mut self) {
        let unknown = self.node.mailbox::<()>().id();
        self.push(&unknown, None, Content::Reconnected);
        self.push(&unknown, None, Content::Ended);
    }

    async fn read(&mut self, mut call: Call) -> Result<Infallible, Failure> {
        let mut publisher = None;
        let mut header = None;
        let mut number = None;
        loop {
            let events = match call.updates.next().await.transpose()? {
                Some(Update::Events(events)) => events,
                Some(Update::Ping) => {
                    // The updates have the last events, and the reason for a failure.
                    let _ = call.pongs.send(()).await;
                    continue;
                }
                _ => return Err(Failure::Ended),
            };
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
                    Event::Number(next) => {
                        number = Some(next);
                        continue;
                    }
                    Event::Position(position) => Content::Position(position.into()),
                    Event::Overrun => Content::Overrun,
                    Event::Lost => Content::Lost,
                    Event::Interrupted => Content::Interrupted,
                    Event::Current => Content::Current,
                    Event::Reset => Content::Reset,
                    Event::Ended => Content::Ended,
                };
                self.push(publisher.as_ref().ok_or(Failure::Ended)?, number.take(), content);
            }
            self.deliver().await;
        }
    }

    fn push(&mut self, publisher: &MailboxId, number: Option<u64>, content: Content) {
        let is_event = match content {
            Content::Position(_) => false,
            Content::Interrupted => !self.bookmarks.is_interrupted(publisher),
            _ => true,
        };
        self.bookmarks.on_item(publisher, number, &content);
        if is_event {
            self.batch.push(Entry::unnumbered(publisher, content));
        }
    }

    /// Tells the node whether its gate serves this subscription.
    fn report_state(&mut self) {
        let is_current = self.bookmarks.is_current();
        if is_current != self.reported.as_ref().map(GuestSubscription::is_current) {
            self.reported = is_current.map(|is_current| GuestSubscription::new(&self.node, is_current));
        }
    }

    async fn deliver(&mut self) {
        self.report_state();
        if !self.batch.is_empty() {
            // This task ends with the receiver.
            let _ = self.sender.send(std::mem::take(&mut self.batch)).await;
        }
    }
}
