//! The attempts of a call to a name or a group, for all kinds of calls: selection, failover and hedging.
//!
//! An attempt first *reaches* its callee, and then sends the request. Nothing is executed in the first step, so any call
//! may try to reach several callees at once. Only an idempotent call has several requests on their way.

#[cfg(feature = "guests")]
mod gate;

use std::future::{Future, pending, poll_fn};
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};

use super::callees::Callees;
use super::outcome::{Failure, unsent};
use super::retries::{RetryReason, combine};
use crate::api::rpc::destination::{Route, Target};
use crate::error::{CallError, ConnectError, Effect, SendError};
use crate::event_log::target;
use crate::proto::balance::budget::Prospect;
use crate::proto::balance::zone::LATE_DIVISOR;
use crate::proto::balance::{Kind, MethodKey, Outcome, Ticket};
use crate::shared::Shared;
use crate::shared::method_stats::Verdict;
use crate::transport::path::acks::MIN_STALL;
use crate::util::sync::lock;

/// Number of callees that may execute one idempotent call. It limits the harm of a request that breaks its callee.
const MAX_EXECUTIONS: usize = 3;

/// Time between two dials of a call that is not idempotent, as between two addresses of a host (RFC 8305).
const DIAL_PATIENCE: Duration = Duration::from_millis(250);

/// The same for a call with a key, whose first member is better than a faster one. It suffices for a dial overseas.
const KEYED_PATIENCE: Duration = Duration::from_secs(1);

/// Least time between two dials of a call whose deadline is near.
const MIN_PATIENCE: Duration = Duration::from_millis(10);

/// Time between the checks whether an idempotent call to the last callee has got an alternative.
const NEWCOMER_INTERVAL: Duration = Duration::from_millis(500);

/// Properties of a call that all of its attempts have.
#[derive(Clone, Copy, Debug)]
pub(super) struct Plan {
    pub(super) method: MethodKey,
    pub(super) kind: Kind,
    pub(super) is_idempotent: bool,
    /// Time for which the call looks for a callee. It starts again when a callee has had the request, because a stream
    /// can be quiet for longer.
    pub(super) timeout: Duration,
    /// Time after which no attempt starts.
    pub(super) deadline: Instant,
}

/// Future of an attempt that has reached its callee.
pub(super) trait Work<T>: Future<Output = Result<(T, Verdict), Failure>> {}

impl<T, F: Future<Output = Result<(T, Verdict), Failure>>> Work<T> for F {}

/// Calls a node, or one node after the other. `call` gets the callee, and the time until which it may wait to send.
pub(super) async fn run_route<T, F: Work<T>>(
    shared: &Shared,
    to: &Route,
    plan: Plan,
    mut call: impl FnMut(Target, Instant) -> F,
) -> Result<T, CallError> {
    let mut attempts = Attempts::new(shared, to, plan);
    match to {
        Route::Node(target) => {
            let result = Box::pin(call(target.clone(), attempts.start_by)).await;
            result.map(|(response, _)| response).map_err(Failure::into_error)
        }
        #[cfg(feature = "guests")]
        _ if shared.uplink().is_some() => Box::pin(gate::run(shared, plan, attempts.start_by, call)).await,
        _ => attempts.run(|node, send_by| call(Target::Id(node), send_by)).await,
    }
}

/// Returns what an error shows about the callee.
fn outcome(error: &CallError) -> Outcome {
    match error {
        CallError::NotSent(error) if error.is_permanent() => Outcome::Ignored,
        // These are limits of this node.
        CallError::NotSent(
            SendError::TooManyTypes | SendError::NotConnected { source: Some(ConnectError::Overloaded), .. },
        ) => Outcome::Ignored,
        CallError::NotSent(_)
        | CallError::ShuttingDown
        | CallError::MailboxClosed(_)
        | CallError::Disconnected(_)
        | CallError::Stopped { .. } => Outcome::Unavailable,
        CallError::ResponseTooLarge => Outcome::Erred,
        CallError::BadRequest | CallError::Incompatible { .. } => Outcome::Undecodable,
        CallError::Panicked | CallError::UnencodableResponse { .. } => Outcome::Panicked,
        CallError::Timeout(_) => Outcome::TimedOut,
        _ => Outcome::Failed,
    }
}

/// Waits for the first future that ends, and returns its position with its output.
fn first_ready<A, F: Future>(futures: &mut [(A, Pin<Box<F>>)]) -> impl Future<Output = (usize, F::Output)> {
    poll_fn(|context| {
        for (at, (_, future)) in futures.iter_mut().enumerate() {
            if let Poll::Ready(output) = future.as_mut().poll(context) {
                return Poll::Ready((at, output));
            }
        }
        Poll::Pending
    })
}

/// A call to a name or a group: each attempt goes to another callee.
pub(super) struct Attempts<'a, C: Callees> {
    shared: &'a Shared,
    callees: &'a C,
    plan: Plan,
    /// End of the current search for a callee.
    start_by: Instant,
    tried: Vec<C::Key>,
    /// The attempts whose callees could not decode the request.
    undecodable: Vec<(C::Key, Ticket)>,
    /// Number of requests that were sent and may be executed.
    executions: usize,
    has_others: bool,
    /// Whether a callee was lost. Others often die with it, so each further one must first answer a ping.
    is_wary: bool,
    /// Boxed, because the future of a call contains this value.
    error: Option<Box<CallError>>,
}

impl<'a, C: Callees> Attempts<'a, C> {
    pub(super) fn new(shared: &'a Shared, callees: &'a C, plan: Plan) -> Self {
        let start_by = match plan.kind {
            Kind::Stream => plan.deadline.min(Instant::now() + plan.timeout),
            Kind::Unary | Kind::Cast => plan.deadline,
        };
        Self {
            shared,
            callees,
            plan,
            start_by,
            tried: Vec::new(),
            undecodable: Vec::new(),
            executions: 0,
            has_others: false,
            is_wary: false,
            error: None,
        }
    }

    /// Runs attempts until one succeeds. `call` gets the callee, and the time until which it may wait to send.
    ///
    /// The parts are boxed, because one allocation above 1 KiB is slower than several small ones.
    ///
    /// # Errors
    /// [`SendError::NotFound`] if there is no callee.
    pub(super) async fn run<T, F: Work<T>>(
        &mut self,
        mut call: impl FnMut(C::Key, Instant) -> F,
    ) -> Result<T, CallError> {
        if self.plan.is_idempotent {
            return Box::pin(self.run_overlapping(call)).await;
        }
        let mut reason = RetryReason::Unsent;
        loop {
            let Some(attempt) = self.next(reason).await else { return Err(self.error()) };
            match Box::pin(call(attempt.callee.clone(), attempt.half_time)).await {
                Ok((response, verdict)) => {
                    self.succeed(attempt, verdict);
                    return Ok(response);
                }
                Err(failure) => reason = self.record(attempt, failure).ok_or_else(|| self.error())?,
            }
        }
    }

    /// Also starts an attempt while the last one is stalled or slow. The first response wins.
    async fn run_overlapping<T, F: Work<T>>(
        &mut self,
        mut call: impl FnMut(C::Key, Instant) -> F,
    ) -> Result<T, CallError> {
        let mut running: Vec<(Attempt<'a, C>, _)> = Vec::with_capacity(1);
        let mut reason = Some(RetryReason::Unsent);
        while reason.is_some() || !running.is_empty() {
            let last = running.last().map(|(last, _)| (last.callee.clone(), last.half_time));
            let (at, result) = tokio::select! {
                biased;
                ended = first_ready::<_, F>(&mut running) => ended,
                next = self.next_beside(last, reason.take()) => {
                    if let Some(attempt) = next {
                        self.executions += 1;
                        let work = Box::pin(call(attempt.callee.clone(), attempt.half_time));
                        running.push((attempt, work));
                    }
                    continue;
                }
            };
            let (attempt, _) = running.remove(at);
            let later = &mut running[at..];
            match result {
                Ok((response, verdict)) => {
                    // A reply to a mailbox call may complete several attempts, and then shows no callee. The earlier
                    // attempt was silent for too long in any case.
                    let mut context = Context::from_waker(Waker::noop());
                    let has_reply = |(_, work): &mut (_, Pin<Box<F>>)| {
                        matches!(work.as_mut().poll(&mut context), Poll::Ready(Ok(_)))
                    };
                    match later.iter_mut().position(has_reply) {
                        Some(at) => later[at].0.outcome = Outcome::Ignored,
                        None => self.succeed(attempt, verdict),
                    }
                    return Ok(response);
                }
                Err(failure) => {
                    if !matches!(&failure, Failure::Call(error) if error.effect() != Effect::NotDone) {
                        self.executions -= 1;
                    }
                    // A later attempt has already replaced this one.
                    reason = self.record(attempt, failure).filter(|_| later.is_empty());
                }
            }
        }
        Err(self.error())
    }

    /// Like [`next`](Self::next). Without a reason, it waits until the last running attempt gives one.
    async fn next_beside(
        &mut self,
        last: Option<(C::Key, Instant)>,
        reason: Option<RetryReason>,
    ) -> Option<Attempt<'a, C>> {
        let reason = match (reason, last) {
            (Some(reason), _) => reason,
            (None, Some((callee, half_time))) if self.executions < MAX_EXECUTIONS => {
                if !self.has_others {
                    Box::pin(self.wait_for_other(&callee)).await;
                }
                let slow_at = (self.plan.kind == Kind::Unary).then_some(half_time);
                let is_stalled = Box::pin(self.shared.stalled(C::node(&callee), slow_at)).await;
                self.exclude(&callee);
                if is_stalled { RetryReason::Lost } else { RetryReason::Slow }
            }
            (None, _) => pending().await,
        };
        self.next(reason).await
    }

    /// Waits until there is another callee. Until then a stall has no remedy, so the path needs no pings.
    async fn wait_for_other(&mut self, callee: &C::Key) {
        let Self { shared, plan, .. } = *self;
        while !self.has_others {
            shared.in_runtime(|| sleep(NEWCOMER_INTERVAL)).await;
            self.exclude(callee);
            let balancer = lock(C::balancer(shared));
            let other = self.callees.select(shared, &balancer, (plan.method, plan.kind), &self.tried, Instant::now());
            self.has_others = other.is_some();
        }
    }

    /// Returns an attempt that has reached its callee, if there is time, a callee and budget for it.
    async fn next(&mut self, reason: RetryReason) -> Option<Attempt<'a, C>> {
        let now = Instant::now();
        if reason != RetryReason::Unsent {
            self.start_by = self.plan.deadline.min(now + self.plan.timeout);
        }
        if self.executions >= MAX_EXECUTIONS || now >= self.start_by && !self.tried.is_empty() {
            return None;
        }
        self.is_wary |= reason == RetryReason::Lost;
        let racing = {
            let attempt = self.select(reason, &[], now)?;
            if !self.has_others || self.shared.is_reached(C::node(&attempt.callee), self.is_wary) {
                return Some(attempt);
            }
            Box::pin(self.race(attempt))
        };
        racing.await
    }

    /// Selects a callee that was not tried and is not being reached.
    fn select(&mut self, reason: RetryReason, reaching: &[C::Key], now: Instant) -> Option<Attempt<'a, C>> {
        let Self { shared, plan, .. } = *self;
        let excluded = [&self.tried, reaching].concat();
        let mut balancer = lock(C::balancer(shared));
        let (callee, count) = self.callees.select(shared, &balancer, (plan.method, plan.kind), &excluded, now)?;
        let remaining = self.start_by.saturating_duration_since(now);
        if reason == RetryReason::Slow && !balancer.is_worth_hedging(&callee, plan.method, remaining) {
            return None;
        }
        let is_poor = reason != RetryReason::Unsent && balancer.is_ejected(&callee, plan.method, now.into_std());
        let prospect = if is_poor { Some(Prospect::Poor) } else { reason.prospect() };
        if prospect.is_some_and(|prospect| !lock(&shared.retry_budget).try_start(prospect, now.into_std())) {
            return None;
        }
        let mut ticket = balancer.start(&callee, plan.method, plan.kind, now.into_std());
        if let Some(key) = self.callees.key() {
            balancer.add_key(&callee, &mut ticket, key);
        }
        drop(balancer);
        if let Some(from) = excluded.last().map(C::node) {
            let destination = self.callees.name();
            tracing::debug!(target: target::CALL, destination, %from, to = %C::node(&callee), ?reason, "call fails over");
        }
        self.has_others = count > self.tried.len() + 1;
        Some(Attempt { shared, callee, half_time: self.half_time(now), ticket, outcome: Outcome::Cancelled, prospect })
    }

    fn half_time(&self, now: Instant) -> Instant {
        if self.has_others { now + self.start_by.saturating_duration_since(now) / 2 } else { self.start_by }
    }

    /// Reaches the callee of an attempt, and further ones while that takes long. Returns the first one that is reached.
    /// The dials of the others continue, so later calls find their connections.
    async fn race(&mut self, mut first: Attempt<'a, C>) -> Option<Attempt<'a, C>> {
        let shared = self.shared;
        let prospect = first.prospect.take();
        let mut next = Some(first);
        let mut racing = Vec::new();
        loop {
            if let Some(attempt) = next.take() {
                let reaching = Box::pin(shared.reach(C::node(&attempt.callee).clone(), self.is_wary));
                racing.push((attempt, reaching));
            }
            let now = Instant::now();
            let patience = racing.last()?.0.patience(self.plan, self.callees.key().is_some());
            let patience = patience.min(self.half_time(now) - now).max(MIN_PATIENCE);
            let until = self.start_by.min(now + patience);
            let ended = first_ready(&mut racing);
            match shared.in_runtime(|| timeout_at(until, ended)).await {
                Ok((at, Ok(()))) => {
                    let (mut attempt, _) = racing.remove(at);
                    for (later, _) in &mut racing[at..] {
                        later.outcome = Outcome::Ignored;
                    }
                    attempt.outcome = Outcome::Cancelled;
                    attempt.prospect = prospect;
                    attempt.half_time = self.half_time(Instant::now());
                    return Some(attempt);
                }
                Ok((at, Err(error))) => {
                    self.record(racing.remove(at).0, error.into())?;
                }
                Err(_) if until == self.start_by => {
                    for (attempt, _) in racing {
                        let error = unsent(shared, C::node(&attempt.callee).name(), self.plan.timeout);
                        self.record(attempt, error.into());
                    }
                    return None;
                }
                Err(_) => racing.last_mut()?.0.outcome = Outcome::Unavailable,
            }
            let reaching: Vec<_> = racing.iter().map(|(attempt, _)| attempt.callee.clone()).collect();
            next = self.select(RetryReason::Unsent, &reaching, Instant::now());
        }
    }

    fn succeed(&self, mut attempt: Attempt<'a, C>, verdict: Verdict) {
        attempt.outcome = match verdict {
            Verdict::Success => Outcome::Succeeded,
            Verdict::Failure => Outcome::Erred,
        };
        for (callee, ticket) in &self.undecodable {
            lock(C::balancer(self.shared)).blame(callee, *ticket, crate::util::clock::now());
        }
    }

    /// Records a failure. Returns `None` if no other attempt may follow.
    fn record(&mut self, mut attempt: Attempt<'a, C>, failure: Failure) -> Option<RetryReason> {
        let (outcome, reason) = match &failure {
            // The call has used up its time, or a stream was quiet for too long.
            Failure::Call(error @ CallError::Timeout(_)) => (outcome(error), None),
            Failure::Call(error) => (outcome(error), RetryReason::of(self.shared, error, self.plan.is_idempotent)),
            Failure::PeerLimit => (Outcome::Ignored, Some(RetryReason::Unsent)),
            Failure::NodeLimit => (Outcome::Ignored, None),
        };
        attempt.outcome = outcome;
        if outcome == Outcome::Undecodable {
            self.undecodable.push((attempt.callee.clone(), attempt.ticket));
        }
        self.exclude(&attempt.callee);
        self.error = Some(Box::new(combine(self.error.take().map(|earlier| *earlier), failure.into_error())));
        reason
    }

    fn exclude(&mut self, callee: &C::Key) {
        if !self.tried.contains(callee) {
            self.tried.push(callee.clone());
        }
    }

    /// Returns the error of a call without further attempts.
    fn error(&mut self) -> CallError {
        self.error.take().map_or_else(|| SendError::NotFound(self.callees.name().to_owned()).into(), |error| *error)
    }
}

/// Counts as a pending call of the callee until it is dropped.
struct Attempt<'a, C: Callees> {
    shared: &'a Shared,
    callee: C::Key,
    /// End of half of the remaining time while there are other callees, or else of all of it.
    half_time: Instant,
    ticket: Ticket,
    outcome: Outcome,
    /// `None` unless the attempt is a retry that uses the budget.
    prospect: Option<Prospect>,
}

impl<C: Callees> Attempt<'_, C> {
    fn is_late(&self, now: std::time::Instant) -> bool {
        let timeout = self.half_time.into_std().saturating_duration_since(self.ticket.start).saturating_mul(2);
        now.saturating_duration_since(self.ticket.start) > timeout / LATE_DIVISOR
    }

    /// Returns the time to reach the callee before another one is tried too.
    fn patience(&self, plan: Plan, has_key: bool) -> Duration {
        match self.shared.session(C::node(&self.callee).name()).filter(|session| session.is_connected()) {
            Some(session) => MIN_STALL + 2 * session.rtt(),
            None if self.ticket.probes_member => MIN_STALL,
            None if has_key => KEYED_PATIENCE,
            None if plan.is_idempotent => 2 * MIN_STALL,
            None => DIAL_PATIENCE,
        }
    }
}

impl<C: Callees> Drop for Attempt<'_, C> {
    fn drop(&mut self) {
        let now = crate::util::clock::now();
        lock(C::balancer(self.shared)).end(&self.callee, self.ticket, self.outcome, now);
        if self.shared.groups.has_zone() && self.is_late(now) {
            lock(C::balancer(self.shared)).on_late_response(&self.callee, self.ticket.method);
        }
        match (self.outcome, self.prospect) {
            (Outcome::Succeeded | Outcome::Erred, None) => {
                // Calls do not wait for each other only to add a fraction of a token.
                if let Ok(mut budget) = self.shared.retry_budget.try_lock() {
                    budget.on_success(None);
                }
            }
            // A request that no handler has seen gets its token back.
            (Outcome::Succeeded | Outcome::Erred, prospect)
            | (Outcome::Undecodable, prospect @ Some(Prospect::Poor)) => {
                lock(&self.shared.retry_budget).on_success(prospect)
            }
            (_, Some(prospect)) => lock(&self.shared.retry_budget).on_failure(prospect),
            (_, None) => {}
        }
    }
}
