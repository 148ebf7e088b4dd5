//! Routes of the operating system.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

/// Properties of the route to a peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Route {
    /// Whether the peer is on this machine.
    pub(crate) is_local: bool,
    /// Largest UDP payload that the interface sends, in bytes, if the system reports it.
    pub(crate) mtu: Option<u16>,
}

impl Route {
    pub(crate) fn to(peer: SocketAddr) -> Self {
        let ip = peer.ip().to_canonical();
        let socket = connect(peer).ok();
        // The system sends to its own address from that address. A successful `bind` proves nothing, because Linux
        // allows all addresses with `ip_nonlocal_bind`.
        let is_own = socket.as_ref().and_then(|socket| socket.local_addr().ok()).is_some_and(|own| own.ip() == ip);
        Self { is_local: is_own || ip.is_loopback(), mtu: socket.and_then(|socket| max_payload(&socket, ip)) }
    }
}

/// Returns the IP address from which this machine sends packets to `peer`, for the name of a node.
///
/// Pass the address of a seed, or any other address in the network of the cluster. The function reads the routing table
/// of the operating system. It sends nothing and does not block, and `peer` need not exist.
///
/// Behind a NAT or a published port of a container, the result is the private address, which other hosts cannot dial.
/// Name the node by the address of the host instead, and use [`NodeBuilder::bind`](crate::node::NodeBuilder::bind).
///
/// ```
/// use std::net::SocketAddr;
///
/// use distribute::node::{DEFAULT_PORT, local_ip_toward};
///
/// let seed: SocketAddr = "127.0.0.1:4371".parse()?; // in production: "10.0.0.2:4370"
/// // `SocketAddr` prints the brackets that an IPv6 address needs.
/// let own = SocketAddr::new(local_ip_toward(seed)?, DEFAULT_PORT);
/// assert_eq!(format!("shop@{own}"), "shop@127.0.0.1:4370");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// # Errors
/// The error of the operating system if it has no route to `peer`, or does not support its IP version.
pub fn local_ip_toward(peer: SocketAddr) -> io::Result<IpAddr> {
    Ok(connect(peer)?.local_addr()?.ip())
}

/// Returns whether this machine has an address. An unrelated error, such as a lack of descriptors, counts as `true`.
pub(crate) fn has_address(ip: IpAddr) -> bool {
    use io::ErrorKind::{AddrNotAvailable, InvalidInput, NetworkUnreachable};
    let connected = connect_from(ip, (ip, 9).into());
    !connected.is_err_and(|error| matches!(error.kind(), AddrNotAvailable | InvalidInput | NetworkUnreachable))
}

/// Like `has_address`, and also right with `ip_nonlocal_bind`, which lets a socket of IPv6 send from any address.
pub fn receives_at(ip: IpAddr) -> bool {
    has_address(ip) && (ip.to_canonical().is_ipv4() || Route::to((ip, 9).into()).is_local)
}

/// Returns the addresses of the running interfaces.
#[cfg(target_os = "linux")]
pub(crate) fn interface_addresses() -> Vec<IpAddr> {
    let interfaces = nix::ifaddrs::getifaddrs().into_iter().flatten();
    let running = interfaces.filter(|interface| interface.flags.contains(nix::net::if_::InterfaceFlags::IFF_RUNNING));
    let ip = |address: nix::sys::socket::SockaddrStorage| {
        address.as_sockaddr_in().map(|v4| v4.ip().into()).or_else(|| address.as_sockaddr_in6().map(|v6| v6.ip().into()))
    };
    running.filter_map(|interface| ip(interface.address?)).collect()
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn interface_addresses() -> Vec<IpAddr> {
    Vec::new()
}

/// Returns whether an address is only on interfaces that are down or unplugged. Linux keeps such an address, and sends
/// packets from it through other interfaces, although no response can return.
#[cfg(target_os = "linux")]
pub(crate) fn is_disconnected(ip: IpAddr) -> bool {
    use nix::net::if_::InterfaceFlags;
    use nix::sys::socket::SockaddrStorage;
    let is_same = |address: SockaddrStorage| match ip.to_canonical() {
        IpAddr::V4(ip) => address.as_sockaddr_in().is_some_and(|address| address.ip() == ip),
        IpAddr::V6(ip) => address.as_sockaddr_in6().is_some_and(|address| address.ip() == ip),
    };
    let Ok(interfaces) = nix::ifaddrs::getifaddrs() else { return false };
    let mut owners = interfaces.filter(|interface| interface.address.is_some_and(is_same)).peekable();
    owners.peek().is_some() && owners.all(|interface| !interface.flags.contains(InterfaceFlags::IFF_RUNNING))
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn is_disconnected(_: IpAddr) -> bool {
    false
}

/// Returns the error of the routing table for packets from `own` to `peer`. It does not show a firewall.
pub(crate) fn refusal(own: IpAddr, peer: SocketAddr) -> Option<io::Error> {
    use io::ErrorKind::{AddrNotAvailable, HostUnreachable, NetworkDown, NetworkUnreachable};
    // Linux sends packets from `::1` to other hosts, which drop them.
    if own.to_canonical().is_loopback() && !has_address(peer.ip()) {
        return Some(NetworkUnreachable.into());
    }
    let connected = if own.is_unspecified() { connect(peer) } else { connect_from(own, peer) };
    connected
        .err()
        .filter(|error| matches!(error.kind(), AddrNotAvailable | HostUnreachable | NetworkDown | NetworkUnreachable))
}

/// Connecting a UDP socket sends nothing, but selects a route.
fn connect(peer: SocketAddr) -> io::Result<UdpSocket> {
    connect_from(unspecified(peer.ip().to_canonical()), peer)
}

/// Returns the address that stands for all addresses of the same IP version.
pub(crate) fn unspecified(like: IpAddr) -> IpAddr {
    if like.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() }
}

fn connect_from(own: IpAddr, mut peer: SocketAddr) -> io::Result<UdpSocket> {
    peer.set_ip(peer.ip().to_canonical());
    let socket = UdpSocket::bind((own.to_canonical(), 0))?;
    socket.connect(peer)?;
    Ok(socket)
}

#[cfg(any(target_os = "linux", target_os = "android"))]
fn max_payload(socket: &UdpSocket, peer: IpAddr) -> Option<u16> {
    use rustix::net::sockopt::{ip_mtu, ipv6_mtu};
    let (mtu, headers) = if peer.is_ipv4() { (ip_mtu(socket), 28) } else { (ipv6_mtu(socket), 48) };
    Some(mtu.ok()?.saturating_sub(headers).try_into().unwrap_or(u16::MAX))
}

#[cfg(not(any(target_os = "linux", target_os = "android")))]
fn max_payload(_: &UdpSocket, _: IpAddr) -> Option<u16> {
    None
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// Set in the process that runs in a network namespace.
    const INSIDE: &str = "DISTRIBUTE_TEST_IN_NAMESPACE";

    fn route(ip: &str) -> Route {
        Route::to((ip.parse::<IpAddr>().unwrap(), 9).into())
    }

    #[test]
    fn loopback_addresses_are_local() {
        for ip in ["127.0.0.1", "127.0.0.2", "::ffff:127.0.0.1"] {
            assert!(route(ip).is_local, "{ip}");
        }
        // Reserved for documentation (RFC 5737).
        assert!(!route("192.0.2.1").is_local);
    }

    #[test]
    fn local_ip_toward_mapped_address_is_ipv4() {
        let peer = "[::ffff:127.0.0.1]:4370".parse().unwrap();
        assert_eq!(local_ip_toward(peer).unwrap(), Ipv4Addr::LOCALHOST);
    }

    /// Runs itself in a network namespace. Without one, there is nothing to test.
    #[test]
    fn other_host_is_not_local_although_its_address_can_be_bound() {
        if std::env::var_os(INSIDE).is_some() {
            UdpSocket::bind("192.0.2.2:0").unwrap();
            assert_eq!(route("192.0.2.2"), Route { is_local: false, mtu: Some(8972) });
            let toward = |peer: &str| local_ip_toward(peer.parse().unwrap()).map_err(|error| error.kind());
            assert_eq!(toward("192.0.2.2:4370"), Ok([192, 0, 2, 1].into()));
            assert_eq!(toward("198.51.100.1:4370"), Err(io::ErrorKind::NetworkUnreachable));
            return assert!(route("192.0.2.1").is_local);
        }
        let setup = "ip link set lo up && ip link add name near mtu 9000 type veth peer name far mtu 9000 && \
            ip address add 192.0.2.1/24 dev near && ip link set near up && ip link set far up && \
            echo 1 >/proc/sys/net/ipv4/ip_nonlocal_bind && exec \"$@\"";
        let unshare = || {
            let mut command = Command::new("unshare");
            command.args(["--user", "--map-root-user", "--net", "sh", "-c", setup, "sh"]).env(INSIDE, "1");
            command
        };
        if unshare().arg("true").output().is_ok_and(|output| output.status.success()) {
            let test = "transport::path::route::tests::other_host_is_not_local_although_its_address_can_be_bound";
            let output = unshare().arg(std::env::current_exe().unwrap()).args(["--exact", test]).output().unwrap();
            let text = String::from_utf8_lossy(&output.stdout);
            assert!(text.contains("test result: ok. 1 passed"), "{text}");
        }
    }
}
