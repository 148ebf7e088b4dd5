//! Delivery of received messages to mailboxes.
//!
//! Consecutive small messages to one mailbox are copied into one buffer and take one entry in the queue of the mailbox.
//! This shares the cost per entry among them.

use std::sync::{Arc, MutexGuard};

use bytes::Bytes;

use crate::proto::flow::{self, MESSAGE_OVERHEAD};
use crate::session::Session;
use crate::session::batch::{COPY_BELOW, MessageBatch, cost};
use crate::session::inbox::Inbox;
use crate::session::outbox::MAX_SCHEMAS;
use crate::session::traffic::MessageStats;
use crate::shared::Shared;
use crate::shared::mailboxes::MailboxSink;
use crate::sync::lock;
use crate::wire::{BroadcastFrame, BroadcastHeader, CloseCode, MessageHeader, MessageStreamFrame};

/// Maximum size of a run in bytes. Its buffer stays in memory until the last message is read.
const MAX_RUN: usize = 4096;

/// Delivery of the frames from one read. If a frame is invalid, the frames before it are still delivered.
pub(crate) struct DeliveryPass<'a> {
    session: &'a Arc<Session>,
    shared: Arc<Shared>,
    inbox: MutexGuard<'a, Inbox>,
    /// Mailbox of the last message.
    to: Option<(u64, Arc<dyn MailboxSink>)>,
    /// Addressed mailboxes that do not exist.
    closes: Vec<u64>,
    /// Received broadcast frames, each with its mailboxes that do not exist.
    delivered: Vec<(u64, Vec<u64>)>,
}

impl<'a> DeliveryPass<'a> {
    /// Starts a delivery. It holds the lock of the receiving side, so there is only one at a time.
    pub(crate) fn start(session: &'a Arc<Session>, shared: Arc<Shared>) -> Result<Self, CloseCode> {
        let inbox = lock(&session.inbox);
        if inbox.has_ended() {
            // The connection is closed by the code that ended the session.
            return Err(CloseCode::STALE_SESSION);
        }
        Ok(Self { session, shared, inbox, to: None, closes: Vec::new(), delivered: Vec::new() })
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
                        self.session.reserve_for_schema(schema.tag.len())?;
                        schemas[id] = Some(Arc::new(schema));
                    }
                }
                Ok(())
            }
            MessageStreamFrame::Message(message) if message.head.trace.is_none() && message.body.len() < COPY_BELOW => {
                self.small(&message.head, &message.body)
            }
            MessageStreamFrame::Message(message) => {
                self.flush()?;
                if message.body.len() > self.shared.config.max_message_size {
                    return Err(CloseCode::FRAME_TOO_LARGE);
                }
                let small = message.body.len() < COPY_BELOW;
                let body = if small { Bytes::copy_from_slice(&message.body) } else { message.body };
                let cost = cost(body.len());
                let size = body.len();
                let is_taken = self.receive(message.head, 1, cost, body, Box::default())?;
                self.count(is_taken, 1, |received| received.message(1, size));
                Ok(())
            }
            MessageStreamFrame::Broadcast(BroadcastFrame { head, body }) => {
                self.flush()?;
                self.broadcast(head, body)
            }
        }
    }

    /// Receives one message for several mailboxes, which share its body.
    fn broadcast(&mut self, head: BroadcastHeader, body: Bytes) -> Result<(), CloseCode> {
        if body.len() > self.shared.config.max_message_size {
            return Err(CloseCode::FRAME_TOO_LARGE);
        }
        let small = body.len() < COPY_BELOW;
        let body = if small { Bytes::copy_from_slice(&body) } else { body };
        let BroadcastHeader { id, schema, trace, to } = head;
        let mut closed = Vec::new();
        for (mailbox, number) in to {
            let head = MessageHeader { mailbox, number, schema, trace };
            let is_taken = self.receive(head, 1, cost(body.len()), body.clone(), Box::default())?;
            self.count(is_taken, 1, |received| received.copy(body.len()));
            if !is_taken {
                closed.push(mailbox);
            }
        }
        self.delivered.push((id, closed));
        Ok(())
    }

    /// Receives a message and copies its body.
    #[inline(always)]
    pub(crate) fn small(&mut self, head: &MessageHeader, body: &[u8]) -> Result<(), CloseCode> {
        if body.len() > self.shared.config.max_message_size {
            return Err(CloseCode::FRAME_TOO_LARGE);
        }
        let run = &mut self.inbox.run;
        let continues_run = !run.ends.is_empty()
            && run.mailbox == head.mailbox
            && run.schema == head.schema
            && run.first + run.ends.len() as u64 == head.number
            && run.bodies.len() + body.len() <= MAX_RUN;
        if !continues_run {
            self.flush()?;
            let run = &mut self.inbox.run;
            (run.mailbox, run.schema, run.first) = (head.mailbox, head.schema, head.number);
        }
        let run = &mut self.inbox.run;
        run.bodies.extend_from_slice(body);
        run.ends.push(run.bodies.len() as u32);
        Ok(())
    }

    /// Receives the messages of the current run.
    fn flush(&mut self) -> Result<(), CloseCode> {
        let run = &mut self.inbox.run;
        let messages = run.ends.len();
        if messages == 0 {
            return Ok(());
        }
        let head = MessageHeader { mailbox: run.mailbox, number: run.first, schema: run.schema, trace: None };
        let cost = run.bodies.len() as u64 + messages as u64 * MESSAGE_OVERHEAD;
        let (bodies, size) = (Bytes::copy_from_slice(&run.bodies), run.bodies.len());
        let ends = if messages == 1 { Box::default() } else { Box::from(&run.ends[..]) };
        run.bodies.clear();
        run.ends.clear();
        let is_taken = self.receive(head, messages as u64, cost, bodies, ends)?;
        self.count(is_taken, messages as u64, |received| received.message(messages as u64, size));
        Ok(())
    }

    fn count(&mut self, is_taken: bool, messages: u64, received: impl FnOnce(&mut MessageStats)) {
        if is_taken {
            received(&mut self.inbox.received);
        } else {
            self.inbox.undeliverable += messages;
        }
    }

    /// Receives messages. Returns false if their mailbox does not exist.
    fn receive(
        &mut self,
        head: MessageHeader,
        messages: u64,
        cost: u64,
        bodies: Bytes,
        ends: Box<[u32]>,
    ) -> Result<bool, CloseCode> {
        let MessageHeader { mailbox, number, schema, trace } = head;
        let inbox = &mut *self.inbox;
        let known = usize::try_from(schema).ok().and_then(|id| inbox.schemas.get(id)?.as_ref());
        let schema = known.ok_or(CloseCode::PROTOCOL_VIOLATION)?.clone();
        if self.to.as_ref().is_none_or(|(open, _)| *open != mailbox) {
            if let Some((_, sink)) = self.to.take() {
                sink.deliver(&mut inbox.ready);
            }
            let sink = self.shared.mailboxes.inbox_for(mailbox, self.session, &inbox.flows);
            self.to = sink.map(|sink| (mailbox, sink));
        }
        if self.to.is_none() {
            if inbox.flows.reject(mailbox) {
                self.closes.push(mailbox);
            }
            return Ok(false);
        }
        let from = self.session.clone();
        let batch = MessageBatch::new(schema, trace, from, bodies, ends);
        let arrived = flow::ReceivedMessages { mailbox, number, messages, cost, item: batch };
        let received = inbox.flows.receive(arrived, &mut inbox.ready);
        received.map_err(|violation| self.session.on_flow_violation(violation))?;
        self.session.reserve_for_reordered(inbox)?;
        Ok(true)
    }

    /// Delivers all received messages to the mailboxes, and sends the acks.
    pub(crate) fn finish(mut self) -> Result<(), CloseCode> {
        let flushed = self.flush();
        if let Some((_, sink)) = self.to.take() {
            sink.deliver(&mut self.inbox.ready);
        }
        let due = self.inbox.take_due_downs();
        let Self { session, shared, inbox, closes, delivered, .. } = self;
        drop(inbox);
        due.into_iter().for_each(|(monitor, reason)| shared.monitors.deliver(monitor, reason));
        flushed?;
        if !closes.is_empty() {
            session.refuse_mailboxes(&closes)?;
        }
        if delivered.is_empty() { Ok(()) } else { session.ack_broadcasts(delivered) }
    }
}
