//! The stop of a worker.

use std::future::pending;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::Worker;
use crate::BoxFuture;

/// Longest part of a drain that is not for the handlers.
const MAX_RETURN_TIME: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    Working,
    /// The node drains until this time. No more jobs start.
    Draining(Instant),
    /// The handlers are dropped. A host must confirm the last outcomes by this time.
    Returning(Instant),
    Ended,
}

pub(super) struct Stages<'a> {
    worker: &'a Worker,
    pub(super) current: Stage,
    next: BoxFuture<'a, Stage>,
}

impl<'a> Stages<'a> {
    pub(super) fn new(worker: &'a Worker) -> Self {
        Self { worker, current: Stage::Working, next: Box::pin(after(worker, Stage::Working)) }
    }

    /// Waits for the next stage. It is cancel safe.
    pub(super) async fn advance(&mut self) -> Stage {
        self.current = (&mut self.next).await;
        self.next = Box::pin(after(self.worker, self.current));
        self.current
    }
}

async fn after(worker: &Worker, stage: Stage) -> Stage {
    let is_dropped = worker.fatal_errors.closed();
    match stage {
        Stage::Working => tokio::select! {
            biased;
            deadline = worker.duty.due() => Stage::Draining(deadline),
            () = is_dropped => Stage::Returning(Instant::now() + worker.report_timeout),
        },
        Stage::Draining(deadline) => {
            let return_time = MAX_RETURN_TIME.min(deadline.saturating_duration_since(Instant::now()) / 5);
            let _ = tokio::time::timeout_at(deadline - return_time, is_dropped).await;
            Stage::Returning(deadline - return_time / 10)
        }
        Stage::Returning(deadline) => {
            sleep_until(deadline).await;
            Stage::Ended
        }
        Stage::Ended => pending().await,
    }
}
