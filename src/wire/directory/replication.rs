//! Frames of replication: the names and group members of each node.

use std::sync::Arc;

use bytes::Bytes;

use super::{MAX_NAME_METADATA_SIZE, Scope, Text};
use crate::id::NodeId;
use crate::wire::WireError;
use crate::wire::layout::{Fixed, Form, Plain, ToEnd, UpTo, Variants, Wire, layouts, size};
use crate::wire::primitives::{Fields, take_u8, take_u32};

/// Maximum number of entries per frame. [`MAX_ITEMS`](super::MAX_ITEMS) is always reached first.
pub(crate) const MAX_ENTRIES: usize = 4096;

/// Number of buckets into which the logs of a scope are divided, by the hash of their owner.
pub(crate) const LOG_BUCKETS: usize = 64;

layouts! {
    /// Message between two nodes about replicated entries.
    pub(crate) enum ReplicationFrame {
        /// First frame of a session: the scopes of the sender, with summaries of its copies of the receiver's logs.
        0x81 = Status { scopes: Vec<OwnLogSummary> as ToEnd<{ usize::MAX }> },
        0x82 = Entries(entries: Entries),
        /// The sender has received the log up to this version and can receive more. Without an owner, it is the log of
        /// the receiver.
        0x83 = Ack { scope: Text as Scope, owner: Option<NodeId>, version: u64 },
        /// Digest of the sender's logs of all live nodes in the scope. A receiver with another digest responds with a
        /// `LogVector`, or with `Buckets`.
        0x84 = Digest { scope: Text as Scope, digest: u64 as Fixed },
        /// Summaries of the sender's logs of all live nodes. The response to a request is the same frame.
        0x85 = LogVector {
            scope: Text as Scope,
            is_request: bool,
            logs: Vec<LogSummary> as ToEnd<{ usize::MAX }>,
        },
        /// Requests a log from this version on. With version 0, the whole log is sent again.
        0x86 = LogRequest { scope: Text as Scope, owner: NodeId, since: u64 },
        /// Summaries of some logs.
        0x87 = Announcement { scope: Text as Scope, logs: Vec<LogSummary> as ToEnd<{ usize::MAX }> },
        /// Like `Digest`, for each bucket. The receiver announces its logs in the buckets that differ, and responds to a
        /// request with the same frame.
        0x88 = Buckets { scope: Text as Scope, is_request: bool, digests: Vec<u64> as ToEnd<LOG_BUCKETS, Fixed> },
    }

    /// Summary of a node's copy of another node's log.
    pub(crate) struct LogSummary {
        owner: NodeId,
        version: u64,
        /// Digest of all entries up to this version except tombstones.
        digest: u64 as Fixed,
    }

    /// Summary of the sender's copy of the receiver's log in a scope.
    pub(crate) struct OwnLogSummary { scope: Text as Scope, version: u64, digest: u64 as Fixed }

    /// Subject of an entry.
    #[derive(Hash, PartialOrd, Ord)]
    pub(crate) enum EntryKey: "key" {
        /// The owner of the log is ready and decides on claims in this scope. These entries are in the log of the
        /// default scope.
        1 = Arbiter { scope: Text as Scope },
        /// Binding of a name to a mailbox of the node.
        2 = Name(name: Text),
        /// Membership of a mailbox in a group.
        3 = Member { group: Text, serial: u64 },
    }

    /// Binding of a name to its owner.
    pub(crate) struct Binding {
        /// Serial of the mailbox, which is on the node of the log.
        serial: u64,
        /// Lamport time of the claim. It does not change when the owner is replaced or the metadata changes.
        claimed_at: u64,
        /// The claim was granted because this older binding had been released. The older binding no longer counts.
        after: Option<ReleaseProof>,
        /// Tag of the messages that the mailbox accepts.
        tag: Text,
        metadata: Bytes as UpTo<MAX_NAME_METADATA_SIZE>,
    }

    /// Proof that all bindings of the name up to this version of the node's log are released.
    pub(crate) struct ReleaseProof { owner: NodeId, version: u64 }

    /// Membership of a mailbox in a group.
    pub(crate) struct GroupMembership {
        /// Number of times that the mailbox joined, at least 1.
        count: u32 as Positive,
        tag: Text,
    }

    /// Reason for a tombstone.
    pub(crate) enum EndReason: "reason" {
        /// The owner unregistered the name or left the group.
        2 = Unregistered,
        /// The mailbox closed.
        3 = Closed,
        /// Another claim of the name won.
        4 = Lost,
        /// A mailbox of the node `by` replaced the owner. The old binding stays visible until the new one arrives, or
        /// until that node is gone.
        5 = Replaced { by: NodeId, old: Arc<Binding> },
        /// The owner leaves the cluster.
        6 = Left,
    }
}

/// Entries of a log with versions above `since` and up to `upto`, ordered by version. Overwritten entries are omitted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entries {
    pub(crate) scope: Text,
    /// Owner of the log; `None` for the sender.
    pub(crate) owner: Option<NodeId>,
    pub(crate) since: u64,
    pub(crate) upto: u64,
    /// The entries replace the receiver's copy. They start at version 0 and include no tombstones.
    pub(crate) is_reset: bool,
    /// Digest of the sender's copy, if `upto` is its latest version.
    pub(crate) digest: Option<u64>,
    pub(crate) entries: Vec<Entry>,
}

/// State of one key in the log of a node. Only that node writes the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    /// Unique within a log, counted from 1. Each node has one log per scope.
    pub(crate) version: u64,
    pub(crate) key: EntryKey,
    pub(crate) state: EntryState,
}

/// State of a key. `Gone` is a tombstone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum EntryState {
    Arbiter,
    Bound(Arc<Binding>),
    Joined(GroupMembership),
    /// Tombstone.
    Gone(EndReason),
}

/// Code of all states except tombstones. The type of the key determines which state it is.
const PRESENT: u8 = 1;

/// Flags of [`Entries`], which announce the fields that follow.
const WITH_OWNER: u8 = 1;
const RESET: u8 = 2;
const WITH_DIGEST: u8 = 4;

/// A number that is not 0.
struct Positive;

impl Form<u32> for Positive {
    fn put(value: &u32, out: &mut impl Fields) {
        value.put(out);
    }

    fn take(body: &mut Bytes) -> Result<u32, WireError> {
        match take_u32(body)? {
            0 => Err(WireError::Value("count")),
            count => Ok(count),
        }
    }
}

impl Entry {
    /// Returns an upper bound of the encoded size in bytes. It is at least 16, so that entries within
    /// [`MAX_ITEMS`](super::MAX_ITEMS) do not exceed [`MAX_ENTRIES`].
    pub(crate) fn size_bound(&self) -> usize {
        size(self).max(16)
    }
}

impl Wire for Entry {
    fn put(&self, out: &mut impl Fields) {
        let Self { version, key, state } = self;
        debug_assert!(key.allows(state), "{self:?}");
        version.put(out);
        key.put(out);
        match state {
            EntryState::Arbiter => PRESENT.put(out),
            EntryState::Bound(binding) => {
                PRESENT.put(out);
                binding.put(out);
            }
            EntryState::Joined(membership) => {
                PRESENT.put(out);
                membership.put(out);
            }
            EntryState::Gone(reason) => reason.put(out),
        }
    }

    fn take(body: &mut Bytes) -> Result<Self, WireError> {
        let version = u64::take(body)?;
        let key = EntryKey::take(body)?;
        let state = match (take_u8(body)?, &key) {
            (PRESENT, EntryKey::Arbiter { .. }) => EntryState::Arbiter,
            (PRESENT, EntryKey::Name(_)) => EntryState::Bound(Wire::take(body)?),
            (PRESENT, EntryKey::Member { .. }) => EntryState::Joined(Wire::take(body)?),
            (code, _) if EndReason::is_known(code) => EntryState::Gone(EndReason::take_fields(code, body)?),
            _ => return Err(WireError::Value("state")),
        };
        if key.allows(&state) { Ok(Self { version, key, state }) } else { Err(WireError::Value("state")) }
    }
}

impl EntryKey {
    fn allows(&self, state: &EntryState) -> bool {
        match state {
            EntryState::Arbiter => matches!(self, Self::Arbiter { .. }),
            EntryState::Joined(_) => matches!(self, Self::Member { .. }),
            EntryState::Bound(_) | EntryState::Gone(EndReason::Lost | EndReason::Replaced { .. }) => {
                matches!(self, Self::Name(_))
            }
            EntryState::Gone(EndReason::Left) => !matches!(self, Self::Arbiter { .. }),
            EntryState::Gone(EndReason::Unregistered | EndReason::Closed) => true,
        }
    }
}

impl LogSummary {
    /// Returns the encoded size in bytes.
    pub(crate) fn size_bound(&self) -> usize {
        size(self)
    }
}

impl Wire for Entries {
    fn put(&self, out: &mut impl Fields) {
        let Self { scope, owner, since, upto, is_reset, digest, entries } = self;
        debug_assert!(self.are_versions_valid());
        Scope::put(scope, out);
        let flag = |is_set, flag| if is_set { flag } else { 0 };
        let owned = flag(owner.is_some(), WITH_OWNER);
        let reset = flag(*is_reset, RESET);
        out.bytes(&[owned | reset | flag(digest.is_some(), WITH_DIGEST)]);
        if let Some(owner) = owner {
            owner.put(out);
        }
        since.put(out);
        upto.put(out);
        if let Some(digest) = digest {
            Fixed::put(digest, out);
        }
        ToEnd::<MAX_ENTRIES, Plain>::put(entries, out);
    }

    fn take(body: &mut Bytes) -> Result<Self, WireError> {
        let scope = Scope::take(body)?;
        let flags = take_u8(body)?;
        if flags & !(WITH_OWNER | RESET | WITH_DIGEST) != 0 {
            return Err(WireError::Value("flags"));
        }
        let entries = Self {
            scope,
            owner: if flags & WITH_OWNER != 0 { Some(Wire::take(body)?) } else { None },
            since: Wire::take(body)?,
            upto: Wire::take(body)?,
            is_reset: flags & RESET != 0,
            digest: if flags & WITH_DIGEST != 0 { Some(Fixed::take(body)?) } else { None },
            entries: ToEnd::<MAX_ENTRIES, Plain>::take(body)?,
        };
        if entries.are_versions_valid() { Ok(entries) } else { Err(WireError::Value("versions")) }
    }
}

impl Entries {
    /// Returns whether the versions are ascending, above `since` and up to `upto`, and a reset starts at version 0.
    fn are_versions_valid(&self) -> bool {
        let Self { since, upto, is_reset, entries, .. } = self;
        let first = entries.first().is_none_or(|entry| entry.version > *since);
        let last = entries.last().is_none_or(|entry| entry.version <= *upto);
        let ascending = entries.is_sorted_by(|a, b| a.version < b.version);
        first && last && ascending && since <= upto && (!is_reset || *since == 0)
    }
}
