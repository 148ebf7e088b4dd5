//! The I/O of an outbox. Each forwarder has a task that performs its outputs.

mod takeover;

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use distribute::Node;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::forwarder::{Input, Output};
use super::records::{Stored, removal};
use super::{Machine, Params, RefusedMessage, Situation};
use crate::error::{StoreError, explain};
use crate::queue::item::MessageId;
use crate::queue::name::SectionKey;
use crate::queue::outgoing::Outgoing;
use crate::queue::requests::Requests;
use crate::queue::{OutboxStats, QueueError, TARGET};
use crate::shards::Epochs;
use crate::store::{DynStore, Record, RecordRemoval, RecordScan};

const STORE_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct Outbox {
    /// Receivers learn when a forwarder must be started or woken, and when one pauses, waits or ends.
    machine: watch::Sender<Machine>,
    store: Arc<dyn DynStore>,
    kind: &'static str,
    epochs: watch::Receiver<Epochs>,
    requests: Requests,
    max_message_size: usize,
    /// Reports that the store has refused an epoch.
    pub(in crate::queue) fenced: Notify,
}

impl Outbox {
    pub(crate) fn new(
        node: &Node,
        store: Arc<dyn DynStore>,
        kind: &'static str,
        epochs: watch::Receiver<Epochs>,
    ) -> Arc<Self> {
        let requests = Requests::of(node);
        // A simulation thus repeats its pauses.
        let mut seed = DefaultHasher::new();
        (node.name().as_str(), kind).hash(&mut seed);
        let params = Params {
            is_of_guest: requests.is_of_guest(),
            timeout: requests.default_timeout(),
            id: MessageId::random(),
            seed: seed.finish(),
        };
        Arc::new(Self {
            machine: watch::Sender::new(Machine::new(params)),
            store,
            kind,
            epochs,
            requests,
            max_message_size: node.config().max_message_size,
            fenced: Notify::new(),
        })
    }

    /// Checks that the messages are valid, and that a save of `max_size` bytes and the outbox have room for them.
    pub(crate) fn check(&self, outgoing: &Outgoing, max_size: usize) -> Result<(), QueueError> {
        self.machine.borrow().check(outgoing, max_size)
    }

    /// Starts to forward records that the store has, or may have.
    pub(crate) fn on_added(&self, records: &[Record]) {
        self.machine.send_if_modified(|machine| machine.on_added(records));
    }

    pub(crate) fn stats(&self) -> OutboxStats {
        self.machine.borrow().stats()
    }

    pub(crate) fn refused(&self) -> Vec<RefusedMessage> {
        self.machine.borrow().refused()
    }

    pub(crate) async fn delete_refused(&self, message: &RefusedMessage) -> Result<(), QueueError> {
        let epochs = self.epochs.borrow().clone();
        let record = self.read(&message.scan()).await?.into_iter().find(|record| message.is_in(record));
        if let Some(record) = &record {
            self.remove(&[removal(record, &epochs)]).await?;
        }
        self.machine.send_modify(|machine| machine.on_deleted(message, record.as_ref()));
        Ok(())
    }

    pub(in crate::queue) async fn emptied(&self) {
        self.until(Machine::is_empty).await;
    }

    /// Waits until each message is forwarded, or waits after a failure. Does not wait on a node that is offline, because the store
    /// keeps the messages.
    pub(crate) async fn flushed(&self) {
        if self.requests.is_online() {
            self.until(Machine::is_flushed).await;
        }
    }

    async fn until(&self, condition: impl FnMut(&Machine) -> bool) {
        let _ = self.machine.subscribe().wait_for(condition).await;
    }

    pub(crate) async fn forward(self: Arc<Self>) {
        let mut tasks = JoinSet::new();
        loop {
            self.until(Machine::has_new_forwarders).await;
            while tasks.try_join_next().is_some() {}
            let mut sections = Vec::new();
            self.machine.send_modify(|machine| sections = machine.start_forwarders());
            for section in sections {
                tasks.spawn(Task { outbox: self.clone(), section, has_ended: false }.run());
            }
        }
    }

    async fn read(&self, scan: &RecordScan) -> Result<Vec<Record>, StoreError> {
        if scan.shards.is_empty() {
            return Ok(Vec::new());
        }
        within(STORE_TIMEOUT, self.store.scan_records(self.kind, scan)).await
    }

    async fn remove(&self, removals: &[RecordRemoval]) -> Result<(), QueueError> {
        let passed = within(STORE_TIMEOUT, self.store.remove_records(self.kind, removals)).await?;
        if passed == vec![true; removals.len()] { Ok(()) } else { Err(QueueError::Displaced) }
    }
}

/// The task of one forwarder.
struct Task {
    outbox: Arc<Outbox>,
    section: SectionKey,
    has_ended: bool,
}

impl Task {
    async fn run(mut self) {
        let mut input = Input::Woken;
        while let Some(next) = self.perform(self.handle(input)).await {
            input = next;
        }
        self.has_ended = true;
    }

    fn handle(&self, input: Input) -> Output {
        let Self { outbox, section, .. } = self;
        let max_request_size = outbox.max_message_size.min(outbox.store.max_write_size());
        let mut handled = None;
        let epochs = outbox.epochs.borrow();
        outbox.machine.send_if_modified(|machine| {
            let situation = Situation { now: Instant::now().into_std(), epochs: &epochs, max_request_size };
            let (output, _) = handled.insert(machine.handle(section, input, situation));
            matches!(output, Output::Pause(_) | Output::Wait(_) | Output::End)
        });
        drop(epochs);
        let (output, first_error) = handled.expect("the closure has run");
        if let Some(error) = first_error.filter(|error| *error != QueueError::shutdown()) {
            tracing::warn!(target: TARGET, kind = outbox.kind, queue = section.queue(), error = explain(&error), "outbox cannot forward messages");
        }
        output
    }

    async fn perform(&self, output: Output) -> Option<Input> {
        let Self { outbox, section, .. } = self;
        let input = match output {
            Output::Scan(scan) => {
                let records = outbox.read(&scan).await;
                Input::Scanned(records.map(|records| records.into_iter().map(Stored::decode).collect()))
            }
            Output::Ask { command, timeout } => {
                Input::Done(outbox.requests.ask(section, command, timeout).await.map(drop))
            }
            Output::Remove(removals) => {
                let result = outbox.remove(&removals).await;
                if result == Err(QueueError::Displaced) {
                    outbox.fenced.notify_one();
                }
                Input::Done(result)
            }
            Output::Pause(delay) => {
                sleep(delay).await;
                Input::Woken
            }
            Output::Wait(until) => {
                let _ = timeout_at(until.into(), outbox.until(|machine| !machine.holds_back_all(section))).await;
                Input::Woken
            }
            Output::End => return None,
        };
        Some(input)
    }
}

impl Drop for Task {
    /// A host that returns after a drain continues with its forwarders. After a panic, a new task would only repeat it.
    fn drop(&mut self) {
        if !self.has_ended && !std::thread::panicking() {
            self.outbox.machine.send_modify(|machine| machine.on_interrupted(&self.section));
        }
    }
}

/// Runs an operation of a store with a time limit.
pub(in crate::queue) async fn within<T>(
    limit: Duration,
    operation: impl Future<Output = Result<T, StoreError>>,
) -> Result<T, StoreError> {
    timeout(limit, operation).await.map_err(|_| StoreError::Unavailable(format!("no response within {limit:?}")))?
}
