//! One message to several mailboxes of the peer. Recipients that get credit together share a frame.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::held::{Charge, Hold};
use super::{Content, LargeMessage, Outbox, QueuedMessage};
use crate::proto::flow::{BlockedSendId, Buffer, SendRequest, SendResult, SharedBody};
use crate::session::fates::{Fate, Fates, LazyFates};
use crate::wire::batch::{MAX_BATCH_SIZE, MessageWriter};
use crate::wire::gaps::{self, MAX_GAP_SIZE};
use crate::wire::{
    BroadcastHeader, CloseCode, MAX_BROADCAST_RECIPIENTS, MAX_OVERHEAD, MAX_RECIPIENT_SIZE, Schema, TraceContext,
};

/// Maximum number of broadcast frames without an ack from the peer.
pub(crate) const MAX_PENDING_BROADCASTS: usize = 16 * 1024;

/// Upper bound for the header of a broadcast frame without its recipients, in bytes.
const MAX_BROADCAST_HEADER: usize = 128;

/// Size of a body from which its blocked recipients wait for each other, in bytes.
const MIN_CONVOY_BODY: usize = 16 * 1024;

/// The events for which the sender of a broadcast waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    /// The acks. A message without credit is [held](super::held) until its mailbox is reported as full.
    Confirmed,
    /// None. Messages are held in the same way.
    Unconfirmed,
    /// None. A message without credit is promised, and a full mailbox is skipped until it has read its backlog.
    Impatient,
    /// Space in each mailbox that makes progress within this time, which is not zero.
    Patient(Duration),
}

impl Mode {
    pub(crate) fn waits(self) -> bool {
        self == Self::Confirmed || self.waits_for_space()
    }

    pub(crate) fn waits_for_space(self) -> bool {
        matches!(self, Self::Patient(_))
    }

    pub(crate) fn patience(self) -> Option<Duration> {
        match self {
            Self::Patient(patience) => Some(patience),
            Self::Impatient => Some(Duration::ZERO),
            Self::Confirmed | Self::Unconfirmed => None,
        }
    }
}

/// A broadcast without its recipients.
#[derive(Clone, Debug)]
pub(crate) struct GroupMessage {
    pub(crate) schema: &'static Schema,
    pub(crate) trace: Option<TraceContext>,
    pub(crate) body: Bytes,
    /// Selects the lane of small frames, so that groups are distributed over the lanes.
    pub(crate) stream: u64,
    pub(crate) mode: Mode,
    /// Whether it has waited for a dial, which has already bounded its memory.
    pub(crate) is_admitted: bool,
}

/// Values that the blocked messages of one broadcast share.
#[derive(Debug)]
pub(crate) struct BlockedBroadcast {
    pub(crate) message: GroupMessage,
    pub(crate) fates: Arc<Fates>,
    /// Number of the schema in this session.
    schema: u64,
    _body: Option<Charge>,
}

/// Blocked messages of one broadcast that have their numbers, but no frame yet.
#[derive(Debug)]
struct Released {
    broadcast: Arc<BlockedBroadcast>,
    buffer: Buffer,
    to: Vec<(u64, u64)>,
}

/// The frame of a confirmed broadcast, which the peer must acknowledge.
#[derive(Debug)]
struct PendingAck {
    fates: Arc<Fates>,
    mailboxes: Vec<u64>,
}

/// State of the broadcasts of a session.
#[derive(Debug, Default)]
pub(super) struct Broadcasts {
    released: BTreeMap<BlockedSendId, Released>,
    acks: HashMap<u64, PendingAck>,
    last_id: u64,
    /// Number of sent messages, and the part that is known to be in their mailboxes.
    sent: u64,
    received: u64,
    /// The last schema and its number. Hashing a schema takes longer than the rest of a broadcast.
    last_schema: Option<(&'static Schema, u64)>,
    /// Reused for the recipients of each broadcast.
    recipients: Vec<(u64, u64)>,
}

impl Broadcasts {
    pub(super) fn release(
        &mut self,
        ticket: BlockedSendId,
        broadcast: Arc<BlockedBroadcast>,
        buffer: Buffer,
        to: (u64, u64),
    ) {
        self.released.entry(ticket).or_insert(Released { broadcast, buffer, to: Vec::new() }).to.push(to);
    }

    /// Returns the number of messages that may be on their way.
    pub(super) fn in_flight(&self) -> u64 {
        self.sent.saturating_sub(self.received)
    }

    pub(super) fn shrink(&mut self) {
        self.acks.shrink_to_fit();
        self.recipients = Vec::new();
    }

    pub(super) fn end(self) {
        let mut acks: Vec<_> = self.acks.into_iter().collect();
        acks.sort_unstable_by_key(|(id, _)| *id);
        for (_, ack) in acks {
            ack.fates.set(&ack.mailboxes, Fate::Unknown);
        }
    }
}

impl Outbox {
    pub(super) fn broadcasts(&mut self) -> &mut Broadcasts {
        self.broadcasts.get_or_insert_default()
    }

    /// Offers one message to several mailboxes of the peer, in ascending order. Returns the ticket of those that wait.
    pub(crate) fn broadcast(
        &mut self,
        message: &GroupMessage,
        mailboxes: &[u64],
        fates: &mut LazyFates,
    ) -> Option<BlockedSendId> {
        debug_assert!(!self.is_closing, "a closing session leaves new broadcasts to the next one");
        let Some(schema) = self.declare_for_broadcast(message.schema) else {
            self.miss(mailboxes, Fate::Rejected, fates);
            return None;
        };
        if message.mode == Mode::Confirmed && self.broadcasts().acks.len() >= MAX_PENDING_BROADCASTS {
            self.miss(mailboxes, Fate::Full, fates);
            return None;
        }
        let body = message.body.len();
        let mut buffers = mailboxes.iter().map(|mailbox| self.buffer_of(*mailbox, body));
        let buffer = buffers.find(|buffer| *buffer != Buffer::Express).unwrap_or(Buffer::Express);
        let shared = self.flows.start_broadcast(self.max_recipients(body) as u16);
        // Most nodes have one member, which needs no lists.
        if let [mailbox] = *mailboxes
            && let Some(number) = self.flows.try_accept_recipient(&request(message, mailbox, buffer, shared))
        {
            let to = [(mailbox, number)];
            let id = self.register_frame(message.mode, &to, fates);
            self.push_frame(message, schema, buffer, &to, id);
            self.flows.end_frames();
            return Some(shared.ticket);
        }
        let mut to = std::mem::take(&mut self.broadcasts().recipients);
        let mut others = Vec::new();
        for &mailbox in mailboxes {
            let request = request(message, mailbox, buffer, shared);
            match self.flows.try_accept_recipient(&request) {
                Some(number) => to.push((mailbox, number)),
                None => others.push(request),
            }
        }
        self.offer_others(message, schema, &others, &mut to, fates);
        self.push_frames(message, schema, buffer, &mut to, fates);
        self.flows.end_frames();
        to.clear();
        self.broadcasts().recipients = to;
        if let Some(fates) = fates.as_ref().filter(|_| body >= MIN_CONVOY_BODY && message.mode.waits_for_space()) {
            self.flows.start_convoy(shared.ticket, &fates.waiting(), &mut self.flow_outputs);
        }
        if !others.is_empty() {
            self.settle();
        }
        Some(shared.ticket)
    }

    /// Offers a message to the recipients that are new, skipped or without space. Accepted ones are appended to `to`.
    fn offer_others(
        &mut self,
        message: &GroupMessage,
        schema: u64,
        requests: &[SendRequest],
        to: &mut Vec<(u64, u64)>,
        fates: &mut LazyFates,
    ) {
        let mode = message.mode;
        let is_held = !mode.waits_for_space();
        // Its own messages do not count, so that one broadcast is held for any number of recipients.
        let used = self.held.used();
        let mut blocked = None;
        for request in requests {
            let mailbox = request.mailbox;
            if mode.patience().is_some_and(|patience| self.flows.is_skipped(mailbox, patience)) {
                self.miss(&[mailbox], Fate::Full, fates);
                continue;
            }
            let lacks_connection = request.needs_connection && !self.flows.is_connected();
            let wait = !is_held || message.is_admitted || lacks_connection || self.may_hold(request, used);
            let item = || {
                let broadcast = blocked.get_or_insert_with(|| {
                    let _body = is_held.then(|| self.held.charge(request.body));
                    let fates = fates.get_or_insert_default().clone();
                    Arc::new(BlockedBroadcast { message: message.clone(), fates, schema, _body })
                });
                broadcast.fates.set(&[mailbox], Fate::Waiting);
                let hold = if is_held { Hold::Droppable(self.held.charge(0)) } else { Hold::Awaited };
                QueuedMessage { content: Content::Broadcast(broadcast.clone()), hold }
            };
            match self.flows.offer(SendRequest { wait, ..*request }, item, &mut self.flow_outputs) {
                SendResult::Accepted(number) => to.push((mailbox, number)),
                SendResult::Blocked(_) if mode == Mode::Impatient => self.promise(mailbox),
                SendResult::Blocked(_) => {}
                SendResult::Closed => self.record(&[mailbox], Fate::MailboxClosed, fates.get_or_insert_default()),
                SendResult::TooManyFlows | SendResult::Full => {
                    self.record(&[mailbox], Fate::Full, fates.get_or_insert_default());
                    if let Some(patience) = mode.patience() {
                        self.start_skipping(mailbox, patience);
                    }
                }
            }
        }
    }

    fn declare_for_broadcast(&mut self, schema: &'static Schema) -> Option<u64> {
        if self.broadcasts().last_schema.is_none_or(|(last, _)| !std::ptr::eq(last, schema)) {
            self.broadcasts().last_schema = Some((schema, self.declare(schema)?));
        }
        self.broadcasts().last_schema.map(|(_, number)| number)
    }

    /// Queues the frames of the blocked broadcasts that their flows have accepted.
    pub(super) fn push_released(&mut self) {
        while let Some((_, Released { broadcast, buffer, mut to })) =
            self.broadcasts.as_mut().and_then(|it| it.released.pop_first())
        {
            let BlockedBroadcast { message, schema, fates, .. } = &*broadcast;
            self.push_frames(message, *schema, buffer, &mut to, &mut Some(fates.clone()));
        }
        self.flows.end_frames();
    }

    /// Returns the number of recipients in the longest frame that the peer accepts. Beside a body of the maximum size,
    /// there is still space for a few.
    fn max_recipients(&self, body: usize) -> usize {
        let spare = (self.max_message + MAX_OVERHEAD).saturating_sub(body + MAX_BROADCAST_HEADER);
        (spare / (MAX_RECIPIENT_SIZE + MAX_GAP_SIZE)).clamp(1, MAX_BROADCAST_RECIPIENTS)
    }

    /// Queues the frames for mailboxes with the numbers of their messages.
    fn push_frames(
        &mut self,
        message: &GroupMessage,
        schema: u64,
        buffer: Buffer,
        to: &mut [(u64, u64)],
        fates: &mut LazyFates,
    ) {
        to.sort_unstable();
        for to in to.chunks(self.max_recipients(message.body.len())) {
            let id = self.register_frame(message.mode, to, fates);
            self.push_frame(message, schema, buffer, to, id);
        }
    }

    /// Records that messages are sent, and returns the id of their frame.
    fn register_frame(&mut self, mode: Mode, to: &[(u64, u64)], fates: &mut LazyFates) -> u64 {
        let broadcasts = self.broadcasts.get_or_insert_default();
        broadcasts.sent += to.len() as u64;
        let mailboxes = || to.iter().map(|(mailbox, _)| *mailbox).collect::<Vec<_>>();
        if mode != Mode::Confirmed {
            if let Some(fates) = fates {
                fates.set(&mailboxes(), Fate::Done);
            }
            return BroadcastHeader::NO_ACK;
        }
        let ack = PendingAck { fates: fates.get_or_insert_default().clone(), mailboxes: mailboxes() };
        ack.fates.set(&ack.mailboxes, Fate::Sent);
        broadcasts.last_id += 1;
        broadcasts.acks.insert(broadcasts.last_id, ack);
        broadcasts.last_id
    }

    fn push_frame(&mut self, message: &GroupMessage, schema: u64, buffer: Buffer, to: &[(u64, u64)], id: u64) {
        let &GroupMessage { trace, ref body, stream, .. } = message;
        self.sent.copies(to.len() as u64, to.len() as u64 * body.len() as u64);
        let cost = self.flows.add_shared_frame(body.len(), to.len(), buffer);
        let gaps = self.flows.take_gaps(to);
        let put_head = |out: &mut Vec<u8>| {
            let start = out.len();
            BroadcastHeader { id, schema, trace, to: to.to_vec() }.put(out, body.len());
            gaps::wrap(out, start, &gaps, body.len());
        };
        if buffer == Buffer::Large {
            let mut head = Vec::new();
            put_head(&mut head);
            return self.push_large(LargeMessage { mailbox: to[0].0, schema, head, body: body.clone(), cost });
        }
        let is_plain = id == BroadcastHeader::NO_ACK && trace.is_none() && gaps.is_empty();
        let fits_batch =
            body.len() < MAX_BATCH_SIZE / 2 && MAX_BATCH_SIZE + to.len() * MAX_RECIPIENT_SIZE <= self.max_message;
        let is_batched = is_plain && fits_batch;
        let lane = self.lane_for(stream, buffer, cost);
        if is_batched {
            lane.messages.put_broadcast(&mut lane.bytes, schema, to, body);
        } else {
            lane.messages = MessageWriter::default();
            put_head(&mut lane.bytes);
            lane.bytes.extend_from_slice(body);
        }
    }

    /// Handles the peer's ack for a broadcast frame. `closed` lists the mailboxes that do not exist.
    pub(crate) fn on_broadcast_ack(&mut self, id: u64, mut closed: Vec<u64>) -> Result<(), CloseCode> {
        let PendingAck { fates, mailboxes } =
            self.broadcasts().acks.remove(&id).ok_or(CloseCode::PROTOCOL_VIOLATION)?;
        // The peer may have sent the list in another order.
        closed.sort_unstable();
        let (closed, open): (Vec<_>, Vec<_>) = mailboxes.into_iter().partition(|it| closed.binary_search(it).is_ok());
        fates.set(&closed, Fate::MailboxClosed);
        fates.set(&open, Fate::Done);
        Ok(())
    }

    pub(crate) fn on_broadcasts_received(&mut self, total: u64) {
        self.broadcasts().received = self.broadcasts().received.max(total);
    }

    /// Handles the end of a graceful close, after which the peer sends no further count.
    pub(crate) fn on_flushed(&mut self) {
        if let Some(broadcasts) = self.broadcasts.as_mut().filter(|_| self.is_closing) {
            broadcasts.received = broadcasts.sent;
        }
    }
}

fn request(message: &GroupMessage, mailbox: u64, buffer: Buffer, shared: SharedBody) -> SendRequest {
    let needs_connection = message.mode.waits();
    SendRequest { mailbox, body: message.body.len(), buffer, wait: false, needs_connection, shared: Some(shared) }
}
