//! Shortcuts: the packets of a relayed connection also take the direct path that has replaced it.
//!
//! A session ends unless its replaced connection closes gracefully, and the last relay may fail before that.

use std::io::IoSliceMut;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use quinn::AsyncUdpSocket;
use quinn::udp::{RecvMeta, Transmit};

use super::{RelayedSocket, peer_at};
use crate::transport::Connection;
use crate::transport::packets::{canonical, for_socket, is_established};
use crate::util::sync::lock;
use crate::wire::membership::ShortId;
use crate::wire::relay::{MAX_RELAYED_PACKET, SHORTCUT_PREFIX};

/// Time for which a shortcut outlives its connection, for the last packets.
const RETENTION: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct Shortcuts {
    /// The direct socket and its address.
    pub(super) socket: OnceLock<(Weak<dyn AsyncUdpSocket>, SocketAddr)>,
    /// Whether there are paths. Without any, sockets skip the lock.
    has_paths: AtomicBool,
    paths: Mutex<Vec<(ShortId, SocketAddr)>>,
}

impl Shortcuts {
    fn change(&self, change: impl FnOnce(&mut Vec<(ShortId, SocketAddr)>)) {
        let mut paths = lock(&self.paths);
        change(&mut paths);
        self.has_paths.store(!paths.is_empty(), Ordering::Relaxed);
    }

    fn find(&self, matches: impl Fn(&(ShortId, SocketAddr)) -> bool) -> Option<(ShortId, SocketAddr)> {
        if !self.has_paths.load(Ordering::Relaxed) {
            return None;
        }
        lock(&self.paths).iter().copied().rfind(matches)
    }

    /// Sends a copy of a packet, if its peer has a shortcut.
    pub(super) fn send(&self, peer: ShortId, packet: &[u8]) {
        let Some((_, address)) = self.find(|(other, _)| *other == peer) else { return };
        let Some((socket, own)) = self.socket.get().filter(|_| is_established(packet)) else { return };
        let Some(socket) = socket.upgrade() else { return };
        let destination = for_socket(address, *own);
        let contents = [SHORTCUT_PREFIX, packet].concat();
        let _ = socket.try_send(&Transmit {
            destination,
            ecn: None,
            contents: &contents,
            segment_size: None,
            src_ip: None,
        });
    }
}

impl RelayedSocket {
    /// Gives a relayed connection a shortcut to an address until it ends. The peer does the same.
    pub(crate) async fn keep_shortcut(self: Arc<Self>, relayed: Connection, address: SocketAddr) {
        let path = (peer_at(relayed.address()), address);
        self.shortcuts.change(|paths| paths.push(path));
        relayed.closed().await;
        tokio::time::sleep(RETENTION).await;
        self.shortcuts.change(|paths| {
            let at = paths.iter().position(|other| *other == path).expect("only this task removes its entry");
            paths.remove(at);
        });
    }

    /// Copies the packets of shortcuts from the datagrams of the direct socket, whose endpoint ignores them.
    pub(super) fn receive_shortcuts(&self, buffers: &[IoSliceMut<'_>], meta: &[RecvMeta]) {
        for (buffer, meta) in buffers.iter().zip(meta) {
            let Some((peer, _)) = self.shortcuts.find(|(_, address)| *address == canonical(meta.addr)) else {
                continue;
            };
            let datagrams = buffer[..meta.len].chunks(meta.stride.max(1));
            let packets = datagrams.filter_map(|datagram| datagram.strip_prefix(SHORTCUT_PREFIX));
            for packet in packets.filter(|packet| is_established(packet) && packet.len() <= MAX_RELAYED_PACKET.into()) {
                super::deliver(lock(&self.state), peer, Bytes::copy_from_slice(packet));
            }
        }
    }
}
