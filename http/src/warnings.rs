//! Limits the warnings that clients can cause.

use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;

use crate::lock;

/// Number of warnings in an interval. Further events have the level debug.
const MAX_WARNINGS: u32 = 10;
const INTERVAL: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(crate) struct WarningLimit(Mutex<Option<Interval>>);

struct Interval {
    end: Instant,
    events: u32,
}

impl WarningLimit {
    /// Returns `None` beyond the limit, and otherwise the number of events that were beyond it since the last warning.
    pub(crate) fn admit(&self) -> Option<u32> {
        let now = Instant::now();
        let mut interval = lock(&self.0);
        let ended = interval.take_if(|interval| interval.end <= now);
        let interval = interval.get_or_insert_with(|| Interval { end: now + INTERVAL, events: 0 });
        interval.events = interval.events.saturating_add(1);
        let omitted = ended.map_or(0, |ended| ended.events.saturating_sub(MAX_WARNINGS));
        (interval.events <= MAX_WARNINGS).then_some(omitted)
    }

    /// Like [`admit`](Self::admit), for events outside of a route of a bridge. Each thread has one limit for them.
    pub(crate) fn admit_on_thread() -> Option<u32> {
        thread_local!(static LIMIT: WarningLimit = WarningLimit::default());
        LIMIT.with(Self::admit)
    }
}

/// Logs a warning if a [`WarningLimit`] has admitted it, and otherwise a debug event.
macro_rules! warn_limited {
    ($admitted:expr, $($event:tt)*) => {
        match $admitted {
            Some(omitted) => tracing::warn!(target: $crate::TARGET, omitted, $($event)*),
            None => tracing::debug!(target: $crate::TARGET, $($event)*),
        }
    };
}
pub(crate) use warn_limited;
