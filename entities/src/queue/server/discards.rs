//! The steps of cancelling and purging. Each one reads at most a page, so the section keeps working meanwhile.

use super::task::{Applied, Task};
use crate::key::Key;
use crate::protocol::Rejection;
use crate::queue::TARGET;
use crate::queue::item::PAGE_LEN;
use crate::queue::name::SectionKey;
use crate::queue::protocol::{Discard, DiscardStep, Discarded, Failure, Reply};
use crate::queue::section::{Draft, MAX_OBSOLETE, Window};
use crate::queue::stored::{Millis, Position};

const NOTHING: Discarded = Discarded { count: 0, next: None };

impl Task {
    pub(super) async fn discard(&self, discard: &Discard, draft: &mut Draft) -> Result<Applied, Failure> {
        let Discard { consumer, key, step } = discard;
        let section = &self.shared.key;
        let has_key = key.as_ref().is_none_or(|key| SectionKey::of(section.queue(), key) == *section);
        let Some(consumer) = draft.state.consumers.get(consumer).filter(|_| has_key).map(|progress| progress.id) else {
            return Ok(Applied::AfterSave(Reply::Discarded(NOTHING)));
        };
        let start = match step {
            DiscardStep::Backlog(_) => return Ok(Applied::BeforeNextDraft),
            _ if draft.next_due.is_none() => return Ok(Applied::BeforeNextDraft),
            DiscardStep::Start => String::new(),
            DiscardStep::Delayed(last) => format!("{last} "),
        };
        if draft.state.obsolete.len() >= 4 * MAX_OBSOLETE {
            return Err(Failure::Rejected(Rejection::Unavailable("the store is still removing messages".to_owned())));
        }
        if draft.replaces_delayed() {
            return Ok(Applied::AfterSave(Reply::Discarded(Discarded { count: 0, next: Some(step.clone()) })));
        }
        let messages =
            self.read_delayed(&draft.state, start, Millis::MAX, PAGE_LEN).await.map_err(Failure::of_store)?;
        let next = messages.last().map_or(DiscardStep::Backlog(0), |last| DiscardStep::Delayed(last.name(section)));
        let count = draft.discard_delayed(consumer, key.as_ref(), messages);
        self.log_discarded(discard, count);
        Ok(Applied::AfterSave(Reply::Discarded(Discarded { count, next: Some(next) })))
    }

    pub(super) fn log_discarded(&self, Discard { consumer, key, .. }: &Discard, count: u64) {
        if count > 0 {
            let queue = self.shared.key.queue();
            tracing::info!(target: TARGET, queue, consumer, key = key.as_deref(), count, "discarding messages");
        }
    }

    /// Runs while no draft exists. The result holds after the next save.
    pub(super) async fn discard_backlog(
        &self,
        Discard { consumer, key, step }: &Discard,
    ) -> Result<Discarded, Failure> {
        let (backlog, end) = self.with(|section, _| {
            let state = section.state();
            (state.consumers.get(consumer).map(|progress| progress.backlog), state.log.positions.end)
        });
        let Some(backlog) = backlog else { return Ok(NOTHING) };
        let from = if let DiscardStep::Backlog(position) = step { *position } else { 0 };
        match key {
            Some(key) => self.cancel(consumer, key, from, end).await,
            None => {
                Ok(Discarded { count: self.with_window(consumer, |window, _| window.purge(backlog, end)), next: None })
            }
        }
    }

    async fn cancel(&self, consumer: &str, key: &Key, from: Position, end: Position) -> Result<Discarded, Failure> {
        let start = self.with_window(consumer, |window, _| window.unread_from(from));
        let chunks = if start < end { self.read_chunks(start).await.map_err(Failure::of_store)? } else { Vec::new() };
        let cancel = |window: &mut Window, _| {
            let read = window.cancel(key);
            window.cancel_unread(key, &chunks).map(|unread| read + unread)
        };
        let count = self.with_window(consumer, cancel).map_err(|_| {
            let reason = "only the first messages are cancelled; repeat this when the backlog is shorter";
            Failure::Rejected(Rejection::Aborted(reason.to_owned()))
        })?;
        let next = chunks.last().map(|last| last.positions().end).filter(|next| *next < end);
        Ok(Discarded { count, next: next.map(DiscardStep::Backlog) })
    }
}
