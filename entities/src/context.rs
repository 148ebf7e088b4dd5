//! The context of a running method.

use std::any::Any;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::SystemTime;

use distribute::Node;
use tokio::sync::watch;

use crate::host::Phase;
use crate::key::Key;

/// Values that all entities of a host share.
#[derive(Clone)]
pub(crate) struct Environment {
    /// A later value replaces an earlier one of its type.
    pub(crate) values: Vec<Arc<dyn Any + Send + Sync>>,
    pub(crate) clock: Arc<dyn Fn() -> SystemTime + Send + Sync>,
}

impl Default for Environment {
    fn default() -> Self {
        Self { values: Vec::new(), clock: Arc::new(SystemTime::now) }
    }
}

/// The surroundings of an entity. A method gets it as its first argument: `context: &EntityContext`.
///
/// [`CallContext::current`](distribute::CallContext::current) returns the caller, the deadline and the trace context.
pub struct EntityContext {
    key: Key,
    node: Node,
    epoch: u64,
    environment: Arc<Environment>,
    is_deleted: AtomicBool,
}

impl EntityContext {
    pub(crate) fn new(key: Key, node: Node, epoch: u64, environment: Arc<Environment>) -> Self {
        Self { key, node, epoch, environment, is_deleted: AtomicBool::new(false) }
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
        self.environment.values.iter().rev().find_map(|value| value.downcast_ref())
    }

    /// Returns the time by which this host runs timers: that of the system, or of [`Hosting::clock`](crate::Hosting::clock).
    pub fn now(&self) -> SystemTime {
        (self.environment.clock)()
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
