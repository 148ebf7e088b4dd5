//! Groups of mailboxes with cluster-wide names.

mod broadcast;
mod call;
mod fanout;
pub(crate) mod gather;
mod send_all;

use std::ops::Range;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

pub use self::broadcast::{Broadcast, BroadcastReport, Delivery};
pub use self::send_all::{SendAll, SendAllReport};
use crate::api::message::mailbox::{Address, Mailbox};
use crate::api::message::types::{Message, schema};
use crate::api::node::handle::Node;
use crate::error::RegistryError;
use crate::id::{MailboxId, NodeId};
use crate::names::Group;
use crate::proto::balance::zone::ByZone;
use crate::proto::balance::{Balancer, Kind, MethodKey, Standing, pick_map};
use crate::session::destinations::Destination;
use crate::shared::Shared;
use crate::shared::commands::DirectoryCommand;
use crate::util::sync::lock;
use crate::views::groups::{GroupEvent, GroupMember, GroupSnapshot, NearestMembers, NotJoined, SnapshotMember};
use crate::views::subscription::{Queue, Subscription};

/// The groups of the cluster, as one node sees them. Cheap to clone.
///
/// Mailboxes of any node join a group by its name, and a message to the group is sent to all members. A group exists
/// while it has members. It need not be created or deleted.
///
/// Each node has a local copy of all memberships, so reads do not wait. When a mailbox of this node joins or leaves a
/// group, the change is visible on this node at once, and on the other nodes after a short delay. All nodes see the
/// changes of one node in the same order. A mailbox that closes leaves all its groups. The members of a dead or
/// disconnected node are removed, and return with the node. There are no conflicts, because each node decides only on
/// its own mailboxes.
///
/// A mailbox may join a group several times. It remains a member until it has left the same number of times, and
/// receives each message only once.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), distribute::Error> {
/// use distribute::groups::Pick;
/// use distribute::{Cookie, Group, Node};
///
/// const WORKERS: Group<u64> = Group::new("workers");
///
/// let node = Node::member("here@127.0.0.1:0", Cookie::generate()).start().await?;
/// let (mut one, mut two) = (node.mailbox(), node.mailbox());
/// node.groups().join(WORKERS, &one)?;
/// node.groups().join(WORKERS, &two)?;
/// assert_eq!(node.groups().members(WORKERS), [one.address(), two.address()]);
///
/// node.groups().send_all(WORKERS, &7).await?;
/// assert_eq!((one.recv().await, two.recv().await), (Some(7), Some(7)));
///
/// if let Some(worker) = node.groups().pick(WORKERS, Pick::Nearest) {
///     worker.send(8).await?;
/// }
/// # node.shutdown().await;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[doc(alias = "pg")]
#[doc(alias = "receptionist")]
pub struct Groups {
    shared: Arc<Shared>,
    scope: Arc<str>,
}

impl Groups {
    pub(crate) fn new(shared: &Arc<Shared>) -> Self {
        Self { shared: shared.clone(), scope: Arc::default() }
    }

    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    /// Returns the groups of another scope. Groups with the same name in two scopes are independent, and only the nodes
    /// in a scope know its groups.
    ///
    /// # Errors
    /// Returns [`RegistryError::NotInScope`] if this node does not belong to the scope.
    pub fn in_scope(&self, scope: &str) -> Result<Self, RegistryError> {
        if !self.shared.is_in_scope(scope) {
            return Err(RegistryError::NotInScope(scope.to_owned()));
        }
        Ok(Self { shared: self.shared.clone(), scope: scope.into() })
    }

    /// Adds a mailbox of this node to a group. Returns immediately, and the membership is visible on this node at once.
    /// If the mailbox is already a member, the join is counted.
    ///
    /// The other nodes receive the join shortly afterwards, and until then their broadcasts miss the new member. If a
    /// receiver must miss nothing after a certain call, let it pass its [`Address`] in that call.
    ///
    /// # Errors
    /// Returns a [`RegistryError`] if the mailbox did not join, for example [`RegistryError::LimitReached`] at the
    /// limit of [`RegistryConfig::max_group_memberships`](crate::config::RegistryConfig::max_group_memberships).
    pub fn join<M: Message>(&self, group: Group<M>, mailbox: &Mailbox<M>) -> Result<(), RegistryError> {
        if !mailbox.is_of(&self.shared) {
            return Err(RegistryError::NotLocal(mailbox.id()));
        }
        self.join_as(group.name(), mailbox.id().serial(), &schema::<M>().tag)
    }

    /// Adds the open mailbox of this node that has a serial.
    pub(crate) fn join_as(&self, group: &str, serial: u64, tag: &str) -> Result<(), RegistryError> {
        if self.has_left() {
            return Err(RegistryError::Shutdown);
        }
        let joined = self.shared.groups.join(&self.scope, group, serial, tag, |change| {
            self.shared.command(DirectoryCommand::Input(change));
        });
        joined.map_err(|reason| match reason {
            NotJoined::Full => RegistryError::LimitReached { max: self.shared.config.registry.max_group_memberships },
            NotJoined::Closed => RegistryError::Shutdown,
        })
    }

    /// Removes one join of a mailbox of this node. Returns immediately. The mailbox remains a member until it has left
    /// the same number of times as it joined.
    ///
    /// `member` may also be an address of the mailbox or its [`MailboxId`], for example if another task owns the
    /// mailbox.
    ///
    /// # Errors
    /// Returns [`RegistryError::NotJoined`] if the mailbox is not a member.
    pub fn leave<M>(&self, group: Group<M>, member: impl Into<MailboxId>) -> Result<(), RegistryError> {
        let mailbox_id = member.into();
        let is_member = self.shared.is_own(mailbox_id.node())
            && self.shared.groups.leave(&self.scope, group.name(), mailbox_id.serial(), |change| {
                self.shared.command(DirectoryCommand::Input(change))
            });
        if is_member { Ok(()) } else { Err(RegistryError::NotJoined(mailbox_id)) }
    }

    /// Returns the members, each once. They are ordered by node and mailbox, and the order is the same on all nodes.
    ///
    /// Members with another message type are left out. See [`entries`](Self::entries).
    #[doc(alias = "get_members")]
    pub fn members<M: Message>(&self, group: Group<M>) -> Vec<Address<M>> {
        self.view(group.name()).map_or_else(Vec::new, |view| self.addresses(group.name(), &view.members))
    }

    /// Returns the members on this node.
    #[doc(alias = "get_local_members")]
    pub fn local_members<M: Message>(&self, group: Group<M>) -> Vec<Address<M>> {
        self.view(group.name())
            .map_or_else(Vec::new, |view| self.addresses(group.name(), view.members_on(&self.shared.id())))
    }

    fn addresses<M: Message>(&self, group: &str, members: &[SnapshotMember]) -> Vec<Address<M>> {
        let part = |member: &MailboxId| Some(Destination::members_on(&self.scope, group, member.node().name()));
        let tag = schema::<M>().tag;
        let members = members.iter().filter(|member| *member.tag == *tag);
        members
            .map(|member| Address::bound(member.mailbox_id.clone(), &self.shared).found_by(part(&member.mailbox_id)))
            .collect()
    }

    /// Returns the number of members of all message types. Each member counts once.
    pub fn count<M>(&self, group: Group<M>) -> usize {
        self.shared.groups.count(&self.scope, group.name())
    }

    /// Returns the members of all message types, with their number of joins, in the same order as
    /// [`members`](Self::members).
    pub fn entries<M>(&self, group: Group<M>) -> Vec<GroupMember> {
        let Some(view) = self.view(group.name()) else { return Vec::new() };
        let name: Arc<str> = group.name().into();
        let member = |SnapshotMember { mailbox_id, tag, count }: &SnapshotMember| GroupMember {
            group: name.clone(),
            mailbox: mailbox_id.clone(),
            tag: tag.clone(),
            count: *count,
        };
        view.members.iter().map(member).collect()
    }

    /// Returns the names of all groups that have members, in ascending order.
    #[doc(alias = "which_groups")]
    pub fn names(&self) -> Vec<Arc<str>> {
        self.shared.groups.names(&self.scope)
    }

    /// Subscribes to a group. The snapshot contains its members, ordered by node and mailbox. Changes by one node are
    /// received in the order in which they were made.
    #[doc(alias = "monitor")]
    pub fn subscribe<M>(&self, group: Group<M>) -> Subscription<GroupEvent> {
        self.subscribe_to(Some(group.name().into()))
    }

    /// Subscribes to all groups in the scope. See [`subscribe`](Self::subscribe).
    #[doc(alias = "monitor_scope")]
    pub fn subscribe_all(&self) -> Subscription<GroupEvent> {
        self.subscribe_to(None)
    }

    fn subscribe_to(&self, group: Option<Arc<str>>) -> Subscription<GroupEvent> {
        let Some(queue) = self.shared.groups.subscribe(&self.scope, group.as_ref()) else {
            return Subscription::ended();
        };
        let subscriber = GroupSubscriber { groups: self.clone(), group, queue };
        Subscription::new(move |context| subscriber.poll_next(context))
    }

    /// Returns one of the current members, or `None` if the group has none.
    #[doc(alias = "get_closest_pid")]
    pub fn pick<M: Message>(&self, group: Group<M>, by: Pick) -> Option<Address<M>> {
        let view = self.view(group.name())?;
        let tag = schema::<M>().tag;
        let has_type = |member: &SnapshotMember| *member.tag == *tag;
        let mut rng = self.shared.choices.fork();
        let mut random = |below: usize| rng.usize(..below);
        let mut any = |members: &[SnapshotMember]| {
            pick_map(members, |member| has_type(member).then(|| member.mailbox_id.clone()), &mut random)
        };
        let member = match by {
            Pick::First => view.members.iter().find(|member| has_type(member))?.mailbox_id.clone(),
            Pick::Random => any(&view.members)?,
            Pick::LeastLoaded => {
                self.least_loaded(group.name(), &schema::<M>().tag, &lock(&self.shared.mailbox_balancer), None, &[])?.0
            }
            Pick::Nearest => any(view.members_on(&self.shared.id()))
                .or_else(|| Some(self.nearest(&view, &tag)?.mailbox_id.clone()))?,
        };
        Some(Address::bound(member, &self.shared).found_by(Some(self.destination(group.name()))))
    }

    pub(crate) fn destination(&self, group: &str) -> Destination {
        Destination::group(&self.scope, group)
    }

    /// Returns the less loaded of two random members. Members in `excluded` are left out.
    /// Also returns the number of all members.
    pub(crate) fn least_loaded(
        &self,
        group: &str,
        tag: &str,
        balancer: &Balancer<MailboxId>,
        method: Option<(MethodKey, Kind)>,
        excluded: &[MailboxId],
    ) -> Option<(MailboxId, usize)> {
        let view = self.callees(group)?;
        let now = crate::util::clock::now();
        let mut rng = self.shared.choices.fork();
        let local = self.shared.groups.in_own_zone(&view);
        let member = balancer.select_by_zone(
            ByZone { all: &view.members, local: local.as_ref().map_or(&[], |local| &local.members) },
            |member| (*member.tag == *tag && !excluded.contains(&member.mailbox_id)).then_some(&member.mailbox_id),
            // The calls to the methods of its node are no load of a mailbox.
            |mailbox| Standing { load: 0, streams: 0, ..self.shared.standing(mailbox.node(), now) },
            method,
            now,
            &mut |below| rng.usize(..below),
        );
        Some((member?.clone(), view.members.len()))
    }

    /// Returns a random one of the nearest members with this tag.
    fn nearest<'a>(&self, view: &'a GroupSnapshot, tag: &str) -> Option<&'a SnapshotMember> {
        let now = crate::util::clock::now();
        let mut nearest = lock(&view.nearest);
        if nearest.get(tag).is_none_or(|nearest| nearest.expires <= now) {
            let with_tag = |range: &Range<usize>| range.clone().filter(|at| *view.members[*at].tag == *tag);
            let nodes = view.nodes.iter().filter(|(_, range)| with_tag(range).next().is_some());
            let distances: Vec<_> = nodes.map(|(node, range)| (self.distance(node), range)).collect();
            let shortest = distances.iter().map(|(distance, _)| *distance).min();
            let ranges = distances.into_iter().filter(|(distance, _)| Some(*distance) == shortest);
            let positions = ranges.flat_map(|(_, range)| with_tag(range)).collect();
            nearest.insert(tag.into(), NearestMembers { positions, expires: now + NEAREST_KEPT_FOR });
        }
        self.shared.choices.fork().choice(&nearest[tag].positions).map(|at| &view.members[*at])
    }

    fn distance(&self, node: &NodeId) -> Distance {
        let session = self.shared.session(node.name()).filter(|session| session.peer == *node);
        let connection = session.and_then(|session| session.connection());
        connection.map_or(Distance::Unknown, |connection| Distance::Rtt(connection.transport().path().rtt))
    }

    pub(crate) fn callees(&self, group: &str) -> Option<Arc<GroupSnapshot>> {
        self.shared.callees_in(&self.scope, group)
    }

    fn view(&self, group: &str) -> Option<Arc<GroupSnapshot>> {
        self.shared.groups.view(&self.scope, group)
    }

    fn has_left(&self) -> bool {
        self.shared.is_drained() || self.shared.members.is_closed()
    }
}

impl GroupMember {
    /// Returns the address of the member, bound to `node`, or `None` if the member has another message type.
    pub fn address<M: Message>(&self, node: &Node) -> Option<Address<M>> {
        (*self.tag == *schema::<M>().tag).then(|| Address::bound(self.mailbox.clone(), node.shared()))
    }
}

/// A subscription to one group or to all.
struct GroupSubscriber {
    groups: Groups,
    group: Option<Arc<str>>,
    queue: Arc<Queue<GroupEvent>>,
}

impl GroupSubscriber {
    fn poll_next(&self, context: &mut Context<'_>) -> Poll<Option<GroupEvent>> {
        self.queue.poll_next(context)
    }
}

impl Drop for GroupSubscriber {
    fn drop(&mut self) {
        let Groups { shared, scope } = &self.groups;
        shared.groups.unsubscribe(scope, self.group.as_ref());
    }
}

/// How [`Groups::pick`] selects a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Pick {
    /// The first member in the order of nodes and mailboxes. All nodes that see the same members select the same one.
    First,
    /// A random member. All members have the same probability.
    Random,
    /// A member on this node if there is one, else one on the connected node with the shortest round-trip time, else
    /// any. Equally near members are selected at random.
    ///
    /// Changes of connections and round-trip times take effect within 100 ms, and changes of the members at once.
    Nearest,
    /// The member that would get a call to the group: the less loaded of two random members. Only calls to groups
    /// count as load, and the [zone](crate::node::NodeBuilder::zone) of this node is preferred. See [`Groups::call`].
    LeastLoaded,
}

/// Time for which [`Pick::Nearest`] reuses its comparison, which visits the connection to each node of the group.
const NEAREST_KEPT_FOR: Duration = Duration::from_millis(100);

/// Distance to another node, in ascending order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Distance {
    Rtt(Duration),
    Unknown,
}
