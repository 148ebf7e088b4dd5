//! Consecutive small values of a page that go to the same subscriptions.
//!
//! A *run* passes the router and the buffers as a whole, and only its reader divides it into items. It has a copy of its bytes,
//! because a few unread values would otherwise keep a whole page in memory.

use std::sync::Arc;

use distribute::message::Envelope;
use distribute::{Bytes, MailboxId};

use crate::item::{Content, Item};
use crate::protocol::ITEM_OVERHEAD;

/// Clones share the values.
#[derive(Clone)]
pub(crate) struct Run {
    values: Arc<Values>,
    /// Number of the values that were read or skipped.
    read: usize,
}

struct Values {
    publisher: MailboxId,
    header: Arc<Envelope>,
    keys: String,
    bodies: Vec<u8>,
    /// The start of the first value, and then the end of each one.
    ends: Vec<End>,
}

#[derive(Clone, Copy, Default)]
struct End {
    number: u64,
    key: usize,
    body: usize,
}

impl Run {
    /// Copies values with increasing numbers, each with its key and its body.
    pub(crate) fn new<'a>(
        publisher: MailboxId,
        header: Arc<Envelope>,
        values: impl ExactSizeIterator<Item = (u64, &'a str, &'a [u8])> + Clone,
    ) -> Self {
        let mut keys = String::with_capacity(values.clone().map(|(_, key, _)| key.len()).sum());
        let mut bodies = Vec::with_capacity(values.clone().map(|(_, _, body)| body.len()).sum());
        let mut ends = Vec::with_capacity(values.len() + 1);
        ends.push(End::default());
        for (number, key, body) in values {
            keys.push_str(key);
            bodies.extend_from_slice(body);
            ends.push(End { number, key: keys.len(), body: bodies.len() });
        }
        debug_assert!(ends.is_sorted_by(|one, next| one.number < next.number));
        Self { values: Arc::new(Values { publisher, header, keys, bodies, ends }), read: 0 }
    }

    fn unread(&self) -> &[End] {
        &self.values.ends[self.read + 1..]
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.unread().is_empty()
    }

    /// Returns the first and the last unread number. The run must not be empty.
    pub(crate) fn numbers(&self) -> (u64, u64) {
        let unread = self.unread();
        (unread[0].number, unread[unread.len() - 1].number)
    }

    /// Returns the [size](Item::size) of all its items, because they share their memory.
    pub(crate) fn size(&self) -> usize {
        let Values { keys, bodies, ends, .. } = &*self.values;
        (ends.len() - 1) * ITEM_OVERHEAD + keys.len() + bodies.len()
    }

    /// Skips the values up to a number.
    pub(crate) fn pass(&mut self, number: u64) {
        self.read += self.unread().partition_point(|end| end.number <= number);
    }

    /// Takes the next value. Its body is a copy, because the application may keep it.
    #[inline]
    pub(crate) fn pop(&mut self) -> Item {
        let Values { publisher, header, keys, bodies, ends } = &*self.values;
        let start = ends[self.read];
        let end = ends[self.read + 1];
        self.read += 1;
        let key = keys[start.key..end.key].to_owned();
        let body = Bytes::from(Box::<[u8]>::from(&bodies[start.body..end.body]));
        let content = Content::Value { key, header: header.clone(), body };
        Item { publisher: publisher.clone(), number: end.number, content }
    }
}
