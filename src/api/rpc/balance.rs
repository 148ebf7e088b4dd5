//! Calls to names and groups: selection of the callee, and further attempts on others.

use std::future::{Future, poll_fn};
use std::hash::Hash;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use tokio::time::Instant;

use super::destination::Route;
use crate::api::groups::Groups;
use crate::api::message::types::Message;
use crate::error::{CallError, CodecError, Effect, SendError};
use crate::id::{MailboxId, NodeId};
use crate::names::Group;
use crate::proto::balance::budget::Prospect;
use crate::proto::balance::{Balancer, Kind, MethodKey, Outcome, Ticket};
use crate::shared::Shared;
use crate::sync::lock;
use crate::transport::acks::MIN_STALL;

/// Number of callees that may execute one idempotent call. It limits the harm of a request that breaks its callee.
const MAX_EXECUTIONS: usize = 3;

/// Nodes or mailboxes of which one gets a call.
pub(super) trait Callees {
    type Key: Clone + Eq + Hash + Send + Sync;

    fn balancer(shared: &Shared) -> &Mutex<Balancer<Self::Key>>;

    fn node(callee: &Self::Key) -> &NodeId;

    fn name(&self) -> &str;

    /// Returns a callee that was not tried, and the number of all callees.
    fn select(
        &self,
        shared: &Shared,
        balancer: &Balancer<Self::Key>,
        method: MethodKey,
        tried: &[Self::Key],
        now: Instant,
    ) -> Option<(Self::Key, usize)>;
}

impl Callees for Route {
    type Key = NodeId;

    fn balancer(shared: &Shared) -> &Mutex<Balancer<NodeId>> {
        &shared.node_balancer
    }

    fn node(callee: &NodeId) -> &NodeId {
        callee
    }

    fn name(&self) -> &str {
        self.name()
    }

    fn select(
        &self,
        shared: &Shared,
        balancer: &Balancer<NodeId>,
        method: MethodKey,
        tried: &[NodeId],
        now: Instant,
    ) -> Option<(NodeId, usize)> {
        match self {
            Self::Node(_) => None,
            Self::Owner(name) => {
                let owner = shared.names.table("")?.with_owner(name, |named| named.mailbox_id.node().clone())?;
                (!tried.contains(&owner)).then_some((owner, 1))
            }
            Self::Group(group) => {
                let (group, now) = (shared.groups.view("", group)?, now.into_std());
                let mut rng = shared.choices.fork();
                let selected = balancer.select(
                    &group.nodes,
                    |(node, _)| (!tried.contains(node)).then_some(node),
                    |node| shared.standing(node, now),
                    Some(method),
                    now,
                    &mut |below| rng.usize(..below),
                );
                Some((selected?.clone(), group.nodes.len()))
            }
        }
    }
}

impl<M: Message> Callees for (Groups, Group<M>) {
    type Key = MailboxId;

    fn balancer(shared: &Shared) -> &Mutex<Balancer<MailboxId>> {
        &shared.mailbox_balancer
    }

    fn node(callee: &MailboxId) -> &NodeId {
        callee.node()
    }

    fn name(&self) -> &str {
        self.1.name()
    }

    fn select(
        &self,
        _shared: &Shared,
        balancer: &Balancer<MailboxId>,
        method: MethodKey,
        tried: &[MailboxId],
        _now: Instant,
    ) -> Option<(MailboxId, usize)> {
        let (groups, group) = self;
        Some((groups.least_loaded(group, balancer, Some(method), tried)?, groups.count(group.clone())))
    }
}

/// Properties of a call that all of its attempts have.
#[derive(Clone, Copy, Debug)]
pub(super) struct Plan {
    pub(super) method: MethodKey,
    pub(super) kind: Kind,
    pub(super) is_idempotent: bool,
    /// Time after which no attempt starts.
    pub(super) deadline: Instant,
}

/// Reason to repeat a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// The request did not leave this node.
    Unsent,
    /// The callee cannot serve the method at any load.
    Rejected,
    Overloaded,
    /// The handler failed, and may have had an effect.
    Failed,
    /// The callee is dead or cannot be reached, and may have executed the call.
    Lost,
    /// The callee may still respond.
    Slow,
}

impl Cause {
    /// Returns `None` if another callee would fail too, or if the call must not run twice.
    pub(super) fn of(shared: &Shared, error: &CallError, is_idempotent: bool) -> Option<Self> {
        match error {
            // An actor cannot call itself, but it can call the other members of its group.
            CallError::NotSent(SendError::Deadlock(_)) => Some(Self::Unsent),
            CallError::NotSent(SendError::TooLarge { size, .. }) if *size <= shared.config.max_message_size => {
                Some(Self::Unsent)
            }
            // Another member may have a later version of this library.
            CallError::NotSent(SendError::Codec(CodecError::UnknownCodec(_))) => Some(Self::Unsent),
            CallError::NotSent(error) => (!error.is_permanent()).then_some(Self::Unsent),
            CallError::Overloaded => Some(Self::Overloaded),
            _ if error.effect() == Effect::NotDone => Some(Self::Rejected),
            _ if !is_idempotent => None,
            CallError::ResponseTooLarge => None,
            CallError::Disconnected(_) | CallError::MailboxClosed(_) => Some(Self::Lost),
            _ => Some(Self::Failed),
        }
    }

    /// Returns `None` if the repetition cannot add to an overload, and needs no budget.
    pub(super) fn prospect(self) -> Option<Prospect> {
        match self {
            Self::Unsent | Self::Rejected => None,
            Self::Lost => Some(Prospect::Good),
            Self::Overloaded | Self::Failed => Some(Prospect::Fair),
            Self::Slow => Some(Prospect::Poor),
        }
    }
}

/// Returns the error that describes a call with two failed attempts: one with a possible effect, or else one that a
/// later attempt can avoid, or else the later one.
pub(super) fn combine(earlier: Option<CallError>, later: CallError) -> CallError {
    let rank = |error: &CallError| (error.effect() != Effect::NotDone, !error.is_permanent());
    earlier.filter(|earlier| rank(earlier) > rank(&later)).unwrap_or(later)
}

/// Returns what an error shows about the callee.
fn outcome(error: &CallError) -> Outcome {
    match error {
        CallError::NotSent(error) if error.is_permanent() => Outcome::Ignored,
        CallError::NotSent(_) | CallError::ShuttingDown | CallError::MailboxClosed(_) | CallError::Disconnected(_) => {
            Outcome::Unavailable
        }
        CallError::ResponseTooLarge => Outcome::Erred,
        CallError::Panicked => Outcome::Panicked,
        _ => Outcome::Failed,
    }
}

/// A call to a name or a group: each attempt goes to another callee.
pub(super) struct Attempts<C: Callees> {
    shared: Arc<Shared>,
    callees: C,
    pub(super) plan: Plan,
    tried: Vec<C::Key>,
    /// Number of earlier attempts that may have been executed.
    executions: usize,
    has_others: bool,
    /// Boxed, because the future of a call contains this value.
    error: Option<Box<CallError>>,
}

impl<C: Callees> Attempts<C> {
    pub(super) fn new(shared: &Arc<Shared>, callees: C, plan: Plan) -> Self {
        Self { shared: shared.clone(), callees, plan, tried: Vec::new(), executions: 0, has_others: false, error: None }
    }

    /// Starts the first attempt.
    ///
    /// # Errors
    /// [`SendError::NotFound`] if there is no callee.
    pub(super) fn first(&mut self) -> Result<Attempt<C>, CallError> {
        self.start(Cause::Unsent).ok_or_else(|| self.error())
    }

    /// Starts another attempt, if there is time, a callee and budget for it.
    fn repeat(&mut self, cause: Cause) -> Option<Attempt<C>> {
        let executions = self.executions + usize::from(matches!(cause, Cause::Failed | Cause::Lost | Cause::Slow));
        if Instant::now() >= self.plan.deadline || executions >= MAX_EXECUTIONS {
            return None;
        }
        self.start(cause).inspect(|_| self.executions = executions)
    }

    fn start(&mut self, cause: Cause) -> Option<Attempt<C>> {
        let (Self { shared, plan, .. }, now) = (&*self, Instant::now());
        let mut balancer = lock(C::balancer(shared));
        let (callee, count) = self.callees.select(shared, &balancer, plan.method, &self.tried, now)?;
        let is_poor = cause != Cause::Unsent && balancer.is_ejected(&callee, plan.method, now.into_std());
        let prospect = if is_poor { Some(Prospect::Poor) } else { cause.prospect() };
        if prospect.is_some_and(|prospect| !lock(&shared.retry_budget).try_start(prospect, now.into_std())) {
            return None;
        }
        let ticket = balancer.start(&callee, plan.method, plan.kind, now.into_std());
        drop(balancer);
        self.has_others = count > self.tried.len() + 1;
        let Plan { deadline, .. } = self.plan;
        let half_time = if self.has_others { now + deadline.saturating_duration_since(now) / 2 } else { deadline };
        // The dial continues without the probe, so the next probe finds its connection.
        let connect_by =
            if self.has_others && ticket.probes_member { half_time.min(now + MIN_STALL) } else { half_time };
        let (shared, outcome) = (self.shared.clone(), Outcome::Ignored);
        Some(Attempt { shared, callee, half_time, connect_by, ticket, outcome, prospect })
    }

    /// Records a failure, and starts the next attempt if the call is repeated.
    pub(super) fn after_failure(&mut self, attempt: Attempt<C>, error: CallError) -> Option<Attempt<C>> {
        let cause = self.record(attempt, error)?;
        self.repeat(cause)
    }

    fn record(&mut self, mut attempt: Attempt<C>, error: CallError) -> Option<Cause> {
        attempt.outcome = outcome(&error);
        let cause = Cause::of(&self.shared, &error, self.plan.is_idempotent);
        // If the others fail too, the callee of a short probe gets a full attempt.
        if cause != Some(Cause::Unsent) || attempt.connect_by == attempt.half_time {
            self.exclude(&attempt.callee);
        }
        self.error = Some(Box::new(combine(self.error.take().map(|earlier| *earlier), error)));
        cause
    }

    fn exclude(&mut self, callee: &C::Key) {
        if !self.tried.contains(callee) {
            self.tried.push(callee.clone());
        }
    }

    /// Returns the error of a call without further attempts.
    pub(super) fn error(&mut self) -> CallError {
        self.error.take().map_or_else(|| SendError::NotFound(self.callees.name().to_owned()).into(), |error| *error)
    }

    /// Runs the first attempt and its repetitions. `call` gets the callee and the [`Attempt::connect_by`].
    ///
    /// Attempts overlap only if the call is idempotent: the next one starts when the path of the last one stalls, or
    /// when a unary call has used half of its time. The first response wins.
    ///
    /// The parts are boxed, because one allocation above 1 KiB is slower than several small ones.
    pub(super) async fn run<T, F: Future<Output = Result<T, CallError>>>(
        &mut self,
        first: Attempt<C>,
        mut call: impl FnMut(C::Key, Instant) -> F,
        is_failure: impl Fn(&T) -> bool,
    ) -> Result<T, CallError> {
        if self.plan.is_idempotent {
            return Box::pin(self.run_overlapping(first, call, is_failure)).await;
        }
        let mut attempt = first;
        loop {
            attempt.outcome = Outcome::Cancelled;
            match Box::pin(call(attempt.callee.clone(), attempt.connect_by)).await {
                Ok(response) => {
                    attempt.outcome = if is_failure(&response) { Outcome::Erred } else { Outcome::Succeeded };
                    return Ok(response);
                }
                Err(error) => attempt = self.after_failure(attempt, error).ok_or_else(|| self.error())?,
            }
        }
    }

    async fn run_overlapping<T, F: Future<Output = Result<T, CallError>>>(
        &mut self,
        first: Attempt<C>,
        mut call: impl FnMut(C::Key, Instant) -> F,
        is_failure: impl Fn(&T) -> bool,
    ) -> Result<T, CallError> {
        let (mut next, mut running) = (Some(first), Vec::with_capacity(1));
        loop {
            if let Some(mut attempt) = next.take() {
                attempt.outcome = Outcome::Cancelled;
                let work = Box::pin(call(attempt.callee.clone(), attempt.connect_by));
                running.push((attempt, work));
            }
            let Some((last, _)) = running.last() else { return Err(self.error()) };
            let mut stalled = self.has_others.then(|| {
                let limit = if self.plan.kind == Kind::Unary { last.half_time } else { self.plan.deadline };
                Box::pin(self.shared.stalled(C::node(&last.callee).clone(), limit))
            });
            let ended = poll_fn(|context| {
                for (at, (_, work)) in running.iter_mut().enumerate() {
                    if let Poll::Ready(result) = work.as_mut().poll(context) {
                        return Poll::Ready(Ok((at, result)));
                    }
                }
                stalled.as_mut().map_or(Poll::Pending, |stalled| stalled.as_mut().poll(context).map(Err))
            })
            .await;
            drop(stalled);
            next = match ended {
                Err(is_stalled) => {
                    running.iter().for_each(|(attempt, _)| self.exclude(&attempt.callee));
                    // Nothing more can start, so nothing needs to be watched.
                    self.has_others &= Instant::now() < self.plan.deadline && self.executions + 1 < MAX_EXECUTIONS;
                    self.repeat(if is_stalled { Cause::Lost } else { Cause::Slow })
                }
                Ok((at, Ok(response))) => {
                    // A reply to a mailbox call may complete several attempts, and then shows no callee. The earlier
                    // attempt was silent for too long in any case.
                    let mut context = Context::from_waker(Waker::noop());
                    let mut later = running[at + 1..].iter_mut();
                    let shared =
                        later.position(|(_, work)| matches!(work.as_mut().poll(&mut context), Poll::Ready(Ok(_))));
                    match shared {
                        Some(distance) => running[at + 1 + distance].0.outcome = Outcome::Ignored,
                        None if is_failure(&response) => running[at].0.outcome = Outcome::Erred,
                        None => running[at].0.outcome = Outcome::Succeeded,
                    }
                    return Ok(response);
                }
                Ok((at, Err(error))) if at + 1 == running.len() => self.after_failure(running.remove(at).0, error),
                // The repetition of this attempt is running.
                Ok((at, Err(error))) => self.record(running.remove(at).0, error).and(None),
            };
        }
    }
}

/// Counts as a pending call of the callee until it is dropped.
pub(super) struct Attempt<C: Callees> {
    shared: Arc<Shared>,
    pub(super) callee: C::Key,
    /// End of half of the remaining time while there are other callees, or else the deadline.
    half_time: Instant,
    /// Time until which the attempt may wait for a connection.
    pub(super) connect_by: Instant,
    ticket: Ticket,
    outcome: Outcome,
    /// `None` unless the attempt is a repetition that uses the budget.
    prospect: Option<Prospect>,
}

impl<C: Callees> Attempt<C> {
    pub(super) fn succeed(mut self) {
        self.outcome = Outcome::Succeeded;
    }
}

impl<C: Callees> Drop for Attempt<C> {
    fn drop(&mut self) {
        lock(C::balancer(&self.shared)).end(&self.callee, self.ticket, self.outcome, crate::clock::now());
        match (self.outcome, self.prospect) {
            // Calls do not wait for each other only to add a fraction of a token.
            (Outcome::Succeeded | Outcome::Erred, None) => {
                self.shared.retry_budget.try_lock().into_iter().for_each(|mut budget| budget.on_success(None));
            }
            (Outcome::Succeeded | Outcome::Erred, prospect) => lock(&self.shared.retry_budget).on_success(prospect),
            (_, Some(prospect)) => lock(&self.shared.retry_budget).on_failure(prospect),
            (_, None) => {}
        }
    }
}
