//! Received messages on their way to a mailbox.

use std::sync::Arc;

use bytes::{Buf, Bytes};

use crate::proto::flow::MESSAGE_OVERHEAD;
use crate::session::Session;
use crate::trace::TraceContext;
use crate::wire::Schema;

/// Bodies below this size in bytes are copied, because a slice would keep the whole receive buffer in memory.
pub(crate) const COPY_BELOW: usize = 4096;

/// Consecutive messages from one sender.
#[derive(Debug)]
pub(crate) struct MessageBatch {
    pub(crate) schema: Arc<Schema>,
    pub(crate) trace: Option<Box<TraceContext>>,
    pub(crate) from: Arc<Session>,
    /// Concatenated bodies that have not been read.
    bodies: Bytes,
    /// End offset of each body, relative to the first one. Empty if there is only one body.
    ends: Box<[u32]>,
    /// Number of messages that have been read.
    read: usize,
}

impl MessageBatch {
    /// Creates a batch. `ends` contains the end offset of each body, or nothing if there is only one body.
    pub(crate) fn new(
        schema: Arc<Schema>,
        trace: Option<TraceContext>,
        from: Arc<Session>,
        bodies: Bytes,
        ends: Box<[u32]>,
    ) -> Self {
        Self { schema, trace: trace.map(Box::new), from, bodies, ends, read: 0 }
    }

    /// Returns the next body, or `None` after the last one. Small messages share one buffer, from which the body is
    /// copied if `is_copied`.
    #[inline]
    pub(crate) fn next(&mut self, is_copied: bool) -> Option<Bytes> {
        if self.ends.is_empty() {
            self.read += 1;
            return (self.read == 1).then(|| std::mem::take(&mut self.bodies));
        }
        let end = *self.ends.get(self.read)?;
        let start = self.read.checked_sub(1).map_or(0, |last| self.ends[last]);
        self.read += 1;
        let len = (end - start) as usize;
        if !is_copied {
            return Some(self.bodies.split_to(len));
        }
        let body = Bytes::copy_from_slice(&self.bodies[..len]);
        self.bodies.advance(len);
        Some(body)
    }

    /// Returns whether all messages have been read.
    #[inline]
    pub(crate) fn is_read(&self) -> bool {
        self.read >= self.ends.len().max(1)
    }

    /// Returns the number of messages, including those already read.
    pub(crate) fn messages(&self) -> u64 {
        self.ends.len().max(1) as u64
    }
}

/// Consecutive small messages of one type to one mailbox.
#[derive(Debug, Default)]
pub(crate) struct SmallMessageRun {
    pub(crate) mailbox: u64,
    pub(crate) schema: u64,
    /// Number of the first message.
    pub(crate) first: u64,
    pub(crate) bodies: Vec<u8>,
    pub(crate) ends: Vec<u32>,
}

impl SmallMessageRun {
    /// Releases the memory of the buffers until the next run.
    pub(crate) fn shrink(&mut self) {
        self.bodies.shrink_to_fit();
        self.ends.shrink_to_fit();
    }

    #[cfg(test)]
    pub(crate) fn capacity(&self) -> usize {
        self.bodies.capacity() + size_of::<u32>() * self.ends.capacity()
    }
}

/// Returns the credit that a message uses, in bytes.
pub(crate) fn cost(body: usize) -> u64 {
    body as u64 + MESSAGE_OVERHEAD
}
