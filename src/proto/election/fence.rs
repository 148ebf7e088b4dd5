use crate::error::StaleToken;
use crate::id::FencingToken;

/// Protects a resource from stale leaders, by rejecting fencing tokens that are older than the newest one it has seen.
///
/// A leader sends its [`FencingToken`] with each request to the resource. The resource calls [`Fence::check`] before it
/// executes the request. To protect the resource across restarts, store the token from [`Fence::newest`] together with
/// the effect of the request, and pass it to [`Fence::starting_at`].
///
/// ```
/// use distribute::election::{Fence, FencingToken};
///
/// let (old, new): (FencingToken, FencingToken) = ("0.1.4".parse()?, "0.1.5".parse()?);
/// let mut fence = Fence::default();
/// assert!(fence.check(old).is_ok() && fence.check(new).is_ok());
/// let error = fence.check(old).unwrap_err();
/// assert_eq!(error.newest, new, "the error contains the newest token");
/// assert!(fence.check(new).is_ok(), "the newest token stays valid");
/// # Ok::<(), distribute::error::ParseError>(())
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Fence {
    newest: Option<FencingToken>,
}

impl Fence {
    /// Creates a fence that rejects all tokens older than `token`.
    pub fn starting_at(token: FencingToken) -> Self {
        Self { newest: Some(token) }
    }

    /// Accepts `token` unless a newer one has been seen. Call this immediately before each effect.
    ///
    /// # Errors
    /// [`StaleToken`] if a newer token has been seen.
    pub fn check(&mut self, token: FencingToken) -> Result<(), StaleToken> {
        match self.newest {
            Some(newest) if token < newest => Err(StaleToken { token, newest }),
            _ => {
                self.newest = Some(token);
                Ok(())
            }
        }
    }

    /// Returns the newest accepted token.
    pub fn newest(&self) -> Option<FencingToken> {
        self.newest
    }
}
