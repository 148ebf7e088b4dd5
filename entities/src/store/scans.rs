//! Arguments and results of the optional methods for keys and timers.

use distribute::Bytes;
use serde::{Deserialize, Serialize};

use crate::key::Key;

/// Number of keys or timers that one operation reads.
pub(crate) const PAGE_LEN: u16 = 1000;

/// A page of keys, in the order of their bytes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct KeyScan {
    /// Start of all keys.
    pub prefix: String,
    /// Lowest key. It starts with the prefix, and may contain NUL.
    pub start: String,
    /// Maximum number of keys.
    pub limit: u16,
}

impl KeyScan {
    pub(crate) fn new(prefix: &str) -> Self {
        Self { prefix: prefix.to_owned(), start: prefix.to_owned(), limit: PAGE_LEN }
    }

    pub(crate) fn continue_after(&mut self, key: &Key) {
        self.start = format!("{key}\0");
    }

    /// Returns bytes that are above all keys with the prefix, and below all later ones.
    pub fn end(&self) -> Vec<u8> {
        // UTF-8 never contains this byte.
        [self.prefix.as_bytes(), &[0xff]].concat()
    }
}

/// A page of the index of timers, in the order of the times and then of the keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TimerScan {
    /// The [shards](Key::shard) of the keys, in ascending order.
    pub shards: Vec<u16>,
    /// Time and key that precede the page.
    pub after: (u64, Key),
    /// Latest time.
    pub until: u64,
    /// Maximum number of entries.
    pub limit: u16,
}

impl TimerScan {
    pub(crate) fn new(shards: Vec<u16>, until: u64) -> Self {
        Self { shards, after: (0, "".into()), until, limit: PAGE_LEN }
    }
}

/// Result of [`Store::load_timed`](super::Store::load_timed) for one key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimedState {
    /// The state, or `None` for a missing or deleted one.
    pub state: Option<Bytes>,
    /// Time of the key in the index of timers.
    pub due: Option<u64>,
}

impl TimedState {
    pub(crate) fn without_timer(state: Option<Bytes>) -> Self {
        Self { state, due: None }
    }
}

/// Effect of a write on the index of timers, which has at most one time for each key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TimerChange {
    /// None, because the kind has no timers.
    Keep,
    /// Removes the key.
    Remove,
    /// Sets the time of the key, in milliseconds since 1970. It is above 0 and below 2<sup>63</sup>.
    Set(u64),
}
