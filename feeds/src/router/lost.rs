//! The publishers that have disappeared without a last page. One that returns must not repeat its publications.

use std::collections::{BTreeMap, VecDeque};

use distribute::MailboxId;

/// Maximum number of remembered publishers. Most of them have crashed, and never return.
const CAPACITY: usize = 1 << 16;

#[derive(Default)]
pub(super) struct Lost {
    received: BTreeMap<MailboxId, u64>,
    /// The oldest one is first.
    order: VecDeque<MailboxId>,
}

impl Lost {
    /// Returns the highest number that this node has received from a publisher.
    pub(super) fn received(&self, publisher: &MailboxId) -> u64 {
        self.received.get(publisher).copied().unwrap_or(0)
    }

    pub(super) fn insert(&mut self, publisher: &MailboxId, received: u64) {
        if self.received.insert(publisher.clone(), received).is_none() {
            self.order.push_back(publisher.clone());
        }
        if self.order.len() > CAPACITY
            && let Some(oldest) = self.order.pop_front()
        {
            self.received.remove(&oldest);
        }
    }
}
