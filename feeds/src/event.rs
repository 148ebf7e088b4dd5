//! The items of a subscription.

use distribute::MailboxId;
use distribute::error::CodecError;

/// Item of a [`Subscription`](crate::Subscription).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FeedEvent<T> {
    /// The [id](crate::Publisher::id) of the publisher, which includes its node.
    pub publisher: MailboxId,
    /// The change at that publisher.
    pub change: Change<T>,
}

/// A publication, or a change in the state of a publisher.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change<T> {
    /// The publisher has published a value.
    Value {
        /// The key.
        key: String,
        /// The value.
        value: T,
    },
    /// The publisher has removed a key.
    Removed {
        /// The key.
        key: String,
    },
    /// Publications may be missing before the next one.
    Gap(Gap),
    /// The publisher cannot be reached, so its values may be outdated. The node keeps trying.
    Interrupted,
    /// The subscription has caught up: at its start, and after an interruption or an overrun. With
    /// [`keep_latest`](crate::Feed::keep_latest), it has received the latest value of each matching key.
    Current,
    /// The earlier values of the publisher no longer apply. It has ended, or sends its latest values again.
    Cleared,
}

/// Reason why publications may be missing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Gap {
    /// The publisher has discarded publications before the subscription has read them.
    ///
    /// With guests, this gap also stands for publications that may be lost between a guest and its gate.
    /// `Feed::allow_publishing` and `Feed::allow_subscribing` describe these cases.
    #[error("subscriber has fallen behind the history of the publisher")]
    Overrun,
    /// This build cannot read a value.
    #[error("cannot decode the value of {key:?}: {error}")]
    Undecodable {
        /// The key of the value.
        key: String,
        /// The cause.
        error: CodecError,
    },
    /// The publisher has crashed, or has ended before the subscription has caught up.
    #[error("publisher has ended, and its last publications may be missing")]
    PublisherLost,
    /// This node is a guest, and could not resume its subscription after it had lost its gate.
    ///
    /// The latest values follow. A subscription cannot resume if it has more than 4,096 publishers. A reconnect also
    /// causes this gap if the feed has no publisher, because one may have started and ended during the outage.
    #[error("guest was disconnected from its gate")]
    Reconnected,
}
