//! Selection of the node or mailbox that gets a call to a name or a group.

use std::hash::Hash;
use std::sync::Mutex;

use tokio::time::Instant;

use crate::api::groups::Groups;
use crate::api::rpc::destination::Route;
use crate::id::{MailboxId, NodeId};
use crate::proto::balance::zone::ByZone;
use crate::proto::balance::{Balancer, Kind, MethodKey};
use crate::shared::Shared;

/// Nodes or mailboxes of which one gets a call.
pub(super) trait Callees {
    type Key: Clone + Eq + Hash + Send + Sync;

    fn balancer(shared: &Shared) -> &Mutex<Balancer<Self::Key>>;

    fn node(callee: &Self::Key) -> &NodeId;

    fn name(&self) -> &str;

    /// Returns a callee that was not tried, and the number of all callees.
    fn select(
        &self,
        shared: &Shared,
        balancer: &Balancer<Self::Key>,
        method: (MethodKey, Kind),
        tried: &[Self::Key],
        now: Instant,
    ) -> Option<(Self::Key, usize)>;
}

impl Callees for Route {
    type Key = NodeId;

    fn balancer(shared: &Shared) -> &Mutex<Balancer<NodeId>> {
        &shared.node_balancer
    }

    fn node(callee: &NodeId) -> &NodeId {
        callee
    }

    fn name(&self) -> &str {
        self.name()
    }

    fn select(
        &self,
        shared: &Shared,
        balancer: &Balancer<NodeId>,
        method: (MethodKey, Kind),
        tried: &[NodeId],
        now: Instant,
    ) -> Option<(NodeId, usize)> {
        match self {
            Self::Node(_) => None,
            Self::Owner(name) => {
                let table = shared.names.table("")?;
                let owner =
                    table.with_callee(name, shared.is_finishing_work(), |named| named.mailbox_id.node().clone())?;
                (!tried.contains(&owner)).then_some((owner, 1))
            }
            Self::Group(group) => {
                let group = shared.callees_in("", group)?;
                let now = now.into_std();
                let mut rng = shared.choices.fork();
                let local = shared.groups.in_own_zone(&group);
                let selected = balancer.select_by_zone(
                    ByZone { all: &group.nodes, local: local.as_ref().map_or(&[], |local| &local.nodes) },
                    |(node, _)| (!tried.contains(node)).then_some(node),
                    |node| shared.standing(node, now),
                    Some(method),
                    now,
                    &mut |below| rng.usize(..below),
                );
                Some((selected?.clone(), group.nodes.len()))
            }
        }
    }
}

/// The members of a group that take messages with one tag.
pub(super) struct Members<'a> {
    pub(super) groups: &'a Groups,
    pub(super) group: &'a str,
    pub(super) tag: &'a str,
}

impl Callees for Members<'_> {
    type Key = MailboxId;

    fn balancer(shared: &Shared) -> &Mutex<Balancer<MailboxId>> {
        &shared.mailbox_balancer
    }

    fn node(callee: &MailboxId) -> &NodeId {
        callee.node()
    }

    fn name(&self) -> &str {
        self.group
    }

    fn select(
        &self,
        _shared: &Shared,
        balancer: &Balancer<MailboxId>,
        method: (MethodKey, Kind),
        tried: &[MailboxId],
        _now: Instant,
    ) -> Option<(MailboxId, usize)> {
        self.groups.least_loaded(self.group, self.tag, balancer, Some(method), tried)
    }
}
