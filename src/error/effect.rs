//! Effects of failed operations, and whether a retry may succeed.

/// Whether a failed operation took effect.
///
/// Only operations with [`Effect::NotDone`] are safe to retry in any case.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[non_exhaustive]
pub enum Effect {
    /// The operation did not take effect, and will not.
    NotDone,
    /// The operation may have taken effect, or may still do so, for example because no response has arrived. Repeat it
    /// only if a second execution does no harm.
    Unknown,
    /// The operation took effect, but a later step failed, such as decoding the response. Do not repeat it.
    Done,
}

/// An error that reports whether the failed operation took effect.
///
/// The errors of operations in this crate implement it. Implement it for your own errors to use them with
/// [`Retry`](crate::Retry).
pub trait Retryable {
    /// Returns whether the failed operation took effect.
    fn effect(&self) -> Effect;

    /// Returns whether a retry would fail for the same reason, for example because the message is too large, or
    /// would hide a loss. The default is false.
    fn is_permanent(&self) -> bool {
        false
    }
}

/// Adds `effect` and `is_permanent` to an error, and implements [`Retryable`]. The patterns select the errors with the
/// effects [`Effect::Unknown`] and [`Effect::Done`], and the permanent ones.
macro_rules! retryable {
    ($error:ident $(<$param:ident>)? {
        $(unknown: $unknown:pat,)?
        $(done: $done:pat,)?
        permanent: $($permanent:pat $(if $condition:expr)?),*
    }) => {
        #[allow(unreachable_patterns, reason = "a pattern may match all errors")]
        impl $(<$param>)? $error $(<$param>)? {
            /// Returns whether the failed operation took effect.
            pub fn effect(&self) -> $crate::error::Effect {
                match self {
                    $($unknown => $crate::error::Effect::Unknown,)?
                    $($done => $crate::error::Effect::Done,)?
                    _ => $crate::error::Effect::NotDone,
                }
            }

            /// Returns whether a retry would fail for the same reason.
            pub fn is_permanent(&self) -> bool {
                match self {
                    $($permanent $(if $condition)? => true,)*
                    _ => false,
                }
            }
        }

        impl $(<$param>)? $crate::error::Retryable for $error $(<$param>)? {
            fn effect(&self) -> $crate::error::Effect {
                self.effect()
            }

            fn is_permanent(&self) -> bool {
                self.is_permanent()
            }
        }
    };
}
