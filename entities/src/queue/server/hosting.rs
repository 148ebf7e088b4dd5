//! The settings and the start of a host of queues.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use distribute::__private::{Phase, add_duty};
use distribute::Message;
use distribute::error::RegistryError;
use distribute::node::WeakNode;
use futures_util::future::join;
use serde::{Deserialize, Serialize};

use super::Server;
use crate::client::Client;
use crate::entity::{Entity, Visitor};
use crate::host::Phases;
use crate::queue::KIND;
use crate::queue::worker::Workers;
use crate::store::DynStore;
use crate::{EntityContext, HostError, Hosting};

/// Future returned by [`Queues::host`](crate::Queues::host). It ends when the node is a host.
///
/// Queues move between their hosts like entities: see [`Hosting`].
///
/// # Errors
/// [`HostError`] as for `Hosting`, and with [`StoreError::Unsupported`](crate::StoreError::Unsupported) if the store lacks
/// records. `InvalidSetting` if the node or its `RemoteStore` cannot receive 4 MB in one message.
///
/// # Cancel safety
/// If the future is dropped, the node is no host.
#[must_use = "the node becomes a host when this is awaited"]
pub struct QueueHosting {
    hosting: Hosting,
    node: WeakNode,
    server: Arc<Server>,
    manages_dead_letters: bool,
}

impl QueueHosting {
    pub(in crate::queue) fn new(node: &WeakNode, store: Arc<dyn DynStore>, server: Arc<Server>) -> Self {
        let hosting = Hosting::new::<Sections>(node.clone(), store, server.host.clone()).phases(Phases::OF_QUEUES);
        Self { hosting, node: node.clone(), server, manages_dead_letters: false }
    }

    /// Lets `distribute dead-letters` list, retry and delete dead letters. It shows their keys and errors. By default it
    /// cannot. This is no access control: each member can do the same through a [`Consumer`](crate::queue::Consumer).
    pub fn manage_dead_letters(self) -> Self {
        Self { manages_dead_letters: true, ..self }
    }

    /// Sets the time that running jobs get when their messages move to another host. The default is 2 s. Keep it below
    /// [`Config::shutdown_timeout`](distribute::Config::shutdown_timeout). Longer jobs are dropped, and run again. A host that
    /// drains first waits for the jobs of its own node.
    pub fn move_timeout(self, timeout: Duration) -> Self {
        Self { hosting: self.hosting.move_timeout(timeout), ..self }
    }

    /// Like [`Hosting::lease_duration`].
    pub fn lease_duration(self, duration: Duration) -> Self {
        Self { hosting: self.hosting.lease_duration(duration), ..self }
    }

    /// Like [`Hosting::balance_delay`].
    pub fn balance_delay(self, delay: Duration) -> Self {
        Self { hosting: self.hosting.balance_delay(delay), ..self }
    }

    /// Like [`Hosting::max_moves`].
    pub fn max_moves(self, shards: usize) -> Self {
        Self { hosting: self.hosting.max_moves(shards), ..self }
    }

    /// Like [`Hosting::wait_for_store`].
    pub fn wait_for_store(self) -> Self {
        Self { hosting: self.hosting.wait_for_store(), ..self }
    }

    async fn start(self) -> Result<(), HostError> {
        let Self { hosting, node, server, manages_dead_letters } = self;
        let serve = || server.serve(&node.upgrade().ok_or(RegistryError::Shutdown)?);
        server.served.get_or_init(serve).clone().map_err(HostError::Node)?;
        hosting.await?;
        let (node, host) = node.upgrade().zip(server.host.get()).ok_or(HostError::Node(RegistryError::Shutdown))?;
        if manages_dead_letters {
            server.clone().serve_dead_letters(&node).map_err(HostError::Node)?;
        }
        #[cfg(feature = "metrics")]
        tokio::spawn(super::metrics::publish(server.clone(), host.clone(), node.name().clone()));
        let duty =
            add_duty(&node, Phase::Prepare, "jobs of other nodes").ok_or(HostError::Node(RegistryError::Shutdown))?;
        let workers = node.extension(Workers::default);
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = host.stopped() => {}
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
        f.debug_tuple("QueueHosting").field(&self.hosting).finish()
    }
}

/// Gives the kind its name and version. It has no methods, so no runner touches its keys.
#[derive(Default, Serialize, Deserialize)]
struct Sections;

impl Message for Sections {
    const TAG: &'static str = KIND;
    const VERSION: u32 = 1;
}

impl Entity for Sections {
    type Client = ();

    fn __client(_: Client) {}

    fn __visit(_: &mut impl Visitor) {}

    async fn __activate(_: &mut Self, _: &EntityContext) -> Result<(), String> {
        Ok(())
    }
}
