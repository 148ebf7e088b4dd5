//! Messages between callers and hosts. Nodes of all versions read them by the names of their fields and variants.

use std::sync::Arc;
use std::time::Duration;

use distribute::error::ParseError;
use distribute::{Group, Message, Method, NodeId};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::key::{Key, MAX_KEY_LEN};

/// Start of the name of the group in which the hosts of a kind are. The kind follows it.
pub const GROUP_PREFIX: &str = "distribute.entities/";

/// Kind of the sections of all queues.
pub(crate) const QUEUE_KIND: &str = "distribute.queues";

/// Returns the group of the hosts of a kind.
pub(crate) fn group(kind: &str) -> Group<()> {
    Group::parse(format!("{GROUP_PREFIX}{kind}")).expect("kinds are checked at compile time")
}

/// A call to a method of an entity.
#[derive(Debug, Serialize, Deserialize, Message)]
#[message(tag = "distribute.entities.request")]
// The paths in errors then start at the name of the method.
#[serde(rename = "")]
pub struct Request<O> {
    pub(crate) key: Key,
    pub(crate) arguments: Kept<O>,
}

/// Precedes the key in a *refresh*: a call with which a watch reads a kind with timers again. No entity has such a long
/// key. Another field would change the shape of all requests, and another method would bypass middleware.
const REFRESH_MARK: [u8; MAX_KEY_LEN + 1] = [0; MAX_KEY_LEN + 1];

pub(crate) fn refresh_of(key: &Key) -> Key {
    format!("{}{key}", String::from_utf8_lossy(&REFRESH_MARK)).into()
}

/// Returns the key of the entity, if the key of a request is that of a refresh.
pub(crate) fn refreshed(key: &Key) -> Option<Key> {
    key.as_bytes().starts_with(&REFRESH_MARK).then(|| key[REFRESH_MARK.len()..].into())
}

/// A value that its sender keeps for another attempt.
#[derive(Debug)]
pub(crate) struct Kept<O>(pub(crate) Arc<O>);

impl<O: Serialize> Serialize for Kept<O> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        O::serialize(&self.0, serializer)
    }
}

impl<'de, O: Deserialize<'de>> Deserialize<'de> for Kept<O> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        O::deserialize(deserializer).map(|value| Self(Arc::new(value)))
    }
}

/// Reason why a host has no response to a call.
#[derive(Clone, Debug, Serialize, Deserialize, Message)]
#[message(tag = "distribute.entities.rejection")]
#[allow(missing_docs, reason = "it is hidden")]
pub enum Rejection {
    /// The method has not run, because the host does not serve the shard. The caller repeats the call.
    Moved,
    /// The method has not run, because the host has no lease or cannot load the state. The caller repeats the call.
    Unavailable(String),
    /// The method has not run, because all activations of the host are busy. The caller repeats the call.
    NoRoom,
    /// The method has not run, because too many calls wait.
    Overloaded,
    /// The method has not run, because the entity cannot be activated.
    Refused {
        reason: String,
        is_permanent: bool,
    },
    /// The method has started, and the host has lost the shard or its lease. An idempotent call is repeated.
    Interrupted(String),
    /// The method has started, and has broken a limit, or its change cannot be saved.
    Aborted(String),
    Panicked,
}

/// The owners of the shards, as one host has read them.
#[derive(Clone, Debug, Default, Serialize, Deserialize, Message)]
#[message(tag = "distribute.entities.table")]
pub(crate) struct Table {
    /// Differs between tables with different content.
    pub(crate) digest: u64,
    /// Sum of all epochs. It is greater in a later table.
    pub(crate) epochs: u64,
    pub(crate) hosts: Vec<TableHost>,
    /// Position in `hosts` for each shard, or [`NO_OWNER`].
    pub(crate) owners: Vec<u16>,
}

pub(crate) const NO_OWNER: u16 = u16::MAX;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct TableHost {
    pub(crate) node: NodeId,
    /// Whether the host has renewed its lease recently. Otherwise it has probably failed.
    pub(crate) is_renewing: bool,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize, Message)]
#[message(tag = "distribute.entities.table-request")]
pub(crate) struct TableRequest {
    /// Digest of the table that the caller has.
    pub(crate) known: Option<u64>,
    /// Whether a call has failed with that table. The host then reads the store again.
    pub(crate) has_failed: bool,
}

/// Returns the table unless the caller has it, or the reason why the host has no current one.
pub(crate) type TableMethod = Method<TableRequest, Result<Option<Table>, String>>;

pub(crate) fn table_method(kind: &str) -> TableMethod {
    Method::parse(format!("{GROUP_PREFIX}{kind}/table")).expect("kinds are checked at compile time").idempotent()
}

/// Tells a host that its store stops within this time. It responds when it has saved its deferred changes.
pub(crate) fn flush_method(kind: &str) -> Result<Method<Duration, ()>, ParseError> {
    Method::parse(format!("{GROUP_PREFIX}{kind}/flush"))
}

/// Announces the call of a running method to an entity whose shard is moving.
#[derive(Clone, Debug, Serialize, Deserialize, Message)]
#[message(tag = "distribute.entities.nested-call")]
pub(crate) struct NestedCall {
    pub(crate) key: Key,
    /// Whether the shard of the calling method waits for it, in order to move.
    pub(crate) delays_a_move: bool,
}

/// Returns whether the host will accept the next call of this node to the key.
pub(crate) fn admit_method(kind: &str) -> Method<NestedCall, bool> {
    Method::parse(format!("{GROUP_PREFIX}{kind}/admit")).expect("kinds are checked at compile time")
}

/// Streams one item at its start, and one after each write of a key. It ends when the host stops serving the shard, and
/// with the lease.
pub(crate) fn follow_method(kind: &str) -> Method<String, ()> {
    Method::parse(format!("{GROUP_PREFIX}{kind}/follow")).expect("kinds are checked at compile time")
}
