//! Messages with a delay. Each is a record whose name starts with its time, so neither the state nor the memory lists them.

use super::Draft;
use crate::key::Key;
use crate::queue::item::Item;
use crate::queue::stored::{Amount, ConsumerId, Delayed, MAX_DELAY, Millis};

/// Upper bound for the size of a record without its item, in bytes.
const RECORD_OVERHEAD: usize = 320;

impl Draft {
    pub(super) fn add_delayed(&mut self, item: Item, delay: Millis, start: Millis) {
        // The request may be newer than the draft, and the clock of the next host must not start before it.
        self.state.time = self.state.time.max(start);
        // The clock rounds down.
        let due = start + delay.min(MAX_DELAY) + 1;
        let order = (self.state.saves, self.delayed.len() as u64);
        self.store_delayed(Delayed { item, due, order, exempt: Vec::new() });
    }

    fn store_delayed(&mut self, message: Delayed) {
        self.next_due = Some(self.next_due.map_or(message.due, |due| due.min(message.due)));
        self.sample_delayed(&message.item, message.due);
        self.annex.delayed.add(message.item.size());
        self.on_added(message.item.size() + RECORD_OVERHEAD);
        self.delayed.push(message);
    }

    fn remove_delayed(&mut self, message: &Delayed) {
        self.remove_delayed_sample(&message.item, message.due);
        // The annex may be outdated.
        let Amount { len, size } = self.annex.delayed;
        self.annex.delayed =
            Amount { len: len.saturating_sub(1), size: size.saturating_sub(message.item.size() as u64) };
        let name = message.name(&self.key);
        self.on_added(name.len());
        self.state.obsolete.push(name);
    }

    /// Sets the time of the first delayed message in the store.
    pub(in crate::queue) fn set_next_due(&mut self, due: Option<Millis>) {
        assert!(self.delayed.is_empty(), "the store has all delayed messages");
        self.next_due = due;
        if due.is_none() {
            self.annex.delayed = Amount::default();
            self.annex.delayed_samples.clear();
        }
    }

    fn receivers(&self, message: &Delayed) -> Vec<ConsumerId> {
        self.state.consumers.values().map(|progress| progress.id).filter(|id| !message.exempt.contains(id)).collect()
    }

    /// Appends a message that is due.
    pub(in crate::queue) fn release_delayed(&mut self, mut message: Delayed) {
        self.remove_delayed(&message);
        if message.exempt.is_empty() {
            return self.add_message(message.item, None);
        }
        // Each remaining consumer needs a copy, and large ones need several saves.
        for consumer in self.receivers(&message) {
            self.add_message(message.item.clone(), Some(consumer));
            message.exempt.push(consumer);
            if !self.has_room() {
                return self.keep_for_others(message);
            }
        }
    }

    fn keep_for_others(&mut self, message: Delayed) {
        if !self.receivers(&message).is_empty() {
            self.store_delayed(message);
        }
    }

    /// Returns whether a read of the store would miss messages, because the draft replaces their records.
    pub(in crate::queue) fn replaces_delayed(&self) -> bool {
        self.delayed.iter().any(|message| !message.exempt.is_empty())
    }

    /// Exempts a consumer from the messages of one key or of all. Returns their number.
    pub(in crate::queue) fn discard_delayed(
        &mut self,
        consumer: ConsumerId,
        key: Option<&Key>,
        messages: Vec<Delayed>,
    ) -> u64 {
        let mut count = 0;
        for mut message in messages {
            if key.is_none_or(|key| *key == message.item.key) && !message.exempt.contains(&consumer) {
                self.remove_delayed(&message);
                message.exempt.push(consumer);
                self.keep_for_others(message);
                count += 1;
            }
        }
        count
    }
}
