//! Selection of the node or mailbox that gets a call to a name or a group.

use std::hash::Hash;
use std::sync::Mutex;

use tokio::time::Instant;

use crate::api::groups::Groups;
use crate::api::rpc::destination::Route;
use crate::id::{MailboxId, NodeId};
use crate::proto::balance::keyed::Place;
use crate::proto::balance::zone::ByZone;
use crate::proto::balance::{Balancer, Kind, MethodKey};
use crate::proto::rendezvous::Key;
use crate::shared::Shared;

/// Nodes or mailboxes of which one gets a call.
pub(super) trait Callees {
    type Key: Clone + Eq + Hash + Send + Sync;

    fn balancer(shared: &Shared) -> &Mutex<Balancer<Self::Key>>;

    fn node(callee: &Self::Key) -> &NodeId;

    fn name(&self) -> &str;

    fn key(&self) -> Option<Key>;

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

    fn key(&self) -> Option<Key> {
        if let Self::Keyed(_, key) = self { Some(*key) } else { None }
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
            Self::Keyed(group, key) => {
                let group = shared.callees_in("", group)?;
                let now = now.into_std();
                let nodes = group.nodes.iter().filter(|(node, _)| !tried.contains(node));
                let places = nodes.map(|(node, _)| (Place::new(*key, node, None), node));
                let selected = balancer.select_first(places, |node| shared.standing(node, now), method.0, *key, now);
                Some((selected?.clone(), group.nodes.len()))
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
    pub(super) key: Option<Key>,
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

    fn key(&self) -> Option<Key> {
        self.key
    }

    fn select(
        &self,
        shared: &Shared,
        balancer: &Balancer<MailboxId>,
        method: (MethodKey, Kind),
        tried: &[MailboxId],
        now: Instant,
    ) -> Option<(MailboxId, usize)> {
        let Some(key) = self.key else {
            return self.groups.least_loaded(self.group, self.tag, balancer, Some(method), tried);
        };
        let group = self.groups.callees(self.group)?;
        let now = now.into_std();
        let members = group.members.iter().filter(|member| *member.tag == *self.tag).map(|member| &member.mailbox_id);
        // The members of a node follow each other, and each would wait for the same dial.
        let is_unreached = |node| tried.iter().any(|other| other.node() == node) && !shared.is_reached(node, false);
        let members = members.filter(|member| !tried.contains(member) && !is_unreached(member.node()));
        let places = members.map(|member| (Place::new(key, member.node(), Some(member.serial())), member));
        let standing = |member: &MailboxId| shared.standing(member.node(), now);
        Some((balancer.select_first(places, standing, method.0, key, now)?.clone(), group.members.len()))
    }
}
