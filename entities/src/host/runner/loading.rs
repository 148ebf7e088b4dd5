//! Activation of an entity from its stored state.

use crate::error::decoder_error;
use std::time::Duration;

use distribute::__companion::{Loss, report_loss};
use distribute::Bytes;
use distribute::error::CodecError;
use distribute::message::Envelope;

use super::saving::Unsaved;
use super::{Runner, Stop};
use crate::context::EntityContext;
use crate::error::{StoreError, explain};
use crate::host::Warning;
use crate::host::activations::{Access, Failure, Loaded, Partial, Rest};
use crate::host::kind::State;
use crate::phase::Phase;
use crate::protocol::Rejection;
use crate::queue::outgoing::Outgoing;
use crate::store::{TimedState, digest};
use crate::{TARGET, catch_panic, lock};

/// Bounds of the time between two activations that fail.
const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(10);

/// A state, and the part of its stored bytes that it lacks.
type Decoded = (State, Option<Loss>);

impl Runner<'_> {
    /// Loads the state, and runs the hook. Adds to `unsaved` if the index of timers is outdated.
    pub(super) async fn activate(self, backoff: Duration, unsaved: &mut Unsaved) -> Result<Loaded, Rest> {
        let mut stored = self.load(backoff).await?;
        if self.activation.phase() != Phase::Open && !self.is_awaited() {
            return Err(Rest::Unloaded);
        }
        // An old page of the index must not create a deleted entity again.
        if self.host.kind.has_timers
            && stored == TimedState::default()
            && matches!(self.cause(), None | Some(Access::Timer))
        {
            return Err(self.unavailable(Rejection::Moved));
        }
        let digest = stored.state.as_deref().map(digest);
        let prepared = self.prepare(&stored, backoff, unsaved).await;
        if matches!(prepared, Err(Rest::Failed(_))) {
            self.postpone_timer(&mut stored).await;
        }
        let (state, loss) = prepared?;
        Ok(Loaded { state, stored: digest, partial: loss.map(|loss| Box::new(Partial { loss, stored })) })
    }

    /// Writes the same bytes with a later time, so that keys whose timers cannot run do not fill the first pages of the index.
    pub(super) async fn postpone_timer(self, stored: &mut TimedState) {
        if let Some(due) = stored.due
            && let Some(later) = self.host.timers.postpone(&self.activation.key, due, self.host.now())
        {
            stored.due = Some(later);
            let _ = self.write(stored.clone(), Outgoing::default(), stored.state.as_deref().map(digest), false).await;
        }
    }

    /// Returns the rejection of a change that would erase a field, and reports it.
    pub(super) fn refusal(self, Partial { loss, .. }: &Partial) -> Rejection {
        let kind = self.host.kind.name;
        let key = &self.activation.key;
        if let Some(node) = self.host.shards.node.upgrade() {
            report_loss(&node, &format_args!("a change of an entity of `{kind}`"), loss);
        }
        let reason =
            format!("a save would erase a part of the stored state: {loss}; for a rollback, see `accept_newer_state`");
        if self.host.may_warn(Warning::Abort) {
            tracing::warn!(target: TARGET, kind, ?key, reason, "change refused");
            self.host.shards.remember("change refused", Some(key), &reason);
        }
        Rejection::Refused { reason, is_permanent: true }
    }

    /// Returns the reason for the activation: any call of the user, or else the first job.
    fn cause(self) -> Option<Access> {
        let mut activations = lock(&self.host.activations);
        let (jobs, _) = activations.queue(self.activation)?;
        let call = jobs.iter().find(|job| matches!(job.access, Access::Read | Access::Write));
        call.or_else(|| jobs.front()).map(|job| job.access)
    }

    async fn load(self, backoff: Duration) -> Result<TimedState, Rest> {
        let stored = tokio::select! {
            biased;
            () = self.activation.reached(Phase::Stopped) => return Err(Rest::Unloaded),
            stored = self.host.shards.load(self.activation.key.clone()) => stored,
            () = async { while self.watch_queue().await {} } => return Err(Rest::Unloaded),
        };
        if let Err(StoreError::InvalidContent(_)) = stored {
            self.host.set_readable(&self.activation.key, false);
        }
        stored.map_err(|error| match format!("cannot load the state: {error}") {
            reason if error.is_permanent() => self.failed(reason, false, backoff),
            reason => self.unavailable(Rejection::Unavailable(reason)),
        })
    }

    async fn prepare(self, stored: &TimedState, backoff: Duration, unsaved: &mut Unsaved) -> Result<Decoded, Rest> {
        let key = &self.activation.key;
        let failed = |reason| self.failed(reason, false, backoff);
        let context = self.context().ok_or_else(|| self.unavailable(Rejection::Moved))?;
        let read = || match &stored.state {
            Some(bytes) => self.decode(bytes.clone(), &context),
            None => Ok(((self.host.kind.create)(), None)),
        };
        let state = catch_panic(read).and_then(|state| state);
        self.host.set_readable(key, state.is_ok());
        let (mut state, loss) =
            state.map_err(|reason| self.failed(format!("cannot read the stored state: {reason}"), true, backoff))?;
        let before = self.times(&state);
        match self.supervise((self.host.kind.activate)(&mut state, &context)).await {
            Ok(Ok(())) => {}
            Ok(Err(reason)) => return Err(failed(format!("`activated` has failed: {reason}"))),
            Err(Stop::Panic(reason) | Stop::Timeout(reason)) => return Err(failed(format!("`activated` {reason}"))),
            Err(Stop::Lost(_)) => return Err(self.unavailable(self.host.shards.no_lease())),
        }
        let times = self.times(&state).map_err(failed)?;
        self.host.shards.count(|counters| counters.activations += 1);
        if loss.is_some() {
            // The changes and messages of the hook are left to a host that can save them.
            return Ok((state, loss));
        }
        let has_new_times = before.as_ref() != Ok(&times);
        let is_forced = match (self.cause(), &before) {
            (Some(Access::Refresh), _) if has_new_times || stored.state.is_none() => {
                unsaved.is_provisional = true;
                return Ok((state, None));
            }
            (Some(Access::Timer), Ok(before)) => self.host.timers.force_postponed(key, before, &times, context.now()),
            _ => false,
        };
        // A forced timer must stay due in the store until it has run.
        unsaved.changes_timers = !is_forced && (has_new_times || self.host.timers.due(key, &times) != stored.due);
        unsaved.after_save = context.take_after_save();
        unsaved.outgoing = self.take_outgoing(&context).map_err(failed)?;
        if unsaved.changes_timers || !unsaved.after_save.is_empty() || !unsaved.outgoing.is_empty() {
            unsaved.snapshot = Some(self.snapshot(&state).map_err(failed)?);
        }
        Ok((state, None))
    }

    fn unavailable(self, rejection: Rejection) -> Rest {
        self.reject_queue(&rejection);
        Rest::Unloaded
    }

    fn decode(self, stored: Bytes, context: &EntityContext) -> Result<Decoded, String> {
        let envelope = Envelope::from_bytes(stored).map_err(|error| explain(&error))?;
        let found = envelope.version();
        let own = self.host.kind.version;
        if found > own && !self.host.settings.accepts_newer_state {
            return Err(format!("it has version {found}, and this host has {own}; see `accept_newer_state`"));
        }
        let state = (self.host.kind.decode)(&envelope, context.node()).map_err(|error| match error {
            CodecError::Mismatch { ref reason, .. } if !reason.contains("#[serde") => format!(
                "{error} (a new field needs `#[serde(default)]`, a new name `#[serde(alias)]`, and other edits a new version)"
            ),
            _ => decoder_error(&error),
        })?;
        let loss =
            if self.host.settings.accepts_newer_state { None } else { (self.host.kind.find_loss)(&envelope, &state) };
        // Such a state may have fields that were removed long ago.
        Ok((state, loss.filter(|loss| !loss.is_of_0_1)))
    }

    fn failed(self, reason: String, is_permanent: bool, backoff: Duration) -> Rest {
        let host = self.host;
        let key = &self.activation.key;
        host.shards.count(|counters| counters.failed_activations += 1);
        *lock(&host.activation_error) = Some(format!("{key:?}: {reason}"));
        if host.may_warn(Warning::Activation) {
            tracing::warn!(target: TARGET, kind = host.kind.name, ?key, reason, "activation failed");
            host.shards.remember("activation failed", Some(key), &reason);
        }
        let rejection = Rejection::Refused { reason, is_permanent };
        let backoff = (2 * backoff).clamp(MIN_BACKOFF, MAX_BACKOFF);
        Rest::Failed(Box::new(Failure { rejection, backoff, retry_at: host.shards.clock.now() + backoff }))
    }
}
