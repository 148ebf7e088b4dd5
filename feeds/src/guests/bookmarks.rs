//! The place of a guest's subscription at each publisher.

use std::collections::{BTreeMap, VecDeque};

use distribute::MailboxId;
use tokio::time::Instant;

use super::protocol::{Bookmark, Hello, MAX_BOOKMARKS, Resume};
use crate::item::Content;
use crate::protocol::Cursor;

/// Maximum number of remembered publishers that have ended. Another gate may still reach one, and must not repeat its events.
const MAX_ENDED: usize = 32;

/// Maximum size of a request without its bookmarks, in bytes.
const INTEREST_SIZE: usize = 768;

#[derive(Default)]
pub(super) struct Bookmarks {
    /// Start of the subscription. `None` before the first call.
    began: Option<Instant>,
    open: BTreeMap<MailboxId, Mark>,
    /// Number of the open publishers that are interrupted.
    interrupted: usize,
    /// The oldest one is first.
    ended: VecDeque<(MailboxId, Cursor)>,
}

#[derive(Default)]
struct Mark {
    cursor: Option<Cursor>,
    interrupted_at: Option<Instant>,
    has_values: bool,
}

impl Bookmarks {
    /// Returns the publishers that have not ended.
    pub(super) fn publishers(&self) -> Vec<MailboxId> {
        self.open.keys().cloned().collect()
    }

    pub(super) fn is_interrupted(&self, publisher: &MailboxId) -> bool {
        self.open.get(publisher).is_some_and(|mark| mark.interrupted_at.is_some())
    }

    /// Returns whether the gate reaches all publishers, or `None` if there are none. If some of them have sent values,
    /// only these count. Each gate at which guests may publish is a publisher, so no gate reaches all in a partition.
    pub(super) fn is_current(&self) -> Option<bool> {
        if self.interrupted == 0 {
            return (!self.open.is_empty()).then_some(true);
        }
        let mut with_values = self.open.values().filter(|mark| mark.has_values).peekable();
        Some(with_values.peek().is_some() && with_values.all(|mark| mark.interrupted_at.is_none()))
    }

    /// Forgets all places, because a gate has started the subscription again.
    pub(super) fn restart(&mut self, began: Instant, publishers: &[MailboxId]) {
        let open = publishers.iter().map(|publisher| (publisher.clone(), Mark::default())).collect();
        *self = Self { began: Some(began), open, interrupted: 0, ended: VecDeque::new() };
    }

    pub(super) fn on_item(&mut self, publisher: &MailboxId, number: Option<u64>, content: &Content) {
        let mark = self.open.entry(publisher.clone()).or_insert_with(|| {
            let at = self.ended.iter().position(|(ended, _)| ended == publisher);
            let cursor = at.and_then(|at| self.ended.remove(at)).map(|(_, cursor)| cursor);
            Mark { cursor, ..Mark::default() }
        });
        let was_interrupted = mark.interrupted_at.is_some();
        if let Some(number) = number {
            mark.cursor.get_or_insert_default().after = number;
        }
        mark.has_values |= matches!(content, Content::Value { .. });
        match content {
            Content::Position(cursor) => mark.cursor = Some(*cursor),
            Content::Interrupted => _ = mark.interrupted_at.get_or_insert_with(Instant::now),
            Content::Ended => self.end(publisher),
            _ => mark.interrupted_at = None,
        }
        self.interrupted += usize::from(self.is_interrupted(publisher));
        self.interrupted -= usize::from(was_interrupted);
    }

    fn end(&mut self, publisher: &MailboxId) {
        let Some(cursor) = self.open.remove(publisher).and_then(|mark| mark.cursor) else { return };
        if self.ended.len() == MAX_ENDED {
            self.ended.pop_front();
        }
        self.ended.push_back((publisher.clone(), Cursor::with_snapshot(cursor.complete_after())));
    }

    /// Returns `None` if the subscription must start again. `max_size` is that of a request.
    pub(super) fn resume(&self, hello: Hello, max_size: usize) -> Option<Box<Resume>> {
        let age = self.began?.elapsed();
        let open = self.open.iter().map(|(publisher, mark)| Bookmark {
            publisher: publisher.clone(),
            position: mark.cursor.map(Into::into),
            interrupted_for: Some(mark.interrupted_at.map(|at| at.elapsed()).unwrap_or_default()),
        });
        let ended = self.ended.iter().map(|(publisher, cursor)| Bookmark {
            publisher: publisher.clone(),
            position: Some((*cursor).into()),
            interrupted_for: None,
        });
        let bookmarks: Vec<_> = open.chain(ended).collect();
        let size = INTEREST_SIZE + bookmarks.iter().map(Bookmark::size).sum::<usize>();
        (bookmarks.len() <= MAX_BOOKMARKS && size <= max_size).then(|| Box::new(Resume { hello, age, bookmarks }))
    }
}
