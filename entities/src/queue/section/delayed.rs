//! Messages with a delay. Each is a record whose name starts with its time, so the state need not list them.

use super::Draft;
use crate::queue::item::Item;
use crate::queue::stored::{Amount, ConsumerId, Delayed, MAX_DELAY, Millis};

/// Upper bound for the size of a record without its item, in bytes.
const RECORD_OVERHEAD: usize = 320;

impl Draft {
    /// Adds a new message, which the `exempt` consumer does not get.
    pub(super) fn add(&mut self, item: Item, delay: Millis, start: Millis, exempt: Option<ConsumerId>) {
        if delay == 0 && exempt.is_none() {
            return self.add_message(item, None);
        }
        // The request may be newer than the draft, and the clock of the next host must not start before it.
        self.state.time = self.state.time.max(start);
        // The clock rounds down.
        let due = start + delay.min(MAX_DELAY) + 1;
        let order = (self.state.saves, self.delayed.len() as u64);
        let message = Delayed { item, due, order, exempt: Vec::from_iter(exempt) };
        match exempt {
            None => self.store_delayed(message),
            Some(_) if delay > 0 => self.keep_for_others(message),
            Some(_) => self.append_for_others(message),
        }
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
        self.removed_delayed.push(message.clone());
    }

    /// Sets the time of the first delayed message in the store.
    pub(in crate::queue) fn set_next_due(&mut self, due: Option<Millis>) {
        assert!(self.delayed.is_empty(), "the store has all delayed messages");
        self.next_due = due;
        if due.is_none() {
            self.has_found_no_delayed = true;
            self.annex.delayed = Amount::default();
            self.annex.delayed_samples.clear();
        }
    }

    fn receivers(&self, message: &Delayed) -> Vec<ConsumerId> {
        self.state.consumers.values().map(|progress| progress.id).filter(|id| !message.exempt.contains(id)).collect()
    }

    /// Appends a message that is due.
    pub(in crate::queue) fn release_delayed(&mut self, message: Delayed) {
        self.remove_delayed(&message);
        if message.exempt.is_empty() {
            return self.add_message(message.item, None);
        }
        self.append_for_others(message);
    }

    /// Each remaining consumer needs a copy, and large ones need several saves.
    fn append_for_others(&mut self, mut message: Delayed) {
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

    pub(super) fn exempt(&mut self, consumer: ConsumerId, mut message: Delayed) {
        self.remove_delayed(&message);
        message.exempt.push(consumer);
        self.keep_for_others(message);
    }
}
