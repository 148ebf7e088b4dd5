//! The values of all publishers by key, and the keys that have changed.
//!
//! A removal can uncover an older value, whose publisher may have crashed unnoticed. That value is *unconfirmed*, and stays hidden
//! until its node responds. The removed value stays for a short time, so that the key of a live publisher does not disappear.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use distribute::MailboxId;

use crate::event::{Change, FeedEvent, Gap};

/// Number of doubtful keys above which they do not outlast another reset. A path that is too slow for its publisher would
/// collect them forever.
const MAX_DOUBTFUL: usize = 1 << 20;

pub(super) struct Table<T> {
    rows: BTreeMap<Arc<str>, Row<T>>,
    publishers: BTreeMap<MailboxId, Publisher>,
    /// The changed keys, by the time of their first change.
    changes: BTreeMap<u64, Arc<str>>,
    /// Increases with each use.
    time: u64,
    /// Whether the node can reach the nodes of publishers. A guest cannot.
    can_confirm: bool,
    unconfirmed: BTreeMap<MailboxId, Unconfirmed>,
    /// The publishers that were added to `unconfirmed`, and need a ping.
    to_confirm: Vec<MailboxId>,
}

#[derive(Default)]
struct Unconfirmed {
    keys: BTreeSet<Arc<str>>,
    is_overdue: bool,
}

#[derive(Default)]
struct Publisher {
    standing: Standing,
    keys: BTreeSet<Arc<str>>,
    /// Keys that it has had before it has started to send its values again, and has not sent since.
    doubtful: BTreeSet<Arc<str>>,
}

/// The best one is last.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Standing {
    Interrupted,
    #[default]
    Starting,
    Current,
}

struct Row<T> {
    /// Empty if the key is removed, and the reader has not learned that yet.
    candidates: Vec<Candidate<T>>,
    /// The removed value, while it stands in for an unconfirmed one.
    stand_in: Option<Box<Candidate<T>>>,
    /// Its key in [`Table::changes`].
    changed_at: Option<u64>,
    is_known_to_reader: bool,
}

struct Candidate<T> {
    publisher: MailboxId,
    standing: Standing,
    received_at: u64,
    /// Whether a newer value of another publisher has come and gone. This one is then hidden while it is outdated.
    is_replaced: bool,
    is_unconfirmed: bool,
    value: T,
}

impl<T> Candidate<T> {
    fn is_hidden(&self) -> bool {
        self.is_unconfirmed || self.is_replaced && self.standing == Standing::Interrupted
    }
}

impl<T> Row<T> {
    fn candidate_of(&mut self, publisher: &MailboxId) -> Option<&mut Candidate<T>> {
        self.candidates.iter_mut().find(|it| it.publisher == *publisher)
    }

    fn best(&self) -> Option<&Candidate<T>> {
        let visible = self.candidates.iter().filter(|it| !it.is_hidden()).chain(self.stand_in.as_deref());
        visible.max_by_key(|candidate| (candidate.standing, candidate.received_at))
    }

    /// Returns the identity of the visible value, and whether it is outdated.
    fn view(&self) -> Option<(u64, bool)> {
        self.best().map(|best| (best.received_at, best.standing == Standing::Interrupted))
    }
}

impl<T> Table<T> {
    pub(super) fn new(can_confirm: bool) -> Self {
        Self {
            rows: BTreeMap::new(),
            publishers: BTreeMap::new(),
            changes: BTreeMap::new(),
            time: 0,
            can_confirm,
            unconfirmed: BTreeMap::new(),
            to_confirm: Vec::new(),
        }
    }

    pub(super) fn get(&self, key: &str) -> Option<&T> {
        Some(&self.rows.get(key)?.best()?.value)
    }

    pub(super) fn is_outdated(&self, key: &str) -> bool {
        self.rows.get(key).and_then(Row::view).is_some_and(|(_, is_outdated)| is_outdated)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&str, &T)> {
        self.rows.iter().filter_map(|(key, row)| Some((&**key, &row.best()?.value)))
    }

    pub(super) fn take_change(&mut self) -> Option<Arc<str>> {
        let (_, key) = self.changes.pop_first()?;
        let row = self.rows.get_mut(&key).expect("a changed key has a row");
        row.changed_at = None;
        row.is_known_to_reader = true;
        if row.candidates.is_empty() {
            self.rows.remove(&key);
        }
        Some(key)
    }

    pub(super) fn apply(&mut self, FeedEvent { publisher: id, change }: FeedEvent<T>, has_ended: bool) {
        let mut publisher = self.publishers.remove(&id).unwrap_or_default();
        match change {
            Change::Value { key, value } => {
                let key = Arc::from(key);
                // This value is not outdated, although the others are until the publisher is current.
                publisher.standing = publisher.standing.max(Standing::Starting);
                self.time += 1;
                let new = Candidate {
                    publisher: id.clone(),
                    standing: publisher.standing,
                    received_at: self.time,
                    is_replaced: false,
                    is_unconfirmed: false,
                    value,
                };
                self.insert(&key, new);
                publisher.doubtful.remove(&key);
                publisher.keys.insert(key);
            }
            Change::Removed { key } | Change::Gap(Gap::Undecodable { key, .. }) => {
                let key = Arc::from(key);
                self.remove(&key, &id);
                publisher.doubtful.remove(&key);
                publisher.keys.remove(&key);
            }
            Change::Gap(_) => {}
            Change::Interrupted => {
                self.set_standing(&id, &mut publisher, Standing::Interrupted);
                self.end_confirmation(&id);
            }
            Change::Current => {
                self.remove_doubtful(&id, &mut publisher);
                self.set_standing(&id, &mut publisher, Standing::Current);
            }
            // The keys stay until the publisher is current, because it may still have them.
            Change::Cleared => {
                if publisher.doubtful.len() > MAX_DOUBTFUL {
                    self.remove_doubtful(&id, &mut publisher);
                }
                publisher.doubtful.append(&mut publisher.keys);
            }
        }
        match has_ended {
            true => {
                self.remove_doubtful(&id, &mut publisher);
                self.end_confirmation(&id);
            }
            false => _ = self.publishers.insert(id, publisher),
        }
    }

    /// Removes the value of a publisher, and keeps the older values of dead publishers from returning.
    fn remove(&mut self, key: &Arc<str>, remover: &MailboxId) {
        let mut unconfirmed = std::mem::take(&mut self.unconfirmed);
        let mut to_confirm = Vec::new();
        let can_confirm = self.can_confirm;
        self.change(key, |row| {
            let uncovers = can_confirm && row.best().is_some_and(|best| best.publisher == *remover);
            let at = row.candidates.iter().position(|it| it.publisher == *remover);
            let mut removed = at.map(|at| row.candidates.swap_remove(at));
            // Without a value, the map has skipped it.
            let removed_at = removed.as_ref().map_or(u64::MAX, |it| it.received_at);
            for older in row.candidates.iter_mut().filter(|it| it.received_at < removed_at) {
                older.is_replaced = true;
                if !uncovers || older.standing == Standing::Interrupted {
                    continue;
                }
                older.is_unconfirmed = true;
                let of_publisher = unconfirmed.entry(older.publisher.clone()).or_default();
                if of_publisher.keys.is_empty() {
                    to_confirm.push(older.publisher.clone());
                }
                of_publisher.keys.insert(key.clone());
                if let Some(removed) = removed.take_if(|_| !of_publisher.is_overdue) {
                    row.stand_in = Some(Box::new(removed));
                }
            }
        });
        self.unconfirmed = unconfirmed;
        self.to_confirm.append(&mut to_confirm);
    }

    pub(super) fn take_to_confirm(&mut self) -> Vec<MailboxId> {
        std::mem::take(&mut self.to_confirm)
    }

    /// Ends the stand-ins for a publisher whose node has not responded. Returns whether it still has unconfirmed values.
    pub(super) fn on_confirmation_overdue(&mut self, id: &MailboxId) -> bool {
        let Some(unconfirmed) = self.unconfirmed.get_mut(id) else { return false };
        if !std::mem::replace(&mut unconfirmed.is_overdue, true) {
            for key in unconfirmed.keys.clone() {
                self.change(&key, |row| row.stand_in = None);
            }
        }
        true
    }

    /// The state of a publisher is known again: its node has responded, or it is interrupted or has ended.
    pub(super) fn end_confirmation(&mut self, id: &MailboxId) {
        for key in self.unconfirmed.remove(id).unwrap_or_default().keys {
            self.change(&key, |row| {
                if let Some(candidate) = row.candidate_of(id) {
                    candidate.is_unconfirmed = false;
                }
            });
        }
    }

    fn remove_doubtful(&mut self, id: &MailboxId, publisher: &mut Publisher) {
        for key in std::mem::take(&mut publisher.doubtful) {
            self.remove(&key, id);
        }
    }

    fn set_standing(&mut self, id: &MailboxId, publisher: &mut Publisher, standing: Standing) {
        if std::mem::replace(&mut publisher.standing, standing) == standing {
            return;
        }
        for key in publisher.keys.union(&publisher.doubtful) {
            self.change(key, |row| {
                if let Some(candidate) = row.candidate_of(id) {
                    // A publisher that returns confirms its values.
                    candidate.is_replaced &= standing != Standing::Current;
                    candidate.standing = standing;
                }
            });
        }
    }

    fn insert(&mut self, key: &Arc<str>, new: Candidate<T>) {
        self.change(key, |row| {
            row.candidates.retain(|candidate| candidate.publisher != new.publisher);
            row.candidates.push(new);
            row.stand_in = None;
        });
    }

    fn change(&mut self, key: &Arc<str>, change: impl FnOnce(&mut Row<T>)) {
        let empty =
            || Row { candidates: Vec::with_capacity(1), stand_in: None, changed_at: None, is_known_to_reader: false };
        let row = self.rows.entry(key.clone()).or_insert_with(empty);
        let before = row.view();
        change(row);
        row.stand_in.take_if(|_| !row.candidates.iter().any(|it| it.is_unconfirmed));
        if row.candidates.is_empty() && !row.is_known_to_reader {
            // A map that is never polled must not collect the keys that come and go.
            if let Some(time) = row.changed_at {
                self.changes.remove(&time);
            }
            self.rows.remove(key);
        } else if row.view() != before && row.changed_at.is_none() {
            self.time += 1;
            row.changed_at = Some(self.time);
            self.changes.insert(self.time, key.clone());
        }
    }
}
