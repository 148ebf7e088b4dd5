//! Reading and checking of a section's state and records.

use std::collections::BTreeSet;
use std::ops::Range;

use super::task::Task;
use crate::error::StoreError;
use crate::queue::TARGET;
use crate::queue::item::{PAGE_LEN, PAGE_SIZE};
use crate::queue::section::{Ids, Section};
use crate::queue::stored::{Annex, Chunk, ConsumerId, Dead, Delayed, Millis, Position, Series, State, unseal};
use crate::store::{Record, RecordScan};

impl Task {
    pub(super) async fn load(&mut self) -> Result<(), StoreError> {
        let key = &self.shared.key;
        let stored = self.owned.load().await?;
        let mut state: State = stored.map(|stored| unseal(key.key(), &stored)).transpose()?.unwrap_or_default();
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
        let ids = Ids::load(&state, pages).map_err(missing)?;
        let annex = self.read_annex(&mut state).await?;
        self.shared.load(Section::new(key.clone(), state, ids, annex));
        Ok(())
    }

    /// Returns the newest annex with its name, and makes the others obsolete.
    async fn read_annex(&self, state: &mut State) -> Result<Option<(String, Annex)>, StoreError> {
        let mut scan = Series::Annexes.scan(&self.shared.key, 1..state.saves + 1);
        let mut newest: Option<Record> = None;
        while scan.start < scan.end {
            let records = self.owned.scan(&scan).await?;
            let Some(last) = records.last() else { break };
            scan.continue_after(last);
            for record in records {
                let older = newest.replace(record).filter(|older| !state.obsolete.contains(&older.name));
                state.obsolete.extend(older.map(|older| older.name));
            }
        }
        let Some(Record { name, value, .. }) = newest else { return Ok(None) };
        let annex = unseal(&name, &value).unwrap_or_else(|error| {
            tracing::warn!(target: TARGET, error = error.to_string(), "running jobs of a section are unknown");
            Annex::default()
        });
        Ok(Some((name, annex)))
    }

    pub(super) fn page_size(&self) -> u32 {
        PAGE_SIZE.min(self.shared.host.max_batch_size() / 2) as u32
    }

    async fn read_page(&self, series: Series, numbers: Range<u64>) -> Result<Vec<Record>, StoreError> {
        self.owned.scan(&RecordScan { size: self.page_size(), ..series.scan(&self.shared.key, numbers) }).await
    }

    /// Returns the chunk that has a position, and some that follow it without a gap.
    pub(super) async fn read_chunks(&self, position: Position) -> Result<Vec<Chunk>, StoreError> {
        self.read_few_chunks(position, self.page_size()).await
    }

    /// Stops at this size in bytes.
    pub(super) async fn read_few_chunks(&self, position: Position, size: u32) -> Result<Vec<Chunk>, StoreError> {
        // A write whose response was lost may have added later chunks.
        let end = self.with(|section, _| section.state().log.positions.end);
        let mut chunks = Vec::new();
        let mut next = position;
        let scan = RecordScan { size, ..Series::Chunks.scan(&self.shared.key, position..end) };
        for record in self.owned.scan(&scan).await? {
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

    /// Returns the first delayed messages that a state has from a name on, and before a time. It reads at least `limit` records.
    pub(super) async fn read_delayed(
        &self,
        state: &State,
        start: String,
        before: Millis,
        limit: usize,
    ) -> Result<Vec<Delayed>, StoreError> {
        let obsolete = BTreeSet::from_iter(&state.obsolete);
        let all = Series::Delayed.scan(&self.shared.key, 0..before);
        let mut scan = RecordScan { start: start.max(all.start), size: self.page_size(), limit: limit as u16, ..all };
        let mut messages = Vec::new();
        while messages.is_empty() {
            let records = self.owned.scan(&scan).await?;
            let Some(last) = records.last() else { break };
            scan.continue_after(last);
            scan.limit = (8 * scan.limit).min(PAGE_LEN as u16);
            for record in records.iter().filter(|record| !obsolete.contains(&record.name)) {
                match unseal(&record.name, &record.value) {
                    Ok(message) => messages.push(message),
                    Err(error) if messages.is_empty() => return Err(error),
                    Err(_) => break,
                }
            }
        }
        Ok(messages)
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
