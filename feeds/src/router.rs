//! The subscriptions of a node to one feed, and their place at each publisher.

pub(crate) mod link;
pub(crate) mod page;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use distribute::MailboxId;

use self::link::Link;
use crate::protocol::{Position, SubscriptionId};
use crate::queue::{Item, Queues};

#[derive(Default)]
pub(crate) struct Router {
    pub(crate) queues: Queues,
    pub(crate) links: BTreeMap<MailboxId, Link>,
}

impl Router {
    /// Adds a subscription with a valid pattern. Also returns the publishers that it waits for.
    pub(crate) fn subscribe(
        &mut self,
        pattern: String,
        from: Position,
        is_for_guest: bool,
    ) -> (SubscriptionId, Vec<MailboxId>) {
        let id = self.queues.add(pattern);
        self.queues.get(id).is_for_guest = is_for_guest;
        let mut awaited = Vec::new();
        for (publisher, link) in &mut self.links {
            if link.add(id, from, &mut self.queues) {
                awaited.push(publisher.clone());
            }
        }
        (id, awaited)
    }

    pub(crate) fn unsubscribe(&mut self, id: SubscriptionId) {
        self.links.values_mut().for_each(|link| link.remove(id, &mut self.queues));
        self.queues.remove(id);
    }

    /// Moves the next items of a subscription to `batch`, and asks for more if that makes room.
    pub(crate) fn take(&mut self, id: SubscriptionId, batch: &mut VecDeque<Arc<Item>>) {
        let queue = self.queues.get(id);
        let had_room = queue.has_room_for_page();
        queue.take(batch);
        if !had_room && queue.has_room_for_page() {
            self.links.values_mut().for_each(|link| link.read_if_detached(id, &mut self.queues));
        }
    }

    /// Adds a publisher, which the present subscriptions read from its start.
    pub(crate) fn add_publisher(&mut self, publisher: MailboxId) {
        self.links.insert(publisher.clone(), Link::new(publisher, &self.queues));
    }

    /// `last` is the number of its last publication, if that is known.
    pub(crate) fn remove_publisher(&mut self, publisher: &MailboxId, last: Option<u64>) {
        if let Some(link) = self.links.remove(publisher) {
            link.end(last, &mut self.queues);
        }
    }
}
