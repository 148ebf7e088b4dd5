//! Writers: one task per stream, and one for datagrams. A write takes many queued frames at once.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;

use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tracing::Instrument;

use super::ConnectionDriver;
use crate::buffers;
use crate::event_log::target;
use crate::handoff::Handoff;
use crate::proto::membership::{PacketPriority, Transport};
use crate::session::Session;
use crate::session::calls::LargeCall;
use crate::session::outbox::{BUFFER_KEPT, FULL_BUFFER, LargeStream, WriteStep};
use crate::sync::lock;
use crate::transport::connection::{DatagramError, Sender, StreamError};
use crate::wire::{CloseCode, StreamKind, put_packet};

const CALL_PRIORITY: i32 = 1;

/// Maximum number of bytes of small frames that are passed to QUIC at once. QUIC copies them, and large copies would be
/// mapped and unmapped by the allocator each time.
const MAX_PIECE: usize = 64 * 1024;

/// Maximum number of bytes written to the membership stream at once. It limits the delay of a probe.
const PACKETS_AT_ONCE: usize = 64 * 1024;

pub(super) fn start_writers(driver: &Arc<ConnectionDriver>, tasks: &mut JoinSet<()>) {
    let started = driver.started.load(Ordering::Relaxed);
    let mut finishing = lock(&driver.finishing);
    if finishing.has_started {
        return;
    }
    let new = started & !finishing.writers;
    finishing.writers = started;
    for channel in (0..driver.channels.len()).filter(|channel| new & 1 << channel != 0) {
        finishing.running += 1;
        let driver = driver.clone();
        let is_call_stream = driver.session.call_channels().contains(&channel);
        let writing = async move {
            let result = if channel == driver.membership {
                write_packets(&driver).await
            } else if driver.large_messages.contains(&channel) {
                write_large_messages(&driver, channel).await
            } else if driver.large_calls.contains(&channel) {
                write_large_calls(&driver, channel).await
            } else if is_call_stream {
                write_calls(&driver, channel).await
            } else {
                write_channel(&driver, channel).await
            };
            writer_ended(&driver, result);
        };
        match is_call_stream {
            true => tasks.spawn(Handoff::new(writing.in_current_span())),
            false => tasks.spawn(writing.in_current_span()),
        };
    }
    if finishing.is_requested {
        finishing.has_started = true;
        let opened = (finishing.running == 0).then_some(finishing.opened);
        drop(finishing);
        if let Some(opened) = opened {
            driver.finished(opened);
        }
    }
}

fn writer_ended(driver: &ConnectionDriver, result: Result<(), StreamError>) {
    if result.is_err() {
        // The peer stopped reading a stream, which would lose messages that were already accepted.
        driver.close(CloseCode::PROTOCOL_VIOLATION);
        return;
    }
    let all_finished = {
        let mut finishing = lock(&driver.finishing);
        finishing.running -= 1;
        (finishing.has_started && finishing.running == 0).then_some(finishing.opened)
    };
    if let Some(opened) = all_finished {
        driver.finished(opened);
    }
}

/// Stream of a channel, with the frames that QUIC has not accepted yet.
#[derive(Debug, Default)]
pub(super) struct ChannelStream {
    sender: Option<Sender>,
    /// Number of schemas that have been declared on the stream.
    declared: usize,
    /// Frames taken from the session. QUIC has accepted the first `written` bytes.
    bytes: Vec<u8>,
    written: usize,
    /// Size of the frames that are not written yet in the send buffer, until all of them are written.
    cost: Option<u64>,
}

impl ChannelStream {
    /// Writes all queued frames. Returns false if the connection has no more to send on this stream.
    async fn write(&mut self, connection: &ConnectionDriver, channel: usize) -> Result<bool, StreamError> {
        let session = &connection.session;
        let kind = session.kind_of(channel);
        let priority = if kind == StreamKind::Messages { 0 } else { CALL_PRIORITY };
        loop {
            // A request counts as sent once it is taken. The stream is opened first, so that a closed connection takes
            // no requests.
            if self.cost.is_none() && session.has_frames(connection.id, channel) {
                if self.sender.is_none() {
                    self.sender = Some(connection.open(kind, priority).await?);
                }
                if connection.connection.is_closed() {
                    return Err(StreamError::ConnectionEnded);
                }
            }
            match self.take(connection, channel) {
                WriteStep::Detached => return Ok(false),
                WriteStep::Empty => return Ok(true),
                WriteStep::Bytes { cost } => {
                    let sender = match &mut self.sender {
                        Some(sender) => sender,
                        // The frames were queued after the check above.
                        none => none.insert(connection.open(kind, priority).await?),
                    };
                    let rest = self.bytes.len() - self.written;
                    if kind == StreamKind::Messages && self.written == 0 && rest >= FULL_BUFFER {
                        // QUIC keeps the buffer instead of a copy. It is shrunk, because QUIC limits only its length.
                        self.bytes.shrink_to(BUFFER_KEPT);
                        sender.write_chunk(buffers::share(std::mem::take(&mut self.bytes))).await?;
                        self.bytes = buffers::take(BUFFER_KEPT);
                        self.finish_write(session, channel, cost);
                        continue;
                    }
                    let piece = rest.min(MAX_PIECE);
                    sender.write(&self.bytes[self.written..][..piece]).await?;
                    self.written += piece;
                    if piece == rest {
                        self.finish_write(session, channel, cost);
                    } else if kind != StreamKind::Services {
                        // Frees buffer space, so that senders can continue while the rest is written.
                        let share = cost * piece as u64 / rest as u64;
                        self.cost = Some(cost - share);
                        session.written(channel, share);
                    }
                }
            }
        }
    }

    /// Writes the queued frames without waiting. Returns false if a part of them remains.
    pub(super) fn try_write(&mut self, connection: &ConnectionDriver, channel: usize) -> bool {
        if self.sender.is_none() || self.cost.is_some() || connection.connection.is_closed() {
            return false;
        }
        let cost = match self.take(connection, channel) {
            WriteStep::Bytes { cost } => cost,
            // Another task has written the frames.
            WriteStep::Empty => return true,
            WriteStep::Detached => return false,
        };
        // The writer task finds the same error.
        self.written = self.sender.as_mut().map_or(0, |sender| sender.try_write(&self.bytes).unwrap_or(0));
        let is_written = self.written == self.bytes.len();
        if is_written {
            self.finish_write(&connection.session, channel, cost);
        }
        is_written
    }

    /// Takes the next frames from the session, unless earlier ones are not completely written.
    fn take(&mut self, connection: &ConnectionDriver, channel: usize) -> WriteStep {
        if let Some(cost) = self.cost {
            return WriteStep::Bytes { cost };
        }
        self.bytes.clear();
        self.written = 0;
        let step = connection.session.take(connection.id, channel, &mut self.declared, &mut self.bytes);
        if step == WriteStep::Empty {
            self.bytes.shrink_to(BUFFER_KEPT);
        }
        if let WriteStep::Bytes { cost } = step {
            self.cost = Some(cost);
            let kind = connection.session.kind_of(channel);
            // Background frames do not keep a connection open.
            if kind != StreamKind::Services || cost > 0 {
                connection.on_write();
                connection.connection.on_small_frames();
            }
            tracing::trace!(target: target::CONNECTION, stream = ?kind, bytes = self.bytes.len(), "stream written");
        }
        step
    }

    fn finish_write(&mut self, session: &Session, channel: usize, cost: u64) {
        self.cost = None;
        session.written(channel, cost);
    }

    fn finish(&mut self) {
        if let Some(sender) = self.sender.take() {
            sender.finish();
        }
    }
}

/// Writes a message stream or the service stream.
async fn write_channel(connection: &ConnectionDriver, channel: usize) -> Result<(), StreamError> {
    let mut stream = ChannelStream::default();
    while stream.write(connection, channel).await? {
        connection.channels[channel].notified().await;
    }
    stream.finish();
    Ok(())
}

/// Writes a call stream, together with readers that have responses for it.
async fn write_calls(connection: &ConnectionDriver, channel: usize) -> Result<(), StreamError> {
    let stream = &connection.call_streams[channel - connection.session.call_channels().start];
    loop {
        let mut locked = stream.lock().await;
        if !locked.write(connection, channel).await? {
            locked.finish();
            return Ok(());
        }
        drop(locked);
        connection.channels[channel].notified().await;
        if connection.has_woken_callers.swap(false, Ordering::Relaxed) || connection.session.calls.open() > 1 {
            // Other calls can now share the packet and the system call. A single caller does not wait.
            run_ready_tasks().await;
        }
    }
}

/// Lets the tasks run that are ready now.
///
/// `tokio::task::yield_now` would also wait for the I/O driver, and thereby for other workers that block.
pub(super) async fn run_ready_tasks() {
    let mut has_yielded = false;
    std::future::poll_fn(|context| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Writes the membership stream.
async fn write_packets(driver: &ConnectionDriver) -> Result<(), StreamError> {
    let mut stream = None;
    let mut bytes = Vec::new();
    loop {
        let is_last = driver.is_finishing();
        if is_last {
            driver.packets.drop_syncs();
        }
        bytes.clear();
        while bytes.len() < PACKETS_AT_ONCE
            && let Some(packet) = driver.packets.take_stream()
        {
            put_packet(&mut bytes, &packet);
        }
        if bytes.is_empty() {
            if is_last {
                break;
            }
            // Bursts are rare, so a long-lived connection does not keep their buffer.
            bytes = Vec::new();
            driver.channels[driver.membership].notified().await;
            continue;
        }
        driver.mark_used();
        let stream = match &mut stream {
            Some(stream) => stream,
            none => none.insert(driver.open(StreamKind::Membership, CALL_PRIORITY).await?),
        };
        stream.write(&bytes).await?;
    }
    if let Some(stream) = stream {
        stream.finish();
    }
    Ok(())
}

/// Writes large messages, each on its own stream.
async fn write_large_messages(driver: &ConnectionDriver, channel: usize) -> Result<(), StreamError> {
    let session = &driver.session;
    loop {
        match session.take_large_message(driver.id) {
            Err(()) => return Ok(()),
            Ok(None) => driver.channels[channel].notified().await,
            Ok(Some(LargeStream { head, body, cost })) => {
                driver.on_write();
                let mut stream = driver.open(StreamKind::LargeMessage, 0).await?;
                stream.write(&head).await?;
                stream.write_chunk(body).await?;
                // Without waiting, QUIC would buffer all large messages at once, and divide the bandwidth among them.
                stream.finish_and_wait().await?;
                session.large_message_written(cost);
            }
        }
    }
}

/// Writes large call frames, each on its own stream. The stream is reset if the call is cancelled.
async fn write_large_calls(driver: &ConnectionDriver, channel: usize) -> Result<(), StreamError> {
    let session = &driver.session;
    let mut opened = None;
    loop {
        // The stream is opened first, as for small calls. The peer counts streams, so an unused one is kept for the
        // next frame.
        if session.has_large_calls(driver.id) {
            if opened.is_none() {
                opened = Some(driver.open(StreamKind::LargeCall, 0).await?);
            }
            if driver.connection.is_closed() {
                return Err(StreamError::ConnectionEnded);
            }
        }
        match session.take_large_call(driver.id) {
            Err(()) => return Ok(()),
            Ok(None) => driver.channels[channel].notified().await,
            Ok(Some(LargeCall { head, body, cost, mut on_written, .. })) => {
                driver.on_write();
                let mut stream = match opened.take() {
                    Some(stream) => stream,
                    None => driver.open(StreamKind::LargeCall, 0).await?,
                };
                let writing = async {
                    stream.write(&head).await?;
                    stream.write_chunk(body).await?;
                    stream.finish_and_wait().await
                };
                let written = tokio::select! {
                    written = writing => Some(written),
                    () = cancelled(on_written.as_mut()) => None,
                };
                session.large_call_written(cost);
                match written {
                    Some(Ok(())) => drop(on_written.map(|on_written| on_written.send(()))),
                    Some(Err(error)) => return Err(error),
                    None => {}
                }
            }
        }
    }
}

/// Resolves when the frame is no longer needed.
async fn cancelled(on_written: Option<&mut oneshot::Sender<()>>) {
    match on_written {
        Some(on_written) => on_written.closed().await,
        None => std::future::pending().await,
    }
}

pub(super) async fn write_control(driver: Arc<ConnectionDriver>, mut stream: Sender) {
    let mut bytes = Vec::new();
    loop {
        bytes.clear();
        driver.session.take_control(driver.id, &mut bytes);
        if !bytes.is_empty() {
            // Only the session's control frames count as use of the connection, not the connection's own.
            driver.on_write();
        }
        bytes.append(&mut lock(&driver.control));
        if bytes.is_empty() {
            driver.control_ready.notified().await;
        } else if let Err(error) = stream.write(&bytes).await {
            if error == StreamError::Reset {
                driver.close(CloseCode::PROTOCOL_VIOLATION);
            }
            return;
        }
    }
}

/// Passes datagrams to QUIC one at a time, so that a probe overtakes queued gossip.
pub(super) async fn write_datagrams(driver: Arc<ConnectionDriver>) {
    loop {
        let Some(datagram) = driver.packets.take_datagram() else {
            driver.packets.datagram_queued().await;
            continue;
        };
        let sending = driver.connection.send_datagram_wait(datagram.packet.clone());
        tokio::pin!(sending);
        let sent = loop {
            tokio::select! {
                biased;
                sent = &mut sending => break Some(sent),
                () = driver.packets.datagram_queued(), if !datagram.is_probe => {
                    if driver.packets.has_probe() {
                        break None;
                    }
                }
            }
        };
        match sent {
            Some(Ok(())) => driver.mark_used(),
            // The path MTU has shrunk since the packet was built, or the path supports no datagrams.
            Some(Err(DatagramError::TooLarge)) => {
                let rank = if datagram.is_probe { PacketPriority::Probe } else { PacketPriority::Gossip };
                driver.send_packet(Transport::Stream, rank, datagram.packet);
            }
            Some(Err(DatagramError::ConnectionEnded)) => return,
            None => driver.packets.requeue(datagram),
        }
    }
}
