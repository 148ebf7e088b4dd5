//! Memory for partially received frames, and for the data that QUIC buffers.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::sleep;

use super::ConnectionDriver;
use super::pauses::pause;
use crate::transport::connection::Receiver;
use crate::util::budget::MemoryShare;
use crate::wire::{CloseCode, StreamKind};

/// Largest frame that uses the budget for small frames, in bytes. While many hosts fill that budget, it takes
/// [`SpareMemory`] or waits. If the host of the peer has used up its own part, the connection is closed.
pub(crate) const MAX_SMALL_FRAME: usize = 64 * 1024;

/// The same limit on a stream that flows share. It has space for the header of a small body, or the recipients of a broadcast.
pub(super) const MAX_SHARED_FRAME: usize = 2 * MAX_SMALL_FRAME;

/// Size of [`SpareMemory`], in bytes. A peer has up to 28 shared streams, and 16 more with short calls.
const SPARE_SIZE: usize = 32 * MAX_SMALL_FRAME;

/// Interval at which a waiting stream checks whether it blocks the other streams.
const WIDEN_INTERVAL: Duration = Duration::from_millis(100);

/// Bytes by which the window first widens for a stream whose further frames have an unknown size.
const FIRST_STEP: u64 = 64 * 1024;

/// Data that the peer may send on a stream while it is not read.
#[derive(Clone, Copy, Debug)]
pub(super) enum Unread {
    /// The rest of the only frame of the stream, in bytes.
    Frame(u64),
    /// At least this number of bytes, and further frames.
    AtLeast(u64),
}

/// Memory reserved for an incoming frame. Dropping it releases the memory.
#[derive(Debug)]
pub(super) struct FrameMemory {
    pub(super) bytes: usize,
    _permit: Option<OwnedSemaphorePermit>,
    _share: Option<MemoryShare>,
}

/// Memory of one connection beyond the budgets, for small frames on the streams that its flows share.
///
/// The peer does not pause those frames. If one of them waited, its stream would take the credit that the others need to end
/// their frames, and no memory would become free.
#[derive(Debug)]
pub(super) struct SpareMemory(Arc<Semaphore>);

impl SpareMemory {
    pub(super) fn new() -> Self {
        Self(Arc::new(Semaphore::new(SPARE_SIZE)))
    }

    fn try_take(&self, bytes: usize) -> Option<FrameMemory> {
        let permit = self.0.clone().try_acquire_many_owned(bytes.try_into().ok()?).ok()?;
        Some(FrameMemory { bytes, _permit: Some(permit), _share: None })
    }
}

/// Waits for memory for a frame of `bytes`, in the budgets of the peer and of the node. `missing` is the size of the part
/// that has not arrived yet.
///
/// # Errors
/// The code to close the connection with, if there is no memory for a small frame, or for the received bytes of a large
/// one.
pub(super) async fn reserve(
    driver: &ConnectionDriver,
    (stream, kind): (&mut Receiver, StreamKind),
    bytes: usize,
    missing: usize,
) -> Result<Option<FrameMemory>, CloseCode> {
    let received = bytes.saturating_sub(missing);
    let has_one_frame = matches!(kind, StreamKind::LargeMessage | StreamKind::LargeCall);
    let unread = if has_one_frame { Unread::Frame(missing as u64) } else { Unread::AtLeast(missing as u64) };
    let is_shared = !has_one_frame && kind != StreamKind::Items;
    let max_small = if is_shared { MAX_SHARED_FRAME } else { MAX_SMALL_FRAME };
    let session = &driver.session;
    let budgets = &session.budgets;
    let source = session.source;
    let small = |bytes| budgets.small_frames.try_take(source, bytes).ok_or(CloseCode::LIMIT_REACHED);
    if bytes <= max_small {
        if !budgets.small_frames.has_reserve() {
            if is_shared && let Some(memory) = driver.spare_memory.try_take(bytes) {
                return Ok(Some(memory));
            }
            let _received = small(received)?;
            without_reading(driver, (stream, unread), budgets.small_frames.until_reserve()).await;
        }
        return Ok(Some(FrameMemory { bytes, _permit: None, _share: Some(small(bytes)?) }));
    }
    let Ok(permits) = u32::try_from(bytes) else { return Ok(None) };
    if let Ok(permit) = session.assembly.clone().try_acquire_many_owned(permits)
        && let Some(share) = budgets.large_frames.try_take(source, bytes)
    {
        return Ok(Some(FrameMemory { bytes, _permit: Some(permit), _share: Some(share) }));
    }
    let _received = small(received)?;
    let waiting = async {
        let permit = session.assembly.clone().acquire_many_owned(permits).await.ok();
        FrameMemory { bytes, _permit: permit, _share: Some(budgets.large_frames.take(source, bytes).await) }
    };
    Ok(Some(without_reading(driver, (stream, unread), waiting).await))
}

/// Waits for `waiting`, while the data of a stream that is not read does not block the other streams.
pub(super) async fn without_reading<T>(
    driver: &ConnectionDriver,
    (stream, unread): (&mut Receiver, Unread),
    waiting: impl Future<Output = T>,
) -> T {
    let window = u64::from(driver.session.budgets.stream_window);
    let (first, max) = match unread {
        Unread::Frame(bytes) => (bytes, bytes.min(window)),
        Unread::AtLeast(bytes) => (bytes, window),
    };
    let meanwhile = move || async move {
        // Most waits for the node task are short.
        if first == 0 {
            sleep(WIDEN_INTERVAL).await;
        }
        let pausable = (first > 0).then(|| stream.id());
        tokio::join!(make_room(driver, pausable, first.max(FIRST_STEP), max), stream.hold(max)).0
    };
    tokio::select! {
        biased;
        result = waiting => result,
        // Boxed, because few readers ever wait.
        never = async { Box::pin(meanwhile()).await } => never,
    }
}

/// Widens the window of the connection by `first` bytes, and doubles that up to `max` while the peer lacks credit.
/// Without a budget for that, it pauses the stream `pausable`.
async fn make_room(driver: &ConnectionDriver, pausable: Option<u64>, first: u64, max: u64) -> ! {
    let mut widened = Vec::new();
    let mut total = 0;
    let mut seen = None;
    while total < max {
        let reports = driver.connection.blocked_reports();
        let step = first.max(total).min(max - total);
        if seen != Some(reports) {
            if let Some(more) = driver.connection.widen(step) {
                widened.push(more);
                total += step;
                seen = Some(reports);
            } else if let Some(stream) = pausable {
                pause(driver, stream).await;
            }
        }
        sleep(WIDEN_INTERVAL).await;
    }
    std::future::pending().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spare_memory_is_bounded_and_returns() {
        let spare = SpareMemory::new();
        let all = spare.try_take(SPARE_SIZE).unwrap();
        assert!(spare.try_take(1).is_none());
        drop(all);
        assert!(spare.try_take(SPARE_SIZE).is_some());
    }
}
