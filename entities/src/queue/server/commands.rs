//! The effect of each command on the next save.

use std::ops::Range;
use std::time::Duration;

use tokio::time::Instant;

use super::task::{Applied, Task};
use crate::protocol::Rejection;
use crate::queue::item::Items;
use crate::queue::protocol::{Command, Failure, LetterAction, LetterInfo, LetterPage, Listed, Options, Reply, Source};
use crate::queue::section::{Draft, Window};
use crate::queue::stored::Position;

/// Upper bound for the numbers of a dead letter and of its page in a reply, in bytes.
const LETTER_OVERHEAD: usize = 128;

impl Task {
    /// Leaves the draft unchanged if it fails.
    pub(super) async fn apply(
        &self,
        command: &Command,
        arrival: Instant,
        draft: &mut Draft,
    ) -> Result<Applied, Failure> {
        match command {
            Command::Append { items, source } => {
                return self.append(items, *source, &Options::default(), arrival, draft);
            }
            Command::AppendWith { items, source, options } => {
                return self.append(items, *source, options, arrival, draft);
            }
            Command::Discard(_) => return Ok(Applied::BeforeNextDraft),
            Command::Release(hold) => {
                draft.state.ids.release(*hold);
                return Ok(Applied::Now(Reply::Done));
            }
            Command::SetMaxSize(max_size) => {
                draft.state.max_size = *max_size;
                draft.needs_save = true;
            }
            Command::SetRetention(retention) => {
                draft.state.retention = *retention;
                draft.needs_save = true;
            }
            Command::CreateConsumer(name) if draft.keeps_consumer(name) => return Ok(Applied::Now(Reply::Done)),
            Command::CreateConsumer(name) => draft.create_consumer(name, self.shared.host.max_write_size())?,
            Command::RemoveConsumer(name) => return self.remove_consumer(name, draft).await.map(Applied::AfterSave),
            Command::Stats => {
                return Ok(Applied::Now(Reply::Stats(self.shared.stats().expect("the section is loaded"))));
            }
            Command::Letters { consumer, positions, action, max_message_size } => {
                let (page, items) =
                    self.apply_to_letters(consumer, positions, *action, *max_message_size, draft).await?;
                let reply = Reply::Letters(page, items);
                return Ok(if *action == LetterAction::List { Applied::Now(reply) } else { Applied::AfterSave(reply) });
            }
        }
        Ok(Applied::AfterSave(Reply::Done))
    }

    fn append(
        &self,
        items: &Items,
        source: Source,
        options: &Options,
        arrival: Instant,
        draft: &mut Draft,
    ) -> Result<Applied, Failure> {
        if let Some(damage) = self.shared.damage() {
            return Err(Failure::Store(damage));
        }
        if self.with(|section, _| section.may_have_forgotten(&items.0) && section.missing_in_index().is_some()) {
            return Ok(Applied::AfterIndex);
        }
        let arrival = self.shared.time_of(arrival).expect("the section is loaded");
        let appended = self.with(|section, _| section.append(draft, &items.0, source, options, arrival))?;
        let reply = appended.reply;
        Ok(if appended.needs_save { Applied::AfterSave(reply) } else { Applied::Now(reply) })
    }

    async fn remove_consumer(&self, name: &str, draft: &mut Draft) -> Result<Reply, Failure> {
        if self.with(|section, _| section.windows.get(name).is_some_and(Window::has_workers)) {
            return Err(Failure::HasWorkers);
        }
        let mut positions = 0..Position::MAX;
        while !positions.is_empty() {
            if draft.new_dead_letters() > 0 {
                return Ok(Reply::Unfinished);
            }
            let (page, _) = self.apply_to_letters(name, &positions, LetterAction::Delete, u64::MAX, draft).await?;
            if !page.letters.is_empty() {
                return Ok(Reply::Unfinished);
            }
            positions = page.rest;
        }
        draft.remove_consumer(name);
        Ok(Reply::Done)
    }

    async fn apply_to_letters(
        &self,
        consumer: &str,
        positions: &Range<Position>,
        action: LetterAction,
        max_message_size: u64,
        draft: &mut Draft,
    ) -> Result<(LetterPage, Vec<Listed>), Failure> {
        // The store may have dead letters that the state does not count.
        if self.is_unsure {
            return Err(Failure::Rejected(Rejection::Unavailable("the last save has an unknown effect".to_owned())));
        }
        let mut page = LetterPage::default();
        let mut items = Vec::new();
        let Some(progress) = draft.state.consumers.get(consumer).filter(|progress| progress.dead.len > 0) else {
            return Ok((page, items));
        };
        let (letters, rest) =
            self.read_dead_letters(&draft.state, progress.id, positions).await.map_err(Failure::of_store)?;
        page.rest = rest;
        let mut size = 0;
        for letter in letters {
            size += (letter.size() + letter.item.key.len() + LETTER_OVERHEAD) as u64;
            let fits = size <= max_message_size;
            if !fits && !page.letters.is_empty() {
                page.rest.start = letter.position;
                break;
            }
            page.letters.push(LetterInfo {
                id: letter.item.id,
                key: letter.item.key.clone(),
                position: letter.position,
                age: Duration::from_millis(draft.state.time.saturating_sub(letter.time)),
                attempts: letter.attempts,
                error: letter.error.clone(),
            });
            page.causes.push(letter.cause);
            match action {
                LetterAction::List if fits => items.push(Listed::Item(letter.item)),
                LetterAction::List => items.push(Listed::TooLarge { size: size as u32, max: max_message_size as u32 }),
                LetterAction::Retry => draft.retry_dead_letter(consumer, letter),
                LetterAction::Delete => draft.delete_dead_letter(consumer, &letter),
            }
        }
        Ok((page, items))
    }
}
