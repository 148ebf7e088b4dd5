//! Start of a node: creates the shared state and the node task.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, RwLock};

use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::NodeTask;
use super::admission::AdmissionControl;
use super::directory::RegistryOptions;
use super::elections::Elections;
use super::leave::LeaveProgress;
use super::ports::PortChecks;
use super::reachability::Reachability;
use super::relay::RelayConnections;
use super::sessions::PendingConnects;
use super::trust::TrustState;
use crate::config::{Config, Limits};
use crate::control::directory;
use crate::event_log::{EventLog, PacketCounters, RECENT_EVENTS, target};
use crate::id::{ClusterName, NodeId, RAISE_DECODED};
use crate::proto::balance::Balancer;
use crate::proto::membership::{Member, MemberState, Profile};
use crate::proto::node::{self, Setup};
use crate::proto::relay::Relay;
use crate::proto::sessions;
use crate::session::traffic::CallCounters;
use crate::shared::addresses::KnownAddresses;
use crate::shared::dials::DialQueues;
use crate::shared::losses::Losses;
use crate::shared::mailboxes::{Mailboxes, UndecodableHook};
use crate::shared::methods::Methods;
use crate::shared::monitors::PendingMonitors;
use crate::shared::node_queue::arrivals;
use crate::shared::pauses::Wakefulness;
use crate::shared::pending_replies::PendingReplies;
use crate::shared::sessions::SessionTable;
use crate::shared::supervisors::Supervisors;
use crate::shared::{Shared, raise_decoded};
use crate::transport::Endpoint;
use crate::transport::tls::Tls;
use crate::util::clock::{Clock, now};
use crate::util::random::Choices;
use crate::util::tasks::spawn_boxed;
use crate::views::elections::ElectionView;
use crate::views::groups::GroupView;
use crate::views::members::MemberView;
use crate::views::names::NameView;
use crate::views::publications::PublicationView;
use crate::views::sessions::SessionView;
use crate::vote_store::VoteDir;
use crate::wire::{NodeFlags, Purpose};

/// Validated parts from which a node is started.
pub(crate) struct NodeParts {
    pub(crate) config: Config,
    pub(crate) cluster: ClusterName,
    pub(crate) id: NodeId,
    pub(crate) endpoint: Endpoint,
    pub(crate) tls: Tls,
    pub(crate) on_undecodable: Option<UndecodableHook>,
    pub(crate) addresses: Vec<SocketAddr>,
    pub(crate) flags: NodeFlags,
    pub(crate) purpose: Purpose,
    pub(crate) choices: Choices,
    pub(crate) directory: RegistryOptions,
    pub(crate) clock: Clock,
    pub(crate) votes: Option<VoteDir>,
    #[cfg(feature = "guests")]
    pub(crate) guests: crate::shared::guests::RoleState,
    #[cfg(feature = "tunnel")]
    pub(crate) tunnel_role: crate::connection::tunnel::TunnelRole,
}

/// Starts the node task.
pub(crate) fn start(start: NodeParts) -> Arc<Shared> {
    let NodeParts {
        config,
        cluster,
        id,
        endpoint,
        tls,
        on_undecodable,
        addresses,
        flags,
        purpose,
        choices,
        directory,
        clock,
        votes,
        #[cfg(feature = "guests")]
        guests,
        #[cfg(feature = "tunnel")]
        tunnel_role,
    } = start;
    RAISE_DECODED.get_or_init(|| raise_decoded);
    let (commands, inbox) = mpsc::unbounded_channel();
    let limits = Limits::resolve(&config);
    let session_limits = sessions::Limits {
        min_backoff: config.connection.min_backoff,
        max_backoff: config.connection.max_backoff,
        max_peers: config.max_sessions,
        max_remembered: limits.known_peers,
    };
    let has_fallback = purpose == Purpose::Session && !config.role.is_restricted() && endpoint.has_fallback();
    let setup = Setup {
        id: id.clone(),
        fingerprint: tls.generation_key(),
        limits: session_limits,
        profile: Profile { addresses: addresses.clone(), flags, metadata: Bytes::new() },
        params: (&config).into(),
        directory: directory::setup(&config, &directory, flags),
        connect_timeout: config.connect_timeout,
        hole_punching: config.relay.hole_punching && !(config.has_tunnel && config.relay.tunnel_only),
        has_fallback,
        seed: choices.seed(),
    };
    #[cfg(feature = "internals")]
    let setup = with_threshold_of_tests(setup);
    let (arrivals, packets) = arrivals();
    let ports = PortChecks::new(endpoint.port_checker(), config.membership.probe_interval);
    let own = Member {
        id: id.clone(),
        state: MemberState::Alive,
        incarnation: 0,
        metadata: Bytes::new(),
        addresses: addresses.clone(),
        outbound_only: flags.not_dialable,
        client: flags.client,
    };
    #[cfg(feature = "tunnel")]
    let (tunnels, tunnel_commands) = tunnel_role.new_state(&endpoint);
    let shared = Arc::new(Shared {
        sessions: SessionTable::new(&config, &limits),
        dials: DialQueues::default(),
        mailboxes: Mailboxes::default(),
        waiting_broadcasts: Arc::default(),
        methods: Methods::new(limits.calls),
        pending_replies: PendingReplies::new(config.rpc.max_pending_calls),
        counters: CallCounters::default(),
        protocol_stats: Mutex::default(),
        started: tokio::time::Instant::now(),
        packets: PacketCounters::default(),
        type_faults: Arc::default(),
        event_log: EventLog::new(if config.inspection { RECENT_EVENTS } else { 0 }),
        arrivals,
        events: SessionView::new(config.event_capacity),
        members: MemberView::new(config.event_capacity, own),
        publications: PublicationView::new(config.event_capacity),
        resolvers: Mutex::new(directory.resolvers),
        names: NameView::new(config.event_capacity, directory.scopes),
        groups: GroupView::new(id.clone(), config.event_capacity, config.registry.max_group_memberships),
        monitors: PendingMonitors::default(),
        leaders: ElectionView::new(clock, votes),
        last_request: AtomicU64::default(),
        node_balancer: Mutex::new(Balancer::with_lead()),
        mailbox_balancer: Mutex::default(),
        retry_budget: Mutex::default(),
        punch_stats: Mutex::default(),
        relay: Mutex::new(Relay::new((&config.relay).into(), now())),
        #[cfg(feature = "tunnel")]
        tunnels,
        #[cfg(feature = "guests")]
        guests,
        config,
        limits,
        cluster,
        endpoint: Mutex::new(Some(endpoint)),
        tls,
        on_undecodable: Mutex::new(on_undecodable),
        addresses,
        flags,
        purpose,
        has_fallback,
        id: RwLock::new(id),
        addresses_of_peers: KnownAddresses::default(),
        commands,
        lifecycle: Arc::default(),
        stalls: Mutex::default(),
        impediments: Arc::default(),
        has_program_started: false.into(),
        wakefulness: Wakefulness::new(clock),
        losses: Losses::default(),
        unreached: Mutex::default(),
        unsupported: Mutex::default(),
        supervisors: Supervisors::default(),
        choices,
        runtime: Handle::current(),
        #[cfg(test)]
        resources: Mutex::default(),
        #[cfg(test)]
        directory_inputs: tokio::sync::watch::Sender::default(),
    });
    let span = tracing::info_span!(target: target::NODE, parent: None, "node", node = %shared.id().name());
    #[cfg(feature = "opentelemetry")]
    crate::trace::otel::hide(&span);
    #[cfg(feature = "tunnel")]
    let tunnels = crate::connection::tunnel::run(shared.clone(), tunnel_role, tunnel_commands);
    let node = NodeTask {
        shared: shared.clone(),
        node: node::Node::new(setup, now()),
        elections: Elections::default(),
        leaving: LeaveProgress::default(),
        is_checking_superseded: false,
        entries: BTreeMap::new(),
        entries_by_session: BTreeSet::new(),
        sessions: BTreeMap::new(),
        connecting: PendingConnects::default(),
        requests: BTreeMap::new(),
        trust: TrustState::new(&shared.tls),
        relays: RelayConnections::default(),
        ports,
        reachability: Reachability::default(),
        admission: AdmissionControl::new(&shared.config),
        tasks: JoinSet::new(),
        #[cfg(feature = "tunnel")]
        tunnel_task: JoinSet::from_iter([tracing::Instrument::instrument(tunnels, span.clone())]),
        #[cfg(not(feature = "tunnel"))]
        tunnel_task: JoinSet::new(),
    };
    spawn_boxed(tracing::Instrument::instrument(node.run(inbox, packets), span));
    shared
}

/// Lets the tests of this project run a few nodes as a large cluster.
#[cfg(feature = "internals")]
fn with_threshold_of_tests(mut setup: Setup) -> Setup {
    if let Ok(size) = std::env::var("DISTRIBUTE_TEST_MAX_SMALL_CLUSTER") {
        let size = size.parse().expect("DISTRIBUTE_TEST_MAX_SMALL_CLUSTER is a number");
        setup.params.max_small_cluster = size;
        setup.directory.registry.counts.small_cluster = size;
    }
    setup
}
