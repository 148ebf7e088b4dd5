//! Sockets for relayed connections: QUIC connections whose packets travel through a relay.
//!
//! A relayed connection is an ordinary connection of an endpoint whose socket is a [`RelayedSocket`]. The socket sends
//! and receives packets as datagrams of *relay connections*. The address of a peer is virtual: see [`relayed_address`].
//!
//! Both ends have connections to two or three common relays. Packets go through one of them, or through all if the peer
//! has acknowledged nothing for the time of [`Grade::Failed`]. QUIC ignores the duplicates. A relay can invent datagrams in the
//! name of any peer, but no acknowledgements, so it cannot keep traffic that it does not deliver.

pub(crate) mod detour;
mod shortcut;

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::sync::Notify;

use self::detour::Detours;
use self::shortcut::Shortcuts;
use super::Connection;
use super::path::grade::Grade;
use crate::id::{NodeName, relayed_address};
use crate::util::clock::now;
use crate::util::sync::lock;
use crate::wire::membership::ShortId;
use crate::wire::relay::{DetourPacket, Part, RelayDatagram, encode};

/// Time between the arrival of a packet and the check whether QUIC has found an acknowledgement in it.
const ACK_CHECK_DELAY: Duration = Duration::from_millis(20);

/// Time after which a route tries a relay again that is much nearer than its own. Its packets wait if that one still fails,
/// so the time doubles with each try.
const RETURN_DELAY: Duration = Duration::from_secs(20);

/// A relay is much nearer if it halves the round trip, and saves at least this time.
const MIN_SAVING: Duration = Duration::from_millis(20);

/// Maximum number of received packets that wait for QUIC. Later ones are dropped.
const MAX_ARRIVED: usize = 1024;

/// Maximum number of peers behind one relay.
const MAX_PEERS: usize = 4096;

/// Number of peers that are removed at once at [`MAX_PEERS`]. This spreads the cost of the search, because a relay can
/// invent a peer for each datagram.
const EVICTED_PEERS: usize = MAX_PEERS / 16;

/// Maximum number of first parts that wait for the second part of their packet, per relay. A relay interleaves
/// the datagrams of up to 64 senders.
const MAX_PARTS: usize = 64;

/// Time for which a part waits for the other one. Packet numbers repeat, so a part that stayed would corrupt a later
/// packet, whose second part would stay in turn.
const PART_TIMEOUT: Duration = Duration::from_millis(200);

/// Socket of the relayed connections of a node.
#[derive(Debug, Default)]
pub(crate) struct RelayedSocket {
    state: Mutex<State>,
    pub(crate) detours: Detours,
    shortcuts: Shortcuts,
}

#[derive(Debug, Default)]
struct State {
    relays: BTreeMap<NodeName, Relay>,
    /// Names of the relays through which each peer can be reached, in ascending order. An index of `Relay::peers`.
    relays_by_peer: HashMap<ShortId, Vec<NodeName>>,
    /// Peers with an established connection.
    routes: HashMap<ShortId, Route>,
    arrived: VecDeque<(ShortId, Bytes)>,
    /// Waker of the endpoint, which waits for packets.
    reader: Option<Waker>,
    next_number: u16,
}

/// The selected relay for a peer.
#[derive(Debug, Default)]
struct Route {
    relay: Option<NodeName>,
    selected_at: Option<Instant>,
    /// Number of times in a row that it has tried a nearer relay in vain.
    returns: u32,
    /// Whether the selected relay is such a try.
    has_returned: bool,
    /// A nearer relay that has reported that it reaches the peer.
    offered: Option<NodeName>,
    /// Time at which the last acknowledgement from the peer was due.
    acknowledged: Option<Instant>,
    /// Notified by each packet in the name of the peer.
    arrival: Arc<Notify>,
    connections: usize,
}

/// A relay connection, from the side of its dialler.
#[derive(Debug)]
struct Relay {
    connection: Connection,
    /// That of the handshake, because later ones include queues and outages.
    rtt: Duration,
    /// Peers that can be reached through this relay, with the time of the last packet from them.
    peers: HashMap<ShortId, Option<Instant>>,
    /// Parts that arrived before the other part of their packet.
    parts: VecDeque<(Instant, RelayDatagram)>,
    used: Instant,
}

impl RelayedSocket {
    /// Adds a connection to a relay. It replaces the earlier one, for the same peers.
    pub(crate) fn add_relay(&self, relay: NodeName, connection: Connection) {
        let rtt = connection.path().rtt;
        let mut state = lock(&self.state);
        let peers = state.relays.remove(&relay).map(|relay| relay.peers).unwrap_or_default();
        state.relays.insert(relay, Relay { rtt, connection, peers, parts: VecDeque::new(), used: now() });
    }

    /// Sends packets through other relays, if possible, because the connection to this one has ended.
    pub(crate) fn relay_lost(&self, relay: &NodeName) {
        let mut state = lock(&self.state);
        let routes = state.routes.values_mut().filter(|route| route.relay.as_ref() == Some(relay));
        routes.for_each(|route| (route.relay, route.acknowledged) = (None, None));
        if let Some(relay) = state.relays.get_mut(relay) {
            relay.peers.values_mut().for_each(|heard| *heard = None);
        }
    }

    /// Removes a relay.
    pub(crate) fn remove_relay(&self, relay: &NodeName) {
        let mut state = lock(&self.state);
        if let Some(removed) = state.relays.remove(relay) {
            removed.peers.into_keys().for_each(|peer| state.remove_from_index(relay, peer));
        }
    }

    /// Removes all relay connections, which would otherwise keep the real socket open.
    pub(super) fn clear(&self) {
        let mut state = lock(&self.state);
        state.relays_by_peer.clear();
        let relays = std::mem::take(&mut state.relays);
        drop(state);
        drop(relays);
    }

    /// Returns whether there is an open connection to this relay.
    pub(crate) fn has_relay(&self, relay: &NodeName) -> bool {
        lock(&self.state).relays.get(relay).is_some_and(|relay| !relay.connection.is_closed())
    }

    /// Returns the time at which the connection to a relay last carried a packet, or was the standby for one.
    pub(crate) fn last_used(&self, relay: &NodeName) -> Option<Instant> {
        lock(&self.state).relays.get(relay).map(|relay| relay.used)
    }

    /// Sends packets for a peer through this relay. This is necessary only before the first packet of the peer.
    pub(crate) fn add_peer(&self, relay: &NodeName, peer: ShortId) {
        let mut state = lock(&self.state);
        let Some(known) = state.relays.get_mut(relay) else { return };
        known.used = now();
        if !known.peers.contains_key(&peer) {
            state.add_peer(relay, peer, None);
        }
    }

    /// Returns the relay through which packets for this virtual address are sent.
    pub(crate) fn relay_of(&self, address: SocketAddr) -> Option<NodeName> {
        let (state, peer) = (lock(&self.state), peer_at(address));
        let any = || state.relays_by_peer.get(&peer)?.first();
        state.routes.get(&peer).and_then(|route| route.relay.as_ref()).or_else(any).cloned()
    }

    /// Lets the route to a virtual address try a relay that has delivered none of its packets. Returns false unless that relay
    /// is much nearer than the selected one.
    pub(crate) fn offer(&self, address: SocketAddr, relay: &NodeName, rtt: Duration) -> bool {
        let State { routes, relays, .. } = &mut *lock(&self.state);
        let Some(route) = routes.get_mut(&peer_at(address)) else { return false };
        let selected =
            route.relay.as_ref().filter(|selected| *selected != relay).and_then(|selected| relays.get(selected));
        let is_near = selected.is_some_and(|selected| is_much_nearer(rtt, selected.rtt));
        route.offered = is_near.then(|| relay.clone());
        is_near
    }

    /// Selects the relay of a relayed connection, until the connection ends.
    pub(crate) async fn select_relay(self: Arc<Self>, connection: Connection) {
        let peer = peer_at(connection.address());
        let arrival = {
            let mut state = lock(&self.state);
            let route = state.routes.entry(peer).or_default();
            route.connections += 1;
            route.arrival.clone()
        };
        let selecting = async {
            let mut acknowledged_before = None;
            let mut lost_before = 0;
            loop {
                let (acknowledged, now) = (lock(&connection.congestion.acks).last_due(), now());
                if acknowledged > acknowledged_before && is_recent(acknowledged, now) {
                    let lost = connection.path().packets_lost;
                    lock(&self.state).on_acknowledgement(peer, acknowledged, lost > lost_before, now);
                    lost_before = lost;
                }
                acknowledged_before = acknowledged;
                arrival.notified().await;
                tokio::time::sleep(ACK_CHECK_DELAY).await;
            }
        };
        tokio::select! {
            biased;
            _ = connection.closed() => {}
            () = selecting => {}
        }
        if let Entry::Occupied(mut route) = lock(&self.state).routes.entry(peer) {
            route.get_mut().connections -= 1;
            if route.get().connections == 0 {
                route.remove();
            }
        }
    }

    /// Sends a packet to a peer through the selected relay, or through all of its relays.
    fn send(&self, peer: ShortId, packet: &[u8]) {
        let mut state = lock(&self.state);
        state.next_number = state.next_number.wrapping_add(1);
        let number = state.next_number;
        let now = now();
        let State { relays, relays_by_peer, routes, .. } = &mut *state;
        let route = routes.get(&peer).filter(|route| is_recent(route.acknowledged, now));
        let selected = route.and_then(|route| route.relay.as_ref());
        for name in relays_by_peer.get(&peer).into_iter().flatten() {
            let Some(relay) = relays.get_mut(name) else { continue };
            relay.used = now;
            if selected.is_some_and(|selected| selected != name) {
                continue;
            }
            let max = relay.connection.max_datagram_size();
            for datagram in encode(peer, Part::Whole, packet, max, number) {
                relay.connection.try_send_datagram(datagram);
            }
        }
    }

    /// Receives a datagram from a relay.
    pub(crate) fn receive(&self, name: &NodeName, datagram: Bytes) {
        let Ok(datagram) = RelayDatagram::decode(datagram) else { return };
        let mut state = lock(&self.state);
        let is_full = state.arrived.len() >= MAX_ARRIVED;
        let Some(relay) = state.relays.get_mut(name) else { return };
        let peer = datagram.peer;
        let now = now();
        relay.used = now;
        if is_full {
            return;
        }
        let packet = relay.assemble(datagram, now);
        match relay.peers.get_mut(&peer) {
            Some(heard) => *heard = Some(now),
            None => state.add_peer(name, peer, Some(now)),
        }
        let Some(packet) = packet else { return };
        if let Some(packet) = DetourPacket::decode(&packet) {
            drop(state);
            return self.detours.receive(peer, packet, now);
        }
        deliver(state, peer, packet);
    }
}

/// Passes a packet to the endpoint of the relayed connections.
fn deliver(mut state: MutexGuard<'_, State>, peer: ShortId, packet: Bytes) {
    if state.arrived.len() >= MAX_ARRIVED {
        return;
    }
    state.arrived.push_back((peer, packet));
    if let Some(route) = state.routes.get(&peer) {
        route.arrival.notify_one();
    }
    let reader = state.reader.take();
    drop(state);
    if let Some(reader) = reader {
        reader.wake();
    }
}

impl State {
    /// Adds a peer that the relay does not have yet. At the limit, removes the peers that were silent longest.
    /// Peers with a connection are removed last.
    fn add_peer(&mut self, name: &NodeName, peer: ShortId, heard: Option<Instant>) {
        let Some(relay) = self.relays.get_mut(name) else { return };
        let mut evicted = Vec::new();
        if relay.peers.len() >= MAX_PEERS {
            // A peer without received packets may be in the middle of a dial.
            let rank = |peer, heard: Option<_>| (self.routes.contains_key(&peer), heard.is_none(), heard, peer);
            evicted.extend(relay.peers.iter().map(|(peer, heard)| rank(*peer, *heard)));
            evicted.select_nth_unstable(EVICTED_PEERS);
            evicted.truncate(EVICTED_PEERS);
        }
        for (.., silent) in &evicted {
            relay.peers.remove(silent);
        }
        relay.peers.insert(peer, heard);
        for (.., silent) in evicted {
            self.remove_from_index(name, silent);
        }
        let names = self.relays_by_peer.entry(peer).or_default();
        names.insert(names.partition_point(|other| other < name), name.clone());
    }

    fn remove_from_index(&mut self, relay: &NodeName, peer: ShortId) {
        if let Entry::Occupied(mut names) = self.relays_by_peer.entry(peer) {
            names.get_mut().retain(|name| name != relay);
            if names.get().is_empty() {
                names.remove();
            }
        }
    }

    /// Records an acknowledgement. A route keeps its relay through a silence if that still delivers packets of the peer.
    /// If the silence came with a loss of packets, it selects the next relay that delivers them, and otherwise the nearest.
    fn on_acknowledgement(&mut self, peer: ShortId, acknowledged: Option<Instant>, has_lost: bool, now: Instant) {
        let Some(route) = self.routes.get_mut(&peer) else { return };
        let was_responsive = is_recent(route.acknowledged, now);
        route.acknowledged = route.acknowledged.max(acknowledged);
        let heard = |name: &NodeName| *self.relays.get(name)?.peers.get(&peer)?;
        let is_active = |name: &NodeName| is_recent(heard(name), now);
        // The nearest relay may deliver in only one direction, so a mere pause is no reason to return to it.
        if route.relay.as_ref().is_some_and(|relay| was_responsive || !has_lost && is_active(relay)) {
            let delay = RETURN_DELAY * 2u32.saturating_pow(route.returns);
            if route.selected_at.is_some_and(|at| now.saturating_duration_since(at) >= delay) {
                route.selected_at = Some(now);
                if std::mem::take(&mut route.has_returned) {
                    route.returns = 0;
                }
                self.return_to_near_relay(peer);
            }
            return;
        }
        route.selected_at = Some(now);
        route.has_returned = false;
        let previous = route.relay.take();
        let active = self.relays_by_peer.get(&peer).into_iter().flatten().filter(|name| is_active(name));
        let selected = match previous.filter(|_| has_lost) {
            // The relays take turns in the order of their names. If all have had their turn, the first one is next.
            Some(previous) => active.min_by_key(|name| **name <= previous),
            None => active.min_by_key(|name| self.relays[*name].rtt),
        };
        route.relay = selected.cloned();
    }

    /// Gives a relay one try for each time that it has delivered packets of the peer, or was offered.
    fn return_to_near_relay(&mut self, peer: ShortId) {
        let Some(Route { relay: Some(selected), returns, has_returned, offered, .. }) = self.routes.get_mut(&peer)
        else {
            return;
        };
        let Some(present) = self.relays.get(selected).map(|relay| relay.rtt) else { return };
        for (name, relay) in &mut self.relays {
            let is_usable = is_much_nearer(relay.rtt, present) && !relay.connection.is_closed();
            let Some(heard) = relay.peers.get_mut(&peer).filter(|_| is_usable) else { continue };
            if heard.take().is_some() || offered.take_if(|offered| offered == name).is_some() {
                tracing::debug!(target: "distribute::connection", from = %selected, to = %name, "returning to a nearer relay");
                *selected = name.clone();
                *returns += 1;
                *has_returned = true;
                return;
            }
        }
    }
}

fn is_much_nearer(rtt: Duration, present: Duration) -> bool {
    rtt + rtt.max(MIN_SAVING) <= present
}

fn is_recent(time: Option<Instant>, now: Instant) -> bool {
    time.is_some_and(|time| now.saturating_duration_since(time) < Grade::Failed.after(Duration::ZERO))
}

impl Relay {
    /// Returns the packet that a datagram completes. A packet from wrong parts is rejected by QUIC, which authenticates
    /// it.
    fn assemble(&mut self, datagram: RelayDatagram, now: Instant) -> Option<Bytes> {
        let other = match datagram.part {
            Part::Whole => return Some(datagram.packet),
            Part::First(number) => Part::Second(number),
            Part::Second(number) => Part::First(number),
        };
        self.parts.retain(|(arrived, _)| now < *arrived + PART_TIMEOUT);
        let is_other = |(_, part): &(_, RelayDatagram)| part.peer == datagram.peer && part.part == other;
        let Some(at) = self.parts.iter().position(is_other) else {
            if self.parts.len() >= MAX_PARTS {
                self.parts.pop_front();
            }
            self.parts.push_back((now, datagram));
            return None;
        };
        let (_, other) = self.parts.remove(at)?;
        let (first, second) =
            if matches!(datagram.part, Part::First(_)) { (datagram, other) } else { (other, datagram) };
        let mut packet = BytesMut::from(first.packet);
        packet.extend_from_slice(&second.packet);
        Some(packet.freeze())
    }
}

/// Returns the id in the virtual address of a peer.
pub(super) fn peer_at(address: SocketAddr) -> ShortId {
    match address {
        SocketAddr::V6(address) => ShortId(address.ip().to_bits() as u64),
        SocketAddr::V4(_) => ShortId(0),
    }
}

impl AsyncUdpSocket for RelayedSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let peer = peer_at(transmit.destination);
        self.send(peer, transmit.contents);
        self.shortcuts.send(peer, transmit.contents);
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut state = lock(&self.state);
        let mut count = 0;
        for (buf, meta) in bufs.iter_mut().zip(meta) {
            let Some((peer, packet)) = state.arrived.pop_front() else { break };
            // A longer packet is invalid. Truncated, it is rejected by QUIC.
            let len = packet.len().min(buf.len());
            buf[..len].copy_from_slice(&packet[..len]);
            *meta = RecvMeta { addr: relayed_address(peer.0), len, stride: len, ecn: None, dst_ip: None };
            count += 1;
        }
        if count > 0 {
            return Poll::Ready(Ok(count));
        }
        state.reader = Some(cx.waker().clone());
        Poll::Pending
    }

    /// Returns the virtual network. The id of this node is not needed, because relays add it.
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(relayed_address(0))
    }

    fn may_fragment(&self) -> bool {
        false
    }
}

/// Poller of sockets that drop packets instead of waiting for buffer space.
#[derive(Debug)]
pub(super) struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

#[cfg(all(test, feature = "sim"))]
mod tests;
