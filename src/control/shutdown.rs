//! Graceful shutdown of a node. One task runs the [phases](Phase) in their order, and `leave` runs the last one.
//!
//! Workers, gates, hosts, outboxes and publishers each hold a [`Duty`](crate::shared::lifecycle::Duty) of their phase. The
//! methods and groups of hosts and publishers stay until the node is drained.

mod actors;
mod schedule;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tokio::time::timeout_at;

pub(super) use self::schedule::CLOSING_STEP;
use self::schedule::Schedule;
use crate::event_log::target;
use crate::proto::node::directory::Withdrawal;
use crate::shared::Shared;
use crate::shared::commands::{Command, DirectoryCommand};
use crate::shared::lifecycle::{DrainTime, Phase};
use crate::shared::methods::Work;
use crate::util::clock::now;
use crate::util::tasks::spawn_boxed;
use crate::util::trees::IntoTree;

/// Time in which the idle actors of a stopped node end.
const ACTOR_END_TIMEOUT: Duration = Duration::from_millis(100);

impl Shared {
    /// Runs all phases that leave the actors and the connections running. Returns the number of handlers, actors and jobs
    /// that have not finished in time.
    pub(crate) async fn drain(self: &Arc<Self>, hooks: impl Future<Output = ()>, time: DrainTime) -> usize {
        let (schedule, running) = self.end_work(hooks, time).await;
        let _hand_over = self.lifecycle.hand_overs.subscribe();
        // A concurrent shutdown hands over after it has stopped the actors.
        if !self.lifecycle.is_shutdown_requested.load(Ordering::SeqCst) {
            self.hand_over(schedule).await;
        }
        let cut = self.lifecycle.cut_handlers.load(Ordering::Relaxed);
        running.max(cut) + self.lifecycle.unfinished_jobs.load(Ordering::Relaxed)
    }

    /// Waits for the work of a running drain. Runs its phases too, because its future may no longer be polled.
    pub(crate) async fn follow_drain(self: &Arc<Self>, hooks: impl Future<Output = ()>, time: DrainTime) {
        tokio::select! {
            biased;
            () = self.lifecycle.drains_ended() => {}
            _ = Box::pin(self.end_work(hooks, time)) => {}
        }
    }

    /// Runs the first two phases for a drain. Returns the number of handlers and actors that are still busy.
    async fn end_work(self: &Arc<Self>, hooks: impl Future<Output = ()>, time: DrainTime) -> (Schedule, usize) {
        // An earlier deadline would cut the phases of a running shutdown short.
        let deadline = self.lifecycle.shutdown().map_or(time.deadline, |shutdown| shutdown.deadline);
        let mut schedule = Schedule::new(time.start, deadline, self.config.shutdown_timeout);
        self.prepare(hooks, deadline).await;
        self.stop_taking_work().await;
        let running = self.finish_work(schedule.begin_finish(now())).await;
        (schedule, running)
    }

    /// Waits for the shutdown. The first call starts it with `task`, which must call [`run_shutdown`](Self::run_shutdown).
    pub(crate) async fn shut_down(&self, deadline: Instant, task: impl Future<Output = ()> + Send + 'static) {
        let (shutdown, running) = self.lifecycle.begin_shutdown(deadline);
        let _waiting = shutdown.callers.subscribe();
        if let Some(running) = running {
            let task = async move {
                task.await;
                drop(running);
            };
            self.in_runtime(|| spawn_boxed(task));
        }
        // The task also ends with the runtime of the node, which then stops the node.
        shutdown.task.closed().await;
        self.stopped().await;
    }

    pub(crate) async fn run_shutdown(self: &Arc<Self>, hooks: impl Future<Output = ()>) {
        let shutdown = self.lifecycle.shutdown().expect("only its task runs the shutdown");
        let mut schedule = Schedule::new(now(), shutdown.deadline, self.config.shutdown_timeout);
        self.prepare(hooks, shutdown.deadline).await;
        self.stop_taking_work().await;
        self.mailboxes.actors.reject_calls();
        let finish_by = schedule.begin_finish(now());
        let finished = async {
            tokio::select! {
                biased;
                cut = self.finish_work(finish_by) => self.lifecycle.cut_handlers.store(cut, Ordering::Relaxed),
                // The process may be about to exit, so the saves of the later phases are more urgent.
                () = shutdown.callers.closed() => {}
            }
        };
        tokio::join!(biased; finished, self.wait_until(finish_by, self.last_messages_arrived()));
        self.wait_until(finish_by, self.lifecycle.hand_overs.closed()).await;
        self.stop_actors(schedule.stop_actors(now())).await;
        self.hand_over(schedule).await;
        self.close(schedule).await;
    }

    /// Stops a node that its peers no longer accept, after its running handlers.
    pub(super) async fn stop_superseded(self: &Arc<Self>) {
        self.stop_taking_work().await;
        let by = now() + self.config.shutdown_timeout;
        self.finish_work(by).await;
        self.command(Command::Stop { by, step_timeout: CLOSING_STEP });
    }

    /// Skips all phases before the last one.
    pub(crate) fn stop_now(&self) {
        self.lifecycle.list_as_stopping();
        self.lifecycle.enter(Phase::Drained, now());
        self.command(Command::Stop { by: now() + self.config.shutdown_timeout, step_timeout: CLOSING_STEP });
    }

    async fn prepare(&self, hooks: impl Future<Output = ()>, deadline: Instant) {
        tokio::join!(biased; hooks, self.run_phase(Phase::Prepare, deadline));
    }

    /// Resigns first, so that a singleton has its name for as long as it leads.
    async fn stop_taking_work(self: &Arc<Self>) {
        self.resign_all().await;
        self.withdraw(Withdrawal::Application).await;
    }

    async fn withdraw(&self, withdrawal: Withdrawal) {
        self.query(|done| DirectoryCommand::Withdraw { withdrawal, done }).await;
    }

    async fn finish_work(&self, deadline: Instant) -> usize {
        if self.has_stopped() {
            return self.methods.running_for_application();
        }
        self.lifecycle.enter(Phase::Finish, deadline);
        let running = self.methods.running_for_application() + self.busy_actors().len();
        if running > 0 {
            tracing::info!(target: target::NODE, handlers = running, "draining");
        }
        self.run_phase(Phase::Finish, deadline).await;
        let finished = async {
            self.methods.drained().await;
            self.actors_drained().await;
        };
        if self.wait_until(deadline, finished).await {
            return 0;
        }
        let actors = self.busy_actors();
        let handlers = self.methods.running_for_application() + actors.len();
        if handlers > 0 {
            let methods = self.methods.busy_methods();
            let actors: BTreeSet<_> = actors.into_iter().into_tree();
            tracing::warn!(target: target::NODE, handlers, ?methods, ?actors, "handlers still running at shutdown timeout");
        }
        handlers
    }

    async fn hand_over(&self, schedule: Schedule) {
        self.run_phase(Phase::HandOver, schedule.hand_over(now())).await;
        self.run_phase(Phase::Flush, schedule.flush()).await;
        self.withdraw(Withdrawal::All).await;
        self.lifecycle.enter(Phase::Drained, now());
        self.wait_until(schedule.hand_over(now()), self.methods.ended(&[Work::Library])).await;
    }

    async fn close(&self, schedule: Schedule) {
        let by = schedule.deadline();
        let dial_by = by.max(schedule.flush().min(now() + CLOSING_STEP));
        self.wait_until(dial_by, self.dials_finished()).await;
        let deadline = schedule.closing(now());
        self.report_unread();
        self.command(Command::Stop { by, step_timeout: schedule.closing_step(now()) });
        self.stopped().await;
        let _ = timeout_at(deadline.min(now() + ACTOR_END_TIMEOUT).into(), self.actors_ended()).await;
        let _ = timeout_at(deadline.into(), self.lifecycle.duties_ended(Phase::Closing)).await;
        self.abandon_duties(Phase::Closing);
    }

    async fn run_phase(&self, phase: Phase, deadline: Instant) {
        self.lifecycle.enter(phase, deadline);
        if !self.wait_until(deadline, self.lifecycle.duties_ended(phase)).await {
            self.abandon_duties(phase);
        }
    }

    fn abandon_duties(&self, phase: Phase) {
        let work: BTreeSet<_> = self.lifecycle.abandon_duties(phase).into_iter().into_tree();
        if !work.is_empty() {
            tracing::warn!(target: target::NODE, ?phase, ?work, "work unfinished at shutdown timeout");
        }
    }

    /// Waits for a future while the node runs. Returns false at the deadline.
    async fn wait_until(&self, deadline: Instant, future: impl Future<Output = ()>) -> bool {
        let ended = async {
            tokio::select! {
                biased;
                () = self.stopped() => {}
                () = future => {}
            }
        };
        self.in_runtime(|| timeout_at(deadline.into(), ended)).await.is_ok()
    }
}
