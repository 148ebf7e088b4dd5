//! The declaration of a feed.

use std::fmt;

use distribute::error::ParseError;
use distribute::message::Shapes;
use distribute::{Group, Message, Method, Node};

use crate::error::FeedError;
use crate::latest::Latest;
use crate::log::Settings;
use crate::publisher::Publisher;
use crate::subscription::Subscribe;

/// Maximum length of the name of a feed, in bytes.
const MAX_NAME_LEN: usize = 200;

const DEFAULTS: Settings = Settings {
    history_size: 8 << 20,
    max_latest_size: 64 << 20,
    keeps_latest: false,
    shows_values: false,
    is_for_guests: false,
};

/// Name of a feed, with the type of its values and the settings of its publishers.
///
/// A feed need not be created. Any number of nodes publish to it and subscribe to it, and they can start in any order.
/// Clients behind a NAT or a tunnel need no further code, but hidden nodes cannot use feeds.
///
/// Two builds read each other's values by the names of the fields. A test with [`FeedShapes`] finds an edit of the type
/// that the other build could not read.
///
/// # Number of nodes
///
/// Each subscribing node has a connection to each publishing node, and receives its own copy of a value. Feeds
/// therefore do not suit hundreds of nodes that all publish to each other. Use them with few publishers, with few
/// subscribing nodes, or with up to about 100 of each.
#[doc(alias = "pubsub", alias = "subject", alias = "topic")]
pub struct Feed<T> {
    /// Has the rules for the name, which becomes a part of the names of groups.
    name: Group<T>,
    pub(crate) settings: Settings,
}

impl<T> Feed<T> {
    /// Declares a feed. Its name has 1 to 200 bytes without control characters.
    ///
    /// # Panics
    /// Panics if the name is invalid. In a constant, this is a compile error.
    pub const fn new(name: &'static str) -> Self {
        assert!(name.len() <= MAX_NAME_LEN, "the name of a feed has at most 200 bytes");
        Self { name: Group::new(name), settings: DEFAULTS }
    }

    /// Like [`new`](Self::new), for a name that is built at run time.
    ///
    /// # Errors
    /// [`ParseError`] if the name is invalid.
    pub fn parse(name: impl Into<String>) -> Result<Self, ParseError> {
        let name = name.into();
        if name.len() > MAX_NAME_LEN {
            return Err(ParseError::TooLong { len: name.len(), max: MAX_NAME_LEN });
        }
        Ok(Self { name: Group::parse(name)?, settings: DEFAULTS })
    }

    /// Returns the name.
    pub fn name(&self) -> &str {
        self.name.name()
    }

    /// Lets each publisher keep the latest value of each key until it removes the key. Subscriptions start with these
    /// values, and have them again after a gap. By default, a publisher keeps only its history.
    #[doc(alias = "retain")]
    #[must_use]
    pub const fn keep_latest(mut self) -> Self {
        self.settings.keeps_latest = true;
        self
    }

    /// Sets the memory for the *history*, in bytes: the newest publications that each publisher keeps. The default is 8
    /// MiB.
    ///
    /// A subscription that was cut off or reads slowly continues from the history. If it falls further behind, it gets
    /// a [gap](crate::Gap::Overrun). All keys of a publisher share the history, so busy keys outside the pattern of a
    /// subscription also shorten the outage that it can bridge.
    ///
    /// A publication takes its key, its encoded value and 66 bytes. The newest one is kept regardless of its size. With
    /// [`keep_latest`](Self::keep_latest), older removals may take the same memory again.
    #[must_use]
    pub const fn history_size(mut self, bytes: usize) -> Self {
        self.settings.history_size = bytes;
        self
    }

    /// Sets the memory for the latest values of each publisher, in bytes. The default is 64 MiB.
    ///
    /// A key takes its encoded value, twice its length and 162 bytes. Each distinct start of keys, such as `eu/`, takes
    /// 320 bytes. At the limit, new keys and larger values fail with [`FeedError::Full`].
    #[must_use]
    pub const fn max_latest_size(mut self, bytes: usize) -> Self {
        self.settings.max_latest_size = bytes;
        self
    }

    /// Lets the command `distribute subscribe` print the keys and values of this node's publishers. By default it cannot.
    /// This is no access control: each member that has the type can subscribe.
    #[must_use]
    pub const fn show_values(mut self) -> Self {
        self.settings.shows_values = true;
        self
    }
}

impl<T: Message> Feed<T> {
    /// Starts a new publisher on a node. Keep it for as long as its values apply. The node need not be connected.
    ///
    /// # Errors
    /// [`FeedError::HiddenNode`], [`FeedError::Registry`] or [`FeedError::Shutdown`].
    pub fn publisher(&self, node: &Node) -> Result<Publisher<T>, FeedError> {
        Publisher::start(node, self.name(), self.settings)
    }

    /// Subscribes to the keys that match a pattern, at all present and later publishers. Await the returned
    /// [`Subscribe`].
    ///
    /// A pattern is a [key](Publisher::publish) whose segments may be wildcards. A `*` matches one segment, and a final
    /// `**` matches any number of segments, including none.
    ///
    /// | pattern | matches | does not match |
    /// |---|---|---|
    /// | `north/oslo` | `north/oslo` | `north/oslo/freezer` |
    /// | `*/oslo/*` | `north/oslo/freezer` | `north/oslo` |
    /// | `north/**` | `north`, `north/oslo/freezer` | `northeast` |
    ///
    /// # Traffic
    ///
    /// The publisher filters by the patterns, and sends a value once to each node, however many subscriptions that node
    /// has. A subscription gets a copy of its own only while it catches up, or while it overtakes the backlog of
    /// another subscription.
    ///
    /// A publisher keeps up to 16 MiB of patterns for one subscribing node, and all publishers of a node together keep
    /// up to 64 MiB. Beyond that, the subscribing node receives all keys and filters them itself. This costs traffic,
    /// but the subscriptions return the same events.
    pub fn subscribe(&self, node: &Node, pattern: impl AsRef<str>) -> Subscribe<T> {
        Subscribe::new(node, self.name(), pattern.as_ref())
    }

    /// Returns a map of the latest values that match a [pattern](Self::subscribe), which keeps itself current.
    ///
    /// Waits until the map has the values of the publishers that this node knows and can reach, at any rate of updates.
    /// Like [`Subscribe`], it continues without an unresponsive publisher, but only after another publisher has
    /// responded or the unresponsive one has turned out to be unreachable. [`Latest::is_complete`] returns false while
    /// the map lacks the values of a known publisher.
    ///
    /// Each publisher must also declare the feed with [`keep_latest`](Self::keep_latest). [`Node::health`] names a
    /// publisher whose values are missing because its declaration lacks that setting.
    ///
    /// # Errors
    /// [`FeedError::NoLatestValues`] without [`keep_latest`](Self::keep_latest), and the errors of [`Subscribe`].
    ///
    /// # Cancel safety
    /// Dropping the future ends its subscription.
    pub async fn latest(&self, node: &Node, pattern: impl AsRef<str>) -> Result<Latest<T>, FeedError> {
        if !self.settings.keeps_latest {
            return Err(FeedError::NoLatestValues);
        }
        Latest::start(node, self.subscribe(node, pattern)).await
    }
}

impl<T> Clone for Feed<T> {
    fn clone(&self) -> Self {
        Self { name: self.name.clone(), settings: self.settings }
    }
}

impl<T> fmt::Debug for Feed<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Feed").field(&self.name()).finish()
    }
}

/// Adds feeds to [`Shapes`].
///
/// ```rust,no_run
/// use distribute::message::Shapes;
/// use distribute_feeds::{Feed, FeedShapes};
///
/// const PRICES: Feed<u64> = Feed::new("shop.prices");
///
/// Shapes::new().feed(PRICES).check("tests/shapes.txt").unwrap();
/// ```
pub trait FeedShapes {
    /// Adds a feed, so that the check finds an incompatible edit of its type, another type, or a new name.
    #[must_use]
    fn feed<T: Message>(self, feed: Feed<T>) -> Self;
}

impl FeedShapes for Shapes {
    fn feed<T: Message>(self, feed: Feed<T>) -> Self {
        self.method(
            Method::<(), T>::parse(format!("feed.{}", feed.name())).expect("the name of a feed is valid and short"),
        )
    }
}
