//! Counting at the receiver, by its clock alone.

use std::ops::Range;
use std::time::{Duration, Instant};

use distribute::Message;
use distribute::rpc::{StreamResult, StreamSender};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

/// Number of bytes after which a receiver reads its clock. Reading it for each small message would lower the rate.
pub(crate) const STEP: u64 = 4096;

pub(crate) const REPORT_INTERVAL: Duration = Duration::from_millis(20);

/// The bytes that have arrived, and the time of the last arrival since the start of the row.
#[derive(Clone, Copy, Default, Serialize, Deserialize, Message)]
pub(crate) struct Count {
    pub(crate) bytes: u64,
    pub(crate) at: Duration,
}

pub(crate) struct Counter {
    start: Instant,
    bytes: u64,
    counted: u64,
}

impl Counter {
    pub(crate) fn start() -> Self {
        Self { start: Instant::now(), bytes: 0, counted: 0 }
    }

    /// Returns a count after each [`STEP`].
    pub(crate) fn add(&mut self, bytes: usize) -> Option<Count> {
        self.bytes += bytes as u64;
        if self.bytes - self.counted < STEP {
            return None;
        }
        self.counted = self.bytes;
        Some(Count { bytes: self.bytes, at: self.start.elapsed() })
    }
}

/// Sends the newest count at intervals, until the caller has gone.
pub(crate) async fn report<T: Message>(
    mut counts: watch::Receiver<Count>,
    mut reports: StreamSender<T>,
    wrap: fn(Count) -> T,
) -> StreamResult {
    while counts.changed().await.is_ok() {
        let count = *counts.borrow_and_update();
        reports.send(wrap(count)).await?;
        tokio::time::sleep(REPORT_INTERVAL).await;
    }
    Ok(())
}

/// Returns the bytes per second in a span of the receiver's time, or `None` without two arrivals.
pub(crate) fn rate(counts: &[Count], span: Range<Duration>) -> Option<f64> {
    // The first arrival within the span may begin a burst that has waited for a lost packet.
    let counts = &counts[counts.iter().rposition(|count| count.at <= span.start).unwrap_or(0)..];
    let [first, .., last] = counts else { return None };
    let elapsed = last.at.checked_sub(first.at)?;
    // A silence at the end counts, as far as it is longer than the usual gaps.
    let gap = elapsed / (counts.len() - 1) as u32;
    let silence = span.end.saturating_sub(last.at).saturating_sub(gap.saturating_mul(2));
    let seconds = elapsed.saturating_add(silence).as_secs_f64();
    Some(last.bytes.checked_sub(first.bytes)? as f64 / seconds).filter(|rate| rate.is_finite())
}
