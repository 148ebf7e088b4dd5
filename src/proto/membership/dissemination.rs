//! Queue of updates and publications to send.
//!
//! Each member sends each update `multiplier * ceil(log10(n + 1))` times (SWIM, section 4.1, with memberlist's base),
//! the least sent first. A newer update about the same subject replaces the older one. Publications are sent in the
//! same way, after the updates.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::table::Slot;
use super::{Membership, Output, PacketPriority, Transport, sync};
use crate::wire::membership::{MemberState, SwimFrame};

/// Subject of an update. The queue holds one update per subject.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Subject {
    Member(Slot),
    /// The publication of this origin with this number.
    Publication(Slot, u64),
}

/// Updates that are still to be sent.
#[derive(Clone, Debug, Default)]
pub(super) struct UpdateQueue {
    queue: BTreeSet<SendOrder>,
    updates: HashMap<Subject, Update>,
    publications: usize,
    own_publications: usize,
    last_seq: u64,
    /// Value of `last_seq` at the last call of `take_new`.
    taken_seq: u64,
}

/// Order of sending: updates before publications, then the least sent, then the newest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SendOrder {
    is_publication: bool,
    sends: u32,
    newest_first: std::cmp::Reverse<u64>,
    subject: Subject,
}

#[derive(Clone, Debug)]
struct Update {
    frame: Bytes,
    order: SendOrder,
    is_own_publication: bool,
}

/// Number of updates that may be skipped for their size before a packet counts as full.
const MAX_SKIPPED_UPDATES: usize = 8;

/// Returns how often each update is sent in a cluster of `live` members.
pub(super) fn max_transmissions(multiplier: u32, live: usize) -> u32 {
    multiplier * ((live + 1) as f64).log10().ceil() as u32
}

impl UpdateQueue {
    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.queue.len()
    }

    pub(super) fn publications(&self) -> usize {
        self.publications
    }

    /// Returns whether a publication with its shape has more than `max` bytes.
    fn has_publication_above(&self, max: usize) -> bool {
        let mut publications = self.queue.iter().rev().take(self.publications);
        publications.any(|order| self.updates[&order.subject].frame.len() > max)
    }

    pub(super) fn own_publications(&self) -> usize {
        self.own_publications
    }

    /// Queues an update about a member and replaces the previous one.
    pub(super) fn queue_update(&mut self, slot: Slot, frame: Bytes) {
        self.insert(Subject::Member(slot), frame, false);
    }

    pub(super) fn queue_publication(&mut self, origin: Slot, number: u64, frame: Bytes, is_own: bool) {
        self.insert(Subject::Publication(origin, number), frame, is_own);
    }

    fn insert(&mut self, subject: Subject, frame: Bytes, is_own_publication: bool) {
        self.remove(subject);
        self.last_seq += 1;
        let is_publication = matches!(subject, Subject::Publication(..));
        let order = SendOrder { is_publication, sends: 0, newest_first: std::cmp::Reverse(self.last_seq), subject };
        self.publications += usize::from(is_publication);
        self.own_publications += usize::from(is_own_publication);
        self.queue.insert(order);
        self.updates.insert(subject, Update { frame, order, is_own_publication });
    }

    pub(super) fn remove(&mut self, subject: Subject) {
        let Some(old) = self.updates.remove(&subject) else { return };
        self.queue.remove(&old.order);
        self.publications -= usize::from(old.order.is_publication);
        self.own_publications -= usize::from(old.is_own_publication);
    }

    /// Returns the updates that were queued since the last call, up to `max` bytes. They stay in the queue.
    fn take_new(&mut self, max: usize) -> Vec<u8> {
        let taken = std::mem::replace(&mut self.taken_seq, self.last_seq);
        let mut packet = Vec::new();
        for order in self.queue.iter().take_while(|_| max > 0).filter(|order| order.newest_first.0 > taken) {
            let frame = &self.updates[&order.subject].frame;
            if packet.len() >= max {
                break;
            }
            packet.extend_from_slice(frame);
        }
        packet
    }

    /// Appends as many updates as fit into a packet of `max` bytes. Each update is dropped after it has been sent
    /// `limit` times. Publications are sent twice as often, because no sync repairs their loss.
    pub(super) fn fill(&mut self, packet: &mut Vec<u8>, max: usize, limit: u32) {
        let mut taken = Vec::new();
        let mut skipped = 0;
        for order in &self.queue {
            let frame = &self.updates[&order.subject].frame;
            if packet.len() + frame.len() <= max {
                packet.extend_from_slice(frame);
                taken.push(*order);
            } else {
                skipped += 1;
                if skipped == MAX_SKIPPED_UPDATES || max.saturating_sub(packet.len()) < MIN_UPDATE_SIZE {
                    break;
                }
            }
        }
        for order in taken {
            let limit = if order.is_publication { limit.saturating_mul(2) } else { limit };
            if order.sends + 1 >= limit {
                self.remove(order.subject);
                continue;
            }
            self.queue.remove(&order);
            let order = SendOrder { sends: order.sends + 1, ..order };
            self.queue.insert(order);
            if let Some(update) = self.updates.get_mut(&order.subject) {
                update.order = order;
            }
        }
    }
}

/// Packet size while the path is unknown: the datagram size at the smallest MTU of QUIC, in bytes.
const DEFAULT_DATAGRAM_SIZE: usize = 1162;

/// Maximum size of a gossip packet on the stream, in bytes. It holds a publication with the largest shape.
const MAX_STREAMED_GOSSIP: usize = 32 * 1024;

/// Size from which an outbound-only neighbour receives no further updates in one gossip interval, in bytes.
const MAX_WARD_UPDATES: usize = 16 * 1024;

impl Membership {
    /// Sends frames to a peer. Queued updates fill the rest of a datagram.
    pub(super) fn send(&mut self, to: Slot, transport: Transport, priority: PacketPriority, frames: &[SwimFrame]) {
        let mut packet = Vec::new();
        for frame in frames {
            frame.put(&mut packet);
        }
        self.send_packet(to, transport, priority, packet, true);
    }

    fn send_packet(
        &mut self,
        to: Slot,
        transport: Transport,
        priority: PacketPriority,
        mut packet: Vec<u8>,
        is_filled: bool,
    ) {
        let Some(peer) = self.peer(to) else { return };
        let max = if peer.path.max_datagram == 0 { DEFAULT_DATAGRAM_SIZE } else { peer.path.max_datagram };
        let Some(id) = self.table.get(to).map(|record| record.identity.id.clone()) else { return };
        if transport == Transport::Datagram && is_filled && packet.len() <= max {
            let limit = max_transmissions(self.params.retransmit_multiplier, self.table.live());
            let needs_stream = packet.is_empty() && self.updates.has_publication_above(max);
            self.updates.fill(&mut packet, if needs_stream { MAX_STREAMED_GOSSIP } else { max }, limit);
        }
        let transport = if packet.len() > max { Transport::Stream } else { transport };
        if packet.is_empty() {
            return;
        }
        self.counters.packets_sent += 1;
        self.counters.bytes_sent += packet.len() as u64;
        self.outputs.push_back(Output::Send { to: id, transport, priority, packet: packet.into() });
    }

    /// Queues the current state of a member for all peers. Suspicions are not queued here, because they need a
    /// reporter.
    pub(super) fn queue_update(&mut self, slot: Slot) {
        let Some(record) = self.table.get(slot) else { return };
        let subject = record.identity.short;
        let incarnation = record.incarnation;
        let profile = record.identity.version;
        let frame = match record.state {
            MemberState::Alive => SwimFrame::Alive { subject, incarnation, profile },
            MemberState::Suspect => return,
            MemberState::Dead => SwimFrame::Dead { subject, incarnation, reporter: self.own_short_id() },
            MemberState::Left => SwimFrame::Left { subject, incarnation },
        };
        self.queue_frame(slot, &frame);
    }

    pub(super) fn queue_member_info(&mut self, slot: Slot) {
        if let Some(record) = self.table.get(slot) {
            let frame = sync::member_info(record);
            self.queue_frame(slot, &frame);
        }
    }

    pub(super) fn queue_frame(&mut self, slot: Slot, frame: &SwimFrame) {
        self.updates.queue_update(slot, frame.to_bytes());
    }

    /// Notifies a peer that this node considers it suspect, dead or left.
    pub(super) fn notify_subject(&mut self, slot: Slot) {
        if let Some(report) = self.refutable_report(slot) {
            self.send(slot, Transport::Stream, PacketPriority::Probe, &[report]);
        }
    }

    /// Sends queued updates to a few random peers. These include recently dead ones, so that they can refute a wrong
    /// death. Outbound-only neighbours receive each update once, because they have too few peers to rely on chance.
    pub(super) fn gossip(&mut self, now: Instant) {
        let wards: Vec<_> = self.connected_neighbours().filter(|slot| !self.is_dialable(*slot)).collect();
        let new = self.updates.take_new(if wards.is_empty() { 0 } else { MAX_WARD_UPDATES });
        for ward in &wards {
            self.send_packet(*ward, Transport::Datagram, PacketPriority::Gossip, new.clone(), false);
        }
        let mut peers = self.gossip_peers();
        peers.extend(
            self.peers.iter().map(|peer| peer.slot).filter(|slot| {
                self.removed.get(slot).is_some_and(|since| *since + self.params.gossip_to_dead_time > now)
            }),
        );
        peers.retain(|slot| !wards.contains(slot));
        peers.sort_unstable();
        // Neighbours take turns, so that an update reaches as many of them as it has transmissions.
        let turn =
            self.neighbours.gossip_turn(self.params.gossip_fanout).and_then(|turn| turn.checked_rem(peers.len()));
        peers.rotate_left(turn.unwrap_or(0));
        for _ in 0..self.params.gossip_fanout {
            if peers.is_empty() || self.updates.is_empty() {
                return;
            }
            let peer = if turn.is_some() { peers.remove(0) } else { peers.swap_remove(self.rng.usize(..peers.len())) };
            self.send(peer, Transport::Datagram, PacketPriority::Gossip, &[]);
        }
    }

    pub(super) fn gossip_soon(&mut self, now: Instant, within: Duration) {
        // New updates do not raise the frequency of gossip.
        let due = (now + within).max(self.last_gossip + self.params.gossip_interval);
        self.next_gossip = Some(self.next_gossip.map_or(due, |next| next.min(due)));
    }

    /// Sends the collected requests and schedules gossip. Runs after each input and timeout.
    pub(super) fn flush(&mut self, now: Instant) {
        self.send_info_requests();
        self.continue_departure(now);
        if self.next_gossip.is_none() && !self.updates.is_empty() {
            let within = self.params.gossip_interval.mul_f64(self.rng.f64());
            self.gossip_soon(now, within);
        }
    }
}

/// Size of the smallest update, in bytes.
const MIN_UPDATE_SIZE: usize = 12;

#[cfg(test)]
mod tests {
    use super::*;

    fn packet(updates: &mut UpdateQueue, max: usize, limit: u32) -> String {
        let mut packet = Vec::new();
        updates.fill(&mut packet, max, limit);
        String::from_utf8(packet).unwrap()
    }

    fn frame(text: &str) -> Bytes {
        Bytes::copy_from_slice(text.as_bytes())
    }

    #[test]
    fn transmissions_grow_with_the_log_of_cluster_size() {
        assert_eq!([0, 1, 99].map(|live| max_transmissions(3, live)), [0, 3, 6]);
        assert_eq!([9, 99, 999, 9_999, 10_000].map(|live| max_transmissions(4, live)), [4, 8, 12, 16, 20]);
    }

    /// The least sent updates come first, then the newest. Each is sent up to its limit.
    #[test]
    fn least_sent_updates_are_sent_first() {
        let mut updates = UpdateQueue::default();
        updates.queue_update(1, frame("a"));
        assert_eq!(packet(&mut updates, 100, 3), "a");
        updates.queue_update(2, frame("b"));
        updates.queue_update(3, frame("c"));
        assert_eq!(packet(&mut updates, 100, 3), "cba");
        assert_eq!(packet(&mut updates, 100, 3), "cba");
        assert_eq!(packet(&mut updates, 100, 3), "cb");
        assert!(updates.is_empty());
    }

    #[test]
    fn update_that_does_not_fit_waits_for_the_next_packet() {
        let mut updates = UpdateQueue::default();
        for slot in 0..3 {
            updates.queue_update(slot, frame(&slot.to_string().repeat(20)));
        }
        assert_eq!(packet(&mut updates, 59, 9), ["2".repeat(20), "1".repeat(20)].concat());
        assert!(packet(&mut updates, 59, 9).starts_with(&"0".repeat(20)));
        assert_eq!(packet(&mut updates, 19, 9), "");
    }

    /// A newer update replaces the older one about the same subject, and is counted from zero.
    #[test]
    fn newer_update_replaces_older_one_about_same_member() {
        let mut updates = UpdateQueue::default();
        updates.queue_update(1, frame("old"));
        assert_eq!(packet(&mut updates, 100, 2), "old");
        updates.queue_update(1, frame("new"));
        assert_eq!([(); 3].map(|()| packet(&mut updates, 100, 2)), ["new", "new", ""]);
    }

    /// Publications are counted while they are queued, and are sent twice as often as updates.
    #[test]
    fn publications_are_sent_after_updates() {
        let mut updates = UpdateQueue::default();
        updates.queue_publication(0, 1, frame("own"), true);
        updates.queue_publication(7, 1, frame("other"), false);
        updates.queue_update(1, frame("update"));
        assert_eq!((updates.publications(), updates.own_publications()), (2, 1));
        assert_eq!(packet(&mut updates, 100, 1), "updateotherown");
        assert_eq!((updates.publications(), updates.own_publications()), (2, 1));
        assert_eq!(packet(&mut updates, 100, 1), "otherown");
        assert_eq!((updates.publications(), updates.own_publications()), (0, 0));
    }
}
