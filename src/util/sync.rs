//! Access to values that tasks share.

mod lazy_notify;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub(crate) use self::lazy_notify::LazyNotify;

/// Locks a mutex and ignores poisoning. Another task has panicked, but the guarded data is consistent between
/// operations.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
