//! New messages, and repetitions of stored ones.

use super::{Draft, Section};
use crate::queue::item::{Item, MessageId};
use crate::queue::protocol::{Failure, Options, Origin, Reply, Source};
use crate::queue::stored::{ConsumerId, Fingerprint, Millis};

/// The result of an append that has not failed.
pub(in crate::queue) struct Appended {
    /// Whether the draft has some of the items. Otherwise all are stored already.
    pub(in crate::queue) needs_save: bool,
    pub(in crate::queue) reply: Reply,
}

impl Section {
    /// Returns whether only the index can tell that an item is no repetition.
    pub(in crate::queue) fn may_have_forgotten(&self, items: &[Item]) -> bool {
        self.state.ids.has_forgotten()
            && items.iter().any(|item| item.id.may_be_chosen() && !self.ids.contains(item.id))
    }

    /// Adds the items that are no repetitions. Their delays start at the arrival of the request, which may have waited for a save.
    pub(in crate::queue) fn append(
        &self,
        draft: &mut Draft,
        items: &[Item],
        source: Source,
        options: &Options,
        arrival: Millis,
    ) -> Result<Appended, Failure> {
        if let Source::Outbox { released: Some(released), .. } = source {
            draft.state.ids.release(released);
        }
        let delays = options.delays.iter().copied().chain(std::iter::repeat(0));
        let unknown: Vec<_> = items.iter().zip(delays).filter(|(item, _)| !self.has_stored_id(item.id)).collect();
        if unknown.iter().all(|(item, _)| draft.ids.contains_key(&item.id)) {
            let reply = items.first().map_or(Reply::Done, |item| self.reply_to_known(draft, item, options));
            return Ok(Appended { needs_save: !unknown.is_empty(), reply });
        }
        let delayed = unknown.iter().filter(|(_, delay)| *delay > 0).count();
        let has_space = draft.has_space(items, source) || delayed == unknown.len() && draft.has_space_later();
        if !has_space {
            return Err(Failure::Full { slowest: draft.state.slowest_consumer() });
        }
        if delayed > 0 && !draft.has_space_for_delayed(items) {
            return Err(Failure::TooManyDelayed);
        }
        let first_page = draft.state.ids.next_page();
        for (item, delay) in unknown {
            if draft.ids.contains_key(&item.id) {
                continue;
            }
            let number = draft.state.ids.next_number();
            let fingerprint = item.id.may_be_chosen().then(|| Fingerprint {
                number,
                digest: item.digest(),
                request: options.request,
            });
            let exempt = options.origin.as_ref().and_then(|origin| self.cancelling_consumer(origin, item));
            if let Some(fingerprint) = fingerprint.filter(|_| exempt.is_some()) {
                draft.state.id_notes.cancel(fingerprint);
            }
            draft.add_id(item.id, fingerprint);
            draft.add(item.clone(), delay, arrival, exempt);
        }
        if let Some(receipt) = options.receipt.filter(|id| options.request.is_none() && !self.remembers(draft, *id)) {
            draft.add_id(receipt, None);
        }
        if let Source::Outbox { hold, .. } = source {
            draft.state.ids.hold(hold, first_page, draft.state.time);
        }
        draft.needs_save = true;
        Ok(Appended { needs_save: true, reply: Reply::Done })
    }

    fn has_stored_id(&self, id: MessageId) -> bool {
        self.ids.contains(id) || id.may_be_chosen() && self.index.digest(id, &self.state).is_some()
    }

    fn remembers(&self, draft: &Draft, id: MessageId) -> bool {
        self.ids.contains(id) || draft.ids.contains_key(&id)
    }

    /// An id without a digest counts as a repetition.
    fn reply_to_known(&self, draft: &Draft, item: &Item, options: &Options) -> Reply {
        let fingerprint = draft.ids.get(&item.id).copied().unwrap_or_else(|| self.ids.fingerprint(item.id));
        let is_same_request = fingerprint.is_some_and(|it| it.request.is_some() && it.request == options.request)
            || options.receipt.is_some_and(|receipt| self.remembers(draft, receipt));
        let digest = fingerprint.map(|it| it.digest).or_else(|| self.index.digest(item.id, &self.state));
        match options {
            _ if is_same_request => Reply::Done,
            Options { receipt: Some(_), .. } => Reply::Duplicate,
            Options { request: None, .. } => Reply::Done,
            _ if digest.is_some_and(|digest| digest != item.digest()) => Reply::IdTaken,
            _ if fingerprint.is_some_and(|it| draft.state.id_notes.is_cancelled(it)) => Reply::IdCancelled,
            _ => Reply::Done,
        }
    }

    /// Returns the consumer of a job that was cancelled. A job sends before its outcome, so it was cancelled if its message is
    /// finished. That also shows after a move of the section.
    fn cancelling_consumer(&self, Origin { consumer, position }: &Origin, item: &Item) -> Option<ConsumerId> {
        let is_finished = !self.windows.get(consumer)?.is_unfinished(Some(&item.key), *position);
        is_finished.then(|| self.state.consumers[consumer].id)
    }
}
