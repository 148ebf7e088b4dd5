//! Names, groups and monitors of one node.

mod roles;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use self::roles::Roles;
use crate::error::{DisconnectReason, RegistryError};
use crate::id::{MailboxId, NodeId, NodeName, Source};
use crate::proto::bootstrap::{self, Bootstrap, BootstrapPlan, Obstacle};
use crate::proto::deadlines::Deadlines;
use crate::proto::monitor::{self, DownReason, Monitors};
use crate::proto::registry::{self, ClaimResult, Registry, RequestId};
use crate::proto::replication::{self, Change, ChangeCause, Replication};
use crate::util::trees::IntoTree;
use crate::wire::directory::monitor::MailboxEnd;
use crate::wire::directory::registry::RegistryRequest;
use crate::wire::directory::replication::{EndReason, EntryKey, EntryState, GroupMembership, ReplicationFrame};
use crate::wire::directory::{
    DirectoryFrame, Text, {self as wire},
};

/// Configuration of [`Directory`].
#[derive(Clone, Debug)]
pub(crate) struct DirectorySetup {
    /// Scopes of this node, in addition to the default scope, whose name is empty.
    pub(crate) scopes: Vec<Text>,
    pub(crate) plan: BootstrapPlan,
    /// Time for which the conditions for a bootstrap must hold before this node forms the cluster.
    pub(crate) settle: Duration,
    /// Whether other nodes cannot dial this one.
    pub(crate) is_outbound_only: bool,
    pub(crate) registry: registry::Params,
    pub(crate) replication: replication::Limits,
    /// Maximum number of monitored mailboxes per pair of peers, and of monitors of this node.
    pub(crate) max_monitors: usize,
}

#[derive(Clone, Debug)]
pub(crate) enum Input {
    /// The round trip of a new connection.
    RoundTrip {
        peer: NodeId,
        round_trip: Duration,
    },
    // Events of connections and members.
    SessionUp {
        peer: NodeId,
        source: Source,
        /// Whether the peer is a client, which decides on no names.
        is_client: bool,
    },
    /// The session is connected.
    Connected {
        peer: NodeId,
    },
    Idle {
        peer: NodeId,
    },
    SessionDown {
        peer: NodeId,
        reason: DisconnectReason,
    },
    DialFailed {
        peer: NodeName,
    },
    /// A member is live, or live again.
    Live {
        node: NodeId,
        /// Whether the member can be dialled and is not a client.
        may_be_arbiter: bool,
    },
    /// A member died, left, was superseded or was forgotten.
    Gone {
        node: NodeId,
        how: MemberRemoval,
    },
    /// The members to which changes are announced. There are none in a small cluster.
    Neighbours(Vec<NodeId>),
    Frame {
        from: NodeId,
        frame: DirectoryFrame,
    },

    // Requests and events of handles.
    Registry(registry::Input),
    Monitor(monitor::Input),
    /// Waits until every live member has this node's log up to this version. Results in [`ClaimResult::Replicated`].
    AwaitReplication {
        id: RequestId,
        scope: Text,
        version: u64,
        timeout: Duration,
    },
    /// The caller no longer waits for the result of a request.
    CancelRequest {
        id: RequestId,
    },
    /// Sets how often a mailbox of this node is in the group. 0 removes it.
    Join {
        scope: Text,
        group: Text,
        serial: u64,
        tag: Text,
        count: u32,
    },
    /// A tracked mailbox of this node was closed.
    Closed {
        serial: u64,
        gone: MailboxEnd,
        /// Error with which the mailbox failed, if it did.
        reason: Option<Text>,
    },
    /// Releases names and memberships, because the node leaves. Idempotent.
    Withdraw(Withdrawal),
    /// Replaces the rule that selects the founder of the cluster.
    Plan(BootstrapPlan),
}

/// The entries that a leaving node releases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Withdrawal {
    /// All but the groups of this library, through which running work reaches hosts, publishers and gates.
    Application,
    All,
}

impl Withdrawal {
    pub(crate) fn covers(self, group: &str) -> bool {
        self == Self::All || !group.starts_with("distribute.")
    }
}

/// Counters of names and groups since the start of the node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RegistryStats {
    /// Visible changes of names.
    pub changes: u64,
    /// Changes that resulted from conflicts.
    pub conflicts: u64,
    /// Registrations of this node that lost their name in a conflict.
    pub lost: u64,
    /// Number of times that the [`ConflictResolver`](crate::registry::ConflictResolver) panicked or timed out.
    pub resolver_failures: u64,
    /// Number of times that a subscriber to names was too slow and lost events.
    pub lagged: u64,
    /// Claims of names by mailboxes of this node, including replacements.
    pub claims: u64,
    /// Claims that were granted.
    pub granted: u64,
    /// Challenges sent to the nodes of older claims.
    pub challenges: u64,
    /// Malformed frames about claims.
    pub malformed: u64,
    /// Names and memberships sent to peers, including removals.
    pub entries_sent: u64,
    /// Names and memberships received from peers, including removals.
    pub entries_received: u64,
    /// Forwarded entries that were ignored because they contradict their owner.
    pub entries_contradicted: u64,
    /// Size of the entries for which there was no room: see
    /// [`RegistryConfig::max_entries`](crate::config::RegistryConfig::max_entries).
    pub entries_dropped: u64,
    /// Complete logs sent to peers again.
    pub snapshots_sent: u64,
    /// Differences found and repaired.
    pub repairs: u64,
    /// Syncs of all names and groups with a peer.
    pub syncs: u64,
}

/// Reasons why a node does not have all names and groups.
#[derive(Clone, Debug, Default)]
pub(crate) struct RegistryStatus {
    /// Reason why the node is not ready.
    pub(crate) obstacle: Option<Obstacle>,
    /// Whether entries were omitted because of the limits.
    pub(crate) lacks_entries: bool,
}

/// Reason why a member is no longer live.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MemberRemoval {
    /// The member may return.
    Died,
    Left,
    Replaced,
    Forgotten,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Output {
    /// Sends a frame to a peer with a session, in the order of these outputs.
    Send {
        to: NodeId,
        frame: DirectoryFrame,
    },
    /// Requests a session with the peer.
    Dial {
        peer: NodeName,
    },
    /// Requests [`Input::Closed`] when this mailbox is closed, or at once if it already is.
    Track {
        serial: u64,
    },
    Registry(registry::Event),
    Monitor(monitor::Event),
    /// The visible membership of a mailbox in a group changed. A count of 0 means that it is no longer a member.
    Member {
        scope: Text,
        group: Text,
        mailbox_id: MailboxId,
        tag: Text,
        count: u32,
        cause: ChangeCause,
    },
    /// This node has received the names and groups of the cluster. Emitted once.
    Ready,
    /// The peer violated the protocol, so its session must end.
    Violation {
        peer: NodeId,
    },
}

/// Names, groups and monitors of one node.
#[derive(Debug)]
pub(crate) struct Directory {
    id: NodeId,
    is_client: bool,
    withdrawal: Option<Withdrawal>,
    /// Live members that cannot be dialled, and clients.
    outbound_only: BTreeSet<NodeId>,
    fallback_arbiters: BTreeMap<Text, FallbackArbiters>,
    roles: Roles,
    scopes: Vec<Text>,
    replication: Replication,
    registry: Registry,
    monitors: Monitors,
    bootstrap: Bootstrap,
    live: BTreeSet<NodeId>,
    /// Peers that are clients and decide on no names.
    clients: BTreeSet<NodeId>,
    /// Dead members that may return. They are removed when membership forgets them.
    dead: BTreeMap<NodeName, NodeId>,
    /// Version of each log up to which the registry knows this node's own entries.
    written: BTreeMap<Text, u64>,
    /// Requests that wait until every live member has this node's log up to a version.
    replication_waits: BTreeMap<RequestId, ReplicationWait>,
    /// The same requests by scope and version.
    replication_order: BTreeMap<Text, BTreeSet<(u64, RequestId)>>,
    replication_deadlines: Deadlines<RequestId>,
    outputs: VecDeque<Output>,
}

/// Outbound-only nodes that have declared themselves arbiters of a scope.
#[derive(Debug, Default)]
struct FallbackArbiters {
    nodes: BTreeSet<NodeId>,
    /// Whether the registry counts them.
    is_needed: bool,
}

#[derive(Debug)]
struct ReplicationWait {
    scope: Text,
    version: u64,
    timeout: Duration,
    /// Members that lacked the version when all members were last checked.
    lagging: Vec<NodeId>,
}

impl Directory {
    pub(crate) fn new(id: NodeId, setup: DirectorySetup, seed: u64, now: Instant) -> Self {
        let DirectorySetup { scopes, plan, settle, is_outbound_only, registry, replication, max_monitors } = setup;
        let mut rng = fastrand::Rng::with_seed(seed);
        let default: Text = "".into();
        let scopes: Vec<Text> = [default].into_iter().chain(scopes).collect();
        let is_client = registry.is_client;
        let max_small_cluster = registry.counts.small_cluster;
        let mut this = Self {
            is_client,
            withdrawal: None,
            outbound_only: is_outbound_only.then(|| id.clone()).into_iter().into_tree(),
            fallback_arbiters: BTreeMap::new(),
            roles: Roles::default(),
            replication: Replication::new(id.clone(), &scopes, replication, rng.u64(..), now),
            registry: Registry::new(id.clone(), &scopes, registry, rng.u64(..), now)
                .with_outbound_only(is_outbound_only),
            monitors: Monitors::new(id.clone(), max_monitors),
            bootstrap: Bootstrap::new(id.clone(), plan, settle, now).with_max_small_cluster(max_small_cluster),
            id,
            scopes,
            live: BTreeSet::new(),
            clients: BTreeSet::new(),
            dead: BTreeMap::new(),
            written: BTreeMap::new(),
            replication_waits: BTreeMap::new(),
            replication_order: BTreeMap::new(),
            replication_deadlines: Deadlines::new(),
            outputs: VecDeque::new(),
        };
        this.settle(now);
        this
    }

    pub(crate) fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let machines = [
            self.replication.poll_timeout(),
            self.registry.poll_timeout(),
            self.bootstrap.poll_timeout(),
            self.monitors.poll_timeout(),
            self.roles.deadline(),
        ];
        machines.into_iter().flatten().chain(self.replication_deadlines.earliest()).min()
    }

    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        self.replication.handle_timeout(now);
        self.registry.handle_timeout(now);
        self.bootstrap.handle_timeout(now);
        self.monitors.handle_timeout(now);
        for id in self.replication_deadlines.take_due(now) {
            if let Some(wait) = self.take_replication_wait(id) {
                self.complete(id, Err(RegistryError::Timeout(wait.timeout)));
            }
        }
        self.settle(now);
    }

    pub(crate) fn handle(&mut self, input: Input, now: Instant) {
        match input {
            Input::SessionUp { peer, source, is_client } => {
                if is_client {
                    self.clients.insert(peer.clone());
                }
                self.replication.handle(replication::Input::SessionUp { peer: peer.clone(), source }, now);
                self.registry.handle(registry::Input::SessionUp { peer: peer.clone() }, now);
                self.bootstrap.handle(bootstrap::Input::Up { peer: peer.clone() }, now);
                self.monitors.handle(monitor::Input::SessionUp { peer }, now);
            }
            Input::Connected { peer } => self.replication.handle(replication::Input::Connected { peer }, now),
            Input::RoundTrip { peer, round_trip } => {
                self.bootstrap.handle(bootstrap::Input::RoundTrip(round_trip), now);
                self.registry.handle(registry::Input::Connected { peer, round_trip }, now);
            }
            Input::Idle { peer } => self.replication.handle(replication::Input::Disconnected { peer }, now),
            Input::SessionDown { peer, reason } => self.on_session_down(peer, reason, now),
            Input::DialFailed { peer } => {
                self.registry.handle(registry::Input::DialFailed { peer: peer.clone() }, now);
                self.monitors.handle(monitor::Input::DialFailed { peer }, now);
            }
            Input::Live { node, may_be_arbiter } => {
                // The previous generation has ended, even if membership does not report it again.
                let old = self.dead.remove(node.name()).filter(|old| *old != node);
                if let Some(old) = old {
                    self.replication.handle(replication::Input::GenerationEnded { node: old }, now);
                }
                self.live.insert(node.clone());
                if !may_be_arbiter && self.outbound_only.insert(node.clone()) {
                    // The node may have declared itself before it became a member.
                    for scope in self.scopes.clone() {
                        if self.registry.has_declared(&scope, &node) {
                            self.set_arbiter(scope, node.clone(), true, now);
                        }
                    }
                }
                self.replication.handle(replication::Input::Live { node: node.clone() }, now);
                self.registry.handle(registry::Input::Live { node: node.clone(), may_be_arbiter }, now);
                self.bootstrap.handle(bootstrap::Input::Live { node: node.clone() }, now);
                self.monitors.handle(monitor::Input::Live { node }, now);
                self.update_fallback_arbiters(now);
            }
            Input::Gone { node, how } => {
                let is_final = how != MemberRemoval::Died;
                self.on_member_gone(&node, is_final, now);
                let reason = match how {
                    MemberRemoval::Died | MemberRemoval::Forgotten => DownReason::NodeDead,
                    MemberRemoval::Left => DownReason::NodeLeft,
                    MemberRemoval::Replaced => DownReason::Superseded,
                };
                self.monitors.handle(monitor::Input::Ended { node, reason }, now);
            }
            Input::Neighbours(neighbours) => self.replication.set_neighbours(neighbours),
            Input::Frame { from, frame } => match frame {
                DirectoryFrame::Replication(frame) => self.on_replication_frame(from, frame, now),
                DirectoryFrame::Registry(frame) => self.on_registry_frame(from, frame, now),
                DirectoryFrame::Monitor(frame) => self.monitors.handle(monitor::Input::Frame { from, frame }, now),
                DirectoryFrame::Election(_) => {}
                DirectoryFrame::Ready => {
                    self.bootstrap.handle(bootstrap::Input::PeerReady { peer: from.clone() }, now);
                    self.on_peer_ready(&from, now);
                }
            },
            Input::Registry(input) => self.registry.handle(input, now),
            Input::Monitor(input) => self.monitors.handle(input, now),
            Input::AwaitReplication { id, scope, version, timeout } => {
                self.replication_deadlines.set(&id, Some(now + timeout));
                self.replication_order.entry(scope.clone()).or_default().insert((version, id));
                self.replication_waits.insert(id, ReplicationWait { scope, version, timeout, lagging: Vec::new() });
                self.check_replication_wait(id);
            }
            Input::CancelRequest { id } => {
                self.take_replication_wait(id);
                self.registry.handle(registry::Input::Cancel { id }, now);
            }
            Input::Join { scope, group, serial, tag, count } => self.join(&scope, group, serial, tag, count),
            Input::Closed { serial, gone, reason } => {
                // Release the names first, so that they are free when the notification arrives.
                self.registry.handle(registry::Input::Closed { serial }, now);
                self.settle(now);
                self.monitors.handle(monitor::Input::Closed { serial, gone, reason }, now);
            }
            Input::Withdraw(withdrawal) => self.withdraw(withdrawal, now),
            Input::Plan(plan) => self.bootstrap.handle(bootstrap::Input::Plan(plan), now),
        }
        self.settle(now);
    }

    /// Records whether a node has declared itself an arbiter. Every declaration passes through this function.
    fn set_arbiter(&mut self, scope: Text, node: NodeId, mut is_arbiter: bool, now: Instant) {
        if self.clients.contains(&node) || !self.scopes.contains(&scope) {
            return;
        }
        if self.outbound_only.contains(&node) {
            let fallback = self.fallback_arbiters.entry(scope.clone()).or_default();
            if is_arbiter {
                fallback.nodes.insert(node.clone());
            } else {
                fallback.nodes.remove(&node);
            }
            is_arbiter &= fallback.is_needed;
        }
        self.registry.handle(registry::Input::Arbiter { scope, node, is_arbiter }, now);
        self.update_fallback_arbiters(now);
    }

    /// Outbound-only nodes are arbiters only if a scope has fewer than three others: not all nodes have a session with
    /// them, and all nodes must agree on the arbiters. In a large cluster, the default scope always gets enough others.
    fn update_fallback_arbiters(&mut self, now: Instant) {
        for (scope, fallback) in &mut self.fallback_arbiters {
            let others = self.registry.arbiters(scope).filter(|other| !self.outbound_only.contains(other));
            let listed = self.registry.listed(scope).filter(|_| self.registry.has_standbys());
            let count = others.take(registry::ARBITERS).count().max(listed.take(registry::ARBITERS).count());
            let is_needed = count < registry::ARBITERS && !(scope.is_empty() && self.registry.is_large());
            if std::mem::replace(&mut fallback.is_needed, is_needed) == is_needed {
                continue;
            }
            for node in &fallback.nodes {
                let scope = scope.clone();
                let node = node.clone();
                self.registry.handle(registry::Input::Arbiter { scope, node, is_arbiter: is_needed }, now);
            }
        }
    }

    fn on_replication_frame(&mut self, from: NodeId, frame: ReplicationFrame, now: Instant) {
        let may_start_log = self.is_withdrawn() && self.replication.shares_scope(&from, "").is_none();
        self.replication.handle(replication::Input::Frame { from: from.clone(), frame }, now);
        if may_start_log && self.replication.shares_scope(&from, "") == Some(true) {
            // The `Ready` frame of this session has declared this node an arbiter. The earlier tombstones do not revoke
            // that: the peer already has them, or receives a snapshot without them.
            self.resign_as_arbiter();
        }
    }

    /// Handles a registry frame. Only nodes in a scope decide on its names. A peer sends its scopes first.
    fn on_registry_frame(&mut self, from: NodeId, frame: wire::RegistryFrame, now: Instant) {
        if let wire::RegistryFrame::Role { scope, is_arbiter, others } = frame {
            return self.on_role(from, scope, is_arbiter, others, now);
        }
        if let wire::RegistryFrame::Request { number, request, .. } = &frame {
            if self.replication.shares_scope(&from, request.scope()) != Some(true) {
                return self.registry.handle(registry::Input::RequestOutOfScope { from, number: *number }, now);
            }
            if let RegistryRequest::PendingGrants { scope } = request {
                // Only arbiters send this request, and it may precede their `Ready` frame.
                self.set_arbiter(scope.clone(), from.clone(), true, now);
            }
            let is_role_relevant = match request {
                RegistryRequest::PendingGrants { .. } => true,
                RegistryRequest::Claim(_) | RegistryRequest::Vote { .. } => !self.declares(request.scope()),
                _ => false,
            };
            if is_role_relevant && self.registry.has_standbys() {
                self.send_role(&from, request.scope());
            }
        }
        self.registry.handle(registry::Input::Frame { from, frame }, now);
    }

    fn on_session_down(&mut self, peer: NodeId, reason: DisconnectReason, now: Instant) {
        let reason = match reason {
            DisconnectReason::Dead => DownReason::NodeDead,
            DisconnectReason::Left => DownReason::NodeLeft,
            DisconnectReason::Superseded => DownReason::Superseded,
            _ => DownReason::Disconnected,
        };
        self.clients.remove(&peer);
        self.roles.on_session_down(&peer);
        self.replication.handle(replication::Input::SessionDown { peer: peer.clone() }, now);
        self.registry.handle(registry::Input::SessionDown { peer: peer.clone() }, now);
        self.bootstrap.handle(bootstrap::Input::Down { peer: peer.clone() }, now);
        if reason != DownReason::Disconnected {
            // Membership will report this too. Release the names now, so that they are free when the notification
            // arrives.
            self.on_member_gone(&peer, false, now);
        }
        self.settle(now);
        self.monitors.handle(monitor::Input::SessionDown { peer, reason }, now);
    }

    fn on_member_gone(&mut self, node: &NodeId, is_final: bool, now: Instant) {
        self.live.remove(node);
        if !is_final {
            self.dead.insert(node.name().clone(), node.clone());
        } else if self.dead.get(node.name()) == Some(node) {
            self.dead.remove(node.name());
        }
        let node = node.clone();
        let input = if is_final {
            replication::Input::GenerationEnded { node: node.clone() }
        } else {
            replication::Input::Dead { node: node.clone() }
        };
        self.replication.handle(input, now);
        self.registry.handle(registry::Input::Gone { node: node.clone(), is_final }, now);
        if is_final {
            self.outbound_only.remove(&node);
            self.fallback_arbiters.values_mut().for_each(|fallback| _ = fallback.nodes.remove(&node));
        }
        self.update_fallback_arbiters(now);
        self.bootstrap.handle(bootstrap::Input::Gone { node }, now);
        self.settle(now);
        self.check_replication_waits();
    }

    fn join(&mut self, scope: &Text, group: Text, serial: u64, tag: Text, count: u32) {
        if !self.scopes.contains(scope) || self.withdrawal.is_some_and(|withdrawal| withdrawal.covers(&group)) {
            return;
        }
        let key = EntryKey::Member { group, serial };
        let state = if count > 0 {
            EntryState::Joined(GroupMembership { count, tag })
        } else {
            EntryState::Gone(EndReason::Unregistered)
        };
        self.replication.write(scope, key, state);
    }

    fn is_withdrawn(&self) -> bool {
        self.withdrawal.is_some()
    }

    /// Releases the names and memberships of this node, which leaves and decides on no more claims.
    fn withdraw(&mut self, withdrawal: Withdrawal, now: Instant) {
        let is_first = self.withdrawal.is_none();
        self.withdrawal = self.withdrawal.max(Some(withdrawal));
        if is_first {
            self.registry.handle(registry::Input::Withdraw, now);
            self.settle(now);
        }
        for scope in self.scopes.clone() {
            for member in self.replication.own_members(&scope) {
                if matches!(&member, EntryKey::Member { group, .. } if withdrawal.covers(group)) {
                    self.replication.write(&scope, member, EntryState::Gone(EndReason::Left));
                }
            }
        }
        if is_first {
            self.resign_as_arbiter();
        }
    }

    /// Revokes the declaration that the `Ready` frames of this node imply. A withdrawn node still sends these frames,
    /// so that its successor can join through it.
    fn resign_as_arbiter(&mut self) {
        if self.bootstrap.is_ready() && !self.is_client {
            for scope in self.scopes.clone() {
                self.replication.write("", EntryKey::Arbiter { scope }, EntryState::Gone(EndReason::Unregistered));
            }
        }
    }

    /// Completes the requests whose entries every live member has. A member that lacks a version also lacks all later ones.
    fn check_replication_waits(&mut self) {
        for scope in Vec::from_iter(self.replication_order.keys().cloned()) {
            while let Some(&(_, id)) = self.replication_order.get(&scope).and_then(BTreeSet::first)
                && self.check_replication_wait(id)
            {}
        }
    }

    /// Completes a request and returns true, or else dials members that lack its entry.
    fn check_replication_wait(&mut self, id: RequestId) -> bool {
        let ReplicationWait { scope, version, lagging, .. } = self.replication_waits.get_mut(&id).expect("it waits");
        let is_lagging = |node: &NodeId| {
            let is_in_scope = self.replication.shares_scope(node, scope) != Some(false);
            *node != self.id && is_in_scope && self.replication.acknowledged(node, scope) < *version
        };
        // This runs for every acknowledgement. One lagging member shows that the wait continues.
        while lagging.pop_if(|node| !self.live.contains(node) || !is_lagging(node)).is_some() {}
        let checked_from = lagging.len().saturating_sub(1);
        if lagging.is_empty() {
            lagging.extend(self.live.iter().filter(|node| is_lagging(node)).cloned());
        }
        let unconnected = lagging[checked_from..].iter().filter(|node| !self.replication.is_connected(node));
        self.outputs.extend(unconnected.map(|node| Output::Dial { peer: node.name().clone() }));
        let is_replicated = lagging.is_empty();
        if is_replicated {
            self.take_replication_wait(id);
            self.complete(id, Ok(ClaimResult::Replicated));
        }
        is_replicated
    }

    fn take_replication_wait(&mut self, id: RequestId) -> Option<ReplicationWait> {
        let wait = self.replication_waits.remove(&id)?;
        self.replication_deadlines.set(&id, None);
        let order = self.replication_order.get_mut(&wait.scope).expect("each wait has a place");
        order.remove(&(wait.version, id));
        if order.is_empty() {
            self.replication_order.remove(&wait.scope);
        }
        Some(wait)
    }

    /// Forwards the outputs of each state machine to the others until none is left. Visible changes of names and groups
    /// come before their consequences.
    fn settle(&mut self, now: Instant) {
        loop {
            if let Some(output) = self.replication.poll_output() {
                self.on_replication_output(output, now);
            } else if let Some(output) = self.registry.poll_output() {
                self.on_registry_output(output, now);
            } else if let Some(output) = self.bootstrap.poll_output() {
                self.on_bootstrap_output(output, now);
            } else if let Some(output) = self.monitors.poll_output() {
                self.on_monitor_output(output);
            } else if !self.update_roles(now) {
                return;
            }
        }
    }

    fn on_replication_output(&mut self, output: replication::Output, now: Instant) {
        match output {
            replication::Output::Send { to, frame } => self.send(to, DirectoryFrame::Replication(frame)),
            replication::Output::Dial { peer } => self.outputs.push_back(Output::Dial { peer }),
            replication::Output::Changed(change) => self.on_change(change, now),
            replication::Output::Synced { peer } => self.bootstrap.handle(bootstrap::Input::Synced { peer }, now),
            replication::Output::Acknowledged { .. } => self.check_replication_waits(),
            replication::Output::Violation { peer, violation } => {
                tracing::debug!(target: "distribute::protocol", %peer, violation = violation.to_string(), "replication violation");
                self.outputs.push_back(Output::Violation { peer });
            }
        }
    }

    fn on_change(&mut self, change: Change, now: Instant) {
        let Change { scope, owner, key, version, state, cause } = change;
        match key {
            EntryKey::Arbiter { scope } => self.on_role_entry(scope, owner, state, cause, now),
            EntryKey::Name(name) => {
                if owner == self.id && self.written.get(&scope).is_some_and(|written| version <= *written) {
                    return;
                }
                let cause = match cause {
                    ChangeCause::Written => registry::ChangeCause::Written,
                    ChangeCause::Synced => registry::ChangeCause::Synced,
                    ChangeCause::Left => registry::ChangeCause::Left,
                    ChangeCause::Died => registry::ChangeCause::Died,
                };
                self.registry.handle(registry::Input::Changed { scope, name, owner, version, state, cause }, now);
            }
            EntryKey::Member { group, serial } => {
                let cause = if state == Some(EntryState::Gone(EndReason::Left)) { ChangeCause::Left } else { cause };
                let (count, tag) = match state {
                    Some(EntryState::Joined(GroupMembership { count, tag })) => (count, tag),
                    _ => (0, "".into()),
                };
                let mailbox_id = MailboxId::new(owner, serial);
                self.outputs.push_back(Output::Member { scope, group, mailbox_id, tag, count, cause });
            }
        }
    }

    fn on_registry_output(&mut self, output: registry::Output, now: Instant) {
        let output = match output {
            registry::Output::Send { to, frame } => return self.send(to, DirectoryFrame::Registry(frame)),
            registry::Output::SendRole { scope, peer } => return self.send_role(&peer, &scope),
            registry::Output::Write { scope, name, state } => {
                let version = self.replication.write(&scope, EntryKey::Name(name.clone()), state.clone());
                self.written.insert(scope.clone(), version);
                return self.registry.handle(registry::Input::Written { scope, name, version, state }, now);
            }
            registry::Output::Dial { peer } => Output::Dial { peer },
            registry::Output::Track { serial } => Output::Track { serial },
            registry::Output::Event(event) => Output::Registry(event),
            registry::Output::Violation { peer } => Output::Violation { peer },
        };
        self.outputs.push_back(output);
    }

    fn on_bootstrap_output(&mut self, output: bootstrap::Output, now: Instant) {
        match output {
            bootstrap::Output::SyncWith { peer } => {
                self.replication.handle(replication::Input::SyncWith { peer }, now);
            }
            bootstrap::Output::Ready { is_founder } => {
                tracing::debug!(target: "distribute::registry", is_founder, "node ready");
                self.registry.handle(registry::Input::Ready { is_founder }, now);
                if self.is_withdrawn() {
                    // Send the `Ready` frames first.
                    self.settle(now);
                    self.resign_as_arbiter();
                } else if !self.is_client {
                    self.take_roles();
                }
                self.outputs.push_back(Output::Ready);
            }
            bootstrap::Output::SendReady { peer } => self.send_ready(peer),
            bootstrap::Output::Dial { peer } => self.outputs.push_back(Output::Dial { peer }),
        }
    }

    fn on_monitor_output(&mut self, output: monitor::Output) {
        let output = match output {
            monitor::Output::Send { to, frame } => return self.send(to, DirectoryFrame::Monitor(frame)),
            monitor::Output::Dial { peer } => Output::Dial { peer },
            monitor::Output::Track { serial } => Output::Track { serial },
            monitor::Output::Event(event) => Output::Monitor(event),
            monitor::Output::Violation { peer } => Output::Violation { peer },
        };
        self.outputs.push_back(output);
    }

    pub(crate) fn status(&self) -> RegistryStatus {
        let too_small = self.replication.is_cluster_too_large().then_some(Obstacle::ListTooSmall);
        let obstacle = self.bootstrap.obstacle().map(|obstacle| too_small.unwrap_or(obstacle));
        RegistryStatus { obstacle, lacks_entries: self.replication.has_omitted_entries() }
    }

    /// Returns the counters of the protocols. The view of names adds the counters of visible changes.
    pub(crate) fn stats(&self) -> RegistryStats {
        let registry::Counters { claims, granted, challenges, malformed, .. } = *self.registry.counters();
        let replication::Counters {
            entries_sent,
            entries_received,
            entries_contradicted,
            entries_dropped,
            snapshots_sent,
            repairs,
            syncs,
        } = self.replication.counters();
        RegistryStats {
            claims,
            granted,
            challenges,
            malformed,
            entries_sent,
            entries_received,
            entries_contradicted,
            entries_dropped,
            snapshots_sent,
            repairs,
            syncs,
            ..RegistryStats::default()
        }
    }

    fn complete(&mut self, id: RequestId, result: Result<ClaimResult, RegistryError>) {
        self.outputs.push_back(Output::Registry(registry::Event::Done { id, result }));
    }

    fn send(&mut self, to: NodeId, frame: DirectoryFrame) {
        self.outputs.push_back(Output::Send { to, frame });
    }

    /// Asserts that no operation is running and that no state is left over.
    #[cfg(test)]
    fn assert_idle(&self, seed: u64) {
        assert_eq!(self.registry.pending(), 0, "seed {seed}: {}: {:?}", self.id, self.registry);
        assert!(self.replication_waits.is_empty() && self.replication_order.is_empty(), "seed {seed}: {}", self.id);
    }
}

#[cfg(test)]
mod tests;
