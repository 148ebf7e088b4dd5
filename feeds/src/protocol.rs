//! The call of a subscribing node to a publisher. `docs/contributing/protocol.md` describes its order.

use std::sync::Arc;
use std::time::Duration;

use distribute::rpc::RequestStream;
use distribute::{Bytes, Group, Message, Method};
use serde::{Deserialize, Serialize};

use crate::stats::PublisherStats;

/// Start of the name of the group that has the publishers of a feed.
pub const PUBLISHERS_PREFIX: &str = "distribute.feeds.publishers.";

/// Start of the name of the group that has one member for each subscribing node.
pub const SUBSCRIBERS_PREFIX: &str = "distribute.feeds.subscribers.";

/// Returns the statistics of a node's publishers of one feed.
pub const STATS: Method<String, Vec<PublisherStats>> = Method::new("distribute.feeds.stats");

/// The call ends without a page if the publisher does not exist.
pub(crate) const FOLLOW: Method<Open, Response, RequestStream<Request>> = Method::new("distribute.feeds.follow-2");

/// Maximum size of an encoded value, in bytes.
pub(crate) const MAX_VALUE_SIZE: usize = 1 << 20;

/// Maximum size of the records of a page with several publications, in bytes.
pub(crate) const PAGE_SIZE: usize = 256 << 10;

/// Maximum number of publications in a page.
pub(crate) const PAGE_LEN: usize = 4096;

/// Maximum length of [`Page::late_removals`].
pub(crate) const LATE_REMOVALS_LEN: usize = 32;

/// Maximum size of the records of any page, in bytes. An untyped value also has the names of its fields.
pub(crate) const MAX_PAGE_SIZE: usize = 16 * MAX_VALUE_SIZE;

/// Memory of a publication in the buffer of a subscription, beside its key and body, in bytes.
pub(crate) const ITEM_OVERHEAD: usize = 192;

/// Maximum number of envelope headers of one publisher. A type has one for each format.
pub(crate) const MAX_HEADERS: usize = 8;

pub(crate) fn group(prefix: &str, feed: &str) -> Group<()> {
    Group::parse(format!("{prefix}{feed}")).expect("the name of a feed is valid and short")
}

/// Identifies a subscription within its node and feed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct SubscriptionId(pub(crate) u64);

#[derive(Debug, Serialize, Deserialize, Message)]
#[message(tag = "distribute.feeds.open")]
pub(crate) struct Open {
    pub(crate) feed: String,
    /// Serial of the publisher's mailbox.
    pub(crate) publisher: u64,
    /// Whether the caller lacks the type, and gets each value as `Bytes` with a named body.
    pub(crate) is_untyped: bool,
    pub(crate) max_message_size: u64,
    /// Always true. A publisher of 0.1.6 uses [`Page::also_for`] and [`Page::late_removals`] only then.
    pub(crate) shares_sweeps: bool,
}

#[derive(Debug, Serialize, Deserialize, Message)]
#[message(tag = "distribute.feeds.request")]
pub(crate) enum Request {
    /// Adds a pattern to the shared pages, before they start.
    Attach {
        id: SubscriptionId,
        pattern: String,
        is_map: bool,
    },
    /// Starts the shared pages after this number.
    Start {
        after: u64,
    },
    Detach {
        id: SubscriptionId,
    },
    /// Asks for the pages of a detached subscription, until they fill `room` bytes of its buffer. Unless `from` is a cursor,
    /// the first page has only that cursor.
    Read {
        id: SubscriptionId,
        pattern: String,
        from: Position,
        room: u64,
        is_map: bool,
    },
    Progress(Progress),
    /// The response to each [`Response::Ping`].
    Pong,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Progress {
    /// The buffers of all subscriptions have got their publications up to this number.
    pub(crate) number: u64,
    /// If so, they also lack nothing that the shared pages pass without a match, until the next `Detach` or `Read`.
    pub(crate) are_all_attached: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Position {
    /// The latest values, and then each new publication.
    Latest,
    /// The latest values before the history, and then each publication.
    History,
    At(Cursor),
    /// The latest values, and then each publication from this age of the publisher on, but none up to the number `after`.
    Since {
        age: Duration,
        after: u64,
    },
}

/// Place of a reader in the publications, whose numbers start at 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Cursor {
    /// Number of the last publication that the reader has passed.
    pub(crate) after: u64,
    /// Up to this number, the reader needs only latest values.
    pub(crate) snapshot: u64,
    pub(crate) sweep: Option<Sweep>,
}

/// One pass of a map over the changed keys, in the order of their slots. In the order of publications, a slow reader would
/// never reach a key that changes often.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Sweep {
    /// The newest number at its start. At its end, the map lacks no change up to this number.
    pub(crate) until: u64,
    /// The next slot.
    pub(crate) slot: u32,
}

impl Cursor {
    pub(crate) fn after(after: u64) -> Self {
        Self { after, ..Self::default() }
    }

    /// Returns the cursor of a reader that has nothing yet.
    pub(crate) fn with_snapshot(snapshot: u64) -> Self {
        Self { snapshot, ..Self::default() }
    }

    /// Returns the number after which the reader needs each publication.
    pub(crate) fn complete_after(self) -> u64 {
        self.after.max(self.snapshot)
    }
}

#[derive(Debug, Serialize, Deserialize, Message)]
#[message(tag = "distribute.feeds.response")]
pub(crate) enum Response {
    /// The first records of the next page, if that is too large for one message.
    Part(Bytes),
    Page(Page),
    /// The first response.
    Hello(Hello),
    Ping,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Hello {
    /// Time since the start of the publisher.
    pub(crate) age: Duration,
    pub(crate) newest: u64,
    pub(crate) keeps_latest: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Page {
    /// `None` for a shared or early page.
    pub(crate) own: Option<OwnPage>,
    /// Number up to which the shared pages are complete.
    pub(crate) shared: u64,
    pub(crate) newest: u64,
    /// Whether the publisher has discarded a removal that the reader needs. An own page then starts with the latest values
    /// again, and a shared one detaches all subscriptions.
    pub(crate) is_reset: bool,
    /// Number at which a flush waits for [`Request::Progress`].
    pub(crate) flush: u64,
    /// Whether the publisher has ended.
    pub(crate) is_last: bool,
    pub(crate) records: Bytes,
    pub(crate) early: Option<EarlyPage>,
    /// Whether the page is a part of a [`Sweep`]. Its records can have any number up to `newest`.
    pub(crate) is_sweep: bool,
    /// Further maps for which this is an own page. Its cursor can be behind theirs.
    pub(crate) also_for: Vec<SubscriptionId>,
    /// Keys without a value whose removals a sweep has left out. They are for all maps.
    pub(crate) late_removals: Vec<String>,
    /// Whether the page ends a sweep, and keys that were added during it have waited for long.
    pub(crate) lacks_keys: bool,
    /// Whether the shared pages have passed another quarter of the history. Idle guests then need a newer position.
    pub(crate) is_milestone: bool,
}

/// A page ahead of the shared ones, for the attached subscriptions with one pattern. A sweep is for the maps among them, and
/// any other page for the rest.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct EarlyPage {
    pub(crate) pattern: String,
    pub(crate) next: Cursor,
}

/// A response to a [`Request::Read`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct OwnPage {
    pub(crate) id: SubscriptionId,
    pub(crate) next: Cursor,
    pub(crate) then: Then,
}

/// The source of a subscription's publications after an own page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Then {
    NextPage,
    /// The read has used up its room.
    NextRead,
    SharedPages,
}

/// The peer has sent invalid data.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("peer has violated the protocol of feeds")]
pub(crate) struct Violation;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Record<'a> {
    Removed {
        key: &'a [u8],
    },
    /// Publications up to the number of this record are discarded.
    Hole,
    /// A guest has discarded publications whose keys match a pattern.
    Discarded {
        pattern: &'a [u8],
    },
    /// An envelope without a body. The headers of a call are numbered from 0.
    Header(&'a [u8]),
    /// The key of the next record has a later publication, so maps skip that record.
    Replaced,
    Value {
        key: &'a [u8],
        header: u8,
        body: &'a [u8],
    },
}

const REMOVED: u8 = 0;
const HOLE: u8 = 1;
const HEADER: u8 = 2;
const FIRST_VALUE: u8 = 3;
const REPLACED: u8 = u8::MAX;

impl<'a> Record<'a> {
    pub(crate) fn encode(self) -> Encoded {
        let (kind, key, body): (_, &[u8], &[u8]) = match self {
            Self::Removed { key } => (REMOVED, key, &[]),
            Self::Hole => (HOLE, &[], &[]),
            Self::Discarded { pattern } => (HOLE, pattern, &[]),
            Self::Replaced => (REPLACED, &[], &[]),
            Self::Header(envelope) => (HEADER, &[], envelope),
            Self::Value { key, header, body } => (FIRST_VALUE + header, key, body),
        };
        let key_len = u8::try_from(key.len()).expect("keys are checked");
        Encoded([&[kind, key_len], key, body].concat().into())
    }

    fn decode(bytes: &'a [u8]) -> Option<Self> {
        let (&[kind, key_len], rest) = bytes.split_first_chunk()?;
        let (key, body) = rest.split_at_checked(key_len.into())?;
        Some(match kind {
            REMOVED => Self::Removed { key },
            HOLE if key.is_empty() => Self::Hole,
            HOLE => Self::Discarded { pattern: key },
            HEADER => Self::Header(body),
            REPLACED => Self::Replaced,
            FIRST_VALUE..REPLACED => Self::Value { key, header: kind - FIRST_VALUE, body },
        })
    }
}

/// A record that this node has encoded. Clones share the bytes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Encoded(Arc<[u8]>);

impl Encoded {
    pub(crate) fn record(&self) -> Record<'_> {
        Record::decode(&self.0).expect("it was encoded here")
    }

    pub(crate) fn is_hole(&self) -> bool {
        self.0[0] == HOLE
    }

    pub(crate) fn is_removal(&self) -> bool {
        self.0[0] == REMOVED
    }

    pub(crate) fn key(&self) -> &[u8] {
        &self.0[2..][..self.0[1].into()]
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }
}

/// Writes the records of a page, each after the increase of its number and its length, in LEB128.
#[derive(Default)]
pub(crate) struct RecordWriter {
    pub(crate) bytes: Vec<u8>,
    last: u64,
}

impl RecordWriter {
    pub(crate) fn push(&mut self, number: u64, record: &Encoded) {
        self.put(number - self.last);
        self.put(record.len() as u64);
        self.bytes.extend_from_slice(&record.0);
        self.last = number;
    }

    fn put(&mut self, mut number: u64) {
        while number >= 0x80 {
            self.bytes.push(number as u8 | 0x80);
            number >>= 7;
        }
        self.bytes.push(number as u8);
    }
}

/// Reads the bytes of a [`RecordWriter`].
pub(crate) struct RecordReader<'a> {
    rest: &'a [u8],
    last: u64,
    len: usize,
}

impl<'a> RecordReader<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes, last: 0, len: 0 }
    }

    /// Returns the number of bytes after the last record.
    pub(crate) fn remaining(&self) -> usize {
        self.rest.len()
    }

    /// Returns the next record with its number.
    #[inline]
    pub(crate) fn next(&mut self) -> Result<Option<(u64, Record<'a>)>, Violation> {
        if self.rest.is_empty() {
            return Ok(None);
        }
        // A hole and a mark may precede each publication, and a hole may end the page.
        if self.len > 3 * PAGE_LEN + MAX_HEADERS {
            return Err(Violation);
        }
        self.len += 1;
        self.last = self.last.checked_add(take_number(&mut self.rest)?).ok_or(Violation)?;
        let size = usize::try_from(take_number(&mut self.rest)?).map_err(|_| Violation)?;
        let record = self.rest.split_off(..size).and_then(Record::decode).ok_or(Violation)?;
        Ok(Some((self.last, record)))
    }
}

fn take_number(bytes: &mut &[u8]) -> Result<u64, Violation> {
    let mut number = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let byte = *bytes.split_off_first().ok_or(Violation)?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Ok(number);
        }
    }
    Err(Violation)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_have_stable_bytes() {
        let records = [
            (1, Record::Header(b"h")),
            (1, Record::Value { key: b"k", header: 0, body: b"v" }),
            (129, Record::Hole),
            (256, Record::Removed { key: b"k" }),
            (257, Record::Replaced),
        ];
        let mut writer = RecordWriter::default();
        records.iter().for_each(|(number, record)| writer.push(*number, &record.encode()));
        assert_eq!(writer.bytes, b"\x01\x03\x02\0h\0\x04\x03\x01kv\x80\x01\x02\x01\0\x7f\x03\0\x01k\x01\x02\xff\0");
        let mut reader = RecordReader::new(&writer.bytes);
        assert_eq!(Vec::from_iter(std::iter::from_fn(|| reader.next().unwrap())), records);
        assert_eq!(RecordReader::new(&writer.bytes[..4]).next(), Err(Violation));
    }

    #[test]
    fn messages_stay_compatible() {
        let shapes = distribute::message::Shapes::new().method(FOLLOW).message::<Request>().method(STATS);
        shapes.check(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/shapes.txt")).unwrap();
    }
}
