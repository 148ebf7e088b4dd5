//! Order of the data of a stream with many gaps.
//!
//! quinn closes a connection if one stream has more than 1,024 gaps, which a burst of losses causes in a large window.
//! A stream with a gap is therefore read out of order, and its early data waits here.

use std::collections::BTreeMap;

use bytes::{Buf, Bytes};

use super::receive::Early;

/// Size from which a run does not grow further, in bytes.
const MAX_RUN: usize = 64 * 1024;

/// Size up to which a run is copied to join the data before it, in bytes. Most runs therefore end at a gap.
const MAX_JOINED: usize = 8 * 1024;

/// Early data of one stream.
#[derive(Debug, Default)]
pub(crate) struct Reassembly {
    /// Contiguous data by its offset. It is copied, because a chunk keeps its whole receive buffer in memory.
    runs: BTreeMap<u64, Vec<u8>>,
    bytes: u64,
}

impl Reassembly {
    pub(crate) fn early(&self) -> Early {
        Early { bytes: self.bytes, runs: self.runs.len() as u64 }
    }

    /// Adds data. quinn has removed duplicates.
    pub(crate) fn insert(&mut self, offset: u64, data: &[u8]) {
        self.bytes += data.len() as u64;
        let end = offset + data.len() as u64;
        let next = self.runs.get(&end).is_some_and(|next| next.len() <= MAX_JOINED).then(|| self.runs.remove(&end));
        let joined = next.flatten().map(|next| [data, &next].concat());
        let data = joined.as_deref().unwrap_or(data);
        match self.runs.range_mut(..offset).next_back() {
            Some((start, run)) if start + run.len() as u64 == offset && run.len() + data.len() <= MAX_RUN => {
                run.extend_from_slice(data);
            }
            _ => self.bytes -= self.runs.insert(offset, data.to_vec()).map_or(0, |run| run.len() as u64),
        }
    }

    /// Removes the data at `offset`, if it has arrived.
    pub(crate) fn take(&mut self, offset: u64) -> Option<Bytes> {
        let (start, run) = self.runs.first_entry().filter(|run| *run.key() <= offset)?.remove_entry();
        self.bytes -= run.len() as u64;
        let mut run = Bytes::from(run);
        run.advance(run.len().min((offset - start) as usize));
        Some(run)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reordered_small_packets_behind_one_gap_leave_few_runs() {
        let mut reassembly = Reassembly::default();
        (0..10_000).for_each(|packet: u64| reassembly.insert(100 + 100 * (packet ^ 3), &[0; 100]));
        assert!(reassembly.early().bytes == 1_000_000 && reassembly.early().runs < 20, "{:?}", reassembly.early());
    }

    #[test]
    fn data_is_taken_in_order_and_neighbours_share_a_run() {
        let mut reassembly = Reassembly::default();
        for (offset, data) in [(6, "gh"), (2, "cd"), (8, "i"), (4, "e")] {
            reassembly.insert(offset, data.as_bytes());
        }
        assert_eq!(reassembly.early(), Early { bytes: 6, runs: 2 });
        let taken = [0, 2, 5, 6].map(|offset| reassembly.take(offset));
        assert_eq!(taken, [None, Some("cde".into()), None, Some("ghi".into())]);
        assert_eq!(reassembly.early(), Early::default());
    }
}
