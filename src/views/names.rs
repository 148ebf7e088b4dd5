//! The names of the cluster, as handles see them.
//!
//! The node task writes changes in the order of the registry, and handles read them. Each scope has its own
//! [`NameTable`], which is sharded so that lookups rarely contend with writes. Subscribers are indexed by name and
//! family, so a change costs time only for its own subscribers.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use tokio::sync::{Notify, watch};

use crate::error::RegistryError;
use crate::event_log::target;
use crate::id::{MailboxId, NodeId};
use crate::names::SEPARATOR;
use crate::proto::node::directory::RegistryStats;
use crate::proto::node::directory::RegistryStatus;
use crate::proto::registry::{NameChangeReason, NameOwner};
use crate::util::sync::lock;
use crate::util::trees::IntoTree;
use crate::views::subscription::{Event, Queue, Subscribers, Subscription};
use crate::wire::directory::Text;

/// A name and its owner, as one node sees them.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NameEntry {
    /// The name.
    pub name: Arc<str>,
    /// The mailbox that owns the name.
    pub owner: MailboxId,
    /// Tag of the messages that the mailbox accepts: see [`Message::tag`](crate::Message::tag).
    pub tag: Arc<str>,
    /// Metadata from the registration or its latest update.
    pub metadata: Bytes,
}

impl NameEntry {
    pub(crate) fn new(name: Text, owner: &NameOwner) -> Self {
        Self { name, owner: owner.mailbox_id.clone(), tag: owner.tag.clone(), metadata: owner.metadata.clone() }
    }
}

/// A change of one name.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NameChange {
    /// The name.
    pub name: Arc<str>,
    /// Previous owner; `None` if the name had no owner.
    pub before: Option<NameEntry>,
    /// New owner; `None` if the name has no owner now.
    pub after: Option<NameEntry>,
    /// Reason for the change.
    pub reason: NameChangeReason,
}

/// Event of a subscription to names. The snapshot contains all selected names that have an owner, sorted by name.
pub type NameEvent = Event<Vec<NameEntry>, NameChange>;

/// Event in the queue of a subscriber. A snapshot that follows `Lagged` is `None` and taken when it is read, so that a
/// slow subscriber does not receive all names again after every few changes. Changes are shared by all subscribers.
type QueuedNameEvent = Event<Option<Vec<NameEntry>>, Arc<NameChange>>;

/// The names that a node knows.
#[derive(Debug)]
pub(crate) struct NameView {
    /// Tables by scope. The default scope always exists; its name is empty.
    tables: BTreeMap<Text, Arc<NameTable>>,
    readiness: watch::Sender<Readiness>,
    /// A copy that each broadcast reads.
    has_synced: AtomicBool,
    status: Mutex<RegistryStatus>,
    counters: NameCounters,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Readiness {
    Starting,
    Ready,
    Stopped,
}

#[derive(Debug, Default)]
struct NameCounters {
    changes: AtomicU64,
    conflicts: AtomicU64,
    lost: AtomicU64,
    resolver_failures: AtomicU64,
    lagged: AtomicU64,
}

fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

impl NameView {
    /// Creates tables for the default scope and `scopes`, with a limit on the unread events of each subscriber.
    pub(crate) fn new(event_capacity: usize, scopes: impl IntoIterator<Item = Text>) -> Self {
        let scopes = scopes.into_iter().chain([Text::from("")]);
        Self {
            tables: scopes.map(|scope| (scope.clone(), Arc::new(NameTable::new(scope, event_capacity)))).into_tree(),
            has_synced: AtomicBool::new(false),
            readiness: watch::Sender::new(Readiness::Starting),
            status: Mutex::default(),
            counters: NameCounters::default(),
        }
    }

    /// Returns the names of a scope, if this node belongs to it.
    pub(crate) fn table(&self, scope: &str) -> Option<&Arc<NameTable>> {
        self.tables.get(scope)
    }

    /// Returns the scopes of this node in ascending order. The default scope has an empty name.
    #[cfg(feature = "macros")]
    pub(crate) fn scopes(&self) -> Vec<String> {
        self.tables.keys().map(ToString::to_string).collect()
    }

    /// Keeps a copy of the names of this node, which is about to withdraw them.
    pub(crate) fn remember_own(&self, own: &NodeId) {
        for table in self.tables.values() {
            let mut withdrawn = lock(&table.withdrawn);
            for shard in &table.shards {
                let shard = shard.read().unwrap_or_else(PoisonError::into_inner);
                let of_node = shard.iter().filter(|(_, owner)| owner.mailbox_id.node() == own);
                withdrawn.extend(of_node.map(|(name, owner)| (name.clone(), owner.clone())));
            }
        }
    }

    pub(crate) fn resolver_failed(&self) {
        count(&self.counters.resolver_failures);
    }

    /// Adds the counters of visible changes to the counters of the protocols.
    pub(crate) fn add_counters(&self, stats: RegistryStats) -> RegistryStats {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let NameCounters { changes, conflicts, lost, resolver_failures, lagged } = &self.counters;
        RegistryStats {
            changes: load(changes),
            conflicts: load(conflicts),
            lost: load(lost),
            resolver_failures: load(resolver_failures),
            lagged: load(lagged),
            ..stats
        }
    }

    /// Applies changes from the registry, in its order. Changes without a visible effect are ignored.
    pub(crate) fn apply(&self, scope: &str, name: Text, owner: Option<NameOwner>, reason: NameChangeReason) {
        if let Some(table) = self.tables.get(scope) {
            table.apply(&name, owner, reason, &self.counters);
        }
    }

    /// Ends a registration of this node, whether or not its mailbox was the visible owner.
    pub(crate) fn on_registration_ended(&self, scope: &str, name: &str, serial: u64) {
        let registration =
            self.tables.get(scope).and_then(|table| lock(&table.registrations).remove(&(serial, name.into())));
        if let Some(registration) = registration {
            registration.end(RegistrationStatus::Ended);
        }
    }

    /// Ends a registration of this node that lost a conflict. Returns true if its mailbox must be closed.
    pub(crate) fn on_name_lost(&self, scope: &str, name: &str, serial: u64, winner: MailboxId) -> bool {
        let registration =
            self.tables.get(scope).and_then(|table| lock(&table.registrations).remove(&(serial, name.into())));
        let Some(registration) = registration else { return false };
        tracing::warn!(target: target::CONFLICT, scope, name, mailbox = serial, %winner, "name lost in conflict");
        count(&self.counters.lost);
        registration.end(RegistrationStatus::Lost(winner));
        registration.closes_mailbox
    }

    /// Ends the registrations of a closed mailbox of this node.
    pub(crate) fn mailbox_closed(&self, serial: u64) {
        for table in self.tables.values() {
            let mut registrations = lock(&table.registrations);
            if registrations.is_empty() {
                continue;
            }
            let is_of_mailbox = |(other, _): &(u64, Text)| *other == serial;
            let names: Vec<_> = registrations
                .range((serial, Text::from(""))..)
                .map(|(key, _)| key)
                .take_while(|key| is_of_mailbox(key))
                .cloned()
                .collect();
            let ended: Vec<_> = names.iter().filter_map(|name| registrations.remove(name)).collect();
            drop(registrations);
            for registration in &ended {
                registration.end(RegistrationStatus::Ended);
            }
        }
    }

    /// Called when this node has synced the names and groups of the cluster.
    pub(crate) fn set_ready(&self) {
        self.has_synced.store(true, Ordering::Release);
        self.readiness.send_if_modified(|readiness| {
            let is_starting = *readiness == Readiness::Starting;
            if is_starting {
                *readiness = Readiness::Ready;
            }
            is_starting
        });
    }

    pub(crate) fn set_status(&self, status: RegistryStatus) {
        *lock(&self.status) = status;
    }

    pub(crate) fn status(&self) -> RegistryStatus {
        lock(&self.status).clone()
    }

    pub(crate) fn is_ready(&self) -> bool {
        *self.readiness.borrow() == Readiness::Ready
    }

    /// Returns whether the node is ready, or has been.
    #[inline]
    pub(crate) fn has_synced(&self) -> bool {
        self.has_synced.load(Ordering::Acquire)
    }

    /// Waits until the node is ready or has stopped.
    pub(crate) async fn wait_ready(&self) -> Result<(), RegistryError> {
        let mut readiness = self.readiness.subscribe();
        match readiness.wait_for(|readiness| *readiness != Readiness::Starting).await.as_deref() {
            Ok(Readiness::Ready) => Ok(()),
            _ => Err(RegistryError::Shutdown),
        }
    }

    /// Called when the node has stopped: removes all names. Subscriptions end after their remaining events.
    pub(crate) fn close(&self) {
        self.readiness.send_replace(Readiness::Stopped);
        self.tables.values().for_each(|table| table.close());
    }
}

/// Number of shards, each with its own lock. Must be a power of two.
const SHARDS: usize = 64;

/// Maximum number of tags that are shared between names.
const MAX_SHARED_TAGS: usize = 64;

/// The names of one scope.
#[derive(Debug)]
pub(crate) struct NameTable {
    scope: Text,
    event_capacity: usize,
    /// Tags that many names share. Lookups compare the tag, and a shared one is likely to be in the processor's cache.
    tags: Mutex<BTreeSet<Text>>,
    /// Names come from peers, so they are hashed with a random key to prevent deliberate collisions.
    hasher: RandomState,
    shards: Box<[RwLock<HashMap<Text, NameOwner, RandomState>>]>,
    /// The keys of all shards. No other lock follows this one.
    ordered: Mutex<BTreeSet<Text>>,
    /// Locked during each change, so that a snapshot never contains half of one.
    subscribers: Mutex<NameSubscribers>,
    /// Registrations of this node, by mailbox and name.
    registrations: Mutex<BTreeMap<(u64, Text), Arc<LocalRegistration>>>,
    /// The names that this node has had when it began to stop.
    withdrawn: Mutex<BTreeMap<Text, NameOwner>>,
}

impl NameTable {
    fn new(scope: Text, event_capacity: usize) -> Self {
        let hasher = RandomState::new();
        Self {
            scope,
            event_capacity,
            tags: Mutex::default(),
            shards: (0..SHARDS).map(|_| RwLock::new(HashMap::with_hasher(hasher.clone()))).collect(),
            hasher,
            ordered: Mutex::default(),
            subscribers: Mutex::default(),
            registrations: Mutex::default(),
            withdrawn: Mutex::default(),
        }
    }

    pub(crate) fn scope(&self) -> &Text {
        &self.scope
    }

    fn shard(&self, name: &str) -> &RwLock<HashMap<Text, NameOwner, RandomState>> {
        // The map itself uses the lowest and the highest bits of the hash.
        &self.shards[(self.hasher.hash_one(name) >> 40) as usize % SHARDS]
    }

    /// Calls `read` with the owner of a name, if it has one.
    pub(crate) fn with_owner<T>(&self, name: &str, read: impl FnOnce(&NameOwner) -> T) -> Option<T> {
        self.shard(name).read().unwrap_or_else(PoisonError::into_inner).get(name).map(read)
    }

    /// Like [`with_owner`](Self::with_owner). If `accepts_withdrawn`, a free name leads to its former owner on this node.
    pub(crate) fn with_callee<T>(
        &self,
        name: &str,
        accepts_withdrawn: bool,
        read: impl Fn(&NameOwner) -> T,
    ) -> Option<T> {
        match self.with_owner(name, &read) {
            None if accepts_withdrawn => lock(&self.withdrawn).get(name).map(read),
            found => found,
        }
    }

    /// Returns all names that have an owner, sorted by name.
    pub(crate) fn entries(&self) -> Vec<NameEntry> {
        self.page("", None, usize::MAX).0
    }

    /// Returns up to `limit` names with a prefix in ascending order, and the position of further ones.
    pub(crate) fn page(&self, prefix: &str, after: Option<&str>, limit: usize) -> (Vec<NameEntry>, Option<Text>) {
        let start = after.filter(|after| *after >= prefix).map_or(Bound::Included(prefix), Bound::Excluded);
        let ordered = lock(&self.ordered);
        let names = ordered.range::<str, _>((start, Bound::Unbounded)).take_while(|name| name.starts_with(prefix));
        let names: Vec<_> = names.take(limit).cloned().collect();
        drop(ordered);
        let next = names.last().filter(|_| names.len() == limit).cloned();
        let entry = |name: Text| self.with_owner(&name, |owner| NameEntry::new(name.clone(), owner));
        (names.into_iter().filter_map(entry).collect(), next)
    }

    /// Returns the number of names that have an owner.
    pub(crate) fn len(&self) -> usize {
        lock(&self.ordered).len()
    }

    /// Replaces the tag with the shared copy, if there is one.
    fn intern_tag(&self, tag: &mut Text) {
        let mut tags = lock(&self.tags);
        match tags.get(tag) {
            Some(shared) => *tag = shared.clone(),
            None if tags.len() < MAX_SHARED_TAGS => drop(tags.insert(tag.clone())),
            None => {}
        }
    }

    fn apply(&self, name: &Text, mut owner: Option<NameOwner>, reason: NameChangeReason, counters: &NameCounters) {
        let mut subscribers = lock(&self.subscribers);
        if subscribers.is_closed {
            return;
        }
        if let Some(owner) = &mut owner {
            self.intern_tag(&mut owner.tag);
        }
        let after = owner.as_ref().map(|owner| NameEntry::new(name.clone(), owner));
        let mut shard = self.shard(name).write().unwrap_or_else(PoisonError::into_inner);
        let before = match owner {
            // An existing entry keeps its key.
            Some(owner) => match shard.get_mut(&**name) {
                Some(existing) => Some(std::mem::replace(existing, owner)),
                None => shard.insert(name.clone(), owner),
            },
            None => shard.remove(&**name),
        };
        drop(shard);
        let before = before.map(|before| NameEntry::new(name.clone(), &before));
        match (&before, &after) {
            (None, Some(_)) => _ = lock(&self.ordered).insert(name.clone()),
            (Some(_), None) => _ = lock(&self.ordered).remove(name),
            _ => {}
        }
        if before == after {
            return;
        }
        count(&counters.changes);
        if reason == NameChangeReason::Conflict {
            count(&counters.conflicts);
        }
        if let Some(before) = &before
            && after.as_ref().is_none_or(|after| after.owner != before.owner)
        {
            self.on_owner_removed(before, reason);
        }
        if !subscribers.is_empty() {
            let change = Arc::new(NameChange { name: name.clone(), before, after, reason });
            counters.lagged.fetch_add(subscribers.publish(&change, self.event_capacity), Ordering::Relaxed);
        }
    }

    /// Ends the registration of this node, if any, whose owner was removed. Registrations that lost a conflict are
    /// ended separately.
    fn on_owner_removed(&self, before: &NameEntry, reason: NameChangeReason) {
        if matches!(reason, NameChangeReason::Conflict | NameChangeReason::Synced) {
            return;
        }
        let mut registrations = lock(&self.registrations);
        let key = (before.owner.serial(), before.name.clone());
        let is_own =
            |registration: &Arc<LocalRegistration>| registration.mailbox_id.node().name() == before.owner.node().name();
        let ended = if registrations.get(&key).is_some_and(is_own) { registrations.remove(&key) } else { None };
        drop(registrations);
        if let Some(registration) = ended {
            registration.end(RegistrationStatus::Ended);
        }
    }

    pub(crate) fn subscribe(self: &Arc<Self>, names: NameSelector) -> Subscription<NameEvent> {
        let mut subscribers = lock(&self.subscribers);
        if subscribers.is_closed {
            return Subscription::ended();
        }
        let queue = subscribers.entry(&names).add(Some(Event::Snapshot(Some(self.snapshot(&names)))));
        let subscriber = NameSubscriber { table: self.clone(), names, queue };
        Subscription::new(move |context| subscriber.poll_next(context))
    }

    fn snapshot(&self, selector: &NameSelector) -> Vec<NameEntry> {
        match selector {
            NameSelector::Name(name) => {
                self.with_owner(name, |owner| NameEntry::new(name.clone(), owner)).into_iter().collect()
            }
            NameSelector::Family(prefix) => self.page(prefix, None, usize::MAX).0,
            NameSelector::All => self.entries(),
        }
    }

    fn close(&self) {
        let mut subscribers = lock(&self.subscribers);
        subscribers.is_closed = true;
        for shard in &self.shards {
            shard.write().unwrap_or_else(PoisonError::into_inner).clear();
        }
        lock(&self.ordered).clear();
        subscribers.close();
        drop(subscribers);
        for registration in std::mem::take(&mut *lock(&self.registrations)).into_values() {
            registration.end(RegistrationStatus::Ended);
        }
    }

    /// Adds a registration before it is requested, so that even an immediate loss finds it.
    pub(crate) fn claim(
        self: &Arc<Self>,
        name: Text,
        mailbox_id: MailboxId,
        closes_mailbox: bool,
    ) -> PendingRegistration {
        let mut registrations = lock(&self.registrations);
        let registration = registrations.entry((mailbox_id.serial(), name.clone())).or_insert_with(|| {
            let state = RegistrationState { status: RegistrationStatus::Pending, ended: None };
            Arc::new(LocalRegistration { mailbox_id, closes_mailbox, state: Mutex::new(state) })
        });
        PendingRegistration { table: self.clone(), name, registration: registration.clone() }
    }
}

/// Names of a subscription.
#[derive(Clone, Debug)]
pub(crate) enum NameSelector {
    Name(Text),
    /// All names with this prefix, which ends with the separator.
    Family(Text),
    All,
}

/// Subscribers to the names of one scope. Each removes itself when it is dropped.
#[derive(Debug, Default)]
struct NameSubscribers {
    names: HashMap<Text, Subscribers<QueuedNameEvent>>,
    families: HashMap<Text, Subscribers<QueuedNameEvent>>,
    all: Subscribers<QueuedNameEvent>,
    is_closed: bool,
}

impl NameSubscribers {
    fn is_empty(&self) -> bool {
        self.names.is_empty() && self.families.is_empty() && self.all.is_empty()
    }

    /// Publishes a change to the subscribers of its name. Returns the number of subscribers that were too slow.
    fn publish(&mut self, change: &Arc<NameChange>, capacity: usize) -> u64 {
        let Self { names, families, all, .. } = self;
        let name = &*change.name;
        let mut publish = |to: &mut Subscribers<_>| to.publish(change, capacity, || None);
        let mut lagged = publish(all) + names.get_mut(name).map_or(0, &mut publish);
        if !families.is_empty() {
            for (at, separator) in name.match_indices(SEPARATOR) {
                lagged += families.get_mut(&name[..at + separator.len()]).map_or(0, &mut publish);
            }
        }
        lagged
    }

    fn entry(&mut self, names: &NameSelector) -> &mut Subscribers<QueuedNameEvent> {
        match names {
            NameSelector::Name(name) => self.names.entry(name.clone()).or_default(),
            NameSelector::Family(prefix) => self.families.entry(prefix.clone()).or_default(),
            NameSelector::All => &mut self.all,
        }
    }

    fn remove(&mut self, names: &NameSelector) {
        let (map, key) = match names {
            NameSelector::Name(name) => (&mut self.names, name),
            NameSelector::Family(prefix) => (&mut self.families, prefix),
            NameSelector::All => {
                self.all.remove();
                return;
            }
        };
        if map.get_mut(key).is_some_and(Subscribers::remove) {
            map.remove(key);
        }
    }

    fn close(&mut self) {
        let Self { names, families, all, .. } = self;
        let indexed = names.drain().chain(families.drain());
        indexed.for_each(|(_, mut subscribers)| subscribers.close());
        all.close();
    }
}

/// A subscription to names.
struct NameSubscriber {
    table: Arc<NameTable>,
    names: NameSelector,
    queue: Arc<Queue<QueuedNameEvent>>,
}

impl NameSubscriber {
    fn poll_next(&self, context: &mut Context<'_>) -> Poll<Option<NameEvent>> {
        let Some(event) = ready!(self.queue.poll_next(context)) else { return Poll::Ready(None) };
        Poll::Ready(Some(match event {
            Event::Snapshot(Some(entries)) => Event::Snapshot(entries),
            Event::Snapshot(None) => {
                // The lock prevents changes, and the snapshot includes all queued ones.
                let _subscribers = lock(&self.table.subscribers);
                self.queue.clear();
                Event::Snapshot(self.table.snapshot(&self.names))
            }
            Event::Change(change) => Event::Change(Arc::unwrap_or_clone(change)),
            Event::Lagged => Event::Lagged,
        }))
    }
}

impl Drop for NameSubscriber {
    fn drop(&mut self) {
        lock(&self.table.subscribers).remove(&self.names);
    }
}

/// A registration of this node.
#[derive(Debug)]
pub(crate) struct LocalRegistration {
    mailbox_id: MailboxId,
    closes_mailbox: bool,
    state: Mutex<RegistrationState>,
}

#[derive(Debug)]
struct RegistrationState {
    status: RegistrationStatus,
    /// Notified when the registration ends. Created for the first waiting task.
    ended: Option<Arc<Notify>>,
}

/// Status of a registration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RegistrationStatus {
    Pending,
    Granted,
    /// The name belongs to this other mailbox after a conflict.
    Lost(MailboxId),
    /// The name was released, or the mailbox was closed.
    Ended,
}

impl LocalRegistration {
    pub(crate) fn mailbox_id(&self) -> &MailboxId {
        &self.mailbox_id
    }

    pub(crate) fn status(&self) -> RegistrationStatus {
        lock(&self.state).status.clone()
    }

    fn end(&self, status: RegistrationStatus) {
        let mut state = lock(&self.state);
        state.status = status;
        if let Some(ended) = state.ended.take() {
            ended.notify_waiters();
        }
    }

    /// Waits until the registration ends. Returns the new owner if the name was lost in a conflict.
    pub(crate) async fn ended(&self) -> Option<MailboxId> {
        loop {
            let ended = lock(&self.state).ended.get_or_insert_with(Arc::default).clone();
            let notified = ended.notified();
            match self.status() {
                RegistrationStatus::Pending | RegistrationStatus::Granted => notified.await,
                RegistrationStatus::Lost(winner) => return Some(winner),
                RegistrationStatus::Ended => return None,
            }
        }
    }
}

/// A requested registration. Dropping it removes the registration, unless it was granted meanwhile.
#[derive(Debug)]
pub(crate) struct PendingRegistration {
    table: Arc<NameTable>,
    name: Text,
    registration: Arc<LocalRegistration>,
}

impl PendingRegistration {
    /// Marks the registration as granted.
    pub(crate) fn granted(self) -> Arc<LocalRegistration> {
        let mut state = lock(&self.registration.state);
        if state.status == RegistrationStatus::Pending {
            state.status = RegistrationStatus::Granted;
        }
        drop(state);
        self.registration.clone()
    }
}

impl Drop for PendingRegistration {
    fn drop(&mut self) {
        let mut registrations = lock(&self.table.registrations);
        let key = (self.registration.mailbox_id.serial(), self.name.clone());
        // A concurrent request for the same registration keeps it. With two references, only the table and this value
        // refer to it.
        let is_last = Arc::strong_count(&self.registration) == 2;
        let is_owner =
            self.table.with_owner(&self.name, |owner| owner.mailbox_id == self.registration.mailbox_id) == Some(true);
        if is_last && !is_owner && self.registration.status() == RegistrationStatus::Pending {
            registrations.remove(&key);
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
