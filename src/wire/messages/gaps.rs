//! Gaps: the first message after missed broadcasts is wrapped in a frame that tells its mailboxes about them.

use bytes::Bytes;

use super::{AFTER_GAPS, release_list};
use crate::wire::layout::{Wire, layouts};
use crate::wire::primitives::{take_u8, take_varint};
use crate::wire::{Frame, MAX_BROADCAST_RECIPIENTS, WireError, put_varint};

/// Maximum size of a [`Gap`] in bytes.
pub(crate) const MAX_GAP_SIZE: usize = 16;

layouts! {
    #[derive(Copy)]
    pub(crate) struct Gap {
        mailbox: u64,
        /// Number of earlier broadcasts of the sender to the mailbox, in all sessions. The mailbox subtracts the received
        /// ones, so it also finds the losses of an ended session.
        position: u64,
    }
}

/// Wraps the frame whose header is at `out[start..]`, unless there are no gaps. Its body of `body` bytes must follow.
pub(crate) fn wrap(out: &mut Vec<u8>, start: usize, gaps: &[Gap], body: usize) {
    if gaps.is_empty() {
        return;
    }
    let mut fields = Vec::new();
    put_varint(&mut fields, gaps.len() as u64);
    for gap in gaps {
        gap.put(&mut fields);
    }
    fields.extend_from_slice(&out[start..]);
    out.truncate(start);
    out.push(AFTER_GAPS);
    put_varint(out, (fields.len() + body) as u64);
    out.extend_from_slice(&fields);
}

/// Returns the gaps, in the order of their mailboxes, and the wrapped frame.
pub(super) fn unwrap(mut body: Bytes) -> Result<(Vec<Gap>, Frame), WireError> {
    let count = take_varint(&mut body)?;
    if !(1..=MAX_BROADCAST_RECIPIENTS as u64).contains(&count) {
        return Err(WireError::Value("number of gaps"));
    }
    let size = body.len();
    let gaps: Vec<_> = (0..count).map(|_| Gap::take(&mut body)).collect::<Result<_, _>>()?;
    if !gaps.is_sorted_by_key(|gap| gap.mailbox) {
        return Err(WireError::Value("order of gaps"));
    }
    let kind = take_u8(&mut body)?;
    let length = take_varint(&mut body)?;
    if kind == AFTER_GAPS || length != body.len() as u64 {
        return Err(WireError::Value("frame after gaps"));
    }
    release_list(size - body.len(), &mut body);
    Ok((gaps, Frame { kind, body }))
}
