//! Errors of other crates.

use std::error::Error;
use std::fmt;
use std::panic::AssertUnwindSafe;

use crate::error::{Effect, Retryable};

/// The error of a crate that builds on this one. It lets that crate convert its errors to [`Error`](crate::Error), for
/// use with `?`. It keeps the text, the source and the effect of the original.
///
/// ```
/// use distribute::error::{CallError, OtherError};
///
/// let other = OtherError::new(CallError::Panicked);
/// assert_eq!(other.downcast_ref(), Some(&CallError::Panicked));
/// let error = distribute::Error::from(other);
/// assert_eq!((error.to_string().as_str(), error.effect()), ("handler panicked", distribute::Effect::Unknown));
/// ```
pub struct OtherError {
    // Nothing here changes the error, so a panic cannot leave it half changed.
    error: AssertUnwindSafe<Box<dyn Error + Send + Sync>>,
    effect: Effect,
    is_permanent: bool,
}

impl OtherError {
    /// Wraps an error.
    pub fn new(error: impl Error + Retryable + Send + Sync + 'static) -> Self {
        Self { effect: error.effect(), is_permanent: error.is_permanent(), error: AssertUnwindSafe(Box::new(error)) }
    }

    /// Returns the original, if it has this type.
    pub fn downcast_ref<E: Error + 'static>(&self) -> Option<&E> {
        self.error.downcast_ref()
    }
}

retryable!(OtherError {
    unknown: Self { effect: Effect::Unknown, .. },
    done: Self { effect: Effect::Done, .. },
    permanent: Self { is_permanent: true, .. }
});

impl fmt::Debug for OtherError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.error.0, f)
    }
}

impl fmt::Display for OtherError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.error.0, f)
    }
}

impl Error for OtherError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.error.source()
    }
}
