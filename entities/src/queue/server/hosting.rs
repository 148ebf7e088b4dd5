//! The settings and the start of a host of queues.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use distribute::__companion::{Phase, add_duty};
use distribute::error::RegistryError;
use distribute::node::WeakNode;
use futures_util::future::join;

use super::Server;
use crate::error::{HostError, StoreError};
use crate::queue::protocol::work::CLAIM_HOSTS;
use crate::queue::worker::Workers;
use crate::queue::{KIND, OutboxStats};
use crate::shards::inspection::{KeyInfo, KeyRequest};
use crate::shards::{Phases, Served, ShardUser, Shards, Startup, StoredKind};
use crate::stats::HostStats;
use crate::store::{DynStore, KeyScan, try_records};
use crate::{BoxFuture, LONGEST, protocol};

/// A host of queues has no entities. It reports their default limit, which tools compare with their number.
const REPORTED_MAX_ACTIVE: u64 = 100_000;

/// Future returned by [`Queues::host`](crate::Queues::host). It ends when the node is a host.
///
/// Queues move between their hosts like entities: see [`Hosting`](crate::Hosting).
///
/// # Errors
/// [`HostError`] as for `Hosting`, and with [`StoreError::Unsupported`] if the store lacks
/// records. `InvalidSetting` if the node or its `RemoteStore` cannot receive 4 MB in one message.
///
/// # Cancel safety
/// If the future is dropped, the node is no host.
#[must_use = "the node becomes a host when this is awaited"]
pub struct QueueHosting {
    startup: Startup,
    server: Arc<Server>,
    manages_dead_letters: bool,
    shows_dead_letters: bool,
}

impl QueueHosting {
    pub(in crate::queue) fn new(node: &WeakNode, store: Arc<dyn DynStore>, server: Arc<Server>) -> Self {
        let kind = StoredKind { name: KIND, version: 1, has_timers: false };
        let startup = Startup::new(node.clone(), store, kind, Phases::OF_QUEUES);
        Self { startup, server, manages_dead_letters: false, shows_dead_letters: false }
    }

    /// Lets the tool list, retry and delete dead letters, and cancel and purge messages. It shows their keys and errors. By
    /// default it cannot. This is no access control: each member can do the same through a [`Consumer`](crate::queue::Consumer).
    pub fn manage_dead_letters(self) -> Self {
        Self { manages_dead_letters: true, ..self }
    }

    /// Like [`manage_dead_letters`](Self::manage_dead_letters), and also lets the tool print the messages of dead letters.
    pub fn show_dead_letters(self) -> Self {
        Self { shows_dead_letters: true, ..self.manage_dead_letters() }
    }

    /// Sets the time for which a draining host waits for the jobs of other nodes, after its own jobs. The default is 2 s.
    /// Keep it below [`Config::shutdown_timeout`](distribute::Config::shutdown_timeout). Longer jobs continue with the next host.
    /// The last host also waits for the workers that shut down with it, until the timeout of its own shutdown.
    pub fn move_timeout(mut self, timeout: Duration) -> Self {
        self.startup.settings.move_timeout = timeout.min(LONGEST);
        self
    }

    /// Like [`Hosting::lease_duration`](crate::Hosting::lease_duration).
    pub fn lease_duration(mut self, duration: Duration) -> Self {
        self.startup.settings.lease_duration = duration;
        self
    }

    /// Like [`Hosting::balance_delay`](crate::Hosting::balance_delay).
    pub fn balance_delay(mut self, delay: Duration) -> Self {
        self.startup.settings.balance_delay = delay.min(LONGEST);
        self
    }

    /// Like [`Hosting::max_moves`](crate::Hosting::max_moves).
    pub fn max_moves(mut self, shards: usize) -> Self {
        self.startup.settings.max_moves = shards;
        self
    }

    /// Makes the start of the host wait for the store, however long that takes, so that the node can start before its
    /// store. Without it, the start fails once the store has been unavailable for the duration of a lease.
    /// [`Hosting::wait_for_store`](crate::Hosting::wait_for_store) has the details.
    pub fn wait_for_store(mut self) -> Self {
        self.startup.settings.waits_for_store = true;
        self
    }

    async fn start(self) -> Result<(), HostError> {
        let Self { startup, server, manages_dead_letters, shows_dead_letters } = self;
        let serve = || server.serve(&startup.node().map_err(|_| RegistryError::Shutdown)?);
        server.served.get_or_init(serve).clone().map_err(HostError::Node)?;
        let host = startup.run(Sections::serve).await?.shards.clone();
        server.host.set(&host);
        let node = startup.node()?;
        if manages_dead_letters {
            server.clone().serve_tool(&node).map_err(HostError::Node)?;
        }
        if shows_dead_letters {
            server.clone().serve_content(&node).map_err(HostError::Node)?;
        }
        #[cfg(feature = "metrics")]
        tokio::spawn(super::metrics::publish(server.clone(), host.clone(), node.name().clone()));
        let duty =
            add_duty(&node, Phase::Prepare, "jobs of other nodes").ok_or(HostError::Node(RegistryError::Shutdown))?;
        let workers = node.extension(Workers::default);
        let in_group = node.mailbox();
        node.groups().join(CLAIM_HOSTS, &in_group).map_err(HostError::Node)?;
        tokio::spawn(async move {
            let _in_group = in_group;
            tokio::select! {
                biased;
                () = host.stopped() => {}
                () = server.reach.check_when_wanted(&host) => {}
                () = server.watch_clock(&host) => {}
                _ = join(server.finish_jobs(&host, &workers, duty), server.follow_shards(&host)) => {}
            }
        });
        Ok(())
    }
}

impl IntoFuture for QueueHosting {
    type Output = Result<(), HostError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.start())
    }
}

impl fmt::Debug for QueueHosting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("QueueHosting").field(&self.startup.settings).finish()
    }
}

/// The sections as the user of their shards. Each one is an owned key.
struct Sections {
    shards: Arc<Shards>,
    max_message_size: usize,
}

impl Sections {
    /// Serves the methods that callers, served stores and the tool expect of each kind.
    fn serve(served: &mut Served<'_>) -> Arc<Self> {
        let node = served.node;
        // A closing section accepts messages without an admission, and no section defers a save.
        served.add(node.handle_inline(protocol::admit_method(KIND), |_| false));
        served.add(node.handle_inline(protocol::flush_method(KIND).expect("the kind is valid"), |_| ()));
        if node.config().inspection {
            let shards = served.shards.clone();
            let inspect = move |request: KeyRequest| KeyInfo { host: shards.owner(&request.key), state: None };
            served.add(node.handle_inline(KeyRequest::method(KIND).expect("the kind is valid"), inspect));
        }
        Arc::new(Self { shards: served.shards.clone(), max_message_size: node.config().max_message_size })
    }
}

impl ShardUser for Sections {
    fn check_support(&self) -> BoxFuture<'_, Result<(), HostError>> {
        Box::pin(async move {
            self.shards.check_methods(|| try_each_method(&*self.shards.store)).await?;
            check_size(self.max_message_size.min(self.shards.max_write_size()))
        })
    }

    fn stats(&self) -> HostStats {
        let outbox = Some(OutboxStats::default());
        HostStats { max_active: REPORTED_MAX_ACTIVE, unreadable: Some(0), outbox, ..self.shards.stats() }
    }
}

/// Fails if the store cannot keep sections.
async fn try_each_method(store: &dyn DynStore) -> Result<(), StoreError> {
    try_records(store, KIND).await?;
    store.scan_keys(KIND, &KeyScan { limit: 1, ..KeyScan::new("") }).await?;
    Ok(())
}

/// Outboxes accept messages without asking a host, so each host must be able to receive and to save the largest one.
fn check_size(max_message_size: usize) -> Result<(), HostError> {
    if max_message_size < 4_000_000 {
        return Err(HostError::InvalidSetting(
            "hosts of queues and their store need a `max_message_size` of at least 4 MB",
        ));
    }
    Ok(())
}
