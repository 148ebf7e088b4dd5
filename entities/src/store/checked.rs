//! Writes that depend on the state from which they were derived.

use distribute::Message;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::{TimerChange, Write};

pub(crate) type Digest = [u8; 16];

pub(crate) fn digest(state: &[u8]) -> Digest {
    *Sha256::digest(state).first_chunk().expect("SHA-256 has 32 bytes")
}

/// A write for [`Store::save_checked`](super::Store::save_checked).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Message)]
#[message(tag = "distribute.entities.checked-write")]
#[non_exhaustive]
pub struct CheckedWrite {
    /// The new state.
    pub write: Write,
    /// First 16 bytes of the SHA-256 of the state that it replaces, or `None` for a missing or deleted state.
    pub expected: Option<[u8; 16]>,
    /// Is made atomically with the write, if that is saved. A store without timers only gets [`TimerChange::Keep`].
    pub timer: TimerChange,
}

/// Size of an encoded write without its key and state, in bytes.
pub(super) const WRITE_OVERHEAD: usize = 58;

impl CheckedWrite {
    pub(crate) fn encoded_size(&self) -> usize {
        self.write.state.as_ref().map_or(0, distribute::Bytes::len) + self.write.key.len() + WRITE_OVERHEAD
    }

    /// Returns whether this write may replace `stored`, the last write of its key. That is the case if it repeats that
    /// write, or if it expects its state and is not older. The store must also check the shard row.
    pub fn may_replace(&self, stored: Option<&Write>) -> bool {
        let Some(stored) = stored else { return self.expected.is_none() };
        if stored.epoch == self.write.epoch && stored.sequence >= self.write.sequence {
            return stored.sequence == self.write.sequence;
        }
        stored.state.as_deref().map(digest) == self.expected
    }
}

/// Result of a [`CheckedWrite`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Message)]
#[message(tag = "distribute.entities.save-outcome")]
#[non_exhaustive]
pub enum SaveOutcome {
    /// The store has the write.
    Saved,
    /// The shard has another epoch. The state is unchanged.
    Fenced,
    /// The key has another state than the write expects. That state is unchanged.
    Conflict,
}

pub(super) fn has_timers(writes: &[CheckedWrite]) -> bool {
    writes.iter().any(|checked| checked.timer != TimerChange::Keep)
}

pub(super) fn without_checks(writes: &[CheckedWrite]) -> Vec<Write> {
    writes.iter().map(|checked| checked.write.clone()).collect()
}

/// Converts the results of [`Store::save`](super::Store::save).
pub(super) fn outcomes(passed: Vec<bool>) -> Vec<SaveOutcome> {
    passed.into_iter().map(|has_passed| if has_passed { SaveOutcome::Saved } else { SaveOutcome::Fenced }).collect()
}
