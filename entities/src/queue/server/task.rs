//! The task of a section. Each of its rounds reads messages for the workers, saves one draft, and removes obsolete records.

use std::sync::{Arc, Weak};
use std::time::Duration;

use distribute::Effect;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{JoinError, JoinSet};
use tokio::time::{sleep, timeout};

use super::shared::Shared;
use super::{RETRY_DELAY, Server};
use crate::LONGEST;
use crate::error::StoreError;
use crate::phase::Phase;
use crate::protocol::Rejection;
use crate::queue::TARGET;
use crate::queue::protocol::{Command, Failure, Reply};
use crate::queue::section::{Draft, Section, Window};
use crate::queue::stored::Millis;
use crate::shards::{OwnedKey, SaveFailure};

const RETRY_MILLIS: Millis = RETRY_DELAY.as_millis() as Millis;

/// Maximum number of commands in one round, and of the pages that it sweeps.
const MAX_COMMANDS: usize = 4096;
const MAX_SWEPT_PAGES: usize = 16;

/// Number of obsolete records that are removed at once. Fewer ones wait for others.
const MANY_OBSOLETE: usize = 32;
const REMOVAL_DELAY: Millis = 1000;

type ReplySender = oneshot::Sender<Result<Reply, Failure>>;

pub(super) struct Input {
    pub(super) command: Weak<Command>,
    /// Dropping it reports an unknown effect.
    pub(super) reply: ReplySender,
}

/// A reply, and the time at which it is true.
pub(super) enum Applied {
    Now(Reply),
    AfterSave(Reply),
}

pub(super) struct Task {
    server: Arc<Server>,
    pub(super) shared: Arc<Shared>,
    pub(super) owned: OwnedKey,
    inputs: mpsc::Receiver<Input>,
    /// The input that has woken the task.
    first_input: Option<Input>,
    store_full: watch::Receiver<()>,
    /// Whether a write may still take effect. The next save decides that.
    pub(super) is_unsure: bool,
    /// At most one. It runs beside the rounds, so that senders do not wait for it.
    removal: JoinSet<Option<usize>>,
    times: Times,
}

/// Times by the clock of the section. Failures of the store set the pauses.
#[derive(Default)]
struct Times {
    reads_from: Millis,
    saves_from: Millis,
    dead_letters_from: Millis,
    removals_from: Millis,
    obsolete_since: Option<Millis>,
    store_full_at: Option<Millis>,
}

/// The section must be loaded again.
struct Outdated;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Round {
    Ordinary,
    /// Has no records, so that a store that refuses them still gets the acknowledgements that make room.
    OnlyState,
    Last,
}

impl Task {
    pub(super) fn new(
        server: Arc<Server>,
        shared: Arc<Shared>,
        owned: OwnedKey,
        inputs: mpsc::Receiver<Input>,
    ) -> Self {
        let store_full = server.store_full.subscribe();
        Self {
            server,
            shared,
            owned,
            inputs,
            first_input: None,
            store_full,
            is_unsure: false,
            removal: JoinSet::new(),
            times: Times::default(),
        }
    }

    pub(super) async fn run(mut self) {
        let mut phase = self.owned.phase.clone();
        tokio::select! {
            biased;
            _ = phase.wait_for(|phase| *phase == Phase::Ended) => {}
            () = self.load_and_serve() => {}
        }
    }

    pub(super) fn with<T>(&self, run: impl FnOnce(&mut Section, Millis) -> T) -> T {
        self.shared.with(run).expect("only the task unloads its section")
    }

    fn now(&self) -> Millis {
        self.with(|_, now| now)
    }

    async fn load_and_serve(&mut self) {
        while *self.owned.phase.borrow() == Phase::Open {
            let loaded = self.load().await;
            self.shared.on_read(&loaded);
            self.times = Times::default();
            let failure = match loaded {
                Ok(()) if self.serve().await.is_ok() => return,
                Ok(()) => Failure::MOVED,
                Err(error) => Failure::of_store(error),
            };
            self.shared.unload();
            self.removal = JoinSet::new();
            let reject = async {
                while let Some(input) = self.inputs.recv().await {
                    let _ = input.reply.send(Err(failure.clone()));
                }
            };
            let _ = timeout(RETRY_DELAY, reject).await;
        }
    }

    /// Runs until the shard closes. A section that has never been stored ends when it is idle.
    async fn serve(&mut self) -> Result<(), Outdated> {
        while !self.close_if_due() {
            if !self.round(Round::Ordinary).await? && !self.round(Round::OnlyState).await? {
                self.times.saves_from = self.now() + RETRY_MILLIS;
            }
            self.remove_obsolete();
            if !self.is_stored() && !self.is_unsure && self.inputs.is_empty() {
                return Ok(());
            }
            self.wait().await;
        }
        self.round(Round::Last).await.map(drop)
    }

    fn is_stored(&self) -> bool {
        self.with(|section, _| section.state().saves > 0)
    }

    /// Ends the deliveries of a closing shard. Returns true when its jobs have ended, or have had their time.
    fn close_if_due(&mut self) -> bool {
        let phase = *self.owned.phase.borrow_and_update();
        if phase == Phase::Open {
            if !self.shared.host.takes_work() {
                self.shared.end_deliveries();
            }
            return false;
        }
        self.with(|section, now| {
            section.windows.values_mut().for_each(Window::close);
            let is_due = phase >= Phase::Stopped || section.windows.values().all(|window| window.running() == 0);
            if is_due {
                section.windows.values_mut().for_each(|window| window.detach_all(now));
            }
            is_due
        })
    }

    /// Returns false if the store has refused the save.
    async fn round(&mut self, round: Round) -> Result<bool, Outdated> {
        let may_read = round != Round::Last && self.now() >= self.times.reads_from;
        let filled = if may_read { self.fill_windows().await } else { Ok(()) };
        // The rest is for the state and the last addition.
        let room = self.shared.host.max_batch_size().div_ceil(4);
        let mut draft = self.with(|section, now| section.draft(now, room, now >= self.times.dead_letters_from));
        self.shared.changed.send_replace(());
        draft.needs_save |= self.is_unsure || round == Round::Last && self.is_stored();
        let replies = if round == Round::OnlyState { Vec::new() } else { self.apply_inputs(&mut draft).await };
        if may_read {
            let swept = self.sweep(&mut draft).await;
            self.on_read(filled.and(swept));
        }
        let saved = self.save(draft).await?;
        for (sender, reply) in replies {
            let _ = sender.send(saved.clone().map(|()| reply));
        }
        Ok(saved.is_ok())
    }

    async fn fill_windows(&self) -> Result<(), StoreError> {
        let wanted: Vec<_> = self.with(|section, _| {
            let end = section.state().log.positions.end;
            section.windows.iter().filter_map(|(name, window)| Some((name.clone(), window.wanted(end)?))).collect()
        });
        let mut result = Ok(());
        for (name, position) in wanted {
            match self.read_chunks(position).await {
                Ok(chunks) => self.with(|section, now| {
                    section.windows.get_mut(&name).expect("only a draft removes it").load(&chunks, now)
                }),
                Err(error) if error.is_permanent() => result = Err(error),
                Err(error) => return Err(error),
            }
        }
        result
    }

    async fn sweep(&self, draft: &mut Draft) -> Result<(), StoreError> {
        let store_full_at = self.times.store_full_at;
        for _ in 0..MAX_SWEPT_PAGES {
            if draft.state.sweep_time(store_full_at).is_none_or(|time| time > draft.state.time) {
                break;
            }
            draft.sweep(&self.read_chunks(draft.state.log.positions.start).await?, store_full_at);
        }
        Ok(())
    }

    fn on_read(&mut self, result: Result<(), StoreError>) {
        if result.is_err() {
            self.times.reads_from = self.now() + RETRY_MILLIS;
        }
        self.shared.on_read(&result);
    }

    /// Returns the replies that wait for the save.
    async fn apply_inputs(&mut self, draft: &mut Draft) -> Vec<(ReplySender, Reply)> {
        let mut replies = Vec::new();
        for _ in 0..MAX_COMMANDS {
            let Some(input) = draft.has_room().then(|| self.next_input()).flatten() else { break };
            let Some(command) = input.command.upgrade() else { continue };
            match self.apply(&command, draft).await {
                Ok(Applied::AfterSave(reply)) => replies.push((input.reply, reply)),
                Ok(Applied::Now(reply)) => _ = input.reply.send(Ok(reply)),
                Err(failure) => _ = input.reply.send(Err(failure)),
            }
        }
        replies
    }

    fn next_input(&mut self) -> Option<Input> {
        self.first_input.take().or_else(|| self.inputs.try_recv().ok())
    }

    async fn save(&mut self, mut draft: Draft) -> Result<Result<(), Failure>, Outdated> {
        let dead_letters = draft.new_dead_letters();
        if draft.needs_save {
            let (state, records) = self.with(|section, _| section.seal(&mut draft));
            match self.owned.save(state, records).await {
                Ok(()) => self.is_unsure = false,
                Err(SaveFailure::Refused(error, effect)) => return Ok(Err(self.on_refusal(error, effect))),
                Err(SaveFailure::Outdated) => return Err(Outdated),
            }
        }
        self.with(|section, now| section.commit(draft, now));
        self.shared.changed.send_replace(());
        if dead_letters > 0 {
            tracing::warn!(target: TARGET, queue = self.shared.key.queue(), count = dead_letters, "dead letters stored");
        }
        Ok(Ok(()))
    }

    fn on_refusal(&mut self, error: StoreError, effect: Effect) -> Failure {
        let now = self.now();
        self.times.dead_letters_from = now + RETRY_MILLIS;
        if matches!(error, StoreError::Full(_)) && self.times.store_full_at.is_none_or(|at| now >= at + RETRY_MILLIS) {
            self.times.store_full_at = Some(now);
            self.server.store_full.send_replace(());
        }
        if effect == Effect::NotDone {
            return Failure::Store(error);
        }
        self.is_unsure = true;
        Failure::Rejected(Rejection::Interrupted(error.to_string()))
    }

    fn removal_time(&mut self) -> Option<Millis> {
        if !self.removal.is_empty() {
            return None;
        }
        let (count, now) = self.with(|section, now| (section.state().obsolete.len(), now));
        self.times.obsolete_since = self.times.obsolete_since.or(Some(now)).filter(|_| count > 0);
        let delay = if count < MANY_OBSOLETE { REMOVAL_DELAY } else { 0 };
        Some(self.times.removals_from.max(self.times.obsolete_since? + delay))
    }

    fn remove_obsolete(&mut self) {
        if let Some(removed) = self.removal.try_join_next() {
            self.on_removal(removed);
        }
        if self.removal_time().is_some_and(|time| time <= self.now()) {
            let names = self.with(|section, _| section.state().obsolete.clone());
            self.times.obsolete_since = None;
            self.removal.spawn(self.owned.remove(names));
        }
    }

    fn on_removal(&mut self, removed: Result<Option<usize>, JoinError>) {
        match removed {
            Ok(Some(count)) => self.with(|section, _| section.on_obsolete_removed(count)),
            _ => self.times.removals_from = self.now() + RETRY_MILLIS,
        }
    }

    /// Returns the time at which the next round has work of its own.
    fn next_round(&self, section: &Section) -> Option<Millis> {
        let Times { reads_from, saves_from, dead_letters_from, store_full_at, .. } = self.times;
        let state = section.state();
        let windows = || section.windows.values();
        let times = [
            (self.is_unsure || windows().any(Window::needs_save) || state.can_unpin()).then_some(saves_from),
            windows().any(Window::has_dead_letters).then_some(dead_letters_from),
            windows().any(|window| window.wanted(state.log.positions.end).is_some()).then_some(reads_from),
            state.sweep_time(store_full_at).map(|time| time.max(reads_from).max(saves_from)),
            windows().filter_map(Window::poll_timeout).min(),
        ];
        times.into_iter().flatten().min()
    }

    async fn wait(&mut self) {
        tokio::task::consume_budget().await;
        let removal = self.removal_time();
        let (round, now) = self.with(|section, now| (self.next_round(section), now));
        let next = round.into_iter().chain(removal).min().unwrap_or(Millis::MAX);
        if next <= now || self.first_input.is_some() {
            return;
        }
        tokio::select! {
            biased;
            Ok(()) = self.store_full.changed() => self.times.store_full_at = Some(self.now()),
            Some(input) = self.inputs.recv() => self.first_input = Some(input),
            Some(removed) = self.removal.join_next() => self.on_removal(removed),
            () = self.shared.has_work.notified() => {}
            Ok(()) = self.owned.phase.changed() => {}
            () = sleep(Duration::from_millis(next - now).min(LONGEST)) => {}
        }
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.server.on_task_ended(&self.shared);
        self.shared.unload();
        self.inputs.close();
        while let Some(input) = self.next_input() {
            let _ = input.reply.send(Err(Failure::MOVED));
        }
    }
}
