//! The log and the vote of a voter, for openraft.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::{Arc, Mutex};

use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::type_config::alias::{EntryOf, LogIdOf, VoteOf};
use openraft::{LogState, RaftLogReader};
use rusqlite::Connection;
use tokio::time::Instant;

use super::disk::{Disk, Durability};
use super::format::{Command, Entry, Payload, Position, Vote};
use super::raft::{Types, log_id};
use super::schema;
use crate::error::StoreError;
use crate::lock;
use crate::store::BATCH_SIZE;
use crate::store::voters::status::STALL_TIME;

/// Size of the newest entries that stay in memory after their sync, in bytes. Only a voter that is behind needs older ones.
const CACHE_SIZE: u64 = 8 << 20;

/// Size that an entry counts in addition to its update, in bytes.
const ENTRY_OVERHEAD: u32 = 64;

/// Number of syncs that follow each other in an election: two for the votes, and two for their result.
const ELECTION_SYNCS: u32 = 4;

#[derive(Clone)]
pub(super) struct Log {
    disk: Arc<Disk>,
    memory: Arc<Mutex<Memory>>,
}

#[derive(Default)]
struct Memory {
    vote: Option<Vote>,
    /// The latest end of the election for which the vote was saved.
    election_end: Option<Instant>,
    purged: Option<Position>,
    /// The last entry for which no request may delay the purge.
    surplus: Option<u64>,
    /// The size of each entry, by its index.
    sizes: BTreeMap<u64, u32>,
    size: u64,
    /// The newest entries. It has all that are not on the disk yet.
    cache: BTreeMap<u64, Entry>,
    cache_size: u64,
}

pub(super) fn size_of(entry: &Entry) -> u32 {
    match &entry.payload {
        Payload::Command(Command::Update { encoded, .. }) => encoded.len() as u32 + ENTRY_OVERHEAD,
        _ => ENTRY_OVERHEAD,
    }
}

impl Memory {
    fn add(&mut self, entry: Entry) {
        let index = entry.position.index;
        let size = size_of(&entry);
        self.remove(index..index + 1);
        self.sizes.insert(index, size);
        self.size += u64::from(size);
        self.cache.insert(index, entry);
        self.cache_size += u64::from(size);
    }

    fn remove(&mut self, indexes: Range<u64>) {
        while let Some((&index, &size)) = self.sizes.range(indexes.clone()).next() {
            self.sizes.remove(&index);
            self.size -= u64::from(size);
            if self.cache.remove(&index).is_some() {
                self.cache_size -= u64::from(size);
            }
        }
    }

    fn shorten_cache(&mut self, last_synced: u64) {
        while self.cache_size > CACHE_SIZE
            && let Some(oldest) = self.cache.first_entry().filter(|oldest| *oldest.key() <= last_synced)
        {
            self.cache_size -= u64::from(size_of(&oldest.remove()));
        }
    }
}

impl Log {
    pub(super) async fn load(disk: Arc<Disk>) -> Result<Self, StoreError> {
        let load = |connection: &Connection| {
            let sizes = BTreeMap::from_iter(schema::entry_sizes(connection)?);
            let size = sizes.values().copied().map(u64::from).sum();
            let vote = schema::get(connection)?;
            let purged = schema::get(connection)?;
            Ok(Memory { vote, purged, sizes, size, ..Memory::default() })
        };
        let memory = disk.read(load).await?;
        Ok(Self { disk, memory: Arc::new(Mutex::new(memory)) })
    }

    /// Returns whether an election may still wait for disks as slow as this one. No other election must start meanwhile.
    /// openraft would start one after a fixed time, and so never finish any.
    pub(super) fn is_electing(&self) -> bool {
        lock(&self.memory).election_end.is_some_and(|end| Instant::now() < end)
    }

    pub(super) fn purged(&self) -> Option<Position> {
        lock(&self.memory).purged
    }

    /// Returns the size of all entries, in bytes.
    pub(super) fn size(&self) -> u64 {
        lock(&self.memory).size
    }

    pub(super) fn last_index(&self) -> Option<u64> {
        lock(&self.memory).sizes.last_key_value().map(|(index, _)| *index)
    }

    pub(super) fn set_surplus(&self, last: Option<u64>) {
        let mut memory = lock(&self.memory);
        memory.surplus = memory.surplus.max(last);
    }

    /// Returns whether an entry has left the log, or is about to.
    pub(super) fn is_surplus(&self, index: u64) -> bool {
        let memory = lock(&self.memory);
        Some(index) <= memory.surplus.max(memory.purged.map(|purged| purged.index))
    }

    /// Returns the last one of the oldest entries that the log can lose, and still have `kept_size` bytes. These entries
    /// fill at most a few batches, so that their removal delays no write for long.
    pub(super) fn last_surplus(&self, kept_size: u64) -> Option<u64> {
        let memory = lock(&self.memory);
        let mut removed = 0;
        let surplus = memory.sizes.iter().take_while(|(_, size)| {
            let has_room = removed < 8 * BATCH_SIZE as u64;
            removed += u64::from(**size);
            has_room && memory.size - removed >= kept_size
        });
        surplus.last().map(|(index, _)| *index)
    }

    async fn entries(&self, indexes: Range<u64>) -> io::Result<Vec<EntryOf<Types>>> {
        if indexes.is_empty() {
            return Ok(Vec::new());
        }
        let (cached, uncached) = {
            let memory = lock(&self.memory);
            let cached: Vec<_> = memory.cache.range(indexes.clone()).map(|(_, entry)| entry.clone()).collect();
            let first = memory.sizes.range(indexes.clone()).next().map_or(indexes.end, |(index, _)| *index);
            let first_cached = cached.first().map_or(indexes.end, |entry| entry.position.index);
            (cached, first..first_cached)
        };
        let mut entries = Vec::new();
        if !uncached.is_empty() {
            entries = self.read(uncached).await.map_err(io::Error::other)?;
        }
        entries.into_iter().chain(cached).map(|entry| entry.into_raft().map_err(io::Error::other)).collect()
    }

    async fn read(&self, indexes: Range<u64>) -> Result<Vec<Entry>, StoreError> {
        let wanted = indexes.clone();
        let entries = self.disk.read(|connection| schema::entries(connection, wanted)).await?;
        // Entries leave the memory before the disk, so only a damaged page can hide one.
        let memory = lock(&self.memory);
        if entries.len() < memory.sizes.range(indexes).filter(|(index, _)| !memory.cache.contains_key(index)).count() {
            let reason = format!("{}: the log lacks an entry", self.disk.path().display());
            return Err(self.disk.fail(StoreError::InvalidContent(reason)));
        }
        Ok(entries)
    }
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<R>(&mut self, range: R) -> io::Result<Vec<EntryOf<Types>>>
    where
        R: RangeBounds<u64> + Clone + Debug + Send,
    {
        let start = match range.start_bound() {
            Bound::Included(start) => *start,
            Bound::Excluded(start) => start.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(end) => end.saturating_add(1),
            Bound::Excluded(end) => *end,
            Bound::Unbounded => u64::MAX,
        };
        self.entries(start..end).await
    }

    /// Returns the entries of one request: a batch, or a single larger one.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<EntryOf<Types>>> {
        let mut batch_size = 0;
        let exceeds_batch = |(_, size): &(&u64, &u32)| {
            let is_first = batch_size == 0;
            batch_size += **size as usize;
            !is_first && batch_size > BATCH_SIZE
        };
        let first_excess = lock(&self.memory).sizes.range(start..end.max(start)).find(exceeds_batch).map(|it| *it.0);
        self.entries(start..first_excess.unwrap_or(end)).await
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<Types>>> {
        lock(&self.memory).vote.map(Vote::to_raft).transpose().map_err(io::Error::other)
    }
}

// The committed index is not stored. After a power cut, the leader sends it again, and reads wait until it is applied.
impl RaftLogStorage<Types> for Log {
    type LogReader = Self;

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let last_purged_log_id = log_id(lock(&self.memory).purged).map_err(io::Error::other)?;
        let last_index = self.last_index().unwrap_or(0);
        let last = self.entries(last_index..last_index + 1).await?.pop();
        Ok(LogState { last_purged_log_id, last_log_id: last.map(|entry| entry.log_id).or(last_purged_log_id) })
    }

    async fn save_vote(&mut self, vote: &VoteOf<Types>) -> io::Result<()> {
        let vote = Vote::of(vote);
        let save = move |connection: &Connection| schema::set(connection, &vote).map(|()| Vec::new());
        let began = Instant::now();
        lock(&self.memory).election_end = Some(began + ELECTION_SYNCS * STALL_TIME);
        self.disk.write(Durability::Synced, save).await.map_err(io::Error::other)?;
        let mut memory = lock(&self.memory);
        memory.election_end = Some(began + ELECTION_SYNCS * began.elapsed().min(STALL_TIME));
        memory.vote = Some(vote);
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = EntryOf<Types>> + Send,
    {
        let entries: Vec<_> = entries.into_iter().map(Entry::of).collect();
        let last_index = entries.last().map(|entry| entry.position.index);
        let mut memory = lock(&self.memory);
        for entry in &entries {
            memory.add(entry.clone());
        }
        drop(memory);
        let memory = self.memory.clone();
        let append = move |connection: &Connection| schema::append(connection, &entries).map(|()| Vec::new());
        let on_synced = move |_| {
            if let Some(last_index) = last_index {
                lock(&memory).shorten_cache(last_index);
            }
            callback.io_completed(Ok(()));
        };
        self.disk.submit(Durability::Synced, append, on_synced);
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogIdOf<Types>>) -> io::Result<()> {
        let start = last.map_or(0, |last| last.index + 1);
        let remove =
            move |connection: &Connection| schema::remove_entries(connection, start..u64::MAX).map(|()| Vec::new());
        lock(&self.memory).remove(start..u64::MAX);
        self.disk.write(Durability::Synced, remove).await.map_err(io::Error::other)?;
        Ok(())
    }

    /// Does not wait for the disk, because the leader sends no heartbeat meanwhile.
    async fn purge(&mut self, last: LogIdOf<Types>) -> io::Result<()> {
        let purged = Position::of(&last);
        let mut memory = lock(&self.memory);
        memory.purged = Some(purged);
        memory.remove(0..purged.index + 1);
        drop(memory);
        let purge = move |connection: &Connection| {
            schema::remove_entries(connection, 0..purged.index + 1)?;
            schema::set(connection, &purged)?;
            Ok(Vec::new())
        };
        self.disk.submit(Durability::Repeatable, purge, drop);
        Ok(())
    }
}
