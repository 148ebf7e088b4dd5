//! Repetition of a write whose effect is unknown.

use std::time::Duration;

use distribute::__companion::{Backoff, BackoffPolicy};
use distribute::Effect;
use distribute::node::WeakNode;

use super::SaveOutcome;
use crate::error::StoreError;

const WRITE: BackoffPolicy =
    BackoffPolicy { operation: "write", first: Duration::from_millis(20), longest: Duration::from_millis(500) };

/// A write that the store has not confirmed.
pub(crate) struct WriteFailure {
    pub(crate) cause: Cause,
    /// The effect of all attempts together. A refusal does not undo an earlier attempt, which may even commit later.
    pub(crate) effect: Effect,
}

/// The result of the last attempt.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Cause {
    #[error("the shard has another owner")]
    Fenced,
    #[error("the stored state has changed since it was loaded")]
    Conflict,
    #[error(transparent)]
    Store(StoreError),
}

/// Repeats one write until the store has decided on it. `gives_up` gets each error, and the effect of all attempts so far.
pub(crate) async fn repeat_write<F>(
    node: &WeakNode,
    attempt: impl Fn() -> F,
    gives_up: impl Fn(&StoreError, Effect) -> bool,
) -> Result<(), WriteFailure>
where
    F: Future<Output = Result<SaveOutcome, StoreError>>,
{
    let mut backoff = None;
    let mut effect = Effect::NotDone;
    loop {
        let error = match attempt().await {
            Ok(SaveOutcome::Saved) => return Ok(()),
            Ok(SaveOutcome::Fenced) => return Err(WriteFailure { cause: Cause::Fenced, effect }),
            Ok(SaveOutcome::Conflict) => return Err(WriteFailure { cause: Cause::Conflict, effect }),
            Err(error) => error,
        };
        if error.effect() != Effect::NotDone {
            effect = Effect::Unknown;
        }
        if gives_up(&error, effect) {
            return Err(WriteFailure { cause: Cause::Store(error), effect });
        }
        backoff.get_or_insert_with(|| Backoff::of_weak(node, WRITE)).wait(&error).await;
    }
}
