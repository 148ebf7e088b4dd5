//! Cancelling and purging. `None` as a key selects all keys.

use super::{Draft, Missing, Section};
use crate::key::Key;
use crate::queue::stored::{ConsumerId, Delayed, Position, Slot};

impl Section {
    /// Returns whether the index has all that a discard needs. A purge needs the backlog only for the ids of its messages.
    pub(in crate::queue) fn is_indexed_for(&mut self, key: Option<&Key>) -> bool {
        match self.missing_in_index() {
            None => true,
            Some(Missing::Delayed(_)) => false,
            Some(Missing::Backlog(_)) => key.is_none() && !self.ids.has_fingerprints(),
        }
    }

    /// Discards the backlog, except for the unread messages of a key. Returns the number of the discarded messages, and the
    /// positions of those unread ones. No draft may exist.
    pub(in crate::queue) fn discard_backlog(&mut self, consumer: &str, key: Option<&Key>) -> (u64, Vec<Position>) {
        let Some((window, progress)) = self.windows.get_mut(consumer).zip(self.state.consumers.get(consumer)) else {
            return (0, Vec::new());
        };
        let mut unread = Vec::new();
        for (position, id) in self.index.backlog(progress.id, key).filter(|(at, _)| window.is_unfinished(key, *at)) {
            if let Some(fingerprint) = self.ids.fingerprint(id) {
                self.state.id_notes.cancel(fingerprint);
            }
            if key.is_some() && window.unread_from(position) == position {
                unread.push(position);
            }
        }
        let count = match key {
            Some(key) => window.cancel(key),
            None => window.purge(progress.backlog, self.state.log.positions.end),
        };
        (count, unread)
    }

    /// Returns the stored delayed messages that a consumer will get, in their order.
    pub(in crate::queue) fn delayed_for(&self, consumer: ConsumerId, key: Option<&Key>) -> Vec<Slot> {
        self.index.delayed(consumer, key)
    }

    /// Exempts a consumer from the given messages that have the key. Returns their number.
    pub(in crate::queue) fn discard_delayed(
        &self,
        draft: &mut Draft,
        consumer: ConsumerId,
        key: Option<&Key>,
        messages: Vec<Delayed>,
    ) -> u64 {
        let mut count = 0;
        for message in messages.into_iter().filter(|message| is_selected(message, consumer, key)) {
            if let Some(fingerprint) = self.ids.fingerprint(message.item.id) {
                draft.state.id_notes.cancel(fingerprint);
            }
            draft.exempt(consumer, message);
            count += 1;
        }
        count
    }
}

fn is_selected(message: &Delayed, consumer: ConsumerId, key: Option<&Key>) -> bool {
    key.is_none_or(|key| *key == message.item.key) && !message.exempt.contains(&consumer)
}

impl Draft {
    /// Returns whether this save moves messages of a key for a consumer, which a discard can thus find only afterwards.
    pub(in crate::queue) fn moves_messages(&self, consumer: ConsumerId, key: Option<&Key>) -> bool {
        let chunks = self.chunks.iter().filter(|chunk| chunk.only_for.is_none_or(|only| only == consumer));
        chunks.flat_map(|chunk| &chunk.items.0).any(|item| key.is_none_or(|key| *key == item.key))
            || self.delayed.iter().any(|message| is_selected(message, consumer, key))
    }
}
