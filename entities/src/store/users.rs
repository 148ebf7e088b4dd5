//! The hosts that use a served store. Its node lets them save before it stops.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use distribute::{Node, NodeId};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::key::MAX_KIND_LEN;
use crate::stats::HostStatus;
use crate::store::DynStore;
use crate::store::host_row::listed_hosts;
use crate::{lock, protocol};

const MAX_KINDS: usize = 4096;

/// Time within which hosts begin to drain if all nodes are stopped together.
const STOP_SPREAD: Duration = Duration::from_millis(500);

const READ_INTERVAL: Duration = Duration::from_millis(20);

/// The kinds that have had hosts.
#[derive(Default)]
pub(super) struct Users(Mutex<BTreeSet<String>>);

impl Users {
    pub(super) fn add(&self, kind: &str) {
        let mut kinds = lock(&self.0);
        if kinds.len() < MAX_KINDS && kind.len() <= MAX_KIND_LEN {
            kinds.insert(kind.to_owned());
        }
    }

    /// Waits until all hosts have saved their deferred changes, and the draining ones have left.
    pub(super) async fn release(&self, node: &Node, store: &Arc<dyn DynStore>) {
        let kinds = lock(&self.0).clone();
        let releases: JoinSet<_> = kinds.into_iter().map(|kind| release(node.clone(), store.clone(), kind)).collect();
        releases.join_all().await;
    }
}

async fn release(node: Node, store: Arc<dyn DynStore>, kind: String) {
    let Ok(flush) = protocol::flush_method(&kind) else { return };
    let timeout = node.config().shutdown_timeout;
    let is_live =
        |id: &NodeId| node.membership().member(id.name()).is_some_and(|it| it.id == *id && it.state.is_live());
    let started = Instant::now();
    let mut asked = BTreeSet::new();
    let mut asked_at = started;
    let mut flushes = JoinSet::new();
    loop {
        let Ok(listed) = tokio::time::timeout(timeout, listed_hosts(&*store, &kind)).await else { return };
        match listed {
            Ok(mut hosts) => {
                hosts.retain(|(id, _)| is_live(id));
                let has_draining_host = hosts.iter().any(|(_, status)| *status == HostStatus::Draining);
                // The hosts that stay defer their saves again after the announced time.
                if has_draining_host && asked_at.elapsed() >= timeout {
                    asked.clear();
                    asked_at = Instant::now();
                }
                for (id, _) in hosts.iter().filter(|(id, _)| asked.insert(id.clone())) {
                    flushes.spawn(node.call(id, flush.clone(), 2 * timeout).timeout(timeout).into_future());
                }
                while flushes.try_join_next().is_some() {}
                let is_needed = !flushes.is_empty() || has_draining_host;
                if hosts.is_empty() || !is_needed && started.elapsed() >= STOP_SPREAD {
                    return;
                }
            }
            Err(error) if error.is_permanent() || started.elapsed() >= timeout => return,
            Err(_) => {}
        }
        sleep(READ_INTERVAL).await;
    }
}
