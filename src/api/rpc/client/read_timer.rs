//! Timeout for the next response of a stream. It runs only while a reader waits.
//!
//! A dropped `next` reports its end. A reader that polls the stream cannot do that, so the timer also wakes it in steps.
//! A step after which no poll follows does not count.

use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep_until};

use crate::proto::balance::zone::LATE_DIVISOR;
use crate::util::sync::lock;

/// Number of steps in a timeout.
const STEPS: u32 = 8;

/// Time that a waiting reader may take to react to the end of a step.
const MAX_REACTION: Duration = Duration::from_millis(250);

/// Number of reads that were dropped while they waited, and the time of the last drop. All attempts of a call share it.
#[derive(Clone, Debug, Default)]
pub(super) struct Pauses(Arc<Mutex<Option<(u64, Instant)>>>);

impl Pauses {
    pub(super) fn record(&self) {
        let mut last = lock(&self.0);
        *last = Some((last.map_or(0, |(count, _)| count + 1), Instant::now()));
    }

    fn last(&self) -> Option<(u64, Instant)> {
        *lock(&self.0)
    }
}

pub(super) struct ReadTimer {
    timeout: Duration,
    deadline: Instant,
    remaining: Duration,
    /// Start of the current step, and the last pause before it.
    step: Option<(Instant, Option<(u64, Instant)>)>,
    timer: Pin<Box<Sleep>>,
    pauses: Pauses,
}

impl ReadTimer {
    /// Creates a timer that also ends at a deadline. It needs a runtime.
    pub(super) fn new(timeout: Duration, deadline: Instant, pauses: Pauses) -> Self {
        Self { timeout, deadline, remaining: timeout, step: None, timer: Box::pin(sleep_until(deadline)), pauses }
    }

    pub(super) fn on_response(&mut self) {
        self.remaining = self.timeout;
        self.step = None;
    }

    pub(super) fn is_late(&self) -> bool {
        self.timeout - self.remaining > self.timeout / LATE_DIVISOR
    }

    /// Returns the timeout when it has passed, or `None` at the deadline.
    pub(super) fn poll(&mut self, context: &mut Context<'_>) -> Poll<Option<Duration>> {
        let pause = self.pauses.last();
        loop {
            if let Some((start, earlier_pause)) = self.step {
                let end = match pause {
                    Some((_, at)) if pause != earlier_pause => at,
                    _ => {
                        ready!(self.timer.as_mut().poll(context));
                        Instant::now()
                    }
                };
                if end <= self.timer.deadline() + MAX_REACTION {
                    self.remaining = self.remaining.saturating_sub(end - start);
                }
            }
            let now = Instant::now();
            if now >= self.deadline || self.remaining.is_zero() {
                return Poll::Ready((now < self.deadline).then_some(self.timeout));
            }
            let step = (self.timeout / STEPS).max(Duration::from_millis(1)).min(self.remaining);
            self.timer.as_mut().reset(self.deadline.min(now + step));
            self.step = Some((now, pause));
        }
    }
}
