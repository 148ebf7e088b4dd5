//! Turns the items of a subscription into the messages for a guest.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use distribute::MailboxId;
use distribute::message::Envelope;
use tokio::task::coop;

use super::backlog::Backlog;
use super::protocol::{BATCH_SIZE, Event, Publication};
use crate::item::{Content, Item};
use crate::queue::Kind;
use crate::subscription::RawSubscription;

/// Maximum number of items that move to the backlog before one message. A full buffer has fewer.
const MAX_MOVED: usize = 16 << 10;

pub(super) struct Writer {
    subscription: RawSubscription,
    /// Only for a map.
    backlog: Option<Backlog>,
    sends_positions: bool,
    max_size: usize,
    /// The last ones that the guest has got.
    publisher: Option<MailboxId>,
    header: Option<Arc<Envelope>>,
    unsent: VecDeque<Event>,
}

impl Writer {
    pub(super) fn new(subscription: RawSubscription, kind: Kind, max_size: usize) -> Self {
        Self {
            subscription,
            backlog: (kind == Kind::Map).then(Backlog::default),
            sends_positions: kind != Kind::Map,
            max_size,
            publisher: None,
            header: None,
            unsent: VecDeque::new(),
        }
    }

    /// Returns one event, or several with up to `limit` bytes. Returns `None` after the member has stopped.
    pub(super) fn poll_events(&mut self, context: &mut Context<'_>, limit: usize) -> Poll<Option<Vec<Event>>> {
        let budget = ready!(coop::poll_proceed(context));
        self.fill_backlog(context);
        let mut events = Vec::new();
        let mut size = 0;
        loop {
            let Some(next) = self.unsent.front() else {
                match self.poll_item(context) {
                    Poll::Ready(Some(item)) => self.push(item),
                    end if events.is_empty() => return end.map(|_| None),
                    _ => break,
                }
                continue;
            };
            size += next.size();
            if size > limit.min(BATCH_SIZE).min(self.max_size) && !events.is_empty() {
                break;
            }
            events.extend(self.unsent.pop_front());
        }
        budget.made_progress();
        Poll::Ready(Some(events))
    }

    fn fill_backlog(&mut self, context: &mut Context<'_>) {
        let Some(backlog) = &mut self.backlog else { return };
        for _ in 0..MAX_MOVED {
            if backlog.is_full() {
                return;
            }
            let Poll::Ready(Some(item)) = self.subscription.poll_item(context) else { return };
            backlog.push(item);
        }
    }

    fn poll_item(&mut self, context: &mut Context<'_>) -> Poll<Option<Item>> {
        match self.backlog.as_mut().and_then(Backlog::pop) {
            Some(item) => Poll::Ready(Some(item)),
            None => self.subscription.poll_item(context),
        }
    }

    fn push(&mut self, Item { publisher, number, content }: Item) {
        let is_current_map = self.backlog.is_some() && matches!(content, Content::Current);
        let lacks_keys = is_current_map && self.subscription.subscriber.state.lacks_latest(&publisher);
        if self.publisher.as_ref() != Some(&publisher) {
            self.publisher = Some(publisher.clone());
            self.unsent.push_back(Event::Publisher(publisher));
        }
        let event = match content {
            Content::Value { key, header, body } => {
                if self.header.as_ref() != Some(&header) {
                    self.unsent.push_back(Event::Header(header.to_bytes()));
                    self.header = Some(header);
                }
                let mut publication = Publication { key, body: Some(body) };
                if publication.size() > self.max_size {
                    // The guest must not keep the earlier value.
                    self.unsent.push_back(Event::Overrun);
                    publication.body = None;
                }
                Event::Published(publication)
            }
            Content::Removed { key } => Event::Published(Publication { key, body: None }),
            Content::Overrun | Content::Incomplete | Content::Reconnected => Event::Overrun,
            Content::Position(cursor) if self.sends_positions => Event::Position(cursor.into()),
            Content::Position(_) => return,
            Content::Lost => Event::Lost,
            Content::Interrupted => Event::Interrupted,
            // A new map is returned at the first of these events, so it must already be incomplete then.
            Content::Current if lacks_keys => {
                self.unsent.extend([Event::Overrun, Event::Current]);
                Event::Overrun
            }
            Content::Current => Event::Current,
            Content::Reset => Event::Reset,
            Content::Ended => Event::Ended,
        };
        if self.sends_positions && number > 0 {
            self.unsent.push_back(Event::Number(number));
        }
        self.unsent.push_back(event);
    }
}
