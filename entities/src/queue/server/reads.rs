//! Reading and checking of a section's state and records.

use std::ops::Range;

use super::task::Task;
use crate::error::StoreError;
use crate::queue::item::PAGE_SIZE;
use crate::queue::section::Ids;
use crate::queue::stored::{Chunk, ConsumerId, Dead, Position, Series, State, unseal};
use crate::store::{Record, RecordScan};

impl Task {
    pub(super) async fn load(&mut self) -> Result<(), StoreError> {
        let key = &self.shared.key;
        let stored = self.owned.load().await?;
        let state: State = stored.map(|stored| unseal(key.key(), &stored)).transpose()?.unwrap_or_default();
        // New messages would take the names of these records.
        if !self.read_page(Series::Chunks, state.log.positions.end..Position::MAX).await?.is_empty() {
            return Err(StoreError::InvalidContent(format!("the state of {:?} is older than its messages", key.key())));
        }
        let mut pages = Vec::new();
        let mut scan = Series::Ids.scan(key, 0..state.ids.pages);
        while scan.start < scan.end {
            let records = self.owned.scan(&scan).await?;
            let Some(last) = records.last() else { break };
            scan.continue_after(last);
            for record in records.iter().filter(|record| !state.obsolete.contains(&record.name)) {
                pages.push(unseal(&record.name, &record.value)?);
            }
        }
        let missing = |page| StoreError::InvalidContent(format!("{:?} is missing", Series::Ids.name(key, page)));
        let ids = Ids::load(&state.ids, pages).map_err(missing)?;
        self.shared.load(state, ids);
        Ok(())
    }

    async fn read_page(&self, series: Series, numbers: Range<u64>) -> Result<Vec<Record>, StoreError> {
        let size = PAGE_SIZE.min(self.shared.host.max_batch_size() / 2) as u32;
        self.owned.scan(&RecordScan { size, ..series.scan(&self.shared.key, numbers) }).await
    }

    /// Returns the chunk that has a position, and some that follow it without a gap.
    pub(super) async fn read_chunks(&self, position: Position) -> Result<Vec<Chunk>, StoreError> {
        // A write whose response was lost may have added later chunks.
        let end = self.with(|section, _| section.state().log.positions.end);
        let mut chunks = Vec::new();
        let mut next = position;
        for record in self.read_page(Series::Chunks, position..end).await? {
            match unseal::<Chunk>(&record.name, &record.value) {
                Ok(chunk) if chunk.positions().contains(&next) => {
                    next = chunk.positions().end;
                    chunks.push(chunk);
                }
                Err(error) if chunks.is_empty() => return Err(error),
                _ => break,
            }
        }
        if chunks.is_empty() {
            return Err(StoreError::InvalidContent(format!(
                "message {position} of {:?} is missing",
                self.shared.key.key()
            )));
        }
        Ok(chunks)
    }

    /// Returns the first dead letters that a state has within the positions, and the remaining positions.
    pub(super) async fn read_dead_letters(
        &self,
        state: &State,
        consumer: ConsumerId,
        positions: &Range<Position>,
    ) -> Result<(Vec<Dead>, Range<Position>), StoreError> {
        let end = positions.end.min(state.log.positions.end);
        let mut letters = Vec::new();
        let mut rest = end..end;
        for record in self.read_page(Series::Dead(consumer), positions.start..end).await? {
            let letter: Dead = unseal(&record.name, &record.value)?;
            rest.start = letter.position + 1;
            if !state.obsolete.contains(&record.name) {
                letters.push(letter);
            }
        }
        Ok((letters, rest))
    }
}
