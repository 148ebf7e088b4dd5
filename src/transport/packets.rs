//! Rules for packets and their addresses, which the layers of the socket share.

use std::net::{IpAddr, SocketAddr};

/// Size up to which the task of the endpoint also runs the connection of a single datagram from a tunnel, in bytes.
#[cfg(feature = "tunnel")]
pub(super) const MAX_DIRECT_DATAGRAM: usize = 8 * 1024;

/// Returns whether a QUIC packet has a short header. A handshake takes no detour, because it tests the direct path.
pub(super) fn is_established(packet: &[u8]) -> bool {
    packet.first().is_some_and(|first| first & 0x80 == 0)
}

/// Converts the mapped form of an IPv4 address, which an IPv6 socket returns, to the plain one.
pub(super) fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// Returns an address in the form of the socket that is bound to `own`.
pub(super) fn for_socket(address: SocketAddr, own: SocketAddr) -> SocketAddr {
    match address.ip() {
        IpAddr::V4(ip) if own.is_ipv6() => (ip.to_ipv6_mapped(), address.port()).into(),
        _ => address,
    }
}
