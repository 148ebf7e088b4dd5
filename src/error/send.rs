//! Errors of sending and receiving messages.

use std::fmt;
use std::time::Duration;

use crate::error::{CodecError, ConnectError};
use crate::id::{MailboxId, NodeId, NodeName};

/// A message, request, publication or response was not sent. The effect is always
/// [`Effect::NotDone`](crate::Effect::NotDone).
///
/// A successful send does not guarantee delivery. If an accepted message may be lost, the next send to the same destination
/// returns [`SendError::SessionEnded`], [`SendError::Discarded`] or [`SendError::MailboxClosed`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SendError {
    /// The mailbox, the send buffer or the queue of publications is full, and the operation does not wait.
    #[error("mailbox, send buffer or queue of publications is full")]
    Full,
    /// The mailbox or the send buffer remained full until the timeout, or there was no connection until then.
    #[error("not accepted within {0:?}")]
    Timeout(Duration),
    /// There is no session with the node, and none could be established.
    #[error("not connected to {node}")]
    NotConnected {
        /// The node.
        node: NodeName,
        /// Reason, if the operation tried to connect.
        source: Option<ConnectError>,
    },
    /// A session has ended or is closing, so earlier messages may be lost. This message was not sent, and the next send waits
    /// for a new session. The error counts as permanent, so that no retry hides it.
    ///
    /// Each address that has sent in the session returns the error once. For all other senders of a node together, it occurs
    /// once for each mailbox, each name, each group that gets casts, and each method and destination of a cast. These senders
    /// get no error for a session that was idle or has ended in order. A call fails with this error only if its own address has sent messages.
    ///
    /// A node remembers at least the last 32,768 of these destinations. For the older ones, it fails one send to their node.
    #[error("session with {0} ended; earlier messages may be lost")]
    SessionEnded(NodeId),
    /// That node has discarded earlier messages or casts to the same name, group or method, or may have. This message was
    /// not sent, and the next send works again. The error counts as permanent, so that no retry hides it.
    ///
    /// When a mailbox closes, its node discards the unread messages and all later ones. Messages that are unread when the node stops
    /// count too. A node discards a cast if it does not serve the method, cannot read the request, is overloaded, or is draining.
    /// The error occurs once for all senders of a node together. Nodes of version 0.1 report no discarded messages.
    #[error("{0} has discarded earlier messages to this destination")]
    Discarded(NodeId),
    /// This node is not [ready](crate::Node::ready), so it does not know the members of the group.
    #[error("node does not know the groups of the cluster yet; see `Node::ready`")]
    NotReady,
    /// The mailbox is closed.
    #[error("mailbox {0} is closed")]
    #[doc(alias = "noproc")]
    MailboxClosed(MailboxId),
    /// The name has no owner, or the group has no member.
    #[error("{0:?} is not registered as a name, or has no members as a group")]
    NotFound(String),
    /// The mailbox takes another message type.
    #[error("mailbox takes {}", mismatch(expected, found))]
    TypeMismatch {
        /// Tag of the message.
        expected: String,
        /// Tag that the mailbox accepts.
        found: String,
    },
    /// The message, or the metadata of a member, is larger than the limit of this node or of the peer.
    ///
    /// For a message or a request, the limit is [`Config::max_message_size`](crate::Config::max_message_size). Send
    /// larger data as several messages or as a [stream](crate::rpc::ByteWriter), or raise the limit on both nodes.
    #[error("payload has {size} bytes, at most {max} are allowed")]
    TooLarge {
        /// Size of the encoded message, in bytes.
        size: usize,
        /// Maximum size, in bytes.
        max: usize,
    },
    /// The message cannot be encoded.
    #[error("cannot encode the message")]
    Codec(#[from] CodecError),
    /// This node has used the maximum number of message types and versions in the session, which is 4096.
    #[error("too many message types in one session")]
    TooManyTypes,
    /// The session has sent to the maximum number of mailboxes that the peer allows. One of them must close first.
    #[error("{0} accepts no more mailboxes in this session")]
    TooManyMailboxes(NodeName),
    /// The stream has ended: its handler returned, its reader dropped it, or its call ended in another way.
    #[error("stream is closed")]
    StreamClosed,
    /// The address was decoded outside of a node, so it is not bound to one.
    #[error("address is not bound to a node; see `Address::bind`")]
    Unbound,
    /// The handler of an actor waited for its own actor: for space in its full mailbox, or for a reply. The actor reads
    /// its next message only after the handler returns, so the wait would never end. Or a hook or the handler of a method
    /// waited for an actor that awaits a drain, which waits for them.
    #[error("the handler of actor {0} cannot wait for its own actor, nor can a task that this actor waits for")]
    Deadlock(MailboxId),
    /// This node has left the cluster, or is shutting down.
    #[error("node is shutting down or has stopped")]
    Shutdown,
    /// This node is a guest, and no gate has accepted it in time.
    #[error("not connected to a gate")]
    NoGate {
        /// Error of the last attempt to connect, if one has failed.
        source: Option<ConnectError>,
    },
    /// This node is a gate or a guest, and the operation is no call to a method.
    #[error("only calls to methods pass between a guest and its gate")]
    OnlyCalls,
    /// The credential of the guest does not list the method of a cast.
    #[error("credential of the guest does not list method {0:?}")]
    PermissionDenied(String),
    /// A supervised actor waited for this actor, which cannot restart before the supervisor has stopped the caller.
    #[error("actor {0} waits for its restart, before which the caller must stop")]
    Restarting(MailboxId),
}

retryable!(SendError {
    permanent: Self::TooLarge { .. }
        | Self::SessionEnded(_)
        | Self::Discarded(_)
        | Self::Codec(_)
        | Self::TypeMismatch { .. }
        | Self::StreamClosed
        | Self::Unbound
        | Self::OnlyCalls
        | Self::PermissionDenied(_)
        | Self::Deadlock(_)
        | Self::Restarting(_)
        | Self::Shutdown
});

/// Within a node, messages are not encoded, so equal tags are not sufficient.
fn mismatch(expected: &str, found: &str) -> String {
    if expected == found {
        format!("another Rust type with the tag {found:?}")
    } else {
        format!("{found:?}, not {expected:?}")
    }
}

impl SendError {
    /// Returns whether the error is about earlier messages. It occurs only once, so it must reach the program.
    pub(crate) fn reports_loss(&self) -> bool {
        matches!(self, Self::SessionEnded(_) | Self::Discarded(_))
    }

    /// Returns the error for a failed attempt to connect.
    pub(crate) fn not_connected(node: &NodeName, source: ConnectError) -> Self {
        match source {
            ConnectError::Shutdown => Self::Shutdown,
            source => Self::NotConnected { node: node.clone(), source: Some(source) },
        }
    }

    /// Returns the error for a destination whose name belongs to another generation. That one may also be the older
    /// one, whose session has not ended yet.
    pub(crate) fn other_generation(wanted: &NodeId, present: &NodeId) -> Self {
        let is_superseded = wanted.generation() <= present.generation();
        let source = is_superseded.then(|| ConnectError::Superseded(wanted.clone()));
        Self::NotConnected { node: wanted.name().clone(), source }
    }

    /// Checks the size of an encoded message.
    pub(crate) fn check_size(size: usize, max: usize) -> Result<(), Self> {
        if size > max { Err(Self::TooLarge { size, max }) } else { Ok(()) }
    }
}

/// Error of [`Address::try_send`](crate::Address::try_send), with the message that was not sent.
#[derive(thiserror::Error)]
#[error("message was not sent")]
pub struct TrySendError<M> {
    /// The message.
    pub message: M,
    /// Reason of the failure.
    #[source]
    pub error: SendError,
}

impl<M> fmt::Debug for TrySendError<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TrySendError").field("error", &self.error).finish_non_exhaustive()
    }
}

retryable!(TrySendError<M> { permanent: Self { error, .. } if error.is_permanent() });

/// [`Mailbox::try_recv`](crate::Mailbox::try_recv) returned no message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TryRecvError {
    /// The mailbox is empty.
    #[error("mailbox is empty")]
    Empty,
    /// The mailbox is closed and all its messages were received. It closes when the node shuts down, or with the loss
    /// of its name if it was registered that way.
    #[error("mailbox is closed")]
    Closed,
}

retryable!(TryRecvError { permanent: Self::Closed });
