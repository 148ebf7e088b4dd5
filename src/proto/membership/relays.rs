//! Relays of outbound-only members.
//!
//! An outbound-only node keeps connections to its relays, and other members reach it through them. Every member can
//! compute them from its membership list: the first live members that accept connections, by rendezvous hashing. Members
//! that do not relay packets come last, because they can only forward requests.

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
        self.select_relays(name, count, |_| true)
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
    pub(super) fn can_probe_through_relays(&self, member: Slot) -> bool {
        let Some(record) = self.table.get(member).filter(|_| self.is_dialable(self.own)) else { return false };
        let relays = self.relays_of(record.identity.id.name(), self.params.kept_connections);
        let slots = relays.iter().filter_map(|(relay, _)| self.table.by_id(relay));
        2 * slots.filter(|slot| *slot == self.own || self.peer(*slot).is_some()).count() > relays.len()
    }

    fn select_relays(&self, name: &NodeName, count: usize, is_usable: impl Fn(Slot) -> bool) -> Vec<(NodeId, bool)> {
        let candidates = |relay: bool| {
            let members = self.table.iter().filter(|(slot, record)| record.is_live() && is_usable(*slot));
            let identities = members.map(|(_, record)| &record.identity).filter(|identity| identity.id.name() != name);
            let flagged = identities
                .filter(move |identity| !identity.profile.flags.not_dialable && identity.profile.flags.relay == relay);
            flagged.map(|identity| &identity.id)
        };
        let mut relays: Vec<_> = rendezvous::first(candidates(true), name.as_str(), count)
            .into_iter()
            .map(|relay| (relay.clone(), true))
            .collect();
        let others = rendezvous::first(candidates(false), name.as_str(), count - relays.len());
        relays.extend(others.into_iter().map(|other| (other.clone(), false)));
        relays
    }

    /// Opens the missing connections to the relays of an outbound-only node. A member that this node cannot reach is
    /// replaced by the next one.
    pub(crate) fn connect_relays(&mut self) {
        if self.has_left || self.is_dialable(self.own) || self.unreachable.len() >= MAX_UNREACHABLE {
            return;
        }
        let relays =
            self.select_relays(self.id.name(), self.params.kept_connections, |slot| !self.unreachable.contains(&slot));
        let relays: Vec<_> = relays.into_iter().map(|(relay, _)| relay.name().clone()).collect();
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
