//! Division of a stream into frames.

use std::ops::Range;

use bytes::{Buf, Bytes};

use super::primitives::peek_varint;
use super::{Frame, WireError};
use crate::util::buffers;

/// Splits the chunks of a stream into frames.
///
/// It buffers at most one incomplete frame. Until [`reserve_missing`](Self::reserve_missing) is called, the buffer
/// grows in proportion to the bytes that have arrived.
#[derive(Debug)]
pub(crate) struct FrameReader {
    /// Incomplete frame from earlier chunks.
    pub(super) partial: Vec<u8>,
    pub(super) chunk: Bytes,
    max: usize,
}

impl FrameReader {
    /// Creates a splitter that rejects bodies of more than `max` bytes.
    pub(crate) fn new(max: usize) -> Self {
        Self { partial: Vec::new(), chunk: Bytes::new(), max }
    }

    /// Returns the position of the first frame whose body exceeds `max` bytes, among complete frames of this node.
    pub(crate) fn find_larger(frames: &[u8], max: usize) -> Option<Range<usize>> {
        let mut start = 0;
        loop {
            let (len, used) = peek_varint(frames.get(start + 1..)?)?;
            let end = start + 1 + used + len as usize;
            debug_assert!(end <= frames.len());
            if len as usize > max {
                return Some(start..end);
            }
            start = end;
        }
    }

    /// Adds a received chunk. Take all complete frames before adding the next one.
    pub(crate) fn push(&mut self, chunk: Bytes) {
        debug_assert!(self.chunk.is_empty(), "all frames are taken before the next chunk");
        self.chunk = chunk;
    }

    /// Returns `true` if there is an incomplete frame.
    pub(crate) fn has_partial_frame(&self) -> bool {
        !self.partial.is_empty()
    }

    /// Returns the length of the incomplete frame's body, or 0 if it is not known yet.
    pub(crate) fn partial_len(&self) -> usize {
        match self.head(&self.partial) {
            Ok(Some((.., len))) => len,
            _ => 0,
        }
    }

    /// Returns the known number of bytes that are missing from the incomplete frame.
    pub(crate) fn missing(&self) -> usize {
        match self.head(&self.partial) {
            Ok(Some((_, head, len))) => (head + len).saturating_sub(self.partial.len()),
            _ => 1,
        }
    }

    /// Allocates the memory for the rest of the incomplete frame. The caller must have a budget for it.
    pub(crate) fn reserve_missing(&mut self) {
        let size = self.partial.len() + self.missing();
        if self.partial.capacity() < size {
            let received = std::mem::replace(&mut self.partial, buffers::take(size));
            self.partial.extend_from_slice(&received);
        }
    }

    /// Returns the next complete frame, or `None` if more data is needed.
    pub(crate) fn next_frame(&mut self) -> Result<Option<Frame>, WireError> {
        if self.partial.is_empty() {
            let Some((kind, head, len)) = self.head(&self.chunk)? else {
                self.partial.extend_from_slice(&self.chunk);
                self.chunk.clear();
                return Ok(None);
            };
            if self.chunk.len() < head + len {
                self.partial.reserve((head + len).min(4 * self.chunk.len()));
                self.partial.extend_from_slice(&self.chunk);
                self.chunk.clear();
                return Ok(None);
            }
            self.chunk.advance(head);
            return Ok(Some(Frame { kind, body: self.chunk.split_to(len) }));
        }
        loop {
            let missing = match self.head(&self.partial)? {
                None => 1,
                Some((kind, head, len)) if self.partial.len() == head + len => {
                    let mut whole = buffers::share(std::mem::take(&mut self.partial));
                    whole.advance(head);
                    return Ok(Some(Frame { kind, body: whole }));
                }
                Some((_, head, len)) => head + len - self.partial.len(),
            };
            if self.chunk.is_empty() {
                return Ok(None);
            }
            let part = self.chunk.split_to(missing.min(self.chunk.len()));
            if self.partial.capacity() < self.partial.len() + part.len() {
                // Reserve by the received length, not the announced one. Grow in few steps, because each one copies.
                self.partial.reserve(missing.min(4 * (self.partial.len() + part.len())));
            }
            self.partial.extend_from_slice(&part);
        }
    }

    /// Parses type and length if both are complete. Returns the type, the header length and the body length.
    #[inline]
    fn head(&self, bytes: &[u8]) -> Result<Option<(u8, usize, usize)>, WireError> {
        let [kind, rest @ ..] = bytes else { return Ok(None) };
        let Some((len, used)) = peek_varint(rest) else { return Ok(None) };
        if len > self.max as u64 {
            return Err(WireError::TooLong(len));
        }
        Ok(Some((*kind, 1 + used, len as usize)))
    }
}
