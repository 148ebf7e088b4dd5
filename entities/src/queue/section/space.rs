//! The limit of a section's size, and the removal of finished messages.
//!
//! A *sweep* reads the oldest chunks, so the section needs no index of them. It *pins* a chunk with an unfinished message,
//! and continues behind it.

use std::ops::Range;

use super::draft::{CHUNK_SIZE, Draft, MAX_OBSOLETE};
use super::window::MANY_RANGES;
use crate::queue::name::SECTIONS;
use crate::queue::protocol::Source;
use crate::queue::stored::{Chunk, Millis, Pinned, Position, Progress, Series, State};

/// Number of pinned chunks at which a section is full. It bounds the state, and the finished messages in these chunks.
const MAX_PINNED: usize = 16_384;

/// Number of pins from which small chunks in a row share one.
const MANY_PINNED: usize = 1024;

/// Time for which an expired chunk waits for others.
const SWEEP_DELAY: Millis = 1000;

impl Source {
    /// Returns the multiple of the limits that applies.
    pub(super) fn factor(self) -> u64 {
        if matches!(self, Self::Handler) { 2 } else { 1 }
    }
}

impl Progress {
    pub(super) fn size(&self) -> u64 {
        self.backlog.size + self.dead.size
    }

    fn needs(&self, positions: &Range<Position>) -> bool {
        let at = self.unfinished.partition_point(|range| range.end <= positions.start);
        self.unfinished.get(at).is_some_and(|range| range.start < positions.end)
    }
}

impl State {
    pub(super) fn limit(&self) -> u64 {
        self.max_size.div_ceil(SECTIONS.into())
    }

    fn largest_backlog(&self) -> u64 {
        self.consumers.values().map(|progress| progress.backlog.size).max().unwrap_or(self.unclaimed.size)
    }

    pub(super) fn is_unfinished(&self, position: Position) -> bool {
        position >= self.lowest_cursor() || self.needs(&(position..position + 1))
    }

    /// Returns the first position from this one that is unfinished, or beyond the log.
    pub(super) fn next_unfinished(&self, from: Position) -> Position {
        let ranges = self.consumers.values().filter_map(|progress| {
            progress.unfinished.get(progress.unfinished.partition_point(|range| range.end <= from))
        });
        ranges.map(|range| range.start).fold(self.lowest_cursor(), Position::min).max(from)
    }

    /// Returns an upper bound for the number of the unfinished positions.
    pub(super) fn max_unfinished(&self) -> usize {
        let ranges = self.consumers.values().flat_map(|progress| &progress.unfinished);
        (self.log.positions.end - self.lowest_cursor() + ranges.map(|range| range.end - range.start).sum::<u64>())
            as usize
    }

    pub(super) fn lowest_cursor(&self) -> Position {
        self.consumers.values().map(|progress| progress.cursor).min().unwrap_or(self.unclaimed.first)
    }

    /// Returns the size that counts towards the limit.
    pub(super) fn used(&self) -> u64 {
        let dead: u64 = self.consumers.values().map(|progress| progress.dead.size).sum();
        self.largest_backlog() + dead
    }

    pub(super) fn is_full_for(&self, source: Source) -> bool {
        let factor = source.factor();
        self.used() / factor >= self.limit() || self.log.pinned.len() >= MAX_PINNED * factor as usize
    }

    /// Returns whether the section is full for its heavy keys.
    pub(super) fn is_crowded_for(&self, source: Source) -> bool {
        self.is_full_for(source) || self.consumers.values().any(|progress| progress.unfinished.len() >= MANY_RANGES)
    }

    pub(super) fn can_pin(&self) -> bool {
        self.log.pinned.len() < 2 * MAX_PINNED
    }

    pub(super) fn slowest_consumer(&self) -> Option<String> {
        self.consumers.iter().max_by_key(|(_, progress)| progress.size()).map(|(name, _)| name.clone())
    }

    fn needs(&self, positions: &Range<Position>) -> bool {
        self.consumers.values().any(|progress| progress.needs(positions))
    }

    /// Returns an upper bound for the size of the messages that all consumers have finished.
    fn finished(&self) -> u64 {
        self.log.size - self.largest_backlog()
    }

    fn can_sweep(&self) -> bool {
        let is_passed = self.lowest_cursor() > self.log.positions.start;
        is_passed && self.finished() > 0 && self.can_pin() && self.obsolete.len() < MAX_OBSOLETE
    }

    /// Returns the time of the next sweep. `store_full_at` is the last time at which the store had no space.
    pub(in crate::queue) fn sweep_time(&self, store_full_at: Option<Millis>) -> Option<Millis> {
        if !self.can_sweep() {
            return None;
        }
        let is_too_large = self.log.size > self.limit() && self.finished() > self.limit() / 8;
        if is_too_large || Some(self.log.since) <= store_full_at {
            return Some(0);
        }
        Some(self.log.since.saturating_add(self.retention).saturating_add(SWEEP_DELAY))
    }

    pub(in crate::queue) fn can_unpin(&self) -> bool {
        self.obsolete.len() < MAX_OBSOLETE && self.log.pinned.iter().any(|chunk| !self.needs(&chunk.positions))
    }
}

impl Draft {
    /// Examines the first chunks of the log.
    pub(in crate::queue) fn sweep(&mut self, chunks: &[Chunk], store_full_at: Option<Millis>) {
        for chunk in chunks {
            let state = &mut self.state;
            assert_eq!(chunk.first, state.log.positions.start, "a sweep skips no chunk");
            state.log.since = chunk.time;
            // Below the thresholds that start a sweep, so that each one removes several chunks.
            let is_too_large = state.log.size > state.limit() / 8 * 7 && state.finished() > state.limit() / 16;
            let has_expired =
                chunk.time.saturating_add(state.retention) <= state.time || Some(chunk.time) <= store_full_at;
            if !state.can_sweep() || !is_too_large && !has_expired {
                return;
            }
            state.log.positions.start = chunk.positions().end;
            if chunk.only_for.is_none() {
                chunk.items.0.iter().for_each(|item| state.log.common.remove(item.size()));
            }
            self.needs_save = true;
            self.pin_or_discard(Pinned { positions: chunk.positions(), size: chunk.items.size() as u64 });
            self.merge_last_pins();
        }
    }

    /// The backlog of one key may have a chunk for each message.
    fn merge_last_pins(&mut self) {
        let pinned = &mut self.state.log.pinned;
        if let Some([.., previous, last]) = pinned.get_mut(MANY_PINNED..)
            && previous.positions.end == last.positions.start
            && previous.size + last.size <= CHUNK_SIZE as u64
        {
            previous.positions.end = last.positions.end;
            previous.size += last.size;
            self.annex.merged_below = self.annex.merged_below.max(last.positions.end);
            pinned.pop();
        }
    }

    /// Discards the pinned chunks whose messages are finished.
    pub(super) fn unpin(&mut self) {
        for chunk in std::mem::take(&mut self.state.log.pinned) {
            self.pin_or_discard(chunk);
        }
    }

    fn pin_or_discard(&mut self, chunk: Pinned) {
        if self.state.needs(&chunk.positions) || self.state.obsolete.len() >= MAX_OBSOLETE {
            return self.state.log.pinned.push(chunk);
        }
        self.state.log.size -= chunk.size;
        let Range { start, end } = chunk.positions;
        // Any position of a merged pin may be the last one of a chunk.
        let last_positions = if end <= self.annex.merged_below { start..end } else { end - 1..end };
        self.state.obsolete.extend(last_positions.map(|last| Series::Chunks.name(&self.key, last)));
        self.needs_save = true;
    }
}
