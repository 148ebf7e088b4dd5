//! The state machine of a section: the part of a queue that one host orders and delivers. It has no I/O.
//!
//! Each change of the stored state is first a [`Draft`]. It takes effect with [`Section::commit`], after its save, so a
//! refused save leaves no trace. One draft exists at a time, while workers continue to change the [`Window`]s.

mod appends;
mod delayed;
mod discards;
mod draft;
mod heavy_keys;
mod ids;
mod index;
mod space;
#[cfg(test)]
mod tests;
mod window;

use std::collections::BTreeMap;
use std::time::Duration;

pub(super) use self::draft::{Draft, MAX_OBSOLETE};
pub(super) use self::ids::Ids;
use self::index::Index;
pub(super) use self::index::Missing;
pub(super) use self::window::{CallId, Departure, HostCondition, Presence, Terms, Window};
use super::name::SectionKey;
use super::protocol::Source;
use super::stats::{ConsumerStats, QueueStats};
use super::stored::{Annex, Chunk, Delayed, Millis, Offsets, Series, State, seal};
use crate::store::Record;

pub(super) struct Section {
    key: SectionKey,
    /// The stored state, apart from changes that need no save.
    state: State,
    ids: Ids,
    index: Index,
    /// Without the runs, which the windows have.
    annex: Annex,
    /// The newest annex in the store, with the name of its record.
    stored_annex: Option<(String, Annex)>,
    /// No delayed message is due before this time.
    next_due: Option<Millis>,
    unsampled: Unsampled,
    /// By the name of the consumer.
    pub(super) windows: BTreeMap<String, Window>,
}

/// Bytes since the last samples for heavy keys.
#[derive(Clone, Copy, Default)]
struct Unsampled {
    backlog: u64,
    delayed: u64,
}

impl Section {
    pub(super) fn new(key: SectionKey, state: State, ids: Ids, stored_annex: Option<(String, Annex)>) -> Self {
        let mut annex = stored_annex.as_ref().map(|(_, annex)| annex.clone()).unwrap_or_default();
        let runs = std::mem::take(&mut annex.runs);
        let end = state.log.positions.end;
        let mut windows = BTreeMap::new();
        for (name, progress) in &state.consumers {
            let mut window = Window::new(&key, name, progress);
            window.inherit(&runs, end);
            windows.insert(name.clone(), window);
        }
        let next_due = (state.saves > 0).then_some(0);
        let index = Index::new(&state, next_due.is_some());
        Self { key, state, ids, index, annex, stored_annex, next_due, unsampled: Unsampled::default(), windows }
    }

    pub(super) fn state(&self) -> &State {
        &self.state
    }

    /// Returns the time of a section that was just loaded.
    pub(super) fn resume_clock(&mut self, system: Millis) -> Millis {
        self.state.offsets.resume(self.state.time, system)
    }

    /// No draft may exist.
    pub(super) fn on_clock_step(&mut self, now: Millis, system: Millis) {
        self.state.offsets = Offsets::after_step(now, system);
    }

    pub(super) fn next_due(&self) -> Option<Millis> {
        self.next_due
    }

    /// Returns whether messages are due, and no removal is about to make room for them.
    pub(super) fn is_stuck_with_due(&self, now: Millis) -> bool {
        self.next_due.is_some_and(|due| due <= now) && self.state.obsolete.is_empty()
    }

    pub(super) fn was_removed_after(&self, consumer: &str, time: Millis) -> bool {
        self.annex.removed.iter().any(|(name, removed_at)| name == consumer && *removed_at > time)
    }

    /// Returns whether the section has neither work nor workers.
    pub(super) fn is_unused(&self) -> bool {
        let is_busy = |window: &Window| window.has_workers() || window.has_absent() || window.needs_save();
        let is_empty = self.state.used() == 0 && self.annex.delayed.len == 0 && self.next_due.is_none();
        is_empty && self.state.obsolete.is_empty() && !self.windows.values().any(is_busy)
    }

    /// Forgets the first obsolete records. No draft may exist.
    pub(super) fn on_obsolete_removed(&mut self, count: usize) {
        self.state.obsolete.drain(..count);
    }

    /// Starts the next save with the outcomes so far. It takes records until they have `room` bytes.
    pub(super) fn draft(&mut self, now: Millis, room: usize, has_dead_letters: bool) -> Draft {
        let mut draft = Draft::new(self, now, room);
        for (name, window) in &mut self.windows {
            window.handle_timeout(now);
            if cfg!(feature = "_self-checks") {
                window.assert_invariants();
            }
            let mut dead = 0;
            while has_dead_letters
                && draft.has_room()
                && let Some(letter) = window.dead_letter(dead)
            {
                draft.add_dead_letter(name, &letter);
                dead += 1;
            }
            draft.needs_save |= window.needs_save();
            let checkpoint = window.checkpoint(dead, draft.state.consumers.get_mut(name).expect("it has a window"));
            draft.checkpoints.insert(name.clone(), checkpoint);
            draft.annex.runs.extend(window.runs());
        }
        draft.unpin();
        draft
    }

    /// Returns the next read that the index needs, and keeps the index from now on.
    pub(super) fn missing_in_index(&mut self) -> Option<Missing> {
        self.index.is_needed = true;
        self.index.missing(&self.state)
    }

    pub(super) fn index_delayed(&mut self, messages: &[Delayed]) {
        self.index.on_delayed_read(messages);
    }

    pub(super) fn index_chunks(&mut self, chunks: &[Chunk]) {
        self.index.on_chunks_read(chunks);
    }

    /// Completes a draft, and returns its encoded state and its records.
    pub(super) fn seal(&self, draft: &mut Draft) -> (distribute::Bytes, Vec<Record>) {
        let Draft { state, chunks, id_pages, dead_letters, delayed, .. } = draft;
        state.saves += 1;
        *id_pages = state.ids.take_full_pages(&mut state.id_notes, state.time);
        state.obsolete.extend(self.ids.unneeded(&state.ids).map(|page| Series::Ids.name(&self.key, page)));
        let mut records = std::mem::take(dead_letters);
        records.extend(chunks.iter().map(|chunk| Series::Chunks.record(&self.key, chunk.positions().end - 1, chunk)));
        records.extend(id_pages.iter().map(|page| Series::Ids.record(&self.key, page.number, page)));
        records.extend(delayed.iter().map(|message| message.record(&self.key)));
        (seal(self.key.key(), state), records)
    }

    /// Returns the annex of a sealed draft, unless the store has an equal one.
    pub(super) fn changed_annex(&self, draft: &Draft) -> Option<Record> {
        (!self.has_stored(&draft.annex)).then(|| Series::Annexes.record(&self.key, draft.state.saves, &draft.annex))
    }

    fn has_stored(&self, annex: &Annex) -> bool {
        self.stored_annex.as_ref().map_or_else(|| *annex == Annex::default(), |(_, stored)| stored == annex)
    }

    /// Applies a draft that is saved, or that needs no save. `annex_name` is present if the save had the annex.
    pub(super) fn commit(&mut self, draft: Draft, annex_name: Option<String>, now: Millis) {
        self.unsampled = draft.unsampled;
        self.index.on_saved(&self.state, &draft);
        let Draft { mut state, mut annex, next_due, chunks, ids, id_pages, checkpoints, needs_save, .. } = draft;
        if let Some(name) = annex_name {
            let replaced = self.stored_annex.replace((name, annex.clone()));
            state.obsolete.extend(replaced.map(|(name, _)| name));
        }
        let has_annex = self.has_stored(&annex);
        annex.runs.clear();
        self.annex = annex;
        self.next_due = next_due;
        if needs_save {
            self.ids.on_saved(&state.ids, ids, id_pages);
        }
        self.windows.retain(|name, _| checkpoints.contains_key(name));
        for (name, progress) in &state.consumers {
            let window = self.windows.entry(name.clone()).or_insert_with(|| Window::new(&self.key, name, progress));
            if let Some(checkpoint) = checkpoints.get(name) {
                window.on_saved(*checkpoint, has_annex, now);
            }
            if chunks.first().is_some_and(|chunk| window.wanted(state.log.positions.end) == Some(chunk.first)) {
                window.load(&chunks, now);
            }
        }
        self.state = state;
    }

    pub(super) fn stats(&self, now: Millis) -> QueueStats {
        let state = &self.state;
        let consumers = state.consumers.iter().map(|(name, progress)| {
            let stats = ConsumerStats {
                backlog: progress.backlog.len,
                size: progress.size(),
                dead_letters: progress.dead.len,
                ..self.windows[name].stats(state.log.positions.end, now)
            };
            (name.clone(), stats)
        });
        QueueStats {
            name: self.key.queue().to_owned(),
            retained: state.log.common.len,
            delayed: self.annex.delayed.len,
            size: state.used(),
            max_size: state.max_size,
            is_full: state.is_crowded_for(Source::Sender),
            retention: Duration::from_millis(state.retention),
            error: None,
            consumers: consumers.collect(),
        }
    }
}
