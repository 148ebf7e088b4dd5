//! A worker: one task for each section of its queue, and the room for jobs that these tasks share.
//!
//! | file | work |
//! |---|---|
//! | `section` | the task: opens one call after another, and reports to any host between them |
//! | `call` | takes jobs, and sends their outcomes |
//! | `jobs` | keeps the jobs of the section until their outcomes are saved, or until their grace ends |
//! | `job` | runs one handler |
//! | `room` | limits the jobs that run together |
//! | `stage` | follows the stop of the worker |

mod call;
mod job;
mod jobs;
mod room;
mod section;
mod stage;

use std::error::Error;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use distribute::__companion::{Duty, Phase, add_duty};
use distribute::error::CodecError;
use distribute::message::Envelope;
use distribute::{Node, NodeId};
use tokio::sync::{RwLock, mpsc, watch};
use tokio::time::Instant;

use self::room::Rooms;
use super::item::MessageId;
use super::name::SectionKey;
use super::stored::WorkerId;
use super::untyped::Untyped;
use super::{Job, QueueError};
use crate::BoxFuture;
use crate::shards::WarningLimit;

const MAX_CONCURRENCY: usize = 65_536;

type Work = BoxFuture<'static, Result<(), Box<dyn Error + Send + Sync>>>;

/// Decodes a message, and calls the handler of the user.
pub(super) type Handler = Arc<dyn Fn(Job<Envelope>, Option<&Node>) -> Result<Work, CodecError> + Send + Sync>;

#[derive(Clone, Copy, Debug)]
pub(super) struct Settings {
    pub(super) concurrency: usize,
    pub(super) max_attempts: Option<u32>,
    pub(super) timeout: Duration,
}

impl Default for Settings {
    fn default() -> Self {
        Self { concurrency: 16, max_attempts: Some(20), timeout: Duration::from_secs(300) }
    }
}

impl Settings {
    fn validate(&self) -> Result<(), QueueError> {
        let rules = [
            ((1..=MAX_CONCURRENCY).contains(&self.concurrency), "`concurrency` must be between 1 and 65,536"),
            (self.max_attempts != Some(0), "`attempts` must not be 0"),
            (!self.timeout.is_zero(), "`timeout` must not be 0"),
        ];
        rules.iter().find(|(holds, _)| !holds).map_or(Ok(()), |(_, rule)| Err(QueueError::InvalidSetting(rule)))
    }
}

/// The workers of a node.
#[derive(Default)]
pub(super) struct Workers {
    /// Each worker has a receiver until its calls have ended.
    running: watch::Sender<()>,
    /// Suspects share it, and a message that runs alone has it for itself. One crash thus counts against only one message.
    suspects: Arc<RwLock<()>>,
}

impl Workers {
    pub(super) async fn ended(&self) {
        self.running.closed().await;
    }
}

struct Worker {
    id: WorkerId,
    node: NodeId,
    started: Instant,
    consumer: Arc<Untyped>,
    settings: Settings,
    handler: Handler,
    rooms: Rooms,
    /// Grace of a job that has just started, on a short path.
    min_grace: Duration,
    /// The last host that a call has given up, and the time of that.
    unresponsive: Mutex<Option<(NodeId, Instant)>>,
    /// Lets a drain wait until the calls have ended.
    duty: Duty,
    _running: watch::Receiver<()>,
    /// Time in which a host must confirm the last outcomes.
    report_timeout: Duration,
    /// Is closed when the future of the user is dropped.
    fatal_errors: mpsc::UnboundedSender<QueueError>,
    warnings: WarningLimit,
    failed_jobs: AtomicU64,
}

/// The calls have tasks of their own, so that they end in good order after the future is dropped.
pub(super) fn run(
    consumer: Untyped,
    settings: Settings,
    handler: Handler,
) -> BoxFuture<'static, Result<(), QueueError>> {
    Box::pin(async move {
        settings.validate()?;
        consumer.checked_name()?;
        let (fatal_errors, mut errors) = mpsc::unbounded_channel();
        start(consumer, settings, handler, fatal_errors);
        errors.recv().await.map_or(Ok(()), Err)
    })
}

fn start(consumer: Untyped, settings: Settings, handler: Handler, fatal_errors: mpsc::UnboundedSender<QueueError>) {
    let Some(node) = consumer.requests.node().upgrade() else { return };
    let workers = node.extension(Workers::default);
    let subject = format!("worker of {} for {}", consumer.queue, consumer.name);
    let Some(duty) = add_duty(&node, Phase::Prepare, &subject) else { return };
    let worker = Arc::new(Worker {
        id: WorkerId(MessageId::random()),
        node: node.id(),
        started: Instant::now(),
        consumer: Arc::new(consumer),
        settings,
        handler,
        rooms: Rooms::new(settings.concurrency, workers.suspects.clone()),
        min_grace: node.config().connection.liveness_timeout / 2,
        unresponsive: Mutex::default(),
        duty,
        _running: workers.running.subscribe(),
        report_timeout: node.config().shutdown_timeout,
        fatal_errors,
        warnings: WarningLimit::default(),
        failed_jobs: AtomicU64::new(0),
    });
    for section in SectionKey::all(&worker.consumer.queue) {
        tokio::spawn(section::serve(worker.clone(), section));
    }
}

impl Worker {
    fn node(&self) -> Option<Node> {
        self.consumer.requests.node().upgrade()
    }

    fn may_warn(&self) -> bool {
        self.warnings.allows(self.started.elapsed())
    }
}
