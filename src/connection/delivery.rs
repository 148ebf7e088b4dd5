//! Delivery of received messages to mailboxes.

use std::num::NonZeroU64;
use std::sync::{Arc, MutexGuard};
use std::task::Waker;

use bytes::Bytes;

use crate::proto::flow::{self, BodyCredit, MESSAGE_OVERHEAD};
use crate::session::Session;
use crate::session::batch::{MessageBatch, detach};
use crate::session::inbox::Inbox;
use crate::session::mailbox_calls::ReceivedCall;
use crate::session::outbox::MAX_SCHEMAS;
use crate::session::traffic::MessageStats;
use crate::shared::Shared;
use crate::shared::mailboxes::MailboxSink;
use crate::util::handoff::wake_all;
use crate::util::sync::lock;
use crate::wire::batch::LENGTH_SIZE;
use crate::wire::gaps::Gap;
use crate::wire::{
    BroadcastFrame, BroadcastHeader, CloseCode, MessageFrame, MessageHeader, MessageStreamFrame, ReplyFailure,
};

/// Delivery of the frames from one read. If a frame is invalid, the frames before it are still delivered.
pub(crate) struct DeliveryPass<'a> {
    session: &'a Arc<Session>,
    shared: Arc<Shared>,
    inbox: MutexGuard<'a, Inbox>,
    /// Mailbox of the last message.
    to: Option<(u64, Arc<dyn MailboxSink>)>,
    /// Waiting readers of the mailboxes. They are woken after the lock is released, because they need it for credit.
    readers: Vec<Waker>,
    /// Addressed mailboxes that do not exist.
    closes: Vec<u64>,
    /// The missing mailboxes whose messages were neither calls nor broadcasts.
    discarding: Vec<u64>,
    /// Received broadcast frames, each with its mailboxes that do not exist.
    delivered: Vec<(u64, Vec<u64>)>,
    /// Gaps before the current frame.
    gaps: Vec<Gap>,
    was_watching: bool,
}

impl<'a> DeliveryPass<'a> {
    /// Starts a delivery. It holds the lock of the receiving side, so there is only one at a time.
    pub(crate) fn start(session: &'a Arc<Session>, shared: Arc<Shared>) -> Result<Self, CloseCode> {
        let inbox = lock(&session.inbox);
        if inbox.has_ended() {
            // The connection is closed by the code that ended the session.
            return Err(CloseCode::STALE_SESSION);
        }
        Ok(Self {
            was_watching: inbox.flows.watched() > 0,
            gaps: Vec::new(),
            session,
            shared,
            inbox,
            to: None,
            readers: Vec::new(),
            closes: Vec::new(),
            discarding: Vec::new(),
            delivered: Vec::new(),
        })
    }

    pub(crate) fn frame(&mut self, frame: MessageStreamFrame) -> Result<(), CloseCode> {
        match frame {
            MessageStreamFrame::Schema { id, schema } => {
                if id >= MAX_SCHEMAS {
                    return Err(CloseCode::LIMIT_REACHED);
                }
                let id = id as usize;
                let schemas = &mut self.inbox.schemas;
                schemas.resize(schemas.len().max(id + 1), None);
                match &schemas[id] {
                    Some(known) if **known == schema => {}
                    Some(_) => return Err(CloseCode::PROTOCOL_VIOLATION),
                    None => {
                        self.session.reserve_for_schema(&schema, 0)?;
                        schemas[id] = Some(Arc::new(schema));
                    }
                }
                Ok(())
            }
            MessageStreamFrame::Message(message) => {
                self.messages(message.head, None, message.body.len(), message.body, None)
            }
            MessageStreamFrame::Call(call, MessageFrame { head, body }) => {
                let call = self.session.receive_mailbox_call(head.mailbox, call);
                // A rejected message keeps its place in the flow, and the mailbox skips it.
                if self.shared.mailboxes.actors.is_rejecting_calls(head.mailbox) {
                    call.fail(ReplyFailure::ShuttingDown);
                }
                self.messages(head, Some(call), body.len(), body, None)
            }
            MessageStreamFrame::Batch(batch) => {
                self.messages(batch.head, None, batch.size(), batch.bodies, Some(batch.messages))
            }
            MessageStreamFrame::Broadcast(frame) => self.broadcast(frame, None),
            MessageStreamFrame::BroadcastBatch(frame, messages) => self.broadcast(frame, Some(messages)),
            MessageStreamFrame::AfterGaps(gaps, frame) => {
                self.gaps = gaps;
                let result = self.frame(*frame);
                self.gaps = Vec::new();
                result
            }
        }
    }

    /// Receives one message, or a batch frame with `batch_len` messages. `size` is the total size of the bodies.
    fn messages(
        &mut self,
        head: MessageHeader,
        call: Option<Arc<ReceivedCall>>,
        size: usize,
        bodies: Bytes,
        batch_len: Option<usize>,
    ) -> Result<(), CloseCode> {
        if size > self.shared.config.max_message_size {
            return Err(CloseCode::FRAME_TOO_LARGE);
        }
        let messages = batch_len.unwrap_or(1) as u64;
        let (mailbox, is_call) = (head.mailbox, call.is_some());
        let batch = self.batch(&head, call, detach(bodies), batch_len)?;
        let is_taken = self.receive(head, batch, size, None)?;
        if !is_taken && !is_call {
            self.discarding.push(mailbox);
        }
        self.count(is_taken, messages, |received| received.message(messages, size));
        Ok(())
    }

    /// Receives one message, or a batch of `batch_len` messages, for several mailboxes. They share the bodies.
    fn broadcast(&mut self, frame: BroadcastFrame, batch_len: Option<usize>) -> Result<(), CloseCode> {
        let size = frame.body.len() - batch_len.unwrap_or(0) * LENGTH_SIZE;
        if size > self.shared.config.max_message_size {
            return Err(CloseCode::FRAME_TOO_LARGE);
        }
        let credit = self.inbox.flows.start_broadcast(size as u64);
        let credit = credit.map_err(|violation| self.session.messages().on_flow_violation(violation))?;
        let result = self.recipients(frame, batch_len, size, &credit);
        self.inbox.flows.end_broadcast(credit);
        result
    }

    fn recipients(
        &mut self,
        frame: BroadcastFrame,
        batch_len: Option<usize>,
        size: usize,
        credit: &BodyCredit,
    ) -> Result<(), CloseCode> {
        let bodies = detach(frame.body);
        let BroadcastHeader { id, schema, trace, to } = frame.head;
        let messages = batch_len.unwrap_or(1) as u64;
        let mut closed = Vec::new();
        for &(mailbox, number) in &to {
            let head = MessageHeader { mailbox, number, schema, trace };
            let mut batch = self.batch(&head, None, bodies.clone(), batch_len)?;
            batch.is_broadcast = true;
            let is_taken = self.receive(head, batch, size, Some(credit.clone()))?;
            self.count(is_taken, messages, |received| received.copies(messages, size as u64));
            if !is_taken {
                closed.push(mailbox);
            }
        }
        self.inbox.broadcasts += messages * to.len() as u64;
        if id != BroadcastHeader::NO_ACK {
            self.delivered.push((id, closed));
        }
        Ok(())
    }

    fn batch(
        &self,
        head: &MessageHeader,
        call: Option<Arc<ReceivedCall>>,
        bodies: Bytes,
        batch_len: Option<usize>,
    ) -> Result<MessageBatch, CloseCode> {
        let known = usize::try_from(head.schema).ok().and_then(|id| self.inbox.schemas.get(id)?.as_ref());
        let schema = known.ok_or(CloseCode::PROTOCOL_VIOLATION)?.clone();
        let mut batch = MessageBatch::new(schema, head.trace, self.session.clone(), call, bodies, batch_len);
        if let Ok(at) = self.gaps.binary_search_by_key(&head.mailbox, |gap| gap.mailbox) {
            batch.position = NonZeroU64::new(self.gaps[at].position);
        }
        Ok(batch)
    }

    fn count(&mut self, is_taken: bool, messages: u64, received: impl FnOnce(&mut MessageStats)) {
        if is_taken {
            received(&mut self.inbox.received);
        } else {
            self.inbox.undeliverable += messages;
        }
    }

    /// Receives messages whose bodies have `size` bytes. Returns false if their mailbox does not exist.
    fn receive(
        &mut self,
        head: MessageHeader,
        batch: MessageBatch,
        size: usize,
        body: Option<BodyCredit>,
    ) -> Result<bool, CloseCode> {
        let MessageHeader { mailbox, number, .. } = head;
        let messages = batch.unread();
        let cost = size as u64 + messages * MESSAGE_OVERHEAD;
        let inbox = &mut *self.inbox;
        let violated = |violation| self.session.messages().on_flow_violation(violation);
        if self.to.as_ref().is_none_or(|(open, _)| *open != mailbox) {
            if let Some((_, sink)) = self.to.take() {
                self.readers.extend(sink.deliver(&mut inbox.ready));
            }
            let sink = self.shared.mailboxes.inbox_for(mailbox, self.session, &inbox.flows);
            self.to = sink.map(|sink| (mailbox, sink));
        }
        if self.to.is_none() {
            if inbox.flows.reject(mailbox) {
                self.closes.push(mailbox);
            }
            inbox.flows.discard(messages, cost, body).map_err(violated)?;
            return Ok(false);
        }
        let arrived = flow::ReceivedMessages { mailbox, number, messages, cost, body, item: batch };
        inbox.flows.receive(arrived, &mut inbox.ready).map_err(violated)?;
        Ok(true)
    }

    /// Delivers all received messages to the mailboxes, and sends the acks.
    pub(crate) fn finish(mut self) -> Result<(), CloseCode> {
        if let Some((_, sink)) = self.to.take() {
            self.readers.extend(sink.deliver(&mut self.inbox.ready));
        }
        let due = self.inbox.take_due_downs();
        let Self { session, shared, inbox, readers, closes, discarding, delivered, was_watching, .. } = self;
        session.messages().after_delivery(inbox, was_watching);
        wake_all(readers, Waker::wake);
        for (monitor, reason) in due {
            shared.monitors.deliver(monitor, reason);
        }
        if !closes.is_empty() {
            session.messages().refuse_mailboxes(&closes)?;
        }
        if !discarding.is_empty() {
            session.messages().refuse_messages(discarding)?;
        }
        if delivered.is_empty() { Ok(()) } else { session.messages().ack_broadcasts(delivered) }
    }
}
