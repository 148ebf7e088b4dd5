//! Errors of names and groups.

use std::time::Duration;

use crate::error::ParseError;
use crate::id::MailboxId;

/// A name or a group membership was not read or changed.
///
/// The operation had no effect, unless a variant states otherwise:
///
/// ```
/// use std::time::Duration;
/// use distribute::error::RegistryError;
/// use distribute::Effect;
///
/// assert_eq!(RegistryError::NotReady.effect(), Effect::NotDone);
/// assert_eq!(RegistryError::Timeout(Duration::from_secs(5)).effect(), Effect::Unknown);
/// ```
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RegistryError {
    /// The text is not a valid name.
    #[error("invalid name")]
    InvalidName(#[from] ParseError),
    /// Another mailbox owns the name.
    #[error("name is owned by mailbox {owner}")]
    #[doc(alias = "already_registered")]
    Taken {
        /// The owner of the name.
        owner: MailboxId,
        /// Whether the node of the owner confirmed it. It is false if that node did not respond, for example because it
        /// has crashed and is not declared dead yet.
        is_confirmed: bool,
    },
    /// The mailbox to unregister or to replace does not own the name.
    #[error("mailbox does not own the name")]
    NotOwner {
        /// The owner of the name, or `None` if the name is free.
        owner: Option<MailboxId>,
    },
    /// The name has no owner.
    #[error("name has no owner")]
    NotFound,
    /// The mailbox is not a member of the group.
    #[error("mailbox {0} is not a member of the group")]
    NotJoined(MailboxId),
    /// The owner of the name accepts another message type.
    #[error("mailbox accepts messages of type {found:?}, not {expected:?}")]
    TypeMismatch {
        /// Tag of the caller's message type.
        expected: String,
        /// Tag of the messages that the owner accepts.
        found: String,
    },
    /// This node already serves a method of this name.
    #[error("method {0:?} is already served by this node")]
    MethodTaken(String),
    /// The mailbox is closed.
    #[error("mailbox {0} is closed")]
    MailboxClosed(MailboxId),
    /// The mailbox belongs to another node.
    #[error("mailbox {0} belongs to another node")]
    NotLocal(MailboxId),
    /// This node has the maximum number of names or group memberships.
    #[error("this node has reached its limit of {max} names or group memberships")]
    LimitReached {
        /// The limit.
        max: usize,
    },
    /// The metadata is too large.
    #[error("metadata has {size} bytes, at most {max} are allowed")]
    MetadataTooLarge {
        /// Size of the metadata, in bytes.
        size: usize,
        /// Maximum size, in bytes.
        max: usize,
    },
    /// The update function returned `None`.
    #[error("update was aborted")]
    Aborted,
    /// This node does not know the names of the cluster yet. Wait for [`Node::ready`](crate::Node::ready).
    #[error("node is not ready; wait for Node::ready")]
    NotReady,
    /// No decision was made in time. The operation may have taken effect, or may still do so. Effect: `Unknown`.
    #[error("no decision within {0:?}")]
    Timeout(Duration),
    /// The name is registered, but not every live member confirmed it in time, or before this node stopped. Effect:
    /// `Done`.
    #[error("registered, but not confirmed by every member within {0:?}")]
    NotEverywhere(Duration),
    /// This node does not belong to the scope. Join it with [`NodeBuilder::scope`](crate::node::NodeBuilder::scope).
    #[error("this node is not in scope {0:?}")]
    NotInScope(String),
    /// The node is shutting down or has stopped.
    #[error("node is shutting down or has stopped")]
    Shutdown,
    /// The supervisor of a new actor ends or has ended.
    #[error("supervisor is stopping or has ended")]
    SupervisorEnded,
}

retryable!(RegistryError {
    unknown: Self::Timeout(_),
    done: Self::NotEverywhere(_),
    permanent: Self::InvalidName(_)
        | Self::NotOwner { .. }
        | Self::NotJoined(_)
        | Self::TypeMismatch { .. }
        | Self::MethodTaken(_)
        | Self::MailboxClosed(_)
        | Self::NotLocal(_)
        | Self::MetadataTooLarge { .. }
        | Self::Aborted
        | Self::NotInScope(_)
        | Self::Shutdown
        | Self::SupervisorEnded
});
