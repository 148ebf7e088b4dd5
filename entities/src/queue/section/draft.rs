//! The next save of a section.

use std::collections::BTreeMap;

use super::ids::NewIds;
use super::window::Checkpoint;
use super::{Section, Unsampled};
use crate::queue::item::{Item, Items, MessageId, PAGE_LEN};
use crate::queue::name::SectionKey;
use crate::queue::protocol::Failure;
use crate::queue::stored::{
    Amount, Annex, Chunk, ConsumerId, Dead, Delayed, Fingerprint, IdPage, Millis, Progress, Series, State, Unclaimed,
};
use crate::store::Record;

/// Maximum number of consumers of a queue.
const MAX_CONSUMERS: usize = 16;

/// Space that a consumer needs in a save, in bytes. Its part of the state can take half of that.
const CONSUMER_SIZE: usize = 1 << 20;

/// Maximum size of a chunk with several messages, in bytes. One unfinished message keeps all of it.
pub(super) const CHUNK_SIZE: usize = 16 << 10;

/// Number of obsolete records from which no more are added until their removal.
pub(in crate::queue) const MAX_OBSOLETE: usize = 1000;

/// Number of the removed consumers that a section remembers, so that their workers do not create them again.
const MAX_REMOVED: usize = 64;

pub(in crate::queue) struct Draft {
    pub(super) key: SectionKey,
    pub(in crate::queue) state: State,
    pub(super) annex: Annex,
    pub(super) unsampled: Unsampled,
    pub(in crate::queue) next_due: Option<Millis>,
    pub(in crate::queue) needs_save: bool,
    pub(super) chunks: Vec<Chunk>,
    last_chunk_size: usize,
    pub(super) ids: NewIds,
    pub(super) id_pages: Vec<IdPage>,
    pub(super) dead_letters: Vec<Record>,
    pub(super) delayed: Vec<Delayed>,
    pub(super) removed_delayed: Vec<Delayed>,
    /// Whether the store has no delayed message before this save.
    pub(super) has_found_no_delayed: bool,
    /// Of the windows that continue.
    pub(super) checkpoints: BTreeMap<String, Checkpoint>,
    /// Remaining bytes for records. The last addition may exceed them.
    room: usize,
}

impl Draft {
    pub(super) fn new(section: &Section, now: Millis, room: usize) -> Self {
        Self {
            key: section.key.clone(),
            state: State { time: now, ..section.state.clone() },
            annex: section.annex.clone(),
            unsampled: section.unsampled,
            next_due: section.next_due,
            needs_save: false,
            chunks: Vec::new(),
            last_chunk_size: 0,
            ids: NewIds::new(),
            id_pages: Vec::new(),
            dead_letters: Vec::new(),
            delayed: Vec::new(),
            removed_delayed: Vec::new(),
            has_found_no_delayed: false,
            checkpoints: BTreeMap::new(),
            room,
        }
    }

    pub(in crate::queue) fn has_room(&self) -> bool {
        self.room > 0
    }

    /// Adds an id that neither the section nor the draft has.
    pub(super) fn add_id(&mut self, id: MessageId, fingerprint: Option<Fingerprint>) {
        self.ids.insert(id, fingerprint);
        self.state.ids.newest.push(id);
        self.state.id_notes.newest.extend(fingerprint);
    }

    pub(super) fn add_message(&mut self, item: Item, only_for: Option<ConsumerId>) {
        self.sample_message(&item);
        let State { log, consumers, unclaimed, time, .. } = &mut self.state;
        let size = item.size();
        let is_open = |chunk: &Chunk| chunk.only_for == only_for && chunk.items.0.len() < PAGE_LEN;
        if self.last_chunk_size + size > CHUNK_SIZE || !self.chunks.last().is_some_and(is_open) {
            self.chunks.push(Chunk { first: log.positions.end, time: *time, only_for, items: Items::default() });
            self.last_chunk_size = 0;
        }
        self.chunks.last_mut().expect("one was added").items.0.push(item);
        self.last_chunk_size += size;

        if log.positions.is_empty() {
            log.since = *time;
        }
        log.positions.end += 1;
        log.size += size as u64;
        if only_for.is_none() {
            log.common.add(size);
        }
        if consumers.is_empty() {
            unclaimed.size += size as u64;
        }
        for progress in consumers.values_mut().filter(|progress| only_for.is_none_or(|id| id == progress.id)) {
            progress.backlog.add(size);
        }
        self.on_added(size);
    }

    pub(super) fn add_dead_letter(&mut self, consumer: &str, letter: &Dead) {
        let progress = self.state.consumers.get_mut(consumer).expect("a dead letter has a consumer");
        progress.dead.add(letter.size());
        let record = Series::Dead(progress.id).record(&self.key, letter.position, letter);
        self.on_added(record.encoded_size());
        self.dead_letters.push(record);
        self.set_sample_dead(letter.position, true);
    }

    pub(super) fn on_added(&mut self, size: usize) {
        self.room = self.room.saturating_sub(size);
        self.needs_save = true;
    }

    pub(in crate::queue) fn delete_dead_letter(&mut self, consumer: &str, letter: &Dead) {
        let progress = self.state.consumers.get_mut(consumer).expect("a dead letter has a consumer");
        progress.dead.remove(letter.size());
        let name = Series::Dead(progress.id).name(&self.key, letter.position);
        self.on_added(name.len());
        self.state.obsolete.push(name);
        self.set_sample_dead(letter.position, false);
    }

    pub(in crate::queue) fn retry_dead_letter(&mut self, consumer: &str, letter: Dead) {
        self.delete_dead_letter(consumer, &letter);
        self.add_message(letter.item, Some(self.state.consumers[consumer].id));
    }

    /// `max_write_size` is the limit of the store.
    pub(in crate::queue) fn create_consumer(&mut self, name: &str, max_write_size: usize) -> Result<(), Failure> {
        let State { log, consumers, next_consumer, .. } = &mut self.state;
        if consumers.contains_key(name) {
            return Ok(());
        }
        if consumers.len() >= MAX_CONSUMERS.min(max_write_size.div_ceil(CONSUMER_SIZE)) {
            return Err(Failure::TooManyConsumers(consumers.len() as u32));
        }
        let progress = Progress {
            id: *next_consumer,
            cursor: log.positions.start,
            unfinished: Vec::new(),
            notes: BTreeMap::new(),
            backlog: log.common,
            dead: Amount::default(),
        };
        consumers.insert(name.to_owned(), progress);
        next_consumer.0 += 1;
        self.annex.removed.retain(|(removed, _)| removed != name);
        self.needs_save = true;
        Ok(())
    }

    /// Returns whether a consumer exists before and after this save.
    pub(in crate::queue) fn keeps_consumer(&self, name: &str) -> bool {
        self.checkpoints.contains_key(name)
    }

    pub(in crate::queue) fn new_dead_letters(&self) -> usize {
        self.dead_letters.len()
    }

    /// The caller has deleted its dead letters.
    pub(in crate::queue) fn remove_consumer(&mut self, name: &str) {
        if self.state.consumers.remove(name).is_none() {
            return;
        }
        self.needs_save = true;
        self.checkpoints.remove(name);
        self.annex.removed.insert(0, (name.to_owned(), self.state.time));
        self.annex.removed.truncate(MAX_REMOVED);
        self.state.unclaimed = Unclaimed {
            first: self.chunks.first().map_or(self.state.log.positions.end, |chunk| chunk.first),
            size: self.chunks.iter().map(|chunk| chunk.items.size() as u64).sum(),
        };
    }
}
