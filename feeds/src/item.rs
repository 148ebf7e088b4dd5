//! The events of a subscription before they are decoded.

use std::sync::Arc;

use distribute::message::Envelope;
use distribute::{Bytes, MailboxId};

use crate::protocol::{Cursor, ITEM_OVERHEAD};

/// The subscriptions of a node share it.
#[derive(Clone, Debug)]
pub(crate) struct Item {
    pub(crate) publisher: MailboxId,
    /// Number of its record, or 0 if it has none.
    pub(crate) number: u64,
    pub(crate) content: Content,
}

#[derive(Clone, Debug)]
pub(crate) enum Content {
    Value {
        key: String,
        header: Arc<Envelope>,
        body: Bytes,
    },
    Removed {
        key: String,
    },
    Overrun,
    /// Only for a map: it lacks keys until the next [`Self::Current`].
    Incomplete,
    /// Only in a buffer for a guest: the place from which it can resume.
    #[cfg_attr(not(feature = "guests"), allow(dead_code))]
    Position(Cursor),
    Lost,
    #[cfg(feature = "guests")]
    Reconnected,
    Interrupted,
    Current,
    /// The publisher sends its latest values again.
    Reset,
    Ended,
}

impl Item {
    pub(crate) fn key(&self) -> Option<&str> {
        match &self.content {
            Content::Value { key, .. } | Content::Removed { key } => Some(key),
            _ => None,
        }
    }

    pub(crate) fn size(&self) -> usize {
        let body = if let Content::Value { body, .. } = &self.content { body.len() } else { 0 };
        ITEM_OVERHEAD + self.key().map_or(0, str::len) + body
    }
}
