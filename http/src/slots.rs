//! The limits on open streams.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::{Arc, Mutex};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::{Failure, lock};

pub(crate) struct Slots<U> {
    pub(crate) all: Arc<Semaphore>,
    pub(crate) max_per_user: Option<usize>,
    /// Is constant unless the users can be hashed.
    pub(crate) hash: Box<dyn Fn(&U) -> u64 + Send + Sync>,
    users: Arc<Users<U>>,
}

/// The users with open streams by their hash, each with the number of its streams.
type Users<U> = Mutex<HashMap<u64, Vec<(U, usize)>>>;

pub(crate) struct Slot {
    _of_all: OwnedSemaphorePermit,
    _of_user: Option<Box<dyn Send>>,
}

struct UserSlot<U: PartialEq> {
    users: Arc<Users<U>>,
    hash: u64,
    user: U,
}

impl<U: PartialEq> Drop for UserSlot<U> {
    fn drop(&mut self) {
        let mut users = lock(&self.users);
        let Entry::Occupied(mut entry) = users.entry(self.hash) else { return };
        let list = entry.get_mut();
        let Some(index) = list.iter().position(|(known, _)| *known == self.user) else { return };
        list[index].1 -= 1;
        if list[index].1 == 0 {
            list.swap_remove(index);
        }
        if list.is_empty() {
            entry.remove();
        }
    }
}

pub(crate) fn semaphore(permits: usize) -> Arc<Semaphore> {
    Arc::new(Semaphore::new(permits.min(Semaphore::MAX_PERMITS)))
}

fn too_many(owner: &str) -> Failure {
    Failure::unavailable(format!("the {owner} has too many open streams"))
}

impl<U: Clone + PartialEq + Send + 'static> Slots<U> {
    pub(crate) fn new(max: usize) -> Self {
        Self { all: semaphore(max), max_per_user: None, hash: Box::new(|_| 0), users: Arc::default() }
    }

    pub(crate) fn take(&self, user: &U) -> Result<Slot, Failure> {
        let _of_user = self.max_per_user.map(|max| self.take_of_user(user, max)).transpose()?;
        let _of_all = self.all.clone().try_acquire_owned().map_err(|_| too_many("server"))?;
        Ok(Slot { _of_all, _of_user })
    }

    fn take_of_user(&self, user: &U, max: usize) -> Result<Box<dyn Send>, Failure> {
        if max == 0 {
            return Err(too_many("user"));
        }
        let hash = (self.hash)(user);
        let mut users = lock(&self.users);
        let list = users.entry(hash).or_default();
        match list.iter_mut().find(|(known, _)| known == user) {
            Some((_, streams)) if *streams == max => return Err(too_many("user")),
            Some((_, streams)) => *streams += 1,
            None => list.push((user.clone(), 1)),
        }
        Ok(Box::new(UserSlot { users: self.users.clone(), hash, user: user.clone() }))
    }
}
