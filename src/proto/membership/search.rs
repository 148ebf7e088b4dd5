//! Search for a relay that reaches a member which this node does not reach.
//!
//! A search consists of indirect probes, so the helpers need no support for it. A helper connects to the member if
//! necessary, and its ack shows that the member is alive. A search without an ack has no consequences.

use std::collections::VecDeque;
use std::time::Instant;

use super::table::Slot;
use super::{MemberState, Membership, Output, PacketPriority, Transport};
use crate::id::{NodeId, NodeName};
use crate::proto::rendezvous;
use crate::wire::membership::{ShortId, SwimFrame};

/// Number of helpers that each round adds to the last successful one and to the nearest one.
const HELPERS_PER_ROUND: usize = 3;

/// Maximum number of rounds that wait for acks. It limits the traffic of a node that has lost many paths at once.
const MAX_ROUNDS: usize = 128;

#[derive(Debug, Default)]
pub(super) struct Searches {
    /// The oldest first.
    rounds: VecDeque<Round>,
    /// The relay that has helped last. It may be the only member in two networks.
    last_relay: Option<NodeId>,
}

#[derive(Debug)]
struct Round {
    seq: u32,
    target: ShortId,
    /// The helpers that have sent no ack.
    helpers: Vec<Slot>,
    expires: Instant,
}

impl Membership {
    /// Asks some relays whether they reach a member. Each ack causes [`Output::Reached`]. Consecutive values of `round`
    /// select different relays.
    pub(crate) fn search(&mut self, member: &NodeName, round: usize, now: Instant) {
        self.ask_helpers(member, self.select_helpers(member, round), now);
    }

    /// Asks the nearest relay about a relayed member, if it would halve the round trip to a member at the same distance from it.
    pub(crate) fn search_nearer(&mut self, member: &NodeName, now: Instant) {
        let rtt = |slot| self.peer(slot).map(|peer| peer.path.rtt);
        let Some(present) = self.table.by_name(member).and_then(rtt) else { return };
        let relays = self.direct_relays_for(member).into_iter().filter_map(|relay| self.table.by_id(relay));
        let nearer = relays.filter(|relay| rtt(*relay).is_some_and(|rtt| 4 * rtt <= present));
        let nearest = nearer.min_by_key(|relay| rtt(*relay));
        self.ask_helpers(member, Vec::from_iter(nearest), now);
    }

    fn ask_helpers(&mut self, member: &NodeName, helpers: Vec<Slot>, now: Instant) {
        self.searches.rounds.retain(|round| now < round.expires);
        let Some(target) = self.table.by_name(member) else { return };
        if helpers.is_empty() || self.searches.rounds.len() == MAX_ROUNDS {
            return;
        }
        let seq = self.next_seq();
        let target = self.short_id_of(target);
        for helper in &helpers {
            self.send(*helper, Transport::Datagram, PacketPriority::Probe, &[SwimFrame::PingReq { seq, target }]);
        }
        let rtt = helpers.iter().filter_map(|helper| Some(self.peer(*helper)?.path.rtt)).max().unwrap_or_default();
        let expires = now + 2 * self.params.probe_timeout + self.params.dial_allowance + rtt;
        self.searches.rounds.push_back(Round { seq, target, helpers, expires });
    }

    /// Returns whether a search would ask any relay.
    pub(crate) fn can_search(&self, member: &NodeName) -> bool {
        !self.select_helpers(member, 0).is_empty()
    }

    fn select_helpers(&self, member: &NodeName, round: usize) -> Vec<Slot> {
        let record = self.table.by_name(member).and_then(|slot| self.table.get(slot));
        let count = match record.map(|record| record.state) {
            // In a large cluster, each further helper would dial a member that is probably dead.
            Some(MemberState::Suspect) if self.has_neighbours() => 0,
            Some(MemberState::Alive | MemberState::Suspect) => HELPERS_PER_ROUND,
            Some(MemberState::Dead | MemberState::Left) | None => return Vec::new(),
        };
        let mut relays = self.direct_relays_for(member);
        let last = relays.iter().position(|relay| Some(*relay) == self.searches.last_relay.as_ref());
        let last = last.map(|at| relays.remove(at));
        let first = round.wrapping_mul(HELPERS_PER_ROUND).checked_rem(relays.len()).unwrap_or(0);
        relays.rotate_left(first);
        let mut helpers: Vec<_> = last.into_iter().chain(relays).filter_map(|relay| self.table.by_id(relay)).collect();
        let nearest = helpers.iter().copied().min_by_key(|helper| self.peer(*helper).map(|peer| peer.path.rtt));
        helpers.truncate(usize::from(last.is_some()) + count);
        // Otherwise two nodes of one site could find only relays overseas.
        helpers.extend(nearest.filter(|nearest| count > 0 && !helpers.contains(nearest)));
        helpers
    }

    /// Returns the directly connected members that forward packets, in the order in which a member ranks its relays.
    pub(crate) fn direct_relays_for(&self, member: &NodeName) -> Vec<&NodeId> {
        let relays = self.peers.iter().filter_map(|peer| self.as_direct_relay(peer.slot));
        let mut relays: Vec<_> = relays.filter(|relay| relay.name() != member).collect();
        relays.sort_by_cached_key(|relay| rendezvous::weight(relay, member.as_str()));
        relays
    }

    /// Returns whether a member forwards packets, and has a direct connection to this node.
    pub(crate) fn is_direct_relay(&self, member: &NodeId) -> bool {
        self.table.by_id(member).and_then(|slot| self.as_direct_relay(slot)).is_some()
    }

    fn as_direct_relay(&self, slot: Slot) -> Option<&NodeId> {
        let record = self.table.get(slot)?;
        let is_usable = record.is_live() && record.identity.profile.flags.relay && !self.peer(slot)?.is_relayed;
        is_usable.then_some(&record.identity.id)
    }

    /// Records whether the packets to a peer pass through a relay. Such a peer cannot be a relay of this node.
    pub(crate) fn set_relayed(&mut self, peer: &NodeName, is_relayed: bool) {
        let Some(peer) = self.table.by_name(peer).and_then(|slot| self.peer_mut(slot)) else { return };
        if std::mem::replace(&mut peer.is_relayed, is_relayed) != is_relayed {
            self.connect_relays();
        }
    }

    /// Returns the relay that has helped last, if it is still usable.
    pub(super) fn preferred_relay(&self) -> Option<Slot> {
        let slot = self.table.by_id(self.searches.last_relay.as_ref()?)?;
        self.as_direct_relay(slot).map(|_| slot)
    }

    /// Includes a relay in all further rounds and indirect probes.
    pub(crate) fn prefer_relay(&mut self, relay: NodeId) {
        self.searches.last_relay = Some(relay);
    }

    pub(super) fn on_search_ack(&mut self, from: Slot, seq: u32) {
        let Some(round) = self.searches.rounds.iter_mut().find(|round| round.seq == seq) else { return };
        let Some(at) = round.helpers.iter().position(|helper| *helper == from) else { return };
        round.helpers.remove(at);
        if let Some(target) = self.table.by_short(round.target) {
            self.report_reached(target, from);
        }
    }

    /// Reports that a helper has reached a member, if the helper can be a relay.
    pub(super) fn report_reached(&mut self, member: Slot, helper: Slot) {
        let Some(member) = self.table.get(member).filter(|record| record.is_live()) else { return };
        let Some(relay) = self.as_direct_relay(helper).cloned() else { return };
        self.outputs.push_back(Output::Reached { member: member.identity.id.clone(), relay });
    }
}
