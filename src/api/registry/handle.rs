use std::fmt;
use std::sync::Arc;

use crate::api::message::mailbox::Address;
use crate::api::message::types::{Message, has_tag, schema};
use crate::api::node::operation::Operation;
use crate::api::registry::filter::NameFilter;
use crate::error::{RegistryError, SendError};
use crate::names::Name;
use crate::session::destinations::Destination;
use crate::shared::Shared;
use crate::views::names::{NameEntry, NameEvent, NameTable};
use crate::views::subscription::Subscription;

/// Registry of the mailbox names in one scope. Cheap to clone.
///
/// A name has one owner in the cluster, which is a mailbox. A mailbox may own several names. If several mailboxes claim
/// a name concurrently, one of them gets it. A name is removed when it is unregistered, when its mailbox closes, and
/// when the node of the mailbox leaves or dies.
///
/// Every node has a copy of all names in its scopes, so [`lookup`](Self::lookup) reads local memory and does not wait.
/// Changes reach the other nodes after a short delay. During this time, a lookup on another node may miss a new name,
/// or return the address of a closed mailbox. A send to that address fails like a send to any closed mailbox.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), distribute::Error> {
/// use distribute::{Cookie, Name, Node};
///
/// const ORDERS: Name<u64> = Name::new("orders");
///
/// let node = Node::member("here@127.0.0.1:0", Cookie::generate()).start().await?;
/// node.ready().await?;
/// let mut orders = node.mailbox::<u64>();
/// node.registry().register(ORDERS, &orders).await?;
///
/// node.registry().lookup(ORDERS)?.send(7).await?; // on any node of the cluster
/// assert_eq!(orders.recv().await, Some(7));
/// # node.shutdown().await;
/// # Ok(()) }
/// ```
///
/// # Claims
/// Three nodes, the arbiters, decide which mailbox gets a name. They are selected by the name and the current members.
/// A majority of them is sufficient, and [`register`](Self::register) waits for their grant. A node acts as an arbiter
/// once it is *ready*, which means that it has received the existing names. See [`Node::ready`](crate::Node::ready).
/// Claims of a node that is not ready fail with [`RegistryError::NotReady`]. In a cluster of more than 32 members, five
/// members share the work of the arbiters for each scope.
///
/// # Conflicts
/// Two mailboxes can get the same name only if their arbiters cannot reach each other: on the two sides of a partition,
/// which continue independently, and for a moment while members join and leave. As soon as the two claims meet, all
/// nodes apply the same rule. By default, the older claim wins. If both are equally old, the claim of the lower node
/// wins.
///
/// A claim that was made with knowledge of the other one is always the newer one. Independent claims are ordered by the
/// clocks of the nodes that granted them, read when these nodes started. This applies to the two sides of a partition,
/// and to two clusters that merge. Within a cluster, nodes whose clocks are behind follow the fastest clock. **A
/// cluster whose clocks are behind therefore wins names from one that is older.** Synchronize the clocks of all nodes,
/// for example with NTP, or choose a policy that does not depend on them, such as
/// [`ConflictPolicy::priority`](crate::registry::ConflictPolicy::priority).
///
/// To choose another policy, use [`NodeBuilder::conflict_policy`](crate::node::NodeBuilder::conflict_policy), or
/// [`NodeBuilder::conflict_policy_for`](crate::node::NodeBuilder::conflict_policy_for) for one name or family. The node
/// of the older claim resolves the conflict, and all nodes apply the result. While a
/// [`ConflictResolver`](crate::registry::ConflictResolver) runs, the older claim keeps the name.
///
/// The losing mailbox closes: its reader receives the remaining messages, and an actor then stops. Its
/// [`Registration`](crate::registry::Registration) reports the loss, and subscribers receive
/// [`NameChangeReason::Conflict`]. To let the mailbox go on without the name, register it with
/// [`keep_open_on_loss`](crate::registry::Register::keep_open_on_loss). A claim is lost only after the node of the other
/// claim has confirmed that it still has the name. If the two nodes cannot reach each other, a third node forwards the
/// request and the response. A node that learns of the loss first shows the loser until it receives the winner, for at most
/// [`grant_timeout`](crate::config::RegistryConfig::grant_timeout), so subscribers see one change of the owner.
///
/// # Scopes
/// A registry belongs to the default scope, which contains all nodes, unless it is created by
/// [`in_scope`](Self::in_scope). The same name in two scopes is two independent names.
///
/// [Clients](crate::node::NodeBuilder::client) are never arbiters, so names need at least one node in the scope that is
/// not a client. Groups have no arbiters, and also work in a scope that has only clients.
///
/// [`NameChangeReason::Conflict`]: crate::registry::NameChangeReason::Conflict
#[derive(Clone)]
#[doc(alias = "global")]
#[doc(alias = "syn")]
pub struct Registry {
    pub(super) shared: Arc<Shared>,
    pub(super) table: Arc<NameTable>,
}

impl Registry {
    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    pub(crate) fn new(shared: &Arc<Shared>) -> Self {
        let table = shared.names.table("").expect("every node belongs to the default scope");
        Self { table: table.clone(), shared: shared.clone() }
    }

    /// Returns the registry of another scope. The node must have joined the scope with
    /// [`NodeBuilder::scope`](crate::node::NodeBuilder::scope).
    ///
    /// Only the nodes in a scope store its names. In a cluster of more than 32 members, the first registration in a new
    /// scope can take 7 s. The default timeout allows that, and a shorter one may not.
    ///
    /// # Errors
    /// Returns [`RegistryError::NotInScope`] if this node does not belong to the scope.
    pub fn in_scope(&self, scope: &str) -> Result<Self, RegistryError> {
        // The default scope has an empty name, which a builder rejects.
        let table = self.shared.names.table(scope).filter(|_| !scope.is_empty());
        let table = table.ok_or_else(|| RegistryError::NotInScope(scope.to_owned()))?;
        Ok(Self { table: table.clone(), shared: self.shared.clone() })
    }

    /// Returns the address of the mailbox with this name. Reads the local copy of the registry and does not wait.
    ///
    /// The name determines the type of the messages, so another type does not compile:
    ///
    /// ```compile_fail,E0308
    /// # use distribute::{Address, Name, Node};
    /// fn find(node: &Node, name: Name<u64>) -> Address<String> {
    ///     node.registry().lookup(name).unwrap()
    /// }
    /// ```
    ///
    /// # Errors
    /// Returns [`RegistryError::NotFound`] if the name has no owner, and [`RegistryError::TypeMismatch`] if its mailbox
    /// has another message type. A node that is not [ready](crate::Node::ready) cannot know that there is no owner, and returns
    /// [`RegistryError::NotReady`].
    #[doc(alias = "whereis")]
    #[doc(alias = "whereis_name")]
    pub fn lookup<M: Message>(&self, name: Name<M>) -> Result<Address<M>, RegistryError> {
        self.find(name.name()).map_err(|error| match error {
            RegistryError::NotFound if self.shared.lacks_groups() => RegistryError::NotReady,
            error => error,
        })
    }

    pub(super) fn find<M: Message>(&self, name: &str) -> Result<Address<M>, RegistryError> {
        self.find_callee(name, self.shared.is_finishing_work())
    }

    fn find_callee<M: Message>(&self, name: &str, accepts_withdrawn: bool) -> Result<Address<M>, RegistryError> {
        let found = self.table.with_callee(name, accepts_withdrawn, |named| {
            if has_tag::<M>(&named.tag) { Ok(named.mailbox_id.clone()) } else { Err(named.tag.clone()) }
        });
        match found.ok_or(RegistryError::NotFound)? {
            Ok(mailbox) if self.shared.is_known_closed(&mailbox) => Err(RegistryError::NotFound),
            Ok(mailbox) => {
                Ok(Address::bound(mailbox, &self.shared).found_by(Some(Destination::name(self.table.scope(), name))))
            }
            Err(tag) => Err(RegistryError::TypeMismatch { expected: schema::<M>().tag, found: tag.to_string() }),
        }
    }

    pub(crate) fn find_for_send<M: Message>(&self, name: &str) -> Result<Address<M>, SendError> {
        self.find(name).map_err(|error| match error {
            RegistryError::TypeMismatch { expected, found } => SendError::TypeMismatch { expected, found },
            _ => SendError::NotFound(name.to_owned()),
        })
    }

    /// Waits until a name is registered, and returns the address of its mailbox. There is no timeout by default.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), distribute::Error> {
    /// use std::time::Duration;
    /// use distribute::{Message, Name};
    /// use serde::{Deserialize, Serialize};
    ///
    /// #[derive(Serialize, Deserialize, Message)]
    /// struct Order { id: u64 }
    ///
    /// const ORDERS: Name<Order> = Name::new("orders");
    ///
    /// # let node = distribute::Node::member("a@127.0.0.1:0", distribute::Cookie::generate()).start().await?;
    /// # let mut mailbox = node.mailbox();
    /// # node.registry().register(ORDERS, &mailbox).await?;
    /// let orders = node.registry().wait_for(ORDERS).timeout(Duration::from_secs(5)).await?;
    /// orders.send(Order { id: 7 }).await?;
    /// # assert_eq!(mailbox.recv().await.map(|order| order.id), Some(7));
    /// # node.shutdown().await;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Returns [`RegistryError::NotFound`] at the timeout, [`RegistryError::TypeMismatch`] if the mailbox has another
    /// message type, and [`RegistryError::Shutdown`] if the node shuts down.
    ///
    /// # Cancel safety
    /// The future is cancel safe.
    pub fn wait_for<M: Message>(&self, name: Name<M>) -> Operation<Result<Address<M>, RegistryError>> {
        let registry = self.clone();
        Operation::wait(&self.shared, Err(RegistryError::NotFound), async move {
            let mut changes = registry.subscribe(name.clone());
            loop {
                // The caller may wait for the successor of this node.
                match registry.find_callee(name.name(), false) {
                    Err(RegistryError::NotFound) => {}
                    found => return found,
                }
                if changes.next().await.is_none() {
                    return Err(RegistryError::Shutdown);
                }
            }
        })
    }

    /// Subscribes to a [`Name`], to a [`NameFamily`](crate::registry::NameFamily), or to all names of the
    /// scope with [`NameFilter::all`]. The snapshot contains the selected names, in ascending order. Changes of other
    /// names cause no work for the subscription.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), distribute::Error> {
    /// use distribute::registry::NameFamily;
    /// use distribute::{Cookie, Event, Node};
    ///
    /// const USERS: NameFamily<u64> = NameFamily::new("user");
    ///
    /// let node = Node::member("here@127.0.0.1:0", Cookie::generate()).start().await?;
    /// node.ready().await?;
    /// let mut users = node.registry().subscribe(USERS);
    /// assert_eq!(users.next().await, Some(Event::Snapshot(Vec::new())));
    ///
    /// let ann = node.mailbox();
    /// node.registry().register(USERS.name("ann")?, &ann).await?;
    /// assert!(matches!(users.next().await, Some(Event::Change(change)) if &*change.name == "user/ann"));
    /// # node.shutdown().await;
    /// # Ok(()) }
    /// ```
    #[doc(alias = "watch")]
    pub fn subscribe(&self, names: impl Into<NameFilter>) -> Subscription<NameEvent> {
        self.table.subscribe(names.into().0)
    }

    /// Returns the owner and the metadata of a name, or `None` if it is not registered. Reads the local copy of the
    /// registry and does not wait.
    pub fn entry<M>(&self, name: Name<M>) -> Option<NameEntry> {
        let entry = self.table.with_owner(name.name(), |named| NameEntry::new(name.to_text(), named))?;
        (!self.shared.is_known_closed(&entry.owner)).then_some(entry)
    }

    /// Returns all names in the scope with their owners and metadata, in ascending order of the names.
    #[doc(alias = "registered_names")]
    pub fn entries(&self) -> Vec<NameEntry> {
        let mut entries = self.table.entries();
        entries.retain(|entry| !self.shared.is_known_closed(&entry.owner));
        entries
    }

    /// Returns the number of names in the scope that this node knows. Takes constant time.
    pub fn count(&self) -> usize {
        self.table.len()
    }
}

impl fmt::Debug for Registry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Registry").field("scope", self.table.scope()).field("count", &self.count()).finish()
    }
}
