//! Calls to names and groups: selection of the callee, and further attempts on others.

use std::hash::Hash;
use std::sync::{Arc, Mutex};

use tokio::time::Instant;

use super::destination::{Route, Target};
use crate::api::groups::Groups;
use crate::api::message::mailbox::Address;
use crate::api::message::types::Message;
use crate::error::{CallError, Effect, SendError};
use crate::id::{MailboxId, NodeId};
use crate::names::Group;
use crate::proto::balance::{Balancer, Outcome};
use crate::shared::Shared;
use crate::sync::lock;

/// A call to a name or a group: each attempt goes to another callee, which is a node or a mailbox.
pub(super) struct Attempts<K: Clone + Eq + Hash> {
    balancer: Arc<Mutex<Balancer<K>>>,
    deadline: Instant,
    /// Callees that did not execute the call.
    tried: Vec<K>,
    /// The attempt that runs.
    current: Option<PendingAttempt<K>>,
    has_others: bool,
    error: Option<CallError>,
}

impl<K: Clone + Eq + Hash> Attempts<K> {
    pub(super) fn new(balancer: &Arc<Mutex<Balancer<K>>>, deadline: Instant) -> Self {
        Self { balancer: balancer.clone(), deadline, tried: Vec::new(), current: None, has_others: false, error: None }
    }

    /// Starts an attempt. `select` returns a callee that was not tried, and the number of all callees. Also returns the
    /// time until which the attempt may wait for a connection. While there are others, this is half of the remaining
    /// time.
    ///
    /// # Errors
    /// The error of the last attempt, or [`SendError::NotFound`] if there was none.
    fn next(
        &mut self,
        name: &str,
        select: impl FnOnce(&Balancer<K>, &[K]) -> Option<(K, usize)>,
    ) -> Result<(K, Instant), CallError> {
        let start = crate::clock::now();
        let mut balancer = lock(&self.balancer);
        let Some((callee, count)) = select(&balancer, &self.tried) else {
            return Err(self.error.take().unwrap_or_else(|| SendError::NotFound(name.to_owned()).into()));
        };
        balancer.start(&callee, start);
        drop(balancer);
        self.current = Some(PendingAttempt {
            balancer: self.balancer.clone(),
            callee: callee.clone(),
            start,
            outcome: Outcome::Cancelled,
        });
        self.has_others = count > self.tried.len() + 1;
        let now = Instant::now();
        let remaining = self.deadline.saturating_duration_since(now);
        Ok((callee, if self.has_others { now + remaining / 2 } else { self.deadline }))
    }

    /// Sets a new deadline, and does not count the time so far as latency. The time until the first response of a stream
    /// depends on its reader, and not only on the callee.
    pub(super) fn restart_clock(&mut self, deadline: Instant) {
        self.deadline = deadline;
        if let Some(attempt) = &mut self.current {
            attempt.start = crate::clock::now();
        }
    }

    /// Records the result of an attempt. Returns it, unless the call is repeated on another callee.
    pub(super) fn finish<T>(&mut self, result: Result<T, CallError>) -> Option<Result<T, CallError>> {
        let current = self.current.take();
        let Err(error) = result else {
            current.into_iter().for_each(|attempt| attempt.end(Outcome::Responded));
            return Some(result);
        };
        let outcome = if is_failure_of_callee(&error) { Outcome::Failed } else { Outcome::Responded };
        // An actor cannot call itself, but it can call the other members of its group.
        let is_permanent = error.is_permanent() && !matches!(error, CallError::NotSent(SendError::Deadlock(_)));
        let is_final = error.effect() != Effect::NotDone || is_permanent || Instant::now() >= self.deadline;
        if let Some(attempt) = current {
            self.tried.push(attempt.callee.clone());
            attempt.end(outcome);
        }
        if is_final || !self.has_others {
            return Some(Err(error));
        }
        self.error = Some(error);
        None
    }
}

impl Attempts<NodeId> {
    /// Starts an attempt on a node.
    pub(super) fn next_node(&mut self, shared: &Shared, route: &Route) -> Result<(Target, Instant), CallError> {
        let (node, connect_by) = self.next(route.name(), |balancer, tried| match route {
            Route::Node(_) => None,
            Route::Owner(name) => {
                let owner = shared.names.table("")?.with_owner(name, |named| named.mailbox_id.node().clone())?;
                (!tried.contains(&owner)).then_some((owner, 1))
            }
            Route::Group(group) => {
                let group = shared.groups.view("", group)?;
                let selected = balancer.select(
                    &group.nodes,
                    |(node, _)| node,
                    |(node, _)| !tried.contains(node),
                    |node| shared.members.is_suspected(node.name()),
                    crate::clock::now(),
                    &mut |below| fastrand::usize(..below),
                );
                selected.map(|(node, _)| (node.clone(), group.nodes.len()))
            }
        })?;
        Ok((Target::Id(node), connect_by))
    }
}

impl Attempts<MailboxId> {
    /// Starts an attempt on a member of a group.
    pub(super) fn next_member<M: Message>(
        &mut self,
        groups: &Groups,
        group: &Group<M>,
    ) -> Result<(Address<M>, Instant), CallError> {
        let (member, connect_by) = self.next(group.name(), |balancer, tried| {
            Some((groups.least_loaded(group, balancer, tried)?, groups.count(group.clone())))
        })?;
        Ok((Address::bound(member, groups.shared()), connect_by))
    }
}

/// Returns whether an error is a reason to avoid the callee. Errors of the caller and panics of the handler are not.
fn is_failure_of_callee(error: &CallError) -> bool {
    match error {
        CallError::Overloaded
        | CallError::ShuttingDown
        | CallError::NoSuchMethod(_)
        | CallError::Timeout(_)
        | CallError::MailboxClosed(_)
        | CallError::Disconnected(_) => true,
        CallError::NotSent(error) => !error.is_permanent(),
        _ => false,
    }
}

/// Counts as a pending call of the callee until it is dropped.
struct PendingAttempt<K: Clone + Eq + Hash> {
    balancer: Arc<Mutex<Balancer<K>>>,
    callee: K,
    start: std::time::Instant,
    outcome: Outcome,
}

impl<K: Clone + Eq + Hash> PendingAttempt<K> {
    fn end(mut self, outcome: Outcome) {
        self.outcome = outcome;
    }
}

impl<K: Clone + Eq + Hash> Drop for PendingAttempt<K> {
    fn drop(&mut self) {
        lock(&self.balancer).end(&self.callee, self.outcome, self.start, crate::clock::now());
    }
}
