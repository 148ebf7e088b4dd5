//! Stream of a lane with small frames. A write takes many queued frames at once.

use std::ops::ControlFlow;
use std::time::Duration;

use bytes::Bytes;

use super::ConnectionDriver;
use super::frame_memory::MAX_SHARED_FRAME;
use super::lanes::stream_kind;
use super::spread::{self, Spread, Write};
use crate::event_log::target;
use crate::session::Session;
use crate::session::calls::queue::{Order, Undeclared};
use crate::session::lane::{BUFFER_KEPT, Lane, Take};
use crate::session::outbox::FULL_BUFFER;
use crate::transport::connection::{MAX_LIGHT_WRITE, Sender, StreamError};
use crate::util::buffers;
use crate::util::clock::now;
use crate::util::coop::run_ready_tasks;
use crate::wire::{FrameReader, StreamKind};

/// Maximum number of bytes of small frames that are passed to QUIC at once. QUIC copies them, and large copies would be
/// mapped and unmapped by the allocator each time.
const MAX_PIECE: usize = 64 * 1024;

/// Stream of a lane, with the frames that QUIC has not accepted yet.
#[derive(Debug)]
pub(super) struct LaneStream {
    lane: Lane,
    sender: Option<Sender>,
    /// Number of schemas that have been declared on the stream.
    declared: usize,
    /// Frames taken from the session. QUIC has accepted the first `written` bytes.
    bytes: Vec<u8>,
    written: usize,
    /// Size of the frames that are not written yet in the send buffer, until all of them are written.
    cost: Option<u64>,
    spread: Spread<Sender>,
    /// Whether `bytes` are for the selected stream of `spread`.
    is_spread: bool,
}

impl LaneStream {
    pub(super) fn new(lane: Lane) -> Self {
        Self {
            lane,
            sender: None,
            declared: 0,
            bytes: Vec::new(),
            written: 0,
            cost: None,
            spread: Spread::new(),
            is_spread: false,
        }
    }

    /// Writes all queued frames. Finishes the stream if the connection has no more to send on it.
    pub(super) async fn write(&mut self, connection: &ConnectionDriver) -> Result<ControlFlow<()>, StreamError> {
        let session = &connection.session;
        let kind = stream_kind(self.lane);
        let mut has_written = false;
        loop {
            if kind == StreamKind::Calls && self.cost.is_none() && session.has_calls(connection.id, self.lane) {
                connection.open_for_calls(&mut self.sender, self.lane).await?;
            }
            match self.take(connection) {
                Take::Detached => {
                    if let Some(sender) = self.sender.take() {
                        sender.finish();
                    }
                    for stream in self.spread.take_all() {
                        stream.sender.finish();
                    }
                    return Ok(ControlFlow::Break(()));
                }
                Take::Empty => return Ok(ControlFlow::Continue(())),
                Take::Frames(cost) => {
                    let sender = match &mut self.sender {
                        _ if self.is_spread => self.spread.selected().expect("it stays until its write ends"),
                        Some(sender) => sender,
                        none => none.insert(connection.open(self.lane).await?),
                    };
                    if is_pausable(connection, self.lane) {
                        write_with_pauses(connection, sender, Bytes::copy_from_slice(&self.bytes)).await?;
                        self.finish_write(session, cost);
                        continue;
                    }
                    let rest = self.bytes.len() - self.written;
                    if kind == StreamKind::Messages && self.written == 0 && rest >= FULL_BUFFER {
                        // QUIC keeps the buffer instead of a copy. It is shrunk, because QUIC limits only its length.
                        self.bytes.shrink_to(BUFFER_KEPT);
                        sender.write_chunk(buffers::share(std::mem::take(&mut self.bytes))).await?;
                        self.bytes = buffers::take(BUFFER_KEPT);
                        self.finish_write(session, cost);
                        continue;
                    }
                    let piece = rest.min(MAX_PIECE);
                    sender.write(&self.bytes[self.written..][..piece]).await?;
                    self.written += piece;
                    if piece == rest {
                        self.finish_write(session, cost);
                        // A sender on another thread keeps adding messages. Taking a few at a time would only compete for
                        // its lock, which costs `send_all` a sixth of its rate (`--bench messages`).
                        if kind == StreamKind::Messages && has_written {
                            run_ready_tasks().await;
                        }
                        has_written = true;
                    } else if kind != StreamKind::Directory {
                        // Frees buffer space, so that senders can continue while the rest is written.
                        let share = cost * piece as u64 / rest as u64;
                        self.cost = Some(cost - share);
                        session.written(self.lane, share);
                    }
                }
            }
        }
    }

    /// Writes the queued frames without waiting. Returns false if a part of them remains.
    pub(super) fn try_write(&mut self, connection: &ConnectionDriver) -> bool {
        if self.sender.is_none() || self.cost.is_some() || connection.connection.is_closed() {
            return false;
        }
        if is_pausable(connection, self.lane) {
            return false;
        }
        let cost = match self.take(connection) {
            Take::Frames(cost) => cost,
            // Another task has written the frames.
            Take::Empty => return true,
            Take::Detached => return false,
        };
        let sender = if self.is_spread { self.spread.selected() } else { self.sender.as_mut() };
        // The writer task finds the same error.
        self.written = sender.map_or(0, |sender| sender.try_write(&self.bytes).unwrap_or(0));
        let is_written = self.written == self.bytes.len();
        if is_written {
            self.finish_write(&connection.session, cost);
        }
        is_written
    }

    /// Finishes the further streams if they were not needed since the last call.
    pub(super) fn finish_idle(&mut self) {
        if self.cost.is_none() {
            for stream in self.spread.take_idle() {
                stream.sender.finish();
            }
        }
    }

    /// Takes the next frames from the session, unless earlier ones are not completely written.
    fn take(&mut self, connection: &ConnectionDriver) -> Take<u64> {
        if let Some(cost) = self.cost {
            return Take::Frames(cost);
        }
        self.bytes.clear();
        self.written = 0;
        let step = match (self.lane, connection.connection.lossy_rtt()) {
            (Lane::Calls(lane), Some(min_rtt)) => self.take_to_spread(connection, lane, min_rtt),
            _ => connection.session.take(connection.id, self.lane, &mut self.declared, &mut self.bytes),
        };
        if matches!(step, Take::Empty) {
            self.bytes.shrink_to(BUFFER_KEPT);
        }
        if let Take::Frames(cost) = step {
            self.cost = Some(cost);
            self.spread.count(cost);
            // Frames without a body, such as credit, have no cost.
            if matches!(self.lane, Lane::Calls(_)) && (1..=MAX_LIGHT_WRITE as u64).contains(&cost) {
                connection.connection.on_short_call();
            }
            // Background frames do not keep a connection open.
            if self.lane != Lane::Directory || cost > 0 {
                connection.on_write();
            }
            tracing::trace!(target: target::CONNECTION, stream = ?self.lane, bytes = self.bytes.len(), "stream written");
        }
        step
    }

    /// Takes the next frames of calls, and selects their stream.
    #[inline(never)]
    fn take_to_spread(&mut self, connection: &ConnectionDriver, lane: usize, min_rtt: Duration) -> Take<u64> {
        let session = &connection.session;
        let Undeclared { cost, order, declarations } =
            match session.take_undeclared(connection.id, lane, &mut self.bytes) {
                Take::Frames(frames) => frames,
                Take::Empty => return Take::Empty,
                Take::Detached => return Take::Detached,
            };
        let short_lanes = connection.call_streams.len() - 1;
        // A backlog stays on one stream, where it takes turns with other transfers.
        let may_spread = order == Order::Independent && lane < short_lanes && self.bytes.len() <= MAX_LIGHT_WRITE;
        let write = Write { now: now(), min_rtt, declarations, max_streams: spread::MAX_STREAMS / short_lanes };
        let mut head = Vec::new();
        let open = || {
            let sender = connection.connection.try_open(StreamKind::Calls)?;
            head.push(StreamKind::Calls.to_byte());
            Some(connection.adopt(sender, self.lane))
        };
        let stream = if may_spread { self.spread.select(write, open) } else { None };
        self.is_spread = stream.is_some();
        session.declare_calls(stream.map_or(&mut self.declared, |stream| &mut stream.declared), &mut head);
        if !head.is_empty() {
            head.extend_from_slice(&self.bytes);
            self.bytes = head;
        }
        Take::Frames(cost)
    }

    fn finish_write(&mut self, session: &Session, cost: u64) {
        self.is_spread = false;
        self.cost = None;
        session.written(self.lane, cost);
    }
}

/// Returns whether a lane can have frames for which the peer pauses its stream.
fn is_pausable(connection: &ConnectionDriver, lane: Lane) -> bool {
    let long_calls = Lane::Calls(connection.call_streams.len() - 1);
    connection.shares_large_frames && (matches!(lane, Lane::Messages(_)) || lane == long_calls)
}

/// Writes frames to a shared stream. The large ones follow the same rules as on a stream of their own.
async fn write_with_pauses(
    connection: &ConnectionDriver,
    sender: &mut Sender,
    mut frames: Bytes,
) -> Result<(), StreamError> {
    while let Some(large) = FrameReader::find_larger(&frames, MAX_SHARED_FRAME) {
        connection.paused.write_small(sender, frames.split_to(large.start)).await?;
        let _pass = connection.large_frames.enter(large.len()).await;
        connection.paused.write(sender, [frames.split_to(large.len()), Bytes::new()]).await?;
    }
    connection.paused.write_small(sender, frames).await
}
