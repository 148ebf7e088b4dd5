//! The values of all publishers by key, and the keys that have changed.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use distribute::MailboxId;

use super::confirmations::{Confirmations, Keys};
use super::row::{Candidate, Row, Standing};
use crate::event::{Change, FeedEvent, Gap};
use crate::item::Content;

/// Number of doubtful keys above which they do not outlast another reset. A path that is too slow for its publisher would
/// collect them forever.
const MAX_DOUBTFUL: usize = 1 << 20;

/// The facts that a [`FeedEvent`] lacks.
#[derive(Clone, Copy)]
pub(super) struct Details {
    /// Whether the publisher has ended.
    pub(super) has_ended: bool,
    /// Whether a publisher that is current keeps no latest values, so that its earlier keys are missing.
    pub(super) lacks_latest: bool,
    /// Hash of the body of a value.
    digest: u64,
}

impl Details {
    pub(super) fn of(content: &Content) -> Self {
        let digest = match content {
            Content::Value { body, .. } => BuildHasherDefault::<DefaultHasher>::new().hash_one(body),
            _ => 0,
        };
        Self { has_ended: matches!(content, Content::Ended), lacks_latest: false, digest }
    }
}

pub(super) struct Table<T> {
    rows: BTreeMap<Arc<str>, Row<T>>,
    publishers: BTreeMap<MailboxId, Publisher>,
    /// The changed keys, by the time of their first change.
    changes: BTreeMap<u64, Arc<str>>,
    /// Increases with each use.
    time: u64,
    confirmations: Confirmations,
    /// Number of the publishers that are complete.
    complete: usize,
    /// Number of times that the table has become complete.
    completions: u64,
}

#[derive(Default)]
struct Publisher {
    standing: Standing,
    /// Whether it is current, and has not started to send its values again.
    is_current: bool,
    keys: Keys,
    /// Keys whose latest values this build cannot decode.
    unreadable: BTreeSet<Arc<str>>,
    /// Keys that it has had before it has started to send its values again, and has not sent since.
    doubtful: Keys,
}

impl Publisher {
    fn is_complete(&self) -> bool {
        self.is_current && self.unreadable.is_empty()
    }
}

impl<T> Table<T> {
    pub(super) fn new() -> Self {
        Self {
            rows: BTreeMap::new(),
            publishers: BTreeMap::new(),
            changes: BTreeMap::new(),
            time: 0,
            confirmations: Confirmations::default(),
            complete: 0,
            completions: 0,
        }
    }

    pub(super) fn get(&self, key: &str) -> Option<&T> {
        Some(&self.rows.get(key)?.visible()?.value)
    }

    pub(super) fn is_outdated(&self, key: &str) -> bool {
        self.rows.get(key).and_then(Row::view).is_some_and(|(_, is_outdated)| is_outdated)
    }

    pub(super) fn is_complete(&self) -> bool {
        self.complete == self.publishers.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&str, &T)> {
        self.rows.iter().filter_map(|(key, row)| Some((&**key, &row.visible()?.value)))
    }

    pub(super) fn completions(&self) -> Option<u64> {
        self.is_complete().then_some(self.completions)
    }

    pub(super) fn changed_keys(&self) -> usize {
        self.changes.len()
    }

    pub(super) fn take_change(&mut self) -> Option<Arc<str>> {
        let (_, key) = self.changes.pop_first()?;
        let row = self.rows.get_mut(&key).expect("a changed key has a row");
        row.changed_at = None;
        row.is_known_to_reader = true;
        if row.is_empty() {
            self.rows.remove(&key);
        }
        Some(key)
    }

    pub(super) fn apply(&mut self, FeedEvent { publisher: id, change }: FeedEvent<T>, details: Details) {
        let was_complete = self.is_complete();
        let mut publisher = self.publishers.remove(&id).unwrap_or_default();
        self.complete -= usize::from(publisher.is_complete());
        self.time += 1;
        match change {
            Change::Value { key, value } => {
                publisher.unreadable.remove(&*key);
                self.insert(&id, &mut publisher, &key.into(), value, details.digest);
            }
            Change::Removed { key } => {
                publisher.unreadable.remove(&*key);
                self.withdraw(&mut publisher, &key.into());
            }
            Change::Gap(Gap::Undecodable { key, .. }) => {
                let key = Arc::from(key);
                self.withdraw(&mut publisher, &key);
                publisher.unreadable.insert(key);
            }
            Change::Gap(_) => publisher.is_current = false,
            Change::Interrupted => {
                publisher.is_current = false;
                self.set_standing(&mut publisher, Standing::Interrupted);
                self.confirmations.end(&id);
            }
            Change::Current => {
                publisher.is_current = !details.lacks_latest;
                self.remove_doubtful(&mut publisher);
                self.set_standing(&mut publisher, Standing::Current);
            }
            // The keys stay until the publisher is current, because it may still have them.
            Change::Cleared => {
                publisher.is_current = false;
                publisher.unreadable.clear();
                if publisher.doubtful.len() > MAX_DOUBTFUL {
                    self.remove_doubtful(&mut publisher);
                }
                publisher.doubtful.append(&mut publisher.keys);
            }
        }
        if details.has_ended {
            self.remove_doubtful(&mut publisher);
            self.confirmations.end(&id);
        } else {
            self.complete += usize::from(publisher.is_complete());
            self.publishers.insert(id, publisher);
        }
        self.completions += u64::from(!was_complete && self.is_complete());
    }

    fn insert(&mut self, id: &MailboxId, publisher: &mut Publisher, key: &Arc<str>, value: T, digest: u64) {
        // This value is not outdated, although the others are until the publisher is current.
        let standing = publisher.standing.max(Standing::Starting);
        publisher.standing = standing;
        let mut received_at = self.time;
        let doubtful = publisher.doubtful.remove(key);
        let old = doubtful.or_else(|| publisher.keys.get(key).copied());
        self.change(key, |row| {
            let old = old.and_then(|old| row.take(old));
            // A value that only arrives again must not overtake a newer one of another publisher.
            if let Some(same) = old.filter(|old| doubtful.is_some() && old.digest == digest) {
                received_at = same.received_at;
            }
            row.insert(Candidate { publisher: id.clone(), standing, received_at, confirmed_at: 0, digest, value });
        });
        publisher.keys.insert(key.clone(), received_at);
    }

    fn withdraw(&mut self, publisher: &mut Publisher, key: &Arc<str>) {
        let received_at = publisher.keys.remove(key).or_else(|| publisher.doubtful.remove(key));
        // Without a value, the map has skipped it.
        self.remove(key, received_at.unwrap_or(self.time));
    }

    /// Removes a value, and keeps the older values of dead publishers from returning.
    fn remove(&mut self, key: &Arc<str>, received_at: u64) {
        let time = self.time;
        self.change(key, |row| {
            let uncovers = row.visible().is_some_and(|visible| visible.received_at == received_at);
            let removed = row.take(received_at);
            row.on_removed(received_at, time);
            if (uncovers || removed.is_none()) && !row.is_empty() {
                row.unconfirmed_before = received_at;
                row.stand_in = removed.map(Box::new).or_else(|| row.stand_in.take());
            }
        });
    }

    pub(super) fn take_to_confirm(&mut self) -> Vec<MailboxId> {
        std::mem::take(&mut self.confirmations.to_ping)
    }

    /// Hides the unconfirmed values of a publisher whose node has not responded, and asks for another ping.
    pub(super) fn on_confirmation_overdue(&mut self, id: &MailboxId) {
        let Some(keys) = self.confirmations.on_overdue(id) else { return };
        self.confirmations.to_ping.push(id.clone());
        for key in keys.keys() {
            self.change(key, |_| {});
        }
    }

    /// The node of a publisher has responded.
    pub(super) fn on_confirmed(&mut self, id: &MailboxId) {
        let Some(&Publisher { standing, .. }) = self.publishers.get(id) else { return };
        for (key, received_at) in self.confirmations.end(id) {
            self.change(&key, |row| {
                row.update(received_at, |candidate| candidate.standing = standing);
                if row.best().is_some_and(|best| best.received_at == received_at) {
                    row.unconfirmed_before = 0;
                }
            });
        }
    }

    fn remove_doubtful(&mut self, publisher: &mut Publisher) {
        for (key, received_at) in std::mem::take(&mut publisher.doubtful) {
            self.remove(&key, received_at);
        }
    }

    fn set_standing(&mut self, publisher: &mut Publisher, standing: Standing) {
        if std::mem::replace(&mut publisher.standing, standing) == standing {
            return;
        }
        let now = self.time;
        let update = |candidate: &mut Candidate<T>| {
            candidate.standing = standing;
            if standing == Standing::Current {
                candidate.confirmed_at = now;
            }
        };
        for (key, received_at) in publisher.keys.iter().chain(&publisher.doubtful) {
            self.change(key, |row| row.update(*received_at, update));
        }
    }

    fn change(&mut self, key: &Arc<str>, change: impl FnOnce(&mut Row<T>)) {
        let row = self.rows.entry(key.clone()).or_insert_with(Row::new);
        let before = row.view();
        change(row);
        self.confirmations.settle(key, row);
        row.hide_replaced();
        if row.is_empty() && !row.is_known_to_reader {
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
