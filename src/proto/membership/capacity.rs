//! Room in the membership list.
//!
//! A peer can report any number of members that do not exist. A full list therefore prefers members by evidence:
//!
//! 1. Members with a session. They are never removed. If they fill the list, the node rejects further peers.
//! 2. Members with which a peer has a session. A node with a full list asks its peers for them, and dials them.
//! 3. Members that were only reported.
//!
//! So the nodes that exist find each other, and a name keeps one owner, however many members are invented.

use std::collections::HashSet;
use std::time::Instant;

use super::table::{Record, Slot};
use super::{Member, MemberChange, MemberState, Membership, PacketPriority, Transport};
use crate::id::NodeName;
use crate::wire::membership::{MAX_WHO_IS, ShortId, SwimFrame};

/// Maximum number of members that one response of a peer can have dialled.
const MAX_INTRODUCED: usize = 64;

/// Request for the members with which a peer has a session.
#[derive(Clone, Copy, Debug)]
pub(super) struct SessionsRequest {
    at: Instant,
    has_response: bool,
}

impl Membership {
    /// Returns whether a peer can become a member, even if all `joining` peers do.
    pub(crate) fn has_room_for<'a>(
        &self,
        peer: &'a NodeName,
        joining: impl ExactSizeIterator<Item = &'a NodeName>,
    ) -> bool {
        let is_new = |name: &&NodeName| self.table.by_name(name).is_none_or(|slot| !self.is_kept(slot));
        if self.with_session.len() + joining.len() + 1 < self.params.max_members || !is_new(&peer) {
            return true;
        }
        let new: HashSet<_> = joining.chain([peer]).filter(is_new).collect();
        let kept = self.with_session.iter().filter(|slot| self.is_kept(**slot)).count();
        kept + new.len() < self.params.max_members
    }

    /// Returns whether a member keeps its place in a full list. A dead member may still refute its death if connected.
    fn is_kept(&self, slot: Slot) -> bool {
        slot == self.own || self.peer(slot).is_some() || self.with_session.contains(&slot) && self.is_live(slot)
    }

    /// Adds an unknown member. Returns `None` if the list is full. With `has_session`, which includes sessions of peers,
    /// it may replace a member that was only reported.
    pub(super) fn add_member(&mut self, record: Record, has_session: bool) -> Option<Slot> {
        if self.table.len() >= self.params.max_members {
            let removed = self.forget_at.iter().map(|(_, slot)| *slot).find(|slot| !self.is_kept(*slot));
            self.counters.members_dropped += u64::from(removed.is_none());
            let replaced = removed.or_else(|| has_session.then(|| self.reported_member())?)?;
            if self.is_live(replaced) {
                // Subscribers expect a live member to end before it is forgotten. Peers receive no report.
                let by = self.id.clone();
                let died = |member| MemberChange::Died { member: Member { state: MemberState::Dead, ..member }, by };
                self.emit(replaced, died);
            }
            self.forget(replaced);
        }
        let slot = self.table.insert(record);
        self.emit(slot, MemberChange::Joined);
        if has_session || !self.leaves_joins_to_syncs() {
            self.queue_member_info(slot);
        }
        Some(slot)
    }

    /// Returns a live member without a session: a suspected one, or else a random one.
    fn reported_member(&mut self) -> Option<Slot> {
        let slots = self.table.slots() as Slot;
        let first = self.rng.u32(..slots);
        let suspected = self.suspicions.deadlines.iter().map(|(_, slot)| *slot);
        suspected.chain(first..slots).chain(0..first).find(|slot| self.is_live(*slot) && !self.is_kept(*slot))
    }

    /// Asks a peer for its sessions if the list is full, at most once per `reconnect_interval`.
    pub(super) fn request_sessions(&mut self, from: Slot, now: Instant) {
        let is_full = self.table.live() >= self.params.max_members;
        let interval = self.params.reconnect_interval;
        let Some(peer) = self.peer_mut(from).filter(|_| is_full) else { return };
        if peer.sessions_request.is_none_or(|last| last.at + interval <= now) {
            peer.sessions_request = Some(SessionsRequest { at: now, has_response: false });
            self.send(from, Transport::Stream, PacketPriority::Sync, &[SwimFrame::WhoHasSession]);
        }
    }

    pub(super) fn on_who_has_session(&mut self, from: Slot, now: Instant) {
        let count = self.take_member_budget(from, self.with_session.len().min(MAX_WHO_IS), now);
        if count == 0 {
            return;
        }
        let records = self.with_session.iter().filter_map(|slot| self.table.get(*slot));
        let live = records.filter(|record| record.is_live()).map(|record| record.identity.short);
        let subjects = self.rng.choose_multiple(live, count);
        self.send(from, Transport::Stream, PacketPriority::Sync, &[SwimFrame::Sessions(subjects)]);
    }

    /// Dials the members with which a peer has a session, and requests the info of the unknown ones.
    pub(super) fn on_sessions(&mut self, from: Slot, mut subjects: Vec<ShortId>) {
        let request = self.peer_mut(from).and_then(|peer| peer.sessions_request.as_mut());
        if request.is_none_or(|request| std::mem::replace(&mut request.has_response, true)) || !self.is_live(from) {
            return;
        }
        subjects.retain(|subject| {
            self.table.by_short(*subject).is_none_or(|slot| self.is_live(slot) && !self.is_kept(slot))
        });
        let mut unknown = Vec::new();
        for subject in self.rng.choose_multiple(subjects, MAX_INTRODUCED) {
            match self.table.by_short(subject) {
                Some(slot) => self.dial(slot),
                None => unknown.push(subject),
            }
        }
        if !unknown.is_empty() {
            self.introduced.extend(&unknown);
            self.send(from, Transport::Stream, PacketPriority::Sync, &[SwimFrame::WhoIs(unknown)]);
        }
    }
}
