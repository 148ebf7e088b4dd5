//! The buffers of a node's subscriptions to one feed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use distribute::MailboxId;

use crate::item::{Content, Item};
use crate::protocol::{ITEM_OVERHEAD, SubscriptionId};
use crate::resumption::{Known, Resumption};
use crate::run::Run;
use crate::tree::Tree;

/// Size from which a buffer takes no more shared pages, in bytes. It asks for own pages below half of this.
const CAPACITY: usize = 4 << 20;

/// Size of the items that a subscription takes with one lock, in bytes.
const BATCH_SIZE: usize = CAPACITY / 64;

/// One or more items in a buffer.
#[derive(Clone)]
pub(crate) enum Entry {
    Item(Arc<Item>),
    /// It is not empty.
    Run(Run),
}

impl Entry {
    pub(crate) fn unnumbered(publisher: &MailboxId, content: Content) -> Self {
        Self::Item(Arc::new(Item { publisher: publisher.clone(), number: 0, content }))
    }

    /// Returns the content, unless the entry consists of publications.
    pub(crate) fn event(&self) -> Option<&Content> {
        match self {
            Self::Item(item) if item.key().is_none() => Some(&item.content),
            _ => None,
        }
    }

    /// Returns the first and the last number.
    pub(crate) fn numbers(&self) -> (u64, u64) {
        match self {
            Self::Item(item) => (item.number, item.number),
            Self::Run(run) => run.numbers(),
        }
    }

    pub(crate) fn size(&self) -> usize {
        match self {
            Self::Item(item) => item.size(),
            Self::Run(run) => run.size(),
        }
    }

    /// Returns the part after a number.
    pub(crate) fn after(&self, number: u64) -> Option<Self> {
        let (_, last) = self.numbers();
        let mut rest = (number < last).then(|| self.clone())?;
        if let Self::Run(run) = &mut rest {
            run.pass(number);
        }
        Some(rest)
    }
}

/// Takes the first item of some entries.
#[inline]
pub(crate) fn pop_item(entries: &mut VecDeque<Entry>) -> Option<Item> {
    match entries.pop_front()? {
        Entry::Item(item) => Some(Arc::unwrap_or_clone(item)),
        Entry::Run(mut run) => {
            let item = run.pop();
            if !run.is_empty() {
                entries.push_front(Entry::Run(run));
            }
            Some(item)
        }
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
    entries: VecDeque<Entry>,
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
    pub(crate) fn take(&mut self, batch: &mut VecDeque<Entry>) {
        let rest = self.size.saturating_sub(BATCH_SIZE);
        while self.size > rest
            && let Some(entry) = self.entries.pop_front()
        {
            self.size -= entry.size();
            batch.push_back(entry);
        }
        self.has_lost_unseen = false;
        if self.entries.is_empty() {
            self.entries.shrink_to(BATCH_SIZE / ITEM_OVERHEAD);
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

    pub(crate) fn push(&mut self, id: SubscriptionId, entry: Entry) {
        let queue = self.get(id);
        queue.size += entry.size();
        queue.entries.push_back(entry);
        let waker = queue.waker.take();
        self.woken.extend(waker);
    }

    pub(crate) fn wake(&mut self, id: SubscriptionId) {
        let waker = self.get(id).waker.take();
        self.woken.extend(waker);
    }
}
