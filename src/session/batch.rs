//! Received messages on their way to a mailbox.

use std::num::NonZeroU64;
use std::sync::Arc;

use bytes::Bytes;

use crate::proto::flow::MESSAGE_OVERHEAD;
use crate::session::Session;
use crate::session::mailbox_calls::ReceivedCall;
use crate::trace::TraceContext;
use crate::wire::Schema;
use crate::wire::batch::{LENGTH_SIZE, split_body};

/// Size in bytes below which [`detach`] copies a body.
const COPY_BELOW: usize = 4096;

/// Consecutive messages from one sender.
#[derive(Debug)]
pub(crate) struct MessageBatch {
    pub(crate) schema: Arc<Schema>,
    pub(crate) trace: Option<Box<TraceContext>>,
    pub(crate) from: Arc<Session>,
    /// The call to which a single message belongs.
    pub(crate) call: Option<Arc<ReceivedCall>>,
    pub(crate) is_broadcast: bool,
    /// The [position](crate::wire::gaps::Gap::position) of the first message, if it follows a gap.
    pub(crate) position: Option<NonZeroU64>,
    /// A single body, or the bodies of a [`BatchFrame`](crate::wire::batch::BatchFrame).
    bodies: Bytes,
    /// Offset of the next message in a batch frame. `None` for a single body.
    offset: Option<u32>,
    /// Number of messages that have not been read.
    unread: u32,
}

impl MessageBatch {
    /// Creates a batch. `batch_len` is the number of messages of a batch frame, or `None` for a single body.
    pub(crate) fn new(
        schema: Arc<Schema>,
        trace: Option<TraceContext>,
        from: Arc<Session>,
        call: Option<Arc<ReceivedCall>>,
        bodies: Bytes,
        batch_len: Option<usize>,
    ) -> Self {
        let offset = batch_len.map(|_| 0);
        let unread = batch_len.unwrap_or(1) as u32;
        Self {
            schema,
            trace: trace.map(Box::new),
            from,
            call,
            is_broadcast: false,
            position: None,
            bodies,
            offset,
            unread,
        }
    }

    /// Returns the next body, or `None` after the last one. Small messages share one buffer, from which the body is
    /// copied if `is_copied`.
    #[inline(always)]
    pub(crate) fn next(&mut self, is_copied: bool) -> Option<Bytes> {
        self.unread = self.unread.checked_sub(1)?;
        let Some(offset) = &mut self.offset else { return Some(std::mem::take(&mut self.bodies)) };
        let (body, _) = split_body(&self.bodies[*offset as usize..])?;
        let start = *offset as usize + LENGTH_SIZE;
        let end = start + body.len();
        *offset = end as u32;
        Some(if is_copied { copy(body) } else { self.bodies.slice(start..end) })
    }

    /// Returns whether all messages have been read.
    #[inline]
    pub(crate) fn is_read(&self) -> bool {
        self.unread == 0
    }

    /// Returns the number of messages that have not been read.
    pub(crate) fn unread(&self) -> u64 {
        self.unread.into()
    }
}

/// Like `Bytes::copy_from_slice`, with fewer function calls.
#[inline]
fn copy(bytes: &[u8]) -> Bytes {
    Box::<[u8]>::from(bytes).into()
}

/// Copies a small body, because it would keep its whole receive buffer in memory.
#[inline]
pub(crate) fn detach(body: Bytes) -> Bytes {
    if body.len() < COPY_BELOW { copy(&body) } else { body }
}

/// Returns the credit that a message uses, in bytes.
pub(crate) fn cost(body: usize) -> u64 {
    body as u64 + MESSAGE_OVERHEAD
}
