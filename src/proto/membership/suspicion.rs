//! Timeouts of suspicions.
//!
//! Lifeguard's local health aware suspicion (section 4.2 of the paper): the timeout starts long and shrinks with each
//! confirmation. A single slow reporter therefore does not cause a death, and several reporters agree quickly.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use super::Membership;
use super::table::Slot;
use crate::wire::membership::ShortId;

/// A running suspicion.
#[derive(Clone, Debug)]
pub(super) struct Suspicion {
    started: Instant,
    min: Duration,
    max: Duration,
    /// Number of confirmations that shorten the timeout to its minimum.
    confirmations_needed: usize,
    reporters: Vec<ShortId>,
    /// The [servers](super::servers) that have reported a server.
    server_reporters: Vec<ShortId>,
    /// Whether the subject is a client or outbound-only.
    pub(super) is_of_client: bool,
    /// Extension because the member was active or this node was paused.
    pub(super) extension: Duration,
}

/// Returns the minimum timeout in a cluster of `live` members: the paper's `alpha * max(1, log10(n)) * interval`.
pub(super) fn min_timeout(multiplier: u32, live: usize, interval: Duration) -> Duration {
    interval.mul_f64(f64::from(multiplier) * (live.max(1) as f64).log10().max(1.0))
}

impl Suspicion {
    pub(super) fn new(
        reporter: ShortId,
        confirmations_needed: usize,
        min: Duration,
        max: Duration,
        now: Instant,
    ) -> Self {
        Self {
            started: now,
            min,
            max,
            confirmations_needed,
            reporters: vec![reporter],
            server_reporters: Vec::new(),
            is_of_client: false,
            extension: Duration::ZERO,
        }
    }

    /// Adds a reporter. Returns true if it was new and counted, in which case the confirmation is forwarded.
    pub(super) fn confirm(&mut self, reporter: ShortId) -> bool {
        let counts = self.reporters.len() <= self.confirmations_needed && !self.reporters.contains(&reporter);
        if counts {
            self.reporters.push(reporter);
        }
        counts
    }

    pub(super) fn reporters(&self) -> &[ShortId] {
        &self.reporters
    }

    pub(super) fn deadline(&self) -> Instant {
        self.started + timeout(self.reporters.len() - 1, self.confirmations_needed, self.min, self.max) + self.extension
    }

    /// Returns whether half of the minimum timeout has passed, which is enough time to refute the suspicion.
    pub(super) fn has_had_time_to_refute(&self, server_timeout: Option<Duration>, now: Instant) -> bool {
        now >= self.started + server_timeout.unwrap_or(self.min) / 2
    }
}

/// Returns the timeout after a number of confirmations: `max - (max - min) * log(c + 1) / log(k + 1)`.
fn timeout(confirmations: usize, confirmations_needed: usize, min: Duration, max: Duration) -> Duration {
    if confirmations_needed == 0 {
        return min;
    }
    let share = ((confirmations + 1) as f64).ln() / ((confirmations_needed + 1) as f64).ln();
    max.saturating_sub(max.saturating_sub(min).mul_f64(share)).max(min)
}

/// Running suspicions.
#[derive(Debug, Default)]
pub(super) struct Suspicions {
    pub(super) running: HashMap<Slot, Suspicion>,
    pub(super) deadlines: BTreeSet<(Instant, Slot)>,
    /// Number of suspicions with [`Suspicion::is_of_client`].
    pub(super) of_clients: usize,
}

impl Suspicions {
    pub(super) fn get(&self, slot: Slot) -> Option<&Suspicion> {
        self.running.get(&slot)
    }

    pub(super) fn start(&mut self, slot: Slot, suspicion: Suspicion) {
        self.end(slot);
        self.of_clients += usize::from(suspicion.is_of_client);
        self.deadlines.insert((suspicion.deadline(), slot));
        self.running.insert(slot, suspicion);
    }

    pub(super) fn end(&mut self, slot: Slot) {
        if let Some(suspicion) = self.running.remove(&slot) {
            self.of_clients -= usize::from(suspicion.is_of_client);
            self.deadlines.remove(&(suspicion.deadline(), slot));
        }
    }

    /// Returns true if the reporter was new and counted.
    pub(super) fn confirm(&mut self, slot: Slot, reporter: ShortId) -> bool {
        self.change(slot, |suspicion| suspicion.confirm(reporter)).unwrap_or(false)
    }

    /// Shortens the timeout when `needed` servers have reported. Returns their number if the reporter was new and counted.
    pub(super) fn confirm_by_server(
        &mut self,
        slot: Slot,
        reporter: ShortId,
        needed: usize,
        timeout: Duration,
    ) -> Option<usize> {
        let confirm = |suspicion: &mut Suspicion| {
            let reporters = &mut suspicion.server_reporters;
            let counts = reporters.len() < needed && !reporters.contains(&reporter);
            if counts {
                reporters.push(reporter);
            }
            if reporters.len() >= needed {
                suspicion.min = suspicion.min.min(timeout);
                suspicion.max = suspicion.min;
            }
            counts.then_some(reporters.len())
        };
        self.change(slot, confirm)?
    }

    pub(super) fn extend(&mut self, slot: Slot, by: Duration) {
        self.change(slot, |suspicion| suspicion.extension += by);
    }

    fn change<T>(&mut self, slot: Slot, change: impl FnOnce(&mut Suspicion) -> T) -> Option<T> {
        let suspicion = self.running.get_mut(&slot)?;
        self.deadlines.remove(&(suspicion.deadline(), slot));
        let changed = change(suspicion);
        self.deadlines.insert((suspicion.deadline(), slot));
        Some(changed)
    }
}

impl Membership {
    /// Declares members dead that have not refuted their suspicion in time, unless they respond to this node.
    pub(super) fn suspicion_timeouts(&mut self, now: Instant) {
        while let Some((due, slot)) = self.suspicions.deadlines.first().copied().filter(|(due, _)| *due <= now) {
            if self.was_recently_active(slot, now) {
                self.suspicions.extend(slot, now - due + self.params.probe_interval);
                self.notify_subject(slot);
                continue;
            }
            let incarnation = self.table.get(slot).map_or(0, |record| record.incarnation);
            let by = self.id.clone();
            self.suspicions.end(slot);
            self.declare_dead(slot, incarnation, by, now);
            self.announce_server(slot);
        }
    }

    /// Handles a pause of this process. Unread acks and refutations get one interval to be processed before any member
    /// is declared dead.
    pub(super) fn on_process_pause(&mut self, now: Instant) {
        if !self.params.lifeguard.probe {
            return;
        }
        self.cancel_probes_after_pause(now);
        let until = now + self.params.probe_interval;
        let due: Vec<_> = self.suspicions.deadlines.iter().take_while(|(due, _)| *due < until).copied().collect();
        for (due, slot) in due {
            self.suspicions.extend(slot, until - due);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn secs(secs: u64) -> Duration {
        Duration::from_secs(secs)
    }

    /// Remaining time after a number of confirmations and seconds.
    #[test]
    fn suspicion_timeout_shrinks_with_each_confirmation() {
        for (confirmations, elapsed, left) in [(0, 0.0, 30.0), (1, 2.0, 14.0), (2, 3.0, 4.81), (3, 4.0, -2.0)] {
            let total = timeout(confirmations, 3, secs(2), secs(30)).as_secs_f64();
            assert!((total - elapsed - left).abs() < 0.005, "{confirmations}: {total}");
        }
        let fires = [0, 1, 2, 3].map(|c| timeout(c, 3, secs(1) / 2, secs(2)).as_secs_f64());
        for (fires, expected) in fires.into_iter().zip([2.0, 1.25, 0.81, 0.5]) {
            assert!((fires - expected).abs() < 0.005, "{fires} {expected}");
        }
    }

    #[test]
    fn repeated_and_surplus_reporters_are_not_counted() {
        let start = Instant::now();
        let mut suspicion = Suspicion::new(ShortId(1), 3, secs(1) / 2, secs(2), start);
        assert_eq!(suspicion.deadline(), start + secs(2));
        assert!(!suspicion.confirm(ShortId(1)));
        assert_eq!(suspicion.deadline(), start + secs(2));
        assert!(suspicion.confirm(ShortId(2)));
        assert!(!suspicion.confirm(ShortId(2)));
        assert!(suspicion.confirm(ShortId(3)) && suspicion.confirm(ShortId(4)));
        assert_eq!(suspicion.deadline(), start + secs(1) / 2);
        assert!(!suspicion.confirm(ShortId(5)));
    }

    /// In a cluster that is too small for confirmations, the timeout is the minimum from the start.
    #[test]
    fn timeout_is_minimal_if_no_confirmation_is_possible() {
        assert_eq!(timeout(0, 0, secs(1), secs(6)), secs(1));
    }

    #[test]
    fn min_suspicion_timeout_grows_with_cluster_size() {
        for (live, expected) in [(5, 3.0), (10, 3.0), (50, 5.096), (100, 6.0), (500, 8.096), (1000, 9.0)] {
            let shortest = min_timeout(3, live, secs(1)).as_secs_f64();
            assert!((shortest - expected).abs() < 0.005, "{live}: {shortest}");
        }
    }
}
