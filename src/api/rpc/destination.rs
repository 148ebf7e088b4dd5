//! Destinations of calls.

use std::sync::Arc;

use crate::id::{NodeId, NodeName};
use crate::names::{Group, Name};
use crate::proto::rendezvous::Key;

/// Destination of calls. References are accepted too.
///
/// | type | a call goes to |
/// |---|---|
/// | [`NodeName`] | the node with this name |
/// | [`NodeId`] | this generation of a node |
/// | [`Name<()>`](Name) | the node that owns the name |
/// | [`Group<()>`](Group) | one node of the group |
///
/// # Groups
/// Each caller balances its own calls. It compares two random members of the group, and calls the one on which fewer of
/// its calls and streams are unfinished. A member also gets fewer calls if it responds much more slowly than the other
/// one, has stopped responding, or returns clearly more `Err` responses. A new member receives calls at once. For very
/// fast methods, the caller may send a few calls in a row to one member, so that they share packets.
///
/// If this node knows no member of the group, the call fails at once with
/// [`NotSent`](crate::error::CallError::NotSent), whose source is [`NotFound`](crate::error::SendError::NotFound).
/// [`Node::ready`](crate::Node::ready) waits for the groups of the cluster, but not for a server to join one. A caller
/// that may start before its servers should therefore use [`Call::retry`](crate::rpc::Call::retry).
///
/// ## Members that fail
/// A server that was killed stays in its groups until the cluster detects the failure. The caller therefore avoids the
/// following members, and calls them only if there are no others:
/// - Members that are suspected of having failed.
/// - Members whose network path has stalled, which means that they no longer acknowledge packets.
/// - Members whose direct path has failed, so that a relay carries their calls.
/// - Members on which this method has failed, for example because it panicked several times, has other types there, or
///   did not respond in its usual time before the caller stopped waiting. Their other methods are still called.
///
/// The caller still sends a failed member an occasional call, to notice when it has recovered. The first pause is a
/// fraction of a second, and the pauses grow while these calls fail.
///
/// ## Failover
/// If a member does not execute the call, the call goes to another member within the same timeout. This happens if the
/// member cannot be reached, is overloaded or is shutting down, or if it has no such method with [compatible
/// types](crate::error::CallError::Incompatible). If connecting to a member is slow, the caller also dials another one,
/// and sends the request over the first connection that is ready.
///
/// If the response is lost, the member may have executed the call. The call then fails with the effect
/// [`Unknown`](crate::Effect::Unknown), unless it is [`idempotent`](crate::rpc::Call::idempotent).
///
/// ## Keys
/// A call with a [key](crate::rpc::Call::key) ignores loads and zones. Each key orders the nodes of the group by a hash of
/// the key and their names, which is the same in all releases. In a group of mailboxes or actors, it then orders the
/// members of each node. So each node gets an equal share of the keys, however many members it has. When one of n nodes joins
/// or leaves, about one key in n moves, and a node that restarts with its name gets its keys back.
///
/// The call goes to the first member in that order, and fails over to the next one. It skips members that are suspected,
/// have a stalled path, or keep being unavailable. Callers can disagree about that, so two members may serve a key at the
/// same time.
///
/// A member also loses the keys of a method if calls with three different keys time out, panic or are rejected there, and none gets a
/// response. An `Err` counts as a response. The keys return within about a minute after the member has recovered.
/// The time for the choice grows with the size of the group.
///
/// ## Zones
/// A caller with a [zone](crate::node::NodeBuilder::zone) sends its calls, casts and streams to the members in that
/// zone. This also applies to groups of mailboxes and actors. It uses the members of all zones in these cases:
/// - Its zone has no member that works.
/// - The local member returns clearly more errors than a member elsewhere, or is much slower. A small difference in
///   speed is enough if calls also queue up on the local member.
/// - The local member has recently needed a large part of the timeout for this method.
/// - The local member has more unfinished calls or streams than it can complete soon. Many long streams therefore
///   spread over all zones.
/// - The call is a cast, and the local member has reported that casts pile up.
///
/// A few percent of the calls may leave a healthy zone, because the caller measures the other members with them. When
/// you introduce zones, update the servers first. Otherwise the callers with a zone prefer the few servers that already
/// have it.
///
/// # Budget
/// A node limits how often it repeats calls, so that retries cannot make an overload worse. All its retries, failovers
/// and hedged attempts share one budget. (A hedged attempt is a second attempt of an idempotent call whose first one is
/// slow.)
///
/// A repeated attempt that fails too uses up some of the budget, whereas responses and the passing of time refill it.
/// Any number of calls can therefore move from a dead member to a working one, but retries stop when they do not help.
/// A part of the budget is reserved for calls whose callee is dead or stalled, so that one overloaded service cannot
/// prevent the failover of another.
///
/// When the budget is used up, a call skips its further attempts, and fails with its last error. A request that was
/// never sent, or that the callee rejected for another reason than overload, is repeated without the budget.
pub trait Destination: IntoRoute {}

/// Seals [`Destination`].
#[expect(unnameable_types, reason = "the trait is sealed")]
pub trait IntoRoute {
    fn into_route(self) -> Route;
}

/// Resolved form of a [`Destination`].
#[expect(unnameable_types, reason = "the trait is sealed")]
#[derive(Clone, Debug)]
pub enum Route {
    Node(Target),
    /// The node of the owner of this name.
    Owner(Arc<str>),
    /// A node with a member in this group.
    Group(Arc<str>),
    /// The node of this group that is first for a key.
    Keyed(Arc<str>, Key),
}

impl Route {
    pub(super) fn is_group(&self) -> bool {
        matches!(self, Self::Group(_) | Self::Keyed(..))
    }

    pub(super) fn set_key(&mut self, key: &str) {
        if let Self::Group(group) | Self::Keyed(group, _) = self {
            *self = Self::Keyed(group.clone(), Key::new(key));
        }
    }

    /// Returns the name of the node, the owner or the group.
    pub(super) fn name(&self) -> &str {
        match self {
            Self::Node(target) => target.name().as_str(),
            Self::Owner(name) | Self::Group(name) | Self::Keyed(name, _) => name,
        }
    }
}

/// A node.
#[expect(unnameable_types, reason = "the trait is sealed")]
#[derive(Clone, Debug)]
pub enum Target {
    /// Any generation of the node.
    Name(NodeName),
    /// One generation of the node.
    Id(NodeId),
}

impl Target {
    /// Returns the name of the node.
    pub(super) fn name(&self) -> &NodeName {
        match self {
            Self::Name(name) => name,
            Self::Id(id) => id.name(),
        }
    }

    /// Returns whether a call to this target may go to this node.
    pub(super) fn is(&self, node: &NodeId) -> bool {
        match self {
            Self::Name(name) => name == node.name(),
            Self::Id(id) => id == node,
        }
    }
}

macro_rules! destinations {
    ($($type:ty: $destination:ident => $route:expr;)*) => {$(
        impl Destination for $type {}

        impl IntoRoute for $type {
            fn into_route(self) -> Route {
                let $destination = self;
                $route
            }
        }
    )*};
}

destinations! {
    NodeName: name => Route::Node(Target::Name(name));
    &NodeName: name => Route::Node(Target::Name(name.clone()));
    NodeId: id => Route::Node(Target::Id(id));
    &NodeId: id => Route::Node(Target::Id(id.clone()));
    Name<()>: name => Route::Owner(name.name().into());
    &Name<()>: name => Route::Owner(name.name().into());
    Group<()>: group => Route::Group(group.name().into());
    &Group<()>: group => Route::Group(group.name().into());
}
