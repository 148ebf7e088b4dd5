//! The publishers of a node: their start, their end, and the methods that serve them.

mod call;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use distribute::__private::runtime;
use distribute::error::RegistryError;
use distribute::{Mailbox, Node};
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::error::{FeedError, check_node};
use crate::log::Settings;
use crate::pager::Untype;
use crate::protocol::{FOLLOW, Open, PUBLISHERS_PREFIX, STATS, group};
use crate::source::Source;
use crate::stats::PublisherStats;
use crate::{TARGET, lock};

/// Time for which an ending publisher waits for its subscribers.
const LAST_FLUSH: Duration = Duration::from_secs(2);

/// Least lifetime of a publisher, and the same if its node drains. A node may have subscribed just before its start, and
/// the two must learn of each other.
const MIN_LIFETIME: Duration = Duration::from_secs(1);
const MIN_LIFETIME_AT_DRAIN: Duration = Duration::from_millis(100);

/// Time between two exports of the metrics, and two searches for departed subscribers.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Default)]
struct Publishers {
    /// By feed, and by the serial of the mailbox.
    sources: Mutex<BTreeMap<(String, u64), Arc<Source>>>,
    served: OnceLock<Result<(), RegistryError>>,
    /// Each publisher has a receiver until it has ended.
    is_draining: watch::Sender<bool>,
    /// Memory of the patterns of all calls, in bytes.
    patterns_size: AtomicUsize,
}

/// Starts a publisher, which ends when the returned sender is dropped.
pub(crate) fn start(
    node: &Node,
    feed: &str,
    settings: Settings,
    untype: Untype,
) -> Result<(Arc<Source>, oneshot::Sender<()>), FeedError> {
    check_node(node)?;
    let publishers = node.extension(Publishers::default);
    publishers.served.get_or_init(|| publishers.serve(node)).clone().map_err(FeedError::of_registry)?;
    let is_draining = publishers.is_draining.subscribe();
    if *is_draining.borrow() {
        return Err(FeedError::Shutdown);
    }
    let mailbox = node.mailbox();
    let source = Arc::new(Source::new(mailbox.id(), feed, settings, untype));
    // Listed first, because a call that does not find the publisher takes it for ended.
    lock(&publishers.sources).insert((feed.to_owned(), source.id.serial()), source.clone());
    let running = Running { node: node.clone(), publishers, source: source.clone(), mailbox, is_draining };
    running.announce()?;
    let (handle, dropped) = oneshot::channel();
    runtime(node).spawn(running.run(dropped));
    Ok((source, handle))
}

impl Publishers {
    fn serve(self: &Arc<Self>, node: &Node) -> Result<(), RegistryError> {
        let is_draining = self.is_draining.clone();
        node.before_drain(async move |_| {
            is_draining.send_replace(true);
            is_draining.closed().await;
        })?;
        let publishers = self.clone();
        let max_message_size = node.config().max_message_size as u64;
        node.handle_bidi_stream(FOLLOW, move |mut open: Open, requests, responses| {
            let publishers = publishers.clone();
            open.max_message_size = open.max_message_size.min(max_message_size);
            async move {
                let source = lock(&publishers.sources).get(&(open.feed.clone(), open.publisher)).cloned();
                if let Some(source) = source {
                    call::serve(&source, &publishers.patterns_size, open, requests, responses).await;
                }
            }
        })?;
        if node.config().inspection {
            let publishers = self.clone();
            let weak = node.downgrade();
            node.handle_inline(STATS, move |feed| {
                weak.upgrade().map_or_else(Vec::new, |node| publishers.stats(&node, &feed))
            })?;
        }
        Ok(())
    }

    fn of_feed(&self, feed: &str) -> Vec<Arc<Source>> {
        let range = (feed.to_owned(), 0)..=(feed.to_owned(), u64::MAX);
        lock(&self.sources).range(range).map(|(_, source)| source.clone()).collect()
    }

    fn stats(&self, node: &Node, feed: &str) -> Vec<PublisherStats> {
        self.of_feed(feed).iter().map(|source| source.stats(node)).collect()
    }

    /// Exports the metrics of a feed, unless an older publisher of it does that.
    #[cfg(feature = "metrics")]
    fn record(&self, node: &Node, by: &Source) {
        let older = (by.feed.clone(), 0)..(by.feed.clone(), by.id.serial());
        if lock(&self.sources).range(older).next().is_none() {
            crate::metrics::record_publishers(node, &by.feed, &self.stats(node, &by.feed));
        }
    }
}

/// The task of a publisher. Dropping it ends the publisher.
struct Running {
    node: Node,
    publishers: Arc<Publishers>,
    source: Arc<Source>,
    /// Member of the group of publishers.
    mailbox: Mailbox<()>,
    is_draining: watch::Receiver<bool>,
}

impl Running {
    /// Lets subscribers find the publications.
    fn announce(&self) -> Result<(), FeedError> {
        let Self { node, source, mailbox, .. } = self;
        #[cfg(feature = "guests")]
        if distribute::__private::is_guest(node) {
            runtime(node).spawn(crate::guests::forwarder::run(node.clone(), source.clone()));
            return Ok(());
        }
        node.groups().join(group(PUBLISHERS_PREFIX, &source.feed), mailbox).map_err(FeedError::of_registry)
    }

    async fn run(mut self, mut dropped: oneshot::Receiver<()>) {
        let started = Instant::now();
        loop {
            tokio::select! {
                biased;
                _ = &mut dropped => break,
                _ = self.is_draining.changed() => break,
                message = self.mailbox.recv() => if message.is_none() {
                    return;
                },
                () = sleep(UPKEEP_INTERVAL) => {
                    self.source.forget_departed(&self.node);
                    #[cfg(feature = "metrics")]
                    self.publishers.record(&self.node, &self.source);
                }
            }
        }
        self.source.close();
        let _ = timeout_at(started + MIN_LIFETIME, self.is_draining.wait_for(|is_draining| *is_draining)).await;
        sleep_until(started + MIN_LIFETIME_AT_DRAIN).await;
        let Self { node, source, .. } = &self;
        let limit = LAST_FLUSH.min(node.config().shutdown_timeout / 2);
        if let Err(error) = source.flush(node, source.newest(), limit).await {
            tracing::warn!(target: TARGET, feed = source.feed, %error, "publisher ends before its subscribers have caught up");
        }
        source.end();
        source.has_ended.closed().await;
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.source.end();
        lock(&self.publishers.sources).remove(&(self.source.feed.clone(), self.source.id.serial()));
        #[cfg(feature = "metrics")]
        self.publishers.record(&self.node, &self.source);
    }
}
