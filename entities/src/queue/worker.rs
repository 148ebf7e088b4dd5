//! A worker: one call to each section of its queue, and the room for jobs that these calls share.

mod call;
mod job;

use std::error::Error;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use distribute::__companion::{Duty, Phase, add_duty};
use distribute::Node;
use distribute::error::CodecError;
use distribute::message::Envelope;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::{Instant, sleep};

use self::call::Call;
use super::name::SectionKey;
use super::protocol::Open;
use super::untyped::Untyped;
use super::{Job, QueueError, TARGET};
use crate::error::explain;
use crate::{BoxFuture, lock};

const MAX_CONCURRENCY: usize = 65_536;

/// Time after a call has ended or was refused.
const PAUSE_AFTER_END: Duration = Duration::from_millis(10);
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(1);

/// Longest part of a drain that is not for the handlers.
const MAX_RETURN_TIME: Duration = Duration::from_secs(2);

/// Minimum time between two warnings of a worker.
const WARNING_INTERVAL: Duration = Duration::from_secs(1);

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
    /// Is locked while a message runs alone, so that one crash counts against only one message.
    alone: Arc<tokio::sync::Mutex<()>>,
}

impl Workers {
    pub(super) async fn ended(&self) {
        self.running.closed().await;
    }
}

struct Worker {
    consumer: Arc<Untyped>,
    settings: Settings,
    handler: Handler,
    /// Has a permit for each further job.
    room: Arc<Semaphore>,
    alone: Arc<tokio::sync::Mutex<()>>,
    /// Lets a drain wait until the calls have ended.
    duty: Duty,
    _running: watch::Receiver<()>,
    /// Time in which a host must confirm the last outcomes.
    report_timeout: Duration,
    /// Is closed when the future of the user is dropped.
    fatal_errors: mpsc::UnboundedSender<QueueError>,
    next_warning: Mutex<Instant>,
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
        consumer: Arc::new(consumer),
        settings,
        handler,
        room: Arc::new(Semaphore::new(settings.concurrency)),
        alone: workers.alone.clone(),
        duty,
        _running: workers.running.subscribe(),
        report_timeout: node.config().shutdown_timeout,
        fatal_errors,
        next_warning: Mutex::new(Instant::now()),
    });
    for section in SectionKey::all(&worker.consumer.queue) {
        let open = Open {
            section: section.key().clone(),
            consumer: worker.consumer.name.clone(),
            max_attempts: settings.max_attempts,
            max_message_size: node.config().max_message_size as u64,
        };
        tokio::spawn(worker.clone().call_again_and_again(section, open));
    }
}

impl Worker {
    async fn call_again_and_again(self: Arc<Self>, section: SectionKey, open: Open) {
        let requests = &self.consumer.requests;
        let mut pause = Duration::ZERO;
        loop {
            let opening = async {
                sleep(pause).await;
                requests.open(&section, &open, 2 * requests.default_timeout()).await
            };
            let opened = tokio::select! {
                biased;
                () = self.drains() => return,
                () = self.fatal_errors.closed() => return,
                opened = opening => opened,
            };
            pause = if opened.is_ok() { PAUSE_AFTER_END } else { PAUSE_AFTER_FAILURE };
            match opened {
                Ok(streams) => Call::new(&self, streams).run().await,
                Err(error) if error == QueueError::shutdown() => return,
                Err(error @ QueueError::TooManyConsumers(_)) => _ = self.fatal_errors.send(error),
                Err(error) if requests.is_of_guest() => _ = self.fatal_errors.send(error),
                Err(error) if self.may_warn() => {
                    let Untyped { queue, name, .. } = &*self.consumer;
                    tracing::warn!(target: TARGET, queue, consumer = name, error = explain(&error), "worker cannot reach its queue");
                }
                Err(_) => {}
            }
        }
    }

    /// Also ends when the node is dropped.
    async fn drains(&self) {
        self.duty.due().await;
    }

    /// Waits until a drain has no more time for jobs. The rest of its phase is for their return to the hosts.
    async fn drain_timed_out(&self) {
        let time = self.duty.due().await.saturating_duration_since(Instant::now());
        sleep(time - MAX_RETURN_TIME.min(time / 5)).await;
    }

    fn may_warn(&self) -> bool {
        let mut next = lock(&self.next_warning);
        let now = Instant::now();
        let is_due = now >= *next;
        if is_due {
            *next = now + WARNING_INTERVAL;
        }
        is_due
    }
}
