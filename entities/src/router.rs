//! The shard table of a caller. Hosts check their ownership themselves, so an outdated table costs only time.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use distribute::__companion::{has_ended, is_silent, round_trip, silence};
use distribute::error::{CallError, ConnectError, SendError};
use distribute::membership::Membership;
use distribute::node::WeakNode;
use distribute::{Group, Node, NodeId};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::departed::Departed;
use crate::error::explain;
use crate::protocol::{self, NestedCall, Table, TableMethod, TableRequest};

/// Age at which a call starts a fetch of the table, without waiting for it.
const REFRESH_AGE: Duration = Duration::from_secs(1);

/// Age at which a table no longer shows that its hosts work. A call to a host that has failed has an unknown effect.
const MAX_AGE: Duration = Duration::from_secs(3);

/// Time for which a packet of a host shows that it works. It is no grade of the core, because it protects calls that must not be
/// repeated, like [`MAX_AGE`]: a table notices the failure of a host no sooner.
const MAX_SILENCE: Duration = Duration::from_secs(2);

/// Number of round trips for a step on a long path. They suffice for a dial, or for a repeated packet.
pub(crate) const STEP_ROUND_TRIPS: u32 = 4;

/// Minimum time between two fetches.
const FETCH_INTERVAL: Duration = Duration::from_millis(5);

/// Time between the checks whether the host of a pending call was evicted.
const EVICTION_INTERVAL: Duration = Duration::from_millis(300);

struct Routes {
    table: Table,
    /// Whether each host has been connected since this table arrived.
    is_connected: Box<[AtomicBool]>,
}

#[derive(Default)]
struct Known {
    /// The table, and the time at which a host has last confirmed it.
    routes: Option<(Arc<Routes>, Instant)>,
    /// Reason why the last fetch has failed.
    failure: Option<Obstacle>,
    /// Time that the path to the hosts adds to each limit, since a fetch was slow.
    path_time: Duration,
    /// Whether all hosts were clients when the table was fetched. It may then be from the wrong store.
    is_from_clients: bool,
}

/// Reason why a call cannot be sent at the moment.
#[derive(Clone, Debug)]
pub(crate) enum Obstacle {
    Wait(String),
    Shutdown,
}

/// The host of a shard.
pub(crate) struct Route {
    routes: Arc<Routes>,
    host: usize,
    /// Whether nothing shows that the host still works.
    pub(crate) is_guess: bool,
}

impl Route {
    pub(crate) fn node(&self) -> &NodeId {
        &self.routes.table.hosts[self.host].node
    }

    pub(crate) fn digest(&self) -> u64 {
        self.routes.table.digest
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.routes.is_connected[self.host].load(Ordering::Relaxed)
    }

    /// Lets the next call check the connection first.
    pub(crate) fn set_disconnected(&self) {
        self.routes.is_connected[self.host].store(false, Ordering::Relaxed);
    }
}

/// Finds the hosts of one kind of entity for the callers on one node.
pub(crate) struct Router {
    pub(crate) kind: &'static str,
    pub(crate) node: WeakNode,
    pub(crate) call_timeout: Duration,
    pub(crate) is_of_guest: bool,
    /// Time limit for a fetch, and for connecting to a host, on a short path. A dial continues after it.
    short_step_timeout: Duration,
    membership: Membership,
    group: Group<()>,
    method: TableMethod,
    known: watch::Sender<Known>,
    is_fetching: AtomicBool,
    /// Selects the host for the second attempt of a fetch. Nodes start at different hosts.
    turn: AtomicUsize,
}

impl Router {
    pub(crate) fn new(node: &Node, kind: &'static str) -> Self {
        Self {
            kind,
            node: node.downgrade(),
            call_timeout: node.config().call_timeout,
            is_of_guest: distribute::__companion::is_guest(node),
            short_step_timeout: node.config().connect_timeout / 5,
            membership: node.membership(),
            group: protocol::group(kind),
            method: protocol::table_method(kind),
            known: watch::Sender::default(),
            is_fetching: AtomicBool::new(false),
            turn: AtomicUsize::new(node.id().generation() as usize),
        }
    }

    pub(crate) fn path_time(&self) -> Duration {
        self.known.borrow().path_time
    }

    fn step_timeout(&self) -> Duration {
        self.short_step_timeout + self.path_time()
    }

    /// Adapts the limits to the path, after a fetch of this duration. A frozen host on a short path does not raise them.
    fn adapt_to_path(&self, fetch_time: Duration) {
        let mut longest = Duration::ZERO;
        if fetch_time >= self.short_step_timeout / 2
            && let Some(node) = self.node.upgrade()
        {
            longest = self.hosts().iter().map(|host| round_trip(&node, host)).max().unwrap_or_default();
        }
        self.known.send_if_modified(|known| {
            known.path_time = STEP_ROUND_TRIPS * longest;
            false
        });
    }

    /// Returns the digest of the table, unless it is too old for calls or was fetched after a time.
    pub(crate) fn digest_before(&self, time: Instant) -> Option<u64> {
        let known = self.known.borrow();
        known.digest().filter(|_| known.routes.as_ref().is_some_and(|(_, at)| *at <= time))
    }

    /// Returns the host of a shard, if a call to it is likely to arrive. An idempotent call may try any former owner.
    pub(crate) fn route(self: &Arc<Self>, shard: u16, is_idempotent: bool, now: Instant) -> Result<Route, Obstacle> {
        let known = self.known.borrow().routes.clone();
        let (routes, at) = known.ok_or_else(|| self.missing_table())?;
        let route = self.route_in(routes, shard);
        if now < at + REFRESH_AGE {
            return route;
        }
        self.refresh(None, false);
        if self.has_better_source() {
            return Err(self.missing_table());
        }
        if now < at + MAX_AGE {
            return route;
        }
        let is_usable = |route: &Route| self.known.borrow().failure.is_none() && self.hosts().contains(route.node());
        let route = route.ok().filter(is_usable).ok_or_else(|| self.missing_table())?;
        let is_guess = !self.is_responsive(route.node(), MAX_SILENCE);
        if is_guess && !is_idempotent { Err(self.missing_table()) } else { Ok(Route { is_guess, ..route }) }
    }

    fn missing_table(&self) -> Obstacle {
        let failure = self.known.borrow().failure.clone();
        failure.unwrap_or_else(|| Obstacle::Wait("no host has sent the shard table".to_owned()))
    }

    /// Returns whether a host has acknowledged a packet within this time.
    pub(crate) fn is_responsive(&self, host: &NodeId, time: Duration) -> bool {
        self.node.upgrade().and_then(|node| silence(&node, host)).is_some_and(|silence| silence < time)
    }

    /// Returns whether a host acknowledges none of the packets that this node has sent to it.
    pub(crate) fn is_silent(&self, host: &NodeId, now: Instant) -> bool {
        self.node.upgrade().is_some_and(|node| is_silent(&node, host, now))
    }

    /// Returns whether a host is the working owner of a shard according to the last table, however old that is.
    pub(crate) fn is_owner(&self, host: &NodeId, shard: u16) -> bool {
        let known = self.known.borrow().routes.clone();
        let route = known.and_then(|(routes, _)| self.route_in(routes, shard).ok());
        route.is_some_and(|route| route.node() == host) && !self.has_better_source()
    }

    /// Waits until a new table shows that a [guess](Route::is_guess) was wrong.
    pub(crate) async fn refuted(&self, guess: &Route, shard: u16) {
        let mut known = self.known.subscribe();
        while self.is_owner(guess.node(), shard) {
            known.changed().await.expect("the router has the sender");
        }
    }

    fn route_in(&self, routes: Arc<Routes>, shard: u16) -> Result<Route, Obstacle> {
        let host = routes.table.owners.get(usize::from(shard)).map_or(usize::MAX, |host| (*host).into());
        let Some(owner) = routes.table.hosts.get(host) else {
            return Err(Obstacle::Wait("the shard of the key has no owner".to_owned()));
        };
        if !owner.is_renewing {
            return Err(Obstacle::Wait(format!("host {} does not renew its lease", owner.node.name())));
        }
        // A host may be in the table before the membership has it.
        let has_ended = self.membership.member(owner.node.name()).is_some_and(|member| {
            if member.id == owner.node { !member.state.is_live() } else { member.id > owner.node }
        });
        if has_ended {
            return Err(Obstacle::Wait(format!("host {} is not a live member", owner.node.name())));
        }
        Ok(Route { routes, host, is_guess: false })
    }

    /// Connects to a host for a part of the time. The call itself would wait for a dead one until its deadline.
    pub(crate) async fn connect(&self, route: &Route, deadline: Instant) -> Result<(), Obstacle> {
        let timeout = self.step_timeout().min(deadline.saturating_duration_since(Instant::now()));
        let connecting = self.node.upgrade().ok_or(Obstacle::Shutdown)?.connect(route.node().name());
        connecting.timeout(timeout).await.map_err(|error| match error {
            ConnectError::Shutdown => Obstacle::Shutdown,
            error => Obstacle::Wait(format!("cannot connect to host {}: {}", route.node().name(), explain(&error))),
        })?;
        route.routes.is_connected[route.host].store(true, Ordering::Relaxed);
        Ok(())
    }

    pub(crate) async fn admit(&self, route: &Route, call: NestedCall, deadline: Instant) -> bool {
        let timeout = self.step_timeout().min(deadline.saturating_duration_since(Instant::now()));
        let call = self.node.upgrade().map(|node| node.call(route.node(), protocol::admit_method(self.kind), call));
        let Some(call) = call else { return false };
        call.timeout(timeout).await == Ok(true)
    }

    /// Waits until there is another table than the one with this digest, at most until the deadline.
    pub(crate) async fn changed(&self, digest: Option<u64>, deadline: Instant) {
        let mut known = self.known.subscribe();
        let is_new = |known: &Known| known.digest().is_some_and(|known| Some(known) != digest);
        let _ = timeout_at(deadline, async { known.wait_for(is_new).await.is_ok() }).await;
    }

    /// Waits until a host is no longer in the table. If it has left gracefully, its last responses arrive before that.
    pub(crate) async fn evicted(self: &Arc<Self>, host: &NodeId, mut now: Instant) {
        let mut was_missing = false;
        loop {
            sleep_until(now + EVICTION_INTERVAL).await;
            now = Instant::now();
            let Some((routes, at)) = self.known.borrow().routes.clone() else { continue };
            let is_missing = routes.table.hosts.iter().all(|listed| listed.node != *host);
            if is_missing && was_missing {
                return;
            }
            was_missing = is_missing;
            if now >= at + EVICTION_INTERVAL / 2 {
                self.refresh(None, false);
            }
        }
    }

    /// Starts a fetch of the table, unless one is running. Without `from`, any host is asked.
    pub(crate) fn refresh(self: &Arc<Self>, from: Option<&NodeId>, has_failed: bool) {
        /// Also ends the fetch if its runtime stops.
        struct Fetching(Arc<Router>);
        impl Drop for Fetching {
            fn drop(&mut self) {
                self.0.is_fetching.store(false, Ordering::Release);
            }
        }
        if self.is_fetching.swap(true, Ordering::Acquire) {
            return;
        }
        let fetching = Fetching(self.clone());
        let from = from.cloned();
        tokio::spawn(async move {
            let router = &fetching.0;
            let known = router.known.borrow().routes.as_ref().map(|(routes, _)| routes.table.digest);
            let request = TableRequest { known, has_failed: has_failed && known.is_some() };
            let mut hosts = router.hosts();
            if hosts.is_empty()
                && let Some(node) = router.node.upgrade().filter(|node| Departed::is_available(node, router.kind))
            {
                Departed::recall(&node, router.kind);
                hosts.push(node.id());
            }
            let is_from_clients = hosts.iter().all(|host| is_client(&router.membership, host));
            let (sources, doubtful): (Vec<_>, Vec<_>) =
                hosts.into_iter().partition(|host| is_from_clients || router.is_trusted(host));
            let from = match from.filter(|from| !doubtful.contains(from)) {
                None if !doubtful.is_empty() => router.next_of(&sources),
                from => from,
            };
            let mut fetched = router.fetch(from, request).await;
            if fetched.is_err()
                && let Some(other) = router.next_of(&sources)
            {
                // The balancer may prefer a host without a lease, because it responds fast.
                fetched = router.fetch(Some(other), request).await;
            }
            router.known.send_modify(|known| known.update(fetched, is_from_clients && !sources.is_empty()));
            sleep(FETCH_INTERVAL).await;
        });
    }

    pub(crate) fn hosts(&self) -> Vec<NodeId> {
        let entries = self.node.upgrade().map(|node| node.groups().entries(self.group.clone())).unwrap_or_default();
        entries.iter().map(|entry| entry.mailbox.node().clone()).collect()
    }

    /// Returns whether the processes of all hosts in the last table are known to have ended.
    pub(crate) fn have_hosts_ended(&self, node: &Node) -> bool {
        let known = self.known.borrow().routes.clone();
        known.is_some_and(|(routes, _)| routes.table.hosts.iter().all(|host| has_ended(node, &host.node)))
    }

    fn next_of(&self, hosts: &[NodeId]) -> Option<NodeId> {
        let at = self.turn.fetch_add(1, Ordering::Relaxed).checked_rem(hosts.len())?;
        Some(hosts[at].clone())
    }

    /// Returns whether a host is no client, or is known to share the store of such hosts.
    fn is_trusted(&self, host: &NodeId) -> bool {
        let known = self.known.borrow();
        let mut listed = known.routes.iter().flat_map(|(routes, _)| &routes.table.hosts);
        !is_client(&self.membership, host) || !known.is_from_clients && listed.any(|listed| listed.node == *host)
    }

    fn has_better_source(&self) -> bool {
        let is_from_clients = self.known.borrow().is_from_clients;
        is_from_clients && self.hosts().iter().any(|host| !is_client(&self.membership, host))
    }

    async fn fetch(&self, from: Option<NodeId>, request: TableRequest) -> Result<Option<Table>, Obstacle> {
        let call = match (self.node.upgrade().ok_or(Obstacle::Shutdown)?, from) {
            (node, Some(host)) => node.call(host, self.method.clone(), request),
            (node, None) => node.call(&self.group, self.method.clone(), request),
        };
        let started = Instant::now();
        let result = call.timeout(self.step_timeout()).await;
        self.adapt_to_path(started.elapsed());
        match result {
            Ok(response) => response.map_err(Obstacle::Wait),
            Err(_) if self.membership.alive().is_empty() => Err(Obstacle::Shutdown),
            Err(CallError::NotSent(SendError::NotFound(_))) => {
                let cause = if self.membership.alive().len() == 1 { "; this node reaches no other member" } else { "" };
                Err(Obstacle::Wait(format!("no live member hosts the kind {:?}{cause}", self.kind)))
            }
            Err(CallError::Timeout(_)) => {
                Err(Obstacle::Wait("cannot get the shard table: no host responds".to_owned()))
            }
            Err(error) => Err(Obstacle::Wait(format!("cannot get the shard table: {}", explain(&error)))),
        }
    }
}

pub(crate) fn is_client(membership: &Membership, node: &NodeId) -> bool {
    membership.member(node.name()).is_some_and(|member| member.client)
}

impl Known {
    fn digest(&self) -> Option<u64> {
        self.routes.as_ref().filter(|(_, at)| at.elapsed() < MAX_AGE).map(|(routes, _)| routes.table.digest)
    }

    fn update(&mut self, fetched: Result<Option<Table>, Obstacle>, is_from_clients: bool) {
        let now = Instant::now();
        let is_better = self.is_from_clients && !is_from_clients;
        let was_from_clients = self.is_from_clients;
        if fetched.is_ok() {
            self.is_from_clients = is_from_clients;
        }
        self.failure = fetched.as_ref().err().cloned();
        match (fetched, &mut self.routes) {
            (Ok(None), Some((_, at))) => *at = now,
            // Epochs fall only if the store is replaced.
            (Ok(Some(table)), Some((known, at)))
                if table.epochs < known.table.epochs && now < *at + MAX_AGE && !is_better =>
            {
                self.is_from_clients = was_from_clients
            }
            (Ok(Some(table)), routes) => {
                let is_connected = table.hosts.iter().map(|_| AtomicBool::new(false)).collect();
                *routes = Some((Arc::new(Routes { table, is_connected }), now));
            }
            (Ok(None) | Err(_), _) => {}
        }
    }
}
