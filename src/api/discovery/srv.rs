//! Discovery through SRV records (RFC 2782).

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use hickory_resolver::TokioResolver;
use hickory_resolver::config::{NameServerConfig, ResolveHosts, ResolverConfig};
use hickory_resolver::net::NetError;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::proto::rr::{Name, RData, Record, RecordType};
use hickory_resolver::system_conf::read_system_conf;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{Discovery, MAX_SEEDS, Seed};
use crate::error::ParseError;

/// Time limit for one query. With the usual 5 s, the node would cancel the discovery before a lost query is repeated.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

const DNS_NAME: ParseError = ParseError::expected("a DNS name without a port");

/// Discovery through the SRV records of a DNS name, for platforms that assign a port to each node, such as Nomad with
/// Consul, or ECS with Cloud Map. Requires the feature `srv`.
///
/// Each record is a seed, regardless of its priority and weight. Records with port 0 or the target `.` are skipped.
/// Nothing is cached: each round of the search reads the DNS settings of the system, and sends a new query. If that
/// fails, or the name has no records, the node logs `discovery failed` and tries again in the next round.
///
/// The queries use the network of the operating system, even for a node on an in-memory network.
///
/// If the platform lists only healthy instances, its health check must not wait for
/// [`Node::is_serving`](crate::Node::is_serving). Otherwise the first nodes never find each other.
///
/// ```
/// use distribute::Node;
/// use distribute::discovery::Srv;
///
/// # let cookie = distribute::Cookie::generate();
/// let builder = Node::member("shop@10.0.0.2:23817", cookie).discover(Srv::new("shop.service.consul")?).bootstrap_expect(3);
/// # Ok::<(), distribute::Error>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Srv {
    name: Name,
    name_server: Option<SocketAddr>,
}

impl Srv {
    /// Creates a discovery from a name such as `_shop._udp.example.com` or `shop.internal`. If the name ends with a dot,
    /// the resolver does not try its search list.
    ///
    /// # Errors
    /// Returns a [`ParseError`] if the text is no DNS name, or has a port.
    pub fn new(name: &str) -> Result<Self, ParseError> {
        if name.contains(':') || !matches!(Seed::parse_address(name), Ok(Seed::Dns { .. })) {
            return Err(DNS_NAME);
        }
        let name = Name::from_ascii(name).map_err(|_| DNS_NAME)?;
        Ok(Self { name, name_server: None })
    }

    /// Sends the queries to this DNS server, such as a Consul agent at `127.0.0.1:8600`. The default is the servers of
    /// the system.
    ///
    /// The server also resolves the targets of the records, at most 64 random ones in each round. The hosts in the names
    /// of nodes are still resolved by the system.
    ///
    /// ```
    /// let consul = distribute::discovery::Srv::new("shop.service.consul")?.name_server(([127, 0, 0, 1], 8600).into());
    /// # Ok::<_, distribute::Error>(())
    /// ```
    ///
    /// A second call replaces the server.
    #[must_use]
    pub fn name_server(mut self, address: SocketAddr) -> Self {
        self.name_server = Some(address);
        self
    }

    fn resolver(&self) -> Result<TokioResolver, NetError> {
        let mut builder = match self.name_server {
            Some(address) => TokioResolver::builder_with_config(config_for(address), TokioRuntimeProvider::default()),
            None => {
                let (mut config, options) = read_system_conf()?;
                // The servers are asked at the same time, and a general one may deny a private name first.
                for server in &mut config.name_servers {
                    server.trust_negative_responses = false;
                }
                TokioResolver::builder_with_config(config, TokioRuntimeProvider::default()).with_options(options)
            }
        };
        let options = builder.options_mut();
        options.cache_size = 0;
        options.timeout = QUERY_TIMEOUT;
        options.use_hosts_file = ResolveHosts::Never;
        builder.build()
    }
}

impl Discovery for Srv {
    async fn seeds(&self) -> io::Result<Vec<Seed>> {
        let failed = |error| io::Error::other(format!("cannot look up the SRV records of {}: {error}", self.name));
        let resolver = self.resolver().map_err(failed)?;
        let records = resolver.srv_lookup(self.name.clone()).await.map_err(failed)?;
        let mut seeds: Vec<_> = records.answers().iter().filter_map(seed_of).collect();
        if self.name_server.is_some() {
            seeds = resolve_targets(&resolver, seeds).await;
        }
        if seeds.is_empty() {
            return Err(io::Error::other(format!("no SRV record of {} has a target with an address", self.name)));
        }
        Ok(seeds)
    }
}

fn config_for(address: SocketAddr) -> ResolverConfig {
    let mut server = NameServerConfig::udp_and_tcp(address.ip());
    for connection in &mut server.connections {
        connection.port = address.port();
    }
    ResolverConfig::from_parts(None, Vec::new(), vec![server])
}

fn seed_of(record: &Record) -> Option<Seed> {
    let RData::SRV(service) = &record.data else { return None };
    Seed::parse_address(&format!("{}:{}", service.target.to_ascii(), service.port)).ok()
}

/// Returns the addresses of DNS seeds. Failed lookups are skipped, because a record may belong to a stopped node.
async fn resolve_targets(resolver: &TokioResolver, mut targets: Vec<Seed>) -> Vec<Seed> {
    fastrand::shuffle(&mut targets);
    let mut lookups = JoinSet::new();
    for target in targets.into_iter().take(MAX_SEEDS) {
        let Seed::Dns { host, port } = target else { continue };
        // Separate lookups, because some servers never respond to one of the two types.
        for kind in [RecordType::A, RecordType::AAAA] {
            let resolver = resolver.clone();
            let host = host.clone();
            lookups.spawn(async move {
                let Ok(Ok(found)) = timeout(QUERY_TIMEOUT, resolver.lookup(host, kind)).await else {
                    return Vec::new();
                };
                let ips = found.answers().iter().filter_map(|record| record.data.ip_addr());
                ips.map(|ip| Seed::Address((ip, port).into())).collect()
            });
        }
    }
    lookups.join_all().await.concat()
}
