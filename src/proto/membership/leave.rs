//! Departure of this node, and of its peers.
//!
//! In a small cluster, each member has a connection to this node, whose close announces the departure. In a large one,
//! gossip spreads it, but all neighbours may be leaving too. The node therefore waits for the acks of a few members that
//! stay, and dials further members if necessary. It also hands over the departures that it may not have spread yet.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::table::Slot;
use super::{MemberChange, MemberState, Membership, Output, PacketPriority, Transport};
use crate::util::trees::IntoTree;
use crate::wire::membership::SwimFrame;

/// Number of peers that receive the leave message on a stream in a small cluster, and that must acknowledge it in a
/// large one.
const LEAVE_FANOUT: usize = 8;

/// Time after which further members are dialled, although some have not responded.
const ROUND_TIMEOUT: Duration = Duration::from_millis(200);

/// Time limit for all acks.
const ACK_TIMEOUT: Duration = Duration::from_millis(800);

/// Maximum number of dials in one round.
const MAX_DIALS: usize = 64;

/// Number of peers that a node needs, because it accepts a departure only from two reporters.
const MIN_PEERS: usize = 2;

/// Maximum number of departures that are handed over.
const MAX_DEPARTURES: usize = 128;

/// Progress of the departure from a large cluster.
#[derive(Debug)]
pub(super) struct Departure {
    /// Sequence number of the ping that follows the leave message.
    seq: u32,
    /// Members that were notified or dialled.
    contacted: BTreeSet<Slot>,
    /// Contacted members whose ack may still arrive.
    pending: BTreeSet<Slot>,
    acked: BTreeSet<Slot>,
    next_round: Instant,
    deadline: Instant,
}

impl Departure {
    pub(super) fn due(&self) -> Instant {
        self.next_round.min(self.deadline)
    }

    pub(super) fn on_ack(&mut self, from: Slot, seq: u32) {
        if seq == self.seq && self.pending.remove(&from) {
            self.acked.insert(from);
        }
    }

    pub(super) fn on_unreachable(&mut self, member: Slot) {
        self.pending.remove(&member);
    }
}

impl Membership {
    pub(super) fn leave(&mut self, now: Instant) {
        if !self.has_left {
            let is_large = self.was_recently_large(now);
            self.has_left = true;
            self.table.update(self.own, |record| record.state = MemberState::Left);
            self.emit(self.own, MemberChange::Left);
            if is_large {
                self.leave_large_cluster(now);
            } else {
                self.leave_small_cluster(now);
            }
        }
        if self.departure.is_none() {
            self.outputs.push_back(Output::LeaveSent);
        }
    }

    /// A cluster that has just shrunk still has the few connections of a large one.
    fn was_recently_large(&self, now: Instant) -> bool {
        self.table.live() + self.recent_departures(now).len() > self.params.max_small_cluster
    }

    /// Looks for the remaining members if almost all peers have left. Most others may be gone too, and dialling them one
    /// after the other would take a timeout each.
    pub(super) fn on_peer_left(&mut self, now: Instant) {
        let peers: BTreeSet<_> = self.peers.iter().map(|peer| peer.slot).filter(|slot| self.is_live(*slot)).into_tree();
        if self.has_left || peers.len() >= MIN_PEERS || now < self.next_search || !self.was_recently_large(now) {
            return;
        }
        self.next_search = now + self.params.probe_interval;
        self.is_synced = false;
        for member in self.random_members_except(&peers, MAX_DIALS) {
            self.dial(member);
        }
    }

    fn leave_small_cluster(&mut self, now: Instant) {
        self.queue_update(self.own);
        let mut peers: Vec<_> = self.peers.iter().map(|peer| peer.slot).collect();
        for _ in 0..LEAVE_FANOUT.min(peers.len()) {
            let peer = peers.swap_remove(self.rng.usize(..peers.len()));
            let left = self.refutable_report(self.own);
            self.send(peer, Transport::Stream, PacketPriority::Probe, left.as_slice());
        }
        self.gossip(now);
    }

    fn leave_large_cluster(&mut self, now: Instant) {
        self.departure = Some(Departure {
            seq: self.next_seq(),
            contacted: BTreeSet::new(),
            pending: BTreeSet::new(),
            acked: BTreeSet::new(),
            next_round: now + ROUND_TIMEOUT,
            deadline: now + ACK_TIMEOUT,
        });
        self.gossip(now);
        let peers: Vec<_> = self.peers.iter().map(|peer| peer.slot).collect();
        self.send_departure(&peers, now);
    }

    /// Sends the leave message to connected members, while this node waits for acks.
    pub(super) fn send_departure(&mut self, peers: &[Slot], now: Instant) {
        let Some(departure) = &mut self.departure else { return };
        departure.contacted.extend(peers);
        departure.pending.extend(peers);
        let ping = SwimFrame::Ping { seq: departure.seq, incarnation: self.own_incarnation() };
        // The own departure comes last, because the reports of a departed member are ignored.
        let departed = self.recent_departures(now).into_iter().chain([self.own]);
        let frames: Vec<_> = departed.filter_map(|slot| self.refutable_report(slot)).chain([ping]).collect();
        for peer in peers {
            self.send(*peer, Transport::Stream, PacketPriority::Probe, &frames);
        }
    }

    /// Returns the members that have left within `gossip_to_dead_time`, the latest first.
    fn recent_departures(&self, now: Instant) -> Vec<Slot> {
        let is_recent =
            |slot: &Slot| self.removed.get(slot).is_some_and(|at| now < *at + self.params.gossip_to_dead_time);
        let has_left = |slot: &Slot| self.table.get(*slot).is_some_and(|record| record.state == MemberState::Left);
        let removed = self.forget_at.iter().rev().map(|(_, slot)| *slot);
        removed.take_while(is_recent).filter(has_left).take(MAX_DEPARTURES).collect()
    }

    /// Dials further members, or ends the wait for acks.
    pub(super) fn continue_departure(&mut self, now: Instant) {
        let Some(mut departure) = self.departure.take() else { return };
        departure.pending.retain(|slot| self.is_live(*slot));
        departure.acked.retain(|slot| self.is_live(*slot));
        let needed = if self.is_dialable(self.own) { LEAVE_FANOUT } else { self.params.kept_connections };
        let missing = needed.saturating_sub(departure.acked.len());
        if missing == 0 || departure.deadline <= now {
            return self.outputs.push_back(Output::LeaveSent);
        }
        if departure.pending.is_empty() || departure.next_round <= now {
            departure.next_round = now + ROUND_TIMEOUT;
            // The more members have failed to acknowledge, the fewer of the others are likely to stay.
            let failures = departure.contacted.len() - departure.acked.len();
            let count = missing * (1 + failures.max(self.recent_departures(now).len()));
            for member in self.random_members_except(&departure.contacted, count.min(MAX_DIALS)) {
                departure.contacted.insert(member);
                departure.pending.insert(member);
                self.dial(member);
            }
        }
        if departure.pending.is_empty() {
            return self.outputs.push_back(Output::LeaveSent);
        }
        self.departure = Some(departure);
    }

    /// Returns up to `count` other live members that can be dialled.
    fn random_members_except(&mut self, excluded: &BTreeSet<Slot>, count: usize) -> Vec<Slot> {
        let live =
            self.table.iter().filter(|(slot, record)| *slot != self.own && record.is_live()).map(|(slot, _)| slot);
        let mut members: Vec<_> = live.filter(|slot| self.is_dialable(*slot) && !excluded.contains(slot)).collect();
        self.rng.shuffle(&mut members);
        members.truncate(count);
        members
    }
}
