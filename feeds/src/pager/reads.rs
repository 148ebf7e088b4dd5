//! The open requests for own pages, which take turns.
//!
//! The maps with one pattern are a *party*, which has one turn and one sweep. A map joins at the start of the next sweep.
//! Without parties, 30 maps that start on a slow path would need 30 copies of each value before the first one is complete.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::audiences::Selector;
use crate::protocol::{Cursor, SubscriptionId, Sweep};

#[derive(Clone)]
pub(super) struct Read {
    pub(super) selector: Selector,
    /// A map may have keys up to this number, from early pages that its cursor does not show.
    pub(super) seen: u64,
    pub(super) cursor: Cursor,
    pub(super) is_cursor_known: bool,
    /// In bytes. The page that exceeds it is the last one.
    pub(super) room: u64,
}

impl Read {
    fn begun_sweep(&self) -> Option<Sweep> {
        self.cursor.sweep.filter(|sweep| sweep.slot > 0)
    }

    /// Lets the first sweep of a map start now. It may have waited for its party.
    fn renew(&mut self, newest: u64) {
        if self.cursor.after == 0 && self.cursor.sweep.is_some() {
            self.cursor.snapshot = newest;
        }
        self.cursor.sweep = Some(Sweep { until: newest, slot: 0 });
    }

    fn include(&mut self, other: &Self) {
        assert!(self.selector == other.selector && self.cursor.sweep == other.cursor.sweep, "a party has one sweep");
        self.cursor.snapshot = self.cursor.complete_after().min(other.cursor.complete_after());
        self.seen = self.seen.max(self.cursor.after).max(other.seen).max(other.cursor.after);
        self.cursor.after = self.cursor.after.min(other.cursor.after);
        self.room = self.room.min(other.room);
    }
}

#[derive(Default)]
pub(super) struct Reads {
    /// Whether the subscriber understands pages for several maps.
    pub(super) has_parties: bool,
    by_id: BTreeMap<SubscriptionId, Read>,
    parties: BTreeMap<Arc<str>, BTreeSet<SubscriptionId>>,
    /// The first read from this id on has the next turn.
    next: u64,
}

impl Reads {
    pub(super) fn len(&self) -> usize {
        self.by_id.len()
    }

    pub(super) fn insert(&mut self, id: SubscriptionId, read: Read) {
        if self.has_parties && read.selector.is_map && read.is_cursor_known {
            self.parties.entry(read.selector.pattern.clone()).or_default().insert(id);
        }
        let earlier = self.by_id.insert(id, read);
        assert!(earlier.is_none(), "a subscription has one read");
    }

    pub(super) fn remove(&mut self, id: SubscriptionId) -> Option<Read> {
        let read = self.by_id.remove(&id)?;
        if let Some(party) = self.parties.get_mut(&read.selector.pattern) {
            party.remove(&id);
            if party.is_empty() {
                self.parties.remove(&read.selector.pattern);
            }
        }
        Some(read)
    }

    fn party_of(&self, id: SubscriptionId) -> Option<&BTreeSet<SubscriptionId>> {
        self.parties.get(&self.by_id[&id].selector.pattern).filter(|party| party.contains(&id))
    }

    /// Removes the reads that get the next page, and returns one read that includes them all.
    pub(super) fn take_turn(&mut self, newest: u64) -> Option<(Vec<SubscriptionId>, Read)> {
        let mut line = self.by_id.range(SubscriptionId(self.next)..).chain(&self.by_id).map(|(id, _)| *id);
        let id = line.find(|id| self.party_of(*id).is_none_or(|party| party.first() == Some(id)))?;
        self.next = id.0.wrapping_add(1);
        let Some(party) = self.party_of(id).filter(|party| party.len() > 1) else {
            return Some((vec![id], self.remove(id)?));
        };
        // The last sweep goes first, so that it can catch up with an equal one.
        let sweep = party.iter().filter_map(|id| self.by_id[id].begun_sweep()).min_by_key(|sweep| sweep.slot);
        let ids: Vec<_> = party.iter().copied().filter(|id| self.by_id[id].begun_sweep() == sweep).collect();
        let mut common: Option<Read> = None;
        for id in &ids {
            let mut read = self.remove(*id)?;
            if sweep.is_none() {
                read.renew(newest);
            }
            match &mut common {
                Some(common) => common.include(&read),
                None => common = Some(read),
            }
        }
        Some((ids, common?))
    }
}
