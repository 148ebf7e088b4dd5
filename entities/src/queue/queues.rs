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

    /// Stores the limit for the largest backlog and all dead letters of a queue, in bytes. The default is 256 MiB.
    ///
    /// Keys hash to 16 *sections*, and each has a sixteenth of the limit. A section refuses senders once it has reached that,
    /// and handlers of messages at twice the size. A message counts with its key, the shape of its type and 56 bytes.
    ///
    /// If one or a few keys have filled a section, up to twice its size does not count for the other keys. Delayed messages
    /// have a limit of the same size.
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
