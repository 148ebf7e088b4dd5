//! Readers: one task per stream of the peer, and one for datagrams. They assemble frames and never wait for a mailbox.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::error::Elapsed;
use tokio::time::{sleep, timeout};
use tracing::Instrument;

use super::calls::CallReader;
use super::{ConnectionDriver, frame_memory};
use crate::config::LONGEST;
use crate::connection::delivery::DeliveryPass;
use crate::connection::frame_memory::{FrameMemory, MAX_SMALL_FRAME, Unread};
use crate::event_log::target;
#[cfg(feature = "guests")]
use crate::proto::guest;
use crate::session::calls::readers::{Holder, ReaderSlot};
use crate::session::outbox::Outbox;
use crate::transport::connection::{Receiver, StreamError};
use crate::util::clock::now;
use crate::util::handoff::Handoff;
use crate::util::sync::lock;
use crate::util::tasks::SpawnBoxed;
use crate::wire::directory::{MAX_NUMBERED, is_background, numbered};
use crate::wire::{
    CloseCode, ControlFrame, Frame, FrameReader, MAX_CONTROL, MAX_DECLARATION, MAX_OVERHEAD, MessageStreamFrame,
    SKIPPABLE, StreamKind, packet,
};

/// An incomplete frame above this size takes a part of the budgets. Smaller ones are bounded by the number of streams.
const UNMETERED_FRAME_SIZE: usize = 1024;

/// Number of bytes of a partially received frame that must arrive per `frame_timeout`.
const MIN_FRAME_PROGRESS: usize = 1024;

/// Number of bytes that other streams must deliver within a timeout, for a slow stream to count as waiting for its turn.
/// It is far more than the pings of a connection.
const MIN_CONNECTION_PROGRESS: u64 = 64 * 1024;

/// Interval at which a new stream of items asks for memory again.
const READER_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Maximum number of received pieces of one frame. Above it, they are joined.
const MAX_PIECES: usize = 64;

pub(super) async fn read_datagrams(driver: Arc<ConnectionDriver>) {
    while let Ok(packet) = driver.connection.read_datagram().await {
        driver.mark_used();
        tracing::trace!(target: target::MEMBERSHIP, bytes = packet.len(), "datagram received");
        let is_taken = driver.node_inbox.try_enqueue(packet, || driver.path());
        if let Some(shared) = driver.shared.upgrade().filter(|_| !is_taken) {
            shared.packets.dropped_in();
        }
    }
}

/// Number of streams for items that a peer may open without any streaming call.
const SPARE_ITEM_STREAMS: usize = 8;

/// Returns the number of streams for items that a peer may have open, if `reading` of them are read.
///
/// Each allowed stream takes memory, so the number follows the calls, and grows by up to 16 times per round trip. Half
/// of it stays free, because quinn tells the peer only about changes of more than an eighth.
fn allowed_item_streams(reading: usize, open_calls: usize) -> u32 {
    (SPARE_ITEM_STREAMS + 2 * open_calls.min(8 * reading)).try_into().unwrap_or(u32::MAX)
}

pub(super) async fn accept_streams(driver: Arc<ConnectionDriver>, control: Option<(Receiver, FrameReader)>) {
    let Some(config) = driver.shared.upgrade().map(|shared| shared.config.connection.clone()) else { return };
    let timeouts = (config.stream_timeout, config.frame_timeout);
    // The control stream is always the first one that the peer opens.
    let (stream, frames) = match control {
        Some(control) => control,
        None => {
            let Ok(mut stream) = driver.connection.accept().await else { return };
            match kind_of(&mut stream, config.stream_timeout, MAX_CONTROL, StreamKind::Control).await {
                Ok(Some(frames)) => (stream, frames),
                _ => return driver.close(CloseCode::PROTOCOL_VIOLATION),
            }
        }
    };
    let mut readers = JoinSet::new();
    let mut item_readers = JoinSet::new();
    let mut allowed = 0;
    let reader = Reader::new(stream, frames, config.frame_timeout, driver.clone());
    readers.spawn_boxed(read(reader, StreamKind::Control).in_current_span());
    let mut next_items = pin!(accept_items(&driver, config.stream_timeout));
    loop {
        let needed = allowed_item_streams(item_readers.len(), driver.session.calls().open());
        if allowed != needed {
            allowed = needed;
            driver.connection.allow_item_streams(allowed);
        }
        tokio::select! {
            biased;
            // Ended readers come first, so that a flood of streams cannot make them pile up.
            Some(_) = readers.join_next() => {}
            Some(_) = item_readers.join_next() => {}
            stream = driver.connection.accept() => {
                let Ok(stream) = stream else { break };
                let is_valid = |kind| !matches!(kind, StreamKind::Control | StreamKind::Items);
                readers.spawn(read_new(driver.clone(), stream, timeouts, is_valid).in_current_span());
            }
            (stream, memory) = &mut next_items => {
                next_items.set(accept_items(&driver, config.stream_timeout));
                // The first byte may wait behind all calls, and the stream may be quiet after it anyway.
                let reading = read_new(driver.clone(), stream, (LONGEST, config.frame_timeout), |kind| kind == StreamKind::Items);
                item_readers.spawn(async move { let _memory = memory; reading.await }.in_current_span());
            }
        }
    }
    // Streams that have already arrived are read to their end. The others stop with the connection.
    while readers.join_next().await.is_some() || item_readers.join_next().await.is_some() {}
}

/// Waits for data of a stream. The timeout starts again while the other streams keep the path busy.
async fn unless_slow<T>(
    driver: &ConnectionDriver,
    limit: Duration,
    read: impl Future<Output = T>,
) -> Result<T, Elapsed> {
    let mut read = pin!(read);
    loop {
        let before = driver.connection.bytes_read();
        let result = timeout(limit, &mut read).await;
        if result.is_ok() || driver.connection.bytes_read() - before < MIN_CONNECTION_PROGRESS {
            return result;
        }
    }
}

/// Waits for a stream of items and for the memory of its reader. Closes the connection if there is none in time.
///
/// Each call has reserved that memory, but the stream of a call that has ended can still be open.
async fn accept_items(driver: &ConnectionDriver, limit: Duration) -> (Receiver, ReaderSlot) {
    if let Ok(stream) = driver.connection.accept_items().await {
        let deadline = now() + limit;
        while now() < deadline {
            if let Some(slot) = driver.session.readers.try_reserve(Holder::Stream) {
                return (stream, slot);
            }
            sleep(READER_RETRY_INTERVAL).await;
        }
        driver.close(CloseCode::LIMIT_REACHED);
    }
    std::future::pending().await
}

/// Reads a stream whose kind is not known yet.
async fn read_new(
    driver: Arc<ConnectionDriver>,
    mut stream: Receiver,
    (stream_timeout, frame_timeout): (Duration, Duration),
    is_valid: fn(StreamKind) -> bool,
) {
    let first = match unless_slow(&driver, stream_timeout, stream.read()).await {
        Err(_) => return driver.close(CloseCode::TOO_SLOW),
        Ok(Err(StreamError::ConnectionEnded)) => return,
        Ok(Ok(Some(chunk))) => chunk,
        // QUIC discards data received before a reset, so the stream may have been of an unknown kind, which is
        // skipped. A lost message is detected by its number.
        Ok(Err(StreamError::Reset)) => return driver.stream_read(),
        // An empty stream has no kind, so it violates the protocol.
        Ok(Ok(None)) => return driver.close(CloseCode::PROTOCOL_VIOLATION),
    };
    let Some((kind, rest)) = first.split_first() else { return };
    match StreamKind::from_byte(*kind) {
        #[cfg(feature = "guests")]
        Some(kind) if driver.role.is_restricted() && !guest::allows_stream(kind) => {
            driver.close(CloseCode::PROTOCOL_VIOLATION)
        }
        Some(kind) if is_valid(kind) => {
            let max = match kind {
                StreamKind::Membership => MAX_CONTROL,
                StreamKind::Directory => MAX_NUMBERED,
                _ => (driver.max_message + MAX_OVERHEAD).max(MAX_DECLARATION),
            };
            let mut frames = FrameReader::new(max);
            frames.push(first.slice_ref(rest));
            let reader = Reader::new(stream, frames, frame_timeout, driver);
            match kind {
                // Without a box, the other kinds would have unused space for this future.
                StreamKind::Control | StreamKind::Directory | StreamKind::Membership => {
                    Box::pin(read(reader, kind)).await
                }
                _ => Handoff::new(read(reader, kind).in_current_span()).await,
            }
        }
        None if kind & SKIPPABLE != 0 => {
            driver.skipped(*kind);
            stream.stop();
            driver.stream_read();
        }
        _ => driver.close(CloseCode::PROTOCOL_VIOLATION),
    }
}

/// Reads the first byte of a stream, which must be `kind`. The returned reader holds the data that arrived with it.
pub(crate) async fn kind_of(
    stream: &mut Receiver,
    limit: Duration,
    max: usize,
    expected: StreamKind,
) -> Result<Option<FrameReader>, StreamError> {
    let Ok(read) = timeout(limit, stream.read()).await else { return Ok(None) };
    let Some(chunk) = read? else { return Ok(None) };
    let Some((kind, rest)) = chunk.split_first() else { return Ok(None) };
    if *kind != expected.to_byte() {
        return Ok(None);
    }
    let mut frames = FrameReader::new(max);
    frames.push(chunk.slice_ref(rest));
    Ok(Some(frames))
}

/// Reader of one stream of the peer.
struct Reader {
    stream: Receiver,
    /// Received data that has not been split into frames yet.
    pieces: VecDeque<Bytes>,
    frames: FrameReader,
    frame_timeout: Duration,
    driver: Arc<ConnectionDriver>,
    /// Memory for the partially received frame.
    memory: Option<FrameMemory>,
}

/// Reads a stream to its end. Any error on it ends the session.
async fn read(mut reader: Reader, kind: StreamKind) {
    match reader.read_frames(kind).await {
        Ok(()) if kind == StreamKind::Control => {
            // Control streams end only with the connection.
            reader.driver.close(CloseCode::PROTOCOL_VIOLATION);
        }
        Ok(()) => reader.driver.stream_read(),
        Err(None) => {}
        Err(Some(code)) => {
            tracing::debug!(target: target::PROTOCOL, stream = ?kind, ?code, "closing connection after invalid stream data");
            reader.driver.close(code);
        }
    }
}

/// Waits until the node task has taken a frame of a stream.
async fn wait_for_node<T>(driver: &ConnectionDriver, stream: &mut Receiver, taken: impl Future<Output = T>) -> T {
    frame_memory::without_reading(driver, (stream, Unread::AtLeast(0)), taken).await
}

/// Reason why reading a stream failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StreamFailure {
    ConnectionEnded,
    Reset,
    Slow,
    Undecodable(CloseCode),
}

impl StreamFailure {
    /// Returns the code to close the connection with, or `None` if it has already ended.
    fn code(self) -> Option<CloseCode> {
        match self {
            Self::ConnectionEnded => None,
            Self::Reset => Some(CloseCode::PROTOCOL_VIOLATION),
            Self::Slow => Some(CloseCode::TOO_SLOW),
            Self::Undecodable(code) => Some(code),
        }
    }
}

impl Reader {
    fn new(stream: Receiver, frames: FrameReader, frame_timeout: Duration, driver: Arc<ConnectionDriver>) -> Self {
        Self { stream, pieces: VecDeque::new(), frames, frame_timeout, driver, memory: None }
    }

    /// Reads and handles all frames. Returns `Err(None)` if the connection has ended.
    async fn read_frames(&mut self, kind: StreamKind) -> Result<(), Option<CloseCode>> {
        let mut calls = CallReader::new(self.driver.clone(), kind);
        loop {
            match kind {
                StreamKind::Membership => Box::pin(self.forward_packets()).await?,
                StreamKind::Directory => Box::pin(self.forward_directory()).await?,
                StreamKind::Calls | StreamKind::Items | StreamKind::LargeCall => {
                    calls.handle(&mut || self.next_frame()).await?
                }
                StreamKind::Messages | StreamKind::LargeMessage => self.handle_messages()?,
                StreamKind::Control => self.handle_control()?,
            }
            let is_open = match self.read_more(kind).await {
                // The peer has cancelled the only frame of this stream, or its call has ended.
                Err(StreamFailure::Reset) if matches!(kind, StreamKind::LargeCall | StreamKind::Items) => return Ok(()),
                read => read.map_err(StreamFailure::code)?,
            };
            if !is_open && self.pieces.is_empty() {
                return if self.frames.has_partial_frame() { Err(Some(CloseCode::PROTOCOL_VIOLATION)) } else { Ok(()) };
            }
            let bytes = || self.pieces.iter().map(Bytes::len).sum::<usize>();
            tracing::trace!(target: target::CONNECTION, stream = ?kind, bytes = bytes(), "stream read");
            let now = now();
            {
                let mut clock = lock(&self.driver.clock);
                match kind {
                    StreamKind::Control | StreamKind::Directory => clock.on_packet(now),
                    StreamKind::Membership => {
                        clock.on_packet(now);
                        clock.on_use(now);
                    }
                    _ => clock.received(now),
                }
            }
            if matches!(kind, StreamKind::LargeMessage | StreamKind::LargeCall) {
                // A large body may already have arrived completely. Yield, so that other tasks need not wait until all
                // of it is copied.
                tokio::task::yield_now().await;
            } else {
                // quinn's reads do not yield while data arrives.
                tokio::task::consume_budget().await;
            }
        }
    }

    /// Waits for more data. Returns false at the end of the stream.
    async fn read_more(&mut self, kind: StreamKind) -> Result<bool, StreamFailure> {
        let read = if self.frames.has_partial_frame() {
            self.reserve_memory(kind).await?;
            let driver = self.driver.clone();
            match unless_slow(&driver, self.frame_timeout, self.progress()).await {
                Ok(read) => read,
                Err(_) => return Err(StreamFailure::Slow),
            }
        } else {
            self.memory = None;
            self.stream.read_many(&mut self.pieces).await
        };
        read.map_err(|error| match error {
            StreamError::ConnectionEnded => StreamFailure::ConnectionEnded,
            StreamError::Reset => StreamFailure::Reset,
        })
    }

    /// Reserves memory for the rest of a partially received frame. Meanwhile, the window of the stream limits the peer.
    async fn reserve_memory(&mut self, kind: StreamKind) -> Result<(), StreamFailure> {
        // The whole frame, because received bytes take memory too.
        let bytes = self.frames.partial_len();
        let reserved = self.memory.as_ref().map_or(UNMETERED_FRAME_SIZE, |memory| memory.bytes);
        if kind == StreamKind::Items && bytes <= MAX_SMALL_FRAME {
            // The item has credit, and a budget limits the number of these streams.
            self.frames.reserve_missing();
        } else if bytes > reserved {
            // Release the memory of the previous frame first, so that no reader waits while it holds memory.
            self.memory = None;
            let reserving = frame_memory::reserve(&self.driver, (&mut self.stream, kind), bytes, self.frames.missing());
            // Idle readers need no space for this future.
            self.memory = Box::pin(reserving).await.map_err(StreamFailure::Undecodable)?;
            self.frames.reserve_missing();
        }
        Ok(())
    }

    /// Reads more of a partially received frame, until it is complete or [`MIN_FRAME_PROGRESS`] bytes have arrived.
    async fn progress(&mut self) -> Result<bool, StreamError> {
        let needed = self.frames.missing().min(MIN_FRAME_PROGRESS);
        while self.pieces.iter().map(Bytes::len).sum::<usize>() < needed {
            if !self.stream.read_many(&mut self.pieces).await? {
                return Ok(false);
            }
            if self.pieces.len() > MAX_PIECES {
                // Each small piece keeps its whole packet in memory, so join them.
                let whole: Vec<u8> = self.pieces.drain(..).flatten().collect();
                self.pieces.push_back(whole.into());
            }
        }
        Ok(true)
    }

    /// Returns the next complete frame of the received data.
    fn next_frame(&mut self) -> Result<Option<Frame>, CloseCode> {
        loop {
            if let Some(frame) = self.frames.next_frame()? {
                // Other streams may wait for this memory, and a busy stream never pauses between two frames.
                self.memory.take_if(|memory| memory.bytes > MAX_SMALL_FRAME);
                return Ok(Some(frame));
            }
            let Some(piece) = self.pieces.pop_front() else { return Ok(None) };
            self.frames.push(piece);
        }
    }

    fn handle_control(&mut self) -> Result<(), CloseCode> {
        while let Some(frame) = self.next_frame()? {
            let kind = frame.kind;
            match ControlFrame::decode(frame)? {
                Some(frame) => self.driver.handle_control(frame)?,
                None => self.driver.skipped(kind),
            }
        }
        // After all credit of this read, so that the recipients of a broadcast share a frame.
        self.driver.session.with_outbox(Outbox::settle);
        Ok(())
    }

    fn handle_messages(&mut self) -> Result<(), CloseCode> {
        let shared = self.driver.shared.upgrade().ok_or(CloseCode::SHUTDOWN)?;
        let session = self.driver.session.clone();
        let mut delivery = DeliveryPass::start(&session, shared)?;
        let delivered = self.deliver(&mut delivery);
        delivery.finish().and(delivered)
    }

    /// Passes packets to the node task one by one. While its inbox is full, the window of the stream limits the peer.
    async fn forward_packets(&mut self) -> Result<(), CloseCode> {
        while let Some(frame) = self.next_frame()? {
            let kind = frame.kind;
            match packet(frame)? {
                Some(packet) => {
                    let driver = &self.driver;
                    wait_for_node(driver, &mut self.stream, driver.node_inbox.enqueue(packet, || driver.path())).await;
                }
                None => self.driver.skipped(kind),
            }
        }
        Ok(())
    }

    /// Passes directory frames to the session, which restores their order across connections.
    async fn forward_directory(&mut self) -> Result<(), CloseCode> {
        while let Some(frame) = self.next_frame()? {
            let kind = frame.kind;
            let Some((number, frame)) = numbered(frame)? else {
                self.driver.skipped(kind);
                continue;
            };
            tracing::trace!(target: target::REGISTRY, number, frame_type = frame.kind, bytes = frame.body.len(), "service frame received");
            if !is_background(&frame) {
                lock(&self.driver.clock).received(now());
            }
            wait_for_node(&self.driver, &mut self.stream, self.driver.receive_directory_frame(number, frame)).await?;
        }
        Ok(())
    }

    fn deliver(&mut self, delivery: &mut DeliveryPass<'_>) -> Result<(), CloseCode> {
        while let Some(frame) = self.next_frame()? {
            let kind = frame.kind;
            match MessageStreamFrame::decode(frame)? {
                Some(frame) => delivery.frame(frame)?,
                None => self.driver.skipped(kind),
            }
        }
        Ok(())
    }
}
