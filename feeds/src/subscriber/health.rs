//! The causes of missing values that the membership does not show. Each is one issue in the health of the node.

use std::collections::BTreeSet;

use distribute::__companion::{Stall, report_stall};
use distribute::{MailboxId, Node};

use crate::TARGET;

#[derive(Default)]
pub(crate) struct Health {
    /// Number of the maps of this node itself.
    pub(crate) maps: usize,
    pub(super) without_latest: Cause,
    pub(super) overloaded: Cause,
}

#[derive(Default)]
pub(super) struct Cause {
    publishers: BTreeSet<MailboxId>,
    /// The issue, and the publisher that it names.
    reported: Option<(Stall, MailboxId)>,
}

impl Health {
    pub(super) fn lacks_latest(&self, publisher: &MailboxId) -> bool {
        self.without_latest.publishers.contains(publisher)
    }

    pub(super) fn report(&mut self, node: &Node, feed: &str) {
        self.overloaded.report(node, feed, "is beyond a limit of streams; see `rpc.max_streams_per_peer`");
        match self.maps {
            0 => self.without_latest.reported = None,
            _ => self.without_latest.report(
                node,
                feed,
                "has no latest values for maps; declare its feed with `keep_latest`",
            ),
        }
    }
}

impl Cause {
    pub(super) fn set(&mut self, publisher: &MailboxId, applies: bool) {
        if applies {
            self.publishers.insert(publisher.clone());
        } else {
            self.publishers.remove(publisher);
        }
    }

    fn report(&mut self, node: &Node, feed: &str, text: &str) {
        let is_new = self.reported.is_none();
        self.reported.take_if(|(_, named)| !self.publishers.contains(named));
        let (None, Some(publisher)) = (&self.reported, self.publishers.first()) else { return };
        let reason = format!("publisher {publisher} {text}");
        if is_new {
            tracing::warn!(target: TARGET, feed, reason, "values of a feed are missing");
        }
        self.reported = Some((report_stall(node, &format!("subscriber of {feed}"), &reason), publisher.clone()));
    }
}
