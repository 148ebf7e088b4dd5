//! Memory budgets that all peers of a node share, for example for incomplete frames.
//!
//! The budget is divided by address, because a member with the cookie can use any number of names. An address may take
//! at most as much as remains free afterwards. The first one therefore gets at most half of the budget, and others can
//! still reserve memory.

pub(crate) mod gate;

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use tokio::sync::Notify;

use crate::id::Source;
use crate::util::sync::lock;

/// Memory budget of one node, in bytes.
#[derive(Debug)]
pub(crate) struct MemoryBudget {
    total: usize,
    taken: Mutex<Taken>,
    freed: Notify,
    shortage: Notify,
}

#[derive(Debug, Default)]
struct Taken {
    all: usize,
    by_source: HashMap<Source, usize>,
    /// The last address that was denied growth, and the bytes that it lacks.
    lacking: Option<(Source, usize)>,
}

/// Part of the budget. Dropping it returns the bytes.
#[derive(Debug)]
pub(crate) struct MemoryShare {
    budget: Arc<MemoryBudget>,
    source: Source,
    bytes: usize,
}

impl MemoryBudget {
    /// Creates a budget of `total` bytes, or of two frames of the maximum size, so that one frame always fits.
    pub(crate) fn new(total: usize, max_frame: usize) -> Arc<Self> {
        let (taken, freed, shortage) = Default::default();
        Arc::new(Self { total: total.max(2 * max_frame), taken, freed, shortage })
    }

    #[cfg(test)]
    pub(crate) fn free(&self) -> usize {
        self.total - lock(&self.taken).all
    }

    pub(crate) fn used(&self) -> usize {
        lock(&self.taken).all
    }

    /// Returns whether less than an eighth is taken.
    pub(crate) fn is_mostly_free(&self) -> bool {
        self.used() < self.total / 8
    }

    /// Returns whether a quarter is free. One or two addresses alone always leave that much.
    pub(crate) fn has_reserve(&self) -> bool {
        self.used() <= self.total - self.total / 4
    }

    pub(crate) async fn until_reserve(&self) {
        loop {
            // Created before the check, so that no notification is missed.
            let freed = self.freed.notified();
            if self.has_reserve() {
                return;
            }
            freed.await;
        }
    }

    /// Takes a part of the budget. Returns `None` if the address would have more than remains free.
    pub(crate) fn try_take(self: &Arc<Self>, source: Source, bytes: usize) -> Option<MemoryShare> {
        self.try_add(source, bytes).then(|| MemoryShare { budget: self.clone(), source, bytes })
    }

    /// Returns a part without bytes, which can grow.
    pub(crate) fn empty_share(self: &Arc<Self>, source: Source) -> MemoryShare {
        MemoryShare { budget: self.clone(), source, bytes: 0 }
    }

    fn try_add(&self, source: Source, bytes: usize) -> bool {
        self.try_add_if(source, bytes, |own, free| own <= free)
    }

    /// `is_fair` gets the bytes that the address would have, and the bytes that would remain.
    fn try_add_if(&self, source: Source, bytes: usize, is_fair: impl FnOnce(usize, usize) -> bool) -> bool {
        let mut taken = lock(&self.taken);
        let all = taken.all + bytes;
        let own = taken.by_source.get(&source).copied().unwrap_or_default() + bytes;
        let fits = self.total.checked_sub(all).is_some_and(|free| is_fair(own, free));
        if fits && bytes > 0 {
            taken.all = all;
            taken.by_source.insert(source, own);
        }
        fits
    }

    /// Waits for the next [`MemoryShare::grow_or_ask`] that other parts could help.
    pub(crate) async fn shortage(&self) {
        self.shortage.notified().await;
    }

    /// Takes a part of the budget. Waits until the address may have it.
    pub(crate) async fn take(self: &Arc<Self>, source: Source, bytes: usize) -> MemoryShare {
        loop {
            let mut freed = std::pin::pin!(self.freed.notified());
            // Registered before the check, so that no return between the two is missed.
            freed.as_mut().enable();
            // An address without a part needs no reserve, or smaller parts of others could keep it waiting forever.
            if self.try_add_if(source, bytes, |own, free| own <= free || own == bytes) {
                return MemoryShare { budget: self.clone(), source, bytes };
            }
            freed.await;
        }
    }
}

impl MemoryShare {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn budget(&self) -> &MemoryBudget {
        &self.budget
    }

    /// Like [`MemoryShare::try_grow`]. After a failure, the holders of other parts are asked to return unused ones.
    pub(crate) fn grow_or_ask(&mut self, bytes: usize) -> bool {
        let fits = self.try_grow(bytes);
        if !fits && 2 * (self.bytes + bytes) <= self.budget.total {
            let mut taken = lock(&self.budget.taken);
            let own = taken.by_source.get(&self.source).copied().unwrap_or_default();
            taken.lacking = Some((self.source, (own + taken.all + 2 * bytes).saturating_sub(self.budget.total)));
            drop(taken);
            self.budget.shortage.notify_waiters();
        }
        fits
    }

    /// Returns whether this part is needed for the last shortage. If so, the caller must drop it soon.
    pub(crate) fn give_to_shortage(&self) -> bool {
        let mut taken = lock(&self.budget.taken);
        let Some((source, lacking @ 1..)) = &mut taken.lacking else { return false };
        // A part of the same address also counts against the limit of that address.
        *lacking = lacking.saturating_sub(if *source == self.source { 2 * self.bytes } else { self.bytes });
        true
    }

    /// Adds bytes, under the rule of [`MemoryBudget::try_take`]. Returns whether they were free.
    pub(crate) fn try_grow(&mut self, bytes: usize) -> bool {
        let fits = self.budget.try_add(self.source, bytes);
        if fits {
            self.bytes += bytes;
        }
        fits
    }

    /// Grows or shrinks the part. Returns false, and changes nothing, if the bytes are not free.
    #[inline]
    pub(crate) fn try_resize(&mut self, bytes: usize) -> bool {
        self.shrink_to(bytes);
        bytes == self.bytes || self.try_grow(bytes - self.bytes)
    }

    /// Returns all but `bytes` bytes to the budget.
    pub(crate) fn shrink_to(&mut self, bytes: usize) {
        let freed = self.bytes.saturating_sub(bytes);
        if freed == 0 {
            return;
        }
        self.bytes = bytes;
        let mut taken = lock(&self.budget.taken);
        taken.all -= freed;
        if let Some(own) = taken.by_source.get_mut(&self.source) {
            *own -= freed;
            if *own == 0 {
                taken.by_source.remove(&self.source);
            }
        }
        debug_assert!(!taken.by_source.is_empty() || taken.all == 0, "each taken byte has a source");
        drop(taken);
        self.budget.freed.notify_waiters();
    }
}

impl Drop for MemoryShare {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;

    fn source(host: u8) -> Source {
        IpAddr::from([10, 0, 0, host]).into()
    }

    #[test]
    fn one_source_cannot_exhaust_frame_budget() {
        let budget = MemoryBudget::new(100, 10);
        let first: Vec<_> = std::iter::from_fn(|| budget.try_take(source(1), 10)).collect();
        let second: Vec<_> = std::iter::from_fn(|| budget.try_take(source(2), 10)).collect();
        let third: Vec<_> = std::iter::from_fn(|| budget.try_take(source(3), 10)).collect();
        assert_eq!((first.len(), second.len(), third.len()), (5, 2, 1));
        drop((first, second, third));
        let taken = lock(&budget.taken);
        assert!(taken.all == 0 && taken.by_source.is_empty());
    }

    #[test]
    fn shortage_takes_only_as_many_parts_as_it_lacks() {
        let budget = MemoryBudget::new(100, 0);
        let held: Vec<_> = (1..=8).map(|host| budget.try_take(source(host), 10).unwrap()).collect();
        let given = || held.iter().filter(|share| share.give_to_shortage()).count();
        let mut share = budget.empty_share(source(9));
        assert_eq!((share.grow_or_ask(51), given()), (false, 0), "no address gets more than half");
        assert_eq!((share.grow_or_ask(20), given()), (false, 2));
    }

    #[test]
    fn largest_frame_always_fits_in_budget() {
        let budget = MemoryBudget::new(1, 10);
        let share = budget.try_take(source(1), 10);
        assert!(share.is_some() && budget.try_take(source(1), 10).is_none());
    }

    #[tokio::test]
    async fn waiter_receives_released_budget() {
        let budget = MemoryBudget::new(100, 10);
        let share = budget.try_take(source(1), 50).unwrap();
        let mut waiting = std::pin::pin!(budget.take(source(1), 10));
        let is_waiting = tokio::time::timeout(std::time::Duration::ZERO, &mut waiting).await.is_err();
        drop(share);
        assert!(is_waiting);
        assert_eq!(waiting.await.bytes, 10);
    }
}
