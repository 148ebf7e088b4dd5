//! The handle for all queues.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use distribute::{Message, Node};

use super::protocol::Command;
use super::requests::Requests;
use super::sending::Destination;
use super::server::Server;
use super::{Consumer, Queue, QueueError, QueueHosting, QueueStats, Sending};
use crate::store::Store;

/// The queues of a cluster, as one node sees them. Cheap to create and to clone. It does not keep the node running.
///
/// Each request waits up to 15 s for a host, or for [`Config::call_timeout`](distribute::Config::call_timeout) if that is
/// longer. If its future is dropped, it may still take effect.
#[derive(Clone)]
pub struct Queues {
    requests: Requests,
    server: Arc<Server>,
}

impl Queues {
    /// Returns the handle of a node. Senders and workers need no store.
    pub fn new(node: &Node) -> Self {
        Self { requests: Requests::of(node), server: node.extension(Server::default) }
    }

    /// Lets this node host its share of all queues, until it drains or shuts down. Await the returned [`QueueHosting`].
    ///
    /// All hosts must use the same store, which entities can share. Hosts do not need the types of the messages.
    pub fn host(&self, store: impl Store) -> QueueHosting {
        QueueHosting::new(self.requests.node(), Arc::new(store), self.server.clone())
    }

    /// Sends a message. Await the returned [`Sending`], which ends when the message is stored.
    ///
    /// The messages of one key are handled one after another, so choose the narrowest key whose order matters, such as a
    /// customer. A key has up to 255 bytes, and an encoded message up to 1 MiB.
    pub fn send<T: Message>(&self, queue: Queue<T>, key: impl fmt::Display, message: &T) -> Sending {
        Sending::encode(&self.requests, Destination::Queue, &queue, &key, message)
    }

    /// Returns the handle of a consumer, whose name has 1 to 128 visible ASCII characters. A queue has up to 16.
    ///
    /// If the hosts use a [`RemoteStore`](crate::RemoteStore), each consumer also needs 1 MiB of the `max_message_size`
    /// of these nodes, so a low setting allows fewer consumers.
    pub fn consumer<T: Message>(&self, queue: Queue<T>, name: impl Into<String>) -> Consumer<T> {
        Consumer::new(&self.requests, queue.name(), name.into())
    }

    /// Returns the state of a queue and of its consumers.
    ///
    /// # Errors
    /// [`QueueError`] if a host does not respond, or cannot read its part of the queue.
    pub async fn stats<T>(&self, queue: Queue<T>) -> Result<QueueStats, QueueError> {
        self.requests.stats(queue.name()).await
    }

    /// Stores the limit for the largest backlog and all dead letters of a queue, in bytes. The default is 256 MiB. The
    /// setting is kept in the store, so you need to set it only once.
    ///
    /// Each of the 16 [sections](crate::queue#sections) of the queue has an equal part of the limit, and one key can
    /// use only the part of its section, by default 16 MiB. Beyond that, a send fails with [`QueueError::Full`], which
    /// names the slowest consumer. Sends from the handler of a job may use twice the size. A message counts with its
    /// key, the shape of its type and 56 bytes.
    ///
    /// If a few keys have filled a section, its other keys can still send. For them, the messages of each key that
    /// takes about 25% of the section or more do not count, up to twice the size of the section.
    ///
    /// Delayed messages have a separate limit of the same size. They join the backlog when they are due even if it is
    /// full, so a delayed send also fails with `Full` while the backlog has twice its size.
    ///
    /// # Errors
    /// [`QueueError`] if a host cannot store the setting.
    pub async fn set_max_size<T>(&self, queue: Queue<T>, bytes: u64) -> Result<(), QueueError> {
        self.requests.change(queue.name(), Command::SetMaxSize(bytes)).await
    }

    /// Stores the age up to which a queue keeps finished messages for new consumers. The default is 24 hours. They are removed
    /// sooner if the queue or the store needs their space. Unfinished messages never expire.
    ///
    /// # Errors
    /// [`QueueError`] if a host cannot store the setting.
    pub async fn set_retention<T>(&self, queue: Queue<T>, retention: Duration) -> Result<(), QueueError> {
        self.requests
            .change(queue.name(), Command::SetRetention(retention.as_millis().try_into().unwrap_or(u64::MAX)))
            .await
    }
}

impl fmt::Debug for Queues {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Queues").finish_non_exhaustive()
    }
}
