//! The buffers of a node's subscriptions to one feed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use distribute::message::Envelope;
use distribute::{Bytes, MailboxId};

use crate::protocol::{Cursor, ITEM_OVERHEAD, SubscriptionId};
use crate::resumption::{Known, Resumption};
use crate::tree::Tree;

/// Size from which a buffer takes no more shared pages, in bytes. It asks for own pages below half of this.
const CAPACITY: usize = 4 << 20;

/// Size of the items that a subscription takes with one lock, in bytes.
const BATCH_SIZE: usize = CAPACITY / 64;

/// An event before it is decoded. The subscriptions of a node share it.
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
    /// An overrun of the keys that match a pattern.
    Discarded {
        pattern: String,
    },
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
    pub(crate) fn unnumbered(publisher: &MailboxId, content: Content) -> Arc<Self> {
        Arc::new(Self { publisher: publisher.clone(), number: 0, content })
    }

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

/// The publications that a subscription needs, beside the latest values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Each one since its start.
    #[default]
    Live,
    /// Also those in the history.
    Replay,
    /// Only the last one of each key.
    Map,
}

#[derive(Default)]
pub(crate) struct Queue {
    pub(crate) pattern: String,
    pub(crate) kind: Kind,
    /// Start of the subscription, on the clock of its router.
    pub(crate) began: Duration,
    /// Whether a guest reads it. Such a buffer is smaller, and publishers do not wait for it.
    pub(crate) is_for_guest: bool,
    pub(crate) resumption: Option<Box<Resumption>>,
    items: VecDeque<Arc<Item>>,
    size: usize,
    /// Room that open reads may fill, in bytes.
    pub(crate) promised: usize,
    /// Number of publishers that have not fixed the start of the subscription yet.
    pub(crate) unstarted: usize,
    /// Whether the full buffer has reported the loss of a publisher that it has never had room for.
    pub(crate) has_lost_unseen: bool,
    pub(crate) waker: Option<Waker>,
}

impl Queue {
    pub(crate) fn known(&mut self, publisher: &MailboxId) -> Option<&mut Known> {
        self.resumption.as_mut()?.known.get_mut(publisher)
    }

    fn capacity(&self) -> usize {
        if self.is_for_guest { CAPACITY / 4 } else { CAPACITY }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.size >= self.capacity()
    }

    /// Returns the room for another read, in bytes.
    pub(crate) fn room(&self) -> usize {
        self.capacity().saturating_sub(self.size + self.promised)
    }

    pub(crate) fn has_room_for_page(&self) -> bool {
        self.size < self.capacity() / 2
    }

    /// Moves the next items to `batch`.
    pub(crate) fn take(&mut self, batch: &mut VecDeque<Arc<Item>>) {
        let rest = self.size.saturating_sub(BATCH_SIZE);
        while self.size > rest
            && let Some(item) = self.items.pop_front()
        {
            self.size -= item.size();
            batch.push_back(item);
        }
        self.has_lost_unseen = false;
        if self.items.is_empty() {
            self.items.shrink_to(BATCH_SIZE / ITEM_OVERHEAD);
        }
    }
}

#[derive(Default)]
pub(crate) struct Queues {
    pub(crate) by_id: BTreeMap<SubscriptionId, Queue>,
    by_pattern: Tree<BTreeSet<SubscriptionId>>,
    last: u64,
    /// Number of the [milestones](crate::protocol::Page::is_milestone) of all publishers.
    pub(crate) milestones: u64,
    /// Tasks that can continue.
    pub(crate) woken: Vec<Waker>,
}

impl Queues {
    /// Adds a subscription with a valid pattern.
    pub(crate) fn add(&mut self, pattern: String) -> SubscriptionId {
        self.last += 1;
        let id = SubscriptionId(self.last);
        self.by_pattern.get_or_insert(pattern.as_bytes(), BTreeSet::new()).insert(id);
        self.by_id.insert(id, Queue { pattern, ..Queue::default() });
        id
    }

    pub(crate) fn remove(&mut self, id: SubscriptionId) {
        let Some(Queue { pattern, .. }) = self.by_id.remove(&id) else { return };
        match self.by_pattern.get_mut(pattern.as_bytes()) {
            Some(ids) if ids.len() > 1 => _ = ids.remove(&id),
            _ => _ = self.by_pattern.remove(pattern.as_bytes()),
        }
    }

    pub(crate) fn get(&mut self, id: SubscriptionId) -> &mut Queue {
        self.by_id.get_mut(&id).expect("a subscription is removed everywhere at once")
    }

    /// Adds the subscriptions that match a key to `found`.
    pub(crate) fn find(&self, key: &str, found: &mut Vec<SubscriptionId>) {
        let searched = self.by_pattern.patterns_for(key.as_bytes(), usize::MAX, |ids| found.extend(ids));
        searched.expect("the search has no limit");
    }

    /// The same for the keys of a pattern.
    pub(crate) fn find_overlapping(&self, pattern: &str, found: &mut Vec<SubscriptionId>) {
        self.by_pattern.overlapping(pattern.as_bytes(), |ids| found.extend(ids));
    }

    pub(crate) fn with_pattern(&mut self, pattern: &str) -> Vec<SubscriptionId> {
        self.by_pattern.get_mut(pattern.as_bytes()).map_or_else(Vec::new, |ids| ids.iter().copied().collect())
    }

    pub(crate) fn push(&mut self, id: SubscriptionId, item: Arc<Item>) {
        let queue = self.get(id);
        queue.size += item.size();
        queue.items.push_back(item);
        self.wake(id);
    }

    pub(crate) fn wake(&mut self, id: SubscriptionId) {
        let waker = self.get(id).waker.take();
        self.woken.extend(waker);
    }
}
