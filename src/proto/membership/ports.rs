//! Members whose host reports a closed port.
//!
//! Any packet to a member can draw a report. For idle clusters, the members form a ring in the order of their short
//! ids, and each node *watches* the port of its successor with periodic checks. The cost per node therefore does not
//! depend on the size of the cluster. A node that receives two reports in a row notifies all members.
//!
//! A report is not authenticated, so it only starts a *final probe* on each member that is connected to the subject.
//! Without a direct or an indirect response, the subject is dead, with no time to refute. The other members wait for two
//! reports of the death, because their handshakes could overload a live node.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::dissemination::max_transmissions;
use super::table::Slot;
use super::{Membership, Output, PacketPriority, Transport};
use crate::id::NodeId;
use crate::wire::membership::{ShortId, SwimFrame};

/// Maximum number of reports that one peer can cause per `reconnect_interval`. Each costs probes and packets on all
/// members.
pub(super) const MAX_REPORTS_PER_PEER: usize = 16;

/// Maximum number of ports that a node watches: its successor, and one more for each closed port.
pub(super) const MAX_WATCHED: usize = 16;

/// Number of reports in a row with which a port counts as closed. One stray report has no effect.
const REPORTS_OF_CLOSED_PORT: u32 = 2;

/// Time without a report that ends a row of reports, in addition to `probe_interval`. Linux sends one report per
/// second.
const REPORT_GAP: Duration = Duration::from_secs(2);

#[derive(Clone, Debug)]
pub(crate) enum PortEvent {
    /// A member has a direct connection at this address.
    Open(NodeId, SocketAddr),
    /// A host has responded to a datagram of this node with the report that the port is closed.
    Closed(SocketAddr),
    /// It is time for the next checks of the watched ports.
    ChecksDue,
}

#[derive(Debug)]
struct Port {
    address: SocketAddr,
    /// Number of reports in a row, and the time at which the row ends.
    reports: Option<(u32, Instant)>,
}

impl Port {
    fn reports(&self, now: Instant) -> u32 {
        self.reports.filter(|(_, end)| now < *end).map_or(0, |(count, _)| count)
    }
}

#[derive(Debug, Default)]
pub(super) struct Ports {
    /// The ring: members at whose port this node has had a connection.
    open: BTreeMap<ShortId, Port>,
    /// Members whose port was reported as closed within the last `reconnect_interval`.
    closed: BTreeMap<ShortId, ClosedPort>,
    /// Successor at the last probe.
    successor: Option<ShortId>,
}

#[derive(Debug)]
struct ClosedPort {
    expires: Instant,
    sender: Slot,
    /// Incarnation of the member at that time. A refutation disproves the report.
    incarnation: u64,
    /// First peer that has reported the death of the member since then.
    first_witness: Option<ShortId>,
}

impl Membership {
    pub(super) fn on_port_event(&mut self, event: PortEvent, now: Instant) {
        match event {
            PortEvent::Open(peer, address) => self.on_port_open(&peer, address),
            PortEvent::Closed(address) => {
                let members: Vec<_> =
                    self.ring().filter(|(_, port)| port.address == address).map(|(slot, _)| slot).collect();
                for slot in members {
                    self.on_host_report(slot, now);
                }
            }
            PortEvent::ChecksDue => self.outputs.extend(self.watched_ports(now).into_iter().map(Output::CheckPort)),
        }
    }

    /// Returns the live members of the ring, the successor first.
    fn ring(&self) -> impl Iterator<Item = (Slot, &Port)> {
        let own = self.own_short_id();
        let open = &self.ports.open;
        let members = open.range(own..).chain(open.range(..own));
        let slots = members.filter_map(|(short, port)| Some((self.table.by_short(*short)?, port)));
        slots.filter(|(slot, _)| !self.has_left && self.is_live(*slot))
    }

    /// Returns the ports of the ring up to the first one that is not closed. The checks of a closed port continue its
    /// row of reports, so a firewall that rejects only checks causes only one final probe.
    fn watched_ports(&self, now: Instant) -> Vec<SocketAddr> {
        let closed = self.ring().take_while(|(_, port)| port.reports(now) >= REPORTS_OF_CLOSED_PORT).count();
        self.ring().take(MAX_WATCHED.min(closed + 1)).map(|(_, port)| port.address).collect()
    }

    /// Returns a new successor that has no connection. No node watches it until a probe has connected to it.
    pub(super) fn take_unwatched_successor(&mut self) -> Option<Slot> {
        // The network may report no closed ports at all.
        if self.ports.open.is_empty() {
            return None;
        }
        let own = self.own_short_id();
        let others = self.table.iter().filter(|(slot, record)| *slot != self.own && record.is_live());
        let dialable = others.filter(|(_, record)| !record.identity.profile.flags.not_dialable);
        let ring = dialable.map(|(slot, record)| (slot, record.identity.short));
        let (slot, short) = ring.min_by_key(|(_, short)| short.0.wrapping_sub(own.0))?;
        let is_new = self.ports.successor.replace(short) != Some(short);
        (is_new && !self.ports.open.contains_key(&short) && self.peer(slot).is_none()).then_some(slot)
    }

    fn on_port_open(&mut self, peer: &NodeId, address: SocketAddr) {
        let Some(record) = self.table.by_id(peer).and_then(|slot| self.table.get(slot)) else { return };
        let short = record.identity.short;
        let profile = &record.identity.profile;
        // Other addresses are mappings of a NAT, which close while the member is alive.
        let is_listening = address.port() == peer.name().port() || profile.addresses.contains(&address);
        let is_new = self.ports.open.get(&short).is_none_or(|port| port.address != address);
        if is_listening && is_new && !profile.flags.not_dialable {
            self.ports.open.insert(short, Port { address, reports: None });
        }
    }

    /// Handles the report of a member's host that its port is closed.
    fn on_host_report(&mut self, slot: Slot, now: Instant) {
        let subject = self.short_id_of(slot);
        let Some(port) = self.ports.open.get_mut(&subject) else { return };
        let reports = port.reports(now).saturating_add(1);
        port.reports = Some((reports, now + self.params.probe_interval + REPORT_GAP));
        if reports < REPORTS_OF_CLOSED_PORT {
            self.outputs.push_back(Output::CheckPort(port.address));
        } else if reports == REPORTS_OF_CLOSED_PORT {
            let is_known = self.ports.closed.get(&subject).is_some_and(|closed| closed.expires > now);
            if self.record_closed_port(slot, self.own, now) {
                self.start_final_probe(slot, now);
                self.flood(slot, SwimFrame::PortClosed { subject }, if is_known { 0 } else { usize::MAX });
            }
            // The next member may have ended at the same time.
            self.outputs.extend(self.watched_ports(now).pop().map(Output::CheckPort));
        }
    }

    /// Handles the report of a peer that the port of a member is closed.
    pub(super) fn on_port_closed(&mut self, from: Slot, subject: ShortId, now: Instant) {
        let Some(slot) = self.table.by_short(subject) else { return };
        let recent = || self.ports.closed.iter().filter(|(_, closed)| closed.expires > now);
        let is_repeated = recent().any(|(short, _)| *short == subject);
        let has_quota = recent().filter(|(_, closed)| closed.sender == from).count() < MAX_REPORTS_PER_PEER;
        if !is_repeated && has_quota && self.is_live(from) && self.record_closed_port(slot, from, now) {
            if self.peer(slot).is_some() {
                self.start_final_probe(slot, now);
            }
            self.flood(slot, SwimFrame::PortClosed { subject }, self.flood_fanout());
        }
    }

    /// Returns false if the report is irrelevant.
    fn record_closed_port(&mut self, slot: Slot, sender: Slot, now: Instant) -> bool {
        let is_relevant = slot != self.own && !self.has_left && self.is_live(slot) && self.is_dialable(slot);
        let Some(record) = self.table.get(slot).filter(|_| is_relevant) else { return false };
        let expires = now + self.params.reconnect_interval;
        let incarnation = record.incarnation;
        let closed = ClosedPort { expires, sender, incarnation, first_witness: None };
        self.ports.closed.insert(record.identity.short, closed);
        true
    }

    /// Records that a peer reports the death of a member. Returns true if it is the second such peer, the port of the
    /// member was reported as closed, and this node has no connection to the member.
    pub(super) fn add_witness(&mut self, slot: Slot, incarnation: u64, from: Slot, now: Instant) -> bool {
        let subject = self.short_id_of(slot);
        let witness = self.short_id_of(from);
        let is_applicable = self.is_live(slot) && self.peer(slot).is_none();
        let closed = self.ports.closed.get_mut(&subject).filter(|closed| is_applicable && closed.expires > now);
        let closed = closed.filter(|closed| closed.incarnation == incarnation);
        closed.is_some_and(|closed| *closed.first_witness.get_or_insert(witness) != witness)
    }

    /// Declares a member with a closed port dead. Subscribers receive a suspicion first, as before each death.
    pub(super) fn declare_port_dead(&mut self, slot: Slot, incarnation: u64, by: NodeId, now: Instant) {
        self.suspect(slot, incarnation, ShortId::of(&by), now);
        self.declare_dead(slot, incarnation, by, now);
        if let Some(death) = self.refutable_report(slot) {
            self.flood(slot, death, self.flood_fanout());
        }
    }

    /// Distinguishes the death of a member with a closed port from that of an unreachable one.
    pub(super) fn report_ended_process(&mut self, slot: Slot, incarnation: u64, now: Instant) {
        let Some(record) = self.table.get(slot) else { return };
        let closed = self.ports.closed.get(&record.identity.short);
        if closed.is_some_and(|closed| closed.expires > now && closed.incarnation == incarnation) {
            self.outputs.push_back(Output::ProcessEnded(record.identity.id.clone()));
        }
    }

    fn flood_fanout(&self) -> usize {
        max_transmissions(self.params.retransmit_multiplier, self.table.live()) as usize
    }

    /// Sends a report to `count` random peers other than its subject. They include all neighbours, unless `count` is 0.
    /// Gossip would need several intervals. The priority keeps reports from displacing probes.
    fn flood(&mut self, subject: Slot, report: SwimFrame, count: usize) {
        let peers = self.peers.iter().map(|peer| peer.slot);
        let mut peers: Vec<_> = peers.filter(|slot| *slot != subject && self.is_live(*slot)).collect();
        self.rng.shuffle(&mut peers);
        let (neighbours, others): (Vec<_>, Vec<_>) = peers.into_iter().partition(|slot| self.is_neighbour(*slot));
        let count = if count > 0 { count.max(neighbours.len()) } else { 0 };
        for peer in neighbours.into_iter().chain(others).take(count) {
            self.send(peer, Transport::Datagram, PacketPriority::Gossip, std::slice::from_ref(&report));
        }
    }

    /// Removes the ports of forgotten generations, and expired reports.
    pub(super) fn prune_ports(&mut self, now: Instant) {
        self.ports.open.retain(|short, _| self.table.by_short(*short).is_some());
        self.ports.closed.retain(|short, closed| closed.expires > now && self.table.by_short(*short).is_some());
    }
}
