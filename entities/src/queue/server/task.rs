//! The task of a section. Each of its rounds reads messages for the workers, saves one draft, and removes obsolete records.

mod round;

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, sleep, timeout};

use super::shared::Shared;
use super::{RETRY_DELAY, Server};
use crate::LONGEST;
use crate::phase::Phase;
use crate::queue::clock::Steps;
use crate::queue::protocol::{Command, Failure, Reply};
use crate::queue::section::{MAX_OBSOLETE, Section, Window};
use crate::queue::stored::Millis;
use crate::shards::OwnedKey;

const RETRY_MILLIS: Millis = RETRY_DELAY.as_millis() as Millis;

/// Number of obsolete records that are removed at once. Fewer ones wait for others.
const MANY_OBSOLETE: usize = 32;
const REMOVAL_DELAY: Millis = 1000;

/// Time between two checks of the workers that have jobs and no call.
const ABSENCE_INTERVAL: Millis = 250;

type ReplySender = oneshot::Sender<Result<Reply, Failure>>;

pub(super) struct Input {
    pub(super) command: Weak<Command>,
    pub(super) arrival: Instant,
    /// Dropping it reports an unknown effect.
    pub(super) reply: ReplySender,
    /// Number of the messages that it has discarded from the backlog. A refused save does not bring them back.
    pub(super) discarded: u64,
}

/// A reply, and the time at which it is true.
pub(super) enum Applied {
    Now(Reply),
    AfterSave(Reply),
    /// The command changes a window, which the draft has read already.
    BeforeNextDraft,
    /// The command is applied again when the index has more messages.
    AfterIndex,
}

pub(super) struct Task {
    server: Arc<Server>,
    pub(super) shared: Arc<Shared>,
    pub(super) owned: OwnedKey,
    inputs: mpsc::Receiver<Input>,
    /// The input that has woken the task, and the inputs that have waited for the index.
    first_inputs: VecDeque<Input>,
    /// The inputs for [`Applied::BeforeNextDraft`].
    discards: Vec<Input>,
    /// The inputs for [`Applied::AfterIndex`].
    awaiting_index: Vec<Input>,
    store_full: watch::Receiver<()>,
    host_full: watch::Receiver<()>,
    /// Whether the host has just asked unused sections to end.
    is_unwanted: bool,
    /// Whether a write may still take effect. The next save decides that.
    pub(super) is_unsure: bool,
    /// At most one. It runs beside the rounds, so that senders do not wait for it.
    removal: JoinSet<Option<usize>>,
    times: Times,
    steps: Steps,
    /// Whether the next host would not know that the system's clock was set.
    has_unsaved_step: bool,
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
            steps: Steps::new(shared.host.clock),
            has_unsaved_step: false,
            server,
            shared,
            owned,
            inputs,
            first_inputs: VecDeque::new(),
            discards: Vec::new(),
            awaiting_index: Vec::new(),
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
            self.reject_taken(&failure);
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
            self.work().await?;
            self.remove_obsolete();
            let makes_room = std::mem::take(&mut self.is_unwanted) && self.with(|section, _| section.is_unused());
            let is_idle = !self.is_unsure && self.inputs.is_empty() && !self.has_taken_inputs();
            if is_idle && (makes_room || !self.is_stored()) {
                return Ok(());
            }
            self.wait().await;
        }
        self.last_round().await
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
        // The successor of a host that drains may be stopping too.
        let may_lack_successor = !self.shared.host.takes_work();
        self.with(|section, now| {
            section.windows.values_mut().for_each(Window::close);
            let delays_move = may_lack_successor && section.windows.values().any(|window| window.running() > 0);
            let is_due = phase >= Phase::Stopped || !delays_move;
            if is_due {
                section.windows.values_mut().for_each(|window| window.hand_over(now));
            }
            is_due
        })
    }

    fn next_input(&mut self) -> Option<Input> {
        self.first_inputs.pop_front().or_else(|| self.inputs.try_recv().ok())
    }

    fn has_taken_inputs(&self) -> bool {
        !self.first_inputs.is_empty() || !self.discards.is_empty() || !self.awaiting_index.is_empty()
    }

    fn reject_taken(&mut self, failure: &Failure) {
        for input in self.first_inputs.drain(..).chain(self.discards.drain(..)).chain(self.awaiting_index.drain(..)) {
            let _ = input.reply.send(Err(failure.clone()));
        }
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
            (self.is_unsure || self.has_unsaved_step || windows().any(Window::needs_save) || state.can_unpin())
                .then_some(saves_from),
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
        if next <= now || self.has_taken_inputs() {
            return;
        }
        tokio::select! {
            biased;
            Ok(()) = self.store_full.changed() => self.times.store_full_at = Some(self.now()),
            Some(input) = self.inputs.recv() => self.first_inputs.push_back(input),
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
        self.reject_taken(&Failure::MOVED);
        while let Some(input) = self.next_input() {
            let _ = input.reply.send(Err(Failure::MOVED));
        }
    }
}
