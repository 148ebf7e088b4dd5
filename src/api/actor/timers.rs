//! The timers of an actor. Their times are part of its state, so they are read again after each message.

use std::pin::Pin;
use std::time::{Duration, SystemTime};

use tokio::time::{Instant, Sleep, sleep};

use crate::event_log::target;
use crate::id::MailboxId;

/// Longest time between two readings of the system's clock, which can jump.
const MAX_SLEEP: Duration = Duration::from_secs(1);

/// Bounds of the time until a timer runs again if it has not changed its time.
const MIN_DELAY: Duration = Duration::from_secs(1);
const MAX_DELAY: Duration = Duration::from_secs(300);

/// Time of a timer.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Due {
    System(SystemTime),
    Monotonic(Instant),
}

impl From<SystemTime> for Due {
    fn from(time: SystemTime) -> Self {
        Self::System(time)
    }
}

impl From<Instant> for Due {
    fn from(time: Instant) -> Self {
        Self::Monotonic(time)
    }
}

impl From<std::time::Instant> for Due {
    fn from(time: std::time::Instant) -> Self {
        Self::Monotonic(time.into())
    }
}

impl Due {
    fn instant(self, now: Instant) -> Instant {
        match self {
            Self::Monotonic(time) => time,
            Self::System(time) => match time.elapsed() {
                Ok(overdue) => now.checked_sub(overdue).unwrap_or(now),
                Err(early) => now + early.duration().min(MAX_SLEEP),
            },
        }
    }
}

/// Name and time of a timer that is set.
pub(super) type Timer = (&'static str, Due);

struct Backoff {
    timer: Timer,
    delay: Duration,
    retry_at: Instant,
}

pub(super) struct Timers {
    backoffs: Vec<Backoff>,
    /// Ends when the times must be read again.
    sleep: Pin<Box<Sleep>>,
}

impl Timers {
    pub(super) fn new() -> Box<Self> {
        Box::new(Self { backoffs: Vec::new(), sleep: Box::pin(sleep(Duration::ZERO)) })
    }

    /// Returns the earliest timer if it is due, and lets the sleep end at its time.
    pub(super) fn next(&mut self, times: &[Timer]) -> Option<Timer> {
        let now = Instant::now();
        self.backoffs.retain(|backoff| times.contains(&backoff.timer));
        let start = |timer: &Timer| {
            let backoff = self.backoffs.iter().find(|backoff| backoff.timer == *timer);
            backoff.map_or_else(|| timer.1.instant(now), |backoff| backoff.retry_at)
        };
        let next = times.iter().map(|timer| (start(timer), *timer)).min_by_key(|(start, _)| *start);
        self.sleep.as_mut().reset(next.map_or(now + MAX_DELAY, |(start, _)| start));
        next.filter(|(start, _)| *start <= now).map(|(_, timer)| timer)
    }

    pub(super) fn on_finished(&mut self, actor: &MailboxId, timer: Timer, times: &[Timer]) {
        if !times.contains(&timer) {
            return;
        }
        let earlier = self.backoffs.extract_if(.., |backoff| backoff.timer == timer).next();
        let delay = earlier.map_or(MIN_DELAY, |earlier| MAX_DELAY.min(2 * earlier.delay));
        self.backoffs.push(Backoff { timer, delay, retry_at: Instant::now() + delay });
        tracing::warn!(target: target::ACTOR, %actor, timer = timer.0, "timer has not changed its time");
    }

    pub(super) async fn wait(timers: &mut Option<Box<Self>>) {
        match timers {
            Some(timers) => timers.sleep.as_mut().await,
            None => std::future::pending().await,
        }
    }
}
