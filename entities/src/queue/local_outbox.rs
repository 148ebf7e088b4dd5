//! An outbox in a store of the sender's own.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use distribute::__companion::{Duty, Phase, add_duty, is_reopened};
use distribute::{Bytes, Effect, Message, Node};
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, timeout_at};

use super::outbox::{Outbox, within};
use super::outgoing::Outgoing;
use super::requests::Requests;
use super::sending::Destination;
use super::{OutboxStats, Queue, QueueError, RefusedMessage, Sending};
use crate::BoxFuture;
use crate::error::{StoreError, explain};
use crate::shards::Epochs;
use crate::store::{
    Cause, Change, Checkpoint, DynStore, RecordWrite, SaveOutcome, Store, WriteFailure, repeat_write, shard_row,
    try_records,
};

pub(super) const KIND: &str = "distribute.outbox";

/// Names the outbox in the log of a shutdown.
const SUBJECT: &str = "local outbox";

/// The only shard. Each `open` starts an epoch of it, which orders the records of all runs.
const SHARD: u16 = 0;

/// A sequence has the epoch above these bits, so that two outboxes of a store never choose the same name.
const SEQUENCE_BITS: u32 = 36;

/// Remaining time that a send needs to repeat its save.
const RETRY_TIME: Duration = Duration::from_millis(500);

/// Stores messages on the sending machine, and forwards them whenever their queues are reachable. Cheap to clone.
///
/// It forwards until its last clone is dropped, and continues when the store is opened again. Each sender needs its own store,
/// usually a file of `SqliteStore`. The messages to one key keep the order in which their sends have ended.
/// A shutdown of the node waits for the messages whose queues it reaches.
///
/// Ids are random, so a new or restored file suppresses no message. A restored file sends its old messages again, which a queue
/// ignores only while it [remembers their ids](Sending::id).
///
/// If the forwarding is interrupted, the outbox sends its last messages again. Each [section](crate::queue#sections) of
/// a queue remembers the ids of these messages for 30 days, for up to 1,024 outboxes, so they are still stored only
/// once.
///
/// A message that cannot be forwarded for a lasting reason stays in the outbox: see [`refused`](Self::refused).
#[derive(Clone)]
pub struct LocalOutbox(Arc<Opened>);

struct Opened {
    store: Arc<dyn DynStore>,
    outbox: Arc<Outbox>,
    requests: Requests,
    epoch: u64,
    sequence: AtomicU64,
    /// Each running save has a receiver.
    saves: watch::Sender<()>,
    /// Reason why it no longer forwards.
    end: watch::Receiver<Option<QueueError>>,
    /// Dropping it ends the task.
    _is_open: oneshot::Sender<()>,
}

/// Forwards the messages, and follows the shutdown of the node.
struct Task {
    store: Arc<dyn DynStore>,
    outbox: Arc<Outbox>,
    saves: watch::Sender<()>,
    checkpoint: Checkpoint,
    ended: watch::Sender<Option<QueueError>>,
}

impl Task {
    /// A drained node has no duty, and still forwards.
    async fn run(self, duty: Option<Duty>, mut dropped: oneshot::Receiver<()>) {
        let Self { store, outbox, saves, checkpoint, ended } = self;
        // A shutdown drops the jobs and actors that own the outbox, and must still flush their messages.
        let unneeded = async {
            if let Some(duty) = duty {
                tokio::select! {
                    biased;
                    () = duty.reached(Phase::Prepare) => {}
                    _ = &mut dropped => return,
                }
                flush_when_due(duty, &saves, &outbox).await;
            }
            let _ = dropped.await;
        };
        let reason = tokio::select! {
            biased;
            () = unneeded => None,
            () = checkpoint.node_closes() => Some(QueueError::shutdown()),
            () = outbox.fenced.notified() => Some(QueueError::Displaced),
            () = outbox.clone().forward() => None,
        };
        ended.send_replace(reason);
        drop(outbox);
        checkpoint.run(store).await;
    }
}

async fn flush_when_due(duty: Duty, saves: &watch::Sender<()>, outbox: &Outbox) {
    let deadline = duty.due().await;
    let flushed = async {
        saves.closed().await;
        outbox.flushed().await;
    };
    if timeout_at(deadline, flushed).await.is_err() {
        // The node logs the duty that has not ended.
        duty.reached(Phase::Flush).await;
    }
}

impl Opened {
    /// The task has flushed during the drain, so a message of a later hook needs another flush.
    fn flush_if_reopened(self: &Arc<Self>) {
        let Some(node) = self.requests.node().upgrade().filter(is_reopened) else { return };
        let Some(duty) = add_duty(&node, Phase::HandOver, SUBJECT) else { return };
        let opened = self.clone();
        tokio::spawn(async move { flush_when_due(duty, &opened.saves, &opened.outbox).await });
    }
}

impl LocalOutbox {
    /// Opens the outbox in a store. The node need not be connected. The sends of an earlier outbox of that store then fail with
    /// [`QueueError::Displaced`].
    ///
    /// # Errors
    /// [`QueueError::Store`] if the store fails or lacks records, and `Displaced` if another outbox opens it at the same time.
    pub async fn open(node: &Node, store: impl Store) -> Result<Self, QueueError> {
        Self::open_boxed(node, Arc::new(store)).await
    }

    fn open_boxed(node: &Node, store: Arc<dyn DynStore>) -> BoxFuture<'_, Result<Self, QueueError>> {
        Box::pin(async move {
            try_records(&*store, KIND).await?;
            let epoch = start_epoch(&*store).await?;
            let epochs = Epochs::from([(SHARD, epoch)]);
            let outbox = Outbox::new(node, store.clone(), KIND, watch::channel(epochs).1);
            outbox.add_stored(vec![SHARD]).await?;

            let (ended, end) = watch::channel(None);
            let (_is_open, dropped) = oneshot::channel();
            let saves = watch::Sender::default();
            if let Some(checkpoint) = Checkpoint::new(node) {
                let task =
                    Task { store: store.clone(), outbox: outbox.clone(), saves: saves.clone(), checkpoint, ended };
                tokio::spawn(task.run(add_duty(node, Phase::HandOver, SUBJECT), dropped));
            } else {
                ended.send_replace(Some(QueueError::shutdown()));
            }
            let requests = Requests::of(node);
            Ok(Self(Arc::new(Opened {
                store,
                outbox,
                requests,
                epoch,
                sequence: AtomicU64::new(epoch << SEQUENCE_BITS),
                saves,
                end,
                _is_open,
            })))
        })
    }

    /// Like [`Queues::send`](super::Queues::send), but ends when the message is in the local store. It fails with
    /// [`QueueError::OutboxFull`] if 64 MiB wait for the queue.
    pub fn send<T: Message>(&self, queue: Queue<T>, key: impl fmt::Display, message: &T) -> Sending {
        Sending::encode(&self.0.requests, self.clone().into_destination(), &queue, &key, message)
    }

    fn into_destination(self) -> Destination {
        Destination::Outbox(Box::new(|outgoing, timeout| Box::pin(self.store(outgoing, timeout))))
    }

    /// Waits until the outbox is empty, without a time limit. [`stats`](Self::stats) names the reason for a delay.
    ///
    /// # Errors
    /// [`QueueError::Call`] if the node stops first, and [`QueueError::Displaced`]. The messages stay in the store.
    ///
    /// # Cancel safety
    /// Dropping the future has no effect.
    pub async fn flush(&self) -> Result<(), QueueError> {
        let emptied = async {
            self.0.saves.closed().await;
            self.0.outbox.emptied().await;
        };
        let mut end = self.0.end.clone();
        tokio::select! {
            biased;
            () = emptied => Ok(()),
            _ = end.changed() => Err(end.borrow().clone().unwrap_or_else(QueueError::shutdown)),
        }
    }

    /// Returns the size of the waiting messages, and the reason why they wait.
    ///
    /// The reason appears after the first failed attempt to forward them, which can take 15 s.
    pub fn stats(&self) -> OutboxStats {
        let stats = self.0.outbox.stats();
        let end = self.0.end.borrow().as_ref().map(|error| explain(error));
        OutboxStats { error: end.or(stats.error), ..stats }
    }

    /// Returns the messages that cannot be forwarded for a lasting reason, as far as the outbox has tried them since it was opened.
    ///
    /// For example, the gate of a guest may be unable to decode a message. Only the later messages of its key wait. The
    /// outbox keeps trying, so you can either correct the cause or [delete](Self::delete_refused) the message.
    pub fn refused(&self) -> Vec<RefusedMessage> {
        self.0.outbox.refused()
    }

    /// Deletes a refused message, so that the messages behind it continue. Does nothing if this outbox no longer has it.
    ///
    /// ```
    /// use distribute_entities::{LocalOutbox, QueueError};
    ///
    /// async fn delete_refused(outbox: &LocalOutbox) -> Result<(), QueueError> {
    ///     for message in outbox.refused() {
    ///         println!("deleting {:?} for {}: {}", message.key, message.queue, message.error);
    ///         outbox.delete_refused(&message).await?;
    ///     }
    ///     Ok(())
    /// }
    /// ```
    ///
    /// # Errors
    /// [`QueueError::Store`] or [`QueueError::Displaced`].
    ///
    /// # Cancel safety
    /// If the future is dropped, the message may still be deleted.
    pub async fn delete_refused(&self, message: &RefusedMessage) -> Result<(), QueueError> {
        self.0.outbox.delete_refused(message).await
    }

    async fn store(self, outgoing: Outgoing, timeout: Duration) -> Result<(), QueueError> {
        let Self(opened) = self;
        opened.outbox.check(&outgoing, opened.store.max_write_size())?;
        let sequence = opened.sequence.fetch_add(1, Ordering::Relaxed);
        let records = outgoing.into_records(SHARD, opened.epoch, sequence);
        let writes = [RecordWrite::without_state(SHARD, opened.epoch, records)];
        let running = opened.saves.subscribe();
        opened.flush_if_reopened();
        // In a task of its own, so that the message is also forwarded if the caller stops waiting.
        let saving = tokio::spawn(async move {
            let _running = running;
            let outcomes = save(&opened, &writes, timeout).await;
            if matches!(outcomes.as_deref(), Ok([SaveOutcome::Saved]) | Err(StoreError::Unavailable(_))) {
                opened.outbox.on_added(&writes[0].records);
            }
            outcomes
        });
        let saved = async { saving.await.map_err(|error| StoreError::Unavailable(error.to_string()))? };
        if within(timeout, saved).await? == [SaveOutcome::Saved] { Ok(()) } else { Err(QueueError::Displaced) }
    }
}

/// Repeats a write until its effect is known. The forwarder would not notice one that commits after its error.
async fn save(opened: &Opened, writes: &[RecordWrite], timeout: Duration) -> Result<Vec<SaveOutcome>, StoreError> {
    let started = Instant::now();
    let attempt = || async {
        let outcomes = opened.store.save_with_records(KIND, writes).await?;
        outcomes.into_iter().next().ok_or_else(|| StoreError::Unavailable("no result for a write".to_owned()))
    };
    let is_late = || started.elapsed() + RETRY_TIME >= timeout;
    let saved =
        repeat_write(opened.requests.node(), attempt, |error, _| error.effect() == Effect::NotDone || is_late()).await;
    let Err(WriteFailure { cause, effect }) = saved else { return Ok(vec![SaveOutcome::Saved]) };
    match cause {
        Cause::Store(error) if error.effect() == effect => Err(error),
        _ if effect == Effect::NotDone => Ok(vec![SaveOutcome::Fenced]),
        _ => Err(StoreError::Unavailable(format!("a write got no response, and its repetition has failed: {cause}"))),
    }
}

async fn start_epoch(store: &dyn DynStore) -> Result<u64, QueueError> {
    let name = shard_row(SHARD);
    let version = store.rows(KIND, &name).await?.first().map_or(0, |row| row.version);
    let swapped = store.swap(KIND, &[Change { name, version, value: Some(Bytes::from_static(&[0; 12])) }]).await?;
    if swapped == [true] { Ok(version + 1) } else { Err(QueueError::Displaced) }
}

impl fmt::Debug for LocalOutbox {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("LocalOutbox").field(&self.stats()).finish()
    }
}
