//! One step of cancelling or purging. Its reads are limited, so the section keeps working meanwhile.
//!
//! A step discards the backlog and the delayed messages in one save. The last step leaves none of either, so no job can
//! escape by sending its next run.

use super::task::Task;
use crate::protocol::Rejection;
use crate::queue::TARGET;
use crate::queue::item::PAGE_LEN;
use crate::queue::protocol::{Discard, Failure};
use crate::queue::section::{Draft, MAX_OBSOLETE};
use crate::queue::stored::Millis;

/// Maximum number of the reads of one step, in the backlog and in the delayed messages.
const MAX_READS: usize = 16;

/// Bytes of the backlog that a step reads at once for each of its remaining messages.
const READ_SIZE_PER_MESSAGE: usize = 1024;

impl Task {
    /// Adds the discarded messages to `count`, and returns whether none is left. Runs while no draft exists.
    pub(super) async fn discard_backlog(&self, discard: &Discard, count: &mut u64) -> Result<bool, Failure> {
        let Discard { consumer, key, .. } = discard;
        let (discarded, unread) = self.with(|section, _| section.discard_backlog(consumer, key.as_ref()));
        *count += discarded;
        let mut unread = &unread[..];
        for _ in 0..MAX_READS {
            let Some((&first, key)) = unread.first().zip(key.as_ref()) else { break };
            let size = ((unread.len() - 1) * READ_SIZE_PER_MESSAGE + 1).min(self.page_size() as usize);
            let chunks = self.read_few_chunks(first, size as u32).await.map_err(Failure::of_store)?;
            *count += self.with_window(consumer, |window, _| window.cancel_unread(key, &chunks)).map_err(|_| {
                let reason = "only the first messages are cancelled; repeat this when the backlog is shorter";
                Failure::Rejected(Rejection::Aborted(reason.to_owned()))
            })?;
            let end = chunks.last().expect("a read has the chunk of its position").positions().end;
            unread = &unread[unread.partition_point(|position| *position < end)..];
        }
        Ok(unread.is_empty())
    }

    /// Like [`discard_backlog`](Self::discard_backlog). The draft has no new messages yet.
    pub(super) async fn discard_delayed(
        &self,
        Discard { consumer, key, .. }: &Discard,
        draft: &mut Draft,
        count: &mut u64,
    ) -> Result<bool, Failure> {
        let key = key.as_ref();
        let Some(consumer) = draft.state.consumers.get(consumer).map(|progress| progress.id) else { return Ok(true) };
        let slots = self.with(|section, _| section.delayed_for(consumer, key));
        let mut slots = &slots[..];
        if !slots.is_empty() && draft.state.obsolete.len() >= 4 * MAX_OBSOLETE && !draft.needs_save {
            return Err(Failure::Rejected(Rejection::Unavailable("the store is still removing messages".to_owned())));
        }
        for _ in 0..MAX_READS {
            let may_continue = draft.has_room() && draft.state.obsolete.len() < 4 * MAX_OBSOLETE;
            let Some(first) = slots.first().filter(|_| may_continue) else { break };
            let start = first.name(&self.shared.key);
            let read = self.read_delayed(&draft.state, start, Millis::MAX, slots.len().min(PAGE_LEN)).await;
            let messages = read.map_err(Failure::of_store)?;
            let last = messages.last().map(|last| last.slot());
            slots = &slots[slots.partition_point(|slot| last.is_none_or(|last| *slot <= last))..];
            *count += self.with(|section, _| section.discard_delayed(draft, consumer, key, messages));
        }
        Ok(slots.is_empty() && !draft.moves_messages(consumer, key))
    }

    pub(super) fn log_discarded(&self, Discard { consumer, key, .. }: &Discard, count: u64) {
        if count > 0 {
            let queue = self.shared.key.queue();
            tracing::info!(target: TARGET, queue, consumer, key = key.as_deref(), count, "discarding messages");
        }
    }
}
