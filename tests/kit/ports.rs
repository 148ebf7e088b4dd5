//! Ports for tests that bind the same address more than once.

use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::ops::Range;
use std::sync::Mutex;

/// These ports are below the ephemeral ports of Linux, macOS and Windows, so a bind to port 0 cannot take them.
const PORTS: Range<u16> = 10_000..32_768;

const BLOCK_LEN: u16 = 32;

/// Returns a free address that no other test gets, also in another process.
pub fn reserve_address(host: impl Into<IpAddr>) -> SocketAddr {
    static BLOCK: Mutex<Range<u16>> = Mutex::new(0..0);
    let host = host.into();
    let mut block = BLOCK.lock().unwrap();
    for _ in PORTS.step_by(BLOCK_LEN.into()) {
        if let Some(port) = block.find(|&port| is_free((host, port).into())) {
            return (host, port).into();
        }
        *block = claim_block();
    }
    panic!("no port of {host} is free");
}

/// A process owns a block of ports while it has bound the first one.
fn claim_block() -> Range<u16> {
    // The random start keeps a process away from the ports of one that has just ended.
    let blocks = PORTS.len() as u16 / BLOCK_LEN;
    let start = RandomState::new().hash_one(()) as u16 % blocks;
    let mut firsts = (start..start + blocks).map(|block| PORTS.start + block % blocks * BLOCK_LEN);
    let first = firsts.find(|&port| UdpSocket::bind((Ipv4Addr::LOCALHOST, port)).map(std::mem::forget).is_ok());
    let first = first.expect("a block of ports is free");
    first + 1..first + BLOCK_LEN
}

/// Returns a node name with a reserved port on loopback.
pub fn reserve_name(local: &str) -> String {
    format!("{local}@{}", reserve_address([127, 0, 0, 1]))
}

pub fn is_free(address: SocketAddr) -> bool {
    UdpSocket::bind(address).is_ok()
}
