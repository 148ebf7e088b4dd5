//! Finds the members that have started while this node was cut off from them. They have not counted its missed broadcasts.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::id::NodeName;

/// Time within which the members become known after an outage.
pub(crate) const REUNION_TIME: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct Reunions {
    /// Time at which a dead member has last returned.
    last_return: Option<Instant>,
    /// Members that have joined since the last return, and are not in `found`.
    joined: BTreeMap<NodeName, Instant>,
    /// Members that have joined within [`REUNION_TIME`] of a return.
    found: BTreeMap<NodeName, Instant>,
    /// Whether this node has forgotten its dead peers. They then return as new members.
    has_lost_all: bool,
}

impl Reunions {
    pub(super) fn on_joined(&mut self, member: &NodeName, now: Instant) {
        if self.has_lost_all {
            self.on_returned(now);
        }
        self.forget(member);
        let is_reunion = self.last_return.is_some_and(|at| now < at + REUNION_TIME);
        let members = if is_reunion { &mut self.found } else { &mut self.joined };
        members.insert(member.clone(), now);
    }

    pub(super) fn on_returned(&mut self, now: Instant) {
        self.has_lost_all = false;
        self.last_return = Some(now);
        for (member, at) in std::mem::take(&mut self.joined) {
            if now < at + REUNION_TIME {
                self.found.insert(member, at);
            }
        }
    }

    pub(super) fn on_lost_all(&mut self) {
        self.has_lost_all = true;
    }

    pub(super) fn forget(&mut self, member: &NodeName) {
        self.joined.remove(member);
        self.found.remove(member);
    }

    /// Returns the time at which a member has appeared, if that was at the end of an outage.
    pub(super) fn found_at(&self, member: &NodeName) -> Option<Instant> {
        self.found.get(member).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_join_close_to_a_return_counts() {
        let start = Instant::now();
        let [before, after] = ["before@host", "after@host"].map(|name| name.parse().unwrap());
        for (distance, counts) in [(REUNION_TIME - Duration::from_millis(1), true), (REUNION_TIME, false)] {
            let mut reunions = Reunions::default();
            reunions.on_joined(&before, start);
            reunions.on_returned(start + distance);
            reunions.on_joined(&after, start + 2 * distance);
            assert_eq!([&before, &after].map(|member| reunions.found_at(member).is_some()), [counts; 2]);
        }
    }
}
