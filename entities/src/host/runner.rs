//! The task of a busy entity. It runs the queued methods, saves the state after the last one, and then responds.
//!
//! The state is encoded after each change. If a method fails, the runner saves the encoding before it, and the entity is
//! loaded again.

mod loading;
mod saving;

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use tokio::task::unconstrained;
use tokio::time::{sleep, sleep_until};
use tracing::{Instrument, Span};

use self::saving::{Deferral, Snapshot, Unsaved, not_saved};
use super::activations::{Access, Activation, Job, Loaded, Partial, Reply, Rest, reject};
use super::kind::State;
use super::{Host, Warning};
use crate::context::{EntityContext, RUNNING, Running};
use crate::phase::Phase;
use crate::protocol::Rejection;
use crate::queue::outgoing::Outgoing;
use crate::store::Digest;
use crate::{BoxFuture, TARGET, catch_panic, lock};

/// Maximum number of calls whose responses or effects wait for one save.
const MAX_REPLIES: usize = 256;

/// Time between the checks of the queue while the store does not respond.
const QUEUE_INTERVAL: Duration = Duration::from_millis(250);

/// Starts the runner of an entity. `backoff` is the delay after its last failed activation.
pub(super) fn spawn(host: Arc<Host>, activation: Activation, state: Option<Loaded>, backoff: Duration) {
    /// Releases the entity even if a drop of the user panics.
    struct Release(Arc<Host>, Option<Activation>, Rest);
    impl Drop for Release {
        fn drop(&mut self) {
            let Some(activation) = self.1.take() else { return };
            self.0.release(activation, std::mem::replace(&mut self.2, Rest::Unloaded), self.0.shards.clock.now());
        }
    }
    tokio::spawn(async move {
        let mut release = Release(host, Some(activation), Rest::Unloaded);
        let Release(host, Some(activation), rest) = &mut release else { return };
        *rest = Runner { host, activation }.run(state, backoff).await;
    });
}

#[derive(Clone, Copy)]
struct Runner<'a> {
    host: &'a Arc<Host>,
    activation: &'a Activation,
}

/// The state in memory differs from the state that callers may see, and must be loaded again.
struct Invalid;

impl Runner<'_> {
    async fn run(self, state: Option<Loaded>, backoff: Duration) -> Rest {
        let mut unsaved = Unsaved::default();
        let mut state = match state {
            Some(state) => state,
            None => match Box::pin(self.activate(backoff, &mut unsaved).instrument(self.span_of_first_job())).await {
                Ok(state) => state,
                Err(rest) => return rest,
            },
        };
        if unsaved.is_provisional {
            return Box::pin(self.only_refresh(state)).await;
        }
        let mut outcome = Ok(());
        while outcome.is_ok()
            && unsaved.replies.len().max(unsaved.after_save.len()) < MAX_REPLIES
            && !self.expects_refusal(&unsaved)
            && let Some(job) = self.next_job(unsaved.deferral.as_ref().filter(|_| unsaved.replies.is_empty())).await
        {
            let span = job.span.clone();
            outcome = self.execute(job, &mut state, &mut unsaved).instrument(span).await;
        }
        match self.save(unsaved, &mut state.stored).await.and(outcome) {
            Ok(()) => Rest::Idle(state),
            Err(Invalid) => Rest::Unloaded,
        }
    }

    /// Returns whether the store is likely to refuse a change. Later calls would see it, and so fail with it.
    fn expects_refusal(self, unsaved: &Unsaved) -> bool {
        unsaved.replies.len() > unsaved.reads && self.host.is_store_full.load(Ordering::Relaxed)
    }

    /// Answers the first refreshes in the queue, and forgets the state.
    async fn only_refresh(self, mut state: Loaded) -> Rest {
        let next_refresh = || {
            let mut activations = lock(&self.host.activations);
            let (jobs, _) = activations.queue(self.activation)?;
            if jobs.front()?.access == Access::Refresh { jobs.pop_front() } else { None }
        };
        let mut unsaved = Unsaved::default();
        let mut outcome = Ok(());
        while outcome.is_ok()
            && let Some(job) = next_refresh()
        {
            let span = job.span.clone();
            outcome = self.execute(job, &mut state, &mut unsaved).instrument(span).await;
        }
        // The method may have deleted the entity.
        let _ = self.save(unsaved, &mut state.stored).await;
        Rest::Unloaded
    }

    fn span_of_first_job(self) -> Span {
        let mut activations = lock(&self.host.activations);
        let first = activations.queue(self.activation).and_then(|(jobs, _)| jobs.front());
        first.map_or_else(Span::none, |job| job.span.clone())
    }

    /// Returns the next call, or `None` if it is time to save or to rest.
    async fn next_job(self, deferral: Option<&Deferral>) -> Option<Job> {
        tokio::task::consume_budget().await;
        if deferral.is_some_and(Deferral::has_ended) {
            return None;
        }
        let next = poll_fn(|context| {
            if !self.check_lease() {
                return Poll::Ready(None);
            }
            let mut activations = lock(&self.host.activations);
            let Some((queue, waker)) = activations.queue(self.activation) else { return Poll::Ready(None) };
            let job = std::iter::from_fn(|| queue.pop_front()).find(|job| !job.reply.is_closed());
            if job.is_none() && deferral.is_some() {
                *waker = Some(context.waker().clone());
                return Poll::Pending;
            }
            Poll::Ready(job)
        });
        let Some(deferral) = deferral else { return next.await };
        tokio::select! {
            biased;
            job = next => job,
            () = sleep_until(deferral.due) => None,
            () = deferral.revoked() => None,
            () = self.activation.reached(Phase::Closing) => None,
            () = self.host.needs_room.notified() => None,
        }
    }

    /// Returns whether the host has a lease. Otherwise rejects the queued calls.
    fn check_lease(self) -> bool {
        let has_lease = self.host.shards.has_lease();
        if !has_lease {
            self.reject_queue(&self.host.shards.no_lease());
        }
        has_lease
    }

    fn reject_queue(self, rejection: &Rejection) {
        let jobs = lock(&self.host.activations).queue(self.activation).map(|(queue, _)| std::mem::take(queue));
        reject(jobs.into_iter().flatten(), rejection);
    }

    /// Waits for some time, while the store is busy. Returns whether callers still wait in the queue.
    async fn watch_queue(self) -> bool {
        sleep(QUEUE_INTERVAL).await;
        self.check_lease() && self.is_awaited()
    }

    fn is_awaited(self) -> bool {
        let is_awaited = |job: &Job| !job.reply.is_closed();
        lock(&self.host.activations).queue(self.activation).is_some_and(|(jobs, _)| jobs.iter().any(is_awaited))
    }

    fn context(self) -> Option<EntityContext> {
        let Activation { key, epoch, .. } = self.activation;
        let node = self.host.shards.node.upgrade()?;
        Some(EntityContext::new(key.clone(), Some(node), *epoch, self.host.environment.clone()))
    }

    /// Runs a method, and responds to it or adds it to the unsaved change.
    async fn execute(self, job: Job, entity: &mut Loaded, unsaved: &mut Unsaved) -> Result<(), Invalid> {
        let Loaded { state, stored, partial } = entity;
        let Job { run, access, call, reply, .. } = job;
        let Some(context) = self.context() else {
            let _ = reply.send(Err(Rejection::Moved));
            return Ok(());
        };
        if let Some(partial) = partial.as_deref_mut().filter(|_| access.is_mutable()) {
            if access == Access::Timer {
                Box::pin(self.postpone_timer(&mut partial.stored)).await;
            }
            let _ = reply.send(Err(self.refusal(partial)));
            return Ok(());
        }
        let times = self.times(state);
        let (outcome, earlier) = {
            let method = self.supervise(run(state, &context));
            let mut method = pin!(async {
                match &call {
                    Some(call) => call.scope(method).await,
                    None => method.await,
                }
            });
            match poll_fn(|task| Poll::Ready(method.as_mut().poll(task))).await {
                Poll::Ready(outcome) => (outcome, Ok(())),
                Poll::Pending if unsaved.snapshot.is_none() => (method.await, Ok(())),
                Poll::Pending => Box::pin(self.save_beside(method, unsaved, stored)).await,
            }
        };
        let outcome = outcome.map_err(|stop| match stop {
            Stop::Panic(_) => Rejection::Panicked,
            Stop::Timeout(reason) => Rejection::Aborted(format!("the method {reason}")),
            Stop::Lost(rejection) => rejection,
        });
        let with_change = |value| Ok((value, self.change(access, state, partial.as_deref(), &context)?));
        let (value, (change, outgoing)) = match outcome.and_then(with_change) {
            Ok(done) => done,
            Err(rejection) => return self.abort([reply], &rejection),
        };
        if earlier.is_err()
            || !outgoing.is_empty() && Box::pin(self.make_room(&outgoing, unsaved, stored)).await.is_err()
        {
            return self.abort([reply], &Rejection::Aborted("the change of an earlier call was not saved".to_owned()));
        }
        unsaved.outgoing.append(outgoing);
        let is_changed = change.is_some();
        if let Some(snapshot) = &change {
            unsaved.changes_timers |= access == Access::Timer || times.as_ref() != Ok(&snapshot.times);
            if let (Access::Write, Ok(before)) = (access, &times) {
                self.host.timers.on_call(&self.activation.key, before, &snapshot.times);
            }
        }
        let may_defer = !context.is_deleted()
            && !unsaved.changes_timers
            && unsaved.replies.is_empty()
            && unsaved.outgoing.is_empty();
        let deferral = self.defer().filter(|_| may_defer);
        unsaved.is_from_method |= is_changed;
        if deferral.is_none() && (is_changed || unsaved.snapshot.is_some()) {
            unsaved.reads += usize::from(!unsaved.is_from_method);
            unsaved.replies.push((reply, value));
        } else if let Err(rejection) = self.host.check_ownership(self.activation, self.host.shards.clock.now()) {
            return self.abort([reply], &rejection);
        } else {
            let _ = reply.send(Ok(value));
            if is_changed && unsaved.deferral.is_none() {
                unsaved.deferral = deferral;
            }
        }
        if is_changed {
            unsaved.snapshot = change;
        }
        match unsaved.snapshot {
            Some(_) => unsaved.after_save.extend(context.take_after_save()),
            None => self.run_effects(context.take_after_save()),
        }
        if context.is_deleted() { Err(Invalid) } else { Ok(()) }
    }

    /// Returns the state that a method leaves, unless it needs no save, and the messages that it has sent.
    fn change(
        self,
        access: Access,
        state: &State,
        partial: Option<&Partial>,
        context: &EntityContext,
    ) -> Result<(Option<Snapshot>, Outgoing), Rejection> {
        let outgoing = self.take_outgoing(context).map_err(|reason| not_saved(&reason))?;
        let needs_save = access.is_mutable() || !outgoing.is_empty();
        let snapshot = match partial {
            Some(partial) if needs_save || context.is_deleted() => return Err(self.refusal(partial)),
            _ if context.is_deleted() => Some(Snapshot::default()),
            _ if needs_save => Some(self.snapshot(state).map_err(|reason| not_saved(&reason))?),
            _ => None,
        };
        Ok((snapshot, outgoing))
    }

    /// Awaits a method, and saves the earlier change meanwhile if that cannot wait.
    async fn save_beside<T>(
        self,
        mut method: impl Future<Output = T> + Unpin,
        unsaved: &mut Unsaved,
        stored: &mut Option<Digest>,
    ) -> (T, Result<(), Invalid>) {
        if let Some(deferral) = unsaved.deferral.as_ref().filter(|_| unsaved.replies.is_empty()) {
            tokio::select! {
                biased;
                outcome = &mut method => return (outcome, Ok(())),
                // The method may use up the budget of the task in each poll.
                () = unconstrained(deferral.revoked()) => {}
            }
        }
        tokio::join!(method, self.save(std::mem::take(unsaved), stored))
    }

    /// Runs a method or the hook until it ends, or until it must stop.
    async fn supervise<T>(self, mut future: BoxFuture<'_, T>) -> Result<T, Stop> {
        let host = self.host;
        let timeout = self.host.settings.method_timeout;
        // Only a method that waits needs timers.
        let mut limits: Option<BoxFuture<'_, Stop>> = None;
        let watch_limits = async move || {
            let _waiting = host.shards.methods.enter();
            tokio::select! {
                biased;
                () = sleep(timeout) => Stop::Timeout(format!("has not ended within {timeout:?}")),
                () = self.activation.reached(Phase::Stopped) => Stop::Lost(host.moved_away()),
                never = host.timers.report_slow(&self.activation.key), if host.kind.has_timers => never,
                () = host.shards.lease_ended() => Stop::Lost(Rejection::Interrupted(host.shards.no_lease_reason())),
            }
        };
        // They are polled after the method, which may use up the budget of the task.
        let mut watch_limits = Some(unconstrained(watch_limits()));
        let supervised = poll_fn(move |task| {
            // After a pause of the process, the method may be woken before the timer of the lease.
            host.check_ownership(self.activation, host.shards.clock.now()).map_err(Stop::Lost)?;
            if let Poll::Ready(output) = catch_panic(|| future.as_mut().poll(task)).map_err(Stop::Panic)? {
                return Poll::Ready(Ok(output));
            }
            let limits = limits.get_or_insert_with(|| Box::pin(watch_limits.take().expect("it is taken once")));
            limits.as_mut().poll(task).map(Err)
        });
        let running =
            Running { kind: host.kind.name, key: self.activation.key.clone(), phase: self.activation.phase.clone() };
        RUNNING.scope(running, supervised).await
    }

    /// Fails calls whose methods have started.
    fn abort(self, replies: impl IntoIterator<Item = Reply>, rejection: &Rejection) -> Result<(), Invalid> {
        let host = self.host;
        let key = &self.activation.key;
        for reply in replies {
            host.shards.count(|counters| match rejection {
                Rejection::Panicked => counters.panics += 1,
                _ => counters.aborted_calls += 1,
            });
            let _ = reply.send(Err(rejection.clone()));
        }
        if host.may_warn(Warning::Abort) {
            tracing::warn!(target: TARGET, kind = host.kind.name, ?key, reason = ?rejection, "call aborted");
            host.shards.remember("call aborted", Some(key), format_args!("{rejection:?}"));
        }
        Err(Invalid)
    }
}

/// Reason why a method or the hook has not returned.
enum Stop {
    Panic(String),
    Timeout(String),
    /// The host has lost its lease or the shard.
    Lost(Rejection),
}
