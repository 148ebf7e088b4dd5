//! The argument of a handler.

use std::fmt;

use super::item::MessageId;
use crate::key::Key;

/// One run of a message, which a worker passes to its handler.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Job<T> {
    /// The message.
    pub value: T,
    /// Its key.
    pub key: Key,
    /// Is the same in each run of the message, also after the retry of a dead letter. Use it to ignore repetitions.
    pub id: MessageId,
    /// Is at least 1, and is higher for each later message of the key in this queue. A receiver that stores the last one can
    /// ignore repeated and late runs. A retried dead letter has a new position.
    pub position: u64,
    /// Number of this [attempt](super::Consumer::attempts), from 1. A run with the number 1 may also be a repetition.
    pub attempt: u32,
}

impl<T> Job<T> {
    /// Returns a job for a unit test of a handler. It has a random id, and its position and attempt are 1.
    pub fn for_test(key: impl fmt::Display, value: T) -> Self {
        Self { value, key: Key::format(&key), id: MessageId::random(), position: 1, attempt: 1 }
    }
}
