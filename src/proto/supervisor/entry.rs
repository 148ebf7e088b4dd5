//! State of one actor or supervisor in a tree.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::{EndCause, EntryId, Failure, Strategy};
use crate::proto::restarts::{Limits, RestartCounter};

const DEFAULT_STOP_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// Waits for its first start, or for a restart.
    Idle,
    Starting,
    Running,
    Stopping,
    /// Still stops, but the earlier siblings no longer wait for that.
    Overdue,
}

/// An actor or a supervisor.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) parent: Option<EntryId>,
    pub(super) state: State,
    /// Failures of the actor, or rounds of the supervisor.
    pub(super) restarts: RestartCounter,
    /// End of the backoff. It also applies to the entries below this one.
    pub(super) not_before: Option<Instant>,
    /// Set if the next stop is final. All entries below this one then have a cause too.
    pub(super) end: Option<EndCause>,
    /// `None` for an actor.
    pub(super) supervisor: Option<Box<Supervisor>>,
}

impl Entry {
    pub(super) fn actor(parent: EntryId, limits: Limits) -> Self {
        Self::new(Some(parent), limits, None)
    }

    pub(super) fn supervisor(parent: Option<EntryId>, strategy: Strategy) -> Self {
        let supervisor = Supervisor {
            strategy,
            stop_timeout: DEFAULT_STOP_TIMEOUT,
            children: BTreeSet::new(),
            to_stop: BTreeSet::new(),
            to_start: BTreeSet::new(),
            is_concurrent: false,
            has_new_stops: false,
            has_stopped_children: false,
            round_from: None,
            failing: BTreeSet::new(),
            failure: None,
            has_handle: true,
        };
        Self::new(parent, Limits::DEFAULT, Some(Box::new(supervisor)))
    }

    fn new(parent: Option<EntryId>, limits: Limits, supervisor: Option<Box<Supervisor>>) -> Self {
        let state = if parent.is_some() { State::Idle } else { State::Running };
        Self { parent, state, restarts: RestartCounter::new(limits), not_before: None, end: None, supervisor }
    }

    pub(super) fn reset_restarts(&mut self) {
        self.restarts = RestartCounter::new(self.restarts.limits);
    }
}

/// The children of a supervisor, and its pending work.
#[derive(Debug)]
pub(super) struct Supervisor {
    pub(super) strategy: Strategy,
    pub(super) stop_timeout: Duration,
    pub(super) children: BTreeSet<EntryId>,
    /// Children that must stop, the last one first.
    pub(super) to_stop: BTreeSet<EntryId>,
    /// Children that must start afterwards, in order. Each stays here until it runs.
    pub(super) to_start: BTreeSet<EntryId>,
    pub(super) is_concurrent: bool,
    /// Whether `to_stop` has grown since the last step.
    pub(super) has_new_stops: bool,
    /// Whether children have moved from `to_stop` to `to_start`, and lack [`Output::RoundStopped`](super::Output).
    pub(super) has_stopped_children: bool,
    /// First child of the present round. A round lasts until its children run, and no child is `failing`.
    pub(super) round_from: Option<EntryId>,
    /// Children that have failed, and have not stopped yet.
    pub(super) failing: BTreeSet<EntryId>,
    /// Failure that the parent receives when all children have stopped.
    pub(super) failure: Option<Failure>,
    /// Whether the application can still add children.
    pub(super) has_handle: bool,
}
