//! Relays of outbound-only members.
//!
//! An outbound-only node keeps connections to its relays, and other members reach it through them. Every member can
//! compute them from its membership list: the first live members that accept connections, by rendezvous hashing. Members
//! that do not relay packets come last, because they can only forward requests.

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::time::Instant;

use super::table::Slot;
use super::{Membership, Output};
use crate::id::{NodeId, NodeName};
use crate::proto::rendezvous;
use crate::wire::membership::ShortId;

/// Maximum number of members that an outbound-only node has failed to dial before it waits for the next
/// `reconnect_interval`.
const MAX_UNREACHABLE: usize = 16;

impl Membership {
    /// Returns whether a live member is outbound-only, or `None` if no live member has this name.
    pub(crate) fn is_outbound_only(&self, name: &NodeName) -> Option<bool> {
        let slot = self.table.by_name(name).filter(|slot| self.is_live(*slot))?;
        Some(!self.is_dialable(slot))
    }

    /// Returns the live member with this short id, and whether it can be dialled.
    pub(crate) fn live_member(&self, short: ShortId) -> Option<(NodeId, bool)> {
        let slot = self.table.by_short(short).filter(|slot| self.is_live(*slot))?;
        Some((self.table.get(slot)?.identity.id.clone(), self.is_dialable(slot)))
    }

    /// Asks a peer for information about an unknown member.
    pub(crate) fn ask_about(&mut self, peer: &NodeId, subject: ShortId, now: Instant) {
        if let Some(slot) = self.table.by_id(peer) {
            self.request_member_info(slot, subject, now);
            self.flush(now);
        }
    }

    /// Returns the first `count` relays of a member, and whether each forwards packets.
    pub(crate) fn relays_of(&self, name: &NodeName, count: usize) -> Vec<(NodeId, bool)> {
        self.select_relays(&self.relay_candidates(), name, count)
    }

    /// Returns the first `kept_connections` relays of this node, followed by [`MAX_UNREACHABLE`] replacements. Reads
    /// the membership list only if it has changed.
    pub(crate) fn ranked_relays(&mut self) -> &[NodeId] {
        let changes = self.table.changes();
        if self.ranked_at.replace(changes) != Some(changes) {
            let relays = self.relays_of(self.id.name(), self.params.kept_connections + MAX_UNREACHABLE);
            self.ranked_relays = relays.into_iter().map(|(relay, _)| relay).collect();
        }
        &self.ranked_relays
    }

    /// Returns the relays to which this node keeps connections. Empty if other nodes can dial it.
    pub(crate) fn own_relays(&self) -> &[NodeName] {
        &self.own_relays
    }

    /// Returns the relays of a member to which this node is connected.
    pub(super) fn connected_relays(&self, member: Slot) -> Vec<Slot> {
        let Some(record) = self.table.get(member) else { return Vec::new() };
        let relays = self.relays_of(record.identity.id.name(), self.params.kept_connections);
        let slots = relays.iter().filter_map(|(relay, _)| self.table.by_id(relay));
        slots.filter(|slot| self.peer(*slot).is_some()).collect()
    }

    /// Returns whether this node probes an outbound-only member through the relays of that member. It needs connections to
    /// most of them, because the member may be unable to reach one. Outbound-only nodes leave these probes to the others.
    ///
    /// `candidates` lets consecutive calls share one pass over the membership list.
    pub(super) fn can_probe_through_relays(&self, member: Slot, candidates: &OnceCell<Vec<Slot>>) -> bool {
        let Some(record) = self.table.get(member).filter(|_| self.is_dialable(self.own)) else { return false };
        let candidates = candidates.get_or_init(|| self.relay_candidates());
        let relays = self.select_relays(candidates, record.identity.id.name(), self.params.kept_connections);
        let slots = relays.iter().filter_map(|(relay, _)| self.table.by_id(relay));
        2 * slots.filter(|slot| *slot == self.own || self.peer(*slot).is_some()).count() > relays.len()
    }

    /// Returns the members that have this node among their relays. A few hashes rule out most members.
    pub(super) fn relayed_by_this_node(&self, members: Vec<Slot>) -> BTreeSet<Slot> {
        let Some(own) = self.table.get(self.own).filter(|_| !members.is_empty()) else { return BTreeSet::new() };
        let records = self.relay_candidates().into_iter().filter_map(|slot| self.table.get(slot));
        let (equal, others): (Vec<_>, Vec<_>) =
            records.partition(|record| record.identity.profile.flags.relay == own.identity.profile.flags.relay);
        let preferred = if own.identity.profile.flags.relay { 0 } else { others.len() };
        let count = self.params.kept_connections.saturating_sub(preferred);
        let is_relayed = |member: &Slot| {
            let name = self.table.get(*member)?.identity.id.name();
            let ids = equal.iter().map(|record| &record.identity.id);
            Some(rendezvous::is_among_first(&self.id, ids, name.as_str(), count))
        };
        members.into_iter().filter(|member| is_relayed(member) == Some(true)).collect()
    }

    /// Dials the relays of a member, so that they can probe it for this node.
    pub(super) fn dial_relays_of(&mut self, member: Slot) {
        let Some(record) = self.table.get(member) else { return };
        for (relay, _) in self.relays_of(record.identity.id.name(), self.params.kept_connections) {
            if let Some(slot) = self.table.by_id(&relay).filter(|slot| *slot != self.own && self.peer(*slot).is_none())
            {
                self.dial(slot);
            }
        }
    }

    /// Returns the live members that accept connections.
    fn relay_candidates(&self) -> Vec<Slot> {
        let live = self.table.iter().filter(|(_, record)| record.is_live());
        live.filter(|(_, record)| !record.identity.profile.flags.not_dialable).map(|(slot, _)| slot).collect()
    }

    fn select_relays(&self, among: &[Slot], name: &NodeName, count: usize) -> Vec<(NodeId, bool)> {
        let candidates = |relay: bool| {
            let identities = among.iter().filter_map(|slot| self.table.get(*slot)).map(|record| &record.identity);
            let flagged = identities.filter(move |identity| identity.profile.flags.relay == relay);
            flagged.map(|identity| &identity.id).filter(|id| id.name() != name)
        };
        let mut relays: Vec<_> = rendezvous::first(candidates(true), name.as_str(), count)
            .into_iter()
            .map(|relay| (relay.clone(), true))
            .collect();
        let others = rendezvous::first(candidates(false), name.as_str(), count - relays.len());
        relays.extend(others.into_iter().map(|other| (other.clone(), false)));
        relays
    }

    /// Opens the missing connections to the relays of an outbound-only node. A member that this node cannot reach directly is
    /// replaced by the next one.
    pub(crate) fn connect_relays(&mut self) {
        if self.has_left || self.is_dialable(self.own) || self.unreachable.len() >= MAX_UNREACHABLE {
            return;
        }
        let mut relays: Vec<_> = self.ranked_relays().iter().map(|relay| relay.name().clone()).collect();
        let is_relayed = |slot| self.peer(slot).is_some_and(|peer| peer.is_relayed);
        let is_usable = |slot| !self.unreachable.contains(&slot) && !is_relayed(slot);
        relays.retain(|relay| self.table.by_name(relay).is_some_and(is_usable));
        relays.truncate(self.params.kept_connections);
        for relay in &relays {
            if let Some(slot) = self.table.by_name(relay).filter(|slot| self.peer(*slot).is_none()) {
                self.dial(slot);
            }
        }
        if self.own_relays != relays {
            self.own_relays = relays;
            self.outputs.push_back(Output::RelaysChanged);
        }
    }

    /// Dials the unreachable relays again.
    pub(super) fn retry_relays(&mut self) {
        self.unreachable.clear();
        self.connect_relays();
    }

    /// Replaces a relay that cannot be reached.
    pub(super) fn on_relay_unreachable(&mut self, slot: Slot) {
        if !self.is_dialable(self.own) && self.unreachable.insert(slot) {
            self.connect_relays();
        }
    }
}
