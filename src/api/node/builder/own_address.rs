//! The address of a node: the host of a name that lacks one, and the address to bind.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{NodeBuilder, invalid_name};
use crate::api::discovery::{Seed, SeedSource};
use crate::config::Role;
use crate::error::{ParseError, StartError};
use crate::event_log::target;
use crate::id::{HostName, NodeName};
use crate::transport::Network;
use crate::transport::dns::Resolver;

/// Time limit for a source of seeds, and for a lookup. Without their result, the default route decides.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Addresses for documentation (RFC 5737, RFC 3849), to which only a default route leads.
const ELSEWHERE: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(198, 51, 100, 255)), IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1))];

impl NodeBuilder {
    /// Gives the name the address from which this machine reaches its cluster.
    pub(super) async fn add_host(&mut self) -> Result<(), StartError> {
        let name = self.name.as_ref().expect("the settings have checked the name").clone();
        let refuse = |expected| invalid_name((name.local().to_owned(), ParseError::expected(expected)));
        if self.vote_dir.is_some() {
            return Err(refuse("`local@host`, because a voter needs a name that stays the same after a restart"));
        }
        let seeds = self.current_seeds().await;
        let is_local = !seeds.is_empty() && seeds.iter().all(is_on_loopback);
        let listed = addresses(&self.network, seeds).await;
        let bound = self.bind.map(|address| address.ip()).filter(|ip| !ip.is_unspecified());
        let is_bound = |ip: IpAddr| match self.bind.map(|address| address.ip()) {
            Some(bound) if bound.is_unspecified() => bound.is_ipv6() || ip.is_ipv4(),
            bound => bound.is_none_or(|bound| bound == ip),
        };
        let is_usable = |ip: &IpAddr| (is_local || !ip.is_loopback()) && !is_link_local(*ip) && is_bound(*ip);
        let rank = |ip: &IpAddr| (matches!(ip, IpAddr::V4(ip) if ip.is_link_local()), ip.is_ipv6());
        let toward = |ip: &IpAddr| self.network.local_ip_toward(*ip).filter(is_usable);
        // The other nodes dial the address that DNS lists.
        let ip = (bound.filter(is_usable))
            .or_else(|| listed.iter().filter_map(toward).min_by_key(|own| (!listed.contains(own), own.is_ipv6())))
            .or_else(|| ELSEWHERE.iter().find_map(toward))
            .or_else(|| self.network.interface_addresses().into_iter().filter(is_usable).min_by_key(rank))
            .ok_or_else(|| {
                refuse("`local@host`, because the node would listen on no address that other machines reach")
            })?;
        let text = format!("{}@{}", name.local(), SocketAddr::new(ip, name.port()));
        tracing::info!(target: target::NODE, name = text, seeds = ?listed, "name has the address toward the cluster");
        self.name = NodeName::parse(&text).map_err(|source| invalid_name((text, source)));
        // The tool knows no host either, and asks on loopback.
        if self.bind.is_none() && !ip.is_loopback() && !self.flags.not_dialable {
            self.bind = Some((self.network.all_addresses(), name.port()).into());
        }
        Ok(())
    }

    async fn current_seeds(&self) -> Vec<Seed> {
        let query = |source: &Arc<dyn SeedSource>| {
            let source = source.clone();
            async move { timeout(LOOKUP_TIMEOUT, source.query()).await.ok()?.ok() }
        };
        let found = JoinSet::from_iter(self.discoveries.iter().map(query)).join_all().await;
        self.seeds
            .iter()
            .flatten()
            .cloned()
            .chain(found.into_iter().flatten().flatten())
            .map(Seed::without_name)
            .collect()
    }
}

/// A host name that only resolves to loopback does not count. Many systems do that for their own name.
fn is_on_loopback(seed: &Seed) -> bool {
    match seed {
        Seed::Address(address) => address.ip().to_canonical().is_loopback(),
        Seed::Dns { host, .. } => host == "localhost",
        _ => false,
    }
}

async fn addresses(network: &Network, seeds: Vec<Seed>) -> Vec<IpAddr> {
    let look_up = |seed| {
        let resolver = Resolver::new(network.clone());
        async move {
            match seed {
                Seed::Address(address) => vec![address],
                Seed::Dns { host, port } => resolver.resolve(&host, port, LOOKUP_TIMEOUT).await.unwrap_or_default(),
                _ => Vec::new(),
            }
        }
    };
    let found = JoinSet::from_iter(seeds.into_iter().map(look_up)).join_all().await;
    let mut addresses: Vec<_> = found.iter().flatten().map(|address| address.ip().to_canonical()).collect();
    addresses.sort_unstable();
    addresses
}

/// Returns the address to bind if the program has given none.
pub(super) fn default_bind(
    name: &NodeName,
    network: &Network,
    role: Role,
    is_dialable: bool,
) -> Result<SocketAddr, StartError> {
    if role == Role::Guest {
        return Ok((network.all_addresses(), 0).into());
    }
    let ip = match name.host_name() {
        HostName::Ip(ip) if !is_dialable || network.has_address(ip) => ip,
        // It may be late, or mistyped.
        HostName::Ip(ip) if is_private(ip) => {
            return Err(StartError::Bind {
                address: (ip, name.port()).into(),
                source: ErrorKind::AddrNotAvailable.into(),
            });
        }
        HostName::Dns(host) if host == "localhost" => Ipv4Addr::LOCALHOST.into(),
        // Most clouds translate a public address, and a DNS name may lead to a load balancer or a forwarded port.
        HostName::Ip(_) | HostName::Dns(_) => network.all_addresses(),
    };
    Ok((ip, name.port()).into())
}

fn is_private(ip: IpAddr) -> bool {
    ip.is_loopback()
        || match ip.to_canonical() {
            // VPNs use the shared addresses of RFC 6598.
            IpAddr::V4(ip) => ip.is_private() || ip.is_link_local() || matches!(ip.octets(), [100, 64..128, ..]),
            IpAddr::V6(ip) => ip.is_unique_local() || ip.is_unicast_link_local(),
        }
}

/// Such an address of IPv6 needs an interface, which a name cannot have.
fn is_link_local(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local())
}
