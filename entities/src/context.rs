//! The context of a running method.

use std::any::Any;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::{Instant, SystemTime};

use distribute::{Message, Node};
use tokio::sync::watch;

use crate::key::Key;
use crate::lock;
use crate::phase::Phase;
use crate::queue::Queue;
use crate::queue::outgoing::Outgoing;

/// Values that all entities of a host share.
#[derive(Clone)]
pub(crate) struct Environment {
    /// A later value replaces an earlier one of its type.
    pub(crate) values: Vec<Arc<dyn Any + Send + Sync>>,
    pub(crate) clock: Arc<dyn Fn() -> SystemTime + Send + Sync>,
}

impl Environment {
    pub(crate) fn new(node: Option<&Node>) -> Self {
        let is_virtual = node.is_some_and(|node| node.lease_clock().is_virtual());
        Self { values: Vec::new(), clock: Arc::new(if is_virtual { virtual_time } else { SystemTime::now }) }
    }
}

/// Returns a time of day that follows the clock of tokio. All hosts of the process get the same one.
fn virtual_time() -> SystemTime {
    static ORIGIN: LazyLock<(SystemTime, Instant)> = LazyLock::new(|| (SystemTime::now(), Instant::now()));
    let (time, instant) = *ORIGIN;
    let now = tokio::time::Instant::now().into_std();
    time + now.saturating_duration_since(instant) - instant.saturating_duration_since(now)
}

/// The surroundings of an entity. A method gets it as its first argument: `context: &EntityContext`.
///
/// [`CallContext::current`](distribute::CallContext::current) returns the caller, the deadline and the trace context.
pub struct EntityContext {
    key: Key,
    /// `None` in a unit test.
    node: Option<Node>,
    epoch: u64,
    environment: Arc<Environment>,
    is_deleted: AtomicBool,
    after_save: Mutex<Vec<AfterSave>>,
    outgoing: Mutex<Outgoing>,
}

pub(crate) type AfterSave = Box<dyn FnOnce() + Send>;

impl EntityContext {
    pub(crate) fn new(key: Key, node: Option<Node>, epoch: u64, environment: Arc<Environment>) -> Self {
        Self {
            key,
            node,
            epoch,
            environment,
            is_deleted: AtomicBool::new(false),
            after_save: Mutex::default(),
            outgoing: Mutex::default(),
        }
    }

    /// Returns a context for a unit test that calls methods directly. It has the epoch 1, no node, and never saves.
    pub fn for_test(key: impl fmt::Display) -> Self {
        Self::new(Key::format(&key), None, 1, Arc::new(Environment::new(None)))
    }

    /// Adds a value for [`shared`](Self::shared) to the context of a test.
    #[must_use]
    pub fn with_shared(mut self, value: impl Any + Send + Sync) -> Self {
        Arc::make_mut(&mut self.environment).values.push(Arc::new(value));
        self
    }

    /// Sets the result of [`now`](Self::now) in the context of a test.
    #[must_use]
    pub fn with_now(mut self, now: SystemTime) -> Self {
        Arc::make_mut(&mut self.environment).clock = Arc::new(move || now);
        self
    }

    /// Returns the key of this entity.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Returns the node that hosts this entity.
    ///
    /// # Panics
    /// Panics in a context [for a test](Self::for_test).
    pub fn node(&self) -> &Node {
        self.node.as_ref().expect("the context of a unit test has no node; host the entity with a `MemoryStore`")
    }

    /// Returns the fencing token of this entity, which increases each time its shard gets an owner.
    ///
    /// Only the state is fenced by the store. Send the epoch to other resources that can reject older ones for this key.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Returns the value of this type that was passed to [`Hosting::shared`](crate::Hosting::shared).
    ///
    /// Here the hook `activated` uses it to fill a field that is not stored:
    ///
    /// ```rust
    /// use distribute::Message;
    /// use distribute_entities::{EntityContext, entity};
    /// use serde::{Deserialize, Serialize};
    ///
    /// /// Given to the host with `.shared(Prices { .. })`.
    /// struct Prices { per_item: u64 }
    ///
    /// #[derive(Default, Serialize, Deserialize, Message)]
    /// #[message(tag = "shop.cart")]
    /// struct Cart {
    ///     items: Vec<String>,
    ///     #[serde(skip)]
    ///     per_item: u64,
    /// }
    ///
    /// #[entity]
    /// impl Cart {
    ///     /// Runs after the state is loaded or created.
    ///     fn activated(&mut self, context: &EntityContext) -> Result<(), &'static str> {
    ///         self.per_item = context.shared::<Prices>().ok_or("the host has no prices")?.per_item;
    ///         Ok(())
    ///     }
    ///
    ///     #[idempotent] // repeated on the next host if this one fails
    ///     fn items(&self) -> Vec<String> {
    ///         self.items.clone()
    ///     }
    /// }
    /// ```
    pub fn shared<T: Any>(&self) -> Option<&T> {
        self.environment.values.iter().rev().find_map(|value| value.downcast_ref())
    }

    /// Returns the time by which this host runs timers: that of the system, or of [`Hosting::clock`](crate::Hosting::clock).
    ///
    /// On an in-memory network, it follows the clock of tokio. Credentials of guests do not, so revoke them with `SystemTime::now()`.
    pub fn now(&self) -> SystemTime {
        (self.environment.clock)()
    }

    /// Deletes the state when this method returns, before its response. The next call finds the `Default`. Has no effect
    /// in `activated`.
    pub fn delete(&self) {
        self.is_deleted.store(true, Ordering::Relaxed);
    }

    /// Returns whether [`delete`](Self::delete) was called.
    pub fn is_deleted(&self) -> bool {
        self.is_deleted.load(Ordering::Relaxed)
    }

    /// Runs a function once the state after this method is saved, also with [`save_every`](crate::Hosting::save_every). It is
    /// dropped if the method or the save fails. A crash can lose it, so use a timer or [`send`](Self::send) for an effect
    /// that must happen.
    ///
    /// The functions of an entity run in their order. They must not block, and may spawn tasks.
    ///
    /// ```
    /// fn add_points(total: &mut u32, context: &distribute_entities::EntityContext, points: u32) {
    ///     *total += points;
    ///     context.after_save(move || println!("{points} more points are stored"));
    /// }
    /// ```
    pub fn after_save(&self, effect: impl FnOnce() + Send + 'static) {
        lock(&self.after_save).push(Box::new(effect));
    }

    /// Sends a message to a [queue](crate::queue). It is stored together with the state after this method, or not at
    /// all. Like the state, it is also stored if the method returns an `Err`.
    ///
    /// The response waits for that save, also with [`save_every`](crate::Hosting::save_every). The host then forwards
    /// the message. While the queue is full or unreachable, the message waits in the store of the entity, in its
    /// *outbox*. The messages of one entity to one key keep their order.
    /// [`Entities::refused`](crate::Entities::refused) lists the messages that cannot be forwarded for a lasting
    /// reason. To send later, call this from a [timer](macro@crate::entity#timers).
    ///
    /// If the message cannot be accepted, **the call fails with `Aborted` and its change is discarded**. That happens if:
    /// - the key has more than 255 bytes, or the message cannot be encoded or has more than 1 MiB
    /// - the messages of this method have more than 4 MiB, or more than half of the node's `max_message_size`
    /// - this kind has 64 MiB of messages for the queue on this host
    /// - the store lacks [records](crate::store::Store::save_with_records)
    pub fn send<T: Message>(&self, queue: Queue<T>, key: impl fmt::Display, message: &T) {
        let outgoing = Outgoing::encode(&queue, &key, message, self.node.as_ref());
        lock(&self.outgoing).append(outgoing);
    }

    /// Returns the keys and messages that were [sent](Self::send) to a queue with this context, for a test.
    ///
    /// # Panics
    /// Panics if a message was invalid, or had another type.
    pub fn sent<T: Message>(&self, queue: Queue<T>) -> Vec<(String, T)> {
        lock(&self.outgoing).decode(&queue).expect("the sent messages are valid")
    }

    pub(crate) fn take_outgoing(&self) -> Outgoing {
        std::mem::take(&mut lock(&self.outgoing))
    }

    pub(crate) fn take_after_save(&self) -> Vec<AfterSave> {
        std::mem::take(&mut lock(&self.after_save))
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
