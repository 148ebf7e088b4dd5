//! NATs: routers that translate the addresses of a private network.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use tokio::time::Instant;

/// Public ports of mappings that cannot use the port of the socket.
const PUBLIC: RangeInclusive<u16> = 32_768..=49_151;

/// Behaviour of a NAT, a router between a private network and an outer one.
///
/// Requires the feature `sim`.
///
/// A host behind a NAT can send to outside addresses. The NAT replaces the source by its own public address and a port,
/// and remembers this *mapping*. Datagrams to this port are forwarded to the host if they come from an address to which
/// the host has sent (address and port-dependent filtering, RFC 4787). All others are dropped.
///
/// ```
/// use std::net::IpAddr;
///
/// use distribute::sim::{Nat, Network};
///
/// let internet = Network::new(1);
/// let home = internet.nat(IpAddr::from([203, 0, 113, 1]), Nat::easy());
/// let office = internet.nat(IpAddr::from([203, 0, 113, 2]), Nat::hard());
/// // Two hosts with the same private address.
/// let laptop = home.host(IpAddr::from([192, 168, 1, 2]));
/// let desktop = office.host(IpAddr::from([192, 168, 1, 2]));
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Nat {
    /// Whether each outside address and port gets another public port. Two hosts cannot open a direct path to each other
    /// if one of them is behind such a NAT, because they cannot predict this port.
    pub hard: bool,
    /// Whether the NAT drops unsolicited datagrams without any effect. The default is `true`.
    ///
    /// Linux without firewall rules also drops them, but remembers their source until
    /// [`mapping_timeout`](Self::mapping_timeout) after the last one. If a host then sends to this address from the same
    /// port, it gets another public port. Hole punching fails when both sides do not start at the same time.
    pub input_filter: bool,
    /// Time without datagrams after which a mapping is removed. The default is 30 s, as in Linux.
    pub mapping_timeout: Duration,
    /// Whether hosts behind the NAT can reach each other at their public addresses. The default is `false`.
    pub hairpinning: bool,
    /// Public ports that always lead to an address in the private network.
    pub forwards: BTreeMap<u16, SocketAddr>,
}

impl Nat {
    /// A NAT that uses the same public port for all datagrams of a socket (endpoint-independent mapping). This is the
    /// port of the socket, unless another host behind the NAT uses it.
    pub fn easy() -> Self {
        Self {
            hard: false,
            input_filter: true,
            mapping_timeout: Duration::from_secs(30),
            hairpinning: false,
            forwards: BTreeMap::new(),
        }
    }

    /// A NAT that uses another public port for each outside address and port (address and port-dependent mapping).
    pub fn hard() -> Self {
        Self { hard: true, ..Self::easy() }
    }

    /// Sets whether unsolicited datagrams have no effect.
    #[must_use]
    pub fn input_filter(mut self, enabled: bool) -> Self {
        self.input_filter = enabled;
        self
    }

    /// Sets the time after which an unused mapping is removed.
    #[must_use]
    pub fn mapping_timeout(mut self, timeout: Duration) -> Self {
        self.mapping_timeout = timeout;
        self
    }

    /// Sets whether hosts behind the NAT can reach each other at their public addresses.
    #[must_use]
    pub fn hairpinning(mut self, enabled: bool) -> Self {
        self.hairpinning = enabled;
        self
    }

    /// Forwards a public port to an address in the private network.
    #[must_use]
    pub fn forward(mut self, port: u16, to: SocketAddr) -> Self {
        self.forwards.insert(port, to);
        self
    }
}

/// The mappings of a NAT.
pub(super) struct Translator {
    pub(super) nat: Nat,
    /// By public port and outside address.
    mappings: BTreeMap<(u16, SocketAddr), Mapping>,
    next_port: u16,
    /// Whether sockets get their own port if it is free.
    keeps_ports: bool,
}

struct Mapping {
    /// The socket in the private network, or `None` for an unsolicited datagram to the NAT itself.
    inside: Option<SocketAddr>,
    used: Instant,
    kind: MappingKind,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum MappingKind {
    /// The host uses this port for all outside addresses.
    Shared,
    /// The host uses this port for one outside address.
    Single,
    /// The outside address sent the first datagram, to a forwarded port or to the NAT itself.
    Inbound,
}

impl Translator {
    pub(super) fn new(nat: Nat) -> Self {
        Self { nat, mappings: BTreeMap::new(), next_port: *PUBLIC.start(), keeps_ports: true }
    }

    /// Removes all mappings except those of forwarded ports. New ones get other ports.
    pub(super) fn rebind(&mut self) {
        self.mappings.retain(|_, mapping| mapping.kind == MappingKind::Inbound && mapping.inside.is_some());
        self.keeps_ports = false;
    }

    /// Returns the public port for a datagram to the outside, or `None` if all ports are in use.
    pub(super) fn outbound(&mut self, from: SocketAddr, to: SocketAddr, now: Instant) -> Option<u16> {
        self.expire(now);
        let mut all = self.mappings.iter_mut();
        if let Some(((port, _), mapping)) = all.find(|((_, peer), mapping)| *peer == to && mapping.inside == Some(from))
        {
            mapping.used = now;
            return Some(*port);
        }
        let (port, kind) = self.select_port(from, to)?;
        self.mappings.insert((port, to), Mapping { inside: Some(from), used: now, kind });
        Some(port)
    }

    /// Returns the socket that receives a datagram from the outside, if any.
    pub(super) fn inbound(&mut self, from: SocketAddr, port: u16, now: Instant) -> Option<SocketAddr> {
        self.expire(now);
        if let Some(mapping) = self.mappings.get_mut(&(port, from)) {
            mapping.used = now;
            return mapping.inside;
        }
        let inside = self.nat.forwards.get(&port).copied();
        let is_new = match inside {
            // The host has sent to this address before, from another port. It continues to use that port.
            Some(_) => !self.mappings.iter().any(|((_, peer), mapping)| *peer == from && mapping.inside == inside),
            None => !self.nat.input_filter,
        };
        if is_new {
            self.mappings.insert((port, from), Mapping { inside, used: now, kind: MappingKind::Inbound });
        }
        inside
    }

    fn select_port(&mut self, from: SocketAddr, to: SocketAddr) -> Option<(u16, MappingKind)> {
        let mut kind = MappingKind::Single;
        if !self.nat.hard {
            let is_shared = |mapping: &Mapping| mapping.inside == Some(from) && mapping.kind == MappingKind::Shared;
            let current = self.mappings.iter().find(|(_, mapping)| is_shared(mapping)).map(|((port, _), _)| *port);
            let preferred = current.or_else(|| self.keeps_ports.then_some(from.port()));
            match preferred.filter(|port| self.is_free(*port, from)) {
                // An unsolicited datagram from this address has taken the port.
                Some(port) if self.mappings.contains_key(&(port, to)) => {}
                Some(port) => return Some((port, MappingKind::Shared)),
                None => kind = MappingKind::Shared,
            }
        }
        let is_free = |port| self.is_free(port, from) && !self.mappings.contains_key(&(port, to));
        let (port, next) = free_port(self.next_port, PUBLIC, is_free)?;
        self.next_port = next;
        Some((port, kind))
    }

    /// Returns whether no other host uses a port. Behind a hard NAT, whether nothing uses it.
    fn is_free(&self, port: u16, from: SocketAddr) -> bool {
        let is_other = |inside: SocketAddr| self.nat.hard || inside != from;
        let mut at_port = self.mappings.iter().filter(|((used, _), _)| *used == port);
        let is_taken = at_port.any(|(_, mapping)| mapping.inside.is_some_and(is_other));
        !is_taken && !self.nat.forwards.get(&port).copied().is_some_and(is_other)
    }

    fn expire(&mut self, now: Instant) {
        let timeout = self.nat.mapping_timeout;
        self.mappings.retain(|_, mapping| now.duration_since(mapping.used) < timeout);
    }
}

/// Returns the first free port from `next` on, and the port after it. Continues at the start of the range.
pub(super) fn free_port(next: u16, range: RangeInclusive<u16>, is_free: impl Fn(u16) -> bool) -> Option<(u16, u16)> {
    let (first, last) = range.into_inner();
    let port = (next..=last).chain(first..next).find(|&port| is_free(port))?;
    Some((port, if port >= last { first } else { port + 1 }))
}
