//! The task of one lane of an outbox.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use distribute::__companion::{Backoff, BackoffPolicy};
use distribute::Effect;
use distribute::error::CallError;
use tokio::time::{Instant, timeout_at};

use super::obstacles::{Obstacle, RefusedMessage};
use super::reader::{Limits, Next, Reader};
use super::waiting::Waiting;
use super::{AFTER_FAILURE, Lane, Outbox};
use crate::error::explain;
use crate::queue::item::{GUEST_PAGE_LEN, Items, MessageId, PAGE_LEN};
use crate::queue::name::SectionKey;
use crate::queue::protocol::{Command, Options, Source};
use crate::queue::stored::{HoldId, Millis};
use crate::queue::{QueueError, TARGET};
use crate::shards::Epochs;

const AFTER_REFUSAL: BackoffPolicy = BackoffPolicy { longest: Duration::from_secs(30), ..AFTER_FAILURE };

/// Bytes of a lane for each further millisecond before a key is tried again. The reader passes its records after each try.
const PASSED_SIZE_PER_MILLI: u64 = 16 << 10;

/// Limit for the time of one request, which doubles after each timeout.
const MAX_TIMEOUT: Duration = Duration::from_secs(1800);

/// Time in which a host appends the delayed messages that are due, and thus makes room for others.
const RELEASE_TIME: Duration = Duration::from_secs(1);

/// Size of the first batch, in bytes. It doubles with each success, so a slow path is not flooded.
const FIRST_BATCH_SIZE: usize = 16 << 10;

pub(super) struct Forwarder {
    outbox: Arc<Outbox>,
    section: SectionKey,
    epochs: Epochs,
    reader: Reader,
    batch: Limits,
    timeout: Duration,
    /// One for each sort of obstacle.
    retries: [Retry; 2],
    /// The last delayed message for each shard and length of a delay. A faster request must not let the next one pass it.
    last_delayed: BTreeMap<(u16, Millis), LastDelayed>,
    /// Lets the section keep the ids of `unremoved`.
    hold: HoldId,
    /// Names and shards of the records that were sent, and that this or another outbox may send again.
    unremoved: BTreeMap<String, u16>,
    /// A hold whose records are removed.
    released: Option<HoldId>,
}

struct LastDelayed {
    name: String,
    /// Latest time at which it is due in the queue.
    due: Instant,
}

/// The tries of blocked messages, one at a time.
struct Retry {
    backoff: Backoff,
    /// `None` while there is no such message.
    due: Option<Instant>,
    previous: Option<RefusedMessage>,
}

impl Forwarder {
    pub(super) fn new(outbox: Arc<Outbox>, section: SectionKey) -> Self {
        let retry =
            |policy| Retry { backoff: Backoff::of_weak(outbox.requests.node(), policy), due: None, previous: None };
        Self {
            timeout: outbox.requests.default_timeout(),
            epochs: Epochs::new(),
            reader: Reader::new(outbox.clone(), section.clone()),
            batch: Limits { len: PAGE_LEN, size: FIRST_BATCH_SIZE },
            retries: [retry(AFTER_REFUSAL), retry(AFTER_FAILURE)],
            last_delayed: BTreeMap::new(),
            hold: HoldId(MessageId::random()),
            unremoved: BTreeMap::new(),
            released: None,
            outbox,
            section,
        }
    }

    pub(super) async fn run(mut self) {
        let mut failures = 0u32;
        loop {
            match self.step().await {
                Ok(true) => failures = 0,
                Ok(false) if self.try_end().await => return,
                Ok(false) => self.wait_while_blocked().await,
                Err(error) => {
                    let is_refused = self.outbox.requests.is_of_guest() && error.is_permanent();
                    let policy = if is_refused { AFTER_REFUSAL } else { AFTER_FAILURE };
                    let pause = Backoff::of_weak(self.outbox.requests.node(), policy).after(failures).wait(&error);
                    failures = failures.saturating_add(1);
                    self.on_failure(error);
                    pause.await;
                }
            }
        }
    }

    fn with_lane<T>(&self, change: impl FnOnce(&mut Lane) -> T) -> T {
        self.outbox.with_lane(&self.section, change)
    }

    /// Returns false if the lane has no records to send.
    async fn step(&mut self) -> Result<bool, QueueError> {
        let epochs = self.outbox.epochs.borrow().clone();
        let has_other_shards = epochs != self.epochs;
        if has_other_shards
            && let Err(error) = self.outbox.resume(&epochs).await
            && !error.is_permanent()
        {
            return Err(error.into());
        }
        self.epochs = epochs;
        for obstacle in [Obstacle::Lasting, Obstacle::Full] {
            if has_other_shards {
                self.with_lane(|lane| lane.unblock_all(obstacle));
            }
            self.retry_if_due(obstacle).await?;
        }
        if self.reader.only_due_until.take_if(|until| *until <= Instant::now()).is_some() {
            self.batch.size = 1;
            self.with_lane(|lane| lane.read_from(""));
        }
        self.batch.len = self.batch.len.min(if self.outbox.requests.is_of_guest() { GUEST_PAGE_LEN } else { PAGE_LEN });
        self.batch.size = self.batch.size.min(self.reader.max_size());
        match self.read().await? {
            Next::Batch(batch) => self.forward_or_block(&batch).await.map(|()| true),
            Next::Damaged(record, error) => {
                self.block(Obstacle::Lasting, RefusedMessage::new(&self.section, &record, None, error.into()))?;
                Ok(false)
            }
            Next::Nothing => Ok(false),
        }
    }

    async fn read(&mut self) -> Result<Next, QueueError> {
        let next = self.reader.next(&self.epochs, self.batch).await?;
        let Next::Batch(batch) = &next else { return Ok(next) };
        let has_waited = self.prepare_delays(batch).await?;
        // A message that was added meanwhile may be due before the delayed ones.
        if has_waited && self.with_lane(|lane| lane.unread.is_some()) {
            return Ok(self.reader.again(&self.epochs, self.batch).await?);
        }
        Ok(next)
    }

    /// A delay starts when its request arrives, so an empty request first waits for a gate, a host and the store. Returns
    /// whether the batch has needed that.
    async fn prepare_delays(&self, batch: &[Waiting]) -> Result<bool, QueueError> {
        if self.remaining_delays(batch).is_empty() {
            return Ok(false);
        }
        let no_change = Command::Release(HoldId(MessageId::random()));
        match self.outbox.requests.ask(&self.section, no_change, self.timeout).await {
            // The batch meets an obstacle again, and then records it.
            Err(error) if Obstacle::of(&error).is_none() => Err(error),
            _ => Ok(true),
        }
    }

    async fn forward_or_block(&mut self, batch: &[Waiting]) -> Result<(), QueueError> {
        let has_early = batch.iter().any(|waiting| self.outbox.remaining(waiting) > 0);
        let Err(error) = self.forward(batch).await else {
            if has_early {
                self.with_lane(|lane| lane.delay_error = None);
            }
            self.batch = Limits { len: 2 * self.batch.len, size: FIRST_BATCH_SIZE.max(2 * self.batch.size) };
            return Ok(());
        };
        if has_early && matches!(error, QueueError::TooManyDelayed(_) | QueueError::Full { .. }) {
            self.keep_delayed(error);
            return Ok(());
        }
        let Some(obstacle) = Obstacle::of(&error) else { return Err(error) };
        // The refusal of a batch does not name its message.
        self.batch.len = 1;
        let [Waiting { record, item, .. }] = batch else { return Ok(()) };
        self.block(obstacle, RefusedMessage::new(&self.section, record, Some(item.key.clone()), error))
    }

    /// A message that is not due holds up no other one, so it is no obstacle.
    fn keep_delayed(&mut self, error: QueueError) {
        self.warn_once(&error);
        self.reader.only_due_until = Some(Instant::now() + RELEASE_TIME);
        self.with_lane(|lane| {
            lane.error = None;
            lane.delay_error = Some(error);
        });
    }

    fn block(&mut self, obstacle: Obstacle, message: RefusedMessage) -> Result<(), QueueError> {
        let error = message.error.clone();
        self.warn_once(&error);
        if !self.with_lane(|lane| lane.obstacles.add(obstacle, message)) {
            return Err(error);
        }
        self.with_lane(|lane| lane.error = None);
        self.schedule_retry(obstacle);
        Ok(())
    }

    fn schedule_retry(&mut self, obstacle: Obstacle) {
        let passing = Duration::from_millis(self.with_lane(|lane| lane.size) / PASSED_SIZE_PER_MILLI);
        let Retry { backoff, due, .. } = &mut self.retries[obstacle as usize];
        due.get_or_insert_with(|| Instant::now() + backoff.next_delay().max(passing));
    }

    async fn retry_if_due(&mut self, obstacle: Obstacle) -> Result<(), QueueError> {
        let retry = &mut self.retries[obstacle as usize];
        if retry.due.is_none_or(|due| Instant::now() < due) {
            return Ok(());
        }
        retry.previous =
            self.outbox.with_lane(&self.section, |lane| lane.obstacles.next(obstacle, retry.previous.as_ref()));
        if let Some(message) = retry.previous.clone() {
            self.retry(obstacle, &message).await?;
        }
        self.retries[obstacle as usize].due = None;
        if self.with_lane(|lane| lane.obstacles.has(obstacle)) {
            self.schedule_retry(obstacle);
        }
        Ok(())
    }

    async fn retry(&mut self, obstacle: Obstacle, message: &RefusedMessage) -> Result<(), QueueError> {
        let Some(record) = self.outbox.read_refused(message).await? else {
            self.with_lane(|lane| lane.unblock(message));
            return Ok(());
        };
        let Ok(waiting) = Waiting::decode(&record) else { return Ok(()) };
        let batch = [waiting];
        self.prepare_delays(&batch).await?;
        match self.forward(&batch).await {
            Ok(()) => {
                self.retries[obstacle as usize].backoff.reset();
                self.with_lane(|lane| lane.unblock_all(obstacle));
            }
            Err(error) if error == message.error => self.with_lane(|lane| lane.error = None),
            // The next batch records the new reason.
            Err(error) if Obstacle::of(&error).is_some() => self.with_lane(|lane| lane.unblock(message)),
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Sends messages, and removes their records.
    async fn forward(&mut self, batch: &[Waiting]) -> Result<(), QueueError> {
        // The next owner of a shard may need this hold, so it is left to expire.
        if self.unremoved.len() > 2 * PAGE_LEN || self.unremoved.values().any(|shard| !self.epochs.contains_key(shard))
        {
            self.replace_hold();
        }
        let records: Vec<_> = batch.iter().map(|waiting| &waiting.record).collect();
        let sent = self.send(batch).await;
        if sent.as_ref().err().is_none_or(|error| error.effect() != Effect::NotDone) {
            self.unremoved.extend(records.iter().map(|record| (record.name.clone(), record.shard)));
        }
        sent?;
        self.released = None;
        let removed = self.outbox.remove(&self.section, &records, &self.epochs).await;
        if removed == Err(QueueError::Displaced) {
            self.replace_hold();
        }
        removed?;
        for record in records {
            self.unremoved.remove(&record.name);
        }
        if self.unremoved.is_empty() {
            self.released = Some(self.replace_hold());
        }
        self.with_lane(|lane| lane.error = None);
        Ok(())
    }

    async fn send(&mut self, batch: &[Waiting]) -> Result<(), QueueError> {
        let delays = self.remaining_delays(batch);
        let items = Items(batch.iter().map(|waiting| waiting.item.clone()).collect());
        let source = Source::Outbox { hold: self.hold, released: self.released };
        let command = Command::append(items, source, Options { delays: delays.clone(), receipt: None });
        self.outbox.requests.ask(&self.section, command, self.timeout).await?;
        if self.last_delayed.len() > PAGE_LEN {
            self.last_delayed.clear();
        }
        for (Waiting { record, delay, .. }, remaining) in batch.iter().zip(delays) {
            if let Some(delay) = delay.filter(|_| remaining > 0) {
                let due = Instant::now() + Duration::from_millis(remaining);
                self.last_delayed.insert((record.shard, delay.length), LastDelayed { name: record.name.clone(), due });
            }
        }
        Ok(())
    }

    /// The result is empty if all messages are due.
    fn remaining_delays(&self, batch: &[Waiting]) -> Vec<Millis> {
        let now = Instant::now();
        let remaining = |waiting: &Waiting| {
            let last = waiting.delay.and_then(|delay| self.last_delayed.get(&(waiting.record.shard, delay.length)));
            // A message whose key was blocked may be older than the last one.
            let last = last.filter(|last| last.name < waiting.record.name && now < last.due + RELEASE_TIME);
            let after_last = last.map_or(0, |last| last.due.saturating_duration_since(now).as_millis() as Millis + 1);
            self.outbox.remaining(waiting).max(after_last)
        };
        let delays: Vec<_> = batch.iter().map(remaining).collect();
        if delays.iter().all(|delay| *delay == 0) { Vec::new() } else { delays }
    }

    fn replace_hold(&mut self) -> HoldId {
        self.unremoved.clear();
        std::mem::replace(&mut self.hold, HoldId(MessageId::random()))
    }

    fn on_failure(&mut self, error: QueueError) {
        // One message suffices to find out whether the obstacle remains.
        self.batch.size = 1;
        match error {
            QueueError::Displaced => return self.outbox.fenced.notify_one(),
            QueueError::Call(CallError::Timeout(_)) => self.timeout = MAX_TIMEOUT.min(self.timeout.saturating_mul(2)),
            _ => {}
        }
        self.warn_once(&error);
        self.with_lane(|lane| lane.error = Some(error));
        self.outbox.lanes.send_modify(|_| ());
    }

    fn warn_once(&self, error: &QueueError) {
        let queue = self.section.queue();
        let is_known =
            self.outbox.lanes.borrow().iter().any(|(section, lane)| section.queue() == queue && lane.error().is_some());
        if !is_known && *error != QueueError::shutdown() {
            tracing::warn!(target: TARGET, kind = self.outbox.kind, queue, error = explain(error), "outbox cannot forward messages");
        }
    }

    async fn wait_while_blocked(&self) {
        let has_unread = self.with_lane(|lane| {
            lane.is_blocked = lane.unread.is_none();
            lane.is_blocked.then(|| lane.has_unread.clone())
        });
        let Some(has_unread) = has_unread else { return };
        self.outbox.lanes.send_modify(|_| ());
        let retries = self.retries.iter().filter_map(|retry| retry.due);
        let due = retries.chain(self.reader.only_due_until).min().expect("each obstacle has a retry");
        let _ = timeout_at(due, has_unread.notified()).await;
    }

    /// Removes the lane, unless it has new or blocked records.
    async fn try_end(&mut self) -> bool {
        if self.with_lane(|lane| lane.unread.is_some()) {
            return false;
        }
        if let Some(hold) = self.released.take() {
            // Otherwise the hold expires.
            let _ = self.outbox.requests.ask(&self.section, Command::Release(hold), self.timeout).await;
        }
        let mut has_ended = false;
        self.outbox.change(|lanes| {
            let lane = &lanes[&self.section];
            has_ended = lane.unread.is_none() && lane.obstacles.is_empty() && self.reader.only_due_until.is_none();
            if has_ended {
                lanes.remove(&self.section);
            }
        });
        has_ended
    }
}
