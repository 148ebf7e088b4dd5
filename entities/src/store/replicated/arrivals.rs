//! The large entry and the snapshots that a voter has received in part. They outlast the call that has brought them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tempfile::TempPath;
use tokio::time::Instant;

use super::format::{Command, Entry, Payload, Position, VoterId};
use super::operation::MAX_UPDATE_SIZE;
use super::protocol::{Part, SnapshotRequest};
use super::raft::Invalid;

/// Time without progress after which both sides give up a transfer, and free its space.
pub(super) const MAX_INTERRUPTION: Duration = Duration::from_secs(120);

/// Maximum number of partial snapshots. Each former leader may still send its own.
const MAX_SNAPSHOTS: usize = 8;

#[derive(Default)]
pub(super) struct Arrivals {
    entry: Option<PartialEntry>,
    /// By their sender.
    snapshots: BTreeMap<VoterId, PartialSnapshot>,
}

/// Entries with the same position are equal, so any leader can continue it.
struct PartialEntry {
    position: Position,
    encoded: Vec<u8>,
    last_progress: Instant,
}

struct PartialSnapshot {
    id: Option<u64>,
    path: TempPath,
    size: u64,
    last_progress: Instant,
}

#[derive(Debug, PartialEq)]
pub(super) enum Assembly {
    /// The number of bytes that have arrived.
    Incomplete(u64),
    Complete(Entry),
}

impl Arrivals {
    /// Ignores the bytes of a part, unless they follow those that have arrived.
    pub(super) fn add_part(&mut self, part: Part, now: Instant) -> Result<Assembly, Invalid> {
        let Part { position, time, size, offset, bytes } = part;
        if size > MAX_UPDATE_SIZE as u64 || offset.saturating_add(bytes.len() as u64) > size {
            return Err(Invalid);
        }
        let earlier = self.entry.take().filter(|partial| partial.position == position);
        let mut partial = earlier.unwrap_or(PartialEntry { position, encoded: Vec::new(), last_progress: now });
        if offset == partial.encoded.len() as u64 {
            partial.encoded.extend_from_slice(&bytes);
            partial.last_progress = now;
        }
        let received = partial.encoded.len() as u64;
        if received != size {
            self.entry = Some(partial);
            return Ok(Assembly::Incomplete(received));
        }
        let command = Command::Update { time, encoded: partial.encoded.into() };
        Ok(Assembly::Complete(Entry { position, payload: Payload::Command(command) }))
    }

    /// Replaces the earlier snapshot of the same sender.
    pub(super) fn begin_snapshot(&mut self, request: &SnapshotRequest, path: TempPath, now: Instant) {
        let partial = PartialSnapshot { id: request.id, path, size: 0, last_progress: now };
        self.snapshots.insert(request.vote.candidate, partial);
        if self.snapshots.len() > MAX_SNAPSHOTS {
            self.snapshots.pop_first();
        }
    }

    /// Returns the file of a snapshot, and the number of its bytes that have arrived.
    pub(super) fn snapshot(&self, request: &SnapshotRequest) -> Option<(PathBuf, u64)> {
        let partial = self.snapshots.get(&request.vote.candidate).filter(|partial| partial.id == request.id)?;
        Some((partial.path.to_path_buf(), partial.size))
    }

    /// Records the size of a snapshot's file. Returns whether that snapshot is still wanted.
    pub(super) fn advance_snapshot(&mut self, path: &Path, size: u64, now: Instant) -> bool {
        let Some(partial) = self.snapshots.values_mut().find(|partial| *partial.path == *path) else { return false };
        partial.size = size;
        partial.last_progress = now;
        true
    }

    pub(super) fn take_snapshot(&mut self, path: &Path) -> Option<TempPath> {
        let (sender, _) = self.snapshots.iter().find(|(_, partial)| *partial.path == *path)?;
        let sender = *sender;
        self.snapshots.remove(&sender).map(|partial| partial.path)
    }

    pub(super) fn expire(&mut self, now: Instant) {
        self.entry.take_if(|partial| now >= partial.last_progress + MAX_INTERRUPTION);
        self.snapshots.retain(|_, partial| now < partial.last_progress + MAX_INTERRUPTION);
    }

    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(index: u64, size: usize, offset: u64, bytes: &'static str) -> Part {
        Part { position: Position { term: 1, index }, time: 7, size: size as u64, offset, bytes: bytes.into() }
    }

    #[test]
    fn entry_has_only_its_own_parts_in_their_order() {
        let mut arrivals = Arrivals::default();
        let mut add = |part| arrivals.add_part(part, Instant::now()).unwrap();
        assert_eq!(add(part(1, 6, 0, "xx")), Assembly::Incomplete(2));
        assert_eq!(add(part(2, 6, 2, "cd")), Assembly::Incomplete(0));
        assert_eq!(add(part(2, 6, 0, "ab")), Assembly::Incomplete(2));
        assert_eq!(add(part(2, 6, 0, "abc")), Assembly::Incomplete(2));
        assert_eq!(add(part(2, 6, 4, "ef")), Assembly::Incomplete(2));
        let payload = Payload::Command(Command::Update { time: 7, encoded: "abcdef".into() });
        let entry = Entry { position: Position { term: 1, index: 2 }, payload };
        assert_eq!(add(part(2, 6, 2, "cdef")), Assembly::Complete(entry));
        assert_eq!(add(part(2, 6, 0, "")), Assembly::Incomplete(0));
    }

    #[test]
    fn part_beyond_its_entry_or_the_largest_entry_is_rejected() {
        let is_accepted = |part| Arrivals::default().add_part(part, Instant::now()).is_ok();
        assert!(is_accepted(part(1, MAX_UPDATE_SIZE, 0, "a")));
        assert!(!is_accepted(part(1, MAX_UPDATE_SIZE + 1, 0, "a")));
        assert!(is_accepted(part(1, 3, 1, "bc")));
        assert!(!is_accepted(part(1, 3, 2, "bc")));
        assert!(!is_accepted(part(1, 3, u64::MAX, "bc")));
    }

    #[test]
    fn entry_without_progress_is_dropped() {
        for (idle_time, kept) in [(MAX_INTERRUPTION - Duration::from_millis(1), 2), (MAX_INTERRUPTION, 0)] {
            let mut arrivals = Arrivals::default();
            let began = Instant::now();
            arrivals.add_part(part(1, 6, 0, "ab"), began).unwrap();
            arrivals.expire(began + idle_time);
            assert_eq!(arrivals.add_part(part(1, 6, 0, ""), began + idle_time).unwrap(), Assembly::Incomplete(kept));
        }
    }
}
