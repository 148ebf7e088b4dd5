//! Keys and states that exceed a limit.

use distribute::error::CallError;

/// A call has failed because of a size.
///
/// Hosts report these failures as `Refused` and `Aborted`, which have only a text. So that text is their encoding between nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "it is hidden")]
pub enum Excess {
    #[error("key has {size} bytes, at most {max} are allowed")]
    Key { size: usize, max: usize },
    #[error("state has {size} bytes, at most {max} are allowed")]
    State { size: usize, max: usize },
    #[error("state has {size} bytes with its shape, and the store takes at most {max}")]
    Write { size: usize, max: usize },
}

impl Excess {
    /// Returns the excess with which the reason of an error ends.
    pub fn of(error: &CallError) -> Option<Self> {
        let (CallError::Refused { reason, .. } | CallError::Aborted { reason, .. }) = error else { return None };
        let mut numbers = reason.rsplit(' ').filter_map(|word| word.parse().ok());
        let max = numbers.next()?;
        let size = numbers.next()?;
        let candidates = [Self::Key { size, max }, Self::State { size, max }, Self::Write { size, max }];
        candidates.into_iter().find(|excess| reason.ends_with(&excess.to_string()))
    }
}
