//! The limits on open streams.

use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::Failure;

pub(crate) struct Slots<U> {
    pub(crate) all: Arc<Semaphore>,
    pub(crate) max_per_user: Option<usize>,
    /// A list, because users can only be compared.
    users: Mutex<Vec<(U, Arc<Semaphore>)>>,
}

pub(crate) struct Slot {
    _of_all: OwnedSemaphorePermit,
    _of_user: Option<OwnedSemaphorePermit>,
}

pub(crate) fn semaphore(permits: usize) -> Arc<Semaphore> {
    Arc::new(Semaphore::new(permits.min(Semaphore::MAX_PERMITS)))
}

impl<U: Clone + PartialEq> Slots<U> {
    pub(crate) fn new(max: usize) -> Self {
        Self { all: semaphore(max), max_per_user: None, users: Mutex::default() }
    }

    pub(crate) fn take(&self, user: &U) -> Result<Slot, Failure> {
        let take = |slots: Arc<Semaphore>, owner| {
            slots
                .try_acquire_owned()
                .map_err(|_| Failure::unavailable(format!("the {owner} has too many open streams")))
        };
        let _of_user = self.max_per_user.map(|max| take(self.of_user(user, max), "user")).transpose()?;
        Ok(Slot { _of_user, _of_all: take(self.all.clone(), "server")? })
    }

    fn of_user(&self, user: &U, max: usize) -> Arc<Semaphore> {
        let mut users = self.users.lock().unwrap_or_else(PoisonError::into_inner);
        // Each permit holds a reference.
        users.retain(|(_, slots)| Arc::strong_count(slots) > 1);
        if let Some((_, slots)) = users.iter().find(|(known, _)| known == user) {
            return slots.clone();
        }
        let slots = semaphore(max);
        users.push((user.clone(), slots.clone()));
        slots
    }
}
