//! Addresses of other nodes.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Mutex;

use tokio::sync::Notify;

use super::Shared;
use crate::id::{HostName, NodeName};
use crate::util::sync::lock;

/// Maximum number of addresses of one name that a dial tries.
pub(crate) const MAX_ADDRESSES: usize = 8;

/// Addresses of nodes, in addition to their names. Each map has at most `max_known_peers` names.
#[derive(Debug, Default)]
pub(crate) struct KnownAddresses {
    /// Addresses that nodes advertise, or at which they were identified. The names without addresses also count as
    /// known peers.
    advertised: Mutex<BTreeMap<NodeName, Vec<SocketAddr>>>,
    /// Address of the last connection of each node with a DNS name.
    last: Mutex<BTreeMap<NodeName, SocketAddr>>,
    /// Result of the last lookup for each node with a DNS name.
    resolved: Mutex<BTreeMap<NodeName, Vec<SocketAddr>>>,
    advertised_changed: Notify,
}

impl Shared {
    /// Waits until a node has an advertised address besides the known ones, and returns it.
    pub(crate) async fn further_address(&self, peer: &NodeName, known: &[SocketAddr]) -> SocketAddr {
        loop {
            let changed = self.addresses_of_peers.advertised_changed.notified();
            if let Some(address) = self.advertised(peer).into_iter().find(|address| !known.contains(address)) {
                return address;
            }
            changed.await;
        }
    }

    /// Returns the addresses of the host of a node, as far as they are known, and its advertised ones.
    pub(super) fn addresses_to_dial(&self, peer: &NodeName) -> Vec<SocketAddr> {
        if self.members.member(peer).is_some_and(|member| member.outbound_only) {
            return Vec::new();
        }
        let named = match peer.host_name() {
            HostName::Ip(ip) => vec![SocketAddr::new(ip, peer.port())],
            HostName::Dns(_) => lock(&self.addresses_of_peers.resolved).get(peer).cloned().unwrap_or_default(),
        };
        [named, self.advertised(peer)].concat()
    }

    pub(crate) fn set_resolved(&self, peer: &NodeName, addresses: &[SocketAddr]) {
        let mut resolved = lock(&self.addresses_of_peers.resolved);
        resolved.remove(peer);
        if resolved.len() >= self.limits.known_peers {
            resolved.pop_first();
        }
        resolved.insert(peer.clone(), addresses.iter().copied().take(MAX_ADDRESSES).collect());
    }

    pub(crate) fn advertised(&self, peer: &NodeName) -> Vec<SocketAddr> {
        lock(&self.addresses_of_peers.advertised).get(peer).cloned().unwrap_or_default()
    }

    /// Returns the address of the last connection of a node with a DNS name. Another node may have it by now.
    pub(crate) fn last_address(&self, peer: &NodeName) -> Option<SocketAddr> {
        lock(&self.addresses_of_peers.last).get(peer).copied()
    }

    /// Records the address of a direct connection.
    pub(crate) fn set_last_address(&self, peer: &NodeName, address: SocketAddr) {
        if let Some(endpoint) = self.endpoint() {
            endpoint.faults().on_connected(peer);
        }
        let mut last = lock(&self.addresses_of_peers.last);
        if last.get(peer) == Some(&address) {
            return;
        }
        last.retain(|name, known| *known != address && name != peer);
        if matches!(peer.host_name(), HostName::Dns(_)) {
            if last.len() >= self.limits.known_peers {
                last.pop_first();
            }
            last.insert(peer.clone(), address);
        }
    }

    /// Forgets the last address of a node. Returns whether there was one.
    pub(crate) fn forget_last_address(&self, peer: &NodeName) -> bool {
        lock(&self.addresses_of_peers.last).remove(peer).is_some()
    }

    /// Stores the advertised addresses of a node, even if there are none: the keys also serve as the list of known
    /// peers.
    pub(crate) fn remember_addresses(&self, node: &NodeName, addresses: &[SocketAddr]) {
        let mut advertised = lock(&self.addresses_of_peers.advertised);
        advertised.remove(node);
        if advertised.len() >= self.limits.known_peers {
            advertised.pop_first();
        }
        advertised.insert(node.clone(), addresses.to_vec());
        if !addresses.is_empty() {
            self.addresses_of_peers.advertised_changed.notify_waiters();
        }
    }

    /// Returns the names of current and former peers and of this node: all nodes that may have session counters of this
    /// one.
    pub(crate) fn known_names(&self) -> Vec<NodeName> {
        let mut names: Vec<_> = self.sessions().iter().map(|session| session.peer.name().clone()).collect();
        names.push(self.id().name().clone());
        names.extend(self.members.snapshot().into_iter().map(|member| member.id.name().clone()));
        names.extend(lock(&self.addresses_of_peers.advertised).keys().cloned());
        names
    }

    /// Rates how likely an address belongs to a name: it may be a known address of that node, or only have the same
    /// port.
    pub(crate) fn address_score(&self, name: &NodeName, address: SocketAddr) -> u8 {
        let is_named = matches!(name.host_name(), HostName::Ip(ip) if SocketAddr::new(ip, name.port()) == address);
        let is_known = is_named || self.advertised(name).contains(&address);
        2 * u8::from(is_known) + u8::from(name.port() == address.port())
    }

    /// Adds addresses at which a node was reached, or which it advertises.
    pub(crate) fn add_addresses(&self, name: &NodeName, addresses: impl Iterator<Item = SocketAddr>) {
        let mut advertised = lock(&self.addresses_of_peers.advertised);
        if !advertised.contains_key(name) && advertised.len() >= self.limits.known_peers {
            advertised.pop_first();
        }
        let known = advertised.entry(name.clone()).or_default();
        for address in addresses {
            known.retain(|known| *known != address);
            known.insert(0, address);
        }
        known.truncate(MAX_ADDRESSES);
        self.addresses_of_peers.advertised_changed.notify_waiters();
    }
}
