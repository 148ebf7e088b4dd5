//! The settings of the shards, and the start of their host.

use std::sync::Arc;
use std::time::Duration;

use distribute::__companion::{Phase, add_duty, report_stall, serve_until_drained};
use distribute::Node;
use distribute::error::RegistryError;
use distribute::node::WeakNode;
use distribute::rpc::ServiceHandle;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::driver::Driver;
use super::history::History;
use super::inspection::KeysRequest;
use super::later_kinds::LaterKinds;
use super::other_stores::check_store;
use super::{Phases, ShardUser, Shards};
use crate::error::{HostError, StoreError};
use crate::stats::HostStats;
use crate::store::{DynStore, HOST_PREFIX};
use crate::{TARGET, lock, protocol};

const SHUTDOWN: HostError = HostError::Node(RegistryError::Shutdown);

/// Time between two attempts of a host that waits for its store, and between two of its warnings.
const WAIT_INTERVAL: Duration = Duration::from_millis(500);
const WAIT_WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// A kind as its store sees it.
#[derive(Clone, Copy)]
pub(crate) struct StoredKind {
    pub(crate) name: &'static str,
    pub(crate) version: u32,
    pub(crate) has_timers: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct ShardSettings {
    pub(crate) move_timeout: Duration,
    pub(crate) lease_duration: Duration,
    pub(crate) balance_delay: Duration,
    pub(crate) max_moves: usize,
    pub(super) phases: Phases,
    pub(crate) waits_for_store: bool,
}

/// A node that is about to become a host.
pub(crate) struct Startup {
    node: WeakNode,
    store: Arc<dyn DynStore>,
    kind: StoredKind,
    pub(crate) settings: ShardSettings,
}

impl Startup {
    pub(crate) fn new(node: WeakNode, store: Arc<dyn DynStore>, kind: StoredKind, phases: Phases) -> Self {
        let settings = ShardSettings {
            move_timeout: Duration::from_secs(2),
            lease_duration: Duration::from_secs(5),
            balance_delay: Duration::from_secs(10),
            max_moves: 16,
            phases,
            waits_for_store: false,
        };
        Self { node, store, kind, settings }
    }

    pub(crate) fn node(&self) -> Result<Node, HostError> {
        self.node.upgrade().ok_or(SHUTDOWN)
    }

    /// Returns the user when the node is a host. For each attempt, `new_user` creates a user and serves its methods.
    pub(crate) async fn run<U: ShardUser>(
        &self,
        new_user: impl Fn(&mut Served<'_>) -> Arc<U>,
    ) -> Result<Arc<U>, HostError> {
        let leases = Duration::from_millis(100)..=Duration::from_hours(1);
        if !leases.contains(&self.settings.lease_duration) {
            return Err(HostError::InvalidSetting("`lease_duration` must be between 100 ms and 1 hour"));
        }
        let subject = format!("host of {}", self.kind.name);
        let drain = add_duty(&self.node()?, Phase::Prepare, &subject).ok_or(SHUTDOWN)?;
        tokio::select! {
            biased;
            _ = drain.due() => Err(SHUTDOWN),
            started = self.start_when_available(&subject, &new_user), if self.settings.waits_for_store => started,
            started = self.start_once(&new_user), if !self.settings.waits_for_store => started,
        }
    }

    async fn start_when_available<U: ShardUser>(
        &self,
        subject: &str,
        new_user: impl Fn(&mut Served<'_>) -> Arc<U>,
    ) -> Result<Arc<U>, HostError> {
        // Longer than a dial, whose error names the cause.
        let limit = 2 * self.node()?.config().connect_timeout.max(self.settings.lease_duration);
        let mut _stall;
        let mut next_warning = Instant::now();
        loop {
            // A read finds the cause sooner than a start, and leaves no row.
            let started = match timeout(limit, self.store.rows(self.kind.name, HOST_PREFIX)).await {
                Ok(Ok(_)) => self.start_once(&new_user).await,
                Ok(Err(error)) => Err(error.into()),
                Err(_) => Err(StoreError::Unavailable(format!("no response within {limit:?}")).into()),
            };
            let error = match started {
                Err(HostError::Store(error)) if !error.is_permanent() => error,
                started => return started,
            };
            _stall = report_stall(&self.node()?, subject, &error.to_string());
            if Instant::now() >= next_warning {
                next_warning = Instant::now() + WAIT_WARNING_INTERVAL;
                tracing::warn!(target: TARGET, kind = self.kind.name, error = error.to_string(), "waiting for the store");
            }
            sleep(WAIT_INTERVAL).await;
        }
    }

    async fn start_once<U: ShardUser>(
        &self,
        new_user: impl Fn(&mut Served<'_>) -> Arc<U>,
    ) -> Result<Arc<U>, HostError> {
        let node = self.node()?;
        let shards = Arc::new(Shards::new(&node, self.store.clone(), self.kind, self.settings));

        // Callers may arrive as soon as the host has a row.
        let mut served = Served { node: &node, shards: &shards, handles: Vec::new(), error: None, has_started: false };
        let owner = shards.clone();
        served.add(node.handle_inline(protocol::table_method(self.kind.name), move |request| owner.table(request)));
        let owner = shards.clone();
        served.add(node.handle_inline(History::method(self.kind.name), move |()| lock(&owner.history).clone()));
        let user = new_user(&mut served);
        if node.config().inspection {
            served.add_inspection(user.clone());
        }
        if let Some(error) = served.error.take() {
            return Err(match error {
                RegistryError::MethodTaken(method) => HostError::MethodTaken(method),
                error => HostError::Node(error),
            });
        }
        check_store(&shards, &node).await?;
        user.check_support().await?;
        let (started, result) = oneshot::channel();
        Driver::spawn(&shards, &node, user.clone(), Some(started));
        result.await.map_err(|_| SHUTDOWN)??;
        LaterKinds::of(&node).on_start(&shards).await;
        served.has_started = true;
        Ok(user)
    }
}

impl Shards {
    /// Fails if the store lacks an optional method that the kind needs.
    pub(crate) async fn check_methods<F>(&self, try_each_method: impl Fn() -> F) -> Result<(), StoreError>
    where
        F: Future<Output = Result<(), StoreError>>,
    {
        let lease = self.settings.lease_duration;
        let deadline = Instant::now() + lease;
        loop {
            match self.ask_store(lease, try_each_method()).await {
                Err(StoreError::Unavailable(_)) if Instant::now() < deadline => sleep(lease / 25).await,
                result => return result,
            }
        }
    }
}

/// The methods of a host. Unless it has started, the drop stops serving them and lets it drain.
pub(crate) struct Served<'a> {
    pub(crate) node: &'a Node,
    pub(crate) shards: &'a Arc<Shards>,
    handles: Vec<ServiceHandle>,
    error: Option<RegistryError>,
    has_started: bool,
}

impl Served<'_> {
    pub(crate) fn add(&mut self, served: Result<ServiceHandle, RegistryError>) {
        match served {
            Ok(handle) => {
                serve_until_drained(&handle);
                self.handles.push(handle);
            }
            Err(error) => _ = self.error.get_or_insert(error),
        }
    }

    fn add_inspection(&mut self, user: Arc<dyn ShardUser>) {
        let shards = self.shards.clone();
        let method = HostStats::method(shards.kind.name).expect("kinds are checked at compile time");
        self.add(self.node.handle_inline(method, move |()| user.stats()));
        let method = KeysRequest::method(shards.kind.name).expect("kinds are checked at compile time");
        self.add(self.node.handle(method, move |request| shards.clone().list_keys(request)));
    }
}

impl Drop for Served<'_> {
    fn drop(&mut self) {
        if !self.has_started {
            self.handles.drain(..).for_each(ServiceHandle::stop);
            self.shards.drain.notify_one();
        }
    }
}
