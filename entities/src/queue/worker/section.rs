//! The task of a worker for one section.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use distribute::__companion::has_ended;
use distribute::NodeId;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep};

use super::Worker;
use super::call::Call;
use super::jobs::{DropCause, Event, Jobs};
use super::stage::{Stage, Stages};
use crate::BoxFuture;
use crate::error::explain;
use crate::queue::name::SectionKey;
use crate::queue::protocol::work::{Open, Outcome, REPORT, Report, Verdict};
use crate::queue::requests::Streams;
use crate::queue::stored::{Millis, Position};
use crate::queue::untyped::Untyped;
use crate::queue::{QueueError, TARGET};

/// Time after a call has ended or was refused.
const PAUSE_AFTER_END: Duration = Duration::from_millis(10);
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(1);

/// Time between two reports, which go to the hosts in turn.
const REPORT_INTERVAL: Duration = Duration::from_millis(400);

/// Maximum number of outcomes other than successes in a report, which keeps it small.
const MAX_REPORTED_FAILURES: usize = 16;

pub(super) async fn serve(worker: Arc<Worker>, section: SectionKey) {
    let mut task = Task {
        worker: &worker,
        section: &section,
        jobs: Jobs::new(&worker),
        stages: Stages::new(&worker),
        last_host: None,
    };
    while let Some(streams) = task.connect().await {
        task.last_host = Some(streams.host.clone());
        if Call::new(&worker, &mut task.jobs, &mut task.stages, streams).run().await.is_ok() {
            return;
        }
    }
}

struct Task<'a> {
    worker: &'a Worker,
    section: &'a SectionKey,
    jobs: Jobs<'a>,
    stages: Stages<'a>,
    last_host: Option<NodeId>,
}

/// The response to a report.
struct Answered {
    sent_at: Instant,
    /// The positions of its outcomes that are no successes.
    failures: Vec<Position>,
    verdict: Verdict,
}

impl Task<'_> {
    /// Opens the next call, and keeps the jobs meanwhile. Returns `None` if the worker ends.
    async fn connect(&mut self) -> Option<Streams> {
        let pause = if self.last_host.is_some() { PAUSE_AFTER_END } else { Duration::ZERO };
        let mut opening = pin!(open(self.worker, self.section, pause));
        let mut reports = FuturesUnordered::new();
        let mut next_report = Instant::now();
        let mut turn = 0;
        while self.needs_call() {
            self.jobs.settle();
            let has_jobs = !self.jobs.is_empty();
            if has_jobs && Instant::now() >= next_report {
                reports.extend(self.report(turn));
                next_report = Instant::now() + REPORT_INTERVAL;
                turn += 1;
            }
            tokio::select! {
                biased;
                stage = self.stages.advance() => if matches!(stage, Stage::Returning(_)) {
                    self.jobs.stop();
                },
                streams = &mut opening => return streams,
                Some(answered) = reports.next() => self.on_verdict(answered),
                event = self.jobs.next_event(has_jobs) => if matches!(event, Event::Tick { .. }) {
                    self.jobs.drop_expired(false);
                },
            }
        }
        None
    }

    fn needs_call(&self) -> bool {
        match self.stages.current {
            Stage::Working => true,
            Stage::Ended => false,
            _ => self.jobs.are_running() || !self.jobs.is_empty() && self.worker.consumer.requests.is_online(),
        }
    }

    /// The first turn is that of the last host, which knows why it has ended the call.
    fn report(&self, turn: usize) -> Option<BoxFuture<'static, Option<Answered>>> {
        let hosts = self.worker.consumer.requests.hosts();
        if hosts.is_empty() {
            return self.confirm_vacancy(turn);
        }
        let first = hosts.iter().position(|host| Some(host) == self.last_host.as_ref()).unwrap_or(0);
        let host = &hosts[(first + turn) % hosts.len()];
        let (announcement, outcomes) = self.jobs.announce();
        let (mut outcomes, mut failed): (Vec<_>, Vec<_>) =
            outcomes.into_iter().partition(|(_, outcome)| matches!(outcome, Outcome::Done));
        failed.truncate(MAX_REPORTED_FAILURES);
        let failures = failed.iter().map(|(position, _)| *position).collect();
        outcomes.append(&mut failed);
        let report = Report {
            section: self.section.key().clone(),
            consumer: self.worker.consumer.name.clone(),
            announcement,
            outcomes,
            absence: self.jobs.contact.elapsed().as_millis() as Millis,
            is_forwarded: false,
            causes: Vec::new(),
        };
        let sent_at = Instant::now();
        let call = self.worker.node()?.call(host, REPORT, report).timeout(self.jobs.min_grace).into_future();
        Some(Box::pin(async move { Some(Answered { sent_at, failures, verdict: call.await.ok()? }) }))
    }

    /// After the end of all hosts, any member would tell this node of the next one. Its response then counts as a verdict.
    fn confirm_vacancy(&self, turn: usize) -> Option<BoxFuture<'static, Option<Answered>>> {
        let node = self.worker.node().filter(|node| self.worker.consumer.requests.have_hosts_ended(node))?;
        let mut others = node.membership().members();
        others.retain(|member| member.id != self.worker.node && !has_ended(&node, &member.id));
        let live = Vec::from_iter(others.iter().filter(|member| member.state.is_live()));
        let witness = if others.is_empty() { node.name() } else { live[turn.checked_rem(live.len())?].id.name() };
        let ping = node.ping(witness).timeout(self.jobs.min_grace).into_future();
        let answered = Answered { sent_at: Instant::now(), failures: Vec::new(), verdict: Verdict::Vacant };
        Some(Box::pin(async move { ping.await.ok().map(|_| answered) }))
    }

    fn on_verdict(&mut self, answered: Option<Answered>) {
        let Some(Answered { sent_at, failures, verdict }) = answered.filter(|it| it.sent_at >= self.jobs.contact)
        else {
            return;
        };
        match verdict {
            Verdict::Accepted(refused) => {
                self.jobs.contact = sent_at;
                self.jobs.drop_handlers(&refused, DropCause::Revoked);
                // A success stays until the section has saved it, and therefore refuses it.
                self.jobs.forget(refused.into_iter().chain(failures));
            }
            Verdict::Vacant => self.jobs.vacant_at = self.jobs.vacant_at.max(Some(sent_at)),
            Verdict::CutOff => {
                tracing::debug!(target: TARGET, section = %self.section, "worker is cut off from the host");
                self.jobs.vacant_at = None;
                self.jobs.drop_expired(true);
            }
        }
    }
}

/// Returns `None` if the worker cannot continue.
async fn open(worker: &Worker, section: &SectionKey, pause: Duration) -> Option<Streams> {
    let Untyped { requests, queue, name } = &*worker.consumer;
    let open = || Open {
        section: section.key().clone(),
        consumer: name.clone(),
        max_attempts: worker.settings.max_attempts,
        max_message_size: requests.max_message_size(),
        age: Some(worker.started.elapsed().as_millis() as Millis),
        knows_welcome: true,
    };
    sleep(pause).await;
    loop {
        match requests.open(section, &open, 2 * requests.default_timeout()).await {
            Ok(streams) => return Some(streams),
            Err(error) if error == QueueError::shutdown() => return None,
            Err(error)
                if requests.is_of_guest()
                    || matches!(error, QueueError::TooManyConsumers(_) | QueueError::ConsumerRemoved) =>
            {
                let _ = worker.fatal_errors.send(error);
                return None;
            }
            Err(error) if worker.may_warn() => {
                tracing::warn!(target: TARGET, queue, consumer = name, error = explain(&error), "worker cannot reach its queue");
            }
            Err(_) => {}
        }
        sleep(PAUSE_AFTER_FAILURE).await;
    }
}
