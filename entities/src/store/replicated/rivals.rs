//! Finds a second store in the cluster. Two lists without a common node can each create one, because neither asks the other.

use distribute::{Group, Mailbox, Node, NodeName};

use super::format::StoreId;

/// The nodes with a file of any store that serves. Each is also in a group of its own store, with this prefix.
const ALL: Group<()> = Group::new("distribute.store.files");

/// Most nodes that a finding names.
const MAX_NAMES: usize = 5;

/// Keeps this node in both groups.
pub(super) struct Rivals {
    own: Group<()>,
    _member: Mailbox<()>,
}

impl Rivals {
    /// Returns `None` if the node cannot join a group now.
    pub(super) fn announce(node: &Node, StoreId(store): StoreId) -> Option<Self> {
        let own = Group::parse(format!("{ALL}.{store:016x}")).expect("the name is valid");
        let member = node.mailbox();
        node.groups().join(own.clone(), &member).ok()?;
        node.groups().join(ALL, &member).ok()?;
        Some(Self { own, _member: member })
    }

    /// Returns some nodes with the file of another store.
    pub(super) fn names(&self, node: &Node) -> Vec<NodeName> {
        let mut others = node.groups().entries(ALL);
        let own = node.groups().entries(self.own.clone());
        others.retain(|other| own.iter().all(|own| own.mailbox != other.mailbox));
        others.iter().take(MAX_NAMES).map(|other| other.mailbox.node().name().clone()).collect()
    }
}
