//! The unsent items for the map of a guest. A new value takes the place of the replaced one, so each key gets its turn.

use std::collections::{BTreeMap, HashMap, VecDeque};

use distribute::MailboxId;

use crate::item::Item;

/// Size from which it takes no more items, in bytes.
const CAPACITY: usize = 1 << 20;

/// Maximum number of publishers in one turn. It limits the time to add an item.
const TURN_LEN: usize = 64;

#[derive(Default)]
pub(super) struct Backlog {
    /// Each turn has one event without a key, or the publications of one key in the order of their arrival.
    turns: BTreeMap<u64, VecDeque<Item>>,
    last_turn: u64,
    last_of_key: HashMap<String, u64>,
    /// The last event without a key of each publisher, which its publications must not overtake.
    barriers: BTreeMap<MailboxId, u64>,
    size: usize,
}

impl Backlog {
    pub(super) fn is_full(&self) -> bool {
        self.size >= CAPACITY
    }

    pub(super) fn push(&mut self, item: Item) {
        self.size += item.size();
        let turn = self.open_turn(&item).unwrap_or_else(|| self.new_turn(&item));
        let items = self.turns.entry(turn).or_insert_with(|| VecDeque::with_capacity(1));
        let replaced = items.iter().position(|old| old.publisher == item.publisher).and_then(|at| items.remove(at));
        self.size -= replaced.map_or(0, |replaced| replaced.size());
        items.push_back(item);
    }

    fn open_turn(&self, item: &Item) -> Option<u64> {
        let turn = *self.last_of_key.get(item.key()?)?;
        let is_in_order = self.barriers.get(&item.publisher).is_none_or(|barrier| *barrier < turn);
        (is_in_order && self.turns[&turn].len() < TURN_LEN).then_some(turn)
    }

    fn new_turn(&mut self, item: &Item) -> u64 {
        self.last_turn += 1;
        match item.key() {
            Some(key) => self.last_of_key.insert(key.to_owned(), self.last_turn),
            None => self.barriers.insert(item.publisher.clone(), self.last_turn),
        };
        self.last_turn
    }

    pub(super) fn pop(&mut self) -> Option<Item> {
        let mut first = self.turns.first_entry()?;
        let turn = *first.key();
        let item = first.get_mut().pop_front()?;
        if first.get().is_empty() {
            first.remove();
        }
        match item.key() {
            Some(key) if self.last_of_key.get(key) == Some(&turn) => _ = self.last_of_key.remove(key),
            None if self.barriers.get(&item.publisher) == Some(&turn) => _ = self.barriers.remove(&item.publisher),
            _ => {}
        }
        self.size -= item.size();
        if self.turns.is_empty() {
            // An idle guest takes no memory here.
            *self = Self::default();
        }
        Some(item)
    }
}

#[cfg(test)]
mod tests {
    use distribute::message::Envelope;

    use super::*;
    use crate::item::Content;

    /// Each item is a publisher and a key, where an empty key is a reset. Returns the indices of the sent ones.
    fn sent(items: &[(u64, &str)]) -> Vec<u64> {
        let mut backlog = Backlog::default();
        for (number, &(serial, key)) in (0..).zip(items) {
            let id = Envelope::new(&("a@host:1".to_owned(), 1u64, serial)).unwrap();
            let content = if key.is_empty() { Content::Reset } else { Content::Removed { key: key.to_owned() } };
            backlog.push(Item { publisher: distribute::Message::decode(id.body(), 1).unwrap(), number, content });
        }
        std::iter::from_fn(|| backlog.pop()).map(|item| item.number).collect()
    }

    #[test]
    fn publication_overtakes_only_other_keys_and_the_events_of_other_publishers() {
        assert_eq!(sent(&[(1, "a"), (1, "b"), (2, ""), (1, "a")]), [3, 1, 2]);
        assert_eq!(sent(&[(1, "a"), (1, ""), (1, "a"), (1, "a")]), [0, 1, 3]);
        assert_eq!(sent(&[(1, "a"), (1, "b"), (2, "a"), (1, "a")]), [2, 3, 1]);
    }
}
