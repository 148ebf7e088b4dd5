//! The calls of a guest to its gate. `docs/protocol.md` describes their order.

use distribute::rpc::RequestStream;
use distribute::{Bytes, MailboxId, Message, Method};
use serde::{Deserialize, Serialize};

/// Maximum number of publications in one request.
pub(super) const BATCH_LEN: usize = 100;

/// Size of a message with several values, in bytes.
pub(super) const BATCH_SIZE: usize = 16 << 10;

/// Upper bound for the encoding of a record and its message, without their texts and bodies, in bytes.
pub(super) const OVERHEAD: usize = 32;

pub(super) fn publish(feed: &str) -> Method<(), Receipt, RequestStream<Batch>> {
    Method::parse(format!("feed.{feed}.publish")).expect("the name of a feed is valid and short")
}

pub(super) fn subscribe(feed: &str) -> Method<Interest, Update> {
    Method::parse(format!("feed.{feed}.subscribe")).expect("the name of a feed is valid and short")
}

#[derive(Debug, Default, Serialize, Deserialize, Message)]
#[message(tag = "distribute.feeds.guest-batch")]
pub(super) struct Batch {
    /// The places at which the guest has discarded publications, each as the number of `publications` before it.
    pub(super) gaps: Vec<u8>,
    /// An envelope without a body, for the values of this batch and of later ones.
    pub(super) header: Option<Bytes>,
    pub(super) publications: Vec<Publication>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Publication {
    pub(super) key: String,
    /// `None` removes the key.
    pub(super) body: Option<Bytes>,
}

impl Publication {
    pub(super) fn size(&self) -> usize {
        OVERHEAD + self.key.len() + self.body.as_ref().map_or(0, Bytes::len)
    }
}

/// The response to each batch.
#[derive(Debug, Serialize, Deserialize, Message)]
#[message(tag = "distribute.feeds.guest-receipt")]
pub(super) struct Receipt {
    /// Reason for its first refused publication. The others are not affected.
    pub(super) refusal: Option<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize, Message)]
#[message(tag = "distribute.feeds.guest-interest")]
pub(super) struct Interest {
    pub(super) pattern: String,
    pub(super) replays: bool,
    #[serde(default)]
    pub(super) is_map: bool,
}

#[derive(Debug, Serialize, Deserialize, Message)]
#[message(tag = "distribute.feeds.guest-update")]
pub(super) enum Update {
    Refused(String),
    /// The publishers that the gate reaches.
    Started(Vec<MailboxId>),
    Events(Vec<Event>),
}

/// The first two variants apply to all later events. The others are the [contents](crate::queue::Content) of items.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Event {
    Publisher(MailboxId),
    Header(Bytes),
    Published(Publication),
    Overrun,
    Lost,
    Interrupted,
    Current,
    Reset,
    Ended,
}

impl Event {
    pub(super) fn size(&self) -> usize {
        match self {
            Self::Publisher(id) => OVERHEAD + id.node().name().as_str().len(),
            Self::Header(header) => OVERHEAD + header.len(),
            Self::Published(publication) => publication.size(),
            _ => OVERHEAD,
        }
    }
}

#[cfg(test)]
mod tests {
    use distribute::message::Shapes;

    use super::*;

    #[test]
    fn messages_of_guests_stay_compatible() {
        let shapes = Shapes::new().message::<Batch>().message::<Receipt>().method(subscribe("a"));
        shapes.check(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/guest-shapes.txt")).unwrap();
    }
}
