//! Hosts that have left in a drain, and that the hooks of the later shutdown may need.
//!
//! A host cannot simply stay. The process may exit after the drain, and a successor would then have to wait for its lease.

use std::collections::HashMap;
use std::sync::Mutex;

use distribute::__companion::is_reopened;
use distribute::Node;

use crate::{TARGET, lock};

type Start = Box<dyn FnOnce(&Node) + Send>;

/// By kind. A host that has returned has no function.
#[derive(Default)]
pub(crate) struct Departed(Mutex<HashMap<&'static str, Option<Start>>>);

impl Departed {
    pub(crate) fn add(node: &Node, kind: &'static str, start: Start) {
        lock(&node.extension(Self::default).0).insert(kind, Some(start));
    }

    /// Returns whether a host of this kind serves its own node, or would do so after [`recall`](Self::recall).
    pub(crate) fn is_available(node: &Node, kind: &str) -> bool {
        is_reopened(node) && lock(&node.extension(Self::default).0).contains_key(kind)
    }

    /// Starts an available host again, unless it runs.
    pub(crate) fn recall(node: &Node, kind: &'static str) {
        let start = lock(&node.extension(Self::default).0).get_mut(kind).and_then(Option::take);
        if let Some(start) = start {
            tracing::debug!(target: TARGET, kind, "drained host returns for its own node");
            start(node);
        }
    }
}
