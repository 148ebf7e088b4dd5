//! Workers that fail the jobs which others complete.
//!
//! A worker that fails at once always has room, so it would get most new messages, and each of them would hold up its key until
//! its retry. Such a worker is paused, and gets one message after each pause. Its first success ends that. If no other worker
//! completes jobs, the messages may be at fault, so there is no further pause.
//!
//! Most faults are short, so the first pause ends early if the other workers lack room for a message.

use std::collections::BTreeMap;

use super::CallId;
use crate::queue::TARGET;
use crate::queue::stored::Millis;

/// Number of failures in a row that count like one whose retry has succeeded elsewhere. In a backlog, retries come late.
const MANY_FAILURES: u8 = 8;

const PAUSE: Millis = 10_000;

/// Time for which a message waits for the other workers during a first pause.
const MAX_WAIT: Millis = 1000;

/// The calls whose last job has failed.
#[derive(Default)]
pub(super) struct Failing(BTreeMap<CallId, Streak>);

#[derive(Default)]
struct Streak {
    failures: u8,
    /// Whether another worker has completed a job since the start of the streak or of the last pause.
    is_outdone: bool,
    pauses: u8,
    paused_until: Option<Millis>,
}

impl Streak {
    fn is_long(&self) -> bool {
        self.failures >= MANY_FAILURES
    }

    fn pause(&mut self, call: CallId, now: Millis) {
        tracing::debug!(target: TARGET, call = call.0, "failing worker is paused");
        self.is_outdone = false;
        self.pauses = self.pauses.saturating_add(1);
        self.paused_until = Some(now + PAUSE);
    }

    fn end_of_pause(&self, ready_since: Option<Millis>) -> Option<Millis> {
        let until = self.paused_until?;
        match ready_since {
            Some(since) if self.pauses == 1 => Some(until.min(since + MAX_WAIT)),
            _ => Some(until),
        }
    }
}

impl Failing {
    pub(super) fn on_failed(&mut self, call: CallId) {
        let streak = self.0.entry(call).or_default();
        streak.failures = streak.failures.saturating_add(1);
    }

    /// `failed_by` has had the previous attempt of the message.
    pub(super) fn on_done(&mut self, call: CallId, failed_by: Option<CallId>, now: Millis) {
        self.forget(call);
        for (other, streak) in &mut self.0 {
            if failed_by == Some(*other) && !streak.is_long() {
                streak.failures = MANY_FAILURES;
                streak.pause(*other, now);
            }
            streak.is_outdone = true;
        }
    }

    pub(super) fn forget(&mut self, call: CallId) {
        self.0.remove(&call);
    }

    /// Records that a call has taken a message.
    pub(super) fn on_taken(&mut self, call: CallId, now: Millis) {
        let needs_pause = |streak: &&mut Streak| streak.is_long() && streak.is_outdone && streak.paused_until.is_none();
        if let Some(streak) = self.0.get_mut(&call).filter(needs_pause) {
            streak.pause(call, now);
        }
    }

    pub(super) fn keeps_failing(&self, call: CallId) -> bool {
        self.0.get(&call).is_some_and(Streak::is_long)
    }

    /// Returns whether a call gets only retries. `calls` is the number of all connected workers.
    pub(super) fn is_paused(&self, call: CallId, calls: usize) -> bool {
        let has_pause = self.0.get(&call).is_some_and(|streak| streak.paused_until.is_some());
        has_pause && self.0.values().filter(|streak| streak.is_long()).count() < calls
    }

    /// `ready_since` is the time since which the oldest message waits for any worker.
    pub(super) fn poll_timeout(&self, ready_since: Option<Millis>) -> Option<Millis> {
        self.0.values().filter_map(|streak| streak.end_of_pause(ready_since)).min()
    }

    pub(super) fn handle_timeout(&mut self, ready_since: Option<Millis>, now: Millis) {
        for streak in self.0.values_mut() {
            if streak.end_of_pause(ready_since).is_some_and(|end| end <= now) {
                streak.paused_until = None;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BROKEN: CallId = CallId(1);
    const WORKING: CallId = CallId(2);

    fn after(failures: u8, failed_by: Option<CallId>) -> Failing {
        let mut failing = Failing::default();
        (0..failures).for_each(|_| failing.on_failed(BROKEN));
        failing.on_done(WORKING, failed_by, 0);
        failing.on_taken(BROKEN, 0);
        failing
    }

    #[test]
    fn pause_needs_eight_failures_or_one_that_another_worker_has_made_good() {
        let cases = [(7, None), (8, None), (0, Some(BROKEN)), (1, Some(BROKEN))];
        assert_eq!(cases.map(|(failures, by)| after(failures, by).is_paused(BROKEN, 2)), [false, true, false, true]);
    }

    #[test]
    fn pause_ends_after_its_time_and_repeats_only_while_others_succeed() {
        for others_succeed in [false, true] {
            let mut failing = after(8, None);
            if others_succeed {
                failing.on_done(WORKING, None, 1);
            }
            for (now, is_paused) in [(PAUSE - 1, true), (PAUSE, false)] {
                failing.handle_timeout(None, now);
                assert_eq!(failing.is_paused(BROKEN, 2), is_paused);
            }
            failing.on_taken(BROKEN, PAUSE);
            assert_eq!(failing.is_paused(BROKEN, 2), others_succeed);
        }
    }

    #[test]
    fn only_the_first_pause_ends_for_a_message_that_waits() {
        let mut failing = after(1, Some(BROKEN));
        for (now, is_paused) in [(500 + MAX_WAIT - 1, true), (500 + MAX_WAIT, false)] {
            failing.handle_timeout(Some(500), now);
            assert_eq!(failing.is_paused(BROKEN, 2), is_paused);
        }
        failing.on_taken(BROKEN, 2000);
        assert_eq!(failing.poll_timeout(Some(500)), Some(2000 + PAUSE));
    }

    #[test]
    fn last_worker_has_no_pause() {
        assert!(!after(8, None).is_paused(BROKEN, 1));
    }
}
