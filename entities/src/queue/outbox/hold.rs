//! The protection from duplicates. A record may be sent again until it is removed, even much later and by the next owner of its
//! shard. So each request names a *hold*, under which the section keeps the ids until the forwarder releases it, or it expires.

use std::collections::BTreeMap;

use distribute::Effect;

use super::records::Waiting;
use crate::queue::QueueError;
use crate::queue::item::{MessageId, PAGE_LEN};
use crate::queue::protocol::Source;
use crate::queue::stored::HoldId;
use crate::shards::Epochs;

pub(super) struct Hold {
    /// The outbox and its forwarder.
    owner: (MessageId, u64),
    /// Counts the holds from 1.
    number: u64,
    /// Names and shards of the records that the section may have under this hold.
    unremoved: BTreeMap<String, u16>,
    /// An earlier hold whose records are removed.
    released: Option<HoldId>,
}

impl Hold {
    pub(super) fn new(outbox: MessageId, forwarder: u64) -> Self {
        Self { owner: (outbox, forwarder), number: 1, unremoved: BTreeMap::new(), released: None }
    }

    fn id(&self, number: u64) -> HoldId {
        let (outbox, forwarder) = self.owner;
        HoldId(MessageId::chosen("", &"".into(), &format_args!("{outbox} {forwarder} {number}")))
    }

    /// Returns the holds for the next request.
    pub(super) fn source(&mut self, epochs: &Epochs) -> Source {
        let has_lost_shard = self.unremoved.values().any(|shard| !epochs.contains_key(shard));
        if has_lost_shard || self.unremoved.len() > 2 * PAGE_LEN {
            self.abandon();
        }
        Source::Outbox { hold: self.id(self.number), released: self.released }
    }

    pub(super) fn on_sent(&mut self, messages: &[Waiting], result: &Result<(), QueueError>) {
        match result {
            Ok(()) => self.released = None,
            Err(error) if error.effect() == Effect::NotDone => return,
            Err(_) => {}
        }
        self.unremoved.extend(messages.iter().map(|Waiting { record, .. }| (record.name.clone(), record.shard)));
    }

    pub(super) fn on_removed(&mut self, messages: &[Waiting], result: &Result<(), QueueError>) {
        match result {
            Ok(()) => {}
            Err(QueueError::Displaced) => return self.abandon(),
            Err(_) => return,
        }
        for waiting in messages {
            self.unremoved.remove(&waiting.record.name);
        }
        if self.unremoved.is_empty() {
            self.released = Some(self.id(self.number));
            self.number += 1;
        }
    }

    /// Starts a new hold. The present one is left to expire, because the next owner of a shard may need it.
    pub(super) fn abandon(&mut self) {
        self.unremoved.clear();
        self.number += 1;
    }

    pub(super) fn take_released(&mut self) -> Option<HoldId> {
        self.released.take()
    }
}
