//! Frames of messages and broadcasts.

pub(crate) mod batch;
pub(crate) mod gaps;

use bytes::{Buf, Bytes};

use self::batch::BatchFrame;
use self::gaps::Gap;
use super::layout::{Form, Wire, layouts, size};
use super::primitives::{Count, Fields, finished, put_frame, skip, take_array, take_varint, varint_len};
use super::schema::WithShapes;
use super::{Frame, MAX_BROADCAST_RECIPIENTS, Schema, TraceContext, WireError, put_varint};

/// Frames of message streams, and the single frame of a large message's stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum MessageStreamFrame {
    /// Assigns a number to a schema in this session. Sent on each stream before the first use there.
    Schema {
        id: u64,
        schema: Schema,
    },
    Message(MessageFrame),
    /// The message of a call to a mailbox.
    Call(MailboxCallHeader, MessageFrame),
    Batch(BatchFrame),
    Broadcast(BroadcastFrame),
    /// This number of consecutive broadcasts, with their bodies as in a [batch].
    BroadcastBatch(BroadcastFrame, usize),
    AfterGaps(Vec<Gap>, Box<Self>),
}

/// A broadcast message to several mailboxes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BroadcastFrame {
    pub(crate) head: BroadcastHeader,
    pub(crate) body: Bytes,
}

/// Header of a [`BroadcastFrame`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BroadcastHeader {
    /// Id for the acknowledgement, counted per session, or [`NO_ACK`](Self::NO_ACK).
    pub(crate) id: u64,
    pub(crate) schema: u64,
    pub(crate) trace: Option<TraceContext>,
    /// Recipients, 1 to [`MAX_BROADCAST_RECIPIENTS`]: the mailbox and the number of its message.
    pub(crate) to: Vec<(u64, u64)>,
}

/// A message to one mailbox.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MessageFrame {
    pub(crate) head: MessageHeader,
    pub(crate) body: Bytes,
}

/// Header of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MessageHeader {
    pub(crate) mailbox: u64,
    /// Number of the message, counted from 0 per session and mailbox.
    pub(crate) number: u64,
    pub(crate) schema: u64,
    pub(crate) trace: Option<TraceContext>,
}

impl MessageHeader {
    #[inline(always)]
    pub(super) fn take(body: &mut impl Buf) -> Result<Self, WireError> {
        Ok(Self { mailbox: take_varint(body)?, number: take_varint(body)?, schema: take_varint(body)?, trace: None })
    }

    pub(crate) fn with(self, body: Bytes) -> MessageFrame {
        MessageFrame { head: self, body }
    }
}

layouts! {
    /// One attempt of a call to a mailbox: the serial of its `ReplyTo`, and the number of earlier attempts.
    #[derive(Copy, PartialOrd, Ord)]
    pub(crate) struct AttemptId { serial: u64, attempt: u64 }

    /// Fields of a call to a mailbox, which precede the header of its message. Times are in microseconds.
    #[derive(Copy)]
    pub(crate) struct MailboxCallHeader {
        id: AttemptId,
        timeout_us: u64,
        /// Part of the timeout that remained when the message was accepted.
        remaining_us: u64,
        /// The `ReplyTo` may have copies outside of the message, so its drop must not be reported.
        has_copies: bool,
    }
}

/// Size in bytes up to which a list of recipients or gaps is not worth a copy of the body behind it.
const MAX_KEPT_LIST: usize = 1024;

const SCHEMA: u8 = 0x10;
const MESSAGE: u8 = 0x11;
const TRACED_MESSAGE: u8 = 0x12;
pub(super) const BROADCAST: u8 = 0x13;
const TRACED_BROADCAST: u8 = 0x14;
pub(super) const BATCH: u8 = 0x15;
const CALL_MESSAGE: u8 = 0x16;
const TRACED_CALL_MESSAGE: u8 = 0x17;
pub(crate) const BROADCAST_BATCH: u8 = 0x18;
const AFTER_GAPS: u8 = 0x19;

pub(crate) fn put_schema(out: &mut Vec<u8>, id: u64, schema: &Schema) {
    let mut body = Vec::new();
    put_varint(&mut body, id);
    WithShapes::put(schema, &mut body);
    put_frame(out, SCHEMA, body.len(), |out| out.extend_from_slice(&body));
}

/// Writes the header of a message. The body must follow.
#[inline]
pub(crate) fn put_message_head(out: &mut Vec<u8>, head: &MessageHeader, body: usize) {
    let MessageHeader { mailbox, number, schema, trace } = head;
    let numbers = varint_len(*mailbox) + varint_len(*number) + varint_len(*schema);
    let len = numbers + trace.as_ref().map_or(0, |trace| trace.0.len()) + body;
    out.push(if trace.is_some() { TRACED_MESSAGE } else { MESSAGE });
    for field in [len as u64, *mailbox, *number, *schema] {
        put_varint(out, field);
    }
    if let Some(trace) = trace {
        out.extend_from_slice(&trace.0);
    }
}

/// Writes the header of a call's message. The body must follow.
pub(crate) fn put_call_message_head(out: &mut Vec<u8>, call: &MailboxCallHeader, head: &MessageHeader, body: usize) {
    let MessageHeader { mailbox, number, schema, trace } = head;
    let numbers = [*mailbox, *number, *schema];
    out.push(if trace.is_some() { TRACED_CALL_MESSAGE } else { CALL_MESSAGE });
    let trace = trace.as_ref().map_or(&[][..], |trace| &trace.0[..]);
    put_varint(out, (size(call) + numbers.map(varint_len).iter().sum::<usize>() + trace.len() + body) as u64);
    call.put(out);
    for number in &numbers {
        number.put(out);
    }
    out.extend_from_slice(trace);
}

impl BroadcastHeader {
    /// Id of a frame that the receiver does not acknowledge.
    pub(crate) const NO_ACK: u64 = 0;

    fn put_fields(&self, out: &mut impl Fields) {
        let Self { id, schema, trace, to } = self;
        out.number(*id);
        out.number(*schema);
        if let Some(trace) = trace {
            out.bytes(&trace.0);
        }
        out.number(to.len() as u64);
        for (mailbox, number) in to {
            out.number(*mailbox);
            out.number(*number);
        }
    }

    /// Writes the header of a frame. The body must follow.
    pub(crate) fn put(&self, out: &mut Vec<u8>, body: usize) {
        let mut count = Count(body);
        self.put_fields(&mut count);
        out.push(if self.trace.is_some() { TRACED_BROADCAST } else { BROADCAST });
        put_varint(out, count.0 as u64);
        self.put_fields(out);
    }

    fn take(body: &mut Bytes, is_traced: bool) -> Result<Self, WireError> {
        let id = take_varint(body)?;
        let schema = take_varint(body)?;
        let trace = if is_traced { Some(TraceContext(take_array(body)?)) } else { None };
        let count = take_varint(body)?;
        if !(1..=MAX_BROADCAST_RECIPIENTS as u64).contains(&count) {
            return Err(WireError::Value("number of recipients"));
        }
        let size = body.len();
        // Allocate no more than the received bytes can fill.
        if (size as u64) < 2 * count {
            return Err(WireError::Truncated);
        }
        let to = (0..count).map(|_| Ok((take_varint(body)?, take_varint(body)?))).collect::<Result<_, WireError>>()?;
        release_list(size - body.len(), body);
        Ok(Self { id, schema, trace, to })
    }
}

/// Copies the rest of a frame if it is small beside the list of `size` bytes before it. An unread message would otherwise keep
/// that list in memory, although gaps and closed recipients keep no credit.
#[inline]
fn release_list(size: usize, rest: &mut Bytes) {
    if size > MAX_KEPT_LIST.max(rest.len() / 4) {
        *rest = Bytes::copy_from_slice(rest);
    }
}

impl MessageStreamFrame {
    pub(crate) fn decode(frame: Frame) -> Result<Option<Self>, WireError> {
        let mut body = frame.body;
        match frame.kind {
            SCHEMA => {
                let id = take_varint(&mut body)?;
                let schema = WithShapes::take(&mut body)?;
                finished(&body)?;
                Ok(Some(Self::Schema { id, schema }))
            }
            MESSAGE | TRACED_MESSAGE => {
                let mut head = MessageHeader::take(&mut body)?;
                if frame.kind == TRACED_MESSAGE {
                    head.trace = Some(TraceContext(take_array(&mut body)?));
                }
                Ok(Some(Self::Message(head.with(body))))
            }
            CALL_MESSAGE | TRACED_CALL_MESSAGE => {
                let call = MailboxCallHeader::take(&mut body)?;
                let mut head = MessageHeader::take(&mut body)?;
                if frame.kind == TRACED_CALL_MESSAGE {
                    head.trace = Some(TraceContext(take_array(&mut body)?));
                }
                Ok(Some(Self::Call(call, head.with(body))))
            }
            BATCH => Ok(Some(Self::Batch(BatchFrame::decode(body)?))),
            BROADCAST | TRACED_BROADCAST => {
                let head = BroadcastHeader::take(&mut body, frame.kind == TRACED_BROADCAST)?;
                Ok(Some(Self::Broadcast(BroadcastFrame { head, body })))
            }
            BROADCAST_BATCH => {
                let head = BroadcastHeader::take(&mut body, false)?;
                let messages = batch::count_bodies(&body)?;
                Ok(Some(Self::BroadcastBatch(BroadcastFrame { head, body }, messages)))
            }
            AFTER_GAPS => {
                let (gaps, frame) = gaps::unwrap(body)?;
                let unknown = WireError::UnknownFrame(frame.kind);
                Ok(Some(Self::AfterGaps(gaps, Box::new(Self::decode(frame)?.ok_or(unknown)?))))
            }
            kind => skip(kind),
        }
    }
}
