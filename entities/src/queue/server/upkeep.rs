//! The work that a round does without a request: it fills the windows and the index, appends the messages that are due, and sweeps.

use super::task::Task;
use crate::error::StoreError;
use crate::queue::item::PAGE_LEN;
use crate::queue::section::{Draft, MAX_OBSOLETE, Missing};
use crate::queue::stored::{Millis, Position, Series};

/// Maximum number of the reads of skipped messages for one window in one round, and the size of each in bytes.
const MAX_RELOADS: usize = 8;
const RELOAD_SIZE: u32 = 32 << 10;

/// Maximum number of the pages that one round sweeps.
const MAX_SWEPT_PAGES: usize = 16;

impl Task {
    pub(super) async fn fill_windows(&self) -> Result<(), StoreError> {
        let (consumers, end) = self.with(|section, _| {
            let end = section.state().log.positions.end;
            let short = section.windows.iter().filter(|(_, window)| window.needs_read(end));
            (Vec::from_iter(short.map(|(name, _)| name.clone())), end)
        });
        let mut result = Ok(());
        for consumer in consumers {
            match self.fill_window(&consumer, end).await {
                Ok(()) => {}
                Err(error) if error.is_permanent() => result = Err(error),
                Err(error) => return Err(error),
            }
        }
        result
    }

    async fn fill_window(&self, consumer: &str, end: Position) -> Result<(), StoreError> {
        for _ in 0..MAX_RELOADS {
            let Some(position) = self.with_window(consumer, |window, _| window.wanted_again()) else { break };
            let chunks = self.read_few_chunks(position, RELOAD_SIZE).await?;
            self.with_window(consumer, |window, now| window.reload(&chunks, now));
        }
        if let Some(position) = self.with_window(consumer, |window, _| window.wanted(end)) {
            let chunks = self.read_chunks(position).await?;
            self.with_window(consumer, |window, now| window.load(&chunks, now));
        }
        Ok(())
    }

    /// Reads one page that the index lacks. No draft may exist.
    pub(super) async fn extend_index(&self) -> Result<(), StoreError> {
        match self.with(|section, _| section.missing_in_index()) {
            None => {}
            Some(Missing::Delayed(slot)) => {
                let state = self.with(|section, _| section.state().clone());
                let messages = self.read_delayed(&state, slot.name(&self.shared.key), Millis::MAX, PAGE_LEN).await?;
                self.with(|section, _| section.index_delayed(&messages));
            }
            Some(Missing::Backlog(position)) => {
                let chunks = self.read_chunks(position).await?;
                self.with(|section, _| section.index_chunks(&chunks));
            }
        }
        Ok(())
    }

    pub(super) async fn release_delayed(&self, draft: &mut Draft) -> Result<(), StoreError> {
        let now = draft.state.time;
        let due = draft.next_due.filter(|due| *due <= now && draft.state.obsolete.len() < MAX_OBSOLETE);
        let Some(start) = due.map(|due| Series::Delayed.name(&self.shared.key, due)) else { return Ok(()) };
        let next = self.read_delayed(&draft.state, start, Millis::MAX, 1).await?;
        draft.set_next_due(next.first().map(|first| first.due));
        let Some(first) = next.first().filter(|first| first.due <= now) else { return Ok(()) };
        for message in self.read_delayed(&draft.state, first.name(&self.shared.key), now + 1, PAGE_LEN).await? {
            if !draft.has_room() {
                break;
            }
            draft.release_delayed(message);
        }
        Ok(())
    }

    pub(super) async fn sweep(&self, draft: &mut Draft, store_full_at: Option<Millis>) -> Result<(), StoreError> {
        for _ in 0..MAX_SWEPT_PAGES {
            if draft.state.sweep_time(store_full_at).is_none_or(|time| time > draft.state.time) {
                break;
            }
            draft.sweep(&self.read_chunks(draft.state.log.positions.start).await?, store_full_at);
        }
        Ok(())
    }
}
