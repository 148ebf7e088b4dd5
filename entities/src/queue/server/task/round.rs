//! One draft and its save, and the smaller ones that follow if the store is full.

use std::collections::VecDeque;

use distribute::Effect;

use super::{Applied, Input, Outdated, RETRY_MILLIS, Task};
use crate::error::StoreError;
use crate::protocol::Rejection;
use crate::queue::TARGET;
use crate::queue::clock::system_time;
use crate::queue::protocol::{Command, DiscardStep, Discarded, Failure, Reply};
use crate::queue::section::Draft;
use crate::shards::SaveFailure;

/// Maximum number of commands in one round.
const MAX_COMMANDS: usize = 4096;

/// Size from which [`Round::Reserve`] takes no more records, in bytes.
const RESERVE_SIZE: usize = 32 << 10;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Round {
    Ordinary,
    /// Has no records, so that a store that refuses them still gets the acknowledgements that make room.
    OnlyState,
    /// Has a few records for the reserve of a full store. Delayed messages and outboxes must write before they free space.
    Reserve,
    Last,
}

/// Inputs whose save has failed.
type Refused = VecDeque<(Input, Failure)>;

impl Task {
    pub(super) async fn work(&mut self) -> Result<(), Outdated> {
        let mut refused = Refused::new();
        if self.round(Round::Ordinary, &mut refused).await? {
            return Ok(());
        }
        let may_use_reserve = |(input, failure): &(Input, Failure)| {
            let is_full = matches!(failure, Failure::Store(StoreError::Full(_)));
            is_full && input.command.upgrade().is_some_and(|command| command.may_free_space())
        };
        let (mut refused, others): (Refused, _) = refused.into_iter().partition(may_use_reserve);
        self.report_refusals(others);
        if !self.round(Round::OnlyState, &mut refused).await? {
            self.times.saves_from = self.now() + RETRY_MILLIS;
        } else if !refused.is_empty() || self.with(|section, now| section.is_stuck_with_due(now)) {
            while self.round(Round::Reserve, &mut refused).await? && !refused.is_empty() {}
        }
        self.report_refusals(refused);
        Ok(())
    }

    pub(super) async fn last_round(&mut self) -> Result<(), Outdated> {
        let mut refused = Refused::new();
        self.round(Round::Last, &mut refused).await?;
        self.report_refusals(refused);
        Ok(())
    }

    fn report_refusals(&self, refused: Refused) {
        for (Input { command, reply, .. }, failure) in refused {
            let failure = match (command.upgrade().as_deref(), failure) {
                // The caller repeats it. Its steps in all sections share the reserve, and soon return it.
                (Some(Command::Discard(_)), Failure::Store(error @ StoreError::Full(_))) => {
                    Failure::Rejected(Rejection::Interrupted(error.to_string()))
                }
                (_, failure) => failure,
            };
            let _ = reply.send(Err(failure));
        }
    }

    /// Returns false if the store has refused the save, and then adds the inputs to `refused`.
    async fn round(&mut self, round: Round, refused: &mut Refused) -> Result<bool, Outdated> {
        let may_read = round != Round::Last && self.now() >= self.times.reads_from;
        let discards = match round {
            Round::Ordinary | Round::Last => {
                self.extend_index_for_inputs().await;
                std::mem::take(&mut self.discards)
            }
            Round::OnlyState => Vec::new(),
            Round::Reserve => {
                let is_discard =
                    |input: &Input| matches!(input.command.upgrade().as_deref(), Some(Command::Discard(_)));
                let (discards, others): (Refused, _) = refused.drain(..).partition(|(input, _)| is_discard(input));
                *refused = others;
                discards.into_iter().map(|(input, _)| input).collect()
            }
        };
        let discards = self.begin_discards(discards).await;
        let mut read = if may_read { self.fill_windows().await } else { Ok(()) };
        self.shared.check_workers(&self.server.reach);
        self.follow_clock();
        // The rest is for the state and the last addition.
        let room = if round == Round::Reserve { RESERVE_SIZE } else { self.shared.host.max_batch_size().div_ceil(4) };
        let adds_records = matches!(round, Round::Ordinary | Round::Last) && self.now() >= self.times.records_from;
        let mut draft = self.with(|section, now| section.draft(now, room, adds_records));
        self.shared.changed.send_replace(());
        draft.needs_save |= self.is_unsure || self.has_unsaved_step || round == Round::Last && self.is_stored();
        if may_read && (adds_records || round == Round::Reserve && draft.state.obsolete.is_empty()) {
            read = read.and(self.release_delayed(&mut draft).await);
        }
        let mut replies = self.end_discards(discards, &mut draft).await;
        for _ in 0..MAX_COMMANDS {
            let input = match round {
                _ if !draft.has_room() => None,
                Round::Ordinary | Round::Last => self.next_input(),
                Round::Reserve => refused.pop_front().map(|(input, _)| input),
                Round::OnlyState => None,
            };
            let Some(input) = input else { break };
            replies.extend(self.apply_input(input, &mut draft).await);
        }
        if may_read {
            let swept = self.sweep(&mut draft, self.times.store_full_at).await;
            self.on_read(read.and(swept));
        }
        let saved = self.save(draft, round).await?;
        for (input, reply) in replies {
            match &saved {
                Ok(()) => _ = input.reply.send(Ok(reply)),
                Err(failure) => refused.push_back((input, failure.clone())),
            }
        }
        Ok(saved.is_ok())
    }

    fn follow_clock(&mut self) {
        if self.steps.take() {
            self.with(|section, now| section.on_clock_step(now, system_time()));
            self.has_unsaved_step = self.is_stored();
        }
    }

    fn on_read(&mut self, result: Result<(), StoreError>) {
        if result.is_err() {
            self.times.reads_from = self.now() + RETRY_MILLIS;
        }
        self.shared.on_read(&result);
    }

    /// Returns the reply if it waits for the save.
    async fn apply_input(&mut self, input: Input, draft: &mut Draft) -> Option<(Input, Reply)> {
        match self.apply(&*input.command.upgrade()?, input.arrival, draft).await {
            Ok(Applied::AfterSave(reply)) => return Some((input, reply)),
            Ok(Applied::Now(reply)) => _ = input.reply.send(Ok(reply)),
            Ok(Applied::BeforeNextDraft) => self.discards.push(input),
            Ok(Applied::AfterIndex) => self.awaiting_index.push(input),
            Err(failure) => _ = input.reply.send(Err(failure)),
        }
        None
    }

    async fn extend_index_for_inputs(&mut self) {
        let inputs = std::mem::take(&mut self.awaiting_index);
        if inputs.is_empty() {
            return;
        }
        let result = self.extend_index().await;
        for input in inputs.into_iter().rev() {
            match &result {
                Ok(()) => self.first_inputs.push_front(input),
                Err(error) => _ = input.reply.send(Err(Failure::of_store(error.clone()))),
            }
        }
    }

    /// Discards the backlogs. Returns each input that continues, and whether its backlog is empty.
    async fn begin_discards(&mut self, inputs: Vec<Input>) -> Vec<(Input, bool)> {
        let mut begun = Vec::new();
        for mut input in inputs {
            let command = input.command.upgrade();
            let Some(Command::Discard(discard)) = command.as_deref() else { continue };
            if !self.with(|section, _| section.is_indexed_for(discard.key.as_ref())) {
                self.awaiting_index.push(input);
                continue;
            }
            match self.discard_backlog(discard, &mut input.discarded).await {
                Ok(is_empty) => begun.push((input, is_empty)),
                Err(failure) => _ = input.reply.send(Err(failure)),
            }
        }
        begun
    }

    async fn end_discards(&self, begun: Vec<(Input, bool)>, draft: &mut Draft) -> Vec<(Input, Reply)> {
        let mut replies = Vec::new();
        for (input, is_backlog_empty) in begun {
            let command = input.command.upgrade();
            let Some(Command::Discard(discard)) = command.as_deref() else { continue };
            let mut count = input.discarded;
            match self.discard_delayed(discard, draft, &mut count).await {
                Ok(is_empty) => {
                    self.log_discarded(discard, count);
                    let next = (!is_backlog_empty || !is_empty).then_some(DiscardStep::Start);
                    replies.push((input, Reply::Discarded(Discarded { count, next })));
                }
                Err(failure) => _ = input.reply.send(Err(failure)),
            }
        }
        replies
    }

    async fn save(&mut self, mut draft: Draft, round: Round) -> Result<Result<(), Failure>, Outdated> {
        let dead_letters = draft.new_dead_letters();
        let mut annex = None;
        if draft.needs_save {
            annex = match self.write(&mut draft, round == Round::Reserve).await {
                Ok(annex) => annex,
                Err(SaveFailure::Refused(error, effect)) => return Ok(Err(self.on_refusal(error, effect))),
                Err(SaveFailure::Outdated) => return Err(Outdated),
            };
            self.is_unsure = false;
            self.has_unsaved_step = false;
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
}
