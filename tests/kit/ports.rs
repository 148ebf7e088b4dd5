//! Ports for tests that bind the same address more than once.

use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::ops::Range;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, Ordering};

/// These ports are below the ephemeral ports of Linux, macOS and Windows, so a bind to port 0 cannot take them.
const PORTS: Range<u16> = 10_000..32_768;

/// Returns a free address that no other test of this process gets.
pub fn reserve_address(host: impl Into<IpAddr>) -> SocketAddr {
    // The random start separates test processes that run at the same time.
    static NEXT: LazyLock<AtomicU32> = LazyLock::new(|| u32::from(RandomState::new().hash_one(()) as u16).into());
    let host = host.into();
    let ports = PORTS.map(|_| PORTS.start + (NEXT.fetch_add(1, Ordering::Relaxed) % PORTS.len() as u32) as u16);
    ports.map(|port| SocketAddr::new(host, port)).find(|&address| is_free(address)).expect("a port is free")
}

/// Returns a node name with a reserved port on loopback.
pub fn reserve_name(local: &str) -> String {
    format!("{local}@{}", reserve_address([127, 0, 0, 1]))
}

pub fn is_free(address: SocketAddr) -> bool {
    UdpSocket::bind(address).is_ok()
}
