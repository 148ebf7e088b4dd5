//! The context of a running method.

use std::any::Any;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use distribute::Node;
use tokio::sync::watch;

use crate::host::Phase;
use crate::key::Key;

/// Values that all entities of a host share, each of another type.
pub(crate) type SharedValues = Arc<[Box<dyn Any + Send + Sync>]>;

/// The surroundings of an entity. A method gets it as its first argument: `context: &EntityContext`.
///
/// [`CallContext::current`](distribute::CallContext::current) returns the caller, the deadline and the trace context.
pub struct EntityContext {
    key: Key,
    node: Node,
    epoch: u64,
    shared: SharedValues,
    is_deleted: AtomicBool,
}

impl EntityContext {
    pub(crate) fn new(key: Key, node: Node, epoch: u64, shared: SharedValues) -> Self {
        Self { key, node, epoch, shared, is_deleted: AtomicBool::new(false) }
    }

    /// Returns the key of this entity.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Returns the node that hosts this entity.
    pub fn node(&self) -> &Node {
        &self.node
    }

    /// Returns the fencing token of this entity, which increases each time its shard gets an owner.
    ///
    /// Only the state is fenced by the store. Send the epoch to other resources that can reject older ones for this key.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Returns the value of this type that was passed to [`Hosting::shared`](crate::Hosting::shared).
    pub fn shared<T: Any>(&self) -> Option<&T> {
        self.shared.iter().rev().find_map(|value| value.downcast_ref())
    }

    /// Deletes the state when this method returns, before its response. The next call finds the `Default`. Has no effect
    /// in `activated`.
    pub fn delete(&self) {
        self.is_deleted.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_deleted(&self) -> bool {
        self.is_deleted.load(Ordering::Relaxed)
    }
}

impl fmt::Debug for EntityContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EntityContext").field("key", &self.key).field("epoch", &self.epoch).finish_non_exhaustive()
    }
}

/// The entity whose method or hook is running.
pub(crate) struct Running {
    pub(crate) kind: &'static str,
    pub(crate) key: Key,
    pub(crate) phase: watch::Receiver<Phase>,
}

tokio::task_local! {
    pub(crate) static RUNNING: Running;
}
