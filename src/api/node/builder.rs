//! The builder of a node.

mod credentials;
mod from_settings;
mod own_address;
#[cfg(feature = "guests")]
mod roles;
mod start;

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;

use self::credentials::NodeCredentials;
use self::from_settings::OperatorConfig;
use crate::api::discovery::{Discovery, Seed, SeedSource};
use crate::api::election::Voters;
use crate::api::node::handle::Node;
use crate::api::node::settings::renewal::Renewal;
use crate::api::registry::{ConflictPolicy, NameFilter};
use crate::config::Config;
use crate::error::{ParseError, StartError};
use crate::id::{ClusterName, HostName, IntoNodeName, NO_PORT, NodeName};
use crate::identity::{AllowList, Identity};
use crate::names::Label;
use crate::shared::mailboxes::{UndecodableHook, UndecodableMessage};
use crate::transport::Network;
use crate::wire::{NodeFlags, Purpose};

impl Node {
    /// Returns a builder for a member of a cluster. Its name is `local@host` or `local@host:port`.
    ///
    /// The identity is the [`Cookie`](crate::Cookie) of the cluster, or an [`Identity`] with certificates.
    ///
    /// Other nodes dial the host and port of the name, so a host like `0.0.0.0` fails with
    /// [`StartError::InvalidAddress`] when the node starts. To listen on all addresses of the machine, use
    /// [`NodeBuilder::bind`].
    ///
    /// With port 0 the system chooses a port, so the node has another name after each start. If such a node is killed,
    /// its peers notice it only by a timeout, even if it restarts at once.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), distribute::Error> {
    /// use distribute::{Cookie, Node};
    ///
    /// # let directory = tempfile::tempdir().expect("a directory");
    /// # let path = directory.path().join("cluster.cookie");
    /// let cookie = Cookie::load_or_generate(path)?;
    /// let node = Node::member("shop@127.0.0.1:0", cookie).start().await?;
    /// # node.shutdown().await;
    /// # Ok(()) }
    /// ```
    pub fn member(name: impl IntoNodeName, identity: impl Into<Identity>) -> NodeBuilder {
        NodeBuilder::new(name).with_identity(identity.into())
    }
}

impl NodeBuilder {
    /// Returns a builder whose credentials the caller must set.
    fn new(name: impl IntoNodeName) -> Self {
        Self {
            name: name.into_node_name().map_err(invalid_name),
            identity: None,
            allow_list: None,
            cluster: Ok(ClusterName::default()),
            seeds: Vec::new(),
            discoveries: Vec::new(),
            bootstrap_expect: None,
            scopes: Vec::new(),
            zone: None,
            conflict_policy: ConflictPolicy::default(),
            name_policies: Vec::new(),
            bind: None,
            advertise: Vec::new(),
            network: Network::system(),
            flags: NodeFlags::default(),
            purpose: Purpose::Session,
            on_undecodable: None,
            generation: None,
            vote_dir: None,
            #[cfg(feature = "tunnel")]
            tunnels: super::tunnel::TunnelOptions::default(),
            config: Config::default(),
            operator_config: OperatorConfig::default(),
            renewal: None,
            lacks_host: false,
            voters: None,
        }
    }

    fn with_identity(self, identity: Identity) -> Self {
        Self { identity: Some(NodeCredentials::Member(identity)), ..self }
    }
}

/// Configures and starts a node. Created by [`Node::member`] or [`Node::from_env`].
///
/// # Roles
/// By default, a node is a full member of its cluster. A program that comes and goes, or that other nodes cannot reach,
/// should take a smaller role:
///
/// | role | started with | suits | can other nodes dial it? | membership, names, groups and topics |
/// |---|---|---|---|---|
/// | member | [`Node::member`] | servers | Yes. | It uses them. It can also decide on names, vote in elections, and relay packets. |
/// | client | also [`client`](Self::client) | workers that come and go, and poor connections | Yes. | It only uses them. |
/// | outbound-only | also [`outbound_only`](Self::outbound_only), often with `client` | laptops, and hosts behind a NAT or a firewall | No, but they reach it through relays. | It uses them, and is never a relay. |
/// | hidden | also [`hidden`](Self::hidden) | tools that make a few calls and exit | No. | It has no access to them. |
/// | guest | `Node::guest`, with the feature `guests` | devices that you do not trust fully | No, but its gate can call it. | It has no access to them. |
///
/// A *relay* is a member that forwards packets between two other nodes: see
/// [`RelayConfig`](crate::config::RelayConfig). Hidden nodes and guests use no relays.
///
/// Only the role of a guest restricts what a node is allowed to do. In all other roles, the node has the credentials of
/// the cluster and is trusted like any member, so do not give such a program to the users of your service.
#[must_use = "a node is started by `start`"]
pub struct NodeBuilder {
    name: Result<NodeName, StartError>,
    identity: Option<NodeCredentials>,
    allow_list: Option<AllowList>,
    cluster: Result<ClusterName, StartError>,
    seeds: Vec<Result<Seed, StartError>>,
    discoveries: Vec<Arc<dyn SeedSource>>,
    bootstrap_expect: Option<usize>,
    scopes: Vec<Result<Label, StartError>>,
    zone: Option<Result<Label, StartError>>,
    conflict_policy: ConflictPolicy,
    name_policies: Vec<(NameFilter, ConflictPolicy)>,
    bind: Option<SocketAddr>,
    advertise: Vec<SocketAddr>,
    network: Network,
    flags: NodeFlags,
    purpose: Purpose,
    on_undecodable: Option<UndecodableHook>,
    generation: Option<u64>,
    /// The path, and whether a node must have used it before.
    vote_dir: Option<PathBuf>,
    #[cfg(feature = "tunnel")]
    tunnels: super::tunnel::TunnelOptions,
    config: Config,
    operator_config: OperatorConfig,
    /// The files of the operator's certificates.
    renewal: Option<Box<Renewal>>,
    /// Whether the host in the name is only a placeholder.
    lacks_host: bool,
    /// The voters of the settings.
    voters: Option<Voters>,
}

impl fmt::Debug for NodeBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeBuilder")
            .field("name", &self.name)
            .field("cluster", &self.cluster)
            .field("seeds", &self.seeds)
            .field("config", &self.config)
            .finish_non_exhaustive()
    }
}

/// Maximum number of addresses that a node advertises in addition to its name.
pub const MAX_ADVERTISED_ADDRESSES: usize = 4;

/// Maximum length of the name of a scope, in bytes.
pub const MAX_SCOPE_LEN: usize = 64;

/// Maximum length of the name of a zone, in bytes.
const MAX_ZONE_LEN: usize = 64;

/// Maximum number of scopes of a node, in addition to the default scope.
pub const MAX_SCOPES: usize = 64;

impl NodeBuilder {
    /// Returns the name of the node, unless it is invalid or still lacks its host. Use it if other options depend on a name that
    /// [`Node::from_env`] has read.
    pub fn node_name(&self) -> Option<&NodeName> {
        self.name.as_ref().ok().filter(|_| !self.lacks_host)
    }

    /// Accepts and dials only the nodes on a list. By default, all nodes with valid credentials are allowed. The list
    /// can be changed while the node runs, with [`Trust::set_allow_list`](crate::trust::Trust::set_allow_list).
    ///
    /// A second call replaces the list and logs a warning, so put all nodes on one list.
    pub fn allow(mut self, allowed: AllowList) -> Self {
        // Joining the lists would admit nodes that a program means to exclude.
        if self.allow_list.replace(allowed).is_some() {
            tracing::warn!(target: "distribute::node", "second allow list replaces the first one");
        }
        self
    }

    /// Sets the name of the cluster; the default is `default`. Nodes of clusters with different names reject each
    /// other, even if they have the same cookie.
    pub fn cluster(mut self, name: impl Into<String>) -> Self {
        let name = name.into();
        self.cluster = ClusterName::parse(&name).map_err(|source| StartError::InvalidName { name, source });
        self
    }

    /// Adds a seed: a member through which this node joins the cluster. Any member can be a seed, and two nodes can be
    /// seeds of each other. Seeds are tried until one leads to a session, through which the node learns about all other
    /// members.
    ///
    /// The seed is the name of a node, such as `shop@10.0.0.2:4370`, or only its host and port, such as `10.0.0.2:4370`.
    /// Without the name, any node of the cluster is accepted there. The default port is
    /// [`DEFAULT_PORT`](crate::node::DEFAULT_PORT). For a DNS name
    /// of several nodes, use [`discover`](Self::discover). Invalid text fails the start with [`StartError::InvalidName`].
    ///
    /// Names are compared as text. The seed `a@localhost` therefore fails with
    /// [`WrongName`](crate::error::ConnectError::WrongName) if that node is named `a@127.0.0.1`. The address of a seed
    /// may also belong to a [load balancer](Seed#load-balancers).
    ///
    /// The start does not wait for the seeds: see [`Node::join_report`] and
    /// [`Membership::wait_for_alive`](crate::membership::Membership::wait_for_alive).
    ///
    /// All seeds are tried once. While no other member that accepts connections is alive, at the start or later, the
    /// node tries all seeds again: first after at most one second, then with a growing delay of up to
    /// [`MembershipConfig::reconnect_interval`](crate::config::MembershipConfig::reconnect_interval). Otherwise it
    /// tries one seed that is not a live member every
    /// [`MembershipConfig::sync_interval`](crate::config::MembershipConfig::sync_interval), so that two clusters whose
    /// nodes are seeds of each other merge.
    pub fn join(mut self, seed: impl IntoNodeName) -> Self {
        let seed = match seed.into_node_name() {
            Ok(name) if name.port() == 0 && matches!(name.host_name(), HostName::Dns(_)) => {
                Err(StartError::InvalidName { name: name.to_string(), source: NO_PORT })
            }
            Ok(name) => Ok(Seed::Node(name)),
            Err((url, _)) if url.contains("://") => Err(StartError::InvalidName {
                // The URL may contain a password or a token.
                name: if url.contains(['@', '?']) { "URL".to_owned() } else { url },
                source: ParseError::expected("a node name or host:port as a seed; pass a URL to `NodeBuilder::tunnel`"),
            }),
            Err((name, _)) => name.parse().map_err(|source| StartError::InvalidName { name, source }),
        };
        self.seeds.push(seed);
        self
    }

    /// Adds a source of seeds, in addition to the seeds of [`NodeBuilder::join`]. A node can have several sources. They
    /// are queried each time the node looks for other members, and at most 64 seeds are tried each time.
    /// [`Dns`](crate::discovery::Dns) finds seeds by a DNS name, and describes the setup for Kubernetes.
    pub fn discover(mut self, source: impl Discovery) -> Self {
        self.discoveries.push(Arc::new(source));
        self
    }

    /// Sets the number of nodes, including this one, that bootstrap a new cluster. When that many nodes see each other
    /// and none of them is ready, the node with the lowest name bootstraps the cluster, and the others join it. Pass
    /// the same number to all nodes. [Clients](Self::client) count too.
    ///
    /// Use a majority of your nodes, such as 2 of 3, because the cluster is bootstrapped again after each power cut.
    /// With the full number, one missing machine would keep all others from becoming ready. With half of the nodes or
    /// fewer, two separate clusters could form.
    ///
    /// With a DNS name that lists only ready nodes, the nodes never see each other: see [`Dns`](crate::discovery::Dns)
    /// for Kubernetes.
    ///
    /// Without this setting:
    /// - A node without [`join`](Self::join) and [`discover`](Self::discover) bootstraps its own cluster at once. So
    ///   does a node whose only seed is itself.
    /// - A node with `join` waits until all its seeds are up; then the node with the lowest name bootstraps the
    ///   cluster. Each node should therefore list all others, or one that bootstraps by itself.
    /// - A node with only `discover` never bootstraps a cluster, and waits for a ready member. At least one such node
    ///   needs this setting.
    ///
    /// A node always prefers to join a ready member, so a node that starts later joins the existing cluster regardless
    /// of this setting. With a number of 1 (or 0, which counts as 1), the node bootstraps a cluster at once. Two such
    /// nodes create two clusters, which merge when they meet. Name conflicts are then resolved as after a network
    /// partition.
    pub fn bootstrap_expect(mut self, nodes: usize) -> Self {
        self.bootstrap_expect = Some(nodes.max(1));
        self
    }

    /// Adds the node to a scope, in addition to the default one. The names and groups of a scope are shared only
    /// between the nodes in it. The name of a scope has 1 to [`MAX_SCOPE_LEN`] bytes and no control characters. A node
    /// can be in up to [`MAX_SCOPES`] scopes.
    ///
    /// See [`Registry::in_scope`](crate::registry::Registry::in_scope).
    pub fn scope(mut self, name: impl Into<String>) -> Self {
        let name = name.into();
        let scope = Label::parse_within(name.clone(), MAX_SCOPE_LEN);
        self.scopes.push(scope.map_err(|source| StartError::InvalidName { name, source }));
        self
    }

    /// Sets the zone of this node, such as the availability zone of a cloud. By default, a node has no zone.
    ///
    /// Calls, casts and streams from this node to a group go to the members in the same zone, unless those fail, are
    /// slow or are overloaded: see [`Destination`](crate::rpc::Destination#zones). Broadcasts and gathers reach all
    /// zones, and zones do not affect names or the placement of entities.
    ///
    /// Names are compared exactly. They have 1 to 64 bytes, without white space, quotes and control characters.
    /// Otherwise the start fails with [`StartError::InvalidName`].
    #[doc(alias = "locality")]
    pub fn zone(mut self, name: impl Into<String>) -> Self {
        let name = name.into();
        self.zone = Some(parse_zone(&name).map_err(|source| StartError::InvalidName { name, source }));
        self
    }

    /// Sets how conflicts between two owners of a name are resolved. The default is [`ConflictPolicy::oldest`]. All
    /// nodes must use the same policy, or they may disagree on the owner of a name.
    pub fn conflict_policy(mut self, policy: ConflictPolicy) -> Self {
        self.conflict_policy = policy;
        self
    }

    /// Sets the [`conflict_policy`](Self::conflict_policy) for one name, or for all names of a family, in all scopes.
    /// The policy of a name takes precedence over that of its family, and a narrower family over a wider one. A later
    /// call replaces the policy of an earlier one for the same name or family. All nodes must use the same policies, or
    /// they may disagree on the owners of these names.
    ///
    /// ```
    /// use distribute::registry::{ConflictPolicy, NameFamily};
    /// use distribute::{Cookie, Name, Node};
    ///
    /// const SESSIONS: NameFamily<u64> = NameFamily::new("session");
    /// const CRON: Name<u64> = Name::new("cron");
    ///
    /// let builder = Node::member("shop@127.0.0.1:4370", Cookie::generate())
    ///     .conflict_policy_for(SESSIONS, ConflictPolicy::newest()) // where the user is now
    ///     .conflict_policy_for(CRON, ConflictPolicy::priority(["db@127.0.0.1:4371".parse()?]));
    /// # Ok::<(), distribute::Error>(())
    /// ```
    pub fn conflict_policy_for(mut self, names: impl Into<NameFilter>, policy: ConflictPolicy) -> Self {
        self.name_policies.push((names.into(), policy));
        self
    }

    /// Binds to an address other than the host and port of the name. This is useful for a node behind a forwarded port,
    /// or to listen on all addresses of the machine.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), distribute::Error> {
    /// use distribute::{Cookie, Node};
    ///
    /// let node = Node::member("shop@127.0.0.1:0", Cookie::generate()) // in production: the address that peers dial
    ///     .bind("0.0.0.0:0".parse().unwrap())
    ///     .start()
    ///     .await?;
    /// assert!(node.local_addr().ip().is_unspecified());
    /// # node.shutdown().await;
    /// # Ok(()) }
    /// ```
    ///
    /// By default, the node binds to the host of its name if that is an IP address, and to all addresses of the machine
    /// if it is a DNS name. `[::]` includes the IPv4 addresses, on all systems that have sockets for both versions.
    ///
    /// On a system without such sockets, a node with a DNS name binds `0.0.0.0`. A node that is bound to any address
    /// other than `[::]` dials only addresses of the same IP version. Two nodes without a common IP version need a
    /// [relay](crate::config::RelayConfig) that has both.
    pub fn bind(mut self, address: SocketAddr) -> Self {
        self.bind = Some(address);
        self
    }

    /// Advertises another address at which peers can dial this node, in addition to the host and port of its name. At
    /// most [`MAX_ADVERTISED_ADDRESSES`] are used. Peers try them also while the lookup of the host is slow or fails.
    ///
    /// For example, servers in an office can keep their private addresses in their names, and each advertise a port
    /// that the router forwards to it. A laptop then reaches them by their names in the office, and at the advertised
    /// addresses from elsewhere. If the router forwards a port to only one server, that server relays for the others.
    /// The laptop then depends on it, and its health is [`Degraded`](crate::membership::Health::Degraded).
    pub fn advertise(mut self, address: SocketAddr) -> Self {
        self.advertise.push(address);
        self
    }

    /// Runs the node on an in-memory network instead of the network of the operating system.
    ///
    /// Requires the feature `sim`.
    #[cfg(feature = "sim")]
    pub fn network(mut self, host: &crate::sim::Host) -> Self {
        self.network = host.into();
        self
    }

    /// Declares that other nodes cannot dial this node, for example because it is behind a NAT.
    ///
    /// The node keeps connections to a few members, its relays: see
    /// [`kept_connections`](crate::config::MembershipConfig::kept_connections). Other members reach it with their help:
    /// a relay asks it to dial the member, or forwards packets if the member cannot be dialled either. The first call
    /// to the node therefore takes a few round trips longer.
    ///
    /// At least one member of the cluster must accept connections. Use two or more, so that the cluster survives the
    /// failure of one. [`RelayConfig`](crate::config::RelayConfig) describes when two outbound-only nodes get a direct
    /// connection.
    ///
    /// No node dials the host in the name of an outbound-only node, so the name only has to be unique in the cluster.
    /// Two nodes in different networks may have the same private address, and `ann@laptop` is fine too.
    ///
    /// # A changing address
    /// Without [`bind`](Self::bind), the node follows its host into other networks. It uses the IP address in its name
    /// while its host has that address. On Linux, the interface must also be up and plugged in. Otherwise the node uses
    /// a free port on all addresses of that IP version, and that port stays open until the node stops. A name on
    /// loopback always stays on loopback.
    ///
    /// The node checks its address when it starts, and then every second. After a change, it keeps its name, and the
    /// connections that it has dialled continue. Nodes that accept connections cannot move in this way, because their
    /// peers dial them by name. Give them a fixed address or a DNS name.
    pub fn outbound_only(mut self) -> Self {
        self.flags.not_dialable = true;
        self
    }

    /// Reaches the cluster through a WebSocket to a member, for networks that block UDP.
    ///
    /// Requires the feature `tunnel`.
    ///
    /// The URL is `ws://host:port/path` or `wss://host:port/path`, and leads to any member with
    /// [`listen_for_tunnels`](Self::listen_for_tunnels) or [`Node::serve_tunnel`]. That member is the *server* of the
    /// tunnel. It is a seed of this node, and forwards its packets, which stay encrypted up to each member. The other
    /// members do not need the feature. To them, this node is an [outbound-only](Self::outbound_only) node behind a
    /// NAT.
    ///
    /// Run two servers or more. You can use one URL that leads to all of them, or call this method once for each. The
    /// node uses one server at a time, so it cannot reach a member through the tunnel if that server cannot reach it.
    ///
    /// The name of this node must be unique, but its host need not resolve. The server looks up the names of the
    /// members. Use [`Config::wan`] on all nodes, because with the default they declare a node dead after an outage of
    /// a few seconds.
    ///
    /// # When the tunnel is used
    /// The tunnel stays open, but the node prefers UDP for each member that it can reach that way. A
    /// [hidden](Self::hidden) node uses only the tunnel, and so does a node with
    /// [`tunnel_only`](crate::config::RelayConfig::tunnel_only). [`PeerStats::route`](crate::stats::PeerStats::route)
    /// shows which connections are in the tunnel.
    ///
    /// Sessions and running calls continue after each of these events, within their own timeouts:
    /// - If UDP packets to a member are not acknowledged for 0.4 s and four round trips, the node
    ///   moves its connections with that member into the tunnel. It tests UDP again at intervals of 5 to 60 s, and
    ///   moves them back when a test succeeds.
    /// - If the WebSocket closes, receives nothing for 3 s, or cannot write for 30 s, the node opens another one. It
    ///   begins with the next URL or address.
    /// - While most members are suspected or have just died, the node tries another server every 20 s, because its own
    ///   server may be cut off from the cluster.
    ///
    /// If neither UDP nor the tunnel works for [`liveness_timeout`](crate::config::ConnectionConfig::liveness_timeout),
    /// the sessions end. The node tries again at least every 10 s, and rejoins the cluster when it succeeds.
    ///
    /// # Proxies
    /// These environment variables select a proxy. They also work in lower case.
    ///
    /// | variable | meaning |
    /// |---|---|
    /// | `HTTPS_PROXY` | The proxy, as `http://user:password@host:port` or `https://...`. Percent-encode special characters. |
    /// | `HTTP_PROXY` | Takes precedence over `HTTPS_PROXY` for a `ws://` URL, and is ignored for `wss://`. |
    /// | `ALL_PROXY` | Applies if no other variable does. |
    /// | `NO_PROXY` | Domains, addresses and networks that are reached without a proxy, separated by commas. Loopback never uses a proxy. |
    ///
    /// The node sends a CONNECT request with Basic credentials, which it never logs. It does not support SOCKS, NTLM or
    /// PAC files. Many proxies allow only port 443.
    ///
    /// # Ingresses and their certificates
    /// If the ingress in front of the server requires Basic authentication, use `wss://user:password@host/path`.
    ///
    /// For `wss://`, the node trusts the certificate authorities of the system, unless `SSL_CERT_FILE` or
    /// `SSL_CERT_DIR` replaces them. `SSL_CERT_FILE` may also hold the self-signed certificate of an ingress, which
    /// then needs its host in `subjectAltName`. After it has rejected a certificate, the node reads the authorities
    /// again, so you can add one without a restart.
    ///
    /// Windows downloads many public authorities only on demand, and the node does not trigger that download. On
    /// Windows, import the authority of the ingress, or set `SSL_CERT_FILE`.
    ///
    /// The node checks the dates of certificates with its own clock. A device without a clock battery therefore stays
    /// offline after a power cut if its network also blocks NTP: see
    /// [`ignore_tunnel_certificate_dates`](Self::ignore_tunnel_certificate_dates).
    ///
    /// # Costs of a tunnel
    /// - The server needs CPU time, because it handles each packet for another member twice.
    /// - TCP limits the rate on a lossy path. With CUBIC, the default of most systems, a loss of 1 % leaves a few
    ///   Mbit/s. Select BBR on the sending hosts if that matters. Each lost packet also delays all connections of the
    ///   node.
    /// - During a large transfer, small calls wait in the buffers of proxies. The tunnel drops packets to keep this
    ///   queue short.
    /// - While the node is idle, the tunnel and each connection still exchange two small packets per second, even if
    ///   the connection uses UDP. Packets have at most 1472 bytes.
    /// - The node receives no [reports of closed ports](crate::membership::Membership#detection-of-killed-processes).
    ///   It notices a crash only through its probes and through other members.
    ///
    /// # Errors
    /// An invalid URL fails the start with [`StartError::InvalidTunnel`]. The start does not wait for the tunnel, and
    /// the node never stops trying to open it. It logs failures as `cannot open tunnel`, and [`Node::join_report`] has
    /// the error under [`Seed::Tunnel`]. If you pass that seed to [`Node::identify`], you get the current server or the
    /// current error.
    ///
    /// - [`ConnectError::Tunnel`](crate::error::ConnectError::Tunnel) names the [step](crate::error::TunnelStep) that
    ///   failed.
    /// - [`ConnectError::Auth`](crate::error::ConnectError::Auth) means that the cookie or the certificate of a node is
    ///   wrong. Its `source` has the cause.
    /// - [`ConnectError::PeerOverloaded`](crate::error::ConnectError::PeerOverloaded) means that the server has reached
    ///   [`max_tunnels`](crate::config::RelayConfig::max_tunnels).
    #[cfg(feature = "tunnel")]
    pub fn tunnel(mut self, url: impl Into<String>) -> Self {
        if !self.config.has_tunnel {
            self = self.discover(super::tunnel::TunnelSeed);
        }
        self.config.has_tunnel = true;
        self.tunnels.urls.push(url.into());
        self.outbound_only()
    }

    /// Accepts the certificates of ingresses and proxies outside of their periods of validity, for a device whose clock
    /// may be wrong. Their authorities and names are still checked.
    ///
    /// Requires the feature `tunnel`.
    ///
    /// QUIC inside the [tunnel](Self::tunnel) still authenticates the peers and encrypts their data. But the holder of an expired
    /// certificate can pose as the ingress or proxy, and read the passwords and tokens in their URLs.
    #[cfg(feature = "tunnel")]
    pub fn ignore_tunnel_certificate_dates(mut self) -> Self {
        self.config.ignores_tunnel_dates = true;
        self
    }

    /// Serves the [tunnels](Self::tunnel) of other nodes on a TCP address, with any path. By default, a node opens no
    /// TCP port.
    ///
    /// Requires the feature `tunnel`.
    ///
    /// The listener has no TLS of its own, so `wss://` needs an ingress in front of it. The ingress must pass on the
    /// upgrade to a WebSocket, but needs neither sticky sessions nor a raised idle timeout. A plain `GET` returns
    /// status 200, for its health checks. To share the port of your own HTTP server instead, use
    /// [`Node::serve_tunnel`].
    ///
    /// The listener does not slow down an address whose handshakes keep failing, because all nodes behind an ingress have
    /// the same address. Limit the rate of requests in the ingress, and use a generated cookie or certificates.
    ///
    /// Members that accept connections still need UDP among themselves. On a platform without UDP, let one instance be
    /// the server, and give the others tunnels to it.
    ///
    /// # Limits
    /// A tunnel forwards nothing until its node is authenticated, and then only to members. Before that, a connection
    /// passes through two states:
    /// 1. It sends an HTTP request of up to 16 KiB, which opens the WebSocket.
    /// 2. It may send 64 KiB and make one handshake, to authenticate itself.
    ///
    /// Each state may last for [`handshake_timeout`](crate::config::ConnectionConfig::handshake_timeout), and may hold
    /// [`max_handshakes`](crate::config::AdmissionConfig::max_handshakes) connections. At that limit, a new connection
    /// replaces the oldest one.
    ///
    /// [`RelayConfig::max_tunnels`](crate::config::RelayConfig::max_tunnels) limits the authenticated tunnels, and one
    /// node name can have four of them. Their queued packets are no part of [`Config::memory_budget`]. Each tunnel may
    /// queue 128 KiB, and all tunnels share another 32 MiB. A tunnel queues at most 1 MiB for one member.
    ///
    /// # Errors
    /// The start fails with [`StartError::ListenForTunnels`] if the address cannot be bound, and with
    /// [`StartError::InvalidTunnel`] if this node is outbound-only.
    #[cfg(feature = "tunnel")]
    pub fn listen_for_tunnels(mut self, address: SocketAddr) -> Self {
        self.tunnels.listener = Some(address);
        self
    }

    /// Makes this node a client: it uses the cluster, but does not decide on names or vote in elections.
    ///
    /// Three members, the *arbiters*, decide on each registration of a name. Programs that come and go, or that run on
    /// a laptop or a poor connection, would delay these decisions, so start them as clients. A cluster needs at least
    /// one node that is not a client, or registrations time out. See also the other [roles](NodeBuilder#roles).
    pub fn client(mut self) -> Self {
        self.flags.client = true;
        self
    }

    /// Makes this node hidden: it is no member of the cluster, so the members do not list it, probe it or send it names
    /// and groups. It can connect to nodes, call them, and exchange messages with known addresses. Its own membership
    /// list, names and groups contain only itself.
    ///
    /// Use it for tools that connect for a short time. Other nodes cannot dial it.
    #[doc(alias = "hidden node")]
    pub fn hidden(mut self) -> Self {
        self.purpose = Purpose::Hidden;
        self.client().outbound_only()
    }

    /// Adds a function that is called for each undecodable message: a message with another type, an unreadable version
    /// or malformed content. Such messages are also skipped and counted.
    ///
    /// The function is called in the task that reads the mailbox, and must not block.
    pub fn on_undecodable(mut self, hook: impl Fn(&UndecodableMessage) + Send + Sync + 'static) -> Self {
        let earlier = self.on_undecodable.take();
        let both = move |message: &UndecodableMessage| {
            if let Some(UndecodableHook(earlier)) = &earlier {
                earlier(message);
            }
            hook(message);
        };
        self.on_undecodable = Some(UndecodableHook(Arc::new(both)));
        self
    }

    /// Sets the generation of the node, to test restarts and clocks that step back. The default is the start time in
    /// microseconds since 1970. An [in-memory network](crate::sim::Network#repeating-a-run) has its own time.
    ///
    /// Requires the feature `sim`.
    #[cfg(feature = "sim")]
    pub fn generation(mut self, generation: u64) -> Self {
        self.generation = Some(generation);
        self
    }

    /// Sets the directory in which this node stores its votes in elections. Voters need one, unless they keep their
    /// votes [in memory](crate::election::Voters::in_memory). The directory must exist, must not be shared with other
    /// nodes, and must be on a disk that survives restarts of the node.
    ///
    /// Each vote is flushed to disk before it is sent. This takes a few small writes per election, and none in between.
    ///
    /// The start fails if another node uses the directory, or if it does not exist. With an empty one, the node logs a warning,
    /// and [recovers](crate::election::Election#storage) its votes. Never restore the directory from a backup; empty it instead.
    pub fn vote_dir(mut self, path: impl Into<PathBuf>) -> Self {
        self.vote_dir = Some(path.into());
        self
    }

    /// Sets the configuration: timeouts, intervals and limits.
    ///
    /// Replaces all earlier settings, including the preset of a guest. If it replaces the preset of an
    /// [operator](Node::from_env), it logs a warning. [`configure`](Self::configure) changes single settings.
    pub fn config(self, config: Config) -> Self {
        self.operator_config.warn_if_replaced_by(&config);
        self.with_config(config)
    }

    fn with_config(mut self, config: Config) -> Self {
        let Config { has_tunnel, ignores_tunnel_dates, .. } = self.config;
        self.config = Config { has_tunnel, ignores_tunnel_dates, ..config };
        self
    }

    /// Changes single settings, and keeps the others: the defaults, an earlier [`config`](Self::config), or a preset.
    ///
    /// ```
    /// use distribute::{Cookie, Node};
    ///
    /// let builder = Node::member("shop@127.0.0.1:4370", Cookie::generate())
    ///     .configure(|config| config.max_message_size = 1 << 20);
    /// ```
    pub fn configure(self, change: impl FnOnce(&mut Config)) -> Self {
        let mut config = self.config.clone();
        change(&mut config);
        self.with_config(config)
    }

    /// Starts the node. Returns when the node is bound and can be dialled, without waiting for other nodes.
    ///
    /// Must be called within a tokio runtime with time enabled, and also I/O unless the network is in memory. Deriving
    /// keys from a passphrase cookie takes about 40 ms on a blocking thread. On an in-memory network it runs in place.
    ///
    /// # Errors
    /// [`StartError`] if the node cannot be started. The socket is closed then.
    ///
    /// # Cancel safety
    /// If the future is dropped, the node is not started.
    pub async fn start(self) -> Result<Node, StartError> {
        self.start_boxed().await
    }

    /// Keeps the code of the start and of the built-in services [in the library](crate::api::outline).
    fn start_boxed(self) -> Pin<Box<dyn Future<Output = Result<Node, StartError>> + Send>> {
        Box::pin(start::run(self))
    }
}

fn invalid_name((name, source): (String, ParseError)) -> StartError {
    StartError::InvalidName { name, source }
}

fn parse_zone(name: &str) -> Result<Label, ParseError> {
    // Files of variables leave such characters, and the node would be alone in its zone.
    if name.contains(|c: char| c.is_whitespace() || matches!(c, '\u{feff}' | '"' | '\'')) {
        return Err(ParseError::expected("a zone without white space and quotes"));
    }
    Label::parse_within(name.to_owned(), MAX_ZONE_LEN)
}
