//! The reading end of a mailbox, without the type of its messages.

use std::cell::LazyCell;
use std::sync::Arc;

use bytes::Bytes;

use super::missed::MissedBroadcasts;
use crate::api::message::reading::{Reading, Refusal, Slot, Unread};
use crate::api::message::reply_guard::{ReadCalls, ReplyGuard};
use crate::error::CodecError;
use crate::id::{MailboxId, NodeId};
use crate::session::Session;
use crate::session::batch::{MessageBatch, cost};
use crate::session::destinations::Recipient;
use crate::session::mailbox_calls::ReceivedCall;
use crate::session::schemas::TypeInfo;
use crate::shared::mailboxes::senders::Place;
use crate::shared::mailboxes::{CloseCause, MailboxSink, QueueCore, UndecodableHook, UndecodableMessage};
use crate::shared::{Shared, with_decoding_node};
use crate::trace::TraceContext;
use crate::util::sync::lock;
use crate::wire::{Cause, DecodeFailure, Explanation, ReplyFailure, Schema};

/// Capacity is returned to senders in batches: to senders on this node after this fraction of the capacity was read,
/// and to a peer after this number of bytes. A sender that has waited for a while asks for a notice, which ends the batch.
const RETURN_FRACTION: usize = 16;
const RETURN_THRESHOLD: u64 = 16 * 1024;

/// Decodes the messages of a mailbox, and returns their credit. The argument `is_last_entry` says that the mailbox has
/// taken no further entry from its queue.
pub(in crate::api::message) struct Reader {
    serial: u64,
    queue: Arc<dyn MailboxSink>,
    pub(super) shared: Arc<Shared>,
    kind: fn() -> TypeInfo,
    /// Whether the messages are raw bytes.
    is_raw: bool,
    /// Batch that is being read.
    batch: Option<MessageBatch>,
    /// Schema of the last sender whose messages need no translation, and the version with which they are decoded.
    readable: Option<(Arc<Schema>, u32)>,
    unreturned: UnreturnedCredit,
    pub(super) calls: ReadCalls,
    pub(super) undecodable: u64,
    pub(super) missed: MissedBroadcasts,
    pub(in crate::api::message) on_undecodable: Option<UndecodableHook>,
    /// Reason that monitors receive when the mailbox is dropped.
    pub(super) ending: CloseCause,
}

/// Local capacity and remote credit of messages that were read. They are returned in batches.
#[derive(Default)]
struct UnreturnedCredit {
    /// Bytes of messages from this node.
    room: usize,
    /// Number and bytes of messages from the session `to`.
    messages: u64,
    cost: u64,
    to: Option<Arc<Session>>,
}

impl Reader {
    pub(super) fn open(shared: &Arc<Shared>, queue: Arc<dyn MailboxSink>, is_raw: bool) -> Box<Self> {
        Box::new(Self {
            kind: queue.core().kind,
            serial: shared.mailboxes.open(queue.clone()),
            queue,
            shared: shared.clone(),
            is_raw,
            batch: None,
            readable: None,
            unreturned: UnreturnedCredit::default(),
            calls: ReadCalls::default(),
            undecodable: 0,
            missed: MissedBroadcasts::new(),
            on_undecodable: None,
            ending: CloseCause::Closed,
        })
    }

    pub(super) fn id(&self) -> MailboxId {
        MailboxId::new(self.shared.id(), self.serial)
    }

    pub(super) fn close(&mut self) {
        self.shared.cancel_monitors(self.serial);
        self.shared.close_mailbox(self.serial, std::mem::take(&mut self.ending));
        self.calls.fail_all();
        if let Some(session) = &self.unreturned.to {
            session.messages().close_mailbox(self.serial);
        }
        if let Some(batch) = self.batch.take() {
            self.discard(batch);
        }
    }

    /// Tells the sender of a batch that the rest will not be read. Calls and broadcasts have reports of their own.
    pub(super) fn report_unread(&self, batch: &MessageBatch) {
        if !batch.is_read() && !batch.is_broadcast && batch.call.is_none() {
            batch.from.messages().report_discarded([self.serial]);
        }
    }

    pub(super) fn report_current_batch(&self) {
        self.batch.iter().for_each(|batch| self.report_unread(batch));
    }

    /// Tells the senders of this node that a message will not be read.
    pub(super) fn report_unread_locally(&self) {
        if let Some(routes) = self.queue.core().local_routes.get() {
            let node = self.shared.id();
            let destinations = lock(routes).take(Recipient::Mailbox(self.serial), node.name());
            self.shared.losses.on_discarded(&node, destinations);
        }
    }

    /// Drops unread messages of a closed mailbox. Only they still lead to an ended session that counts their memory.
    pub(super) fn discard(&mut self, batch: MessageBatch) {
        if self.unreturned.to.as_ref().is_none_or(|last| !Arc::ptr_eq(last, &batch.from)) {
            batch.from.messages().close_mailbox(self.serial);
            self.unreturned.to = Some(batch.from);
        }
    }

    /// Tells the senders that have asked for it that the mailbox waits for a message.
    pub(super) fn on_empty(&self, queue: &QueueCore) {
        if queue.take_owed_notice() {
            self.shared.mailboxes.give_notice(self.serial, true);
        }
    }

    /// Counts a message whose credit is part of `unreturned`.
    #[inline]
    fn count_read(&mut self, queue: &QueueCore, is_credit_due: bool) {
        queue.count_read();
        let owes_notice = queue.take_owed_notice();
        if is_credit_due || owes_notice {
            self.return_credit(queue);
        }
        if owes_notice {
            self.shared.mailboxes.give_notice(self.serial, false);
        }
    }

    /// Counts a message of this node as read. Returns false if its caller has withdrawn it.
    pub(super) fn start_local(
        &mut self,
        place: Place,
        call: Option<Arc<ReceivedCall>>,
        queue: &QueueCore,
        is_last_entry: bool,
    ) -> bool {
        let mut is_withdrawn = false;
        match call {
            Some(call) if call.start_reading() => self.calls.push(call),
            Some(call) => is_withdrawn = call.is_withdrawn(),
            None => {}
        }
        self.missed.add(place.missed.into());
        self.unreturned.room += place.room as usize;
        let capacity = self.shared.config.flow_control.mailbox_capacity_bytes;
        self.count_read(queue, is_last_entry || self.unreturned.room >= capacity / RETURN_FRACTION);
        !is_withdrawn
    }

    /// Makes a batch the current one, unless it is a call that has ended.
    pub(super) fn start_batch(&mut self, batch: MessageBatch, queue: &QueueCore, is_last_entry: bool) {
        let is_rejected = batch.call.as_ref().is_some_and(|call| !call.start_reading());
        self.missed.on_batch(&batch, &self.shared);
        self.batch = Some(batch);
        if is_rejected {
            self.next_body(queue, is_last_entry);
            self.batch = None;
        }
    }

    pub(super) fn drop_read_batch(&mut self) {
        if self.batch.as_ref().is_some_and(MessageBatch::is_read) {
            self.batch = None;
        }
    }

    /// Returns the sender and the trace context of the current batch.
    pub(super) fn origin(&self) -> (NodeId, Option<TraceContext>) {
        let batch = current(&self.batch);
        (self.shared.members.raise(batch.from.peer.clone()), batch.trace.as_deref().copied())
    }

    /// Takes the next body of the current batch, and returns its credit to the sender. Credit is returned in batches,
    /// and completely when all available messages have been read, so that no sender waits for messages that were
    /// already read.
    pub(super) fn next_body(&mut self, queue: &QueueCore, is_last_entry: bool) -> Option<Bytes> {
        let batch = self.batch.as_mut()?;
        // An application that keeps raw bytes must not keep the buffer that they share with other messages.
        let Some(body) = batch.next(self.is_raw) else {
            self.batch = None;
            return None;
        };
        let is_last = batch.is_read() && is_last_entry;
        if self.unreturned.to.as_ref().is_none_or(|to| !Arc::ptr_eq(to, &batch.from)) {
            let from = batch.from.clone();
            self.return_credit(queue);
            self.unreturned.to = Some(from);
        }
        self.unreturned.messages += 1;
        self.unreturned.cost += cost(body.len());
        self.count_read(queue, is_last || self.unreturned.cost >= RETURN_THRESHOLD);
        Some(body)
    }

    fn return_credit(&mut self, queue: &QueueCore) {
        let UnreturnedCredit { room, messages, cost, to } = std::mem::take(&mut self.unreturned);
        if room > 0 {
            queue.senders.make_room(&*self.queue, room);
        }
        if let Some(session) = to {
            session.messages().consumed(self.serial, messages, cost);
        }
    }

    /// Decodes a body of the current batch.
    pub(super) fn decode(&mut self, body: Bytes, slot: &mut dyn Slot) -> Result<(), Box<UndecodableMessage>> {
        match &current(&self.batch).call {
            None => self.decode_message(body, slot),
            Some(call) => self.decode_call(call.clone(), body, slot),
        }
    }

    #[inline(never)]
    fn decode_call(
        &mut self,
        call: Arc<ReceivedCall>,
        body: Bytes,
        slot: &mut dyn Slot,
    ) -> Result<(), Box<UndecodableMessage>> {
        let MessageBatch { from, schema, .. } = current(&self.batch);
        let caller = from.peer.clone();
        let schema = schema.clone();
        self.calls.push(call.clone());
        // A decoder that fails drops the `ReplyTo`. The guard is kept, so that the caller learns the true reason.
        let (_guard, decoded) = ReplyGuard::decode(&call, caller, || self.decode_message(body, slot));
        if let Err(undecodable) = &decoded {
            match Refusal::of(&undecodable.error, &schema, (self.kind)()) {
                Refusal::OtherType => call.reject_type((self.kind)()),
                Refusal::Incompatible(reason) => {
                    call.explain(ReplyFailure::Undecodable, Explanation::new(Cause::Incompatible, &reason));
                }
                Refusal::Malformed => call.fail(ReplyFailure::Undecodable),
            }
        }
        decoded
    }

    #[inline(always)]
    fn decode_message(&mut self, body: Bytes, slot: &mut dyn Slot) -> Result<(), Box<UndecodableMessage>> {
        let schema = &current(&self.batch).schema;
        // The schema of a sender is checked once, not for each message.
        let version = match &self.readable {
            Some((readable, version)) if Arc::ptr_eq(readable, schema) => *version,
            _ => return self.check_and_decode(body, slot),
        };
        if self.is_raw {
            // Raw bodies contain no addresses or fields.
            return slot.hot(body, version).map_err(|error| self.report_undecodable(error, &[], slot));
        }
        let decoded = with_decoding_node(&self.shared, || slot.hot(body.clone(), version));
        decoded.map_err(|error| self.report_undecodable(error, &body, slot))
    }

    #[inline(never)]
    fn check_and_decode(&mut self, body: Bytes, slot: &mut dyn Slot) -> Result<(), Box<UndecodableMessage>> {
        let schema = &current(&self.batch).schema;
        let decoded = Reading::of(schema, (self.kind)()).and_then(|reading| {
            self.readable = reading.hot_version().map(|version| (schema.clone(), version));
            with_decoding_node(&self.shared, || reading.decode(body.clone(), slot))
        });
        decoded.map_err(|error| self.report_undecodable(error, &body, slot))
    }

    /// Reports an undecodable message of the current batch to its sender, the log and the hooks.
    #[cold]
    fn report_undecodable(&mut self, error: CodecError, body: &[u8], slot: &mut dyn Slot) -> Box<UndecodableMessage> {
        let MessageBatch { schema, from, call, .. } = current(&self.batch);
        // The sender of a call gets the error.
        self.missed.add(call.is_none().into());
        let schema = schema.clone();
        let from = from.clone();
        self.undecodable += 1;
        let reason = match &error {
            CodecError::Tag { .. } => DecodeFailure::Tag,
            CodecError::Version { .. } => DecodeFailure::Version,
            _ => DecodeFailure::Malformed,
        };
        from.messages().refused(reason);
        let mut unread = Unread { sent: &schema, own: (self.kind)(), body, slot };
        let own_tag = &unread.own.schema.tag;
        let cause = LazyCell::new(|| unread.cause(&error));
        let mut reason = || match reason {
            DecodeFailure::Malformed => cause.clone(),
            reason => format!("{reason:?}"),
        };
        self.shared.event_log.undecodable_message(self.serial, &from.peer, &schema.tag, schema.version, &mut reason);
        self.shared.record_type_fault(&format_args!("a message to a mailbox of `{own_tag}`"), &mut || cause.clone());
        drop(cause);
        let refused = UndecodableMessage {
            mailbox: self.id(),
            from: from.peer.clone(),
            tag: schema.tag.clone(),
            version: schema.version,
            error,
        };
        let of_node = lock(&self.shared.on_undecodable).clone();
        for hook in self.on_undecodable.iter().chain(&of_node) {
            hook.call(&refused);
        }
        Box::new(refused)
    }
}

/// Returns the batch of the body that is being decoded.
#[inline]
fn current(batch: &Option<MessageBatch>) -> &MessageBatch {
    batch.as_ref().expect("bodies are part of a batch")
}
