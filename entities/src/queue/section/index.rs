//! Finds the waiting messages of a section by their key or their id.
//!
//! The index is only in memory, so no other host can outdate it. It gets each message that its host saves, and the earlier
//! ones when a command first needs them.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::ops::{Range, RangeInclusive};

use super::Draft;
use crate::key::Key;
use crate::queue::item::MessageId;
use crate::queue::stored::{Chunk, ConsumerId, Delayed, Position, Slot, State};

/// Number of entries above which an index starts again, unless a command has needed it.
const MAX_UNUSED: usize = 16_384;

/// Number of finished messages that an index may have beyond the number of the unfinished ones.
const MAX_FINISHED: usize = 256;

type KeyHash = u64;

pub(super) struct Index {
    hasher: RandomState,
    /// It also has some finished messages.
    backlog: BTreeMap<(KeyHash, Position), Appended>,
    /// Each has the consumers that are exempt from it.
    delayed: BTreeMap<(KeyHash, Slot), Box<[ConsumerId]>>,
    /// The digests of the messages whose ids may be chosen.
    backlog_digests: BTreeMap<(MessageId, Position), u64>,
    delayed_digests: BTreeMap<MessageId, u64>,
    /// It may lack the messages at these positions.
    unread_backlog: Range<Position>,
    /// It may lack the delayed messages from this one on.
    unread_delayed: Option<Slot>,
    pub(super) is_needed: bool,
}

struct Appended {
    id: MessageId,
    only_for: Option<ConsumerId>,
}

/// The next read that an index needs.
pub(in crate::queue) enum Missing {
    Delayed(Slot),
    Backlog(Position),
}

impl Index {
    pub(super) fn new(state: &State, may_have_delayed: bool) -> Self {
        Self {
            hasher: RandomState::new(),
            backlog: BTreeMap::new(),
            delayed: BTreeMap::new(),
            backlog_digests: BTreeMap::new(),
            delayed_digests: BTreeMap::new(),
            unread_backlog: 0..state.log.positions.end,
            unread_delayed: may_have_delayed.then(Slot::default),
            is_needed: false,
        }
    }

    pub(super) fn missing(&self, state: &State) -> Option<Missing> {
        let position =
            || Some(state.next_unfinished(self.unread_backlog.start)).filter(|it| *it < self.unread_backlog.end);
        self.unread_delayed.map(Missing::Delayed).or_else(|| position().map(Missing::Backlog))
    }

    /// Takes the result of the read for [`Missing::Delayed`].
    pub(super) fn on_delayed_read(&mut self, messages: &[Delayed]) {
        messages.iter().for_each(|message| self.add_delayed(message));
        self.unread_delayed = messages.last().map(|last| last.slot().next());
    }

    /// Takes the result of the read for [`Missing::Backlog`].
    pub(super) fn on_chunks_read(&mut self, chunks: &[Chunk]) {
        for chunk in chunks {
            self.add_chunk(chunk);
            self.unread_backlog.start = chunk.positions().end;
        }
    }

    fn add_chunk(&mut self, chunk: &Chunk) {
        for (position, item) in chunk.positions().zip(&chunk.items.0) {
            let hash = self.hasher.hash_one(&item.key);
            self.backlog.insert((hash, position), Appended { id: item.id, only_for: chunk.only_for });
            if item.id.may_be_chosen() {
                self.backlog_digests.insert((item.id, position), item.digest());
            }
        }
    }

    fn add_delayed(&mut self, message @ Delayed { item, exempt, .. }: &Delayed) {
        self.delayed.insert((self.hasher.hash_one(&item.key), message.slot()), exempt[..].into());
        if item.id.may_be_chosen() {
            self.delayed_digests.insert(item.id, item.digest());
        }
    }

    /// Follows a draft that takes effect after the state `before`.
    pub(super) fn on_saved(&mut self, before: &State, draft: &Draft) {
        let state = &draft.state;
        if state.next_consumer != before.next_consumer {
            // A new consumer also gets the retained messages that the others have finished.
            self.unread_backlog = 0..self.unread_backlog.end.max(before.lowest_cursor());
        }
        if draft.has_found_no_delayed {
            self.unread_delayed = None;
        }
        for message in &draft.removed_delayed {
            self.delayed.remove(&(self.hasher.hash_one(&message.item.key), message.slot()));
            self.delayed_digests.remove(&message.item.id);
        }
        draft.delayed.iter().for_each(|message| self.add_delayed(message));
        draft.chunks.iter().for_each(|chunk| self.add_chunk(chunk));
        if self.backlog.len() > MAX_FINISHED && self.backlog.len() - MAX_FINISHED > 2 * state.max_unfinished() {
            self.backlog.retain(|(_, position), _| state.is_unfinished(*position));
            self.backlog_digests.retain(|(_, position), _| state.is_unfinished(*position));
        }
        if !self.is_needed && self.backlog.len() + self.delayed.len() > MAX_UNUSED {
            *self = Self::new(state, draft.next_due.is_some());
        }
    }

    /// Returns the digest of a message with a chosen id, if that still waits.
    pub(super) fn digest(&self, id: MessageId, state: &State) -> Option<u64> {
        let mut appended = self.backlog_digests.range((id, 0)..=(id, Position::MAX));
        let appended = appended.find(|((_, position), _)| state.is_unfinished(*position)).map(|(_, digest)| digest);
        appended.or_else(|| self.delayed_digests.get(&id)).copied()
    }

    /// `None` selects all keys.
    fn hashes(&self, key: Option<&Key>) -> RangeInclusive<KeyHash> {
        key.map(|key| self.hasher.hash_one(key)).map_or(0..=KeyHash::MAX, |hash| hash..=hash)
    }

    /// Returns the messages in the backlog of a consumer. The messages of one key are in order.
    pub(super) fn backlog(
        &self,
        consumer: ConsumerId,
        key: Option<&Key>,
    ) -> impl Iterator<Item = (Position, MessageId)> {
        let (first, last) = self.hashes(key).into_inner();
        let entries = self.backlog.range((first, 0)..=(last, Position::MAX));
        let received = entries.filter(move |(_, entry)| entry.only_for.is_none_or(|only| only == consumer));
        received.map(|((_, position), entry)| (*position, entry.id))
    }

    /// Returns the delayed messages that a consumer will get, in their order.
    pub(super) fn delayed(&self, consumer: ConsumerId, key: Option<&Key>) -> Vec<Slot> {
        let (first, last) = self.hashes(key).into_inner();
        let entries = self.delayed.range((first, Slot::default())..).take_while(|((hash, _), _)| *hash <= last);
        let received = entries.filter(|(_, exempt)| !exempt.contains(&consumer));
        let mut slots: Vec<_> = received.map(|((_, slot), _)| *slot).collect();
        slots.sort_unstable();
        slots
    }
}
