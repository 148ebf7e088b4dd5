//! The forwarding of the records for one section. A forwarder exists while there are such records.
//!
//! It works in rounds, and has one [`Output`] in progress at a time. A round passes through these [`State`]s:
//!
//! ```text
//! Resuming                                     if the host has other shards than before
//! Fetching → Preparing → Sending → Removing    for each kind of refusal whose retry is due
//! Reading  → Preparing → Sending → Removing    for the next batch; only delayed messages need `Preparing`
//!     └ no batch → Releasing → the end, or Blocked if records remain
//! ```
//!
//! A refusal holds back one key, or the messages that are not due. Other failures lead to `Pausing`, and then to the next round.

use std::time::{Duration, Instant};

use super::delays::{Delays, RELEASE_TIME};
use super::hold::Hold;
use super::last_due::LastDue;
use super::pace::Pace;
use super::reader::{Next, Read, Reader};
use super::records::{Stored, Waiting, removal};
use super::refusals::{Refusal, Refusals, RefusedMessage};
use super::sizes::Sizes;
use super::{Context, Params};
use crate::error::{StoreError, explain};
use crate::queue::item::Items;
use crate::queue::protocol::{Command, Options};
use crate::queue::stored::Millis;
use crate::queue::{QueueError, TARGET};
use crate::shards::Epochs;
use crate::store::{Record, RecordRemoval, RecordScan};

pub(super) enum Output {
    /// Give each of these shards a clock. [`Input::Done`] must follow.
    Resume(Epochs),
    /// Read a page of records. [`Input::Scanned`] must follow.
    Scan(RecordScan),
    /// Send a request to the section. [`Input::Done`] must follow.
    Ask { command: Command, timeout: Duration },
    /// Remove records. [`Input::Done`] must follow, with [`QueueError::Displaced`] if the store refuses an epoch.
    Remove(Vec<RecordRemoval>),
    /// Wait for this time. [`Input::Woken`] must follow.
    Pause(Duration),
    /// Wait until this time, or until a record is no longer held back. [`Input::Woken`] must follow.
    Wait(Instant),
    /// The section has no more records.
    End,
}

pub(super) enum Input {
    Woken,
    Scanned(Result<Vec<Stored>, StoreError>),
    Done(Result<(), QueueError>),
}

enum State {
    /// It has no task.
    New,
    /// It waits for its first round, or for the next one after a failure.
    Pausing,
    /// It waits for the clocks of these shards.
    Resuming(Epochs),
    /// It reads the record of a refused message.
    Fetching(Retry),
    /// It reads the next batch. `is_prepared` is set if that replaces a batch which has passed `Preparing`.
    Reading {
        read: Read,
        is_prepared: bool,
    },
    /// A delay starts when its request arrives, so an empty request first waits for a gate, a host and the store.
    Preparing(Batch),
    /// `has_early` is set if a message is not due yet.
    Sending {
        batch: Batch,
        delays: Vec<Millis>,
        has_early: bool,
    },
    /// The section has the batch.
    Removing(Batch),
    /// It lets the section forget the ids of the last batch.
    Releasing,
    /// Each record is held back by a refusal, or is not due and has no space in the queue.
    Blocked,
    Ended,
}

/// The messages of one request.
struct Batch {
    messages: Vec<Waiting>,
    retry: Option<Retry>,
}

/// A further attempt of a refused message.
struct Retry {
    refusal: Refusal,
    message: RefusedMessage,
}

type Step = (State, Output);

pub(super) struct Forwarder {
    state: State,
    reader: Reader,
    refusals: Refusals,
    delays: Delays,
    hold: Hold,
    pace: Pace,
    sizes: Sizes,
    /// The last failure, until the section responds again.
    failure: Option<QueueError>,
}

impl Forwarder {
    /// No other forwarder of the outbox has had this number.
    pub(super) fn new(params: &Params, number: u64, last_due: LastDue) -> Self {
        let seed = params.seed.wrapping_add(number);
        Self {
            state: State::New,
            reader: Reader::default(),
            refusals: Refusals::new(seed),
            delays: Delays::new(number, last_due),
            hold: Hold::new(params.id, number),
            pace: Pace::new(params, seed),
            sizes: Sizes::default(),
            failure: None,
        }
    }

    pub(super) fn into_last_due(self) -> LastDue {
        self.delays.into_last_due()
    }

    pub(super) fn is_new(&self) -> bool {
        matches!(self.state, State::New)
    }

    /// Returns whether all records are held back. That also holds during their retries.
    pub(super) fn holds_back_all(&self) -> bool {
        self.reader.is_exhausted()
    }

    /// Returns whether its task may not notice a new record.
    pub(super) fn is_asleep(&self) -> bool {
        self.is_new() || self.holds_back_all()
    }

    pub(super) fn has_failed(&self) -> bool {
        self.failure.is_some()
    }

    /// Returns a reason why records wait.
    pub(super) fn error(&self) -> Option<&QueueError> {
        self.failure.as_ref().or_else(|| self.refusals.first_error()).or_else(|| self.delays.error())
    }

    pub(super) fn refused(&self) -> impl Iterator<Item = &RefusedMessage> {
        self.refusals.lasting()
    }

    pub(super) fn size(&self) -> u64 {
        self.sizes.total()
    }

    /// Returns the shards that may have delayed messages.
    pub(super) fn shards_with_delays(&self) -> impl Iterator<Item = u16> {
        self.sizes.shards().filter(|_| self.reader.has_delayed())
    }

    pub(super) fn keep_shards(&mut self, epochs: &Epochs) {
        self.sizes.keep_shards(epochs);
    }

    pub(super) fn on_found(&mut self, record: &Record) {
        self.reader.on_added(record, &self.refusals);
    }

    pub(super) fn on_added(&mut self, record: &Record) {
        self.reader.on_added(record, &self.refusals);
        self.sizes.add(record);
    }

    pub(super) fn on_deleted(&mut self, message: &RefusedMessage, record: Option<&Record>) {
        if let Some(record) = record {
            self.sizes.remove(record);
        }
        self.unblock(message);
    }

    pub(super) fn start(&mut self) {
        assert!(self.is_new(), "a forwarder has one task");
        self.state = State::Pausing;
    }

    pub(super) fn on_interrupted(&mut self, params: &Params) {
        self.state = State::New;
        self.reader.set_epochs(Epochs::new());
        self.reader.rewind();
        self.pace.restart(params);
        self.hold.abandon();
    }

    pub(super) fn handle(&mut self, input: Input, context: &Context<'_>) -> Output {
        let state = std::mem::replace(&mut self.state, State::Pausing);
        let (state, output) = self.advance(state, input, context).unwrap_or_else(|error| self.pause(error, context));
        self.state = state;
        output
    }

    fn advance(&mut self, state: State, input: Input, context: &Context<'_>) -> Result<Step, QueueError> {
        match (state, input) {
            (State::Pausing | State::Blocked, Input::Woken) => Ok(self.start_round(context)),
            // After a permanent error, the shards have new clocks.
            (State::Resuming(_), Input::Done(Err(error))) if !error.is_permanent() => Err(error),
            (State::Resuming(epochs), Input::Done(_)) => Ok(self.on_resumed(epochs, context)),
            (State::Fetching(retry), Input::Scanned(page)) => Ok(self.on_fetched(retry, page?, context)),
            // The next owner of a shard may have saved records of a sort that this read does not expect.
            (State::Reading { .. }, Input::Scanned(_)) if self.has_other_shards(context) => {
                Ok(self.start_round(context))
            }
            (State::Reading { read, is_prepared }, Input::Scanned(page)) => {
                self.on_page(read, page?, is_prepared, context)
            }
            // After a refusal, the batch itself shows which message is refused.
            (State::Preparing(_), Input::Done(Err(error))) if Refusal::of(&error).is_none() => Err(error),
            (State::Preparing(batch), Input::Done(_)) => Ok(self.on_prepared(batch, context)),
            (State::Sending { batch, delays, has_early }, Input::Done(result)) => {
                self.hold.on_sent(&batch.messages, &result);
                match result {
                    Ok(()) => Ok(self.on_sent(batch, &delays, has_early, context)),
                    Err(error) => self.on_send_failed(batch, error, has_early, context),
                }
            }
            (State::Removing(batch), Input::Done(result)) => {
                self.hold.on_removed(&batch.messages, &result);
                result.map(|()| self.on_removed(batch, context))
            }
            // A hold that is not released expires.
            (State::Releasing, Input::Done(_)) => Ok(self.end_or_wait(context)),
            _ => unreachable!("each output gets the input that it names"),
        }
    }

    fn has_other_shards(&self, context: &Context<'_>) -> bool {
        context.situation.epochs != self.reader.epochs()
    }

    fn start_round(&mut self, context: &Context<'_>) -> Step {
        if self.has_other_shards(context) {
            let epochs = context.situation.epochs;
            return (State::Resuming(epochs.clone()), Output::Resume(epochs.clone()));
        }
        self.retry_or_read(&Refusal::ALL, context)
    }

    fn on_resumed(&mut self, epochs: Epochs, context: &Context<'_>) -> Step {
        self.reader.set_epochs(epochs);
        for refusal in Refusal::ALL {
            self.unblock_all(refusal);
        }
        self.retry_or_read(&Refusal::ALL, context)
    }

    /// Continues a round with the retries of the remaining kinds of refusals, and then with the next batch.
    fn retry_or_read(&mut self, remaining: &[Refusal], context: &Context<'_>) -> Step {
        let now = context.situation.now.instant;
        for &refusal in remaining {
            if let Some(message) = self.refusals.start_retry(refusal, now) {
                tracing::debug!(target: TARGET, section = %context.section, key = ?message.key, "outbox retries a refused message");
                let scan = message.scan();
                return (State::Fetching(Retry { refusal, message }), Output::Scan(scan));
            }
        }
        if self.reader.include_early_if_due(now) {
            self.pace.probe();
        }
        let limits = self.pace.next_limits(context.situation.max_request_size);
        let (read, scan) = self.reader.start(limits, &self.refusals, context);
        (State::Reading { read, is_prepared: false }, Output::Scan(scan))
    }

    fn on_fetched(&mut self, retry: Retry, page: Vec<Stored>, context: &Context<'_>) -> Step {
        match page.into_iter().find(|stored| retry.message.is_in(stored.record())) {
            Some(Stored::Message(waiting)) => {
                self.prepare(Batch { messages: vec![waiting], retry: Some(retry) }, context)
            }
            Some(Stored::Damaged(..)) => self.end_retry(retry.refusal, context),
            // It is removed or repaired.
            None => {
                self.unblock(&retry.message);
                self.end_retry(retry.refusal, context)
            }
        }
    }

    fn end_retry(&mut self, refusal: Refusal, context: &Context<'_>) -> Step {
        self.refusals.end_retry(refusal, self.sizes.total(), context.situation.now.instant);
        self.retry_or_read(refusal.later(), context)
    }

    fn on_page(
        &mut self,
        read: Read,
        page: Vec<Stored>,
        is_prepared: bool,
        context: &Context<'_>,
    ) -> Result<Step, QueueError> {
        match self.reader.on_scanned(read, page, &self.refusals, context) {
            Next::Scan(read, scan) => Ok((State::Reading { read, is_prepared }, Output::Scan(scan))),
            Next::Batch(messages) if is_prepared => Ok(self.send(Batch { messages, retry: None }, context)),
            Next::Batch(messages) => Ok(self.prepare(Batch { messages, retry: None }, context)),
            Next::Damaged(record, error) => {
                self.block(
                    Refusal::Lasting,
                    RefusedMessage::new(context.section, &record, None, error.into()),
                    context,
                )?;
                Ok(self.end_or_wait(context))
            }
            Next::Nothing => Ok(self.end_or_wait(context)),
        }
    }

    fn prepare(&mut self, batch: Batch, context: &Context<'_>) -> Step {
        if self.delays.remaining(&batch.messages, context).is_empty() {
            return self.send(batch, context);
        }
        (State::Preparing(batch), self.ask(Command::Release(self.hold.unused_id())))
    }

    fn on_prepared(&mut self, batch: Batch, context: &Context<'_>) -> Step {
        if batch.retry.is_some() || !self.reader.has_unread() {
            return self.send(batch, context);
        }
        // A message that was added meanwhile may be due before the delayed ones.
        let limits = self.pace.next_limits(context.situation.max_request_size);
        let (read, scan) = self.reader.start_again(limits, &self.refusals, context);
        (State::Reading { read, is_prepared: true }, Output::Scan(scan))
    }

    fn send(&mut self, batch: Batch, context: &Context<'_>) -> Step {
        let has_early = batch.messages.iter().any(|waiting| context.clocks.is_early(waiting, context.situation.now));
        let delays = self.delays.remaining(&batch.messages, context);
        tracing::debug!(target: TARGET, section = %context.section, messages = batch.messages.len(), has_early, "outbox sends messages");
        let items = Items(batch.messages.iter().map(|waiting| waiting.item.clone()).collect());
        let options = Options { delays: delays.clone(), receipt: None };
        let command = Command::append(items, self.hold.source(self.reader.epochs()), options);
        (State::Sending { batch, delays, has_early }, self.ask(command))
    }

    fn ask(&self, command: Command) -> Output {
        Output::Ask { command, timeout: self.pace.timeout() }
    }

    fn on_sent(&mut self, batch: Batch, delays: &[Millis], has_early: bool, context: &Context<'_>) -> Step {
        self.delays.on_sent(&batch.messages, delays, context);
        if has_early {
            self.delays.set_error(None);
        }
        let removals = batch.messages.iter().map(|waiting| removal(&waiting.record, self.reader.epochs())).collect();
        (State::Removing(batch), Output::Remove(removals))
    }

    fn on_removed(&mut self, batch: Batch, context: &Context<'_>) -> Step {
        for waiting in &batch.messages {
            self.sizes.remove(&waiting.record);
        }
        self.delays.on_removed();
        self.failure = None;
        let Some(Retry { refusal, .. }) = batch.retry else {
            self.pace.on_forwarded();
            return self.start_round(context);
        };
        self.refusals.on_retry_succeeded(refusal);
        self.unblock_all(refusal);
        self.end_retry(refusal, context)
    }

    fn on_send_failed(
        &mut self,
        batch: Batch,
        error: QueueError,
        has_early: bool,
        context: &Context<'_>,
    ) -> Result<Step, QueueError> {
        if let Some(retry) = batch.retry {
            return self.on_retry_failed(retry, error, context);
        }
        if has_early && matches!(error, QueueError::TooManyDelayed(_) | QueueError::Full { .. }) {
            self.keep_early(error, context);
        } else if let Some(refusal) = Refusal::of(&error) {
            // The refusal of a batch does not name its message.
            self.pace.single_out();
            if let [Waiting { record, item, .. }] = &batch.messages[..] {
                self.block(
                    refusal,
                    RefusedMessage::new(context.section, record, Some(item.key.clone()), error),
                    context,
                )?;
            }
        } else {
            return Err(error);
        }
        self.pace.on_response();
        Ok(self.start_round(context))
    }

    fn on_retry_failed(&mut self, retry: Retry, error: QueueError, context: &Context<'_>) -> Result<Step, QueueError> {
        if error == retry.message.error {
            self.failure = None;
        } else if Refusal::of(&error).is_some() || matches!(error, QueueError::TooManyDelayed(_)) {
            // The next batch records the new reason.
            self.unblock(&retry.message);
        } else {
            // The retry stays due, so no batch is read until the section responds.
            return Err(error);
        }
        Ok(self.end_retry(retry.refusal, context))
    }

    /// A message that is not due holds up no other one, so its key is not held back.
    fn keep_early(&mut self, error: QueueError, context: &Context<'_>) {
        tracing::debug!(target: TARGET, section = %context.section, error = explain(&error), "outbox keeps the messages that are not due");
        self.reader.omit_early_for(RELEASE_TIME, context.situation.now);
        self.delays.set_error(Some(error));
        self.failure = None;
    }

    /// Holds back the key of a message. Fails if too many keys are held back, so that the whole section waits.
    fn block(&mut self, refusal: Refusal, message: RefusedMessage, context: &Context<'_>) -> Result<(), QueueError> {
        tracing::debug!(target: TARGET, section = %context.section, key = ?message.key, error = explain(&message.error), "outbox holds back a key");
        self.refusals.add(refusal, message, self.sizes.total(), context.situation.now.instant)?;
        self.failure = None;
        Ok(())
    }

    fn unblock(&mut self, message: &RefusedMessage) {
        self.refusals.remove(message);
        self.reader.rewind();
    }

    fn unblock_all(&mut self, refusal: Refusal) {
        self.refusals.clear(refusal);
        self.reader.rewind();
    }

    /// Continues after a read that has found no batch.
    fn end_or_wait(&mut self, context: &Context<'_>) -> Step {
        // A read with the former shards has passed the records of the new ones.
        if self.reader.has_unread() || self.has_other_shards(context) {
            return self.start_round(context);
        }
        if let Some(id) = self.hold.take_released() {
            return (State::Releasing, self.ask(Command::Release(id)));
        }
        let Some(until) = self.refusals.next_retry().into_iter().chain(self.reader.omits_early_until()).min() else {
            return (State::Ended, Output::End);
        };
        let delay = until.saturating_duration_since(context.situation.now.instant);
        tracing::debug!(target: TARGET, section = %context.section, ?delay, "outbox has only messages that it holds back");
        self.reader.on_exhausted();
        (State::Blocked, Output::Wait(until))
    }

    fn pause(&mut self, error: QueueError, context: &Context<'_>) -> Step {
        let delay = self.pace.on_failure(&error);
        tracing::debug!(target: TARGET, section = %context.section, ?delay, error = explain(&error), "outbox pauses after a failure");
        // The next owner of the shard continues.
        if error != QueueError::Displaced {
            self.failure = Some(error);
        }
        (State::Pausing, Output::Pause(delay))
    }
}
