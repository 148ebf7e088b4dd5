//! The last status of each node with a file. The handle and the voter of a node share it.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use distribute::__companion::runtime;
use distribute::NodeName;
use distribute::node::WeakNode;
use tokio::sync::watch;
use tokio::time::sleep;

use super::format::StoreId;
use super::rules::Reports;
use crate::lock;
use crate::store::voters::status::{List, STATUS};
use crate::store::voters::statuses::{Absence, MAX_MEMBERS, Statuses};

/// Shortest time between two calls to one node, however many operations wait.
pub(super) const MIN_INTERVAL: Duration = Duration::from_millis(25);

/// Longer than a dial, whose error names the cause.
const TIMEOUT: Duration = Duration::from_secs(6);

impl Statuses {
    pub(super) fn reports(&self) -> Reports {
        self.iter().map(|(name, status)| (name.clone(), status.report.clone())).collect()
    }
}

pub(super) struct Survey {
    node: WeakNode,
    pub(super) list: List,
    pub(super) statuses: watch::Sender<Statuses>,
    /// The nodes to which a call is under way.
    asked: Mutex<BTreeSet<NodeName>>,
}

impl Survey {
    pub(super) fn new(node: WeakNode, list: List) -> Self {
        Self { node, list, statuses: watch::Sender::default(), asked: Mutex::default() }
    }

    /// Starts a call to this node, to each listed one, and to each member of the store.
    pub(super) fn refresh(self: &Arc<Self>, store: Option<StoreId>) {
        let Some(node) = self.node.upgrade() else { return };
        let mut names = self.list.clone();
        names.insert(node.name().clone());
        self.statuses.send_if_modified(|statuses| {
            let foremost = store.and_then(|store| statuses.foremost(store));
            // While no voter responds, the former members are the only trace of a store that has left the list.
            let Some(foremost) = foremost else {
                names.extend(statuses.0.keys().cloned());
                return false;
            };
            names.extend(foremost.members.nodes.values().take(MAX_MEMBERS).cloned());
            statuses.0.retain(|name, _| names.contains(name));
            false
        });
        for name in names {
            if lock(&self.asked).insert(name.clone()) {
                runtime(&node).spawn(self.clone().ask(name));
            } else if node.membership().member(&name).is_some_and(|member| !member.state.is_live()) {
                // The running call fails only at the end of its dial.
                self.statuses
                    .send_modify(|statuses| statuses.0.retain(|other, status| *other != name || status.is_err()));
            }
        }
    }

    async fn ask(self: Arc<Self>, name: NodeName) {
        let Some(call) = self.node.upgrade().map(|node| node.call(&name, STATUS, ()).timeout(TIMEOUT)) else { return };
        let status = call.await.map_err(Absence::from);
        self.statuses.send_modify(|statuses| _ = statuses.0.insert(name.clone(), status));
        sleep(MIN_INTERVAL).await;
        lock(&self.asked).remove(&name);
    }
}
