//! A store with only the required methods.

use distribute::Bytes;
use distribute_entities::store::{Change, Row, Store, Write};
use distribute_entities::{Key, StoreError};

pub(crate) struct Plain<S>(pub(crate) S);

impl<S: Store> Store for Plain<S> {
    async fn rows(&self, kind: &str, prefix: &str) -> Result<Vec<Row>, StoreError> {
        self.0.rows(kind, prefix).await
    }

    async fn swap(&self, kind: &str, changes: &[Change]) -> Result<Vec<bool>, StoreError> {
        self.0.swap(kind, changes).await
    }

    async fn load(&self, kind: &str, keys: &[Key]) -> Result<Vec<Option<Bytes>>, StoreError> {
        self.0.load(kind, keys).await
    }

    async fn save(&self, kind: &str, writes: &[Write]) -> Result<Vec<bool>, StoreError> {
        self.0.save(kind, writes).await
    }
}
