//! The values of all publishers by key, and the keys that have changed.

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
    /// Interrupted, and another publisher has removed a newer value. The value stays hidden until its publisher returns.
    Superseded,
    Interrupted,
    #[default]
    Starting,
    Current,
}

struct Row<T> {
    /// Empty if the key is removed, and the reader has not learned that yet.
    candidates: Vec<Candidate<T>>,
    /// Its key in [`Table::changes`].
    changed_at: Option<u64>,
    is_known_to_reader: bool,
}

struct Candidate<T> {
    publisher: MailboxId,
    standing: Standing,
    received_at: u64,
    value: T,
}

impl<T> Row<T> {
    fn best(&self) -> Option<&Candidate<T>> {
        let visible = self.candidates.iter().filter(|candidate| candidate.standing != Standing::Superseded);
        visible.max_by_key(|candidate| (candidate.standing, candidate.received_at))
    }

    /// Returns the identity of the visible value, and whether it is outdated.
    fn view(&self) -> Option<(u64, bool)> {
        self.best().map(|best| (best.received_at, best.standing == Standing::Interrupted))
    }
}

impl<T> Default for Table<T> {
    fn default() -> Self {
        Self { rows: BTreeMap::new(), publishers: BTreeMap::new(), changes: BTreeMap::new(), time: 0 }
    }
}

impl<T> Table<T> {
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
                let new =
                    Candidate { publisher: id.clone(), standing: publisher.standing, received_at: self.time, value };
                self.replace(&key, &id, Some(new));
                publisher.doubtful.remove(&key);
                publisher.keys.insert(key);
            }
            Change::Removed { key } | Change::Gap(Gap::Undecodable { key, .. }) => {
                let key = Arc::from(key);
                self.hide_older(&key, &id);
                self.replace(&key, &id, None);
                publisher.doubtful.remove(&key);
                publisher.keys.remove(&key);
            }
            Change::Gap(_) => {}
            Change::Interrupted => self.set_standing(&id, &mut publisher, Standing::Interrupted),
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
            true => self.remove_doubtful(&id, &mut publisher),
            false => _ = self.publishers.insert(id, publisher),
        }
    }

    /// Keeps an old value from returning after its key has moved to another publisher, as the keys of a guest do.
    fn hide_older(&mut self, key: &Arc<str>, remover: &MailboxId) {
        self.change(key, |candidates| {
            let removed_at = candidates.iter().find(|it| it.publisher == *remover).map_or(0, |it| it.received_at);
            let older = candidates.iter_mut().filter(|it| it.received_at < removed_at);
            for candidate in older.filter(|it| it.standing == Standing::Interrupted) {
                candidate.standing = Standing::Superseded;
            }
        });
    }

    fn remove_doubtful(&mut self, id: &MailboxId, publisher: &mut Publisher) {
        for key in std::mem::take(&mut publisher.doubtful) {
            self.replace(&key, id, None);
        }
    }

    fn set_standing(&mut self, id: &MailboxId, publisher: &mut Publisher, standing: Standing) {
        if std::mem::replace(&mut publisher.standing, standing) == standing {
            return;
        }
        for key in publisher.keys.union(&publisher.doubtful) {
            self.change(key, |candidates| {
                candidates.iter_mut().filter(|it| it.publisher == *id).for_each(|it| it.standing = standing);
            });
        }
    }

    fn replace(&mut self, key: &Arc<str>, id: &MailboxId, new: Option<Candidate<T>>) {
        self.change(key, |candidates| {
            candidates.retain(|candidate| candidate.publisher != *id);
            candidates.extend(new);
        });
    }

    fn change(&mut self, key: &Arc<str>, change: impl FnOnce(&mut Vec<Candidate<T>>)) {
        let empty = || Row { candidates: Vec::with_capacity(1), changed_at: None, is_known_to_reader: false };
        let row = self.rows.entry(key.clone()).or_insert_with(empty);
        let before = row.view();
        change(&mut row.candidates);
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
