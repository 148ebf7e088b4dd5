//! Listing of the stored keys.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures_util::{Stream, StreamExt, TryStreamExt, stream};

use super::{DynStore, KeyScan, Store};
use crate::error::StoreError;
use crate::key::Key;

/// Lists the stored keys of a kind that start with a prefix, in the order of their bytes. No entity is activated.
///
/// The keys are read in pages of 1,000. A key that exists throughout appears exactly once.
///
/// The kind is the tag of the entity, such as `Room::TAG`. [`export`](crate::store::export) has an example.
pub fn keys<'a>(store: &'a impl Store, kind: &'a str, prefix: &str) -> Keys<'a> {
    Keys::new(store, kind, prefix)
}

/// The [`keys`] of a kind. Also a [`Stream`].
#[must_use = "keys are read when the stream is polled"]
pub struct Keys<'a>(Pin<Box<dyn Stream<Item = Result<Key, StoreError>> + Send + 'a>>);

impl<'a> Keys<'a> {
    fn new(store: &'a dyn DynStore, kind: &'a str, prefix: &str) -> Self {
        let pages = stream::try_unfold(KeyScan::new(prefix), move |mut scan| async move {
            let page = next_page(store, kind, &mut scan).await?;
            Ok::<_, StoreError>(page.map(|page| (stream::iter(page).map(Ok), scan)))
        });
        Self(Box::pin(pages.try_flatten().fuse()))
    }

    /// Returns the next key. Returns `None` at the end, and after an error.
    ///
    /// # Cancel safety
    /// No key is lost if the future is dropped.
    pub async fn next(&mut self) -> Option<Result<Key, StoreError>> {
        self.0.next().await
    }
}

impl Stream for Keys<'_> {
    type Item = Result<Key, StoreError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.as_mut().poll_next(context)
    }
}

impl fmt::Debug for Keys<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Keys").finish_non_exhaustive()
    }
}

pub(super) async fn next_page(
    store: &dyn DynStore,
    kind: &str,
    scan: &mut KeyScan,
) -> Result<Option<Vec<Key>>, StoreError> {
    let page = store.scan_keys(kind, scan).await?;
    let Some(last) = page.last() else { return Ok(None) };
    scan.continue_after(last);
    Ok(Some(page))
}
