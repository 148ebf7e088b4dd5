//! Zones of the nodes.
//!
//! A node declares its zone as a membership in a group of the default scope, which nodes of all versions replicate. No
//! mailbox has the serial of that membership, so it is distinct from the memberships of users.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{GroupSnapshot, GroupView};
use crate::id::{MailboxId, NodeId};
use crate::proto::node::directory::Input;
use crate::util::sync::lock;
use crate::wire::directory::Text;

const GROUP_PREFIX: &str = "distribute.zone/";
const TAG: &str = "distribute.zone";

/// The serials of mailboxes start at 1.
const SERIAL: u64 = 0;

/// The other nodes that have declared a zone. The limits of replication bound their number.
#[derive(Debug, Default)]
pub(super) struct Zones {
    /// Nodes by the group of their zone.
    nodes: BTreeMap<Text, BTreeSet<NodeId>>,
    /// Number of changes.
    version: u64,
}

/// The members of a group that were in the zone of this node at one version of [`Zones`].
#[derive(Debug)]
pub(super) struct LocalMembers {
    version: u64,
    members: Arc<GroupSnapshot>,
}

/// Returns whether a membership declares the zone of a node.
pub(super) fn is_declaration(scope: &str, group: &str, member: &MailboxId) -> bool {
    member.serial() == SERIAL && scope.is_empty() && group.starts_with(GROUP_PREFIX)
}

impl Zones {
    pub(super) fn set(&mut self, group: Text, node: &NodeId, is_member: bool) {
        self.version += 1;
        let nodes = self.nodes.entry(group.clone()).or_default();
        if is_member {
            nodes.insert(node.clone());
        } else {
            nodes.remove(node);
        }
        if nodes.is_empty() {
            self.nodes.remove(&group);
        }
    }
}

impl GroupView {
    /// Sets the zone of this node, once. Returns the input that declares it to the other nodes.
    pub(crate) fn enter_zone(&self, zone: &str) -> Input {
        let group = self.own_zone.get_or_init(|| format!("{GROUP_PREFIX}{zone}").into());
        Input::Join { scope: "".into(), group: group.clone(), serial: SERIAL, tag: TAG.into(), count: 1 }
    }

    pub(crate) fn has_zone(&self) -> bool {
        self.own_zone.get().is_some()
    }

    /// Returns the members of a group that are in the zone of this node, or `None` if it has no zone.
    pub(crate) fn in_own_zone(&self, group: &GroupSnapshot) -> Option<Arc<GroupSnapshot>> {
        let zone = self.own_zone.get()?;
        let state = self.read();
        let version = state.zones.version;
        let mut cached = lock(&group.local);
        cached.take_if(|cached| cached.version != version);
        let local = cached.get_or_insert_with(|| {
            let others = state.zones.nodes.get(zone);
            let is_local = |node: &NodeId| *node == state.own || others.is_some_and(|others| others.contains(node));
            let members = group.members.iter().filter(|member| is_local(member.mailbox_id.node()));
            LocalMembers { version, members: Arc::new(GroupSnapshot::of_sorted(members.cloned().collect())) }
        });
        Some(local.members.clone())
    }
}
