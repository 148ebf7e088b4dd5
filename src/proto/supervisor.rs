//! Supervision trees of a node: decides when each supervised actor starts and stops.
//!
//! A failure begins a *round*: it adds the children that the strategy selects to the set `to_stop` of their supervisor.
//! [`Trees::advance`] stops them one at a time, moves them to `to_start`, and then starts them. A failure during a round
//! only extends `to_stop`, so rounds never overlap. A concurrent supervisor gives the orders of each set at once.
//!
//! The state machine has no timers. Each order contains its delay or deadline, and the actor waits for it.

mod entry;

use std::collections::VecDeque;
use std::iter::successors;
use std::time::{Duration, Instant};

use self::entry::{Entry, State, Supervisor};
use super::restarts::Limits;
use crate::id::BySerial;

/// Id of an actor or supervisor. Ids increase, so they also define the order of siblings.
pub(crate) type EntryId = u64;

/// Selects the children that a [`Supervisor`](crate::actor::Supervisor) restarts together with a failed child.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Strategy {
    /// Restarts only the failed child. For independent children.
    OneForOne,
    /// Restarts all children. For children that depend on each other.
    OneForAll,
    /// Restarts the failed child and all later children. For children that depend on the earlier ones.
    RestForOne,
}

/// Why a supervisor ends, together with all entries below it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum EndCause {
    Stop,
    Shutdown,
    /// The root has failed. Contains the reason of the last failure.
    TooManyRestarts(String),
}

/// An end of an actor for which its policy demands a restart.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) reason: String,
    /// Random number from 0 to 1, for the delay.
    pub(crate) jitter: f64,
}

/// Event of one entry.
#[derive(Debug)]
pub(crate) enum Input {
    /// The actor has started.
    Started,
    /// The actor has failed, and runs its hook `stopping`.
    Failing,
    /// The actor has used its part of the time of a shutdown.
    Overdue,
    /// The actor has dropped its state and waits for an order. Without a failure, it has obeyed [`Order::Stop`].
    Stopped(Option<Failure>),
    /// The actor has ended, and cannot restart.
    Exited,
    /// The supervisor must end.
    End(EndCause),
    /// The last handle of the supervisor was dropped.
    Released,
    SetLimit(u32, Duration),
    SetStopTimeout(Duration),
    SetConcurrent,
}

/// Order of a supervisor to an actor. It replaces the previous order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Order {
    #[default]
    Wait,
    Start {
        delay: Duration,
    },
    Stop {
        deadline: Instant,
    },
}

/// Decision about one entry.
#[derive(Debug)]
pub(crate) enum Output {
    Order(Order),
    /// The next stop of the entry is final.
    Ending(EndCause),
    /// The actor and all others that restart with it have stopped.
    RoundStopped,
    /// The supervisor has reached a limit of restarts.
    Failed,
    Removed,
}

/// All supervision trees of a node.
#[derive(Debug, Default)]
pub(crate) struct Trees {
    entries: BySerial<Entry>,
    last_id: EntryId,
    /// Supervisors that may be able to advance. The list replaces recursion, so trees can have any depth.
    changed: Vec<EntryId>,
    outputs: VecDeque<(EntryId, Output)>,
    is_shut_down: bool,
}

impl Trees {
    /// Adds an actor as the last child. Returns `None` if the parent ends or has ended.
    pub(crate) fn add_actor(&mut self, parent: EntryId, limits: Limits, now: Instant) -> Option<EntryId> {
        self.add(Entry::actor(parent, limits), now)
    }

    /// Adds a root or a last child. Returns `None` if the parent or the node ends or has ended.
    pub(crate) fn add_supervisor(
        &mut self,
        parent: Option<EntryId>,
        strategy: Strategy,
        now: Instant,
    ) -> Option<EntryId> {
        self.add(Entry::supervisor(parent, strategy), now)
    }

    /// Handles an event. Ignores it if the entry was removed.
    pub(crate) fn handle(&mut self, id: EntryId, input: Input, now: Instant) {
        let Some(entry) = self.entries.get_mut(&id) else { return };
        match input {
            Input::Started => self.on_started(id),
            Input::Stopped(failure) => {
                self.outputs.push_back((id, Output::Order(Order::Wait)));
                self.on_stopped(id, failure, now);
            }
            Input::Failing => {
                let parent = entry.parent.expect("an actor has a supervisor");
                self.supervisor(parent).failing.insert(id);
            }
            Input::Overdue => self.on_overdue(id),
            Input::SetConcurrent => {
                self.supervisor(id).is_concurrent = true;
                self.changed.push(id);
            }
            Input::Exited => self.remove(id),
            Input::End(cause) => self.end(id, &cause, now),
            Input::Released => {
                self.supervisor(id).has_handle = false;
                self.changed.push(id);
            }
            Input::SetLimit(limit, within) => entry.restarts.limits = Limits { limit, within, ..Limits::DEFAULT },
            Input::SetStopTimeout(timeout) => self.supervisor(id).stop_timeout = timeout,
        }
        self.advance_changed(now);
    }

    /// Ends all trees, and rejects new ones. Returns the roots.
    pub(crate) fn shut_down(&mut self, now: Instant) -> Vec<EntryId> {
        self.is_shut_down = true;
        let mut roots = Vec::new();
        for (id, entry) in &self.entries {
            if entry.parent.is_none() {
                roots.push(*id);
            }
        }
        for root in &roots {
            self.handle(*root, Input::End(EndCause::Shutdown), now);
        }
        roots
    }

    pub(crate) fn poll_output(&mut self) -> Option<(EntryId, Output)> {
        self.outputs.pop_front()
    }

    /// Returns an entry and the supervisors above it.
    pub(crate) fn path_to_root(&self, id: EntryId) -> impl Iterator<Item = EntryId> {
        successors(Some(id), |id| self.entries.get(id)?.parent)
    }

    /// Returns whether one actor cannot start before another one has stopped.
    pub(crate) fn start_awaits_stop(&self, starting: EntryId, stopping: EntryId) -> bool {
        let delays_start = |branch: EntryId| {
            let Some(parent) = self.entries[&branch].parent else { return false };
            let must_stop = self.entries[&parent].supervisor.as_ref().is_some_and(|it| it.to_stop.contains(&branch));
            must_stop && self.path_to_root(starting).any(|above| above == parent)
        };
        self.entries[&starting].state == State::Idle && self.path_to_root(stopping).any(delays_start)
    }

    fn add(&mut self, entry: Entry, now: Instant) -> Option<EntryId> {
        let parent = entry.parent;
        let is_ending = match parent {
            Some(parent) => self.entries.get(&parent)?.end.is_some(),
            None => self.is_shut_down,
        };
        if is_ending {
            return None;
        }
        self.last_id += 1;
        let id = self.last_id;
        self.entries.insert(id, entry);
        if let Some(parent) = parent {
            self.supervisor(parent).children.insert(id);
            self.queue_first_start(id);
            self.changed.push(parent);
            self.advance_changed(now);
        }
        Some(id)
    }

    /// The supervisors above a new child count as starting again, so that their later siblings wait for that child.
    fn queue_first_start(&mut self, mut id: EntryId) {
        while let Some(parent) = self.entry(id).parent {
            self.supervisor(parent).to_start.insert(id);
            if self.entry(parent).state != State::Running {
                return;
            }
            self.entry(parent).state = State::Starting;
            id = parent;
        }
    }

    fn on_started(&mut self, id: EntryId) {
        let entry = self.entry(id);
        if entry.state != State::Starting {
            return;
        }
        entry.state = State::Running;
        if let Some(parent) = entry.parent {
            self.supervisor(parent).to_start.remove(&id);
            self.changed.push(parent);
        }
    }

    fn on_overdue(&mut self, id: EntryId) {
        let entry = self.entry(id);
        debug_assert!(entry.end.is_some(), "a shutdown ends all entries");
        entry.state = State::Overdue;
        let parent = entry.parent;
        self.changed.extend(parent);
    }

    fn on_stopped(&mut self, id: EntryId, failure: Option<Failure>, now: Instant) {
        let entry = self.entry(id);
        entry.state = State::Idle;
        let is_ending = entry.end.is_some();
        let Some(parent) = entry.parent else { return };
        self.changed.push(parent);
        self.supervisor(parent).failing.remove(&id);
        // A child that had to stop anyway begins no further round.
        if is_ending || self.supervisor(parent).to_stop.contains(&id) {
            return;
        }
        let Some(failure) = failure else { return };
        match self.count_round(parent, id, failure.jitter, now) {
            Some(delay) => self.begin_round(parent, id, delay, now),
            None => self.fail(parent, failure, now),
        }
    }

    /// Returns the delay of the round, or `None` at the limit of the supervisor or of the failed actor.
    fn count_round(&mut self, id: EntryId, failed: EntryId, jitter: f64, now: Instant) -> Option<Duration> {
        // A child may notice the failure of an earlier one before the supervisor does.
        let extends_round = self.supervisor(id).round_from.is_some_and(|first| failed < first);
        let default_delay = if extends_round { Duration::ZERO } else { self.entry(id).restarts.next(now, jitter)? };
        let failed = self.entry(failed);
        match failed.supervisor {
            Some(_) => Some(default_delay),
            None => failed.restarts.next(now, jitter),
        }
    }

    fn begin_round(&mut self, id: EntryId, failed: EntryId, delay: Duration, now: Instant) {
        let not_before = Some(now + delay);
        let first = match self.supervisor(id).strategy {
            Strategy::OneForOne => {
                // The child bypasses `to_start`, so that its backoff does not delay its independent siblings.
                self.entry(failed).not_before = not_before;
                self.report_round_stopped(vec![failed]);
                self.start(failed, now);
                return;
            }
            Strategy::OneForAll => 0,
            Strategy::RestForOne => failed,
        };
        let supervisor = self.supervisor(id);
        supervisor.has_new_stops = true;
        supervisor.round_from = Some(supervisor.round_from.map_or(first, |earlier| earlier.min(first)));
        for child in self.children_from(id, first) {
            self.supervisor(id).to_stop.insert(child);
            let child = self.entry(child);
            child.not_before = child.not_before.max(not_before);
        }
    }

    /// Notifies the stopped actors among these entries and below them.
    fn report_round_stopped(&mut self, mut pending: Vec<EntryId>) {
        while let Some(id) = pending.pop() {
            let entry = self.entry(id);
            match &mut entry.supervisor {
                _ if entry.state != State::Idle => {}
                Some(supervisor) => {
                    supervisor.has_stopped_children = false;
                    pending.extend(&supervisor.children);
                }
                None => self.outputs.push_back((id, Output::RoundStopped)),
            }
        }
    }

    fn fail(&mut self, id: EntryId, failure: Failure, now: Instant) {
        self.outputs.push_back((id, Output::Failed));
        if self.entry(id).parent.is_some() {
            self.supervisor(id).failure = Some(failure);
            self.stop(id, now);
        } else {
            self.end(id, &EndCause::TooManyRestarts(failure.reason), now);
        }
    }

    /// Begins the final stop of a supervisor. Entries that already end keep their cause.
    fn end(&mut self, id: EntryId, cause: &EndCause, now: Instant) {
        let mut pending = vec![id];
        while let Some(next) = pending.pop() {
            let entry = self.entry(next);
            if entry.end.is_some() {
                continue;
            }
            entry.end = Some(cause.clone());
            if let Some(supervisor) = &entry.supervisor {
                pending.extend(&supervisor.children);
            }
            self.outputs.push_back((next, Output::Ending(cause.clone())));
        }
        self.stop(id, now);
    }

    fn start(&mut self, id: EntryId, now: Instant) {
        let entry = self.entry(id);
        entry.state = State::Starting;
        if entry.supervisor.is_none() {
            let not_before = self.path_to_root(id).filter_map(|id| self.entries[&id].not_before).max();
            let delay = not_before.unwrap_or(now).saturating_duration_since(now);
            self.outputs.push_back((id, Output::Order(Order::Start { delay })));
            return;
        }
        entry.reset_restarts();
        for child in self.children_from(id, 0) {
            self.entry(child).reset_restarts();
        }
        self.changed.push(id);
    }

    fn stop(&mut self, id: EntryId, now: Instant) {
        let entry = self.entry(id);
        entry.state = State::Stopping;
        if let Some(supervisor) = &mut entry.supervisor {
            supervisor.to_stop = supervisor.children.clone();
            supervisor.has_new_stops = true;
            supervisor.round_from = None;
            self.changed.push(id);
        } else if let Some(parent) = entry.parent {
            let deadline = now + self.supervisor(parent).stop_timeout;
            self.outputs.push_back((id, Output::Order(Order::Stop { deadline })));
        }
    }

    fn remove(&mut self, id: EntryId) {
        if let Some(parent) = self.entry(id).parent {
            let supervisor = self.supervisor(parent);
            supervisor.children.remove(&id);
            supervisor.to_stop.remove(&id);
            supervisor.to_start.remove(&id);
            supervisor.failing.remove(&id);
            self.changed.push(parent);
        }
        self.entries.remove(&id);
        self.outputs.push_back((id, Output::Removed));
    }

    fn advance_changed(&mut self, now: Instant) {
        while let Some(id) = self.changed.pop() {
            if self.entries.contains_key(&id) {
                self.advance(id, now);
            }
        }
    }

    /// Takes the next step of a supervisor, unless it waits for a child.
    fn advance(&mut self, id: EntryId, now: Instant) {
        self.stop_concurrent_children(id, now);
        self.stop_next_child(id, now);
        let state = self.entry(id).state;
        let is_ending = self.entry(id).end.is_some();
        let supervisor = self.supervisor(id);
        if !supervisor.to_stop.is_empty() {
            return;
        }
        if supervisor.children.is_empty() && (is_ending || !supervisor.has_handle) {
            self.remove(id);
            return;
        }
        match state {
            State::Idle | State::Overdue => {}
            State::Stopping if is_ending && self.are_children_overdue(id) => self.on_overdue(id),
            State::Starting | State::Running => self.start_next_child(id, now),
            State::Stopping => {
                let failure = self.supervisor(id).failure.take();
                self.on_stopped(id, failure, now);
            }
        }
    }

    fn are_children_overdue(&self, id: EntryId) -> bool {
        let mut children = self.entries[&id].supervisor.iter().flat_map(|supervisor| &supervisor.children);
        children.all(|child| self.entries[child].state == State::Overdue)
    }

    fn stop_concurrent_children(&mut self, id: EntryId, now: Instant) {
        let supervisor = self.supervisor(id);
        if !supervisor.is_concurrent || !std::mem::take(&mut supervisor.has_new_stops) {
            return;
        }
        for child in supervisor.to_stop.clone() {
            if matches!(self.entry(child).state, State::Starting | State::Running) {
                self.stop(child, now);
            }
        }
    }

    fn stop_next_child(&mut self, id: EntryId, now: Instant) {
        while let Some(&last) = self.supervisor(id).to_stop.last() {
            let child = self.entry(last);
            match child.state {
                State::Stopping => return,
                State::Overdue => _ = self.supervisor(id).to_stop.remove(&last),
                State::Idle if child.end.is_none() => {
                    self.supervisor(id).to_stop.remove(&last);
                    self.supervisor(id).to_start.insert(last);
                    self.supervisor(id).has_stopped_children = true;
                }
                State::Idle | State::Starting | State::Running => self.stop(last, now),
            }
        }
    }

    fn start_next_child(&mut self, id: EntryId, now: Instant) {
        let supervisor = self.supervisor(id);
        if supervisor.to_start.is_empty() && supervisor.failing.is_empty() {
            supervisor.round_from = None;
        }
        if std::mem::take(&mut supervisor.has_stopped_children) {
            let stopped = supervisor.to_start.iter().copied().collect();
            self.report_round_stopped(stopped);
        }
        self.start_concurrent_children(id, now);
        match self.supervisor(id).to_start.first().copied() {
            Some(first) if self.entry(first).state == State::Idle => self.start(first, now),
            Some(_) => {}
            None => self.on_started(id),
        }
    }

    fn start_concurrent_children(&mut self, id: EntryId, now: Instant) {
        let Some(supervisor) = self.entries[&id].supervisor.as_ref().filter(|it| it.is_concurrent) else { return };
        // New children and the children of a round are the last ones, so a step need not visit a whole pool.
        let from_last = supervisor.to_start.iter().rev().copied();
        let idle: Vec<_> = from_last.take_while(|child| self.entries[child].state == State::Idle).collect();
        for child in idle.into_iter().rev() {
            self.start(child, now);
        }
    }

    fn children_from(&mut self, id: EntryId, first: EntryId) -> Vec<EntryId> {
        self.supervisor(id).children.range(first..).copied().collect()
    }

    fn entry(&mut self, id: EntryId) -> &mut Entry {
        self.entries.get_mut(&id).expect("a removed entry has no parent and no children")
    }

    fn supervisor(&mut self, id: EntryId) -> &mut Supervisor {
        self.entry(id).supervisor.as_mut().expect("parents and handles refer to supervisors")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn supervisors_without_handles_are_removed_with_their_last_actor() {
        let now = Instant::now();
        let mut trees = Trees::default();
        let root = trees.add_supervisor(None, Strategy::OneForOne, now).unwrap();
        let nested = trees.add_supervisor(Some(root), Strategy::OneForOne, now).unwrap();
        let actor = trees.add_actor(nested, Limits::DEFAULT, now).unwrap();
        trees.handle(root, Input::Released, now);
        trees.handle(nested, Input::Released, now);
        assert_eq!(trees.entries.len(), 3);
        trees.handle(actor, Input::Exited, now);
        assert!(trees.entries.is_empty());
    }

    #[test]
    fn child_that_finishes_its_start_during_a_round_restarts() {
        let now = Instant::now();
        let mut trees = Trees::default();
        let root = trees.add_supervisor(None, Strategy::OneForAll, now).unwrap();
        let nested = trees.add_supervisor(Some(root), Strategy::OneForOne, now).unwrap();
        let failing = trees.add_actor(root, Limits::DEFAULT, now).unwrap();
        let slow = trees.add_actor(root, Limits::DEFAULT, now).unwrap();
        trees.handle(failing, Input::Started, now);
        trees.handle(slow, Input::Started, now);
        let late = trees.add_actor(nested, Limits::DEFAULT, now).unwrap();
        let failure = Failure { reason: String::new(), jitter: 0.0 };
        trees.handle(failing, Input::Stopped(Some(failure)), now);
        trees.handle(late, Input::Started, now);
        trees.handle(slow, Input::Stopped(None), now);
        trees.handle(late, Input::Stopped(None), now);
        assert_eq!(trees.entry(late).state, State::Starting);
        assert_eq!(trees.entry(failing).state, State::Idle);
    }
}
