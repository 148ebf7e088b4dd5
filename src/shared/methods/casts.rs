//! Running handlers of casts. Casts have no responses, so only the callee can notice that they pile up.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use crate::id::NodeId;
use crate::proto::balance::zone::CAST_RELIEF;
use crate::session::handlers::CallState;

/// A cast that ends within this part of its timeout shows that the node can run as many as were running at its start.
const TIMELY_DIVISOR: u32 = 3;

/// Casts pile up if this many more are running, and the oldest one has used this part of its timeout.
const MARGIN: usize = 2;
const PATIENCE_DIVISOR: u32 = 10;

#[derive(Default)]
pub(super) struct Casts {
    /// Oldest first.
    pub(super) running: BTreeMap<u64, Cast>,
    /// Number of concurrent casts that have ended in time.
    capacity: usize,
    /// End of an interval, and the callers that have received a report in it.
    reported: Option<(Instant, BTreeSet<NodeId>)>,
}

pub(super) struct Cast {
    pub(super) call: Arc<CallState>,
    started: Instant,
    /// Number of casts that were running at its start.
    earlier: usize,
}

impl Cast {
    fn has_used(&self, divisor: u32, now: Instant) -> bool {
        let timeout = self.call.deadline.into_std().saturating_duration_since(self.started);
        now >= self.started + timeout / divisor
    }
}

impl Casts {
    pub(super) fn start(&mut self, id: u64, call: Arc<CallState>, now: Instant) {
        self.running.insert(id, Cast { call, started: now, earlier: self.running.len() });
    }

    pub(super) fn complete(&mut self, id: u64, now: Instant) -> Option<Arc<CallState>> {
        let cast = self.running.remove(&id)?;
        if cast.has_used(TIMELY_DIVISOR, now) {
            self.capacity = self.capacity.min(cast.earlier / 2);
        } else if cast.has_used(PATIENCE_DIVISOR, now) {
            // A quicker one may have overtaken a queue of another method.
            self.capacity = self.capacity.max(cast.earlier + 1);
        }
        Some(cast.call)
    }

    /// Returns whether the caller of a new cast needs the report that casts pile up.
    pub(super) fn needs_report(&mut self, caller: &NodeId, max_handlers: usize, now: Instant) -> bool {
        let has_waited = self.running.values().next().is_some_and(|oldest| oldest.has_used(PATIENCE_DIVISOR, now));
        let is_slow = has_waited && self.running.len() >= self.capacity + MARGIN;
        if !is_slow && self.running.len() <= max_handlers / 2 {
            return false;
        }
        self.reported.take_if(|(end, _)| *end <= now);
        let (_, callers) = self.reported.get_or_insert_with(|| (now + CAST_RELIEF / 4, BTreeSet::new()));
        callers.insert(caller.clone())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn casts_pile_up_beyond_the_number_that_has_ended_in_time() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let caller = NodeId::new("a@h:1".parse().unwrap(), 1);
        // Started casts, the end of the last one, the time of the next one, and whether that causes a report.
        let cases = [
            (2, None, 299, false),
            (2, None, 300, true),
            (1, None, 300, false),
            (50, None, 0, false),
            (51, None, 0, true),
            (9, Some(299), 1000, true),
            (9, Some(999), 1000, false),
            (9, Some(1000), 1000, true),
        ];
        for case @ (count, end, next, is_reported) in cases {
            let mut casts = Casts::default();
            for id in 1..=count {
                casts.start(id, CallState::new(caller.clone(), false, at(3000).into(), None), start);
            }
            if let Some(end) = end {
                casts.complete(count, at(end));
            }
            assert_eq!(casts.needs_report(&caller, 100, at(next)), is_reported, "{case:?}");
            assert!(!casts.needs_report(&caller, 100, at(next)));
        }
    }
}
