//! Messages, directory frames and control frames that are not written yet, with the flow control of the messages.

pub(crate) mod broadcast;
mod credit;
mod directory;
pub(crate) mod held;
pub(crate) mod skips;

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use bytes::Bytes;
use tokio::sync::oneshot;

use self::broadcast::{BlockedBroadcast, Broadcasts};
use self::directory::DirectoryBuffer;
use self::held::{HeldMemory, Hold};
use self::skips::Leftover;
use crate::config::{Config, Limits};
use crate::error::DisconnectReason;
use crate::proto::flow::{
    self, BlockedSendId, Buffer, FlowSender, MESSAGE_OVERHEAD, SendRequest, SendResult, SizeClass,
};
use crate::proto::peer::VerifiedPeer;
use crate::session::blocked::{BlockedSends, SendRejection, refuse_all};
use crate::session::budgets::NodeBudgets;
use crate::session::control_frames::ControlFrames;
use crate::session::lane::{BUFFER_KEPT, Lane, Large, LargeFrame, move_frames};
use crate::session::mailbox_calls::OutgoingCall;
use crate::session::traffic::MessageStats;
use crate::util::budget::MemoryShare;
use crate::util::buffers;
use crate::wire::batch::{MAX_BATCH_SIZE, MessageWriter};
use crate::wire::{MessageHeader, Schema, TraceContext, gaps, put_call_message_head, put_message_head, put_schema};

/// Maximum number of schemas that each side may declare in one session.
pub(crate) const MAX_SCHEMAS: u64 = 4096;

/// Size from which the buffer of a message stream is full, in bytes. Later messages start a new buffer. A single buffer
/// would be copied as it grows, and the allocator would map and unmap it for each burst.
pub(crate) const FULL_BUFFER: usize = BUFFER_KEPT - 4 * 1024;

/// Body of an outgoing message.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Body<'a> {
    /// In a buffer that the caller reuses.
    Borrowed(&'a [u8]),
    /// Shared instead of copied if the message has to wait or is large.
    Shared(&'a Bytes),
}

impl Body<'_> {
    #[inline]
    pub(crate) fn len(self) -> usize {
        self.bytes().len()
    }

    #[inline]
    pub(crate) fn bytes(&self) -> &[u8] {
        match self {
            Self::Borrowed(bytes) => bytes,
            Self::Shared(bytes) => bytes,
        }
    }

    pub(crate) fn into_owned(self) -> Bytes {
        match self {
            Self::Borrowed(bytes) => Bytes::copy_from_slice(bytes),
            Self::Shared(bytes) => bytes.clone(),
        }
    }
}

/// Message to a mailbox of the peer.
#[derive(Debug)]
pub(crate) struct OutgoingMessage<'a> {
    pub(crate) mailbox: u64,
    pub(crate) schema: u64,
    pub(crate) trace: Option<&'a TraceContext>,
    pub(crate) body: Body<'a>,
    /// Whether the message may wait for credit and buffer space.
    pub(crate) wait: bool,
    /// Whether it also waits for a connection, because it has a deadline.
    pub(crate) needs_connection: bool,
    pub(crate) call: Option<&'a OutgoingCall>,
}

/// Result of [`Outbox::send`].
#[derive(Debug)]
pub(crate) enum Sent {
    Accepted,
    /// The message waits for credit or buffer space.
    Blocked(Box<StartedWait>),
}

/// Start of the wait for credit or buffer space.
#[derive(Debug)]
pub(crate) struct StartedWait {
    pub(crate) ticket: BlockedSendId,
    pub(crate) outcome: oneshot::Receiver<Result<(), SendRejection>>,
    /// Whether no other message waits.
    pub(crate) is_first: bool,
}

/// Message of a flow that waits for credit or buffer space. It has no number yet.
#[derive(Debug)]
struct QueuedMessage {
    content: Content,
    hold: Hold,
}

#[derive(Debug)]
enum Content {
    Message(Box<BlockedMessage>),
    Broadcast(Arc<BlockedBroadcast>),
}

impl Content {
    /// Returns the size of the body in bytes.
    fn size(&self) -> usize {
        match self {
            Self::Message(message) => message.body.len(),
            Self::Broadcast(broadcast) => broadcast.message.body.len(),
        }
    }
}

#[derive(Debug)]
struct BlockedMessage {
    schema: u64,
    trace: Option<TraceContext>,
    body: Bytes,
    call: Option<OutgoingCall>,
}

/// Frame that is sent on its own stream.
#[derive(Debug)]
struct LargeMessage {
    mailbox: u64,
    schema: u64,
    /// The frame without its body.
    head: Vec<u8>,
    body: Bytes,
    /// Size in the send buffer.
    cost: u64,
}

/// Frames of one [`Lane::Messages`].
#[derive(Debug, Default)]
struct MessageBuffer {
    /// Full buffers, with their costs. They precede `bytes`, which is not empty while there are any.
    full: VecDeque<(Vec<u8>, u64)>,
    bytes: Vec<u8>,
    cost: u64,
    messages: MessageWriter,
}

impl MessageBuffer {
    #[cold]
    fn start_next_buffer(&mut self) {
        let full = std::mem::replace(&mut self.bytes, buffers::take(BUFFER_KEPT));
        self.full.push_back((full, std::mem::take(&mut self.cost)));
        self.messages = MessageWriter::default();
    }
}

/// Changes collect the lanes whose writers must be woken, which the caller passes to the connection.
pub(crate) struct Outbox {
    /// Size from which a message has its own stream, in bytes.
    large_from: usize,
    /// Size of the largest batch frame that the peer accepts, in bytes.
    max_batch: usize,
    /// Size of the largest body that the peer accepts, in bytes.
    max_message: usize,
    flows: FlowSender<QueuedMessage>,
    flow_outputs: Vec<flow::Output<QueuedMessage>>,
    pub(crate) sent: MessageStats,
    /// Messages and broadcast messages that were rejected because a buffer was full.
    pub(crate) full: u64,
    /// Broadcast messages that were not sent, or may have been lost.
    pub(crate) skipped: u64,
    /// Whether patient broadcasts skip the peer, because its dial has taken too long.
    pub(crate) is_unreachable: bool,
    schemas: Vec<Schema>,
    schema_ids: HashMap<Schema, u64, foldhash::fast::RandomState>,
    /// Number of the lanes. If there are several, the last one is for [`Buffer::Express`].
    lane_count: usize,
    /// Their frames. Empty in an idle session.
    lanes: Vec<MessageBuffer>,
    large_messages: VecDeque<LargeMessage>,
    /// Both are created on demand, because most sessions of a large cluster are idle.
    broadcasts: Option<Box<Broadcasts>>,
    control: Option<Box<ControlFrames>>,
    directory: DirectoryBuffer,
    directory_memory: MemoryShare,
    held: HeldMemory,
    /// Whether the session is closing and still has held messages.
    is_flushing: bool,
    blocked: BlockedSends,
    /// No more messages are accepted. Messages accepted earlier are still written.
    is_closing: bool,
    has_ended: bool,
    /// Lanes that were empty before the last change.
    pub(super) woken: Vec<Lane>,
}

impl Outbox {
    pub(crate) fn new(config: &Config, limits: &Limits, peer: &VerifiedPeer, budgets: &NodeBudgets) -> Self {
        let mut flows = FlowSender::new(
            peer.initial_window.into(),
            peer.mailbox_limits,
            config.flow_control.send_buffer_size as u64,
            config.flow_control.large_send_buffer_size as u64,
        );
        if config.quic.message_streams > 1 {
            flows.allow_express();
        }
        let held = config.flow_control.send_buffer_size.saturating_mul(2);
        Self {
            large_from: config.flow_control.large_message_size,
            max_batch: MAX_BATCH_SIZE.min(peer.max_message as usize),
            max_message: peer.max_message as usize,
            flows,
            flow_outputs: Vec::new(),
            sent: MessageStats::default(),
            full: 0,
            skipped: 0,
            is_unreachable: false,
            schemas: Vec::new(),
            schema_ids: HashMap::default(),
            lane_count: config.quic.message_streams,
            lanes: Vec::new(),
            large_messages: VecDeque::new(),
            broadcasts: None,
            control: None,
            directory: DirectoryBuffer::default(),
            directory_memory: budgets.directory.empty_share(peer.source),
            held: HeldMemory::new(held, limits.holds_bursts.then(|| budgets.bursts.empty_share(peer.source))),
            is_flushing: false,
            blocked: BlockedSends::default(),
            is_closing: false,
            has_ended: false,
            woken: Vec::new(),
        }
    }

    /// Returns the counter of blocked sends, which can be read without a lock.
    pub(crate) fn blocked_count(&self) -> Arc<AtomicUsize> {
        self.blocked.count.clone()
    }

    /// Returns whether the session is closing or has ended. It accepts no more messages.
    pub(crate) fn is_closing(&self) -> bool {
        self.is_closing
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Returns the lanes that have frames or must wait for held messages, apart from [`Lane::Control`].
    pub(crate) fn filled(&self) -> impl Iterator<Item = Lane> {
        let messages = (0..self.lane_count)
            .filter(|lane| self.is_flushing || self.lanes.get(*lane).is_some_and(|it| !it.bytes.is_empty()))
            .map(Lane::Messages);
        let large = (self.is_flushing || !self.large_messages.is_empty()).then_some(Lane::Large(Large::Message));
        messages.chain(large).chain((!self.directory.bytes.is_empty()).then_some(Lane::Directory))
    }

    /// Returns whether frames need a connection.
    pub(crate) fn is_pending(&self) -> bool {
        // Digests have no cost. They wait for the next connection, because otherwise each idle close would cause
        // another dial.
        self.filled().any(|lane| lane != Lane::Directory)
            || self.directory.cost > 0
            || self.control.as_ref().is_some_and(|control| control.is_pending())
            || self.flows.needs_connection()
    }

    /// Returns the sizes of the queued small and large messages, in bytes.
    pub(crate) fn buffered(&self) -> (u64, u64) {
        self.flows.buffered()
    }

    /// Releases the memory of empty buffers.
    pub(crate) fn shrink(&mut self) {
        if self.lanes.iter().all(|buffer| buffer.bytes.is_empty()) {
            self.lanes = Vec::new();
        }
        for buffer in &mut self.lanes {
            buffer.full.shrink_to_fit();
            buffer.bytes.shrink_to_fit();
        }
        self.large_messages.shrink_to_fit();
        if let Some(broadcasts) = &mut self.broadcasts {
            broadcasts.shrink();
        }
        self.control.take_if(|control| **control == ControlFrames::default());
        self.directory.bytes.shrink_to_fit();
        self.flow_outputs.shrink_to_fit();
    }

    /// Allocated bytes of the buffers, without digests that wait for the next connection.
    #[cfg(test)]
    pub(crate) fn capacity(&self) -> usize {
        let digests = if self.directory.cost == 0 { self.directory.bytes.len() } else { 0 };
        let messages: usize = self.lanes.iter().map(|buffer| buffer.bytes.capacity()).sum();
        let acks = self.control.as_ref().map_or(0, |control| control.broadcast_acks.capacity());
        acks + messages + self.directory.bytes.capacity() - digests
    }

    // Messages.

    /// Returns the number of a schema in this session, or `None` if the session has reached [`MAX_SCHEMAS`].
    pub(crate) fn declare(&mut self, schema: &Schema) -> Option<u64> {
        if let Some(id) = self.schema_ids.get(schema) {
            return Some(*id);
        }
        let id = self.schemas.len() as u64;
        if id >= MAX_SCHEMAS {
            return None;
        }
        self.schemas.push(schema.clone());
        self.schema_ids.insert(schema.clone(), id);
        Some(id)
    }

    fn buffer_of(&self, mailbox: u64, body: usize) -> Buffer {
        if flow::is_large(body, self.large_from) { Buffer::Large } else { self.flows.small_buffer(mailbox, body) }
    }

    /// Returns the buffer of a [`Lane::Messages`] or of the large messages.
    fn buffer_of_lane(&self, lane: Lane) -> Buffer {
        match lane {
            Lane::Messages(lane) if lane > 0 && lane == self.lane_count - 1 => Buffer::Express,
            Lane::Messages(_) => Buffer::Small,
            _ => Buffer::Large,
        }
    }

    /// Returns the number of flows that use the buffer of a lane, in linear time.
    pub(crate) fn flows_in(&self, lane: Lane) -> usize {
        self.flows.flows_in(self.buffer_of_lane(lane))
    }

    pub(crate) fn large_flows(&self, class: SizeClass) -> usize {
        self.flows.large_flows(class)
    }

    /// Sends a message to a mailbox of the peer. Messages are written in the order in which they were accepted.
    pub(crate) fn send(&mut self, message: &OutgoingMessage<'_>) -> Result<Sent, SendRejection> {
        let &OutgoingMessage { mailbox, schema, trace, body, wait, needs_connection, call } = message;
        if self.is_closing {
            return Err(SendRejection::SessionEnded);
        }
        let size = body.len();
        let buffer = self.buffer_of(mailbox, size);
        let mut request = SendRequest { needs_connection, ..SendRequest::new(mailbox, size, buffer, wait) };
        request.wait = wait || self.may_hold(&request, self.held.used());
        let item = || {
            let message =
                BlockedMessage { schema, trace: trace.copied(), body: body.into_owned(), call: call.copied() };
            QueuedMessage { content: Content::Message(Box::new(message)), hold: Hold::Awaited }
        };
        let sent = match self.flows.offer(request, item, &mut self.flow_outputs) {
            SendResult::Accepted(number) => {
                self.sent.message(1, size);
                let head = MessageHeader { mailbox, number, schema, trace: trace.copied() };
                self.push_accepted(&head, call, body, buffer);
                // An accepted message has no other outputs.
                return Ok(Sent::Accepted);
            }
            SendResult::Blocked(_) if !wait => {
                self.promise(mailbox);
                Ok(Sent::Accepted)
            }
            SendResult::Blocked(ticket) => {
                let (done, outcome) = oneshot::channel();
                self.blocked.insert(ticket, done);
                Ok(Sent::Blocked(Box::new(StartedWait { ticket, outcome, is_first: self.blocked.len() == 1 })))
            }
            SendResult::Full => {
                self.full += 1;
                Err(SendRejection::Full)
            }
            SendResult::Closed => Err(SendRejection::MailboxClosed),
            SendResult::TooManyFlows => Err(SendRejection::TooManyMailboxes),
        };
        self.settle();
        sent
    }

    /// Handles the common case of [`send`](Self::send): a small message that need not wait.
    /// Otherwise returns false and changes nothing.
    #[inline]
    pub(crate) fn try_send_small(
        &mut self,
        mailbox: u64,
        schema: u64,
        trace: Option<&TraceContext>,
        body: &[u8],
    ) -> bool {
        if self.is_closing || flow::is_large(body.len(), self.large_from) {
            return false;
        }
        let Some((number, buffer)) = self.flows.try_accept(mailbox, body.len()) else { return false };
        self.sent.message(1, body.len());
        self.push_message(&MessageHeader { mailbox, number, schema, trace: trace.copied() }, body, buffer);
        true
    }

    /// Cancels a blocked send. Returns false if the message has already been accepted or rejected.
    pub(crate) fn cancel_blocked(&mut self, mailbox: u64, ticket: BlockedSendId) -> bool {
        let was_blocked = self.blocked.remove(&ticket).is_some();
        if was_blocked {
            let _ = self.flows.cancel(mailbox, ticket, &mut self.flow_outputs);
            self.settle();
        }
        was_blocked
    }

    /// Queues the frame of a message that its flow has accepted.
    #[inline]
    fn push_accepted(&mut self, head: &MessageHeader, call: Option<&OutgoingCall>, body: Body<'_>, buffer: Buffer) {
        let gaps = self.flows.take_gaps(&[(head.mailbox, head.number)]);
        if buffer != Buffer::Large && call.is_none() && gaps.is_empty() {
            return self.push_message(head, body.bytes(), buffer);
        }
        let put_head = |out: &mut Vec<u8>| {
            let start = out.len();
            match call {
                Some(call) => put_call_message_head(out, &call.header(), head, body.len()),
                None => put_message_head(out, head, body.len()),
            }
            gaps::wrap(out, start, &gaps, body.len());
        };
        let cost = body.len() as u64 + MESSAGE_OVERHEAD;
        if buffer == Buffer::Large {
            let mut bytes = Vec::new();
            put_head(&mut bytes);
            return self.push_large(LargeMessage {
                mailbox: head.mailbox,
                schema: head.schema,
                head: bytes,
                body: body.into_owned(),
                cost,
            });
        }
        let lane = self.lane_for(head.mailbox, buffer, cost);
        lane.messages = MessageWriter::default();
        put_head(&mut lane.bytes);
        lane.bytes.extend_from_slice(body.bytes());
    }

    fn push_large(&mut self, message: LargeMessage) {
        if self.large_messages.back().is_none_or(|last| SizeClass::of(last.cost) != SizeClass::of(message.cost)) {
            self.woken.push(Lane::Large(Large::Message));
        }
        self.large_messages.push_back(message);
    }

    #[inline(always)]
    fn push_message(&mut self, head: &MessageHeader, body: &[u8], buffer: Buffer) {
        let max_batch = self.max_batch;
        let buffer = self.lane_for(head.mailbox, buffer, body.len() as u64 + MESSAGE_OVERHEAD);
        buffer.messages.put(&mut buffer.bytes, head, body, max_batch);
    }

    /// Returns the lane for a mailbox, to which the caller must append a frame of this cost.
    #[inline(always)]
    fn lane_for(&mut self, mailbox: u64, buffer: Buffer, cost: u64) -> &mut MessageBuffer {
        if self.lanes.is_empty() {
            self.lanes.resize_with(self.lane_count, MessageBuffer::default);
        }
        let last = self.lane_count - 1;
        let lane = if buffer == Buffer::Express { last } else { (mailbox % last.max(1) as u64) as usize };
        let buffer = &mut self.lanes[lane];
        if buffer.bytes.is_empty() {
            self.woken.push(Lane::Messages(lane));
        } else if buffer.bytes.len() >= FULL_BUFFER {
            buffer.start_next_buffer();
        }
        buffer.cost += cost;
        buffer
    }

    // Control frames.

    /// Returns the queued control frames, to add one.
    pub(crate) fn control(&mut self) -> &mut ControlFrames {
        if self.woken.last() != Some(&Lane::Control) {
            self.woken.push(Lane::Control);
        }
        self.control.get_or_insert_default()
    }

    /// Appends the control frames to `bytes`, and removes them.
    pub(crate) fn take_control(&mut self, bytes: &mut Vec<u8>) {
        if let Some(control) = &mut self.control {
            control.take(bytes);
        }
    }

    // Writing.

    /// Moves the next frames of a [`Lane::Messages`] into `bytes`, and returns their cost. `declared` is the number of
    /// schemas that are declared on the stream.
    pub(crate) fn take_messages(&mut self, lane: usize, declared: &mut usize, bytes: &mut Vec<u8>) -> Option<u64> {
        let buffer = self.lanes.get_mut(lane)?;
        if buffer.bytes.is_empty() {
            debug_assert!(buffer.full.is_empty() && buffer.cost == 0, "an empty lane holds no buffer space");
            // The writer is about to wait, so the memory of a burst is released.
            buffer.bytes.shrink_to(BUFFER_KEPT);
            return None;
        }
        for (id, schema) in self.schemas.iter().enumerate().skip(*declared) {
            put_schema(bytes, id as u64, schema);
        }
        *declared = self.schemas.len();
        buffer.messages = MessageWriter::default();
        if let Some((mut frames, cost)) = buffer.full.pop_front() {
            move_frames(&mut frames, bytes);
            buffers::recycle(frames);
            return Some(cost);
        }
        move_frames(&mut buffer.bytes, bytes);
        Some(std::mem::take(&mut buffer.cost))
    }

    /// Records that messages have been passed to QUIC, which frees their buffer space.
    pub(crate) fn messages_written(&mut self, lane: Lane, cost: u64) {
        self.flows.written(cost, self.buffer_of_lane(lane), &mut self.flow_outputs);
        self.settle();
    }

    pub(crate) fn take_large(&mut self, skipped: &[SizeClass]) -> Option<LargeFrame> {
        let at = self.large_messages.iter().position(|message| !skipped.contains(&SizeClass::of(message.cost)))?;
        let LargeMessage { mailbox, schema, head: rest, body, cost } = self.large_messages.remove(at)?;
        let mut head = Vec::new();
        put_schema(&mut head, schema, &self.schemas[schema as usize]);
        head.extend_from_slice(&rest);
        Some(LargeFrame {
            head,
            body,
            class: SizeClass::of(cost),
            mailbox: Some(mailbox),
            member: None,
            cost,
            on_written: None,
        })
    }

    // End.

    /// Stops accepting messages, and fails the blocked sends. Messages accepted earlier are still written.
    pub(crate) fn close(&mut self) {
        self.is_closing = true;
        refuse_all(self.blocked.drain());
        self.flush_held();
    }

    /// Drops all frames.
    pub(crate) fn end(&mut self, reason: DisconnectReason) -> Leftover {
        self.has_ended = true;
        let leftover = self.end_blocked(reason);
        self.close();
        self.directory_memory.shrink_to(0);
        self.lanes.clear();
        self.directory = DirectoryBuffer::default();
        self.large_messages.clear();
        self.control = None;
        leftover
    }
}

#[cfg(test)]
mod tests;
