//! The forwarding of the records for one section. A forwarder exists while there are such records.
//!
//! It works in rounds, and has one [`Output`] in progress at a time. A round passes through these [`State`]s:
//!
//! ```text
//! Fetching → Sending → Removing    for each kind of refusal whose retry is due
//! Reading  → Sending → Removing    for the next batch
//!     └ no batch → Releasing → the end, or Blocked if records remain
//! ```
//!
//! A refusal holds back one key, or the delayed messages. Other failures lead to `Pausing`, and then to the next round.

use std::time::{Duration, Instant};

use super::hold::Hold;
use super::pace::Pace;
use super::reader::{Next, Read, Reader};
use super::records::{Stored, Waiting, removal};
use super::refusals::{Refusal, Refusals, RefusedMessage};
use super::sizes::Sizes;
use super::{Context, Params};
use crate::error::{StoreError, explain};
use crate::queue::item::Items;
use crate::queue::protocol::{Command, Options};
use crate::queue::{QueueError, TARGET};
use crate::shards::Epochs;
use crate::store::{Record, RecordRemoval, RecordScan};

/// Time after which delayed messages are offered again to a queue that had no space for them.
const OMISSION_TIME: Duration = Duration::from_secs(1);

pub(super) enum Output {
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
    /// It reads the record of a refused message.
    Fetching(Retry),
    /// It reads the next batch.
    Reading(Read),
    Sending(Batch),
    /// The section has the batch.
    Removing(Batch),
    /// It lets the section forget the ids of the last batch.
    Releasing,
    /// Each record is held back by a refusal, or has a delay for which the queue has no space.
    Blocked,
    Ended,
}

/// The messages of one request.
struct Batch {
    messages: Vec<Waiting>,
    retry: Option<Retry>,
}

impl Batch {
    fn has_delayed(&self) -> bool {
        self.messages.iter().any(|waiting| waiting.delay > 0)
    }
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
    hold: Hold,
    pace: Pace,
    sizes: Sizes,
    /// The last failure, until the section responds again.
    failure: Option<QueueError>,
    /// Reason why the delayed messages wait.
    refusal_of_delayed: Option<QueueError>,
}

impl Forwarder {
    /// No other forwarder of the outbox has had this number.
    pub(super) fn new(params: &Params, number: u64) -> Self {
        let seed = params.seed.wrapping_add(number);
        Self {
            state: State::New,
            reader: Reader::default(),
            refusals: Refusals::new(seed),
            hold: Hold::new(params.id, number),
            pace: Pace::new(params, seed),
            sizes: Sizes::default(),
            failure: None,
            refusal_of_delayed: None,
        }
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
        self.failure.as_ref().or_else(|| self.refusals.first_error()).or(self.refusal_of_delayed.as_ref())
    }

    pub(super) fn refused(&self) -> impl Iterator<Item = &RefusedMessage> {
        self.refusals.lasting()
    }

    pub(super) fn size(&self) -> u64 {
        self.sizes.total()
    }

    pub(super) fn keep_shards(&mut self, epochs: &Epochs) {
        self.sizes.keep_shards(epochs);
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
            (State::Fetching(retry), Input::Scanned(page)) => Ok(self.on_fetched(retry, page?, context)),
            // The next owner of a shard may have saved records of a sort that this read does not expect.
            (State::Reading(_), Input::Scanned(_)) if self.has_other_shards(context) => Ok(self.start_round(context)),
            (State::Reading(read), Input::Scanned(page)) => self.on_page(read, page?, context),
            (State::Sending(batch), Input::Done(result)) => {
                self.hold.on_sent(&batch.messages, &result);
                match result {
                    Ok(()) => Ok(self.on_sent(batch)),
                    Err(error) => self.on_send_failed(batch, error, context),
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
            self.reader.set_epochs(context.situation.epochs.clone());
            for refusal in Refusal::ALL {
                self.unblock_all(refusal);
            }
        }
        self.retry_or_read(&Refusal::ALL, context)
    }

    /// Continues a round with the retries of the remaining kinds of refusals, and then with the next batch.
    fn retry_or_read(&mut self, remaining: &[Refusal], context: &Context<'_>) -> Step {
        let now = context.situation.now;
        for &refusal in remaining {
            if let Some(message) = self.refusals.start_retry(refusal, now) {
                tracing::debug!(target: TARGET, section = %context.section, key = ?message.key, "outbox retries a refused message");
                let scan = message.scan();
                return (State::Fetching(Retry { refusal, message }), Output::Scan(scan));
            }
        }
        if self.reader.end_omission_if_due(now) {
            self.pace.probe();
        }
        let limits = self.pace.next_limits(context.situation.max_request_size);
        let (read, scan) = self.reader.start(limits, &self.refusals, context);
        (State::Reading(read), Output::Scan(scan))
    }

    fn on_fetched(&mut self, retry: Retry, page: Vec<Stored>, context: &Context<'_>) -> Step {
        match page.into_iter().find(|stored| retry.message.is_in(stored.record())) {
            Some(Stored::Message(waiting)) => self.send(Batch { messages: vec![waiting], retry: Some(retry) }, context),
            Some(Stored::Damaged(..)) => self.end_retry(retry.refusal, context),
            // It is removed or repaired.
            None => {
                self.unblock(&retry.message);
                self.end_retry(retry.refusal, context)
            }
        }
    }

    fn end_retry(&mut self, refusal: Refusal, context: &Context<'_>) -> Step {
        self.refusals.end_retry(refusal, self.sizes.total(), context.situation.now);
        self.retry_or_read(refusal.later(), context)
    }

    fn on_page(&mut self, read: Read, page: Vec<Stored>, context: &Context<'_>) -> Result<Step, QueueError> {
        match self.reader.on_scanned(read, page, &self.refusals, context) {
            Next::Scan(read, scan) => Ok((State::Reading(read), Output::Scan(scan))),
            Next::Batch(messages) => Ok(self.send(Batch { messages, retry: None }, context)),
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

    fn send(&mut self, batch: Batch, context: &Context<'_>) -> Step {
        tracing::debug!(target: TARGET, section = %context.section, messages = batch.messages.len(), "outbox sends messages");
        let items = Items(batch.messages.iter().map(|waiting| waiting.item.clone()).collect());
        let mut options = Options::default();
        if batch.has_delayed() {
            options.delays = batch.messages.iter().map(|waiting| waiting.delay).collect();
        }
        let command = Command::append(items, self.hold.source(self.reader.epochs()), options);
        (State::Sending(batch), self.ask(command))
    }

    fn ask(&self, command: Command) -> Output {
        Output::Ask { command, timeout: self.pace.timeout() }
    }

    fn on_sent(&mut self, batch: Batch) -> Step {
        if batch.has_delayed() {
            self.refusal_of_delayed = None;
        }
        let removals = batch.messages.iter().map(|waiting| removal(&waiting.record, self.reader.epochs())).collect();
        (State::Removing(batch), Output::Remove(removals))
    }

    fn on_removed(&mut self, batch: Batch, context: &Context<'_>) -> Step {
        for waiting in &batch.messages {
            self.sizes.remove(&waiting.record);
        }
        self.failure = None;
        let Some(Retry { refusal, .. }) = batch.retry else {
            self.pace.on_forwarded();
            return self.start_round(context);
        };
        self.refusals.on_retry_succeeded(refusal);
        self.unblock_all(refusal);
        self.end_retry(refusal, context)
    }

    fn on_send_failed(&mut self, batch: Batch, error: QueueError, context: &Context<'_>) -> Result<Step, QueueError> {
        if let Some(retry) = batch.retry {
            return self.on_retry_failed(retry, error, context);
        }
        if batch.has_delayed() && matches!(error, QueueError::TooManyDelayed(_) | QueueError::Full { .. }) {
            self.keep_delayed(error, context);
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

    /// A delayed message holds up no other one, so its key is not held back.
    fn keep_delayed(&mut self, error: QueueError, context: &Context<'_>) {
        tracing::debug!(target: TARGET, section = %context.section, error = explain(&error), "outbox keeps the delayed messages");
        self.reader.omit_delayed_until(context.situation.now + OMISSION_TIME);
        self.refusal_of_delayed = Some(error);
        self.failure = None;
    }

    /// Holds back the key of a message. Fails if too many keys are held back, so that the whole section waits.
    fn block(&mut self, refusal: Refusal, message: RefusedMessage, context: &Context<'_>) -> Result<(), QueueError> {
        tracing::debug!(target: TARGET, section = %context.section, key = ?message.key, error = explain(&message.error), "outbox holds back a key");
        self.refusals.add(refusal, message, self.sizes.total(), context.situation.now)?;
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
        let Some(until) = self.refusals.next_retry().into_iter().chain(self.reader.end_of_omission()).min() else {
            return (State::Ended, Output::End);
        };
        let delay = until.saturating_duration_since(context.situation.now);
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
