//! The log and the metrics of runs without a result. Each consumer and cause has at most one line per second.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fmt::Display;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use distribute::__companion::remember_warning;
use distribute::node::WeakNode;
use tokio::time::sleep;

use super::TARGET;
use crate::lock;

const INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Loss {
    /// A worker has dropped the handlers.
    Dropped,
    /// A host offers the messages again.
    Repeated,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Subject {
    loss: Loss,
    queue: String,
    consumer: String,
    cause: String,
}

/// The runs of each subject since its last line.
#[derive(Default)]
struct Unlogged(Mutex<BTreeMap<Subject, u64>>);

pub(super) fn record(node: &WeakNode, loss: Loss, queue: &str, consumer: &str, cause: &dyn Display, jobs: u64) {
    let Some(running) = node.upgrade().filter(|_| jobs > 0) else { return };
    let subject = Subject { loss, queue: queue.to_owned(), consumer: consumer.to_owned(), cause: cause.to_string() };
    #[cfg(feature = "metrics")]
    subject.count(running.name(), jobs);
    let unlogged = running.extension(Unlogged::default);
    match lock(&unlogged.0).entry(subject.clone()) {
        Entry::Occupied(mut waiting) => return *waiting.get_mut() += jobs,
        Entry::Vacant(vacant) => _ = vacant.insert(0),
    }
    subject.log(node, jobs);
    tokio::spawn(Follower { subject, node: node.clone(), unlogged }.run());
}

/// Logs the further runs of a subject, also if its runtime stops first.
struct Follower {
    subject: Subject,
    node: WeakNode,
    unlogged: Arc<Unlogged>,
}

impl Follower {
    async fn run(self) {
        loop {
            sleep(INTERVAL).await;
            let Some(jobs @ 1..) = lock(&self.unlogged.0).insert(self.subject.clone(), 0) else { return };
            self.subject.log(&self.node, jobs);
        }
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        let Some(jobs @ 1..) = lock(&self.unlogged.0).remove(&self.subject) else { return };
        self.subject.log(&self.node, jobs);
    }
}

impl Subject {
    fn log(&self, node: &WeakNode, jobs: u64) {
        let Self { loss, queue, consumer, cause } = self;
        let message = match loss {
            Loss::Dropped => "jobs dropped",
            Loss::Repeated => "jobs run again",
        };
        tracing::warn!(target: TARGET, queue, consumer, jobs, cause, "{message}");
        if let Some(node) = node.upgrade() {
            remember_warning(&node, message, &format!("{consumer} of {queue}"), &format!("{jobs}: {cause}"));
        }
    }

    #[cfg(feature = "metrics")]
    fn count(&self, node: &distribute::NodeName, jobs: u64) {
        use distribute::__companion::{Labels, Unit, describe_counter};

        let (name, help) = match self.loss {
            Loss::Dropped => ("distribute_queues_dropped_runs_total", "Handlers that this worker has dropped"),
            Loss::Repeated => ("distribute_queues_repeated_runs_total", "Runs without a result that this host repeats"),
        };
        let labels =
            Labels::of_node(module_path!(), node.as_str()).with("queue", &self.queue).with("consumer", &self.consumer);
        describe_counter(name, Unit::Count, help);
        labels.counter(name).increment(jobs);
    }
}
