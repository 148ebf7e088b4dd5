//! The publishers of a node: their start, their end, and the methods that serve them.

mod call;
mod ending;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use distribute::__companion::{Duty, Phase, add_duty, is_guest, runtime, serve_until_drained};
use distribute::error::RegistryError;
use distribute::{Mailbox, Node};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use crate::error::{FeedError, check_node};
use crate::lock;
use crate::log::Settings;
use crate::pager::Untype;
use crate::protocol::{FOLLOW, Open, PUBLISHERS_PREFIX, STATS, group};
use crate::source::Source;
use crate::stats::PublisherStats;

/// Time between two exports of the metrics, and two searches for departed subscribers.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Default)]
struct Publishers {
    /// By feed, and by the serial of the mailbox.
    sources: Mutex<BTreeMap<(String, u64), Arc<Source>>>,
    served: OnceLock<Result<(), RegistryError>>,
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
    let duty = add_duty(node, Phase::Flush, &format!("publisher of {feed}")).ok_or(FeedError::Shutdown)?;
    let mailbox = node.mailbox();
    let source = Arc::new(Source::new(mailbox.id(), feed, settings, untype, is_guest(node)));
    // Listed first, because a call that does not find the publisher takes it for ended.
    lock(&publishers.sources).insert((feed.to_owned(), source.id.serial()), source.clone());
    let running = Running { node: node.clone(), publishers, source: source.clone(), mailbox, duty };
    running.announce()?;
    let (handle, dropped) = oneshot::channel();
    runtime(node).spawn(running.run(dropped));
    Ok((source, handle))
}

/// Returns whether the application publishes to a feed on a node.
#[cfg(feature = "guests")]
pub(crate) fn has_own_publisher(node: &Node, feed: &str) -> bool {
    node.extension(Publishers::default).of_feed(feed).iter().any(|source| !source.settings.is_for_guests)
}

impl Publishers {
    fn serve(self: &Arc<Self>, node: &Node) -> Result<(), RegistryError> {
        self.serve_pages(node)?;
        if node.config().inspection {
            let publishers = self.clone();
            let weak = node.downgrade();
            node.handle_inline(STATS, move |feed| {
                weak.upgrade().map_or_else(Vec::new, |node| publishers.stats(&node, &feed))
            })?;
        }
        Ok(())
    }

    fn serve_pages(self: &Arc<Self>, node: &Node) -> Result<(), RegistryError> {
        let publishers = self.clone();
        let weak = node.downgrade();
        let max_message_size = node.config().max_message_size as u64;
        let follow = node.handle_bidi_stream(FOLLOW, move |mut open: Open, requests, responses| {
            let publishers = publishers.clone();
            let node = weak.upgrade();
            open.max_message_size = open.max_message_size.min(max_message_size);
            async move {
                let source = lock(&publishers.sources).get(&(open.feed.clone(), open.publisher)).cloned();
                let (Some(node), Some(source)) = (node, source) else { return Ok(()) };
                call::serve(&node, &source, &publishers.patterns_size, open, requests, responses).await
            }
        })?;
        serve_until_drained(&follow);
        Ok(())
    }

    fn of_feed(&self, feed: &str) -> Vec<Arc<Source>> {
        let range = (feed.to_owned(), 0)..=(feed.to_owned(), u64::MAX);
        lock(&self.sources).range(range).map(|(_, source)| source.clone()).collect()
    }

    fn stats(&self, node: &Node, feed: &str) -> Vec<PublisherStats> {
        self.of_feed(feed).iter().map(|source| source.stats(node)).collect()
    }

    /// Exports the metrics of a feed, unless it has a publisher with a serial below `serial`, which does that.
    #[cfg(feature = "metrics")]
    fn record(&self, node: &Node, feed: &str, serial: u64) {
        let older = (feed.to_owned(), 0)..(feed.to_owned(), serial);
        if lock(&self.sources).range(older).next().is_none() {
            crate::metrics::record_publishers(node, feed, &self.stats(node, feed));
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
    duty: Duty,
}

impl Running {
    /// Lets subscribers find the publications.
    fn announce(&self) -> Result<(), FeedError> {
        let Self { node, source, mailbox, .. } = self;
        #[cfg(feature = "guests")]
        if is_guest(node) {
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
                _ = self.duty.due() => break,
                message = self.mailbox.recv() => if message.is_none() {
                    return;
                },
                () = sleep(UPKEEP_INTERVAL) => {
                    self.source.forget_departed(&self.node);
                    #[cfg(feature = "metrics")]
                    self.publishers.record(&self.node, &self.source.feed, self.source.id.serial());
                }
            }
        }
        ending::run(&self.node, &self.source, &self.duty, started).await;
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.source.end();
        lock(&self.publishers.sources).remove(&(self.source.feed.clone(), self.source.id.serial()));
        #[cfg(feature = "metrics")]
        self.publishers.record(&self.node, &self.source.feed, u64::MAX);
    }
}
