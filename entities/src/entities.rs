//! The handle for one kind of entity.

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use distribute::Node;

use crate::client::Client;
use crate::entity::Entity;
use crate::host::{HostSlot, Hosting};
use crate::key::Key;
use crate::queue::{QueueError, RefusedMessage};
use crate::router::Router;
use crate::stats::HostStats;
use crate::store::Store;

/// The entities of one kind, as one node sees them. Cheap to create and to clone. It does not keep the node running.
pub struct Entities<E>(Arc<OfNode<E>>);

/// State that all handles of a node share.
struct OfNode<E> {
    router: Arc<Router>,
    host: Arc<HostSlot>,
    entity: PhantomData<fn() -> E>,
}

impl<E: Entity> Entities<E> {
    /// Returns the handle of a node. A node that only calls entities needs no store.
    pub fn new(node: &Node) -> Self {
        let router = || Arc::new(Router::new(node, E::TAG));
        Self(node.extension(|| OfNode { router: router(), host: Arc::default(), entity: PhantomData }))
    }

    /// Returns the client for a key, such as a name, a number or a UUID. Nothing is sent until a method is called.
    ///
    /// Every key has an entity, whose state is `Default` at first. Calls fail if the text of the key has more than
    /// [`MAX_KEY_LEN`](crate::limits::MAX_KEY_LEN) bytes.
    pub fn get(&self, key: impl fmt::Display) -> E::Client {
        E::__client(Client { router: self.0.router.clone(), key: Key::format(&key) })
    }

    /// Lets this node host its share of the entities, until it drains or shuts down. Await the returned [`Hosting`].
    ///
    /// All hosts of a kind must use the same store. Several kinds can share one.
    pub fn host(&self, store: impl Store) -> Hosting {
        Hosting::new::<E>(self.0.router.node.clone(), Arc::new(store), self.0.host.clone())
    }

    /// Returns the statistics of this node as a host, or `None` if it has never been one.
    pub fn stats(&self) -> Option<HostStats> {
        self.0.host.stats()
    }

    /// Like [`LocalOutbox::refused`](crate::LocalOutbox::refused), for the messages of the entities that this node hosts.
    pub fn refused(&self) -> Vec<RefusedMessage> {
        self.0.host.outbox().map(|outbox| outbox.refused()).unwrap_or_default()
    }

    /// Like [`LocalOutbox::delete_refused`](crate::LocalOutbox::delete_refused).
    ///
    /// # Errors
    /// [`QueueError::Store`], or [`QueueError::Displaced`] if another node hosts the entity now.
    pub async fn delete_refused(&self, message: &RefusedMessage) -> Result<(), QueueError> {
        self.0.host.outbox().ok_or(QueueError::Displaced)?.delete_refused(message).await
    }
}

impl<E> Clone for Entities<E> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<E> fmt::Debug for Entities<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Entities").field(&self.0.router.kind).finish()
    }
}
