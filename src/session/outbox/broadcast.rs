//! One message to several mailboxes of the peer. Recipients that get credit together share a frame.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};

use super::held::{HeldBroadcast, HeldOutcome};
use super::{LargeMessage, Outbox, QueuedMessage};
use crate::proto::flow::{self, Buffer, SendRequest, SendResult};
use crate::session::blocked::SendRejection;
use crate::wire::batch::MessageWriter;
use crate::wire::{
    BroadcastHeader, CloseCode, MAX_BROADCAST_RECIPIENTS, MAX_OVERHEAD, MAX_RECIPIENT_SIZE, TraceContext,
};

/// Maximum number of broadcast frames without an ack from the peer.
pub(crate) const MAX_PENDING_BROADCASTS: usize = 16 * 1024;

/// Upper bound for the header of a broadcast frame without its recipients, in bytes.
const MAX_BROADCAST_HEADER: usize = 128;

/// State of a broadcast to one mailbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Offered {
    Sent,
    /// The message waits for credit or buffer space.
    Held,
    Rejected(SendRejection),
}

/// Result of sending one message to several mailboxes of one peer.
#[derive(Debug, Default)]
pub(crate) struct BroadcastResult {
    /// Result for each mailbox, in the order of the request.
    pub(crate) offered: Vec<Offered>,
    /// Number of mailboxes in each frame, and a receiver for the mailboxes among them that do not exist. The receiver
    /// fails if the session ends first.
    pub(crate) frames: Vec<(usize, oneshot::Receiver<Vec<u64>>)>,
    /// Results for the held messages. It ends after the last one, or with the session.
    pub(crate) held: Option<mpsc::UnboundedReceiver<HeldOutcome>>,
}

/// Body of a broadcast, and the other values that all of its frames have.
#[derive(Clone, Copy)]
struct Content<'a> {
    schema: u64,
    trace: Option<TraceContext>,
    body: &'a Bytes,
    stream: u64,
    buffer: Buffer,
}

impl Outbox {
    /// Sends one message to several mailboxes of the peer, without waiting. `stream` selects the lane of small frames.
    pub(crate) fn broadcast(
        &mut self,
        mailboxes: &[u64],
        schema: u64,
        trace: Option<TraceContext>,
        body: &Bytes,
        stream: u64,
    ) -> BroadcastResult {
        let mut result = BroadcastResult::default();
        if self.is_closing || self.broadcasts.len() >= MAX_PENDING_BROADCASTS {
            let rejection = if self.is_closing { SendRejection::SessionEnded } else { SendRejection::Full };
            self.full += if self.is_closing { 0 } else { mailboxes.len() as u64 };
            result.offered = vec![Offered::Rejected(rejection); mailboxes.len()];
            return result;
        }
        let mut buffers = mailboxes.iter().map(|mailbox| self.buffer_of(*mailbox, body.len()));
        let buffer = buffers.find(|buffer| *buffer != Buffer::Express).unwrap_or(Buffer::Express);
        let max_backlog = self.held.max_backlog();
        let mut to = Vec::with_capacity(mailboxes.len());
        let mut held = None;
        for &mailbox in mailboxes {
            let wait = self.flows.backlog(mailbox).is_some_and(|backlog| backlog < max_backlog);
            let item = || {
                let broadcast = held.get_or_insert_with(|| {
                    let (outcomes, receiver) = mpsc::unbounded_channel();
                    result.held = Some(receiver);
                    self.last_broadcast += 1;
                    let _body = self.held.charge(body.len());
                    Arc::new(HeldBroadcast { id: self.last_broadcast, stream, outcomes, _body })
                });
                let message = QueuedMessage::new(schema, trace, body.clone());
                QueuedMessage { charge: Some(self.held.charge(0)), broadcast: Some(broadcast.clone()), ..message }
            };
            let request = SendRequest { mailbox, body: body.len(), buffer, wait, is_shared: true };
            let offered = match self.flows.offer(request, item, &mut self.flow_outputs) {
                SendResult::Accepted(number) => {
                    to.push((mailbox, number));
                    Offered::Sent
                }
                SendResult::Blocked(_) => Offered::Held,
                SendResult::Closed => Offered::Rejected(SendRejection::MailboxClosed),
                SendResult::TooManyFlows => Offered::Rejected(SendRejection::TooManyMailboxes),
                SendResult::Full => {
                    self.full += 1;
                    Offered::Rejected(SendRejection::Full)
                }
            };
            result.offered.push(offered);
        }
        let content = Content { schema, trace, body, stream, buffer };
        for to in to.chunks(self.max_recipients(body)) {
            result.frames.push((to.len(), self.push_broadcast(content, to)));
        }
        self.apply_flow_outputs();
        result
    }

    /// Queues the frames of the held broadcasts that their flows have accepted.
    pub(crate) fn send_released_broadcasts(&mut self) {
        for released in std::mem::take(&mut self.released).into_values() {
            let QueuedMessage { schema, trace, body, .. } = &released.message;
            let HeldBroadcast { stream, outcomes, .. } = &*released.broadcast;
            let content = Content { schema: *schema, trace: *trace, body, stream: *stream, buffer: released.buffer };
            for to in released.to.chunks(self.max_recipients(body)) {
                let mailboxes = to.iter().map(|(mailbox, _)| *mailbox).collect();
                let _ = outcomes.send(HeldOutcome::Sent(mailboxes, self.push_broadcast(content, to)));
            }
        }
        self.finish_if_nothing_is_held();
    }

    /// Returns the number of recipients in the longest frame that the peer accepts. Beside a body of the maximum size,
    /// there is still space for a few.
    fn max_recipients(&self, body: &Bytes) -> usize {
        let spare = (self.max_message + MAX_OVERHEAD).saturating_sub(body.len() + MAX_BROADCAST_HEADER);
        (spare / MAX_RECIPIENT_SIZE).clamp(1, MAX_BROADCAST_RECIPIENTS)
    }

    /// Queues a frame for mailboxes with the numbers of their messages, and returns its ack.
    fn push_broadcast(&mut self, content: Content<'_>, to: &[(u64, u64)]) -> oneshot::Receiver<Vec<u64>> {
        let Content { schema, trace, body, stream, buffer } = content;
        let (done, ack) = oneshot::channel();
        self.last_broadcast += 1;
        self.broadcasts.insert(self.last_broadcast, done);
        for _ in to {
            self.sent.copy(body.len());
        }
        let cost = flow::broadcast_cost(body.len(), to.len());
        self.flows.add_shared_frame(cost, buffer);
        let mut to = to.to_vec();
        to.sort_unstable();
        let head = BroadcastHeader { id: self.last_broadcast, schema, trace, to };
        if buffer == Buffer::Large {
            let mut bytes = Vec::new();
            head.put(&mut bytes, body.len());
            self.push_large(LargeMessage { schema, head: bytes, body: body.clone(), cost });
        } else {
            let lane = self.lane_for(stream, buffer, cost);
            lane.messages = MessageWriter::default();
            head.put(&mut lane.bytes, body.len());
            lane.bytes.extend_from_slice(body);
        }
        ack
    }

    /// Handles the peer's ack for a broadcast frame. `closed` lists the mailboxes that do not exist.
    pub(crate) fn on_broadcast_ack(&mut self, id: u64, closed: Vec<u64>) -> Result<(), CloseCode> {
        let done = self.broadcasts.remove(&id).ok_or(CloseCode::PROTOCOL_VIOLATION)?;
        // The receiver may have been dropped.
        let _ = done.send(closed);
        Ok(())
    }
}
