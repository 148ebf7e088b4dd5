//! State shared by the node task, its connections and all handles.

pub(crate) mod addresses;
pub(crate) mod backoff;
pub(crate) mod commands;
pub(crate) mod current;
mod decoding;
pub(crate) mod dials;
pub(crate) mod elections;
#[cfg(feature = "guests")]
pub(crate) mod guests;
pub(crate) mod latencies;
pub(crate) mod lifecycle;
pub(crate) mod losses;
pub(crate) mod mailboxes;
pub(crate) mod method_stats;
pub(crate) mod methods;
pub(crate) mod monitors;
pub(crate) mod node_queue;
pub(crate) mod path_faults;
pub(crate) mod pauses;
pub(crate) mod pending_replies;
pub(crate) mod resolvers;
pub(crate) mod sessions;
mod standing;
pub(crate) mod supervisors;
#[cfg(feature = "tunnel")]
pub(crate) mod tunnels;
pub(crate) mod type_faults;

use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, PoisonError, RwLock, Weak};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::Instant;

pub(crate) use self::decoding::{decoding_node, raise_decoded, sending_node, with_decoding_node};
use crate::config::{Config, Limits};
use crate::error::SendError;
use crate::event_log::{EventLog, PacketCounters};
use crate::id::{ClusterName, MailboxId, NodeId};
use crate::proto::balance::Balancer;
use crate::proto::balance::budget::RetryBudget;
use crate::proto::hello::LocalHello;
use crate::proto::node;
use crate::proto::punch::PunchStats;
use crate::proto::relay::Relay;
use crate::session::traffic::{CallCounters, ProtocolStats};
use crate::shared::addresses::KnownAddresses;
use crate::shared::commands::{Command, DirectoryCommand};
use crate::shared::dials::DialQueues;
use crate::shared::lifecycle::Lifecycle;
use crate::shared::mailboxes::{CloseCause, Mailboxes, UndecodableHook};
use crate::shared::methods::Methods;
use crate::shared::monitors::PendingMonitors;
use crate::shared::node_queue::NodeQueue;
use crate::shared::pending_replies::PendingReplies;
use crate::shared::resolvers::Resolvers;
use crate::shared::sessions::SessionTable;
use crate::shared::supervisors::Supervisors;
use crate::transport::Endpoint;
use crate::transport::tls::Tls;
use crate::util::random::Choices;
use crate::util::sync::lock;
use crate::views::elections::ElectionView;
use crate::views::groups::{GroupSnapshot, GroupView};
use crate::views::members::MemberView;
use crate::views::names::NameView;
use crate::views::publications::PublicationView;
use crate::views::sessions::SessionView;
use crate::wire::directory::monitor::MailboxEnd;
use crate::wire::{NodeFlags, Purpose};

/// Shared state of a node.
#[derive(Debug)]
#[repr(align(64))] // Each call changes the reference count, which must not share a cache line with fields.
pub(crate) struct Shared {
    // The node itself.
    pub(crate) config: Config,
    pub(crate) limits: Limits,
    pub(crate) cluster: ClusterName,
    pub(crate) id: RwLock<NodeId>,
    pub(crate) flags: NodeFlags,
    /// Whether relays replace failed paths.
    pub(crate) has_fallback: bool,
    /// Purpose of the connections that this node dials.
    pub(crate) purpose: Purpose,
    /// Addresses that this node advertises in addition to its name.
    pub(crate) addresses: Vec<SocketAddr>,
    pub(crate) started: Instant,
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) supervisors: Supervisors,
    pub(crate) choices: Choices,
    /// The runtime of the node.
    pub(crate) runtime: Handle,

    // The way to the node task.
    pub(crate) commands: mpsc::UnboundedSender<Command>,
    /// Number of the last request to the node task.
    pub(crate) last_request: AtomicU64,
    /// Queue for membership packets and directory frames from connections.
    pub(crate) arrivals: NodeQueue,

    // Peers.
    /// `None` once the node has stopped, so that its socket is free even while handles exist.
    pub(crate) endpoint: Mutex<Option<Endpoint>>,
    pub(crate) tls: Tls,
    pub(crate) sessions: SessionTable,
    pub(crate) dials: DialQueues,
    pub(crate) addresses_of_peers: KnownAddresses,
    /// Members for which this node forwards packets. The handles notify the tasks that write to their connections.
    pub(crate) relay: Mutex<Relay<Arc<Notify>>>,
    #[cfg(feature = "tunnel")]
    pub(crate) tunnels: tunnels::Tunnels,
    #[cfg(feature = "guests")]
    pub(crate) guests: guests::RoleState,

    // Messages and calls.
    pub(crate) mailboxes: Mailboxes,
    pub(crate) losses: losses::Losses,
    /// Each broadcast that waits for space has a clone.
    pub(crate) waiting_broadcasts: Arc<()>,
    pub(crate) on_undecodable: Mutex<Option<UndecodableHook>>,
    pub(crate) monitors: PendingMonitors,
    pub(crate) methods: Methods,
    pub(crate) pending_replies: PendingReplies,
    /// Load of the nodes to which this node makes calls through groups.
    pub(crate) node_balancer: Mutex<Balancer<NodeId>>,
    /// Load of the mailboxes to which this node makes calls through groups.
    pub(crate) mailbox_balancer: Mutex<Balancer<MailboxId>>,
    pub(crate) retry_budget: Mutex<RetryBudget>,
    pub(crate) resolvers: Mutex<Resolvers>,

    // Views of the cluster, which the node task updates and handles read.
    pub(crate) events: SessionView,
    pub(crate) members: MemberView,
    pub(crate) publications: PublicationView,
    pub(crate) names: NameView,
    pub(crate) groups: GroupView,
    pub(crate) leaders: ElectionView,

    // Logs and statistics.
    pub(crate) event_log: EventLog,
    pub(crate) type_faults: Arc<type_faults::TypeFaults>,
    pub(crate) stalls: Mutex<Vec<Weak<StallReport>>>,
    /// Has a further reference for each part of another crate that keeps the node from serving.
    pub(crate) impediments: Arc<()>,
    /// Whether the program has begun to wait for the end of the node.
    pub(crate) has_program_started: std::sync::atomic::AtomicBool,
    pub(crate) wakefulness: pauses::Wakefulness,
    /// Members that an operation could not dial, and that have had no connection since.
    pub(crate) unreached: Mutex<Vec<path_faults::FailedDial>>,
    /// Peer and time of the last handshake that has failed for the release of a node.
    pub(crate) unsupported: Mutex<Option<(SocketAddr, std::time::Instant)>>,
    pub(crate) counters: CallCounters,
    pub(crate) packets: PacketCounters,
    /// Statistics of the node task, updated after each of its steps.
    pub(crate) protocol_stats: Mutex<ProtocolStats>,
    pub(crate) punch_stats: Mutex<PunchStats>,
    #[cfg(test)]
    pub(crate) resources: Mutex<ResourceCount>,
    /// Inputs that the directory received from connections and handles.
    #[cfg(test)]
    pub(crate) directory_inputs: tokio::sync::watch::Sender<Vec<node::directory::Input>>,
}

/// Resources of the node task, for tests that look for leaks.
#[cfg(test)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ResourceCount {
    pub(crate) entries: usize,
    pub(crate) handshakes: usize,
    pub(crate) handshakes_most: usize,
    pub(crate) sessions: usize,
    pub(crate) waiting: usize,
}

/// A health issue that another crate reports.
#[derive(Clone, Debug)]
pub(crate) struct StallReport {
    pub(crate) subject: String,
    pub(crate) reason: String,
    pub(crate) is_outage: bool,
}

impl Shared {
    pub(crate) fn endpoint(&self) -> Option<Endpoint> {
        lock(&self.endpoint).clone()
    }

    /// Returns the current id of this node.
    pub(crate) fn id(&self) -> NodeId {
        self.id.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns whether this node is a client.
    pub(crate) fn is_client(&self) -> bool {
        self.flags.client
    }

    pub(crate) fn is_own(&self, node: &NodeId) -> bool {
        self.with_id(|id| id == node)
    }

    /// Calls `look` with the current id of this node.
    pub(crate) fn with_id<T>(&self, look: impl FnOnce(&NodeId) -> T) -> T {
        look(&self.id.read().unwrap_or_else(PoisonError::into_inner))
    }

    pub(crate) fn local(&self) -> LocalHello {
        LocalHello {
            id: self.id(),
            cluster: self.cluster.clone(),
            max_message: self.config.max_message_size as u32,
            addresses: self.addresses.clone(),
            flags: self.flags,
            initial_window: self.config.flow_control.initial_window as u32,
            mailbox_limits: (&self.limits).into(),
            frame_budget: self.config.flow_control.large_message_budget_per_peer,
            purpose: self.purpose,
            #[cfg(feature = "guests")]
            gate_impairment: self.uplink().map_or(0, guests::Uplink::impairment),
            #[cfg(not(feature = "guests"))]
            gate_impairment: 0,
        }
    }

    pub(crate) fn command(&self, command: impl Into<Command>) {
        // Fails only after the node task has ended.
        let _ = self.commands.send(command.into());
    }

    /// Closes a mailbox on this node and for all peers that send to it, and notifies its monitors.
    pub(crate) fn close_mailbox(&self, serial: u64, ending: CloseCause) {
        let (is_tracked, senders) = self.mailboxes.remove(serial);
        self.groups.leave_all(serial, |change| self.command(DirectoryCommand::Input(change)));
        self.names.mailbox_closed(serial);
        for session in &senders {
            session.messages().close_mailbox(serial);
        }
        if is_tracked {
            let (gone, reason) = match ending {
                CloseCause::Closed if std::thread::panicking() => (MailboxEnd::Panicked, None),
                CloseCause::Closed => (MailboxEnd::Closed, None),
                CloseCause::Panicked => (MailboxEnd::Panicked, None),
                CloseCause::Failed(reason) => (MailboxEnd::Closed, Some(reason)),
            };
            self.command(DirectoryCommand::Input(node::directory::Input::Closed { serial, gone, reason }));
        }
    }

    /// Returns whether this mailbox cannot own a name: it belongs to this node and is closed, or to an earlier
    /// generation.
    pub(crate) fn is_known_closed(&self, mailbox_id: &MailboxId) -> bool {
        self.with_id(|id| {
            id.name() == mailbox_id.node().name()
                && (id != mailbox_id.node() || self.mailboxes.inbox(mailbox_id.serial()).is_none())
        })
    }

    /// Returns the owner of a name, as far as this node knows.
    pub(crate) fn owner_of(&self, scope: &str, name: &str) -> Option<MailboxId> {
        let owner = self.names.table(scope)?.with_owner(name, |named| named.mailbox_id.clone())?;
        (!self.is_known_closed(&owner)).then_some(owner)
    }

    /// Returns whether this node may not know all members of a group yet. The groups of a gate or guest are local.
    #[inline]
    pub(crate) fn lacks_groups(&self) -> bool {
        !self.names.has_synced() && !self.config.role.is_restricted()
    }

    /// Waits while this node [lacks groups](Self::lacks_groups). The future is boxed, because few operations need it.
    pub(crate) fn groups_known(&self, limit: Duration) -> Pin<Box<impl Future<Output = Result<(), SendError>>>> {
        Box::pin(async move {
            tokio::select! {
                biased;
                () = self.closing() => Err(SendError::Shutdown),
                ready = self.names.wait_ready() => ready.map_err(|_| SendError::Shutdown),
                () = std::future::ready(()), if limit.is_zero() => Err(SendError::NotReady),
                () = self.in_runtime(|| tokio::time::sleep(limit)) => Err(SendError::NotReady),
            }
        })
    }

    /// Returns the members of a group among which a call selects. See [`is_finishing_work`](Self::is_finishing_work).
    pub(crate) fn callees_in(&self, scope: &str, group: &str) -> Option<Arc<GroupSnapshot>> {
        match self.groups.view(scope, group) {
            None if self.is_finishing_work() => self.groups.withdrawn(scope, group),
            view => view,
        }
    }

    /// Drops the functions of the application when the node has stopped. They may own handles of this node.
    pub(crate) fn release_callbacks(&self) {
        let handlers = self.methods.take_handlers();
        let on_undecodable = lock(&self.on_undecodable).take();
        let resolvers = std::mem::take(&mut *lock(&self.resolvers));
        // The node must reach its last phase even if a destructor panics.
        let _ = catch_unwind(AssertUnwindSafe(|| drop((handlers, on_undecodable, resolvers))));
    }

    /// Closes a mailbox that its user still holds. The user can still read the messages that have arrived.
    pub(crate) fn shut_mailbox(&self, serial: u64) {
        if let Some(inbox) = self.mailboxes.inbox(serial) {
            inbox.close();
        }
        self.close_mailbox(serial, CloseCause::Closed);
    }

    /// Lets sends to a mailbox fail. Unlike a closed one, it keeps its names, and its monitors wait.
    pub(crate) fn refuse_messages(&self, serial: u64) {
        let senders = self.mailboxes.refuse(serial);
        self.groups.leave_all(serial, |change| self.command(DirectoryCommand::Input(change)));
        for session in &senders {
            session.messages().close_mailbox(serial);
        }
    }

    /// Sends a command to the node task and waits for the response. Returns `None` if the node stops first.
    pub(crate) async fn query<T, C: Into<Command>>(&self, command: impl FnOnce(oneshot::Sender<T>) -> C) -> Option<T> {
        let (done, response) = oneshot::channel();
        self.command(command(done));
        tokio::select! {
            biased;
            response = response => response.ok(),
            () = self.stopped() => None,
        }
    }

    /// Creates a timer or a task in the runtime of the caller, or in the node's runtime if the caller has none.
    pub(crate) fn in_runtime<T>(&self, create: impl FnOnce() -> T) -> T {
        let _runtime = Handle::try_current().is_err().then(|| self.runtime.enter());
        create()
    }
}
