//! The handler that subscribes for a guest.

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use distribute::__companion::{GuestRule, max_message_size, round_trip, serve_until_drained};
use distribute::guest::{Gate, GuestName};
use distribute::node::WeakNode;
use distribute::rpc::{RequestStream, StreamSender};
use distribute::{CallContext, Node, NodeId};
use tokio::time::{Instant, sleep};

use super::absent::{self, Absent};
use super::drain::Drain;
use super::protocol::{self, Bookmark, Event, Hello, Interest, MAX_BOOKMARKS, OLD_GUEST, Resume, Update};
use super::writer::Writer;
use super::{RULE_INTERVAL, pace, positions};
use crate::error::{FeedError, check_node};
use crate::feed::Feed;
use crate::key::check_pattern;
use crate::pinger::responds;
use crate::queue::Kind;
use crate::resumption::{Known, Resumption};
use crate::subscription::{Options, RawSubscription};
use crate::window::{Path, Window};

/// Number of messages as which the start of a subscription counts, because it causes work on each publisher.
const START_COST: usize = 10;

/// A draining gate sends its buffered events, until none has arrived for the first time, and at most for the second.
const QUIET_TIME: Duration = Duration::from_millis(20);
const LAST_EVENTS_TIMEOUT: Duration = Duration::from_millis(500);

impl<T> Feed<T> {
    /// Lets the guests of a gate subscribe to this feed, if their credential allows calls of `feed.NAME.subscribe`.
    ///
    /// Requires the feature `guests`.
    ///
    /// `keys` returns the [patterns](Self::subscribe) of the keys that a guest may read, as in `|_| ["**"]`. The guest
    /// uses [`subscribe`](Self::subscribe) and [`latest`](Self::latest) as usual. The pattern of its subscription must
    /// lie within one of the allowed patterns, or its start fails with [`FeedError::Refused`].
    ///
    /// # Limits
    ///
    /// The gate buffers 1 MiB for each subscription. A map has 1 MiB more, in which new values replace the unsent ones.
    /// No publisher waits for a guest, not even in [`flush`](crate::Publisher::flush).
    ///
    /// Each subscription takes one of the streams that a guest may open (`rpc.max_streams_per_peer` of the gate). Its
    /// start counts as 10 messages towards the [rate](distribute::guest::GateBuilder::max_rate) of the gate.
    ///
    /// # Changing the patterns
    ///
    /// `keys` may return other patterns at any time. The gate calls it every 5 seconds for each subscription, so it
    /// must be quick. A subscription that is no longer allowed receives
    /// [`Change::Interrupted`](crate::Change::Interrupted), and the guest logs the warning `gate refuses a feed`. A map
    /// keeps its values as [outdated](crate::Latest::is_outdated). Both continue when they are allowed again. The
    /// subscriptions and maps of a revoked guest wait in the same way.
    ///
    /// # Reconnects
    ///
    /// After a reconnect to any gate, a subscription continues from the [histories](Self::history_size) of the
    /// publishers. A map becomes outdated when the guest notices the loss of its gate, and keeps its values until it
    /// has the latest ones. A subscription receives a gap in these cases:
    ///
    /// - [`Gap::Overrun`](crate::Gap::Overrun) if its position has left the history. This can also happen when no
    ///   matching value was lost, because the gate updates the position of an idle subscription only from time to time.
    ///   To avoid it, make the history much longer than the outages that you expect.
    /// - [`Gap::PublisherLost`](crate::Gap::PublisherLost) if a publisher has ended during the outage, because its
    ///   history ends with it.
    /// - [`Gap::Reconnected`](crate::Gap::Reconnected) if it cannot resume at all.
    ///
    /// Like a member in a partition, a guest learns nothing of a publisher that both starts and ends during an outage.
    ///
    /// # Shutdown
    ///
    /// If the member of the gate has a publisher of this feed when it stops, the gate keeps the subscriptions open, so
    /// that they still receive the publications of `stopping` hooks. By default, this takes up to 2 seconds, which is
    /// 40% of the member's `Config::shutdown_timeout`. The gate serves no calls in that time.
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
    gate: WeakNode,
    gate_id: NodeId,
    feed: String,
    drain: Drain,
    started: Instant,
}

type Pongs = RequestStream<()>;

fn serve(gate: &Gate, feed: &str, rule: GuestRule) -> Result<(), FeedError> {
    check_node(gate.member())?;
    let node = gate.node();
    let shared = Arc::new(Shared {
        rule,
        member: gate.member().clone(),
        gate: node.downgrade(),
        gate_id: node.id(),
        feed: feed.to_owned(),
        drain: Drain::for_subscriptions(gate, feed)?,
        started: Instant::now(),
    });
    let greeter = shared.clone();
    let served = [
        node.handle_bidi_stream(protocol::subscribe_2(feed), move |interest, pongs, updates| {
            let call = Box::pin(shared.clone().handle(interest, pongs, updates));
            shared.drain.clone().limit(LAST_EVENTS_TIMEOUT, async { call.await.map(Ok) })
        }),
        node.handle_stream(protocol::subscribe(feed), move |interest, updates| {
            let call = Box::pin(greeter.clone().greet(interest, updates));
            greeter.drain.clone().limit(LAST_EVENTS_TIMEOUT, async { call.await.map(Ok) })
        }),
    ];
    for handle in served {
        serve_until_drained(&handle.map_err(FeedError::of_registry)?);
    }
    Ok(())
}

impl Shared {
    async fn greet(self: Arc<Self>, interest: Interest, mut updates: StreamSender<Update>) -> Option<()> {
        let update = match &interest.ping {
            Some(member) if self.is_silent(member).await => Update::Silent,
            _ if !interest.wants_hello => Update::Refused(OLD_GUEST.to_owned()),
            _ => Update::Hello(Hello { gate: self.gate_id.clone(), time: self.started.elapsed() }),
        };
        updates.send(update).await.ok()
    }

    async fn handle(
        self: Arc<Self>,
        interest: Interest,
        pongs: Pongs,
        mut updates: StreamSender<Update>,
    ) -> Option<()> {
        let bookmarks = interest.resume.as_ref().map_or(&[][..], |resume| &resume.bookmarks);
        if bookmarks.len() > MAX_BOOKMARKS {
            return None;
        }
        let size = interest.pattern.len() + bookmarks.iter().map(Bookmark::size).sum::<usize>();
        pace(&self.rule.caller(), START_COST, size).await;
        if let Err(error) = check_pattern(&interest.pattern) {
            return updates.send(Update::Refused(self.rule.caller().refuse("key", &error))).await.ok();
        }
        let pattern = interest.pattern.clone();
        if let Err(reason) = self.rule.caller().check_keys(&pattern) {
            updates.send(Update::Refused(reason)).await.ok()?;
            // The guest calls again at the end of this call, so the refusal causes no traffic.
            self.rule_changed(&pattern, false).await;
            return None;
        }
        tokio::select! {
            biased;
            () = self.rule_changed(&pattern, true) => None,
            ended = self.run(interest, pongs, &mut updates) => ended,
        }
    }

    async fn is_silent(&self, member: &NodeId) -> bool {
        pace(&self.rule.caller(), 1, 0).await;
        // A guest must not choose other addresses.
        self.member.membership().member(member.name()).is_some() && !responds(&self.member, member).await
    }

    async fn rule_changed(&self, pattern: &str, was_allowed: bool) {
        loop {
            sleep(RULE_INTERVAL).await;
            if self.rule.caller().allows(pattern) != was_allowed {
                return;
            }
        }
    }

    /// Returns `None` if the guest has changed its gate since the hello.
    fn resumption(&self, Resume { hello, age, bookmarks }: Resume, kind: Kind) -> Option<Box<Resumption>> {
        let since_hello = self.started.elapsed().checked_sub(hello.time).filter(|_| hello.gate == self.gate_id)?;
        let known = bookmarks.into_iter().map(|Bookmark { publisher, position, interrupted_for }| {
            let cursor = position.filter(|_| kind != Kind::Map).map(Into::into);
            (publisher, Known { cursor, is_open: interrupted_for.is_some() })
        });
        let age = if kind == Kind::Map { Duration::ZERO } else { age.saturating_add(since_hello) };
        Some(Box::new(Resumption { age, known: known.collect() }))
    }

    async fn run(&self, interest: Interest, pongs: Pongs, updates: &mut StreamSender<Update>) -> Option<()> {
        let Interest { pattern, replays, is_map, resume, .. } = interest;
        let kind = match (is_map, replays) {
            (true, _) => Kind::Map,
            (false, true) => Kind::Replay,
            (false, false) => Kind::Live,
        };
        // The age of the subscription must include this wait.
        self.member.ready().await.ok()?;
        let absent = resume.iter().flat_map(|resume| &resume.bookmarks).filter_map(Absent::of).collect();
        let resumption = match resume {
            Some(resume) => Some(self.resumption(*resume, kind)?),
            None => None,
        };
        let node = self.member.clone();
        let feed = self.feed.clone();
        let options = Options { node, feed, pattern, kind, is_untyped: false, is_for_guest: true, resumption };
        let (subscription, publishers) = Box::pin(RawSubscription::start(options)).await.ok()?;
        let guest = CallContext::current()?.caller().clone();
        let max_size = max_message_size(&self.gate.upgrade()?, guest.name())?;
        updates.send(Update::Started(publishers)).await.ok()?;
        let watching = absent::watch(absent, subscription.subscriber.state.clone(), subscription.id);
        let refreshing = positions::refresh(subscription.subscriber.state.clone(), subscription.id);
        let mut writer = Writer::new(subscription, kind, max_size);
        tokio::select! {
            biased;
            never = watching => never,
            never = refreshing, if kind != Kind::Map => never,
            ended = self.send(&guest, &mut writer, pongs, updates) => ended,
        }
    }

    /// Keeps few bytes on their way, because they cannot be replaced, and delay the other subscriptions of the guest.
    async fn send(
        &self,
        guest: &NodeId,
        writer: &mut Writer,
        mut pongs: Pongs,
        updates: &mut StreamSender<Update>,
    ) -> Option<()> {
        let mut window = Window::on(Path::new(Duration::ZERO));
        loop {
            let has_room = window.has_room() || self.drain.has_begun();
            let limit = window.page_size();
            let events = tokio::select! {
                biased;
                pong = pongs.next() => {
                    pong?.ok()?;
                    window.on_pong(Instant::now(), round_trip(&self.gate.upgrade()?, guest)).ok()?;
                    continue;
                }
                events = poll_fn(|context| writer.poll_events(context, limit)), if has_room => events?,
                () = self.drain.passed(QUIET_TIME) => if has_room { return None } else { continue },
            };
            let needs_ping = window.on_page(events.iter().map(Event::size).sum(), Instant::now());
            updates.send(Update::Events(events)).await.ok()?;
            if needs_ping {
                updates.send(Update::Ping).await.ok()?;
            }
        }
    }
}
