//! The subscriptions of a node to one feed, and their place at each publisher.

pub(crate) mod link;
mod lost;
pub(crate) mod page;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use distribute::MailboxId;

use self::link::Link;
use self::lost::Lost;
use crate::protocol::SubscriptionId;
use crate::queue::{Entry, Kind, Queues};
use crate::resumption::Resumption;

/// Its times count from any fixed moment.
#[derive(Default)]
pub(crate) struct Router {
    pub(crate) queues: Queues,
    pub(crate) links: BTreeMap<MailboxId, Link>,
    lost: Lost,
}

impl Router {
    /// Adds a subscription with a valid pattern. Also returns the publishers that it waits for.
    pub(crate) fn subscribe(
        &mut self,
        pattern: String,
        kind: Kind,
        is_for_guest: bool,
        resumption: Option<Box<Resumption>>,
        now: Duration,
    ) -> (SubscriptionId, Vec<MailboxId>) {
        let id = self.queues.add(pattern);
        let queue = self.queues.get(id);
        queue.kind = kind;
        queue.began = now;
        queue.is_for_guest = is_for_guest;
        queue.resumption = resumption;
        let mut awaited = Vec::new();
        for (publisher, link) in &mut self.links {
            // A new map must learn of an interruption before it is read.
            if link.add(id, &mut self.queues) || kind == Kind::Map {
                awaited.push(publisher.clone());
            }
        }
        (id, awaited)
    }

    /// Returns the publishers that have not fixed the start of a subscription.
    pub(crate) fn awaited(&self, id: SubscriptionId) -> Vec<MailboxId> {
        self.links.iter().filter(|(_, link)| link.is_awaited_by(id)).map(|(publisher, _)| publisher.clone()).collect()
    }

    /// Lets a subscription start without the unresponsive publishers. `found` has the new ones, in ascending order.
    pub(crate) fn skip_unresponsive(&mut self, id: SubscriptionId, found: &[MailboxId]) {
        // A map would be empty, and no values of other publishers wait.
        if self.queues.get(id).kind == Kind::Map && !self.links.values().any(|link| link.has_started(id)) {
            return;
        }
        for (publisher, link) in &mut self.links {
            if link.is_unresponsive() || found.binary_search(publisher).is_ok() {
                link.skip(id, &mut self.queues);
            }
        }
    }

    pub(crate) fn unsubscribe(&mut self, id: SubscriptionId) {
        self.links.values_mut().for_each(|link| link.remove(id, &mut self.queues));
        self.queues.remove(id);
    }

    /// Moves the next items of a subscription to `batch`, and asks for more if that makes room.
    pub(crate) fn take(&mut self, id: SubscriptionId, batch: &mut VecDeque<Entry>) {
        let queue = self.queues.get(id);
        let had_room = queue.has_room_for_page();
        queue.take(batch);
        if !had_room && queue.has_room_for_page() {
            self.links.values_mut().for_each(|link| link.read_if_detached(id, &mut self.queues));
        }
    }

    /// Adds a publisher, which the present subscriptions read from their own start.
    pub(crate) fn add_publisher(&mut self, publisher: MailboxId) {
        let received = self.lost.received(&publisher);
        self.links.insert(publisher.clone(), Link::new(publisher, received, &self.queues));
    }

    /// `last` is the number of its last publication, if that is known.
    pub(crate) fn remove_publisher(&mut self, publisher: &MailboxId, last: Option<u64>) {
        if let Some(link) = self.links.remove(publisher) {
            if last.is_none() && link.received > 0 {
                self.lost.insert(publisher, link.received);
            }
            link.end(last, &mut self.queues);
        }
    }
}
