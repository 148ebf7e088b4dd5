//! The handler that subscribes for a guest.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use distribute::__companion::{GuestRule, max_message_size};
use distribute::guest::{Gate, GuestName};
use distribute::message::Envelope;
use distribute::rpc::StreamSender;
use distribute::{MailboxId, Node};

use super::protocol::{self, BATCH_SIZE, Event, Interest, Publication, Update};
use super::{Drain, pace};
use crate::error::{FeedError, check_node};
use crate::feed::Feed;
use crate::key::check_pattern;
use crate::queue::{Content, Item, Kind};
use crate::subscription::{Options, RawSubscription};

/// Number of messages as which the start of a subscription counts, because it causes work on each publisher.
const START_COST: usize = 10;

/// A draining gate sends its buffered events, until none has arrived for the first time, and at most for the second.
const QUIET_TIME: Duration = Duration::from_millis(20);
const LAST_EVENTS_TIMEOUT: Duration = Duration::from_millis(500);

impl<T> Feed<T> {
    /// Lets the guests of a gate subscribe to this feed, if they may call `feed.NAME.subscribe`. Needs the feature `guests`.
    ///
    /// `keys` returns the [patterns](Self::subscribe) of the keys that a guest may read, as in `|_| ["**"]`. The pattern of a
    /// subscription must lie within one of them. The gate buffers 1 MiB for each subscription, and no publisher waits for it.
    ///
    /// # Errors
    /// [`FeedError::Registry`] if it was called before, [`FeedError::HiddenNode`] or [`FeedError::Shutdown`].
    pub fn allow_subscribing<K>(
        &self,
        gate: &Gate,
        keys: impl Fn(&GuestName) -> K + Send + Sync + 'static,
    ) -> Result<(), FeedError>
    where
        K: IntoIterator<Item: Into<String>>,
    {
        serve(gate, self.name(), GuestRule::new(gate.node(), protocol::subscribe(self.name()).name(), keys))
    }
}

struct Shared {
    rule: GuestRule,
    member: Node,
    feed: String,
}

fn serve(gate: &Gate, feed: &str, rule: GuestRule) -> Result<(), FeedError> {
    check_node(gate.member())?;
    let drain = Drain::of(gate)?;
    let shared = Arc::new(Shared { rule, member: gate.member().clone(), feed: feed.to_owned() });
    let handler = move |interest, updates| {
        drain.clone().limit(LAST_EVENTS_TIMEOUT, Box::pin(handle(shared.clone(), drain.clone(), interest, updates)))
    };
    gate.node().handle_stream(protocol::subscribe(feed), handler).map(drop).map_err(FeedError::of_registry)
}

async fn handle(
    shared: Arc<Shared>,
    mut drain: Drain,
    Interest { pattern, replays, is_map }: Interest,
    mut updates: StreamSender<Update>,
) -> Option<()> {
    let guest = shared.rule.caller();
    pace(&guest, START_COST, pattern.len()).await;
    let checked = check_pattern(&pattern).map_err(|error| guest.refuse("key", &error));
    if let Err(reason) = checked.and_then(|()| guest.check_keys(&pattern)) {
        return updates.send(Update::Refused(reason)).await.ok();
    }
    let options = Options {
        node: shared.member.clone(),
        feed: shared.feed.clone(),
        pattern,
        kind: match (is_map, replays) {
            (true, _) => Kind::Map,
            (false, true) => Kind::Replay,
            (false, false) => Kind::Live,
        },
        is_untyped: false,
        is_for_guest: true,
    };
    let (subscription, publishers) = RawSubscription::start(options).await.ok()?;
    let max_size = max_message_size(&guest.gate()?, &guest.name)?;
    updates.send(Update::Started(publishers)).await.ok()?;
    let mut writer = Writer { subscription, max_size, publisher: None, header: None, unsent: VecDeque::new() };
    loop {
        let events = tokio::select! {
            biased;
            events = poll_fn(|context| writer.poll_events(context)) => events?,
            () = drain.passed(QUIET_TIME) => return None,
        };
        updates.send(Update::Events(events)).await.ok()?;
    }
}

/// Turns the items of a subscription into messages.
struct Writer {
    subscription: RawSubscription,
    max_size: usize,
    /// The last ones that the guest has got.
    publisher: Option<MailboxId>,
    header: Option<Arc<Envelope>>,
    unsent: VecDeque<Event>,
}

impl Writer {
    fn poll_events(&mut self, context: &mut Context<'_>) -> Poll<Option<Vec<Event>>> {
        let mut events = Vec::new();
        let mut size = 0;
        loop {
            if self.unsent.is_empty() {
                match self.subscription.poll_item(context) {
                    Poll::Ready(Some(item)) => self.push(item),
                    Poll::Ready(None) => return Poll::Ready(None),
                    Poll::Pending if events.is_empty() => return Poll::Pending,
                    Poll::Pending => break,
                }
            }
            size += self.unsent[0].size();
            if size > BATCH_SIZE.min(self.max_size) && !events.is_empty() {
                break;
            }
            events.extend(self.unsent.pop_front());
        }
        Poll::Ready(Some(events))
    }

    fn push(&mut self, Item { publisher, content }: Item) {
        if self.publisher.as_ref() != Some(&publisher) {
            self.publisher = Some(publisher.clone());
            self.unsent.push_back(Event::Publisher(publisher));
        }
        let event = match content {
            Content::Value { key, header, body } => {
                if self.header.as_ref() != Some(&header) {
                    self.unsent.push_back(Event::Header(header.to_bytes()));
                    self.header = Some(header);
                }
                let mut publication = Publication { key, body: Some(body) };
                if publication.size() > self.max_size {
                    // The guest must not keep the earlier value.
                    self.unsent.push_back(Event::Overrun);
                    publication.body = None;
                }
                Event::Published(publication)
            }
            Content::Removed { key } => Event::Published(Publication { key, body: None }),
            Content::Overrun | Content::Reconnected => Event::Overrun,
            Content::Lost => Event::Lost,
            Content::Interrupted => Event::Interrupted,
            Content::Current => Event::Current,
            Content::Reset => Event::Reset,
            Content::Ended => Event::Ended,
        };
        self.unsent.push_back(event);
    }
}
