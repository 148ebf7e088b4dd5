//! The error of all operations.

use std::time::Duration;

use distribute::__companion::{is_guest, is_hidden};
use distribute::error::{CodecError, ConnectError, OtherError, ParseError, RegistryError, Retryable};
use distribute::membership::HealthIssue;
use distribute::{Effect, Node, NodeId};

/// An operation on a feed has failed. It had no effect, unless a variant states otherwise.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FeedError {
    /// The key is empty or too long, or has an empty segment or a `*`.
    #[error("invalid key: {0}")]
    InvalidKey(ParseError),
    /// The pattern is empty or too long, has an empty segment, or has a `*` in a wrong place.
    #[error("invalid pattern: {0}")]
    InvalidPattern(ParseError),
    /// The value cannot be encoded.
    #[error("cannot encode the value")]
    Codec(#[from] CodecError),
    /// The encoded value is too large.
    #[error("value has {size} bytes, at most {max} are allowed")]
    TooLarge {
        /// Size of the value, in bytes.
        size: usize,
        /// Maximum size, in bytes.
        max: usize,
    },
    /// The latest values would exceed [`Feed::max_latest_size`](crate::Feed::max_latest_size).
    #[error("latest values would take more than {max} bytes; remove keys, or raise `max_latest_size`")]
    Full {
        /// The limit, in bytes.
        max: usize,
    },
    /// A flush has reached its timeout. The publications may still arrive. Effect: `Unknown`.
    #[error("{}", describe_timeout(*.timeout, .behind))]
    Timeout {
        /// The timeout.
        timeout: Duration,
        /// The subscribing nodes that lack publications. Empty if this node has not joined its cluster, or has no gate.
        behind: Vec<NodeId>,
    },
    /// A map of latest values needs a feed with [`Feed::keep_latest`](crate::Feed::keep_latest).
    #[error("feed keeps no latest values; declare it with `keep_latest`")]
    NoLatestValues,
    /// A [hidden](distribute::node::NodeBuilder::hidden) node has no groups, so it finds no publishers or subscribers.
    #[error(
        "hidden node cannot use feeds; start it as a client, or enable the feature `guests` of distribute-feeds for a guest"
    )]
    HiddenNode,
    /// The node cannot join the group of the feed, for example at its limit of memberships. On a gate, the feed is open already.
    #[error("cannot join the group of the feed, or serve its methods")]
    Registry(#[source] RegistryError),
    /// The node is draining or has stopped.
    #[error("node is shutting down or has stopped")]
    Shutdown,
    /// This node is a guest, and its gate has refused its credential, a subscription or a publication for this reason.
    #[error("refused by the gate: {0}")]
    Refused(String),
}

/// Fails if a node can neither publish nor subscribe.
pub(crate) fn check_node(node: &Node) -> Result<(), FeedError> {
    let has_gate = cfg!(feature = "guests") && is_guest(node);
    if is_hidden(node) && !has_gate { Err(FeedError::HiddenNode) } else { Ok(()) }
}

fn describe_timeout(timeout: Duration, behind: &[NodeId]) -> String {
    match behind {
        [] => format!("node has not joined its cluster within {timeout:?}; `Node::health` has the cause"),
        [only] => format!("subscriber {only} has not caught up within {timeout:?}"),
        [first, others @ ..] => {
            format!("subscriber {first} and {} more have not caught up within {timeout:?}", others.len())
        }
    }
}

impl Retryable for FeedError {
    fn effect(&self) -> Effect {
        if matches!(self, Self::Timeout { .. }) { Effect::Unknown } else { Effect::NotDone }
    }

    fn is_permanent(&self) -> bool {
        match self {
            Self::Full { .. } | Self::Timeout { .. } => false,
            Self::Registry(error) => error.is_permanent(),
            _ => true,
        }
    }
}

impl FeedError {
    pub(crate) fn of_guest_timeout(guest: &Node, timeout: Duration) -> Self {
        match guest.health().issues() {
            [HealthIssue::NoGate { error: Some(ConnectError::Guest(refusal)), .. }] if refusal.is_permanent() => {
                Self::Refused(refusal.to_string())
            }
            _ => Self::Timeout { timeout, behind: guest.sessions() },
        }
    }

    pub(crate) fn of_registry(error: RegistryError) -> Self {
        if error == RegistryError::Shutdown { Self::Shutdown } else { Self::Registry(error) }
    }
}

impl From<FeedError> for distribute::Error {
    fn from(error: FeedError) -> Self {
        OtherError::new(error).into()
    }
}
