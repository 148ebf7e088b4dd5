//! The task that connects the state machine of ownership with the store and with the user of the shards.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, DefaultHasher, Hash, Hasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use distribute::__companion::{Stall, report_stall};
use distribute::membership::Membership;
use distribute::{Mailbox, Node, NodeId};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::closing::Closing;
use super::departure::Departure;
use super::history::gone_back;
use super::later_kinds::LaterKinds;
use super::other_stores::watch_stores;
use super::rows::{Nodes, Rows};
use super::{ShardUser, Shards, tombstones};
use crate::departed::Departed;
use crate::error::{HostError, StoreError};
use crate::key::SHARDS;
use crate::ownership::{HostId, Input, Observed, Output, Ownership, Params, Response, Status};
use crate::phase::Phase;
use crate::protocol::{self, NO_OWNER, Table, TableHost};
use crate::stats::ListedHost;
use crate::store::Checkpoint;
use crate::{BoxFuture, TARGET, lock};

/// Time between the reads of a starting host, whose node may still be learning of the members.
const START_INTERVAL: Duration = Duration::from_millis(100);

#[cfg(feature = "metrics")]
const METRICS_INTERVAL: Duration = Duration::from_secs(5);

type Outcome = Result<(Response, Option<Nodes>), StoreError>;

pub(super) struct Driver {
    shards: Arc<Shards>,
    user: Arc<dyn ShardUser>,
    machine: Ownership,
    nodes: Nodes,
    /// Represents the host in its group, and ends with the node.
    mailbox: Mailbox<()>,
    /// Present until the host has started, or has failed to.
    started: Option<oneshot::Sender<Result<(), HostError>>>,
    /// Time at which a host that has not joined gives up.
    start_deadline: Option<Duration>,
    had_lease: bool,
    /// Present while the store has gone back.
    stall: Option<Stall>,
    /// Hosts that were logged as those of another cluster.
    foreign: BTreeSet<HostId>,
    /// Receives the shards that have become idle, and the progress of a draining node.
    idle: (mpsc::UnboundedSender<Input>, mpsc::UnboundedReceiver<Input>),
}

impl Driver {
    /// Starts the tasks of a host, unless the shutdown of its node has come too far.
    ///
    /// `started` receives the result when the host has joined, and the dead owners are evicted. A [departed](Departed) host
    /// returns without it, and stays out of the group of the hosts.
    pub(super) fn spawn(
        shards: &Arc<Shards>,
        node: &Node,
        user: Arc<dyn ShardUser>,
        started: Option<oneshot::Sender<Result<(), HostError>>>,
    ) {
        let Some(departure) = Departure::new(shards, node) else { return };
        let Some(checkpoint) = Checkpoint::new(node) else { return };
        let settings = &shards.settings;
        let now = shards.clock.now();
        let lease = settings.lease_duration;
        let params = Params {
            shards: SHARDS,
            state_version: shards.kind.version,
            lease_duration: lease,
            max_clock_drift_ppm: node.config().election.max_clock_drift_ppm,
            renew_interval: lease / 5,
            retry_delay: lease / 25,
            hint_interval: Duration::from_millis(20),
            shards_interval: 2 * lease,
            balance_delay: settings.balance_delay,
            max_moves: settings.max_moves,
        };
        let id = new_host_id(&node.id());
        let sightings = LaterKinds::of(node).take_sightings(shards.kind.name);
        let driver = Self {
            shards: shards.clone(),
            user: user.clone(),
            machine: Ownership::new(params, id, now).with_sightings(sightings),
            nodes: Nodes::new(),
            mailbox: node.mailbox(),
            start_deadline: started.is_some().then(|| now + 2 * lease),
            started,
            had_lease: false,
            stall: None,
            foreign: BTreeSet::new(),
            idle: mpsc::unbounded_channel(),
        };
        let shards = shards.clone();
        let inputs = driver.idle.0.clone();
        let id = node.id();
        let membership = node.membership();
        tokio::spawn(async move {
            // In tasks of their own, because a backlog must not delay the renewals.
            let mut tasks = JoinSet::new();
            tasks.spawn(tombstones::remove(shards.clone()));
            user.clone().spawn_tasks(&mut tasks);
            tokio::select! {
                biased;
                never = departure.run(&shards, &*user, inputs) => never,
                () = driver.run(&id, &membership) => {}
                () = watch_stores(&shards) => {}
                () = publish_metrics(&*user) => {}
            }
            tasks.shutdown().await;
            if !shards.takes_work() {
                Self::offer_return(&shards, &user);
            }
            let store = shards.store.clone();
            drop(user);
            drop(shards);
            checkpoint.run(store).await;
        });
    }

    /// The served methods keep the host in memory until the node stops.
    fn offer_return(shards: &Arc<Shards>, user: &Arc<dyn ShardUser>) {
        let Some(node) = shards.node.upgrade() else { return };
        let kind = shards.kind.name;
        let shards = Arc::downgrade(shards);
        let user = Arc::downgrade(user);
        let start = move |node: &Node| {
            if let Some((shards, user)) = shards.upgrade().zip(user.upgrade()) {
                Self::spawn(&shards, node, user, None);
            }
        };
        Departed::add(&node, kind, Box::new(start));
    }

    async fn run(mut self, node: &NodeId, membership: &Membership) {
        let shards = self.shards.clone();
        let rows = Rows { store: &*shards.store, kind: shards.kind.name, node, membership };
        let mut pending: Option<BoxFuture<'_, Outcome>> = None;
        loop {
            let now = shards.clock.now();
            if let Some(request) = self.machine.poll_request(now) {
                let checked = async {
                    let outcome = rows.execute(request).await?;
                    lock(&shards.history).advance(&outcome.0).map(|()| outcome)
                };
                pending = Some(Box::pin(shards.ask_store(shards.settings.lease_duration / 2, checked)));
            }
            if self.machine.has_left() || !self.check_start(now) {
                return;
            }
            self.finish_start();
            let delay = self.machine.poll_timeout().saturating_sub(now);
            let is_pending = pending.is_some();
            let input = tokio::select! {
                biased;
                None = self.mailbox.recv() => return,
                () = shards.drain.notified() => self.on_drain(),
                outcome = async { pending.as_mut().expect("the branch is enabled").await }, if is_pending => {
                    pending = None;
                    self.on_outcome(outcome)
                }
                Some(idle) = self.idle.1.recv() => idle,
                () = shards.hint.notified() => Input::Hint,
                () = sleep(delay), if !is_pending => continue,
                () = sleep(START_INTERVAL), if self.started.is_some() => Input::Hint,
            };
            let now = shards.clock.now();
            let is_read = matches!(input, Input::Response(Response::Rows { .. }));
            self.machine.handle(input, now);
            self.follow_history(now);
            while let Ok(idle) = self.idle.1.try_recv() {
                self.machine.handle(idle, now);
            }
            if is_read && let Some(shard) = tombstones::shard_to_renew(&shards) {
                self.machine.handle(Input::EndEpoch { shard }, now);
            }
            self.apply_outputs();
            self.publish_lease();
            if is_read {
                self.publish_rows();
                self.log_foreign_hosts();
            }
        }
    }

    fn follow_history(&mut self, now: Duration) {
        let kind = self.shards.kind.name;
        let has_gone_back = lock(&self.shards.history).is_contradicted;
        if !has_gone_back && self.stall.take().is_some() {
            tracing::info!(target: TARGET, kind, "store has returned");
        } else if has_gone_back && self.stall.is_none() {
            tracing::error!(target: TARGET, kind, "store has gone back; waiting for the right one");
            let stall = |node| report_stall(&node, &format!("host of {kind}"), &gone_back().to_string());
            self.stall = self.shards.node.upgrade().map(stall);
            self.machine.handle(Input::StoreWentBack, now);
        }
    }

    fn on_drain(&mut self) -> Input {
        if self.shards.methods.are_waiting() {
            self.machine.handle(Input::Linger(true), self.shards.clock.now());
            let shards = self.shards.clone();
            let inputs = self.idle.0.clone();
            tokio::spawn(async move {
                shards.methods.ended_within(shards.move_timeout()).await;
                let _ = inputs.send(Input::Linger(false));
            });
        }
        Input::Drain
    }

    fn on_outcome(&mut self, outcome: Outcome) -> Input {
        Input::Response(match outcome {
            Ok((response, nodes)) => {
                self.nodes = nodes.unwrap_or_else(|| std::mem::take(&mut self.nodes));
                response
            }
            Err(error) => {
                if !matches!(error, StoreError::Unavailable(_)) {
                    self.fail_start(error.into());
                }
                Response::Failed
            }
        })
    }

    /// Joins the group of the hosts. Returns false if a host that has not joined has had enough time to leave.
    fn check_start(&mut self, now: Duration) -> bool {
        let Some(deadline) = self.start_deadline else { return true };
        if self.started.is_some() && self.machine.has_joined() {
            let node = self.shards.node.upgrade();
            let kind = self.shards.kind.name;
            match node.as_ref().map(|node| node.groups().join(protocol::group(kind), &self.mailbox)) {
                Some(Err(error)) => self.fail_start(HostError::Node(error)),
                _ => {
                    tracing::info!(target: TARGET, kind, "hosting");
                    self.start_deadline = None;
                    if let Some(node) = node.filter(|_| self.machine.has_silent_owner()) {
                        tracing::info!(target: TARGET, kind, "waiting for the lease of an earlier host");
                        tokio::spawn(LaterKinds::of(&node).look_ahead(self.shards.clone()));
                    }
                    return true;
                }
            }
        } else if self.started.is_some() && now + self.shards.settings.lease_duration >= deadline {
            let error = lock(&self.shards.report).store_error.clone().map(|(_, error)| error);
            let slow = || StoreError::Unavailable("it is too slow for the lease".to_owned());
            if error.is_some() || now >= deadline {
                self.fail_start(error.unwrap_or_else(slow).into());
            }
        }
        now < deadline
    }

    /// Reports the start when calls can succeed. A program that ends after a failed call would never evict a dead owner.
    fn finish_start(&mut self) {
        if self.started.is_none() || self.start_deadline.is_some() {
            return;
        }
        if self.machine.has_joined() && !self.machine.has_silent_owner() {
            let _ = self.started.take().map(|started| started.send(Ok(())));
        } else if !self.shards.has_lease() {
            let error = self.shards.store_error(&lock(&self.shards.report)).cloned();
            if let Some(error) = error {
                self.fail_start(error.into());
            }
        }
    }

    fn log_foreign_hosts(&mut self) {
        let kind = self.shards.kind.name;
        let foreign = self.machine.hosts().iter().filter(|(_, host)| host.is_foreign()).map(|(id, _)| *id).collect();
        let logged = std::mem::replace(&mut self.foreign, foreign);
        for host in self.foreign.difference(&logged).map(|id| &self.nodes[id]) {
            if self.machine.is_stranger() {
                tracing::error!(target: TARGET, kind, %host, "waiting, because another cluster owns the shards");
            } else {
                tracing::warn!(target: TARGET, kind, %host, "host of another cluster uses the store");
            }
        }
    }

    /// The receiver lets the host drain.
    fn fail_start(&mut self, error: HostError) {
        let _ = self.started.take().map(|started| started.send(Err(error)));
    }

    fn apply_outputs(&mut self) {
        let shards = &self.shards;
        let kind = self.shards.kind.name;
        while let Some(output) = self.machine.poll_output() {
            match output {
                Output::Open { shard, epoch } => {
                    tracing::debug!(target: TARGET, kind, shard, epoch, "shard opened");
                    let phase = shards.open(shard, epoch);
                    self.user.on_opened(shard, epoch, phase);
                    shards.count(|counters| counters.shards_gained += 1);
                }
                Output::Close { shard, epoch } => {
                    tracing::debug!(target: TARGET, kind, shard, epoch, "shard closing");
                    let closing = Closing::start(shards, shard);
                    self.user.on_closing(&closing);
                    let user = self.user.clone();
                    let has_successor = self.machine.has_successor();
                    let idle = self.idle.0.clone();
                    tokio::spawn(async move {
                        closing.finish(has_successor, |closing| user.try_stop(closing)).await;
                        let _ = idle.send(Input::Idle { shard, epoch });
                    });
                }
                Output::Discard { shard } => {
                    tracing::debug!(target: TARGET, kind, shard, "shard discarded");
                    self.discard(shard);
                }
                Output::Evicted(id) => {
                    shards.count(|counters| counters.evictions += 1);
                    let evicted = self.nodes.get(&id).map(tracing::field::display);
                    tracing::warn!(target: TARGET, kind, host = evicted, "host evicted");
                    shards.remember("host evicted", None, self.nodes.get(&id).map_or("", |node| node.name().as_str()));
                }
                Output::WasEvicted => tracing::warn!(target: TARGET, kind, "evicted by another host; joining again"),
            }
        }
    }

    /// Ends all work on a shard at once.
    fn discard(&self, shard: u16) {
        self.shards.close(shard, Phase::Ended);
        self.user.on_discarded(shard);
    }

    fn publish_lease(&mut self) {
        let shards = &self.shards;
        let lacked_lease = !shards.has_lease();
        let has_expired = self.had_lease && lacked_lease;
        shards.lease_end.store(self.machine.lease_end().as_nanos() as u64, Ordering::Release);
        self.had_lease = shards.has_lease();
        if lacked_lease && self.had_lease {
            self.user.on_lease_gained();
        }
        if has_expired {
            shards.count(|counters| counters.expired_leases += 1);
            tracing::warn!(target: TARGET, kind = shards.kind.name, "lease expired");
            shards.remember("lease expired", None, "");
        }
        let status = self.machine.status();
        let earlier = std::mem::replace(&mut lock(&shards.report).stats.status, status.into());
        if status == Status::Isolated && earlier != status.into() {
            tracing::warn!(target: TARGET, kind = shards.kind.name, "isolated from the other hosts");
        }
    }

    /// Updates the table for callers, and the list of hosts in the statistics.
    fn publish_rows(&self) {
        let (ids, observed): (Vec<HostId>, Vec<Observed>) =
            self.machine.hosts().iter().map(|(id, it)| (*id, *it)).unzip();
        let position = |owner| ids.binary_search(&owner).ok().and_then(|at| u16::try_from(at).ok());
        let mut hasher = DefaultHasher::new();
        self.machine.epochs().hash(&mut hasher);
        for host in &observed {
            (host.listed.id, host.is_renewing).hash(&mut hasher);
        }
        let digest = hasher.finish();
        let mut table = lock(&self.shards.report).table.clone();
        let node = |id: HostId| self.nodes[&id].clone();
        if table.digest != digest {
            let hosts = observed.iter().map(|it| TableHost { node: node(it.listed.id), is_renewing: it.is_renewing });
            let owners = self.machine.owners().map(|owner| owner.and_then(position).unwrap_or(NO_OWNER)).collect();
            table = Arc::new(Table { digest, epochs: self.machine.epochs(), hosts: hosts.collect(), owners });
        }
        let mut shards = vec![0; ids.len() + 1];
        for owner in &table.owners {
            shards[ids.len().min((*owner).into())] += 1;
        }
        let listed = observed.iter().zip(&shards).map(|(host, shards)| ListedHost {
            node: node(host.listed.id),
            status: host.listed.row.status.into(),
            state_version: host.listed.row.state_version,
            shards: *shards,
            is_renewing: host.is_renewing,
            is_member: host.listed.is_member,
        });
        let mut report = lock(&self.shards.report);
        report.is_stranger = self.machine.is_stranger();
        report.stats.hosts = listed.collect();
        report.stats.unowned_shards = shards[ids.len()];
        report.table = table;
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        (0..SHARDS).for_each(|shard| self.discard(shard));
        self.shards.lease_end.store(0, Ordering::Release);
        self.user.on_stopped();
        self.shards.has_stopped.send_replace(true);
        #[cfg(feature = "metrics")]
        self.user.stats().record();
    }
}

#[cfg(feature = "metrics")]
async fn publish_metrics(user: &dyn ShardUser) {
    loop {
        sleep(METRICS_INTERVAL).await;
        user.stats().record();
    }
}

#[cfg(not(feature = "metrics"))]
fn publish_metrics(_: &dyn ShardUser) -> std::future::Pending<()> {
    std::future::pending()
}

/// Returns the id of a new host. The upper half decides on the placement of shards. It depends only on the node, so that
/// a run on an in-memory network repeats. The lower half is random, and separates hosts with the same node id.
fn new_host_id(node: &NodeId) -> HostId {
    let mut of_node = DefaultHasher::new();
    node.hash(&mut of_node);
    // The keys of this hasher are from the operating system.
    let random = RandomState::new().hash_one(SystemTime::now());
    (of_node.finish() << 32) | (random >> 32)
}
