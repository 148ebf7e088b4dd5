//! Names and ids of clusters, nodes and mailboxes.
//!
//! All of them are plain values that can be sent in messages. Parsing is strict and bounded, because names come from
//! configuration files and from peers.
//!
//! The public types must be defined in this file, because their paths can be a part of the tag of a generic message.

mod fencing;
mod mailbox;
mod name;
mod node;
mod source;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub(crate) use self::mailbox::BySerial;
pub(crate) use self::name::{ClusterName, HostName, NO_PORT};
pub(crate) use self::node::{RAISE_DECODED, max_generation};
pub(crate) use self::source::{Source, is_dialable, is_relayed, is_tunnelled, is_virtual, relayed_address};
use crate::error::ParseError;

/// Default port of a node.
pub const DEFAULT_PORT: u16 = 4370;

/// Maximum length of a node name, in bytes.
pub const MAX_NODE_NAME_LEN: usize = 255;

/// Maximum length of a cluster name, in bytes.
pub const MAX_CLUSTER_NAME_LEN: usize = 64;

/// Name of a node: `local@host:port`.
///
/// The host is an IPv4 address, an IPv6 address in brackets, or a DNS name. The default port is [`DEFAULT_PORT`]. Names
/// are compared as text, so `a@localhost:4370` and `a@127.0.0.1:4370` are different names. Cloning is cheap.
///
/// Names have 1 to 255 bytes, including the port. The local part is UTF-8 without control characters, white space, `@`, `/` or `:`. DNS
/// names are converted to lower case.
///
/// A DNS name may end with a dot. The dot is not part of the name: `a@db.prod.` equals `a@db.prod`, and is printed and
/// sent without the dot. It makes the lookup of this value absolute, so the resolver does not try its search list. A
/// node whose own name has the dot looks up all hosts of the same parent domain in this way.
///
/// ```
/// use distribute::NodeName;
///
/// let name: NodeName = "shop@10.0.0.2".parse()?;
/// assert_eq!(name.to_string(), "shop@10.0.0.2:4370");
/// assert_eq!((name.local(), name.port()), ("shop", 4370));
/// assert!("shop".parse::<NodeName>().is_err());
/// # Ok::<(), distribute::error::ParseError>(())
/// ```
///
/// # Lookup of DNS names
/// A DNS name is looked up for each dial, so the address of its node may change. In Kubernetes, a dot at the end of the
/// name saves several queries for each lookup.
///
/// A slow or failing resolver rarely fails a dial. If the lookup fails or is slow, the node also tries the address of
/// its last connection to the peer, and the addresses that the peer [advertises](crate::node::NodeBuilder::advertise).
/// If another node has taken the last address, the dial continues with the others. The node also repeats a slow lookup,
/// because the resolver of the system repeats a lost query only after 5 s. A result that arrives too late for its dial
/// is kept for the next dial within a minute.
///
/// If the lookup fails and no other address works, the error is [`NoAddress`](crate::error::ConnectError::NoAddress)
/// for a name that does not exist, and [`LookupFailed`](crate::error::ConnectError::LookupFailed) for a failure of the
/// resolver. A seed that does not resolve is logged as `seed not reachable`, and is listed in
/// [`Node::join_report`](crate::Node::join_report).
#[derive(Clone)]
#[doc(alias = "node")]
pub struct NodeName(
    /// The name, followed by a dot if the host is absolute.
    Arc<str>,
);

/// Text or a value that names a node: `&str`, `String`, `NodeName` and `&NodeName`.
///
/// Builders report invalid text when they are used, for example [`NodeBuilder::start`](crate::node::NodeBuilder::start).
pub trait IntoNodeName: Sized {
    /// Returns the name, or the invalid text and the error.
    #[doc(hidden)]
    fn into_node_name(self) -> Result<NodeName, (String, ParseError)>;
}

/// Identity of a running node: its name and generation.
///
/// A restarted node has the same name and a different `NodeId`. Ids sort by name, and then by the generation at the
/// start of the node. [`is_later_than`](Self::is_later_than) tells which of two ids supersedes the other.
///
/// # A clock that was behind
/// If the clock of a node was behind when it started, the node raises its generation when it learns of an earlier one
/// that is higher. The raised id equals the original id, and hashes and sorts like it, so existing references to the
/// node remain valid.
///
/// Binary formats, and thus messages, contain the original generation. A node that decodes a message raises the ids in
/// it according to its membership list. Formats such as JSON have an additional field, `raised_by`, if the generation
/// was raised.
#[derive(Clone)]
pub struct NodeId {
    name: NodeName,
    /// Generation at the start of the node. It identifies the node and never changes.
    born: u64,
    /// Amount by which the generation was raised since the start.
    raised: u64,
}

/// Identity of a mailbox: its node and its serial number on that node.
///
/// Serials are never reused within a generation, so a `MailboxId` never refers to another mailbox.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "AnyMailboxId")]
pub struct MailboxId {
    node: NodeId,
    serial: u64,
}

/// Unchecked [`MailboxId`] from a peer.
#[derive(Deserialize)]
#[serde(rename = "Pid")]
struct AnyMailboxId {
    node: NodeId,
    serial: u64,
}

/// Fencing token of a leadership.
///
/// The tokens of an election are ordered. No two leaders have the same token, and later leaders have higher ones. Send
/// the token with every operation that has an effect outside the memory of the leader. The resource should remember the
/// highest token that it has received and reject lower ones, as [`Fence`](crate::election::Fence) does. Then a leader that was
/// paused, and does not know that it has been replaced, can do no harm.
///
/// Tokens are compared by epoch, then by version of the voter set, then by term. The epoch is set by operators, and is
/// 0 if votes are stored on disk.
///
/// ```
/// use distribute::election::FencingToken;
///
/// let first: FencingToken = "0.1.7".parse()?;
/// let later: FencingToken = "0.2.3".parse()?;
/// assert!(first < later, "the version of the voter set comes before the term");
/// assert_eq!((later.epoch(), later.version(), later.term()), (0, 2, 3));
/// # Ok::<(), distribute::error::ParseError>(())
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[doc(alias = "epoch")]
#[doc(alias = "term")]
pub struct FencingToken {
    epoch: u64,
    version: u64,
    term: u64,
}
