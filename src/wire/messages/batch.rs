//! Batches: frames with consecutive small messages of one type to the same mailboxes.
//!
//! A batch has the header of its first message, without a trace context. Each body is prefixed with its length, which
//! takes two bytes in big-endian order.

use bytes::Bytes;

pub(crate) use super::BROADCAST_BATCH;
use super::{BATCH, BroadcastHeader, MessageHeader, put_message_head};
use crate::wire::{WireError, put_varint};

/// Maximum size of a batch in bytes. The receiver keeps the whole batch until its last message is read.
pub(crate) const MAX_BATCH_SIZE: usize = 4096;

/// Size of the length of a body, and of the length of the frame, in bytes.
pub(crate) const LENGTH_SIZE: usize = 2;

/// Maximum size of the header and the first length, in bytes.
const MAX_HEADER: usize = 3 * 8 + LENGTH_SIZE;

/// A received batch with at least one message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BatchFrame {
    pub(crate) head: MessageHeader,
    pub(crate) messages: usize,
    /// Bodies with their lengths, for [`split_body`].
    pub(crate) bodies: Bytes,
}

impl BatchFrame {
    pub(super) fn decode(mut bodies: Bytes) -> Result<Self, WireError> {
        if bodies.len() > MAX_BATCH_SIZE {
            return Err(WireError::TooLong(bodies.len() as u64));
        }
        let head = MessageHeader::take(&mut bodies)?;
        let messages = count_bodies(&bodies)?;
        Ok(Self { head, messages, bodies })
    }

    /// Returns the total size of the bodies without their lengths, in bytes.
    pub(crate) fn size(&self) -> usize {
        self.bodies.len() - self.messages * LENGTH_SIZE
    }
}

/// Returns the number of bodies in a batch, which is at least one.
pub(super) fn count_bodies(mut rest: &[u8]) -> Result<usize, WireError> {
    if rest.len() > MAX_BATCH_SIZE {
        return Err(WireError::TooLong(rest.len() as u64));
    }
    let mut messages = 0;
    while messages == 0 || !rest.is_empty() {
        (_, rest) = split_body(rest).ok_or(WireError::Truncated)?;
        messages += 1;
    }
    Ok(messages)
}

/// Returns the first body of a batch, and the rest.
#[inline]
pub(crate) fn split_body(bodies: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bodies.split_first_chunk::<LENGTH_SIZE>()?;
    rest.split_at_checked(u16::from_be_bytes(*length).into())
}

/// Appends messages to a buffer. The second of consecutive messages starts a batch, which grows with the next ones.
///
/// After any other change of the buffer, the writer must be replaced with a new one.
#[derive(Debug, Default)]
pub(crate) struct MessageWriter {
    /// Mailbox, number and schema of the message that would follow the last one.
    next: Option<(u64, u64, u64)>,
    /// Offset of the header of the last frame, if that frame is a batch.
    batch: Option<usize>,
    /// The last frame, if it is a batch of broadcasts.
    broadcasts: Option<OpenBroadcasts>,
}

#[derive(Debug)]
struct OpenBroadcasts {
    head: BroadcastHeader,
    messages: u64,
    /// Offsets of the header and of the first body.
    start: usize,
    bodies: usize,
}

impl OpenBroadcasts {
    /// Size of the length of the frame, in bytes.
    const LENGTH_SIZE: usize = 4;

    fn start(out: &mut Vec<u8>, schema: u64, to: &[(u64, u64)]) -> Self {
        let head = BroadcastHeader { id: BroadcastHeader::NO_ACK, schema, trace: None, to: to.to_vec() };
        out.push(BROADCAST_BATCH);
        out.extend_from_slice(&[0; Self::LENGTH_SIZE]);
        let start = out.len();
        head.put_fields(out);
        Self { head, messages: 0, start, bodies: out.len() }
    }

    fn is_followed_by(&self, schema: u64, to: &[(u64, u64)]) -> bool {
        let next = self.head.to.iter().map(|(mailbox, number)| (*mailbox, number + self.messages));
        self.head.schema == schema && next.eq(to.iter().copied())
    }
}

impl MessageWriter {
    /// Appends a message. `max_batch` is the size of the largest batch that the peer accepts, up to [`MAX_BATCH_SIZE`].
    #[inline(always)]
    pub(crate) fn put(&mut self, out: &mut Vec<u8>, head: &MessageHeader, body: &[u8], max_batch: usize) {
        let &MessageHeader { mailbox, number, schema, .. } = head;
        let is_next = head.trace.is_none() && self.next == Some((mailbox, number, schema));
        self.next = Some((mailbox, number + 1, schema));
        match self.batch {
            Some(start) if is_next && out.len() - start + LENGTH_SIZE + body.len() <= max_batch => {
                extend_batch(out, start, body);
            }
            _ => self.put_frame(out, head, body, is_next && MAX_HEADER + body.len() <= max_batch / 2),
        }
    }

    /// Appends a broadcast without an ack or a trace context. The body and its length must fit [`MAX_BATCH_SIZE`].
    pub(crate) fn put_broadcast(&mut self, out: &mut Vec<u8>, schema: u64, to: &[(u64, u64)], body: &[u8]) {
        self.next = None;
        let end = out.len() + LENGTH_SIZE + body.len();
        let open = match &mut self.broadcasts {
            Some(open) if end - open.bodies <= MAX_BATCH_SIZE && open.is_followed_by(schema, to) => open,
            last => last.insert(OpenBroadcasts::start(out, schema, to)),
        };
        open.messages += 1;
        out.extend_from_slice(&(body.len() as u16).to_be_bytes());
        out.extend_from_slice(body);
        // A varint of four bytes.
        let length = 0x8000_0000 | (out.len() - open.start) as u32;
        out[open.start - OpenBroadcasts::LENGTH_SIZE..open.start].copy_from_slice(&length.to_be_bytes());
    }

    #[inline(never)]
    fn put_frame(&mut self, out: &mut Vec<u8>, head: &MessageHeader, body: &[u8], is_batch: bool) {
        self.broadcasts = None;
        if is_batch {
            out.extend_from_slice(&[BATCH, 0, 0]);
            let start = *self.batch.insert(out.len());
            for field in [head.mailbox, head.number, head.schema] {
                put_varint(out, field);
            }
            extend_batch(out, start, body);
        } else {
            self.batch = None;
            put_message_head(out, head, body.len());
            out.extend_from_slice(body);
        }
    }
}

#[inline(always)]
fn extend_batch(out: &mut Vec<u8>, start: usize, body: &[u8]) {
    // The length of the frame is a varint of two bytes, even while it would fit in one.
    let length = 0x4000 | (out.len() - start + LENGTH_SIZE + body.len()) as u16;
    out[start - LENGTH_SIZE..start].copy_from_slice(&length.to_be_bytes());
    out.extend_from_slice(&(body.len() as u16).to_be_bytes());
    out.extend_from_slice(body);
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::wire::{FrameReader, MessageStreamFrame, TraceContext};

    type Messages = Vec<(MessageHeader, Vec<u8>)>;

    /// Writes messages and reads them again. Also returns the size of each batch.
    fn round_trip(messages: &Messages, max_batch: usize) -> (Messages, Vec<usize>) {
        let (mut writer, mut out) = (MessageWriter::default(), Vec::new());
        messages.iter().for_each(|(head, body)| writer.put(&mut out, head, body, max_batch));
        let mut reader = FrameReader::new(2 * MAX_BATCH_SIZE);
        reader.push(out.into());
        let (mut read, mut batches) = (Vec::new(), Vec::new());
        while let Some(frame) = reader.next_frame().unwrap() {
            let size = frame.body.len();
            match MessageStreamFrame::decode(frame).unwrap().unwrap() {
                MessageStreamFrame::Message(message) => read.push((message.head, message.body.to_vec())),
                MessageStreamFrame::Batch(BatchFrame { head, messages, bodies }) => {
                    batches.push(size);
                    let mut rest = &bodies[..];
                    for number in (head.number..).take(messages) {
                        let (body, next) = split_body(rest).unwrap();
                        read.push((MessageHeader { number, ..head }, body.to_vec()));
                        rest = next;
                    }
                }
                other => panic!("{other:?}"),
            }
        }
        (read, batches)
    }

    #[test]
    fn consecutive_messages_fill_batches() {
        let head = |number| MessageHeader { mailbox: 1, number, schema: 0, trace: None };
        let messages: Messages = (0..64).map(|number| (head(number), vec![7; 64])).collect();
        assert_eq!(round_trip(&messages, MAX_BATCH_SIZE), (messages, vec![3 + 62 * 66, 3 + 66]));
    }

    proptest! {
        #[test]
        fn messages_are_read_unchanged_from_batches_within_the_limit(
            steps in vec((0..16u8, prop_oneof![8 => 0..100usize, 1 => 0..5000usize]), 0..200),
            max_batch in prop_oneof![Just(0), Just(MAX_BATCH_SIZE), 0..MAX_BATCH_SIZE],
        ) {
            let mut head = MessageHeader { mailbox: 60, number: 16_300, schema: 0, trace: None };
            let messages: Messages = steps.into_iter().map(|(change, size)| {
                head.mailbox += u64::from(change == 0);
                head.schema += u64::from(change == 1);
                head.number += 1 + u64::from(change == 2);
                head.trace = (change == 3).then_some(TraceContext([1; 25]));
                (head, vec![head.number as u8; size])
            }).collect();
            let (read, batches) = round_trip(&messages, max_batch);
            prop_assert_eq!(read, messages);
            prop_assert!(batches.iter().all(|size| *size <= max_batch));
        }
    }
}
