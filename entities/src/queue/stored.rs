//! The states and records of queues. All later versions must read these formats.
//!
//! | name | content |
//! |---|---|
//! | the key of a section, such as `shop.orders/a` | [`State`] |
//! | that key, ` messages ` and the last position | [`Chunk`] |
//! | that key, ` ids ` and a number | [`IdPage`] |
//! | that key, ` dead `, the id of the consumer, a space and the position | [`Dead`] |
//! | that key, ` annex ` and the number of its save | [`Annex`] |
//! | that key, ` later `, and time, save, index and number of exempt consumers, with spaces between them | [`Delayed`] |
//! | in the kind of the sender: `outbox `, that key, and epoch, sequence, index and shard, each after a space | [`Item`] |
//! | the same with `outbox-later ` | [`DelayedItem`] |
//!
//! In outboxes of 0.1.5 and 0.1.6, the first number may be an earlier epoch, and a time follows it. These releases also leave records
//! that start with `outbox-time/`, which are removed without being read.
//!
//! Numbers in names are hexadecimal. A value is an `Envelope` without a shape, followed by the first 16 bytes of the SHA-256 of
//! its name and that envelope. Fields are read by position, so each edit needs a new version of its type. Earlier releases
//! ignore a field at the end if that version has `readable_since = 1`.

mod earlier;

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use distribute::__companion::{as_stored, bare_envelope};
use distribute::message::Envelope;
use distribute::{Bytes, Message, NodeId};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::Cause;
use super::item::{Item, Items, MessageId};
use super::name::SectionKey;
use crate::error::{StoreError, explain};
use crate::key::Key;
use crate::store::{Digest, Record, RecordScan};

/// Number of a message within its section, from 1.
pub(super) type Position = u64;

/// Milliseconds. Times count from 1970, by the clock of the section.
pub(super) type Millis = u64;

/// Longest delay, so that no sum of times overflows: a hundred years.
pub(super) const MAX_DELAY: Millis = 100 * 365 * 24 * 3600 * 1000;

/// Rounds up, so that no delay ends early.
pub(super) fn delay_millis(delay: Duration) -> Millis {
    delay.as_nanos().div_ceil(1_000_000).min(MAX_DELAY.into()) as Millis
}

#[derive(Clone, Debug, Serialize, Deserialize, Message)]
#[message(tag = "section", version = 3, readable_since = 1, previous = earlier::SecondState)]
pub(super) struct State {
    /// Makes each state differ from all earlier ones, so that a save notices a late write.
    pub(super) saves: u64,
    /// Time of the save. The clock of the next host starts no earlier.
    pub(super) time: Millis,
    /// Limit of the whole queue, in bytes.
    pub(super) max_size: u64,
    pub(super) retention: Millis,
    pub(super) log: Log,
    pub(super) consumers: BTreeMap<String, Progress>,
    pub(super) next_consumer: ConsumerId,
    /// Applies only while there is no consumer.
    pub(super) unclaimed: Unclaimed,
    pub(super) ids: IdState,
    /// Names of records that may still exist, and are never read again.
    pub(super) obsolete: Vec<String>,
    pub(super) offsets: Offsets,
    pub(super) id_notes: IdNotes,
}

impl Default for State {
    fn default() -> Self {
        Self {
            saves: 0,
            time: 0,
            max_size: 256 << 20,
            retention: 24 * 3600 * 1000,
            log: Log { positions: 1..1, since: 0, common: Amount::default(), pinned: Vec::new(), size: 0 },
            consumers: BTreeMap::new(),
            next_consumer: ConsumerId(0),
            unclaimed: Unclaimed { first: 1, size: 0 },
            ids: IdState::default(),
            obsolete: Vec::new(),
            offsets: Offsets::default(),
            id_notes: IdNotes::default(),
        }
    }
}

/// Milliseconds by which the clock of a section is ahead of the system's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Offsets {
    /// After the last step, which is taken for a correction.
    pub(super) corrected: i64,
    /// On the last host. It is higher if that host has found a save from its future, so that one of two clocks was wrong.
    pub(super) last: i64,
}

/// The chunks that exist.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Log {
    /// The part without gaps. Its end is the position of the next message.
    pub(super) positions: Range<Position>,
    /// No chunk of that part is older.
    pub(super) since: Millis,
    /// The messages of that part that a new consumer receives.
    pub(super) common: Amount,
    /// Earlier chunks, which have unfinished messages.
    pub(super) pinned: Vec<Pinned>,
    /// Size of all chunks, in bytes.
    pub(super) size: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Pinned {
    pub(super) positions: Range<Position>,
    pub(super) size: u64,
}

/// The messages that have arrived since the last consumer was removed. They wait for the next one.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Unclaimed {
    pub(super) first: Position,
    pub(super) size: u64,
}

/// A number of messages, and their size in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Amount {
    pub(super) len: u64,
    pub(super) size: u64,
}

impl Amount {
    pub(super) fn add(&mut self, size: usize) {
        self.len += 1;
        self.size += size as u64;
    }

    pub(super) fn remove(&mut self, size: usize) {
        self.remove_all(Self { len: 1, size: size as u64 });
    }

    pub(super) fn add_all(&mut self, other: Self) {
        self.len += other.len;
        self.size += other.size;
    }

    pub(super) fn remove_all(&mut self, other: Self) {
        self.len = self.len.checked_sub(other.len).expect("a message is removed once");
        self.size = self.size.checked_sub(other.size).expect("a message keeps its size");
    }
}

/// Distinguishes a consumer from a removed one of the same name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ConsumerId(pub(super) u64);

/// A consumer in one section.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Progress {
    pub(super) id: ConsumerId,
    /// Start of a chunk, or end of the log. No message from here on is finished.
    pub(super) cursor: Position,
    /// The unfinished messages below the cursor, in ascending order.
    pub(super) unfinished: Vec<Range<Position>>,
    pub(super) notes: BTreeMap<Position, Note>,
    /// All unfinished messages.
    pub(super) backlog: Amount,
    pub(super) dead: Amount,
}

/// The history of an unfinished message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Note {
    pub(super) attempts: u32,
    /// Runs in a row that have lost their worker. A suspect that does not run alone has its current run counted in advance.
    pub(super) crashes: u8,
    /// Whether it runs, so that the next host counts a crash.
    pub(super) is_marked: bool,
    pub(super) retry_at: Millis,
    pub(super) undecodable_since: Option<Millis>,
}

/// The ids by which a section recognizes repeated messages.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct IdState {
    /// Number of the next [`IdPage`].
    pub(super) pages: u64,
    /// The first ids of that page.
    pub(super) newest: Vec<MessageId>,
    pub(super) holds: Vec<Hold>,
}

/// Facts about the ids that senders have chosen. A host of 0.1.6 drops them.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct IdNotes {
    /// The fingerprints of the ids in [`IdState::newest`].
    pub(super) newest: Vec<Fingerprint>,
    /// Has a bit for the number of each id whose message was cancelled. The key is that number divided by 64.
    pub(super) cancelled: BTreeMap<u64, u64>,
}

/// Tells the repetition of a message from another message with its id.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Fingerprint {
    /// Place of the id among all ids of the section, from 0.
    pub(super) number: u64,
    /// See [`Item::digest`].
    pub(super) digest: u64,
    /// Identifies the send, unless that came from an outbox or from a release of 0.1.
    pub(super) request: Option<u32>,
}

/// Pages with ids of messages that an outbox may still have.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Hold {
    pub(super) id: HoldId,
    pub(super) pages: Range<u64>,
    pub(super) since: Millis,
}

/// A random name, with which an outbox releases its holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct HoldId(pub(super) MessageId);

#[derive(Debug, Serialize, Deserialize, Message)]
#[message(tag = "ids", version = 2, readable_since = 1, previous = earlier::IdPage)]
pub(super) struct IdPage {
    pub(super) number: u64,
    pub(super) ids: Vec<MessageId>,
    pub(super) fingerprints: Vec<Fingerprint>,
}

/// Messages with consecutive positions, from one save.
#[derive(Clone, Debug, Serialize, Deserialize, Message)]
#[message(tag = "chunk")]
pub(super) struct Chunk {
    pub(super) first: Position,
    pub(super) time: Millis,
    /// Present for retried dead letters.
    pub(super) only_for: Option<ConsumerId>,
    pub(super) items: Items,
}

impl Chunk {
    pub(super) fn positions(&self) -> Range<Position> {
        self.first..self.first + self.items.0.len() as u64
    }
}

#[derive(Clone, Debug, Serialize, Deserialize, Message)]
#[message(tag = "dead", version = 2, readable_since = 1, previous = earlier::Dead)]
pub(super) struct Dead {
    pub(super) item: Item,
    pub(super) position: Position,
    /// Time at which the queue has stored the message.
    pub(super) time: Millis,
    pub(super) attempts: u32,
    pub(super) error: String,
    pub(super) cause: Cause,
}

impl Dead {
    pub(super) fn size(&self) -> usize {
        self.item.size() + self.error.len()
    }
}

/// The data of a section for which its [`State`] has no fields. The newest annex applies.
///
/// A full store leaves it outdated, and a host of 0.1.3 may have done the same, so no message may depend on it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Message)]
#[message(tag = "annex")]
pub(super) struct Annex {
    pub(super) runs: Vec<Runs>,
    pub(super) delayed: Amount,
    /// Each [`Pinned`] below this position may stand for several chunks.
    pub(super) merged_below: Position,
    /// The last removed consumers, with the times of their removal.
    pub(super) removed: Vec<(String, Millis)>,
    pub(super) samples: Vec<Sample>,
    pub(super) delayed_samples: Vec<Sample>,
}

/// A message that stands for the bytes before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Sample {
    /// Its position, or the time at which it is due.
    pub(super) at: u64,
    /// A hash of its key.
    pub(super) key: u32,
    pub(super) size: u64,
    pub(super) is_dead: bool,
}

/// The jobs of one consumer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Runs {
    pub(super) consumer: ConsumerId,
    /// Number of the runs that have ended without a result.
    pub(super) repeated: u64,
    /// The workers for which the next host waits.
    pub(super) holders: Vec<StoredHolder>,
    /// Keys whose messages below a position are cancelled, although the state still has them.
    pub(super) cancelled_below: BTreeMap<Key, Position>,
}

/// Identifies a worker in all its calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct WorkerId(pub(super) MessageId);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StoredHolder {
    pub(super) id: WorkerId,
    pub(super) node: NodeId,
    pub(super) min_grace: Millis,
    /// Its long runs, with their starts.
    pub(super) marks: Vec<(Position, Millis)>,
    /// Its cancelled runs, with their starts and the keys that wait for them.
    pub(super) cancelled: Vec<(Position, Millis, Key)>,
}

/// A message that gets its position at a later time.
#[derive(Clone, Debug, Serialize, Deserialize, Message)]
#[message(tag = "delayed")]
pub(super) struct Delayed {
    pub(super) item: Item,
    pub(super) due: Millis,
    /// Number of its first save, and its index in that save.
    pub(super) order: (u64, u64),
    /// The consumers that have discarded it.
    pub(super) exempt: Vec<ConsumerId>,
}

/// The place of a delayed message in the order of their records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Slot {
    due: Millis,
    order: (u64, u64),
}

impl Slot {
    /// Returns the start of the name of its record.
    pub(super) fn name(self, section: &SectionKey) -> String {
        let (save, index) = self.order;
        format!("{} {save:016x} {index:08x}", Series::Delayed.name(section, self.due))
    }

    pub(super) fn next(self) -> Self {
        Self { order: (self.order.0, self.order.1 + 1), ..self }
    }
}

impl Delayed {
    pub(super) fn slot(&self) -> Slot {
        Slot { due: self.due, order: self.order }
    }

    pub(super) fn name(&self, section: &SectionKey) -> String {
        format!("{} {:x}", self.slot().name(section), self.exempt.len())
    }

    pub(super) fn record(&self, section: &SectionKey) -> Record {
        let name = self.name(section);
        Record { shard: section.key().shard(), value: seal(&name, self), name }
    }
}

/// A message with a delay in an outbox.
#[derive(Clone, Debug, Serialize, Deserialize, Message)]
#[message(tag = "delayed-item")]
pub(super) struct DelayedItem {
    pub(super) item: Item,
    pub(super) delay: Delay,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Delay {
    /// By the clock of the sender. Only releases of 0.1 read it.
    pub(super) start: Millis,
    pub(super) length: Millis,
}

/// The records of a section whose names differ only in a number.
#[derive(Clone, Copy)]
pub(super) enum Series {
    Chunks,
    Ids,
    Dead(ConsumerId),
    Annexes,
    /// The number is the time, and only the start of the name.
    Delayed,
}

impl Series {
    pub(super) fn name(self, section: &SectionKey, number: u64) -> String {
        match self {
            Self::Chunks => format!("{section} messages {number:016x}"),
            Self::Ids => format!("{section} ids {number:016x}"),
            Self::Dead(ConsumerId(consumer)) => format!("{section} dead {consumer:x} {number:016x}"),
            Self::Annexes => format!("{section} annex {number:016x}"),
            Self::Delayed => format!("{section} later {number:016x}"),
        }
    }

    pub(super) fn record(self, section: &SectionKey, number: u64, value: &impl Message) -> Record {
        let name = self.name(section, number);
        Record { shard: section.key().shard(), value: seal(&name, value), name }
    }

    pub(super) fn scan(self, section: &SectionKey, numbers: Range<u64>) -> RecordScan {
        let start = self.name(section, numbers.start);
        RecordScan { end: self.name(section, numbers.end), ..RecordScan::new(vec![section.key().shard()], &start) }
    }
}

fn checksum(name: &str, envelope: &[u8]) -> Digest {
    *Sha256::new().chain_update(name).chain_update(envelope).finalize().first_chunk().expect("SHA-256 has 32 bytes")
}

/// Encodes a value with its checksum.
pub(super) fn seal(name: &str, value: &impl Message) -> Bytes {
    let envelope = as_stored(|| bare_envelope(value)).expect("its fields are plain values").to_bytes();
    [&envelope[..], &checksum(name, &envelope)].concat().into()
}

pub(super) fn unseal<T: Message>(name: &str, value: &Bytes) -> Result<T, StoreError> {
    let intact = value.split_last_chunk().filter(|(envelope, sum)| checksum(name, envelope) == **sum);
    let (envelope, _) = intact.ok_or_else(|| StoreError::InvalidContent(format!("{name:?} has a wrong checksum")))?;
    let decoded = as_stored(|| Envelope::from_bytes(value.slice_ref(envelope))?.decode());
    decoded.map_err(|error| StoreError::InvalidContent(format!("{name:?} needs a later version: {}", explain(&error))))
}
