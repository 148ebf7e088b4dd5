//! Neighbours: the members that a node of a large cluster probes, and to which it sends its updates.
//!
//! Probes of all members would need a handshake each. The members that can be dialled therefore form [`RINGS`] rings,
//! as in Rapid (Suresh et al., ATC 2018), and the neighbours of a node are its successor and its predecessor on each
//! ring. The time of day selects the neighbour to probe. If clocks agree, each member therefore receives one probe per
//! interval. Otherwise this holds on average, as in SWIM.
//!
//! The neighbours of an outbound-only member are its relays. It is their *ward*.

use std::cell::OnceCell;
use std::collections::VecDeque;
use std::time::Instant;

use super::table::Slot;
use super::{MemberState, Membership};
use crate::id::NodeId;
use crate::wire::membership::ShortId;

const RINGS: usize = 8;

/// The position of a member on a ring is its short id times an odd factor. The first ring is that of `ports`.
const RING_FACTORS: [u64; RINGS] = [
    1,
    0x9e37_79b9_7f4a_7c15,
    0xbf58_476d_1ce4_e5b9,
    0x94d0_49bb_1331_11eb,
    0x5851_f42d_4c95_7f2d,
    0xd134_2543_de82_ef95,
    0xff51_afd7_ed55_8ccd,
    0xc4ce_b9fe_1a85_ec53,
];

/// Number of intervals between two probes of a ward. Its three relays together probe it once per interval.
const WARD_INTERVALS: u32 = 3;

/// Number of turns for which a ward may lack a connection before it is probed through its other relays.
const WARD_PATIENCE: u32 = 3;

/// Number of intervals for which a ping shows that an outbound-only peer uses this node as a relay.
const PING_INTERVALS: u32 = 16;

/// Number of intervals after the last growth of the membership list in which syncs take place, with growing pauses.
const GROWTH_INTERVALS: u32 = 16;

/// Number of queued updates from which further joins spread only by syncs. Gossip is too slow for many joins at once.
const MAX_QUEUED_JOINS: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Neighbours {
    /// Value of `Table::changes` for which `is_large`, `turns` and `wards` are valid.
    selected_at: Option<u64>,
    is_large: bool,
    /// The successors on all rings, then the predecessors.
    turns: Vec<Turn>,
    last_turn: usize,
    /// In the order of their next probes.
    wards: VecDeque<Ward>,
    /// All neighbours, sorted. Empty in a small cluster.
    all: Vec<(Slot, ShortId)>,
    has_changed: bool,
    /// Number of live members at the last probe.
    live: usize,
    /// Number of intervals since that number has grown, while syncs follow.
    since_growth: Option<u32>,
    gossip_turn: usize,
}

impl Neighbours {
    /// Returns the position of the next `count` receivers of gossip, or `None` if they are chosen at random.
    pub(super) fn gossip_turn(&mut self, count: usize) -> Option<usize> {
        self.gossip_turn = self.gossip_turn.wrapping_add(count);
        (!self.all.is_empty()).then_some(self.gossip_turn)
    }
}

#[derive(Clone, Copy, Debug)]
struct Turn {
    nearest: Slot,
    /// Nearest member that is not suspected. Without it, each of many failed members would take a suspicion timeout.
    unsuspected: Slot,
}

#[derive(Clone, Copy, Debug)]
struct Ward {
    slot: Slot,
    due: Instant,
    /// Number of turns in a row without a connection.
    absences: u32,
}

impl Membership {
    /// Returns the neighbours if they have changed since the last call. There are none in a small cluster.
    pub(crate) fn take_changed_neighbours(&mut self) -> Option<Vec<NodeId>> {
        let records = self.neighbours.all.iter().filter_map(|(slot, _)| self.table.get(*slot));
        std::mem::take(&mut self.neighbours.has_changed)
            .then(|| records.map(|record| record.identity.id.clone()).collect())
    }

    pub(super) fn has_neighbours(&self) -> bool {
        !self.neighbours.all.is_empty()
    }

    pub(super) fn is_neighbour(&self, slot: Slot) -> bool {
        self.neighbours.all.binary_search_by_key(&slot, |(slot, _)| *slot).is_ok()
    }

    /// Returns the live neighbours with a connection.
    pub(super) fn connected_neighbours(&self) -> impl Iterator<Item = Slot> + '_ {
        let slots = self.neighbours.all.iter().map(|(slot, _)| *slot);
        slots.filter(|slot| self.is_live(*slot) && self.peer(*slot).is_some())
    }

    /// Returns the live peers for gossip and syncs. If enough neighbours are connected, these are the only ones, so that
    /// other connections can close as idle.
    pub(super) fn gossip_peers(&self) -> Vec<Slot> {
        let neighbours: Vec<_> = self.connected_neighbours().collect();
        let needed = if self.is_dialable(self.own) { self.params.gossip_fanout.min(RINGS) } else { 1 };
        if neighbours.len() >= needed {
            return neighbours;
        }
        self.peers.iter().map(|peer| peer.slot).filter(|slot| self.is_live(*slot)).collect()
    }

    /// Selects the neighbours, and probes the next ones. Returns false if all members are to be probed instead.
    pub(super) fn probe_neighbours(&mut self, now: Instant) -> bool {
        self.update_neighbours(now);
        self.sync_after_growth(now);
        if !self.neighbours.is_large {
            return false;
        }
        if !self.is_dialable(self.own) {
            return self.probe_relay(now);
        }
        // A node with a high health score probes less often, and would skip the same neighbours in each round.
        let turn = if self.scale() == 1 { self.turn_by_clock(now) } else { self.neighbours.last_turn as u128 + 1 };
        self.neighbours.last_turn = (turn % (2 * RINGS) as u128) as usize;
        let Turn { nearest, unsuspected } = self.neighbours.turns[self.neighbours.last_turn];
        self.probe_periodically(nearest, now);
        self.probe_periodically(unsuspected, now);
        self.probe_ward(now);
        true
    }

    /// Returns the number of probe intervals since 1970.
    pub(super) fn turn_by_clock(&self, now: Instant) -> u128 {
        u128::from(self.time_of_day(now)) * 1000 / self.params.probe_interval.as_nanos().max(1)
    }

    pub(super) fn probe_periodically(&mut self, slot: Slot, now: Instant) {
        if slot != self.own && !self.is_probed(slot) {
            self.start_probe(slot, now);
        }
    }

    /// Probes the next relay of this outbound-only node. Returns false if none is connected.
    fn probe_relay(&mut self, now: Instant) -> bool {
        let relays: Vec<_> = self.connected_neighbours().collect();
        let Some(turn) = (self.neighbours.last_turn + 1).checked_rem(relays.len()) else { return false };
        self.neighbours.last_turn = turn;
        self.probe_periodically(relays[turn], now);
        true
    }

    fn probe_ward(&mut self, now: Instant) {
        let Some(Ward { slot, absences, .. }) = self.neighbours.wards.front().copied().filter(|ward| ward.due <= now)
        else {
            return;
        };
        let absences = if self.peer(slot).is_some() { 0 } else { absences.saturating_add(1) };
        self.neighbours.wards.pop_front();
        self.neighbours.wards.push_back(Ward {
            slot,
            due: now + self.params.probe_interval * WARD_INTERVALS,
            absences,
        });
        if absences == 0 || absences >= WARD_PATIENCE && self.can_probe_through_relays(slot, &OnceCell::new()) {
            self.probe_periodically(slot, now);
        } else if absences + 1 >= WARD_PATIENCE {
            self.dial_relays_of(slot);
        }
    }

    /// Probes a suspected outbound-only member if this node can reach it. Its relays alone may be too few or too slow to
    /// confirm the suspicion.
    pub(super) fn check_suspected_ward(&mut self, slot: Slot, now: Instant) {
        if self.neighbours.is_large
            && !self.is_dialable(slot)
            && (self.peer(slot).is_some() || self.can_probe_through_relays(slot, &OnceCell::new()))
        {
            self.probe_soon(slot, now);
        }
    }

    fn sync_after_growth(&mut self, now: Instant) {
        if std::mem::replace(&mut self.neighbours.live, self.table.live()) < self.table.live() {
            self.neighbours.since_growth = Some(0);
        }
        let Some(intervals) = self.neighbours.since_growth.filter(|_| self.exchange.is_none()) else { return };
        self.neighbours.since_growth = Some(intervals + 1).filter(|intervals| *intervals < GROWTH_INTERVALS);
        if self.has_frequent_syncs() && (intervals + 1).is_power_of_two() {
            self.sync_with_random_peer(now);
        }
    }

    pub(super) fn has_frequent_syncs(&self) -> bool {
        self.table.live() > self.params.max_small_cluster
    }

    pub(super) fn leaves_joins_to_syncs(&self) -> bool {
        self.has_frequent_syncs() && self.updates.len() >= MAX_QUEUED_JOINS
    }

    /// Updates the list of all neighbours, and dials the new ones.
    fn update_neighbours(&mut self, now: Instant) {
        if self.neighbours.selected_at.replace(self.table.changes()) != Some(self.table.changes()) {
            self.select_neighbours(now);
        }
        let mut slots = Vec::new();
        if self.neighbours.is_large {
            slots.extend(self.own_relays.iter().filter_map(|relay| self.table.by_name(relay)));
            slots.extend(self.neighbours.turns.iter().map(|turn| turn.nearest));
            slots.extend(self.neighbours.wards.iter().map(|ward| ward.slot));
            // An outbound-only node replaces the relays that it cannot reach.
            let is_recent = |at| now < at + self.params.probe_interval * PING_INTERVALS;
            let pinging = self.peers.iter().filter(|peer| peer.last_ping.is_some_and(is_recent));
            slots.extend(pinging.map(|peer| peer.slot).filter(|slot| !self.is_dialable(*slot)));
        }
        slots.sort_unstable();
        slots.dedup();
        let all: Vec<_> = slots.into_iter().map(|slot| (slot, self.short_id_of(slot))).collect();
        if all == self.neighbours.all {
            return;
        }
        self.neighbours.has_changed = true;
        self.neighbours.gossip_turn = self.rng.usize(..);
        let before = std::mem::replace(&mut self.neighbours.all, all.clone());
        for (slot, _) in all.into_iter().filter(|neighbour| before.binary_search(neighbour).is_err()) {
            if self.peer(slot).is_none() && self.is_dialable(slot) && self.is_dialable(self.own) {
                self.dial(slot);
            }
        }
    }

    fn select_neighbours(&mut self, now: Instant) {
        let own = self.own_short_id().0;
        // Distance and slot for each turn: among the live members, and among the unsuspected ones.
        let mut nearest = [[(u64::MAX, self.own); 2]; 2 * RINGS];
        let mut dialable = 0;
        let mut outbound_only = Vec::new();
        for (slot, record) in self.table.iter().filter(|(_, record)| record.is_live()) {
            if record.identity.profile.flags.not_dialable {
                outbound_only.push(slot);
                continue;
            }
            dialable += 1;
            for (ring, factor) in RING_FACTORS.into_iter().enumerate().filter(|_| slot != self.own) {
                let ahead = record.identity.short.0.wrapping_sub(own).wrapping_mul(factor);
                for (turn, distance) in [(ring, ahead), (RINGS + ring, ahead.wrapping_neg())] {
                    let [live, unsuspected] = &mut nearest[turn];
                    if distance < unsuspected.0 {
                        *live = (distance, slot).min(*live);
                        if record.state == MemberState::Alive {
                            *unsuspected = (distance, slot);
                        }
                    }
                }
            }
        }
        self.neighbours.is_large = dialable > self.params.max_small_cluster;
        if !self.neighbours.is_large || !self.is_dialable(self.own) {
            self.neighbours.turns.clear();
            return self.neighbours.wards.clear();
        }
        self.neighbours.turns = nearest.map(|[(_, nearest), (_, unsuspected)]| Turn { nearest, unsuspected }).into();
        let mut new = self.relayed_by_this_node(outbound_only);
        let wards = &mut self.neighbours.wards;
        wards.retain(|ward| new.remove(&ward.slot));
        let due = now + self.params.probe_interval * WARD_INTERVALS;
        wards.extend(new.into_iter().map(|slot| Ward { slot, due, absences: 0 }));
    }
}
