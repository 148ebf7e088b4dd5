//! Writers: one task per lane, and one for datagrams.

use std::sync::Arc;

use tokio::task::JoinSet;
use tracing::Instrument;

use super::ConnectionDriver;
use super::calls::{gather_mailbox_calls, write_calls};
use super::items::write_items;
use super::lanes::Phase;
use super::large::write_large;
use super::stream::LaneStream;
use crate::proto::membership::{PacketPriority, Transport};
use crate::session::lane::Lane;
use crate::transport::connection::{DatagramError, Sender, StreamError};
use crate::util::handoff::Handoff;
use crate::util::sync::lock;
use crate::wire::{CloseCode, put_packet};

/// Maximum number of bytes written to the membership stream at once. It limits the delay of a probe.
const PACKETS_AT_ONCE: usize = 64 * 1024;

/// Starts the writers of new lanes.
pub(super) fn start_writers(driver: &Arc<ConnectionDriver>, tasks: &mut JoinSet<()>) {
    let mut writers = lock(&driver.lanes.writers);
    if writers.phase == Phase::Finishing {
        return;
    }
    writers.running += writers.new.len();
    for lane in writers.new.drain(..) {
        let writing = write_lane(driver.clone(), lane).in_current_span();
        match lane {
            Lane::Calls(_) => tasks.spawn(Handoff::new(writing)),
            _ => tasks.spawn(writing),
        };
    }
    if writers.phase == Phase::Requested {
        writers.phase = Phase::Finishing;
        driver.finish_if_written(writers);
    }
}

async fn write_lane(driver: Arc<ConnectionDriver>, lane: Lane) {
    let result = match lane {
        Lane::Messages(_) | Lane::Directory => write_frames(&driver, lane).await,
        Lane::Calls(lane) => write_calls(&driver, lane).await,
        Lane::Large(kind) => write_large(&driver, kind).await,
        Lane::Items => write_items(&driver).await,
        Lane::Packets => write_packets(&driver).await,
        Lane::Control => unreachable!("its writer starts with the connection"),
    };
    if result.is_err() {
        // The peer stopped reading a stream, which would lose messages that were already accepted.
        return driver.close(CloseCode::PROTOCOL_VIOLATION);
    }
    let mut writers = lock(&driver.lanes.writers);
    writers.running -= 1;
    driver.finish_if_written(writers);
}

/// Writes a message stream or the directory stream.
async fn write_frames(driver: &ConnectionDriver, lane: Lane) -> Result<(), StreamError> {
    let mut stream = LaneStream::new(lane);
    while stream.write(driver).await?.is_continue() {
        driver.lanes.notified(lane).await;
        gather_mailbox_calls(driver).await;
    }
    Ok(())
}

/// Writes the membership stream.
async fn write_packets(driver: &ConnectionDriver) -> Result<(), StreamError> {
    let mut stream = None;
    let mut bytes = Vec::new();
    loop {
        let is_last = lock(&driver.lanes.writers).phase != Phase::Open;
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
            driver.lanes.notified(Lane::Packets).await;
            continue;
        }
        driver.mark_used();
        let stream = match &mut stream {
            Some(stream) => stream,
            none => none.insert(driver.open(Lane::Packets).await?),
        };
        stream.write(&bytes).await?;
    }
    if let Some(stream) = stream {
        stream.finish();
    }
    Ok(())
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
            driver.lanes.notified(Lane::Control).await;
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
        driver.connection.allow_packet_in_outage();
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
