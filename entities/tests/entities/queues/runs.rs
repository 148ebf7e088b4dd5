//! Workers that record when their handlers start and end.

use std::mem::DropGuard;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use distribute_entities::QueueError;
use distribute_entities::queue::Consumer;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::DONE;

#[derive(Clone, Copy, Debug)]
pub(super) struct Run {
    pub(super) value: u64,
    pub(super) started: Instant,
    /// Also set if the handler is dropped.
    pub(super) ended: Option<Instant>,
}

#[derive(Clone, Default)]
pub(super) struct Runs(Arc<Mutex<Vec<Run>>>);

impl Runs {
    /// Starts a worker whose jobs take this long.
    pub(super) fn work(&self, consumer: &Consumer<u64>, time: Duration) -> JoinHandle<Result<(), QueueError>> {
        let runs = self.clone();
        tokio::spawn(consumer.run(async move |job| {
            let at = runs.add(job.value);
            let _end = DropGuard::new((), |()| runs.0.lock().unwrap()[at].ended = Some(Instant::now()));
            sleep(time).await;
            DONE
        }))
    }

    fn add(&self, value: u64) -> usize {
        let mut runs = self.0.lock().unwrap();
        runs.push(Run { value, started: Instant::now(), ended: None });
        runs.len() - 1
    }

    pub(super) fn all(&self) -> Vec<Run> {
        self.0.lock().unwrap().clone()
    }

    pub(super) fn values(&self) -> Vec<u64> {
        self.all().iter().map(|run| run.value).collect()
    }

    pub(super) async fn started(&self, count: usize) {
        kit::until("the jobs have started", || self.all().len() >= count).await;
    }

    #[track_caller]
    pub(super) fn assert_no_overlap(&self) {
        let runs = self.all();
        for (at, run) in runs.iter().enumerate() {
            for earlier in runs[..at].iter().filter(|earlier| earlier.value == run.value) {
                assert!(
                    earlier.ended.is_some_and(|ended| ended <= run.started),
                    "oracle: {earlier:?} overlaps {run:?}"
                );
            }
        }
    }
}
