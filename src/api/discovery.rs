//! Discovery of cluster members.

#[cfg(feature = "guests")]
mod gates;
mod identify;
pub(crate) mod naming;
mod report;
#[cfg(feature = "srv")]
pub(crate) mod srv;

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::pin::Pin;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use tokio::task::JoinSet;

pub(crate) use self::report::Joins;
pub use self::report::{JoinReport, JoinResult};
use crate::connection::establish::{Accepted, identify_address};
use crate::error::{AuthError, ConnectError, ParseError};
use crate::event_log::target;
use crate::id::{HostName, NO_PORT, NodeName};
use crate::proto::membership::Member;
use crate::shared::Shared;
use crate::shared::backoff::{Backoff, BackoffPolicy};
use crate::util::tasks::spawn_boxed;

/// A source of seeds, such as a file, a cloud API or a service registry.
///
/// Pass it to [`NodeBuilder::discover`](crate::node::NodeBuilder::discover). For DNS names, use [`Dns`].
///
/// ```
/// use std::io;
/// use distribute::discovery::{Discovery, Seed};
///
/// /// A seed in each line of a file, which may change while the node runs.
/// struct Lines(std::path::PathBuf);
///
/// impl Discovery for Lines {
///     async fn seeds(&self) -> io::Result<Vec<Seed>> {
///         let text = std::fs::read_to_string(&self.0)?;
///         // Editors on Windows may start a file with a byte order mark.
///         let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim).filter(|line| !line.is_empty());
///         lines.map(|line| line.parse().map_err(io::Error::other)).collect()
///     }
/// }
/// ```
pub trait Discovery: Send + Sync + 'static {
    /// Returns the current seeds, in any order. The list may include this node.
    ///
    /// The node calls this method whenever it looks for other members. The future is dropped after
    /// [`Config::connect_timeout`](crate::Config::connect_timeout). Errors and panics are logged, and the method is
    /// called again in the next round.
    fn seeds(&self) -> impl Future<Output = io::Result<Vec<Seed>>> + Send;
}

/// Object-safe form of [`Discovery`].
pub(crate) trait SeedSource: Send + Sync {
    fn query(&self) -> Pin<Box<dyn Future<Output = io::Result<Vec<Seed>>> + Send + '_>>;
}

impl<D: Discovery> SeedSource for D {
    fn query(&self) -> Pin<Box<dyn Future<Output = io::Result<Vec<Seed>>> + Send + '_>> {
        Box::pin(self.seeds())
    }
}

/// Address or name at which a member may be found.
///
/// Its text is `name@host:port` or `host:port`. The default port is [`DEFAULT_PORT`](crate::node::DEFAULT_PORT), and an
/// IPv6 address needs brackets.
///
/// ```
/// use distribute::discovery::Seed;
///
/// assert_eq!("10.0.0.2".parse(), Ok(Seed::Address(([10, 0, 0, 2], 4370).into())));
/// assert_eq!("db.internal:99".parse(), Ok(Seed::Dns { host: "db.internal".into(), port: 99 }));
/// assert!(matches!("shop@10.0.0.2".parse(), Ok(Seed::Node(_))));
/// ```
///
/// # Load balancers
/// The address of a seed may belong to a load balancer. A load balancer can hide a running cluster, if it happens to
/// lead only to nodes that are starting too. If an address has led only to such nodes, and is not the address in one of
/// their names, the node therefore keeps dialling it for 10 s before it bootstraps a cluster. Each of these dials comes
/// from a new port. Similarly, a DNS name that lists only starting nodes is looked up for 2.5 s, because its responses
/// may rotate.
///
/// This does not help if the load balancer selects a node by the IP address of the sender alone, or if a cache keeps a
/// partial DNS response for longer. In these cases, add further seeds, and pass a majority of the nodes to
/// [`bootstrap_expect`](crate::node::NodeBuilder::bootstrap_expect).
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Seed {
    /// Name of a node.
    Node(NodeName),
    /// Socket address of a node or of a load balancer. Any node there that holds the cookie is accepted.
    Address(SocketAddr),
    /// All addresses to which a host name resolves.
    Dns {
        /// The host name. With a dot at the end, the resolver does not try its search list.
        host: String,
        /// Port of the nodes.
        port: u16,
    },
    /// The server of the tunnel of this node. `NodeBuilder::tunnel` adds this seed.
    Tunnel,
}

const HOST_AND_PORT: ParseError = ParseError::expected("`host` or `host:port`, with an IPv6 address in brackets");

impl Seed {
    fn parse_address(text: &str) -> Result<Self, ParseError> {
        match NodeName::parse(&format!("any@{text}")) {
            Ok(name) if name.port() == 0 => Err(NO_PORT),
            Ok(name) => Ok(Self::address_of(&name)),
            // These errors describe a name with an `@`.
            Err(ParseError::InvalidFormat { .. }) => Err(HOST_AND_PORT),
            Err(error) => Err(error),
        }
    }

    /// Returns the host and the port of a name.
    fn address_of(name: &NodeName) -> Self {
        let port = name.port();
        match name.host_to_look_up(name) {
            HostName::Ip(ip) => Self::Address((ip, port).into()),
            HostName::Dns(host) => Self::Dns { host, port },
        }
    }

    /// Returns whether this seed is the host and the port of a name.
    pub(crate) fn is_address_of(&self, name: &NodeName) -> bool {
        *self == Self::address_of(name)
    }

    pub(crate) fn without_name(self) -> Self {
        if let Self::Node(name) = &self { Self::address_of(name) } else { self }
    }
}

impl FromStr for Seed {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        if text.is_empty() || text.contains('@') { text.parse().map(Self::Node) } else { Self::parse_address(text) }
    }
}

impl fmt::Display for Seed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(name) => name.fmt(f),
            Self::Address(address) => address.fmt(f),
            Self::Dns { host, port } => write!(f, "{host}:{port}"),
            Self::Tunnel => f.write_str("the tunnel"),
        }
    }
}

/// Discovery through a DNS name with the addresses of members, such as a headless service.
///
/// The name is resolved again in each round, so it works even after the addresses of all members have changed. If
/// the lookup fails, the error is logged, and the name is a failed seed in [`Node::join_report`](crate::Node::join_report).
///
/// # Kubernetes
/// Use the name of a headless service. By default its DNS name lists only pods that are ready. If
/// [`Node::is_serving`](crate::Node::is_serving) is the readiness probe, pods that start together never find each other,
/// and none becomes ready. So the service needs `publishNotReadyAddresses`:
///
/// ```yaml
/// apiVersion: v1
/// kind: Service
/// metadata:
///   name: shop-nodes
/// spec:
///   clusterIP: None
///   publishNotReadyAddresses: true
///   selector:
///     app: shop
/// ```
///
/// Run the nodes as a StatefulSet of this service, and name each node by the DNS name of its pod, such as
/// `shop@shop-0.shop-nodes.prod.svc`. Unlike the IP address of the pod, this name stays the same after an update, which
/// [voters](crate::election::Voters), certificates and allow lists require. Start each node with
/// `.discover(Dns::new("shop-nodes")?)` and [`bootstrap_expect`](crate::node::NodeBuilder::bootstrap_expect). A node
/// that waits for other members for more than a minute logs a warning.
///
/// # Example
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), distribute::Error> {
/// use distribute::discovery::Dns;
/// use distribute::{Cookie, Node};
///
/// let node = Node::member("shop@127.0.0.1:0", Cookie::generate())
///     .discover(Dns::new("localhost:4370")?) // in production: "shop.internal:4370"
///     .start()
///     .await?;
/// # node.shutdown().await;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dns(Seed);

impl Dns {
    /// Creates a discovery from `host` or `host:port`. The default port is [`DEFAULT_PORT`](crate::node::DEFAULT_PORT).
    /// If the host ends with a dot, the resolver does not try its search list.
    ///
    /// # Errors
    /// Returns a [`ParseError`] if the text is invalid.
    pub fn new(seed: &str) -> Result<Self, ParseError> {
        Seed::parse_address(seed).map(Self)
    }
}

impl Discovery for Dns {
    async fn seeds(&self) -> io::Result<Vec<Seed>> {
        Ok(vec![self.0.clone()])
    }
}

/// All configured seeds and discoveries of a node.
#[derive(Clone, Default)]
pub(crate) struct Seeds {
    pub(crate) names: Vec<NodeName>,
    /// Fixed seeds of which only the host and the port are known.
    pub(crate) unnamed: Vec<Seed>,
    pub(crate) sources: Vec<Arc<dyn SeedSource>>,
}

impl Seeds {
    pub(crate) fn new(fixed: Vec<Seed>, sources: Vec<Arc<dyn SeedSource>>) -> Self {
        let mut seeds = Self { sources, ..Self::default() };
        for seed in fixed {
            match seed {
                Seed::Node(name) => seeds.names.push(name),
                unnamed => seeds.unnamed.push(unnamed),
            }
        }
        seeds
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.names.is_empty() && self.unnamed.is_empty() && self.sources.is_empty()
    }
}

impl fmt::Debug for Seeds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Seeds")
            .field("names", &self.names)
            .field("unnamed", &self.unnamed)
            .field("sources", &self.sources.len())
            .finish()
    }
}

/// Maximum number of seeds in one round. If there are more, a random selection is used.
const MAX_SEEDS: usize = 64;

/// Number of dials that start at once.
const CONCURRENT_DIALS: usize = 4;

/// Time without a result after which a further dial starts, so that silent seeds do not delay a live one.
const HEAD_START: Duration = Duration::from_millis(50);

/// First delay between rounds while no member is found. It doubles up to `reconnect_interval`.
const FIRST_DELAY: Duration = Duration::from_secs(1);

fn search_policy(shared: &Shared) -> BackoffPolicy {
    BackoffPolicy {
        operation: "search for members",
        first: FIRST_DELAY,
        longest: shared.config.membership.reconnect_interval,
    }
}

/// Looks for other members until the node stops. While the node is alone, each round tries all seeds. Later rounds try
/// one seed, to merge clusters that formed separately.
pub(crate) async fn search(shared: Arc<Shared>, seeds: Seeds, seed: u64, joins: Arc<Joins>) {
    let rng = fastrand::Rng::with_seed(seed);
    let mut search =
        Search { shared, seeds, rng, known: HashMap::new(), aliases: HashSet::new(), joins, is_first: true };
    let shared = search.shared.clone();
    let joins = search.joins.clone();
    tokio::select! {
        biased;
        () = shared.closing() => joins.stopped(),
        () = search.run() => {}
    }
}

struct Search {
    shared: Arc<Shared>,
    seeds: Seeds,
    rng: fastrand::Rng,
    /// Names of the nodes that responded at plain addresses in the last round.
    known: HashMap<SocketAddr, NodeName>,
    /// Seeds that have led to a node with another address in its name. They may be load balancers.
    aliases: HashSet<Seed>,
    /// Results for the join report.
    joins: Arc<Joins>,
    /// The first round tries all seeds, even after a success, so that the join report is complete.
    is_first: bool,
}

impl Search {
    async fn run(&mut self) {
        #[cfg(feature = "guests")]
        if let Some(uplink) = self.shared.clone().uplink() {
            return Box::pin(self.keep_gate(uplink)).await;
        }
        let mut backoff = Backoff::with_seed(self.rng.get_seed(), search_policy(&self.shared));
        while !self.shared.is_drained() && !self.shared.members.is_closed() {
            let start = tokio::time::Instant::now();
            let seeds = self.unknown_seeds().await;
            self.known.retain(|address, _| seeds.contains(&Seed::Address(*address)));
            if self.is_alone() || self.is_first {
                self.try_all(seeds).await;
            } else {
                self.try_all(seeds.into_iter().take(1).collect()).await;
            }
            if self.is_alone() {
                // A dial that timed out has sent nothing for seconds, so its time counts.
                tokio::time::sleep_until(start + backoff.next_delay()).await;
            } else {
                backoff.reset();
                let next = self.jittered(self.shared.config.membership.sync_interval);
                let alone = self.shared.members.wait_for(|members| members.is_alone().then_some(()));
                let _ = tokio::time::timeout(next, alone).await;
            }
        }
    }

    /// Returns whether no other live member accepts connections.
    fn is_alone(&self) -> bool {
        self.shared.members.is_alone()
    }

    /// Shortens a delay at random by up to half, so that nodes that start together do not search at the same time.
    fn jittered(&mut self, delay: Duration) -> Duration {
        delay.mul_f64(1.0 - self.rng.f64() / 2.0)
    }

    /// Returns the seeds that are not known to be live members, in random order.
    async fn unknown_seeds(&mut self) -> Vec<Seed> {
        let mut found: Vec<_> = self.seeds.names.iter().cloned().map(Seed::Node).collect();
        found.extend(self.seeds.unnamed.iter().cloned());
        let mut queries = JoinSet::new();
        for source in &self.seeds.sources {
            let source = source.clone();
            let limit = self.shared.config.connect_timeout;
            queries.spawn(async move { tokio::time::timeout(limit, source.query()).await });
        }
        while let Some(result) = queries.join_next().await {
            match result {
                Ok(Ok(Ok(seeds))) => found.extend(seeds),
                Ok(Ok(Err(error))) => tracing::warn!(error = error.to_string(), "discovery failed"),
                Ok(Err(_)) => tracing::warn!("discovery timed out"),
                Err(error) => tracing::warn!(error = error.to_string(), "discovery panicked"),
            }
        }
        let (mut seeds, unresolved) = self.resolve(found).await;
        seeds.sort_unstable();
        seeds.dedup();
        self.aliases.retain(|alias| seeds.binary_search(alias).is_ok());
        let live = KnownMembers::new(self.shared.id().name(), &self.shared.members.snapshot());
        let (known, mut unknown): (Vec<_>, Vec<_>) =
            seeds.into_iter().partition(|seed| live.contains(seed, &self.known) || self.has_session(seed));
        self.rng.shuffle(&mut unknown);
        unknown.truncate(MAX_SEEDS);
        let names = self.seeds.names.iter().cloned().map(Seed::Node);
        let hosts = unresolved.iter().map(|(seed, _)| seed);
        self.joins.set_seeds(names.chain(known.iter().chain(&unknown).chain(hosts).cloned()));
        for (seed, error) in unresolved {
            seed_failed(&self.joins, &seed, error);
        }
        for seed in &known {
            self.joins.skipped(seed, self.is_own(seed));
        }
        unknown
    }

    /// Replaces DNS names by their addresses. Also returns the names without addresses, and the reasons.
    async fn resolve(&mut self, found: Vec<Seed>) -> (Vec<Seed>, Vec<(Seed, ConnectError)>) {
        let Some(resolver) = self.shared.endpoint().map(|endpoint| endpoint.resolver().clone()) else {
            return Default::default();
        };
        let (mut hosts, mut seeds): (Vec<_>, _) = found.into_iter().partition(|seed| matches!(seed, Seed::Dns { .. }));
        self.rng.shuffle(&mut hosts);
        let mut lookups = JoinSet::new();
        for seed in hosts.into_iter().take(MAX_SEEDS) {
            let Seed::Dns { host, port } = seed.clone() else { continue };
            let resolver = resolver.clone();
            let limit = self.shared.config.diagnosis_timeout();
            lookups.spawn(async move {
                let result = resolver.resolve(&host, port, limit).await;
                let late = resolver.take_late(&host, port);
                let result = match result {
                    Ok(addresses) if addresses.is_empty() => Err(no_address(&host)),
                    Err(_) if !late.is_empty() => Ok(late),
                    result => result,
                };
                (seed, result)
            });
        }
        let mut unresolved = Vec::new();
        while let Some(Ok((seed, result))) = lookups.join_next().await {
            match result {
                Ok(addresses) => seeds.extend(addresses.into_iter().map(Seed::Address)),
                Err(error) => unresolved.push((seed, error)),
            }
        }
        (seeds, unresolved)
    }

    fn is_own(&self, seed: &Seed) -> bool {
        let own = self.shared.id();
        match seed {
            Seed::Node(name) => name == own.name(),
            Seed::Address(address) => {
                let connected = self.known.get(address).is_some_and(|name| name == own.name());
                connected || own.name().host_name() == HostName::Ip(address.ip()) && own.name().port() == address.port()
            }
            Seed::Dns { .. } | Seed::Tunnel => false,
        }
    }

    /// Returns whether there is a session with the seed. It shares its membership list, so it is not dialled again.
    fn has_session(&self, seed: &Seed) -> bool {
        matches!(seed, Seed::Node(name) if self.shared.session(name).is_some())
    }

    /// Tries the seeds concurrently until one leads to a session. In the first round, the remaining seeds are tried in
    /// the background.
    async fn try_all(&mut self, seeds: Vec<Seed>) {
        let mut round = Round::new(&self.shared, &self.joins, seeds, self.aliases.clone());
        while let Some((seed, name, is_connected)) = round.next().await {
            if name.as_ref().is_some_and(|name| !seed.is_address_of(name)) {
                self.aliases.insert(seed.clone());
            } else {
                self.aliases.remove(&seed);
            }
            if let (Seed::Address(address), Some(name)) = (seed, name) {
                self.known.insert(address, name);
            }
            if is_connected && self.is_first {
                self.is_first = false;
                spawn_boxed(round.finish());
                return;
            }
            if is_connected {
                // Dials that have started continue in the node task.
                return;
            }
        }
        self.is_first = false;
        self.joins.tried();
    }
}

/// A round of concurrent connection attempts.
struct Round {
    shared: Arc<Shared>,
    joins: Arc<Joins>,
    seeds: std::vec::IntoIter<Seed>,
    aliases: HashSet<Seed>,
    dials: JoinSet<(Seed, Option<NodeName>, bool)>,
}

impl Round {
    fn new(shared: &Arc<Shared>, joins: &Arc<Joins>, seeds: Vec<Seed>, aliases: HashSet<Seed>) -> Self {
        let shared = shared.clone();
        let joins = joins.clone();
        Self { shared, joins, seeds: seeds.into_iter(), aliases, dials: JoinSet::new() }
    }

    /// Returns the next result: the seed, the node found there, and whether there is a session with it.
    async fn next(&mut self) -> Option<(Seed, Option<NodeName>, bool)> {
        let mut room = CONCURRENT_DIALS;
        loop {
            while self.dials.len() < room
                && let Some(seed) = self.seeds.next()
            {
                if let Seed::Node(name) = &seed
                    && self.shared.members.member(name).is_some_and(|member| member.state.is_live())
                {
                    self.joins.skipped(&seed, false);
                    continue;
                }
                let is_alias = self.aliases.contains(&seed);
                self.dials.spawn(dial_seed(self.shared.clone(), self.joins.clone(), seed, is_alias));
            }
            tokio::select! {
                biased;
                dialled = self.dials.join_next() => if let Ok(dialled) = dialled? {
                    return Some(dialled);
                },
                () = tokio::time::sleep(HEAD_START), if self.seeds.len() > 0 => room = self.dials.len() + 1,
            }
        }
    }

    /// Tries the remaining seeds.
    async fn finish(mut self) {
        let shared = self.shared.clone();
        let joins = self.joins.clone();
        let trying = async {
            while self.next().await.is_some() {}
            self.joins.tried();
        };
        tokio::select! {
            biased;
            () = shared.closing() => joins.stopped(),
            () = trying => {}
        }
    }
}

async fn dial_seed(
    shared: Arc<Shared>,
    joins: Arc<Joins>,
    seed: Seed,
    is_alias: bool,
) -> (Seed, Option<NodeName>, bool) {
    let identified = match &seed {
        Seed::Node(name) => Ok(name.clone()),
        Seed::Address(address) if is_alias && !shared.config.has_tunnel => {
            naming::identify_again(shared.clone(), *address, Accepted::Allowed).await
        }
        Seed::Address(address) => {
            // A tunnel leads only to names, but its server reports the members.
            let listed = shared
                .members
                .wait_for(|members| members.live().into_iter().find(|member| seed.is_address_of(member.name())));
            tokio::select! {
                biased;
                Some(member) = listed, if shared.config.has_tunnel => Ok(member.name().clone()),
                identified = identify_address(&shared, *address, Accepted::Allowed) => identified,
            }
        }
        Seed::Tunnel => tunnel_server(&shared).await,
        // It was resolved before.
        Seed::Dns { .. } => return (seed, None, false),
    };
    let name = match &identified {
        Ok(name) => Some(name.clone()),
        Err(ConnectError::ToSelf) => Some(shared.id().name().clone()),
        Err(_) => None,
    };
    let dialled = match identified {
        // The search has its own delays, so it skips the backoff.
        Ok(name) => match shared.connect(&name, true).await {
            Err(ConnectError::Auth(AuthError::NameMismatch)) => Err(naming::explain_mismatch(&shared, &name).await),
            connected => connected.map(|_| name),
        },
        Err(error) => Err(error),
    };
    let is_connected = dialled.is_ok();
    match dialled {
        Ok(name) => joins.connected(&seed, name),
        Err(ConnectError::ToSelf) => joins.skipped(&seed, true),
        Err(error) => {
            if error == ConnectError::NameInUse {
                shared.event_log.own_name_in_use();
            }
            seed_failed(&joins, &seed, error);
        }
    }
    (seed, name, is_connected)
}

/// Returns the name of the server of this node's tunnel, once the tunnel is open.
#[cfg_attr(not(feature = "tunnel"), expect(unused_variables, clippy::unused_async))]
async fn tunnel_server(shared: &Shared) -> Result<NodeName, ConnectError> {
    #[cfg(feature = "tunnel")]
    if shared.config.has_tunnel {
        return shared.tunnels.query(|done| crate::shared::tunnels::TunnelCommand::Identify { done }).await;
    }
    Err(ConnectError::Tunnel {
        step: crate::error::TunnelStep::Tcp,
        reason: "has no URL: call `NodeBuilder::tunnel`".into(),
    })
}

fn no_address(host: &str) -> ConnectError {
    ConnectError::LookupFailed { host: host.into(), reason: "the name has no address".into() }
}

fn seed_failed(joins: &Joins, seed: &Seed, error: ConnectError) {
    tracing::info!(target: target::NODE, seed = ?seed, error = error.with_cause(), "seed not reachable");
    joins.set_result(seed, JoinResult::Failed(error));
}

/// Names and addresses of this node and all live members, which need no dial.
#[derive(Debug)]
struct KnownMembers {
    names: HashSet<NodeName>,
    addresses: HashSet<SocketAddr>,
}

impl KnownMembers {
    fn new(own: &NodeName, members: &[Member]) -> Self {
        let live = || members.iter().filter(|member| member.state.is_live());
        let names: HashSet<_> = live().map(|member| member.id.name().clone()).chain([own.clone()]).collect();
        let addresses = names.iter().filter_map(|name| match name.host_name() {
            HostName::Ip(ip) => Some(SocketAddr::new(ip, name.port())),
            HostName::Dns(_) => None,
        });
        let addresses = addresses.chain(live().flat_map(|member| member.addresses.iter().copied())).collect();
        Self { names, addresses }
    }

    /// `connected` maps plain addresses to the nodes that responded there.
    fn contains(&self, seed: &Seed, connected: &HashMap<SocketAddr, NodeName>) -> bool {
        match seed {
            Seed::Node(name) => self.names.contains(name),
            Seed::Address(address) => {
                let is_known = |name| self.names.contains(name);
                self.addresses.contains(address) || connected.get(address).is_some_and(is_known)
            }
            Seed::Dns { .. } | Seed::Tunnel => false,
        }
    }
}

#[cfg(all(test, feature = "sim"))]
mod tests {
    use std::assert_matches;
    use std::net::IpAddr;

    use bytes::Bytes;
    use tokio::sync::watch;
    use tokio::time::Instant;

    use super::*;
    use crate::api::node::builder::NodeBuilder;
    use crate::api::node::handle::Node;
    use crate::id::NodeId;
    use crate::identity::{Cookie, Identity};
    use crate::proto::membership::{MemberChange, MemberState};
    use crate::sim::Network;
    use crate::transport::tls::tests::ca::Ca;
    use crate::views::sessions::SessionChange;
    use crate::views::subscription::Event;

    /// A fixed list of seeds, and the number of times that it was read.
    #[derive(Clone)]
    struct List(Vec<Seed>, watch::Sender<usize>);

    impl List {
        fn new(seeds: &[Seed]) -> Self {
            Self(seeds.to_vec(), watch::Sender::new(0))
        }
    }

    impl Discovery for List {
        async fn seeds(&self) -> io::Result<Vec<Seed>> {
            self.1.send_modify(|reads| *reads += 1);
            Ok(self.0.clone())
        }
    }

    fn ip(host: u8) -> IpAddr {
        [10, 0, 0, host].into()
    }

    fn at(host: u8) -> Seed {
        Seed::Address((ip(host), 4370).into())
    }

    struct World {
        network: Network,
        cookie: Cookie,
    }

    impl World {
        fn new() -> Self {
            Self { network: Network::new(3), cookie: Cookie::generate() }
        }

        fn builder(&self, name: &str, host: u8) -> NodeBuilder {
            Node::member(name, self.cookie.clone()).network(&self.network.host(ip(host)))
        }

        async fn node(&self, name: &str, host: u8) -> Node {
            self.builder(name, host).start().await.unwrap()
        }
    }

    /// Returns the peer of the first session, and the time until it started.
    async fn first_up(node: &Node) -> (NodeId, Duration) {
        let begin = Instant::now();
        let mut events = node.subscribe();
        loop {
            match events.next().await.unwrap() {
                Event::Snapshot(nodes) if nodes.is_empty() => {}
                Event::Snapshot(nodes) => return (nodes[0].clone(), begin.elapsed()),
                Event::Change(SessionChange::Up(peer)) => return (peer, begin.elapsed()),
                event => panic!("{event:?}"),
            }
        }
    }

    #[test]
    fn dns_seed_parses_host_and_optional_port() {
        let dns = |host: &str, port| Seed::Dns { host: host.into(), port };
        assert_eq!(Dns::new("Shop.internal").unwrap().0, dns("shop.internal", 4370));
        assert_eq!(Dns::new("shop.internal:99").unwrap().0, dns("shop.internal", 99));
        assert_eq!(Dns::new("[::1]:99").unwrap().0, Seed::Address("[::1]:99".parse().unwrap()));
        for bad in ["", "a b", "a@b", "host:70000"] {
            assert!(Dns::new(bad).is_err(), "{bad:?}");
        }
    }

    /// Seeds of known live members are not queried, in any notation. Addresses of dead members are.
    #[test]
    fn seeds_of_live_members_are_skipped() {
        let member = |name: &str, state, addresses: &[SocketAddr]| {
            let id = NodeId::new(name.parse().unwrap(), 1);
            let (metadata, addresses) = (Bytes::new(), addresses.to_vec());
            Member { id, state, incarnation: 0, metadata, addresses, outbound_only: false, client: false }
        };
        let members = [
            member("b@10.0.0.2:4370", MemberState::Suspect, &[]),
            member("c@c.internal:4370", MemberState::Alive, &[(ip(3), 4370).into()]),
            member("d@10.0.0.4:4370", MemberState::Dead, &[]),
        ];
        let live = KnownMembers::new(&"a@10.0.0.1:4370".parse().unwrap(), &members);
        let name = |name: &str| name.parse::<NodeName>().unwrap();
        let connected = [(6, "c@c.internal:4370"), (7, "d@10.0.0.4:4370"), (8, "a@10.0.0.1:4370")];
        let connected = connected.map(|(host, node)| ((ip(host), 4370).into(), name(node))).into();
        let contains = |seed: Seed| live.contains(&seed, &connected);
        assert_eq!(
            [1, 2, 3, 4, 5, 6, 7, 8].map(|host| contains(at(host))),
            [true, true, true, false, false, true, false, true]
        );
        let names = ["a@10.0.0.1:4370", "b@10.0.0.2:4370", "d@10.0.0.4:4370", "e@10.0.0.5:4370"];
        assert_eq!(names.map(|text| contains(Seed::Node(name(text)))), [true, true, false, false]);
    }

    /// The DNS record also contains this node and an address without a node.
    #[tokio::test(start_paused = true)]
    async fn dns_discovery_finds_member() {
        let world = World::new();
        world.network.set_dns("seeds.internal", &[ip(1), ip(2), ip(9)]);
        let b = world.node("b@10.0.0.2:4370", 2).await;
        let dns = Dns::new("seeds.internal:4370").unwrap();
        let a = world.builder("a@10.0.0.1:4370", 1).discover(dns).start().await.unwrap();
        assert_eq!(first_up(&a).await.0, b.id());
    }

    /// The DNS name has no address at first. It is resolved again in each round, so a later address is found.
    #[tokio::test(start_paused = true)]
    async fn dns_seed_is_resolved_again_in_later_rounds() {
        let world = World::new();
        let dns = Dns::new("seeds.internal:4370").unwrap();
        let a = world.builder("a@10.0.0.1:4370", 1).discover(dns).start().await.unwrap();
        let b = world.node("b@10.0.0.2:4370", 2).await;
        tokio::time::sleep(Duration::from_secs(120)).await;
        assert_eq!(a.sessions(), []);
        world.network.set_dns("seeds.internal", &[ip(2)]);
        let (peer, took) = first_up(&a).await;
        assert_eq!(peer, b.id());
        assert!(took <= Duration::from_secs(11), "{took:?}");
    }

    /// A seed that starts later is found, although other seeds do not respond.
    #[tokio::test(start_paused = true)]
    async fn join_retries_until_a_seed_responds() {
        let world = World::new();
        let builder = world.builder("a@10.0.0.1:4370", 1);
        let names = (2..12).map(|host| format!("n@10.0.0.{host}:4370"));
        let a = names.fold(builder, |builder, name| builder.join(name.as_str())).start().await.unwrap();
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert_eq!(a.sessions(), []);
        let last = world.node("n@10.0.0.11:4370", 11).await;
        let (peer, took) = first_up(&a).await;
        assert_eq!(peer, last.id());
        assert!(took <= Duration::from_secs(30), "{took:?}");
    }

    /// The host of the node's name cannot be resolved. Its address is sufficient to connect.
    #[tokio::test(start_paused = true)]
    async fn node_with_unresolvable_host_is_found_by_address() {
        let world = World::new();
        let b = world.node("b@nowhere.internal:4370", 2).await;
        let outsider = Node::member("s@10.0.0.3:4370", Cookie::generate());
        let outsider = outsider.network(&world.network.host(ip(3))).start().await.unwrap();
        let list = List::new(&[at(3), at(2)]);
        let a = world.builder("a@10.0.0.1:4370", 1).discover(list).start().await.unwrap();
        assert_eq!(first_up(&a).await.0, b.id());
        assert_eq!(a.sessions(), [b.id()]);
        assert_eq!(outsider.sessions(), []);
    }

    /// Identifying the node at an address ends no session, and works after sessions have ended.
    #[tokio::test(start_paused = true)]
    async fn identifying_an_address_keeps_sessions() {
        let world = World::new();
        let (a, b) = (world.node("a@10.0.0.1:4370", 1).await, world.node("b@10.0.0.2:4370", 2).await);
        let identify = || identify_address(a.shared(), (ip(2), 4370).into(), Accepted::Allowed);
        assert_eq!(identify().await.as_ref(), Ok(b.name()), "before any session");
        a.connect(b.name()).await.unwrap();
        first_up(&b).await;
        let mut events = [&a, &b].map(Node::subscribe);
        for events in &mut events {
            assert_matches!(events.next().await, Some(Event::Snapshot(nodes)) if nodes.len() == 1);
        }
        assert_eq!(identify().await.as_ref(), Ok(b.name()));
        for events in &mut events {
            assert!(tokio::time::timeout(Duration::from_secs(30), events.next()).await.is_err(), "nothing has ended");
        }
        for round in 0..3 {
            a.disconnect(b.name()).await;
            assert_eq!(identify().await.as_ref(), Ok(b.name()), "{round}");
            assert!(a.connect(b.name()).await.is_ok());
        }
        assert_eq!(
            identify_address(a.shared(), (ip(1), 4370).into(), Accepted::Allowed).await.as_ref(),
            Ok(a.name()),
            "itself"
        );
        let absent = identify_address(a.shared(), (ip(9), 4370).into(), Accepted::Allowed).await;
        assert_matches!(absent, Err(ConnectError::Timeout(_)));
    }

    /// A certificate for a host is valid for all nodes on that host, so each node sends its own name.
    #[tokio::test(start_paused = true)]
    async fn nodes_with_same_host_certificate_are_distinguished() {
        let world = World::new();
        let ca = Ca::root("shop");
        let host = world.network.host(ip(1));
        let start = async |name: &str| {
            let signed = ca.sign(&["10.0.0.1"], &[]);
            let identity = Identity::from_pem_bytes(ca.root_pem(), signed.chain_pem(), signed.key_pem());
            let identity = identity.with_cookie(world.cookie.clone());
            Node::member(name, identity).network(&host).start().await.unwrap()
        };
        let b = start("b@10.0.0.1:4371").await;
        let c = start("c@10.0.0.1:4372").await;
        let d = start("d@10.0.0.1:4373").await;
        let identify = async |port: u16| identify_address(d.shared(), (ip(1), port).into(), Accepted::Allowed).await;
        assert_eq!(identify(4371).await.as_ref(), Ok(b.name()), "before any session");
        d.connect(b.name()).await.unwrap();
        assert_eq!(identify(4372).await.as_ref(), Ok(c.name()), "beside a session");
        assert_eq!(identify(4371).await.as_ref(), Ok(b.name()), "within one");
        for node in [&b, &c] {
            d.connect(node.name()).await.unwrap();
            d.disconnect(node.name()).await;
        }
        assert_eq!(identify(4371).await.as_ref(), Ok(b.name()), "after one");
        assert_eq!(identify(4372).await.as_ref(), Ok(c.name()), "after one");
        assert_matches!(identify(4373).await, Err(ConnectError::ToSelf), "itself");
    }

    /// Sources that fail, panic or hang do not prevent the use of other sources.
    #[tokio::test(start_paused = true)]
    async fn failing_discovery_does_not_disturb_others() {
        strict_tokio::expect_panics("a user's mistake");
        enum Bad {
            Fails,
            Panics,
            Hangs,
        }
        impl Discovery for Bad {
            async fn seeds(&self) -> io::Result<Vec<Seed>> {
                match self {
                    Self::Fails => Err(io::ErrorKind::NotFound.into()),
                    Self::Panics => panic!("a user's mistake"),
                    Self::Hangs => std::future::pending().await,
                }
            }
        }
        let world = World::new();
        let b = world.node("b@10.0.0.2:4370", 2).await;
        let builder = world.builder("a@10.0.0.1:4370", 1);
        let builder = builder.discover(Bad::Fails).discover(Bad::Panics).discover(Bad::Hangs);
        let a = builder.discover(List::new(&[at(2)])).start().await.unwrap();
        assert_eq!(first_up(&a).await.0, b.id());
    }

    /// A node with live members queries its discovery rarely. When the last member dies, it queries at once.
    #[tokio::test(start_paused = true)]
    async fn node_with_members_queries_discovery_rarely() {
        let world = World::new();
        let b = world.node("b@10.0.0.2:4370", 2).await;
        let id = NodeId::new("x@10.0.0.8:4370".parse().unwrap(), 1);
        let (metadata, addresses) = (Bytes::new(), Vec::new());
        let (state, outbound_only, client) = (MemberState::Alive, false, false);
        let other = Member { id, state, incarnation: 0, metadata, addresses, outbound_only, client };
        world.network.cut(ip(1), ip(2));
        let list = List::new(&[at(2)]);
        let a = world.builder("a@10.0.0.1:4370", 1).discover(list.clone()).start().await.unwrap();
        a.shared().members.apply(MemberChange::Joined(other.clone()));

        let mut reads = list.1.subscribe();
        let mut times = Vec::new();
        for round in 1..=4 {
            reads.wait_for(|reads| *reads == round).await.unwrap();
            times.push(Instant::now());
        }
        // Each pause takes at least half of `sync_interval`, plus 5 s for the failed dial.
        let delays = times.array_windows().map(|[time, next]| *next - *time);
        let all = Duration::from_secs(20)..=Duration::from_millis(35_100);
        assert!(delays.clone().all(|delay| all.contains(&delay)), "{:?}", delays.collect::<Vec<_>>());

        // The current round fails, and the next one would start 15 s later or more.
        tokio::time::sleep(Duration::from_secs(6)).await;
        world.network.heal_all();
        let dead = Member { state: MemberState::Dead, ..other };
        a.shared().members.apply(MemberChange::Died { member: dead, by: a.id() });
        let (peer, took) = first_up(&a).await;
        assert_eq!(peer, b.id());
        assert!(took < Duration::from_secs(1), "{took:?}");
    }

    /// A node that has left queries no seeds.
    #[tokio::test(start_paused = true)]
    async fn departed_node_does_not_connect_to_seeds() {
        let world = World::new();
        let a = world.builder("a@10.0.0.1:4370", 1).join("b@10.0.0.2:4370").start().await.unwrap();
        a.membership().leave().await;
        tokio::time::sleep(Duration::from_secs(10)).await;
        let b = world.node("b@10.0.0.2:4370", 2).await;
        tokio::time::sleep(Duration::from_secs(120)).await;
        assert_eq!((a.sessions(), b.sessions()), (Vec::new(), Vec::new()));
    }
}
