//! The system's clock, which may be wrong or be set at any time.
//!
//! Sections have clocks of their own that never jump. They need the system's clock only to measure the time
//! between two processes.

use std::time::SystemTime;

use distribute::node::LeaseClock;

use super::stored::{Millis, Offsets};

#[cfg(test)]
thread_local! {
    /// Milliseconds by which a test sets the system's clock ahead.
    pub(super) static ERROR: std::cell::Cell<i64> = const { std::cell::Cell::new(0) };
}

/// Smallest change of the system's clock that counts as a step, and the time between two checks.
pub(super) const MIN_STEP: Millis = 1000;

/// Returns the time of the system. In a test, it advances with the virtual time of tokio.
pub(super) fn system_time() -> Millis {
    let real = std::time::Instant::now();
    let of_tokio = tokio::time::Instant::now().into_std();
    let time = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default() + of_tokio.saturating_duration_since(real);
    let time = time.saturating_sub(real.saturating_duration_since(of_tokio)).as_millis() as Millis;
    #[cfg(test)]
    let time = time.saturating_add_signed(ERROR.get());
    time
}

fn difference(time: Millis, other: Millis) -> i64 {
    time.wrapping_sub(other).cast_signed()
}

/// Notices that the system's clock was set. A suspend is no step, because the lease clock continues too.
pub(super) struct Steps {
    clock: LeaseClock,
    distance: i64,
}

impl Steps {
    pub(super) fn new(clock: LeaseClock) -> Self {
        Self { clock, distance: difference(system_time(), clock.now().as_millis() as Millis) }
    }

    /// Returns true once after each step.
    pub(super) fn take(&mut self) -> bool {
        let present = Self::new(self.clock);
        let is_step = present.distance.abs_diff(self.distance) >= MIN_STEP;
        if is_step {
            *self = present;
        }
        is_step
    }
}

impl Offsets {
    pub(super) fn after_step(section: Millis, system: Millis) -> Self {
        let offset = difference(section, system);
        Self { corrected: offset, last: offset }
    }

    /// Returns the time at which the clock of a section continues. It uses the corrected offset, unless the result
    /// precedes the last save.
    pub(super) fn resume(&mut self, saved: Millis, system: Millis) -> Millis {
        let corrected = system.saturating_add_signed(self.corrected);
        let last = system.saturating_add_signed(self.last);
        let time = if corrected >= saved { corrected } else { last.max(saved) };
        self.last = difference(time, system);
        time
    }
}
