//! Restores the order of a session's directory frames.
//!
//! A session may have two connections for a moment, so a frame may arrive before earlier ones. It waits here for them,
//! within limits. Each peer numbers its frames from 0, and sends each number once.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::wire::{CloseCode, Frame};

/// Maximum number and size in bytes of the frames that wait for an earlier one.
const MAX_REORDERED: usize = 4096;
const MAX_EARLY_BYTES: usize = 4 * 1024 * 1024;

/// Received frames that have not been processed.
#[derive(Debug, Default)]
pub(crate) struct ReorderBuffer {
    next: u64,
    waiting: BTreeMap<u64, Frame>,
    bytes: usize,
}

impl ReorderBuffer {
    /// Adds a received frame. The next frame in order is always accepted.
    pub(crate) fn arrived(&mut self, number: u64, frame: Frame) -> Result<(), CloseCode> {
        if number < self.next || self.waiting.contains_key(&number) {
            return Err(CloseCode::PROTOCOL_VIOLATION);
        }
        let is_early = number > self.next;
        let bytes = self.bytes + frame.body.len();
        if is_early && (self.waiting.len() >= MAX_REORDERED || bytes > MAX_EARLY_BYTES) {
            return Err(CloseCode::PROTOCOL_VIOLATION);
        }
        // Copied, because a frame that waits would keep its whole packet in memory.
        let body = if is_early { Bytes::copy_from_slice(&frame.body) } else { frame.body };
        self.bytes = bytes;
        self.waiting.insert(number, Frame { kind: frame.kind, body });
        Ok(())
    }

    /// Returns the next frame in order, if it has arrived. It stays until [`ReorderBuffer::advance`].
    pub(crate) fn peek(&self) -> Option<Frame> {
        self.waiting.get(&self.next).cloned()
    }

    /// Removes the frame that [`ReorderBuffer::peek`] returned.
    pub(crate) fn advance(&mut self) {
        if let Some(frame) = self.waiting.remove(&self.next) {
            self.bytes -= frame.body.len();
            self.next += 1;
            debug_assert!(!self.waiting.is_empty() || self.bytes == 0, "only waiting frames are counted");
        }
    }

    /// Drops all frames and rejects later ones, because the session has ended.
    pub(crate) fn end(&mut self) {
        *self = Self { next: u64::MAX, ..Self::default() };
    }

    /// Returns the number of processed frames.
    pub(crate) fn taken(&self) -> u64 {
        self.next
    }

    /// Returns whether frames wait for a missing one.
    pub(crate) fn has_gap(&self) -> bool {
        !self.waiting.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn frame(number: u64) -> Frame {
        Frame { kind: 0x80, body: Bytes::copy_from_slice(&number.to_be_bytes()) }
    }

    fn arrived(sequence: &mut ReorderBuffer, number: u64) -> Result<(), CloseCode> {
        sequence.arrived(number, frame(number))
    }

    fn take_all(sequence: &mut ReorderBuffer) -> Vec<Frame> {
        let take = || {
            let frame = sequence.peek()?;
            sequence.advance();
            Some(frame)
        };
        std::iter::from_fn(take).collect()
    }

    #[test]
    fn early_frame_waits_for_missing_frames() {
        let mut sequence = ReorderBuffer::default();
        arrived(&mut sequence, 1).unwrap();
        arrived(&mut sequence, 2).unwrap();
        assert_eq!((sequence.peek(), sequence.taken(), sequence.has_gap()), (None, 0, true));
        arrived(&mut sequence, 0).unwrap();
        assert_eq!(take_all(&mut sequence), [frame(0), frame(1), frame(2)]);
        assert_eq!((sequence.bytes, sequence.taken(), sequence.has_gap()), (0, 3, false));
    }

    /// The task that processes a frame may be cancelled first.
    #[test]
    fn peek_does_not_remove_the_frame() {
        let mut sequence = ReorderBuffer::default();
        arrived(&mut sequence, 0).unwrap();
        assert_eq!(sequence.peek(), Some(frame(0)));
        assert_eq!(sequence.peek(), Some(frame(0)));
        arrived(&mut sequence, 1).unwrap();
        assert_eq!(take_all(&mut sequence), [frame(0), frame(1)]);
        sequence.advance();
        assert_eq!(sequence.taken(), 2, "there is nothing to take");
    }

    #[test]
    fn duplicate_frame_number_is_rejected() {
        let mut sequence = ReorderBuffer::default();
        arrived(&mut sequence, 0).unwrap();
        assert_eq!(arrived(&mut sequence, 0), Err(CloseCode::PROTOCOL_VIOLATION), "it waits to be taken");
        take_all(&mut sequence);
        assert_eq!(arrived(&mut sequence, 0), Err(CloseCode::PROTOCOL_VIOLATION), "it was taken");
        arrived(&mut sequence, 2).unwrap();
        assert_eq!(arrived(&mut sequence, 2), Err(CloseCode::PROTOCOL_VIOLATION), "it is early");
        arrived(&mut sequence, 1).unwrap();
        assert_eq!(take_all(&mut sequence), [frame(1), frame(2)]);
    }

    #[test]
    fn number_of_waiting_frames_is_limited() {
        let mut sequence = ReorderBuffer::default();
        for number in 1..=MAX_REORDERED as u64 {
            arrived(&mut sequence, number).unwrap();
        }
        assert_eq!(arrived(&mut sequence, MAX_REORDERED as u64 + 1), Err(CloseCode::PROTOCOL_VIOLATION));
        arrived(&mut sequence, 0).expect("the one that is missing has room");
        assert_eq!(take_all(&mut sequence).len(), MAX_REORDERED + 1);
    }

    #[test]
    fn size_of_waiting_frames_is_limited() {
        let mut sequence = ReorderBuffer::default();
        let large = |len| Frame { kind: 0x80, body: vec![0; len].into() };
        sequence.arrived(1, large(MAX_EARLY_BYTES - 1)).unwrap();
        sequence.arrived(2, large(1)).unwrap();
        assert_eq!(sequence.arrived(3, large(1)), Err(CloseCode::PROTOCOL_VIOLATION));
        sequence.arrived(3, large(0)).unwrap();
        sequence.arrived(0, large(1000)).expect("the one that is missing has room");
        assert_eq!(take_all(&mut sequence).len(), 4);
        sequence.arrived(5, large(MAX_EARLY_BYTES)).expect("all room is free");
    }

    #[test]
    fn frames_are_rejected_after_session_end() {
        let mut sequence = ReorderBuffer::default();
        arrived(&mut sequence, 0).unwrap();
        arrived(&mut sequence, 2).unwrap();
        sequence.end();
        assert_eq!((sequence.peek(), sequence.has_gap()), (None, false));
        assert_eq!(arrived(&mut sequence, 3), Err(CloseCode::PROTOCOL_VIOLATION));
    }

    /// The highest number that can be encoded.
    #[test]
    fn highest_frame_number_is_accepted_as_early() {
        let mut sequence = ReorderBuffer::default();
        arrived(&mut sequence, (1 << 62) - 1).unwrap();
        assert_eq!((sequence.peek(), sequence.has_gap()), (None, true));
    }

    #[test]
    fn queued_frame_does_not_retain_its_packet() {
        let packet = Bytes::from(vec![7; 100]);
        let mut sequence = ReorderBuffer::default();
        sequence.arrived(1, Frame { kind: 0x80, body: packet.slice(10..20) }).unwrap();
        assert!(packet.is_unique());
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        /// The frames arrive on two connections, each in order.
        #[test]
        fn frames_from_two_connections_are_processed_in_order(turns in prop::collection::vec(any::<(bool, bool)>(), 1..60)) {
            let (mut on_one, mut on_other): (Vec<u64>, Vec<u64>) = (0..turns.len() as u64).partition(|n| turns[*n as usize].0);
            on_one.reverse();
            on_other.reverse();
            let mut sequence = ReorderBuffer::default();
            let mut taken = Vec::new();
            for (_, is_from_one) in turns.iter().cycle() {
                let (first, second) = if *is_from_one { (&mut on_one, &mut on_other) } else { (&mut on_other, &mut on_one) };
                let Some(number) = first.pop().or_else(|| second.pop()) else { break };
                prop_assert!(arrived(&mut sequence, number).is_ok());
                taken.extend(take_all(&mut sequence));
            }
            prop_assert_eq!(taken, (0..turns.len() as u64).map(frame).collect::<Vec<_>>());
        }
    }
}
