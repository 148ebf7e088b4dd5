//! The values that wait for a response of their node.
//!
//! A removal can uncover an older value, whose publisher may have crashed unnoticed. That value is *unconfirmed*, and stays hidden
//! until its node responds. The removed value stays for a short time, so that the key of a live publisher does not disappear.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use distribute::{MailboxId, NodeId};

use super::row::{Row, Standing};

/// The time at which each key has got its value from one publisher.
pub(super) type Keys = BTreeMap<Arc<str>, u64>;

#[derive(Default)]
pub(super) struct Confirmations {
    unconfirmed: BTreeMap<MailboxId, Keys>,
    /// The serials of the publishers whose ping is overdue. Their node gets no further stand-ins.
    overdue: BTreeMap<NodeId, BTreeSet<u64>>,
    /// The publishers that were added to `unconfirmed`, and need a ping.
    pub(super) to_ping: Vec<MailboxId>,
}

impl Confirmations {
    /// Finds the unconfirmed value of a row, or ends its stand-in.
    pub(super) fn settle<T>(&mut self, key: &Arc<str>, row: &mut Row<T>) {
        while let Some(best) = row.best()
            && best.standing != Standing::Interrupted
            && best.received_at < row.unconfirmed_before
        {
            let keys = self.unconfirmed.entry(best.publisher.clone()).or_default();
            if keys.is_empty() {
                self.to_ping.push(best.publisher.clone());
            }
            keys.insert(key.clone(), best.received_at);
            if !self.overdue.contains_key(best.publisher.node()) {
                return;
            }
            row.update(best.received_at, |best| best.standing = Standing::Hidden);
        }
        row.stand_in = None;
        row.unconfirmed_before = 0;
    }

    /// Returns the keys whose rows must settle again, or `None` if the publisher has no unconfirmed values.
    pub(super) fn on_overdue(&mut self, id: &MailboxId) -> Option<Keys> {
        let keys = self.unconfirmed.get(id)?;
        let is_new = self.overdue.entry(id.node().clone()).or_default().insert(id.serial());
        Some(if is_new { keys.clone() } else { Keys::new() })
    }

    pub(super) fn end(&mut self, id: &MailboxId) -> Keys {
        if let Some(serials) = self.overdue.get_mut(id.node()) {
            serials.remove(&id.serial());
            if serials.is_empty() {
                self.overdue.remove(id.node());
            }
        }
        self.unconfirmed.remove(id).unwrap_or_default()
    }
}
