//! The state machine of a section: the part of a queue that one host orders and delivers. It has no I/O.
//!
//! Each change of the stored state is first a [`Draft`]. It takes effect with [`Section::commit`], after its save, so a
//! refused save leaves no trace. One draft exists at a time, while workers continue to change the [`Window`]s.

mod draft;
mod ids;
mod space;
#[cfg(test)]
mod tests;
mod window;

use std::collections::BTreeMap;
use std::time::Duration;

pub(super) use self::draft::Draft;
pub(super) use self::ids::Ids;
pub(super) use self::window::{Departure, Window, WorkerId};
use super::item::Item;
use super::name::SectionKey;
use super::protocol::{Failure, Source};
use super::stats::{ConsumerStats, QueueStats};
use super::stored::{Millis, Series, State, seal};
use crate::store::Record;

pub(super) struct Section {
    key: SectionKey,
    /// The stored state, apart from changes that need no save.
    state: State,
    ids: Ids,
    /// By the name of the consumer.
    pub(super) windows: BTreeMap<String, Window>,
}

impl Section {
    pub(super) fn new(key: SectionKey, state: State, ids: Ids, now: Millis) -> Self {
        let end = state.log.positions.end;
        let windows = state.consumers.iter().map(|(name, it)| (name.clone(), Window::resume(it, end, now))).collect();
        Self { key, state, ids, windows }
    }

    pub(super) fn state(&self) -> &State {
        &self.state
    }

    /// Forgets the first obsolete records. No draft may exist.
    pub(super) fn on_obsolete_removed(&mut self, count: usize) {
        self.state.obsolete.drain(..count);
    }

    /// Starts the next save with the outcomes so far. It takes records until they have `room` bytes.
    pub(super) fn draft(&mut self, now: Millis, room: usize, has_dead_letters: bool) -> Draft {
        let mut draft = Draft::new(self.key.clone(), self.state.clone(), now, room);
        for (name, window) in &mut self.windows {
            window.handle_timeout(now);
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
        }
        draft.unpin();
        draft
    }

    /// Adds the items that are no repetitions. Returns false if all are already stored.
    pub(super) fn append(&self, draft: &mut Draft, items: &[Item], source: Source) -> Result<bool, Failure> {
        if let Source::Outbox { released: Some(released), .. } = source {
            draft.state.ids.release(released);
        }
        let unknown: Vec<_> = items.iter().filter(|item| !self.ids.contains(item.id)).collect();
        if unknown.iter().all(|item| draft.ids.contains(&item.id)) {
            return Ok(!unknown.is_empty());
        }
        if draft.state.is_full_for(source) {
            return Err(Failure::Full { slowest: draft.state.slowest_consumer() });
        }
        let first_page = draft.state.ids.next_page();
        for item in unknown {
            if draft.ids.insert(item.id) {
                draft.state.ids.newest.push(item.id);
                draft.add_message(item.clone(), None);
            }
        }
        if let Source::Outbox { hold, .. } = source {
            draft.state.ids.hold(hold, first_page, draft.state.time);
        }
        Ok(true)
    }

    /// Completes a draft, and returns its encoded state and its records.
    pub(super) fn seal(&self, draft: &mut Draft) -> (distribute::Bytes, Vec<Record>) {
        let Draft { state, chunks, id_pages, dead_letters, .. } = draft;
        state.saves += 1;
        *id_pages = state.ids.take_full_pages(state.time);
        state.obsolete.extend(self.ids.unneeded(&state.ids).map(|page| Series::Ids.name(&self.key, page)));
        let mut records = std::mem::take(dead_letters);
        records.extend(chunks.iter().map(|chunk| Series::Chunks.record(&self.key, chunk.positions().end - 1, chunk)));
        records.extend(id_pages.iter().map(|page| Series::Ids.record(&self.key, page.number, page)));
        (seal(self.key.key(), state), records)
    }

    /// Applies a draft that is saved, or that needs no save.
    pub(super) fn commit(&mut self, draft: Draft, now: Millis) {
        let Draft { state, chunks, ids, id_pages, checkpoints, needs_save, .. } = draft;
        if needs_save {
            self.ids.on_saved(&state.ids, ids, id_pages);
        }
        self.windows.retain(|name, _| checkpoints.contains_key(name));
        for (name, progress) in &state.consumers {
            let window = self.windows.entry(name.clone()).or_insert_with(|| Window::new(progress));
            if let Some(checkpoint) = checkpoints.get(name) {
                window.on_saved(*checkpoint, now);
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
                ..self.windows[name].stats(now)
            };
            (name.clone(), stats)
        });
        QueueStats {
            name: self.key.queue().to_owned(),
            retained: state.log.common.len,
            size: state.used(),
            max_size: state.max_size,
            is_full: state.is_full_for(Source::Sender),
            retention: Duration::from_millis(state.retention),
            error: None,
            consumers: consumers.collect(),
        }
    }
}
