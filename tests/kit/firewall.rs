//! A firewall between processes that needs no privileges: each node is behind a forwarded port on its own loopback
//! address.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::net::UdpSocket;
use tokio::runtime::Runtime;

use crate::ports::reserve_address;

/// Source address of the tool.
const TOOL: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

pub struct Firewall {
    runtime: Runtime,
    cut: Arc<Mutex<Cut>>,
    path: Path,
}

/// One direction between two nodes.
#[derive(Clone, Copy)]
struct Path {
    /// Larger packets are truncated, so the nodes discard them.
    max_packet_size: usize,
    delay: Duration,
    /// Number of packets of which the last one is lost.
    loss_period: Option<u64>,
    packets: u64,
}

impl Path {
    async fn send(&mut self, socket: &Arc<UdpSocket>, packet: &[u8], to: SocketAddr) {
        self.packets += 1;
        if self.loss_period.is_some_and(|period| self.packets.is_multiple_of(period)) {
            return;
        }
        if self.delay.is_zero() {
            socket.send_to(packet, to).await.unwrap();
            return;
        }
        let delay = tokio::time::sleep(self.delay);
        let socket = socket.clone();
        let packet = packet.to_vec();
        tokio::spawn(async move {
            delay.await;
            socket.send_to(&packet, to).await.unwrap();
        });
    }
}

#[derive(Clone, Copy, Default)]
enum Cut {
    #[default]
    Nothing,
    Host(IpAddr),
    Pair([IpAddr; 2]),
}

impl Cut {
    fn separates(self, ends: [IpAddr; 2]) -> bool {
        match self {
            Self::Nothing => false,
            Self::Host(host) => ends.contains(&host),
            Self::Pair(pair) => pair.iter().all(|host| ends.contains(host)),
        }
    }
}

impl Firewall {
    #[expect(clippy::new_without_default, reason = "it starts threads")]
    pub fn new() -> Self {
        let path = Path { max_packet_size: u16::MAX.into(), delay: Duration::ZERO, loss_period: None, packets: 0 };
        Self { runtime: Runtime::new().unwrap(), cut: Arc::default(), path }
    }

    /// Returns a firewall that delays the packets in each direction, and drops one in `loss_period`. Like a long
    /// path, it carries no large packets.
    pub fn lossy(delay: Duration, loss_period: u64) -> Self {
        Self { path: Path { max_packet_size: 2048, delay, loss_period: Some(loss_period), packets: 0 }, ..Self::new() }
    }

    /// Drops all packets between this host and other nodes from now on.
    pub fn isolate(&self, host: IpAddr) {
        *self.cut.lock().unwrap() = Cut::Host(host);
    }

    /// Drops only the packets between these hosts from now on.
    pub fn separate(&self, pair: [IpAddr; 2]) {
        *self.cut.lock().unwrap() = Cut::Pair(pair);
    }

    pub fn open(&self) {
        *self.cut.lock().unwrap() = Cut::Nothing;
    }

    /// Returns the address for the name of a node, and the address to which the node must bind.
    pub fn forward_port(&self, host: IpAddr) -> (SocketAddr, SocketAddr) {
        let outer = Arc::new(self.runtime.block_on(UdpSocket::bind((host, 0))).unwrap());
        let (outside, inside, cut) = (outer.local_addr().unwrap(), reserve_address(host), self.cut.clone());
        let passes = move |peer: IpAddr| peer == TOOL || !cut.lock().unwrap().separates([host, peer]);
        let mut path = self.path;
        self.runtime.spawn(async move {
            let (mut inner, mut packet) = (HashMap::new(), vec![0; path.max_packet_size]);
            while let Ok((length, peer)) = outer.recv_from(&mut packet).await {
                let socket =
                    inner.entry(peer).or_insert_with(|| return_path(outer.clone(), peer, path, passes.clone()));
                if passes(peer.ip()) {
                    path.send(socket, &packet[..length], inside).await;
                }
            }
        });
        (outside, inside)
    }
}

/// Returns a socket that represents a peer, and forwards the packets of the node to that peer.
fn return_path(
    outer: Arc<UdpSocket>,
    peer: SocketAddr,
    mut path: Path,
    passes: impl Fn(IpAddr) -> bool + Send + 'static,
) -> Arc<UdpSocket> {
    let socket = std::net::UdpSocket::bind((peer.ip(), 0)).unwrap();
    socket.set_nonblocking(true).unwrap();
    let socket = Arc::new(UdpSocket::from_std(socket).unwrap());
    let (inner, mut packet) = (socket.clone(), vec![0; path.max_packet_size]);
    tokio::spawn(async move {
        while let Ok((length, _)) = inner.recv_from(&mut packet).await {
            if passes(peer.ip()) {
                path.send(&outer, &packet[..length], peer).await;
            }
        }
    });
    socket
}
