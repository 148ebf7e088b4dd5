//! The values of one key, in the order of preference.

use std::collections::BTreeMap;

use distribute::MailboxId;

/// The best one is last.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Standing {
    /// Only for a value: it was replaced, and its publisher does not respond.
    Hidden,
    Interrupted,
    #[default]
    Starting,
    Current,
}

pub(super) struct Candidate<T> {
    pub(super) publisher: MailboxId,
    pub(super) standing: Standing,
    /// Also identifies the candidate.
    pub(super) received_at: u64,
    /// Time at which its publisher has last become current.
    pub(super) confirmed_at: u64,
    pub(super) digest: u64,
    pub(super) value: T,
}

impl<T> Candidate<T> {
    fn rank(&self) -> (Standing, u64) {
        (self.standing, self.received_at)
    }
}

pub(super) struct Row<T> {
    /// Apart from the others, because most keys have one publisher.
    best: Option<Candidate<T>>,
    others: BTreeMap<(Standing, u64), Box<Candidate<T>>>,
    /// The removed value, while it stands in for an unconfirmed one.
    pub(super) stand_in: Option<Box<Candidate<T>>>,
    /// The best value is unconfirmed if it has arrived before this time.
    pub(super) unconfirmed_before: u64,
    /// Arrival of the newest value that was removed, and the time of the last removal.
    replaced_before: u64,
    replaced_at: u64,
    /// Its place among the changes of the table.
    pub(super) changed_at: Option<u64>,
    pub(super) is_known_to_reader: bool,
}

impl<T> Row<T> {
    pub(super) fn new() -> Self {
        Self {
            best: None,
            others: BTreeMap::new(),
            stand_in: None,
            unconfirmed_before: 0,
            replaced_before: 0,
            replaced_at: 0,
            changed_at: None,
            is_known_to_reader: false,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.best.is_none()
    }

    pub(super) fn best(&self) -> Option<&Candidate<T>> {
        self.best.as_ref().filter(|best| best.standing != Standing::Hidden)
    }

    pub(super) fn visible(&self) -> Option<&Candidate<T>> {
        self.stand_in.as_deref().or_else(|| self.best())
    }

    /// Returns the identity of the visible value, and whether it is outdated.
    pub(super) fn view(&self) -> Option<(u64, bool)> {
        self.visible().map(|it| (it.received_at, it.standing == Standing::Interrupted))
    }

    pub(super) fn insert(&mut self, mut candidate: Candidate<T>) {
        let Some(best) = &mut self.best else {
            self.best = Some(candidate);
            return;
        };
        if candidate.rank() > best.rank() {
            std::mem::swap(best, &mut candidate);
        }
        self.others.insert(candidate.rank(), Box::new(candidate));
    }

    pub(super) fn take(&mut self, received_at: u64) -> Option<Candidate<T>> {
        if self.best.as_ref()?.received_at == received_at {
            let next = self.others.pop_last().map(|(_, next)| *next);
            return std::mem::replace(&mut self.best, next);
        }
        let standings = [Standing::Current, Standing::Starting, Standing::Interrupted, Standing::Hidden];
        standings.into_iter().find_map(|standing| self.others.remove(&(standing, received_at))).map(|found| *found)
    }

    pub(super) fn update(&mut self, received_at: u64, change: impl FnOnce(&mut Candidate<T>)) {
        if let Some(mut candidate) = self.take(received_at) {
            change(&mut candidate);
            self.insert(candidate);
        }
    }

    pub(super) fn on_removed(&mut self, received_at: u64, now: u64) {
        self.replaced_before = self.replaced_before.max(received_at);
        self.replaced_at = now;
    }

    /// Hides the outdated values after which a newer one has come and gone.
    pub(super) fn hide_replaced(&mut self) {
        while let Some(best) = self.best()
            && best.standing == Standing::Interrupted
            && best.received_at < self.replaced_before
            && best.confirmed_at < self.replaced_at
        {
            self.update(best.received_at, |best| best.standing = Standing::Hidden);
        }
    }
}
