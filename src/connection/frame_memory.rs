//! Memory for partially received frames, and for the data that QUIC buffers.

use std::convert::Infallible;
use std::time::Duration;

use tokio::sync::OwnedSemaphorePermit;
use tokio::time::sleep;

use crate::budget::MemoryShare;
use crate::session::Session;
use crate::transport::Connection;
use crate::wire::CloseCode;

/// Largest frame that does not wait for memory, in bytes. If the host of the peer has used up its budget, the
/// connection is closed.
pub(crate) const MAX_SMALL_FRAME: usize = 64 * 1024;

/// Interval at which a waiting stream checks whether it blocks the other streams.
const WIDEN_INTERVAL: Duration = Duration::from_millis(100);

/// Minimum time between two checks whether a connection needs its receive window.
const HOARDING_INTERVAL: Duration = Duration::from_secs(1);

/// Memory reserved for an incoming frame. Dropping it releases the memory.
#[derive(Debug)]
pub(super) struct FrameMemory {
    pub(super) bytes: usize,
    _permit: Option<OwnedSemaphorePermit>,
    _share: MemoryShare,
}

/// Waits for memory for a frame, in the budgets of the peer and of the node. `received` is the size of the part that
/// has already arrived.
///
/// # Errors
/// The code to close the connection with, if there is no memory for a small frame, or for the received bytes of a large
/// one.
pub(super) async fn reserve(
    session: &Session,
    connection: &Connection,
    bytes: usize,
    received: usize,
) -> Result<Option<FrameMemory>, CloseCode> {
    let (budgets, source) = (&session.budgets, session.source);
    let small = |bytes| budgets.small_frames.try_take(source, bytes).ok_or(CloseCode::LIMIT_REACHED);
    if bytes <= MAX_SMALL_FRAME {
        return Ok(Some(FrameMemory { bytes, _permit: None, _share: small(bytes)? }));
    }
    let Ok(permits) = u32::try_from(bytes) else { return Ok(None) };
    if let Ok(permit) = session.assembly.clone().try_acquire_many_owned(permits)
        && let Some(share) = budgets.large_frames.try_take(source, bytes)
    {
        return Ok(Some(FrameMemory { bytes, _permit: Some(permit), _share: share }));
    }
    let _received = small(received)?;
    let waiting = async {
        let permit = session.assembly.clone().acquire_many_owned(permits).await.ok();
        FrameMemory { bytes, _permit: permit, _share: budgets.large_frames.take(source, bytes).await }
    };
    tokio::select! {
        biased;
        memory = waiting => Ok(Some(memory)),
        never = make_room(connection, bytes as u64, budgets.stream_window.into()) => match never {},
    }
}

/// Widens the window of the connection for a stream that is not read, so that its data does not block other streams.
/// It starts with the size of the frame, and doubles while the peer lacks credit, because more frames may follow.
async fn make_room(connection: &Connection, frame: u64, stream_window: u64) -> Infallible {
    let (mut widened, mut total, mut seen) = (Vec::new(), 0, None);
    while total < stream_window {
        let (reports, step) = (connection.blocked_reports(), frame.max(total).min(stream_window - total));
        if seen != Some(reports)
            && let Some(more) = connection.widen(step)
        {
            widened.push(more);
            (total, seen) = (total + step, Some(reports));
        }
        sleep(WIDEN_INTERVAL).await;
    }
    std::future::pending().await
}

/// Calls `replace` if the receive window holds memory that it does not use, and another connection lacks it. QUIC
/// cannot take credit back, so only the end of the connection frees that memory.
pub(super) async fn replace_if_hoarding(session: &Session, connection: &Connection, replace: impl Fn()) -> Infallible {
    loop {
        session.budgets.windows.shortage().await;
        if connection.is_hoarding() {
            replace();
        }
        sleep(HOARDING_INTERVAL).await;
    }
}
