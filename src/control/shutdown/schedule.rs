//! Deadlines of the phases of a shutdown.
//!
//! Hooks and handlers each have a whole timeout. The later phases share their unused time and a reserve. Each of them leaves a
//! third of the remaining time to its successors, so every phase has time even if all earlier ones hang.
//!
//! | phase | latest end |
//! |---|---|
//! | prepare | the deadline of the first call |
//! | finish | that deadline, but at least one unit after its start |
//! | stop the actors | that deadline, or else two thirds of the time until the end of the flush |
//! | hand over | two thirds of that time, but at most one unit |
//! | flush | the end of the reserve, which lasts for 0.4 units |
//! | close | three closing steps |

use std::time::{Duration, Instant};

use crate::shared::supervisors::Turns;

/// Time for each of the three steps that leave the cluster and close the connections.
pub(crate) const CLOSING_STEP: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug)]
pub(super) struct Schedule {
    /// End of the timeout of the operation.
    deadline: Instant,
    /// `Config::shutdown_timeout`, or the timeout of the operation if that is shorter.
    unit: Duration,
    /// Latest end of the handlers, at which the reserve begins.
    reserve_from: Instant,
}

impl Schedule {
    pub(super) fn new(now: Instant, deadline: Instant, shutdown_timeout: Duration) -> Self {
        let unit = deadline.saturating_duration_since(now).min(shutdown_timeout);
        Self { deadline, unit, reserve_from: deadline + unit }
    }

    pub(super) fn deadline(&self) -> Instant {
        self.deadline
    }

    /// The node has accepted calls until now, so slow hooks and leaders must not take the time of their handlers.
    pub(super) fn begin_finish(&mut self, now: Instant) -> Instant {
        let deadline = self.deadline.max(now + self.unit);
        self.reserve_from = self.reserve_from.max(deadline);
        deadline
    }

    pub(super) fn stop_actors(&self, now: Instant) -> Turns {
        let deadline = self.deadline.max(now + self.share(now));
        Turns { ordered_until: self.deadline, unordered_from: deadline - (deadline - now) / 8, deadline }
    }

    pub(super) fn hand_over(&self, now: Instant) -> Instant {
        now + self.share(now).min(self.unit)
    }

    pub(super) fn flush(&self) -> Instant {
        self.reserve_from + self.unit * 2 / 5
    }

    /// The closing steps make up for the used reserve, but keep a third of their time.
    pub(super) fn closing_step(&self, now: Instant) -> Duration {
        let used = now.saturating_duration_since(self.reserve_from);
        CLOSING_STEP - used.min(2 * CLOSING_STEP) / 3
    }

    pub(super) fn closing(&self, now: Instant) -> Instant {
        self.hand_over(now).max(now + 3 * self.closing_step(now))
    }

    fn share(&self, now: Instant) -> Duration {
        self.flush().saturating_duration_since(now) * 2 / 3
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_phase_has_time_and_all_end_within_13_seconds() {
        const TIMEOUT: Duration = Duration::from_secs(5);
        let phases: [fn(&mut Schedule, Instant) -> Instant; 6] = [
            |schedule, _| schedule.deadline(),
            Schedule::begin_finish,
            |schedule, now| schedule.stop_actors(now).deadline,
            |schedule, now| schedule.hand_over(now),
            |schedule, _| schedule.flush(),
            |schedule, now| schedule.closing(now),
        ];
        for hanging in 0..1 << phases.len() {
            let start = Instant::now();
            let mut now = start;
            let mut schedule = Schedule::new(now, now + TIMEOUT, TIMEOUT);
            for (index, phase) in phases.iter().enumerate() {
                let deadline = phase(&mut schedule, now);
                assert!(deadline - now >= Duration::from_millis(220), "phase {index} of {hanging:b}");
                if hanging & (1 << index) != 0 {
                    now = deadline;
                }
            }
            assert!((now - start).as_millis() <= 13_000, "{hanging:b}");
        }
    }
}
