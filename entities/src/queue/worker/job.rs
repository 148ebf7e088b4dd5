//! One run of a handler.

use crate::error::decoder_error;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use distribute::error::CodecError;
use distribute::message::Envelope;
use distribute::trace::TraceId;
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::Instrument;

use super::{Handler, Worker};
use crate::queue::cause::{Cause, UNDECODABLE};
use crate::queue::item::Item;
use crate::queue::job::{Decided, Decision};
use crate::queue::protocol::work::{Outcome, Run};
use crate::queue::sending::{JOB, RunningJob};
use crate::queue::stored::{Position, delay_millis};
use crate::queue::untyped::Untyped;
use crate::queue::{Job, TARGET};

/// Runs a handler in its own task, so that the timeout also applies if it blocks its thread. Dropping the future cancels it.
pub(super) async fn supervise(
    worker: &Worker,
    Run { position, attempt }: Run,
    item: Item,
    header: Result<Envelope, CodecError>,
    room: OwnedSemaphorePermit,
) -> (Position, Outcome) {
    let running = worker.duty.start_job();
    let trace = item.trace();
    let Item { id, key, body, .. } = item;
    let job = header.map(|header| Job { value: header.with_body(body), key: key.clone(), id, position, attempt });
    let running_job = RunningJob { consumer: worker.consumer.clone(), key: key.clone(), position };
    let work = JOB.scope(running_job, handle(worker.consumer.clone(), worker.handler.clone(), job));
    let mut task = JoinSet::new();
    task.spawn(async move {
        let _room = room;
        match trace {
            Some(trace) => trace.scope(work).await,
            None => work.await,
        }
    });
    let limit = worker.settings.timeout;
    let outcome = match timeout(limit, task.join_next()).await.map(|joined| joined.expect("it has one task")) {
        Ok(Ok(Ok(outcome))) => outcome,
        Ok(Ok(Err(error))) => Outcome::Undecodable(format!("{UNDECODABLE}: {}", decoder_error(&error))),
        // The runtime stops.
        Ok(Err(error)) if error.is_cancelled() => Outcome::FailedWith(Cause::Error, error.to_string()),
        Ok(Err(panic)) => Outcome::FailedWith(Cause::Panic, panic.to_string()),
        Err(_) => Outcome::FailedWith(Cause::Timeout, format!("the handler has not ended within {limit:?}")),
    };
    running.finish();
    let outcome = outcome.shortened();
    if let Some(error) = outcome.error() {
        let total = worker.failed_jobs.fetch_add(1, Ordering::Relaxed) + 1;
        if worker.may_warn() {
            let Untyped { queue, name, .. } = &*worker.consumer;
            tracing::warn!(target: TARGET, queue, consumer = name, ?key, %id, attempt, total, error, "job failed");
        }
    }
    (position, outcome)
}

async fn handle(
    consumer: Arc<Untyped>,
    handler: Handler,
    job: Result<Job<Envelope>, CodecError>,
) -> Result<Outcome, CodecError> {
    let job = job?;
    let span = tracing::info_span!(
        target: "distribute::call",
        "job",
        queue = consumer.queue,
        consumer = consumer.name,
        key = &*job.key,
        trace_id = TraceId::current().map(tracing::field::display),
    );
    let work = span.in_scope(|| handler(job, consumer.requests.node().upgrade().as_ref()))?;
    let Err(error) = work.instrument(span).await else { return Ok(Outcome::Done) };
    let Decided { text, decision } = Decided::of(&*error);
    Ok(match decision {
        Some(Decision::Permanent) => Outcome::FailedForGood(format!("failed for good: {text}")),
        Some(Decision::RetryAfter(delay)) => Outcome::Postponed(delay_millis(delay)),
        None => Outcome::FailedWith(Cause::Error, text),
    })
}
