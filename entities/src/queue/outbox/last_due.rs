//! The times at which the last delayed messages are due in their section. They outlast a forwarder, because a save that has
//! started before its last request may end after it.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use super::records::Waiting;
use crate::queue::stored::Millis;

/// Time for which an entry stays at least, so the longest save that keeps the order.
pub(super) const RETENTION: Millis = 60_000;

/// Number of newer entries after which an entry may go earlier.
const CAPACITY: usize = 16_384;

/// The latest time at which a message is due in its section.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Due {
    /// By the steady clock.
    pub(super) time: Millis,
    /// The number of the forwarder that has sent it.
    pub(super) forwarder: u64,
}

/// Has one entry for each shard, key and length of a delay.
#[derive(Default)]
pub(super) struct LastDue {
    newer: BTreeMap<u64, Due>,
    older: BTreeMap<u64, Due>,
    /// No older entry was added after this time.
    rotated: Millis,
}

impl LastDue {
    pub(super) fn get(&self, waiting: &Waiting) -> Option<Due> {
        let hash = hash(waiting);
        self.newer.get(&hash).or_else(|| self.older.get(&hash)).copied()
    }

    pub(super) fn set(&mut self, waiting: &Waiting, due: Due, now: Millis) {
        if self.newer.len() >= CAPACITY {
            self.rotate(now);
        }
        self.newer.insert(hash(waiting), due);
    }

    /// The outbox must have no record for the section, because that might still need an old entry.
    pub(super) fn expire(&mut self, now: Millis) {
        if now >= self.rotated + RETENTION {
            self.rotate(now);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.newer.is_empty() && self.older.is_empty()
    }

    fn rotate(&mut self, now: Millis) {
        self.older = std::mem::take(&mut self.newer);
        self.rotated = now;
    }
}

/// Keys can be long. A collision would only make a message late.
fn hash(Waiting { record, item, delay }: &Waiting) -> u64 {
    let mut hasher = DefaultHasher::new();
    (record.shard, &item.key, delay.map(|delay| delay.length)).hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::queue::Queue;
    use crate::queue::item::Item;
    use crate::queue::stored::Delay;
    use crate::store::Record;

    const DUE: Due = Due { time: 7, forwarder: 1 };

    fn message(length: usize) -> Waiting {
        let (_, item) = Item::encode(&Queue::new("q"), &"k", &0_u8, None).unwrap();
        let record = Record { shard: 0, name: String::new(), value: distribute::Bytes::new() };
        Waiting { record, item, delay: Some(Delay { start: 0, length: length as Millis }) }
    }

    #[test]
    fn entry_outlasts_the_capacity_but_not_more() {
        let mut last = LastDue::default();
        (0..2 * CAPACITY).for_each(|length| last.set(&message(length), DUE, 0));
        assert_eq!(last.get(&message(CAPACITY - 1)), Some(DUE));
        last.set(&message(2 * CAPACITY), DUE, 0);
        assert_eq!(last.get(&message(CAPACITY - 1)), None);
    }

    #[test]
    fn entry_outlasts_the_retention_but_not_more() {
        let mut last = LastDue::default();
        last.set(&message(1), DUE, RETENTION);
        for (now, due) in [(RETENTION, Some(DUE)), (2 * RETENTION - 1, Some(DUE)), (2 * RETENTION, None)] {
            last.expire(now);
            assert_eq!(last.get(&message(1)), due);
        }
        assert!(last.is_empty());
    }
}
