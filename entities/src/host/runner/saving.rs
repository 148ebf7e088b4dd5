//! Encoding and saving of the state of a busy entity.

use crate::error::decoder_error;
use distribute::__companion::encoder_cause;
use std::sync::atomic::Ordering;
use std::time::Duration;

use distribute::Effect;
use distribute::message::Envelope;
use tokio::sync::watch;
use tokio::time::Instant;

use super::{Invalid, Runner};
use crate::context::{AfterSave, EntityContext};
use crate::entity::Times;
use crate::error::{StoreError, explain};
use crate::excess::Excess;
use crate::host::activations::Reply;
use crate::host::kind::{State, Value};
use crate::phase::Phase;
use crate::protocol::Rejection;
use crate::queue::outgoing::Outgoing;
use crate::shards::batcher;
use crate::store::{Cause, CheckedWrite, Digest, RecordWrite, SaveOutcome, TimedState, TimerChange, Write, digest};
use crate::{TARGET, catch_panic};

/// Upper bound for the tag and the shape of a state, in bytes.
const MAX_HEADER_SIZE: usize = 32 << 10;

/// A change that is not saved yet.
#[derive(Default)]
pub(super) struct Unsaved {
    pub(super) snapshot: Option<Snapshot>,
    /// Whether the index of timers must be written, even if the encoded state is unchanged.
    pub(super) changes_timers: bool,
    /// Whether only a refresh has caused the activation, which would store the key or change its times.
    pub(super) is_provisional: bool,
    /// Responses that depend on it.
    pub(super) replies: Vec<(Reply, Value)>,
    /// The number of the first responses that precede each change by a method. A full store does not fail them.
    pub(super) reads: usize,
    /// Whether a method has a part in it, and not only the activation.
    pub(super) is_from_method: bool,
    pub(super) after_save: Vec<AfterSave>,
    /// Messages for queues, which are saved together with it.
    pub(super) outgoing: Outgoing,
    /// Present if calls have already been answered.
    pub(super) deferral: Option<Deferral>,
}

/// An entity after a method. The default is a deleted one.
#[derive(Default)]
pub(super) struct Snapshot {
    state: Option<Envelope>,
    pub(super) times: Times,
}

/// The permission to save later.
pub(super) struct Deferral {
    pub(super) due: Instant,
    defers_from: watch::Receiver<Duration>,
}

impl Deferral {
    pub(super) fn has_ended(&self) -> bool {
        self.due <= Instant::now() || self.defers_from.has_changed().unwrap_or(true)
    }

    /// Waits until the store is about to stop.
    pub(super) async fn revoked(&self) {
        let _ = self.defers_from.clone().changed().await;
    }
}

impl Runner<'_> {
    pub(super) fn defer(self) -> Option<Deferral> {
        let interval = self.host.settings.save_interval?;
        let mut defers_from = self.host.defers_from.subscribe();
        let is_allowed = self.host.shards.has_lease_at(*defers_from.borrow_and_update());
        is_allowed.then(|| Deferral { due: Instant::now() + interval, defers_from })
    }

    pub(super) fn times(self, state: &State) -> Result<Times, String> {
        catch_panic(|| (self.host.kind.times)(state)).map_err(|reason| format!("the expression of a timer {reason}"))
    }

    pub(super) fn snapshot(self, state: &State) -> Result<Snapshot, String> {
        Ok(Snapshot { state: Some(self.encode(state)?), times: self.times(state)? })
    }

    fn encode(self, state: &State) -> Result<Envelope, String> {
        let encoded = catch_panic(|| (self.host.kind.encode)(state).map_err(|error| encoder_cause(&error)));
        let max = self.host.settings.max_state_size;
        let reason = match encoded.and_then(|encoded| encoded) {
            Ok(envelope) if envelope.body_len() <= max => {
                self.check_write_size(&envelope)?;
                // A deferred change is answered before its write.
                let deferred = self.host.settings.save_interval.map(|_| &envelope);
                return deferred.map_or(Ok(()), |state| self.check_readable(state)).map(|()| envelope);
            }
            Ok(envelope) => Excess::State { size: envelope.body_len(), max }.to_string(),
            Err(reason) => format!("cannot encode the state: {reason}"),
        };
        Err(reason)
    }

    fn check_write_size(self, state: &Envelope) -> Result<(), String> {
        let max = self.host.shards.store.max_write_size().saturating_sub(self.activation.key.len());
        if state.body_len() + MAX_HEADER_SIZE <= max {
            return Ok(());
        }
        match state.to_bytes().len() {
            size if size > max => Err(Excess::Write { size, max }.to_string()),
            _ => Ok(()),
        }
    }

    /// The type may reject a value that it has written. Such a state would be lost at its next load.
    fn check_readable(self, state: &Envelope) -> Result<(), String> {
        let Some(node) = self.host.shards.node.upgrade() else { return Ok(()) };
        let decode = || (self.host.kind.decode)(state, &node).map(drop).map_err(|error| decoder_error(&error));
        (catch_panic(decode).and_then(|decoded| decoded))
            .map_err(|reason| format!("the state could not be read again: {reason}"))
    }

    /// Saves a change, and responds to the calls that depend on it.
    pub(super) async fn save(self, unsaved: Unsaved, stored: &mut Option<Digest>) -> Result<(), Invalid> {
        let Unsaved { snapshot, changes_timers, mut replies, reads, after_save, outgoing, deferral, .. } = unsaved;
        let Some(Snapshot { mut state, times }) = snapshot else { return Ok(()) };
        let due = self.host.timers.due(&self.activation.key, &times);
        if stored.is_none() && due.is_none() && state == self.fresh_default() {
            state = None;
        }
        let bytes = state.as_ref().map(Envelope::to_bytes);
        let new = bytes.as_deref().map(digest);
        let is_unchanged = new == *stored;
        let saved = if is_unchanged && !changes_timers && outgoing.is_empty() {
            self.host.check_ownership(self.activation, self.host.shards.clock.now())
        } else if let Err(reason) = state.map_or(Ok(()), |state| self.check_readable(&state)) {
            Err(not_saved(&reason))
        } else {
            let written = self.write(TimedState { state: bytes, due }, outgoing, *stored, deferral.is_some()).await;
            let is_full = matches!(written, Err(Cause::Store(StoreError::Full(_))));
            self.host.is_store_full.store(is_full, Ordering::Relaxed);
            // The next activation repeats its own change.
            if is_full && self.host.check_ownership(self.activation, self.host.shards.clock.now()).is_ok() {
                for (reply, value) in replies.drain(..reads) {
                    let _ = reply.send(Ok(value));
                }
            }
            written.map(|()| *stored = new).map_err(|cause| self.rejection(cause))
        };
        // A watcher may have read a deferred change that is lost or undone. After a conflict, the store has another state.
        if !is_unchanged || deferral.is_some() {
            self.host.watched.notify(&self.activation.key);
        }
        if let Err(rejection) = saved {
            if deferral.is_some() && !is_unchanged {
                let kind = self.host.kind.name;
                let key = &self.activation.key;
                tracing::error!(target: TARGET, kind, ?key, reason = ?rejection, "deferred changes lost");
                self.host.shards.remember("deferred changes lost", Some(key), format_args!("{rejection:?}"));
            }
            return self.abort(replies.into_iter().map(|(reply, _)| reply), &rejection);
        }
        if new.is_none() && !is_unchanged {
            self.host.shards.count_deletion(self.activation.key.shard());
        }
        if self.host.kind.has_timers {
            self.host.timers.on_saved(&self.activation.key, &times, self.host.now());
        }
        self.run_effects(after_save);
        for (reply, value) in replies {
            let _ = reply.send(Ok(value));
        }
        Ok(())
    }

    pub(super) fn run_effects(self, effects: Vec<AfterSave>) {
        for effect in effects {
            if catch_panic(effect).is_err() {
                self.host.shards.count(|counters| counters.panics += 1);
            }
        }
    }

    /// Encodes a new `Default`. If that is random, it differs from the one with which the entity has started.
    fn fresh_default(self) -> Option<Envelope> {
        let kind = &self.host.kind;
        catch_panic(|| (kind.encode)(&(kind.create)())).ok()?.ok()
    }

    pub(super) async fn write(
        self,
        new: TimedState,
        outgoing: Outgoing,
        expected: Option<Digest>,
        is_answered: bool,
    ) -> Result<(), Cause> {
        let TimedState { state, due } = new;
        let timer = match due {
            Some(due) => TimerChange::Set(due),
            None if self.host.kind.has_timers => TimerChange::Remove,
            None => TimerChange::Keep,
        };
        let write = Write {
            key: self.activation.key.clone(),
            epoch: self.activation.epoch,
            sequence: self.host.shards.next_sequence(),
            state,
        };
        let write = CheckedWrite { write, expected, timer };
        let save = async {
            if outgoing.is_empty() {
                return self.repeat(write, is_answered).await;
            }
            Box::pin(self.write_with_messages(write, outgoing)).await
        };
        let watch_queue = async {
            loop {
                self.watch_queue().await;
            }
        };
        tokio::select! {
            biased;
            saved = save => saved,
            () = self.activation.reached(Phase::Ended) => Err(Cause::Fenced),
            never = watch_queue => never,
        }
    }

    async fn write_with_messages(self, state: CheckedWrite, outgoing: Outgoing) -> Result<(), Cause> {
        let shard = state.write.key.shard();
        let records = outgoing.into_records(shard, state.write.epoch, state.write.sequence);
        self.repeat(RecordWrite::with_state(state, records.clone()), false).await?;
        self.host.outbox.on_added(&records);
        Ok(())
    }

    /// Takes the messages that a method or the hook has sent. Fails if its change must be discarded with them.
    pub(super) fn take_outgoing(self, context: &EntityContext) -> Result<Outgoing, String> {
        let outgoing = context.take_outgoing();
        if !outgoing.is_empty() {
            let checked = self.host.outbox.check(&outgoing, self.host.shards.max_batch_size());
            checked.map_err(|error| format!("cannot send to a queue: {}", explain(&error)))?;
        }
        Ok(outgoing)
    }

    /// Saves the earlier changes if these messages cannot share their save. A store may refuse the messages, which must not
    /// affect calls that are already answered.
    pub(super) async fn make_room(
        self,
        outgoing: &Outgoing,
        unsaved: &mut Unsaved,
        stored: &mut Option<Digest>,
    ) -> Result<(), Invalid> {
        if unsaved.deferral.is_none() && unsaved.outgoing.size() + outgoing.size() <= self.host.shards.max_batch_size()
        {
            return Ok(());
        }
        self.save(std::mem::take(unsaved), stored).await
    }

    /// Repeats one write until the store has decided on it. A write of answered calls is also repeated after a refusal.
    async fn repeat(
        self,
        write: impl batcher::Item<Output = SaveOutcome> + Clone,
        is_answered: bool,
    ) -> Result<(), Cause> {
        let saved = self.host.shards.save(write, |_, effect| effect == Effect::NotDone && !is_answered).await;
        saved.map_err(|failure| failure.cause)
    }

    fn rejection(self, cause: Cause) -> Rejection {
        match cause {
            Cause::Fenced => Rejection::Interrupted(
                "the change was not saved: its shard has moved to another host, or the store has gone back".to_owned(),
            ),
            Cause::Conflict => Rejection::Interrupted(format!("the change was not saved: {cause}")),
            Cause::Store(error) => not_saved(&error.to_string()),
        }
    }
}

pub(super) fn not_saved(reason: &str) -> Rejection {
    Rejection::Aborted(format!("the change was not saved: {reason}"))
}
