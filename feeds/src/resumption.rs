//! The state with which the subscription of a guest continues at a gate.

use std::collections::BTreeMap;
use std::time::Duration;

use distribute::MailboxId;

use crate::protocol::Cursor;

#[derive(Debug)]
#[cfg_attr(not(feature = "guests"), allow(dead_code))]
pub(crate) struct Resumption {
    /// Age of the subscription at its arrival.
    pub(crate) age: Duration,
    /// The publishers at which it has not got its place yet.
    pub(crate) known: BTreeMap<MailboxId, Known>,
}

impl Resumption {
    pub(crate) fn forget(&mut self, publisher: &MailboxId) {
        self.known.remove(publisher);
        if self.known.is_empty() {
            // Frees its last node.
            self.known.clear();
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Known {
    /// It comes from the guest, so it can be beyond the newest publication.
    pub(crate) cursor: Option<Cursor>,
    /// Whether the guest has got an event of the publisher, but not its end.
    pub(crate) is_open: bool,
}

impl Known {
    /// The guest forgets the values of the publisher. If that returns, it must send only its latest ones again.
    pub(crate) fn end(&mut self) {
        self.is_open = false;
        self.cursor = self.cursor.map(|cursor| Cursor::with_snapshot(cursor.complete_after()));
    }
}
