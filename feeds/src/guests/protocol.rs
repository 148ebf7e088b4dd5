//! The calls of a guest to its gate. `docs/contributing/protocol.md` describes their order.

use std::time::Duration;

use distribute::rpc::RequestStream;
use distribute::{Bytes, MailboxId, Message, Method, NodeId, NodeName};
use serde::{Deserialize, Serialize};

use crate::protocol::Cursor;

/// Maximum number of publications in one request.
pub(super) const BATCH_LEN: usize = 100;

/// Size of a message with several values, in bytes.
pub(super) const BATCH_SIZE: usize = 16 << 10;

/// Upper bound for the encoding of a record and its message, without their texts and bodies, in bytes.
pub(super) const OVERHEAD: usize = 32;

/// Maximum number of publishers with which a subscription resumes.
pub(super) const MAX_BOOKMARKS: usize = 4096;

/// Reason for the refusal of a guest that asks for no hello or no ticket.
pub(super) const OLD_GUEST: &str = "this guest is too old for the feeds of its gate; update it";

/// Between the members of two gates: ends a call of a guest, and returns its tally unless that is forgotten.
pub(super) const CLOSE_TALLY: Method<CloseTally, Option<Tally>> = Method::new("distribute.feeds.close-tally");

pub(super) fn publish(feed: &str) -> Method<(), Receipt, RequestStream<Batch>> {
    Method::parse(format!("feed.{feed}.publish")).expect("the name of a feed is valid and short")
}

/// Asks for a [`Hello`], or for a ping of a member.
pub(super) fn subscribe(feed: &str) -> Method<Interest, Update> {
    Method::parse(format!("feed.{feed}.subscribe")).expect("the name of a feed is valid and short")
}

/// Follows [`Update::Hello`], and needs the permission of [`subscribe`]. Each request is the response to an [`Update::Ping`].
pub(super) fn subscribe_2(feed: &str) -> Method<Interest, Update, RequestStream<()>> {
    Method::parse(format!("feed.{feed}.subscribe-2")).expect("the name of a feed is valid and short")
}

#[derive(Debug, Default, Serialize, Deserialize, Message)]
#[message(tag = "distribute.feeds.guest-batch")]
pub(super) struct Batch {
    /// The places at which the guest has discarded publications, each as the number of `publications` before it.
    pub(super) gaps: Vec<u8>,
    /// An envelope without a body, for the values of this batch and of later ones.
    pub(super) header: Option<Bytes>,
    pub(super) publications: Vec<Publication>,
    /// A pattern that matches the keys of the discarded publications.
    pub(super) discarded: Option<String>,
    /// Only in the first batch, which is empty otherwise.
    pub(super) opening: Option<Opening>,
}

impl Batch {
    pub(super) fn size(&self) -> usize {
        let publications: usize = self.publications.iter().map(Publication::size).sum();
        publications + self.header.as_ref().map_or(0, Bytes::len) + self.discarded.as_ref().map_or(0, String::len)
    }
}

/// Asks for a ticket.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Opening {
    /// An earlier call whose last batch has got no receipt.
    pub(super) previous: Option<Ticket>,
}

/// Identifies a call that publishes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Ticket {
    pub(super) member: NodeId,
    pub(super) serial: u64,
}

#[derive(Debug, Serialize, Deserialize, Message)]
#[message(tag = "distribute.feeds.close-tally")]
pub(super) struct CloseTally {
    pub(super) guest: NodeName,
    pub(super) serial: u64,
}

/// Counts the publications of one call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Message)]
#[message(tag = "distribute.feeds.tally")]
pub(super) struct Tally {
    /// Number of the accepted and refused publications.
    pub(super) handled: u64,
    /// The same after the last refused one.
    pub(super) last_refused: u64,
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
#[derive(Debug, Default, Serialize, Deserialize, Message)]
#[message(tag = "distribute.feeds.guest-receipt")]
pub(super) struct Receipt {
    /// Reason for its first refused publication. The others are not affected.
    pub(super) refusal: Option<String>,
    /// Both respond to an [`Opening`].
    pub(super) ticket: Option<Ticket>,
    pub(super) previous: Option<Tally>,
    /// Patterns outside of which the guest need not send keys, until the gate ends the call.
    pub(super) allowed: Option<Vec<String>>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize, Message)]
#[message(tag = "distribute.feeds.guest-interest")]
pub(super) struct Interest {
    pub(super) pattern: String,
    pub(super) replays: bool,
    #[serde(default)]
    pub(super) is_map: bool,
    /// Always true, because a gate of 0.1.6 sends [`Update::Hello`] only then. A guest without it is refused.
    #[serde(default)]
    pub(super) wants_hello: bool,
    /// Only for [`subscribe_2`].
    pub(super) resume: Option<Box<Resume>>,
    /// A member that the gate pings before its hello. The response can then be [`Update::Silent`].
    pub(super) ping: Option<NodeId>,
}

/// A moment on the clock of a gate.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Hello {
    pub(super) gate: NodeId,
    pub(super) time: Duration,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Resume {
    pub(super) hello: Hello,
    /// Age of the subscription at the arrival of the hello.
    pub(super) age: Duration,
    pub(super) bookmarks: Vec<Bookmark>,
}

/// The state of a subscription at one publisher.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Bookmark {
    pub(super) publisher: MailboxId,
    pub(super) position: Option<Position>,
    /// `None` if the guest has got the end of the publisher.
    pub(super) interrupted_for: Option<Duration>,
}

impl Bookmark {
    pub(super) fn size(&self) -> usize {
        2 * OVERHEAD + self.publisher.node().name().as_str().len()
    }
}

/// A [`Cursor`] without a sweep.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Position {
    after: u64,
    snapshot: u64,
}

impl From<Cursor> for Position {
    fn from(Cursor { after, snapshot, .. }: Cursor) -> Self {
        Self { after, snapshot }
    }
}

impl From<Position> for Cursor {
    fn from(Position { after, snapshot }: Position) -> Self {
        Self { after, snapshot, sweep: None }
    }
}

#[derive(Debug, Serialize, Deserialize, Message)]
#[message(tag = "distribute.feeds.guest-update")]
pub(super) enum Update {
    Refused(String),
    /// The publishers that the gate reaches.
    Started(Vec<MailboxId>),
    Events(Vec<Event>),
    /// The only response to [`subscribe`], unless that is `Silent` or `Refused`.
    Hello(Hello),
    Ping,
    Silent,
}

/// The first two variants apply to all later events. The others are the [contents](crate::item::Content) of items.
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
    /// This one and the next are not for maps.
    Position(Position),
    /// The number of the next event.
    Number(u64),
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
        let shapes = Shapes::new().message::<Batch>().message::<Receipt>().method(subscribe("a")).method(CLOSE_TALLY);
        let shapes = shapes.method(subscribe_2("a"));
        shapes.check(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/guest-shapes.txt")).unwrap();
    }
}
