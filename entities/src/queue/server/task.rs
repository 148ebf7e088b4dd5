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
use crate::queue::section::{Draft, MAX_OBSOLETE, Section, Window};
use crate::queue::stored::Millis;
use crate::shards::{OwnedKey, SaveFailure};

const RETRY_MILLIS: Millis = RETRY_DELAY.as_millis() as Millis;

/// Maximum number of commands in one round.
const MAX_COMMANDS: usize = 4096;

/// Number of obsolete records that are removed at once. Fewer ones wait for others.
const MANY_OBSOLETE: usize = 32;
const REMOVAL_DELAY: Millis = 1000;

/// Time between two checks of the workers that have jobs and no call.
const ABSENCE_INTERVAL: Millis = 250;

/// Size of the messages of a round [`Round::OnlyDue`], in bytes.
const DUE_SIZE: usize = 32 << 10;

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
    /// The command changes a window, which the draft has read already.
    BeforeNextDraft,
}

pub(super) struct Task {
    server: Arc<Server>,
    pub(super) shared: Arc<Shared>,
    pub(super) owned: OwnedKey,
    inputs: mpsc::Receiver<Input>,
    /// The input that has woken the task.
    first_input: Option<Input>,
    /// The inputs for [`Applied::BeforeNextDraft`].
    discards: Vec<Input>,
    store_full: watch::Receiver<()>,
    host_full: watch::Receiver<()>,
    /// Whether the host has just asked unused sections to end.
    is_unwanted: bool,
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
    /// For dead letters, and for delayed messages that are due.
    records_from: Millis,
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
    /// Appends a few delayed messages, which may be all that fills the store.
    OnlyDue,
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
        let host_full = server.host_full.subscribe();
        Self {
            server,
            shared,
            owned,
            inputs,
            first_input: None,
            discards: Vec::new(),
            store_full,
            host_full,
            is_unwanted: false,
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

    pub(super) fn with_window<T>(&self, consumer: &str, run: impl FnOnce(&mut Window, Millis) -> T) -> T {
        self.with(|section, now| run(section.windows.get_mut(consumer).expect("only a draft removes it"), now))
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
            self.discards.clear();
            let reject = async {
                while let Some(input) = self.inputs.recv().await {
                    let _ = input.reply.send(Err(failure.clone()));
                }
            };
            let _ = timeout(RETRY_DELAY, reject).await;
        }
    }

    /// Runs until the shard closes. An idle section ends if it has never been stored, or if its host needs the room.
    async fn serve(&mut self) -> Result<(), Outdated> {
        while !self.close_if_due() {
            if !self.round(Round::Ordinary).await? {
                self.save_less().await?;
            }
            self.remove_obsolete();
            let makes_room = std::mem::take(&mut self.is_unwanted) && self.with(|section, _| section.is_unused());
            let is_idle = !self.is_unsure && self.inputs.is_empty() && self.discards.is_empty();
            if is_idle && (makes_room || !self.is_stored()) {
                return Ok(());
            }
            self.wait().await;
        }
        self.round(Round::Last).await.map(drop)
    }

    /// Makes the progress that a full store allows.
    async fn save_less(&mut self) -> Result<(), Outdated> {
        if !self.round(Round::OnlyState).await? {
            self.times.saves_from = self.now() + RETRY_MILLIS;
        } else if self.with(|section, now| section.is_stuck_with_due(now)) {
            self.round(Round::OnlyDue).await?;
        }
        Ok(())
    }

    fn is_stored(&self) -> bool {
        self.with(|section, _| section.state().saves > 0)
    }

    /// Ends the deliveries of a closing shard. Returns true when the jobs that cannot move have ended, or have had their time.
    fn close_if_due(&mut self) -> bool {
        let phase = *self.owned.phase.borrow_and_update();
        if phase == Phase::Open {
            if !self.shared.host.takes_work() {
                self.shared.end_deliveries();
            }
            return false;
        }
        let has_old_hosts = self.shared.has_old_hosts();
        self.with(|section, now| {
            section.windows.values_mut().for_each(Window::close);
            let is_due =
                phase >= Phase::Stopped || !section.windows.values().any(|window| window.delays_move(has_old_hosts));
            if is_due {
                section.windows.values_mut().for_each(|window| window.hand_over(now));
            }
            is_due
        })
    }

    /// Returns false if the store has refused the save.
    async fn round(&mut self, round: Round) -> Result<bool, Outdated> {
        let may_read = round != Round::Last && self.now() >= self.times.reads_from;
        let mut replies = self.apply_discards().await;
        let mut read = if may_read { self.fill_windows().await } else { Ok(()) };
        self.shared.check_workers();
        // The rest is for the state and the last addition.
        let room = if round == Round::OnlyDue { DUE_SIZE } else { self.shared.host.max_batch_size().div_ceil(4) };
        let is_complete = matches!(round, Round::Ordinary | Round::Last);
        let adds_records = is_complete && self.now() >= self.times.records_from;
        let mut draft = self.with(|section, now| section.draft(now, room, adds_records));
        self.shared.changed.send_replace(());
        draft.needs_save |= self.is_unsure || round == Round::Last && self.is_stored();
        if may_read && (adds_records || round == Round::OnlyDue) {
            read = read.and(self.release_delayed(&mut draft).await);
        }
        if is_complete {
            replies.extend(self.apply_inputs(&mut draft).await);
        }
        if may_read {
            let swept = self.sweep(&mut draft, self.times.store_full_at).await;
            self.on_read(read.and(swept));
        }
        let saved = self.save(draft, round).await?;
        for (sender, reply) in replies {
            let _ = sender.send(saved.clone().map(|()| reply));
        }
        Ok(saved.is_ok())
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
                Ok(Applied::BeforeNextDraft) => self.discards.push(input),
                Err(failure) => _ = input.reply.send(Err(failure)),
            }
        }
        replies
    }

    async fn apply_discards(&mut self) -> Vec<(ReplySender, Reply)> {
        let mut replies = Vec::new();
        for Input { command, reply } in std::mem::take(&mut self.discards) {
            let command = command.upgrade();
            let Some(Command::Discard(discard)) = command.as_deref() else { continue };
            match self.discard_backlog(discard).await {
                Ok(discarded) => replies.push((reply, Reply::Discarded(discarded))),
                Err(failure) => _ = reply.send(Err(failure)),
            }
        }
        replies
    }

    fn next_input(&mut self) -> Option<Input> {
        self.first_input.take().or_else(|| self.inputs.try_recv().ok())
    }

    async fn save(&mut self, mut draft: Draft, round: Round) -> Result<Result<(), Failure>, Outdated> {
        let dead_letters = draft.new_dead_letters();
        let mut annex = None;
        if draft.needs_save {
            annex = match self.write(&mut draft, round == Round::OnlyDue).await {
                Ok(annex) => annex,
                Err(SaveFailure::Refused(error, effect)) => return Ok(Err(self.on_refusal(error, effect))),
                Err(SaveFailure::Outdated) => return Err(Outdated),
            };
            self.is_unsure = false;
        }
        self.with(|section, now| section.commit(draft, annex, now));
        self.shared.changed.send_replace(());
        if dead_letters > 0 {
            tracing::warn!(target: TARGET, queue = self.shared.key.queue(), count = dead_letters, "dead letters stored");
        }
        Ok(Ok(()))
    }

    /// Returns the name of the new annex. It is left out if a full store would refuse the acknowledgements because of it.
    async fn write(&mut self, draft: &mut Draft, is_replacement: bool) -> Result<Option<String>, SaveFailure> {
        let (state, mut records) = self.with(|section, _| section.seal(draft));
        let Some(annex) = self.with(|section, _| section.changed_annex(draft)) else {
            return self.owned.save(state, records, is_replacement).await.map(|()| None);
        };
        let name = annex.name.clone();
        let is_only_record = records.is_empty();
        records.push(annex);
        match self.owned.save(state.clone(), records, is_replacement).await {
            Err(SaveFailure::Refused(error, Effect::NotDone)) if is_only_record => {
                self.report_if_full(&error);
                self.owned.save(state, Vec::new(), false).await.map(|()| None)
            }
            saved => saved.map(|()| Some(name)),
        }
    }

    fn report_if_full(&mut self, error: &StoreError) {
        let now = self.now();
        if matches!(error, StoreError::Full(_)) && self.times.store_full_at.is_none_or(|at| now >= at + RETRY_MILLIS) {
            self.times.store_full_at = Some(now);
            self.server.store_full.send_replace(());
        }
    }

    fn on_refusal(&mut self, error: StoreError, effect: Effect) -> Failure {
        self.times.records_from = self.now() + RETRY_MILLIS;
        self.report_if_full(&error);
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
    fn next_round(&self, section: &Section, now: Millis) -> Option<Millis> {
        let Times { reads_from, saves_from, records_from, store_full_at, .. } = self.times;
        let state = section.state();
        let windows = || section.windows.values();
        let next_due = section.next_due().filter(|_| state.obsolete.len() < MAX_OBSOLETE);
        let times = [
            (self.is_unsure || windows().any(Window::needs_save) || state.can_unpin()).then_some(saves_from),
            windows().any(Window::has_dead_letters).then_some(records_from),
            windows().any(|window| window.needs_read(state.log.positions.end)).then_some(reads_from),
            windows().any(Window::has_absent).then_some(now + ABSENCE_INTERVAL),
            next_due.map(|due| due.max(reads_from).max(records_from)),
            state.sweep_time(store_full_at).map(|time| time.max(reads_from).max(saves_from)),
            windows().filter_map(Window::poll_timeout).min(),
        ];
        times.into_iter().flatten().min()
    }

    async fn wait(&mut self) {
        tokio::task::consume_budget().await;
        let removal = self.removal_time();
        let (round, now) = self.with(|section, now| (self.next_round(section, now), now));
        let next = round.into_iter().chain(removal).min().unwrap_or(Millis::MAX);
        if next <= now || self.first_input.is_some() || !self.discards.is_empty() {
            return;
        }
        tokio::select! {
            biased;
            Ok(()) = self.store_full.changed() => self.times.store_full_at = Some(self.now()),
            Some(input) = self.inputs.recv() => self.first_input = Some(input),
            Some(removed) = self.removal.join_next() => self.on_removal(removed),
            () = self.shared.has_work.notified() => {}
            Ok(()) = self.owned.phase.changed() => {}
            Ok(()) = self.host_full.changed() => self.is_unwanted = true,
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
