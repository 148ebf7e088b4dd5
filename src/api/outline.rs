//! Futures whose code stays in the library.
//!
//! The code of an `async` block is compiled in each crate that awaits it, even without type parameters. If a function
//! without type parameters boxes the future, it is compiled once, here.

use std::pin::Pin;

/// It is `Sync`, because callers see the auto traits of an `impl Future`.
pub(crate) type Outlined<'a, T> = Pin<Box<dyn Future<Output = T> + Send + Sync + 'a>>;

/// Boxes a future. The calling function must have no type parameters.
pub(crate) fn outline<'a, T>(future: impl Future<Output = T> + Send + Sync + 'a) -> Outlined<'a, T> {
    Box::pin(future)
}
