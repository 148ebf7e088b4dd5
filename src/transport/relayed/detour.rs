//! Detours: the packets of a direct connection pass through relays while its path fails.
//!
//! A session ends with a lost connection, because data in flight may be lost with it. A detour keeps the connection
//! alive until the path works again, or until the connection has been closed gracefully. QUIC does not notice it: the
//! packets leave through the socket as well, and arrive with the direct address of the peer.
//!
//! A node that receives nothing on the direct path is *cut off*. It uses the detour and marks its packets, so that the
//! peer uses it too. A relay can invent such packets. That causes duplicates, but the next direct packet ends the state.
//!
//! A path that passes only some packets would end each detour at once. If a connection fails again after its detour, the
//! path is therefore *unreliable*, and its node stays cut off until it has replaced the connection.

use std::collections::{HashMap, VecDeque};
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};

use super::{MAX_ARRIVED, RelayedSocket, is_recent};
use crate::transport::packets::{canonical, for_socket, is_established};
use crate::transport::path::grade::Grade;
use crate::util::clock::now;
use crate::util::sync::lock;
use crate::wire::membership::ShortId;
use crate::wire::relay::DetourPacket;

/// Number of packets that must cause a response. Fewer may all be acknowledgements.
const MIN_UNANSWERED: u32 = 3;

/// Time for which a cut-off node waits for the direct path before it replaces the connection.
const REPLACE_DELAY: Duration = Duration::from_secs(5);

/// Time for which a path is kept after its last check. The last packets of a closed connection need it.
const PATH_RETENTION: Duration = Duration::from_secs(5);

/// Time from the start of a detour after which a failure of the connection is a new one.
const SETUP_TIME: Duration = Duration::from_secs(1);

/// Result of the check of a direct connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PathState {
    Works,
    /// Packets arrive, but the peer has reported within [`PATH_RETENTION`] that it is cut off.
    PeerCutOff,
    /// Nothing arrives, so both nodes need connections to relays.
    Silent,
    /// Packets arrive only through relays.
    Detoured,
    /// Packets have arrived only through relays for [`REPLACE_DELAY`].
    Broken,
}

/// The paths of a node that are punched, or have failed.
#[derive(Debug, Default)]
pub(crate) struct Detours {
    /// Whether there are paths. Without any, sockets skip the lock.
    has_paths: AtomicBool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    paths: HashMap<SocketAddr, Path>,
    /// Latest address of each peer in `paths`.
    addresses: HashMap<ShortId, SocketAddr>,
    arrived: VecDeque<(SocketAddr, Bytes)>,
    /// Waker of the endpoint, which waits for packets.
    reader: Option<Waker>,
}

#[derive(Debug)]
struct Path {
    peer: ShortId,
    added: Instant,
    is_unreliable: bool,
    checked: Instant,
    last_direct: Instant,
    /// Number of packets sent since `last_direct`, and the time at which it reached [`MIN_UNANSWERED`].
    unanswered: (u32, Option<Instant>),
    cut_off_since: Option<Instant>,
    /// Time of the last packet through a relay since the direct path last worked.
    last_detoured: Option<Instant>,
    /// Time at which the peer last reported that it is cut off.
    peer_cut_off: Option<Instant>,
}

impl Path {
    fn new(peer: ShortId, now: Instant) -> Self {
        Self {
            peer,
            added: now,
            is_unreliable: false,
            checked: now,
            last_direct: now,
            unanswered: (0, None),
            cut_off_since: None,
            last_detoured: None,
            peer_cut_off: None,
        }
    }
}

impl Detours {
    /// Uses the detour of a path at once, because one of its directions has failed.
    pub(crate) fn start(&self, peer: ShortId, address: SocketAddr, now: Instant) {
        let mut state = lock(&self.state);
        let path = self.keep(&mut state, peer, address, now);
        path.cut_off_since.get_or_insert(now);
        path.peer_cut_off = Some(now);
    }

    /// Records that this node has found the connection to an address unresponsive.
    pub(crate) fn on_failure(&self, address: SocketAddr, now: Instant) {
        if let Some(path) = lock(&self.state).paths.get_mut(&address) {
            path.is_unreliable |= path.added + SETUP_TIME <= now && path.cut_off_since.is_none();
        }
    }

    /// Returns a path, which then stays for [`PATH_RETENTION`].
    fn keep<'a>(&self, state: &'a mut State, peer: ShortId, address: SocketAddr, now: Instant) -> &'a mut Path {
        self.has_paths.store(true, Ordering::Relaxed);
        state.addresses.insert(peer, address);
        let path = state.paths.entry(address).or_insert_with(|| Path::new(peer, now));
        path.peer = peer;
        path.checked = now;
        path
    }

    /// Returns the state of the path to a peer. The path has a detour as long as it is checked regularly.
    pub(crate) fn check(&self, peer: ShortId, address: SocketAddr, rtt: Duration, now: Instant) -> PathState {
        let mut state = lock(&self.state);
        let path = self.keep(&mut state, peer, address, now);
        if path.unanswered.1.is_some_and(|since| since + Grade::Silent.after(rtt) <= now) {
            path.cut_off_since.get_or_insert(now);
        }
        // The relay has failed, or the peer is of a release without this detour.
        if path.last_detoured.max(path.cut_off_since).is_some_and(|at| at + REPLACE_DELAY <= now) {
            path.is_unreliable = false;
        }
        match (path.cut_off_since, path.last_detoured) {
            (None, _) if path.peer_cut_off.is_some_and(|at| now < at + PATH_RETENTION) => PathState::PeerCutOff,
            (None, _) => PathState::Works,
            (Some(_), None) => PathState::Silent,
            (Some(since), Some(last)) if since + REPLACE_DELAY <= last => PathState::Broken,
            (Some(_), Some(_)) => PathState::Detoured,
        }
    }

    /// Returns whether packets to or from an address have just taken its detour.
    pub(crate) fn is_in_use(&self, address: SocketAddr, now: Instant) -> bool {
        let state = lock(&self.state);
        state.paths.get(&address).is_some_and(|path| is_recent(path.last_detoured, now))
    }

    /// Removes the paths that are not checked any more. Returns whether any are left.
    pub(crate) fn remove_expired(&self, now: Instant) -> bool {
        let State { paths, addresses, .. } = &mut *lock(&self.state);
        paths.retain(|_, path| now < path.checked + PATH_RETENTION);
        addresses.retain(|peer, address| paths.get(address).is_some_and(|path| path.peer == *peer));
        self.has_paths.store(!paths.is_empty(), Ordering::Relaxed);
        !paths.is_empty()
    }

    /// Passes a packet from a relay to the endpoint.
    pub(super) fn receive(&self, peer: ShortId, DetourPacket { is_cut_off, packet }: DetourPacket, now: Instant) {
        let mut state = lock(&self.state);
        let State { paths, addresses, arrived, reader } = &mut *state;
        let Some((address, path)) = addresses.get(&peer).and_then(|at| Some((*at, paths.get_mut(at)?))) else { return };
        if !is_established(&packet) || arrived.len() >= MAX_ARRIVED {
            return;
        }
        path.last_detoured = Some(now);
        if is_cut_off {
            path.peer_cut_off = Some(now);
        }
        if !is_recent(Some(path.last_direct), now) {
            path.cut_off_since.get_or_insert(now);
        }
        arrived.push_back((address, packet));
        let reader = reader.take();
        drop(state);
        if let Some(waker) = reader {
            waker.wake();
        }
    }

    /// Records a sent packet. If it needs the detour, returns the peer and whether this node is cut off.
    fn on_sent(&self, to: SocketAddr) -> Option<(ShortId, bool)> {
        let mut state = lock(&self.state);
        let path = state.paths.get_mut(&canonical(to))?;
        let now = now();
        path.unanswered.0 = path.unanswered.0.saturating_add(1);
        if path.unanswered.0 == MIN_UNANSWERED {
            path.unanswered.1 = Some(now);
        }
        let is_cut_off = path.cut_off_since.is_some();
        (is_cut_off || is_recent(path.peer_cut_off, now)).then_some((path.peer, is_cut_off))
    }

    fn on_received(&self, packets: &[RecvMeta]) {
        let (mut state, now) = (lock(&self.state), now());
        for packet in packets {
            if let Some(path) = state.paths.get_mut(&canonical(packet.addr)) {
                path.last_direct = now;
                path.unanswered = (0, None);
                if !path.is_unreliable {
                    path.cut_off_since = None;
                    path.last_detoured = None;
                }
            }
        }
    }
}

/// The socket of a node, with the detours and shortcuts of its connections.
#[derive(Debug)]
pub(in crate::transport) struct DetourSocket {
    direct: Arc<dyn AsyncUdpSocket>,
    relayed: Arc<RelayedSocket>,
    own: SocketAddr,
}

impl DetourSocket {
    pub(in crate::transport) fn wrap(
        direct: Arc<dyn AsyncUdpSocket>,
        relayed: Arc<RelayedSocket>,
    ) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        let own = direct.local_addr()?;
        relayed.shortcuts.socket.get_or_init(|| (Arc::downgrade(&direct), own));
        Ok(Arc::new(Self { own, direct, relayed }))
    }

    fn has_paths(&self) -> bool {
        self.relayed.detours.has_paths.load(Ordering::Relaxed)
    }
}

impl AsyncUdpSocket for DetourSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.direct.clone().create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.direct.try_send(transmit)?;
        if self.has_paths()
            && is_established(transmit.contents)
            && let Some((peer, is_cut_off)) = self.relayed.detours.on_sent(transmit.destination)
        {
            for packet in transmit.contents.chunks(transmit.segment_size.unwrap_or(transmit.contents.len())) {
                self.relayed.send(peer, &DetourPacket::encode(is_cut_off, packet));
            }
        }
        Ok(())
    }

    /// A packet from a relay has arrived on this socket too, so the endpoint is polled after each new path.
    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let direct = self.direct.poll_recv(cx, bufs, meta);
        if let Poll::Ready(Ok(count)) = direct {
            self.relayed.receive_shortcuts(bufs, &meta[..count]);
        }
        if !self.has_paths() {
            return direct;
        }
        let mut count = match direct {
            Poll::Ready(Ok(count)) => count,
            Poll::Ready(Err(error)) => return Poll::Ready(Err(error)),
            Poll::Pending => 0,
        };
        self.relayed.detours.on_received(&meta[..count]);
        let mut state = lock(&self.relayed.detours.state);
        for (buf, meta) in bufs.iter_mut().zip(meta).skip(count) {
            let Some((addr, packet)) = state.arrived.pop_front() else { break };
            let addr = for_socket(addr, self.own);
            let len = packet.len().min(buf.len());
            buf[..len].copy_from_slice(&packet[..len]);
            *meta = RecvMeta { addr, len, stride: len, ecn: None, dst_ip: None };
            count += 1;
        }
        if count > 0 {
            return Poll::Ready(Ok(count));
        }
        state.reader = Some(cx.waker().clone());
        Poll::Pending
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.direct.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.direct.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.direct.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.direct.may_fragment()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The connection fails again after its detour. Returns whether a direct packet ends the next detour after some time.
    fn recovers(failure: Duration, silence: Duration) -> bool {
        let detours = Detours::default();
        let peer = ShortId(1);
        let packets = [RecvMeta { addr: ([10, 0, 0, 1], 1).into(), ..RecvMeta::default() }];
        let address = packets[0].addr;
        let start = now();
        detours.start(peer, address, start);
        detours.on_received(&packets);
        detours.on_failure(address, start + failure);
        detours.start(peer, address, start + failure);
        let check = || detours.check(peer, address, Duration::ZERO, start + failure + silence);
        assert_eq!(check(), PathState::Silent);
        detours.on_received(&packets);
        check() != PathState::Silent
    }

    #[test]
    fn path_is_unreliable_after_a_new_failure_and_until_its_relay_is_silent() {
        let moment = Duration::from_millis(1);
        assert!(recovers(SETUP_TIME - moment, Duration::ZERO));
        assert!(!recovers(SETUP_TIME, Duration::ZERO));
        assert!(!recovers(SETUP_TIME, REPLACE_DELAY - moment));
        assert!(recovers(SETUP_TIME, REPLACE_DELAY));
    }
}
