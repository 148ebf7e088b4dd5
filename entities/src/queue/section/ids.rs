//! The ids by which a section recognizes repeated messages: the newest ids, and the ids that outboxes hold.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use crate::queue::item::MessageId;
use crate::queue::stored::{Fingerprint, Hold, HoldId, IdNotes, IdPage, IdState, Millis, State};

/// Number of ids in a record. Fewer ones wait in the state, so that most saves need no such record.
const IDS_PER_PAGE: usize = 128;

/// Number of the newest pages that always stay.
const KEPT_PAGES: u64 = 512;

/// Limits for the holds that no outbox releases, because it has crashed.
const MAX_HOLDS: usize = 1024;
const MAX_HOLD_AGE: Millis = 30 * 24 * 3600 * 1000;

pub(in crate::queue) struct Ids {
    all: BTreeSet<MessageId>,
    fingerprints: BTreeMap<MessageId, Fingerprint>,
    pages: BTreeMap<u64, Vec<MessageId>>,
}

/// The ids that a draft adds.
pub(super) type NewIds = BTreeMap<MessageId, Option<Fingerprint>>;

impl Ids {
    /// Fails with the number of a missing page.
    pub(in crate::queue) fn load(state: &State, pages: Vec<IdPage>) -> Result<Self, u64> {
        let State { ids: state, id_notes, .. } = state;
        let stored =
            pages.iter().map(|page| (&page.ids, &page.fingerprints)).chain([(&state.newest, &id_notes.newest)]);
        let fingerprints = stored.flat_map(|(ids, fingerprints)| {
            fingerprints.iter().filter_map(|it| Some((*ids.get(it.number as usize % IDS_PER_PAGE)?, *it)))
        });
        let fingerprints = fingerprints.collect();
        let pages: BTreeMap<_, _> = pages.into_iter().map(|page| (page.number, page.ids)).collect();
        let mut needed = state.held().chain(state.first_kept()..state.pages);
        if let Some(missing) = needed.find(|number| *number < state.pages && !pages.contains_key(number)) {
            return Err(missing);
        }
        Ok(Self { all: pages.values().flatten().chain(&state.newest).copied().collect(), fingerprints, pages })
    }

    pub(super) fn fingerprint(&self, id: MessageId) -> Option<Fingerprint> {
        self.fingerprints.get(&id).copied()
    }

    pub(super) fn has_fingerprints(&self) -> bool {
        !self.fingerprints.is_empty()
    }

    pub(super) fn contains(&self, id: MessageId) -> bool {
        self.all.contains(&id)
    }

    /// Returns the pages that a state no longer needs.
    pub(super) fn unneeded(&self, state: &IdState) -> impl Iterator<Item = u64> {
        let held: BTreeSet<_> = state.held().collect();
        self.pages.range(..state.first_kept()).map(|(number, _)| *number).filter(move |number| !held.contains(number))
    }

    pub(super) fn on_saved(&mut self, state: &IdState, ids: NewIds, pages: Vec<IdPage>) {
        for number in Vec::from_iter(self.unneeded(state)) {
            for id in self.pages.remove(&number).into_iter().flatten() {
                self.all.remove(&id);
                self.fingerprints.remove(&id);
            }
        }
        self.all.extend(ids.keys());
        self.fingerprints.extend(ids.into_iter().filter_map(|(id, fingerprint)| Some((id, fingerprint?))));
        self.pages.extend(pages.into_iter().map(|page| (page.number, page.ids)));
    }
}

impl IdNotes {
    pub(super) fn cancel(&mut self, Fingerprint { number, .. }: Fingerprint) {
        *self.cancelled.entry(number / 64).or_default() |= 1 << (number % 64);
    }

    pub(super) fn is_cancelled(&self, Fingerprint { number, .. }: Fingerprint) -> bool {
        self.cancelled.get(&(number / 64)).is_some_and(|bits| bits >> (number % 64) & 1 == 1)
    }
}

impl IdState {
    pub(super) fn has_forgotten(&self) -> bool {
        self.first_kept() > 0
    }

    pub(super) fn next_number(&self) -> u64 {
        self.pages * IDS_PER_PAGE as u64 + self.newest.len() as u64
    }

    fn first_kept(&self) -> u64 {
        self.pages.saturating_sub(KEPT_PAGES)
    }

    fn held(&self) -> impl Iterator<Item = u64> {
        self.holds.iter().flat_map(|hold| hold.pages.clone())
    }

    /// Returns the page of the next id.
    pub(super) fn next_page(&self) -> u64 {
        self.pages + (self.newest.len() / IDS_PER_PAGE) as u64
    }

    /// Keeps the pages from `first_page` to the newest one.
    pub(super) fn hold(&mut self, id: HoldId, first_page: u64, now: Millis) {
        if self.holds.len() == MAX_HOLDS {
            self.holds.remove(self.expendable_hold());
        }
        self.holds.push(Hold { id, pages: first_page..self.next_page() + 1, since: now });
    }

    /// Returns the oldest hold of the sender that has the most, so that a guest cannot push out the holds of others.
    fn expendable_hold(&self) -> usize {
        let mut counts = HashMap::<_, usize>::new();
        for hold in &self.holds {
            *counts.entry(hold.id.0.family()).or_default() += 1;
        }
        (0..self.holds.len()).min_by_key(|at| Reverse(counts[&self.holds[*at].id.0.family()])).unwrap_or(0)
    }

    pub(in crate::queue) fn release(&mut self, id: HoldId) {
        self.holds.retain(|hold| hold.id != id);
    }

    /// Also ends the holds that are too old.
    pub(super) fn take_full_pages(&mut self, notes: &mut IdNotes, now: Millis) -> Vec<IdPage> {
        self.holds.retain(|hold| now < hold.since + MAX_HOLD_AGE);
        notes.cancelled = notes.cancelled.split_off(&(self.first_kept() * IDS_PER_PAGE as u64 / 64));
        let page = |(number, ids): (u64, &[MessageId; IDS_PER_PAGE])| {
            let len = notes.newest.partition_point(|it| it.number / IDS_PER_PAGE as u64 == number);
            IdPage { number, ids: ids.to_vec(), fingerprints: notes.newest.drain(..len).collect() }
        };
        let pages: Vec<_> = (self.pages..).zip(self.newest.as_chunks().0).map(page).collect();
        self.newest.drain(..pages.len() * IDS_PER_PAGE);
        self.pages += pages.len() as u64;
        pages
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guest_pushes_out_only_its_own_holds() {
        let guest = "till@shop".parse().unwrap();
        let others = [(); 2].map(|()| HoldId(MessageId::random()));
        let mut state = IdState::default();
        for other in others {
            state.hold(other, 0, 0);
            for _ in 0..MAX_HOLDS {
                state.hold(HoldId(MessageId::random().in_family_of(&guest)), 0, 0);
            }
        }
        assert_eq!(state.holds.len(), MAX_HOLDS);
        assert_eq!([state.holds[0].id, state.holds[1].id], others);
    }
}
