//! The publisher's side of one call: the patterns of a subscribing node, and its pages.
//!
//! There are three kinds of pages:
//!
//! - **Shared pages** have the publications in their order, once for all subscriptions of the node. Without them, a value would
//!   cross the network once for each subscription. They suffice while the path and all readers keep up.
//! - **Own pages** serve a subscription that is new, or whose buffer was full, until it has reached the shared pages. Without
//!   them, one slow reader would hold up the others, or lose values that the history still has. See [`reads`].
//! - **Early pages** serve one pattern ahead of the shared pages, while these are behind. Without them, a rare alarm would wait
//!   behind the whole backlog of a busy key. See [`overtaking`].
//!
//! A map needs only the last value of each key, so its own and early pages are *sweeps*: see [`draft`].

mod audiences;
mod draft;
mod late_removals;
mod overtaking;
mod reads;

use std::time::Duration;

use self::audiences::{Audiences, Selector};
pub(crate) use self::draft::Untype;
use self::draft::{Draft, Drafter};
use self::late_removals::LateRemovals;
use self::overtaking::Overtaking;
use self::reads::{Read, Reads};
use crate::key::{check_pattern, matches};
use crate::log::{Access, Found};
use crate::protocol::{
    Cursor, EarlyPage, ITEM_OVERHEAD, OwnPage, PAGE_LEN, PAGE_SIZE, Page, Position, Progress, Request, SubscriptionId,
    Sweep, Then, Violation,
};

/// Maximum number of open reads of one call. Further requests wait in its stream.
pub(crate) const MAX_READS: usize = 1024;

/// Duration of a backlog from which early pages overtake it. In a short burst with many patterns, they would only add
/// about half to the CPU time of the publisher (`--bench messages -- feeds`).
const OVERTAKING_DELAY: Duration = Duration::from_millis(250);

pub(crate) struct Pager {
    /// `None` if they have taken too much memory. The shared pages then have all keys.
    audiences: Option<Audiences>,
    backlog: Backlog,
    /// Age of the publisher at the last request for an early page.
    age: Duration,
    /// Whether a subscription was attached since the shared pages have last reached the newest publication.
    has_stragglers: bool,
    /// Number up to which the shared pages are complete. `None` before their start.
    shared: Option<u64>,
    /// The value of `shared` in the last page.
    announced: u64,
    /// Size of the publications that the shared pages have passed since the last milestone, in bytes.
    passed_size: usize,
    /// Whether an attached subscription may not have reached the newest publication yet.
    is_behind: bool,
    announced_flush: u64,
    received: Progress,
    history_size: usize,
    drafter: Drafter,
    reads: Reads,
}

/// The publications after the last shared page, at the time of that page.
enum Backlog {
    Empty,
    /// It was first seen at this age of the publisher.
    Since(Duration),
    Lasting(Box<Overtaking>),
}

impl Pager {
    pub(crate) fn new(history_size: usize, untype: Option<Untype>) -> Self {
        Self {
            audiences: Some(Audiences::default()),
            backlog: Backlog::Empty,
            age: Duration::ZERO,
            has_stragglers: false,
            shared: None,
            announced: 0,
            passed_size: 0,
            is_behind: true,
            announced_flush: 0,
            received: Progress::default(),
            history_size,
            drafter: Drafter::new(PAGE_SIZE, untype),
            reads: Reads::default(),
        }
    }

    /// Lets the maps with one pattern share their own pages, and lets removals follow their sweep.
    pub(crate) fn share_sweeps(&mut self) {
        self.reads.has_parties = true;
        self.drafter.late_removals = Some(LateRemovals::default());
    }

    pub(crate) fn has_late_removals(&self) -> bool {
        self.drafter.late_removals.as_ref().is_some_and(|late| !late.is_empty())
    }

    /// Returns the memory of the patterns, in bytes.
    pub(crate) fn patterns_size(&self) -> usize {
        self.audiences.as_ref().map_or(0, Audiences::size)
    }

    /// Frees the patterns. The subscriber gets all keys from now on.
    pub(crate) fn stop_filtering(&mut self) {
        self.audiences = None;
        self.backlog = Backlog::Empty;
    }

    /// Returns the number up to which the subscriber lacks nothing.
    pub(crate) fn progress(&self) -> u64 {
        match self.shared {
            Some(shared) if self.received.are_all_attached && self.received.number >= self.announced => shared,
            _ => self.received.number,
        }
    }

    /// Returns whether the shared pages have started, and have not reached this number.
    pub(crate) fn is_before(&self, newest: u64) -> bool {
        self.shared.is_some_and(|shared| shared < newest)
    }

    pub(crate) fn is_overtaking(&self) -> bool {
        matches!(self.backlog, Backlog::Lasting(_))
    }

    pub(crate) fn takes_requests(&self) -> bool {
        self.reads.len() < MAX_READS
    }

    pub(crate) fn has_reads(&self) -> bool {
        self.reads.len() > 0
    }

    pub(crate) fn on_request(&mut self, request: Request, log: &impl Access) -> Result<(), Violation> {
        if let Request::Attach { pattern, .. } | Request::Read { pattern, .. } = &request {
            check_pattern(pattern).map_err(|_| Violation)?;
        }
        match (request, self.shared) {
            (Request::Attach { id, pattern, is_map }, None) => {
                let newest = log.get().newest();
                self.attach(id, Selector { pattern: pattern.into(), is_map }, 0, newest);
            }
            (Request::Start { after }, None) if after <= log.get().newest() => {
                self.shared = Some(after);
                self.announced = after;
            }
            (Request::Detach { id }, _) => self.detach(id),
            (Request::Read { id, pattern, from, room, is_map }, Some(_)) => {
                let cursor = log.get().cursor_at(from).ok_or(Violation)?;
                if cursor.sweep.is_some() && !is_map {
                    return Err(Violation);
                }
                let cursor = if from == Position::Latest { first_cursor(cursor, is_map) } else { cursor };
                let is_cursor_known = matches!(from, Position::At(_));
                let seen = if is_cursor_known { log.get().newest() } else { 0 };
                let selector = Selector { pattern: pattern.into(), is_map };
                self.detach(id);
                self.reads.insert(id, Read { selector, seen, cursor, is_cursor_known, room });
            }
            (Request::Progress(received), _) => self.received = received,
            _ => return Err(Violation),
        }
        Ok(())
    }

    fn attach(&mut self, id: SubscriptionId, selector: Selector, after: u64, newest: u64) {
        self.detach(id);
        self.has_stragglers = true;
        self.drafter.marks_replaced |= selector.is_map;
        let Some(audiences) = &mut self.audiences else { return };
        if let Backlog::Lasting(overtaking) = &mut self.backlog {
            overtaking.on_attached(&selector, after);
        }
        audiences.insert(id, selector, after, newest);
    }

    fn detach(&mut self, id: SubscriptionId) {
        self.received.are_all_attached = false;
        self.reads.remove(id);
        let ended = self.audiences.as_mut().and_then(|audiences| audiences.remove(id));
        if let (Some(selector), Backlog::Lasting(overtaking)) = (ended, &mut self.backlog) {
            overtaking.on_audience_ended(selector);
        }
    }

    /// Sets the maximum size of the next pages with several publications, in bytes.
    pub(crate) fn set_page_size(&mut self, size: usize) {
        self.drafter.page_size = size;
    }

    /// Returns the next early page, unless it is the turn of the shared pages. `age` is that of the publisher.
    pub(crate) fn early_page(&mut self, age: Duration, log: &impl Access) -> Option<Page> {
        let shared = self.shared?;
        let audiences = self.audiences.as_mut()?;
        self.age = age;
        if matches!(self.backlog, Backlog::Since(since) if age >= since + OVERTAKING_DELAY) {
            self.backlog = Backlog::Lasting(Box::new(Overtaking::new(shared, self.has_stragglers)));
        }
        let Backlog::Lasting(overtaking) = &mut self.backlog else { return None };
        overtaking.search(audiences, self.history_size / 4, log);
        let (selector, draft) = overtaking.next_page(shared, audiences, &mut self.drafter, log)?;
        assert_eq!(draft.is_sweep, selector.is_map, "the subscriber finds the audience by this flag");
        let early = EarlyPage { pattern: selector.pattern.to_string(), next: draft.cursor };
        Some(Page { early: Some(early), ..self.announce(shared, draft) })
    }

    /// Returns a page for the read whose turn it is.
    pub(crate) fn own_page(&mut self, log: &impl Access) -> Option<Page> {
        let shared = self.shared?;
        if !self.has_reads() {
            return None;
        }
        let newest = log.get().newest();
        let (mut ids, Read { selector, seen, cursor, is_cursor_known, room }) = self.reads.take_turn(newest)?;
        let without_records = |cursor| Draft::new(cursor, log.get().newest());
        let pattern = selector.pattern.as_bytes();
        let accepts = |found: &Found| matches(pattern, found.record.key());
        // A new subscription waits for its cursor, so that goes ahead of a large page.
        let filled = match is_cursor_known {
            true if selector.is_map => self.drafter.sweep(cursor, pattern, seen, accepts, log),
            true => self.drafter.fill(cursor, Some(pattern), accepts, log),
            false => Some(without_records(cursor)),
        };
        let is_reset = filled.is_none();
        let draft = filled.unwrap_or_else(|| {
            let latest = log.get().cursor_of_latest();
            without_records(first_cursor(latest, selector.is_map))
        });
        let next = draft.cursor;
        let rest = room.checked_sub((draft.records.bytes.len() + draft.len * ITEM_OVERHEAD) as u64);
        let then = if next.sweep.is_none() && next.after >= shared.max(next.snapshot) {
            for id in &ids {
                self.attach(*id, selector.clone(), next.after, draft.newest);
            }
            self.is_behind |= next.after < draft.newest;
            Then::SharedPages
        } else if let Some(room) = rest.filter(|_| !is_reset) {
            let read = Read { selector, seen, cursor: next, is_cursor_known: true, room };
            for id in &ids {
                self.reads.insert(*id, read.clone());
            }
            Then::NextPage
        } else {
            Then::NextRead
        };
        let id = ids.pop()?;
        Some(Page { own: Some(OwnPage { id, next, then }), also_for: ids, is_reset, ..self.announce(shared, draft) })
    }

    /// Advances the shared pages, and returns one if the subscriber needs it. `flush` is the number for which a flush waits.
    /// If the publisher has ended, the page that reaches its newest publication is the last one.
    pub(crate) fn shared_page(&mut self, flush: u64, has_ended: bool, log: &impl Access) -> Option<Page> {
        let cursor = Cursor::after(self.shared?);
        let at_end = || {
            let newest = log.get().newest();
            Draft::new(Cursor::after(newest), newest)
        };
        let filled = match &self.audiences {
            Some(audiences) if audiences.is_empty() => Some(at_end()),
            Some(audiences) => {
                let accepts = |found: &Found| audiences.any(found, |it| !(it.is_map && found.is_replaced));
                self.drafter.fill(cursor, None, accepts, log)
            }
            None => self.drafter.fill(cursor, None, |_| true, log),
        };
        let is_reset = filled.is_none();
        if is_reset {
            self.audiences = Some(Audiences::default());
        }
        let draft = filled.unwrap_or_else(at_end);
        let shared = draft.cursor.after;
        self.shared = Some(shared);
        self.passed_size += draft.passed_size;
        self.update_backlog(&draft);

        let is_current = shared == draft.newest;
        let has_news = is_reset || !draft.records.bytes.is_empty() || is_current && (self.is_behind || has_ended);
        // Otherwise the cursor of a quiet pattern would leave the history, and a reconnect would report a gap.
        let is_milestone = self.passed_size > self.history_size / 4;
        let is_flushed = self.announced_flush < flush && flush <= shared;
        let late = self.drafter.late_removals.as_mut().filter(|late| !late.is_empty());
        let late_removals = late.map(|late| late.take(log)).unwrap_or_default();
        if !has_news && !is_milestone && !is_flushed && late_removals.is_empty() {
            return None;
        }
        self.is_behind = !is_current;
        if is_flushed {
            self.announced_flush = flush;
        }
        if is_milestone {
            self.passed_size = 0;
        }
        Some(Page {
            is_reset,
            is_milestone,
            is_last: has_ended && is_current,
            late_removals,
            ..self.announce(shared, draft)
        })
    }

    fn update_backlog(&mut self, page: &Draft) {
        match &mut self.backlog {
            _ if page.cursor.after == page.newest => {
                self.backlog = Backlog::Empty;
                self.has_stragglers = false;
            }
            Backlog::Empty => self.backlog = Backlog::Since(self.age),
            Backlog::Lasting(overtaking) => overtaking.on_shared_page(page),
            Backlog::Since(_) => {}
        }
    }

    fn announce(&mut self, shared: u64, draft: Draft) -> Page {
        assert!(self.announced <= shared, "the shared pages never go back");
        assert!(shared.max(draft.cursor.after) <= draft.newest, "no page passes the newest publication");
        assert!(draft.len <= PAGE_LEN, "the subscriber rejects a longer page");
        self.announced = shared;
        let records = draft.records.bytes.into();
        Page {
            own: None,
            shared,
            newest: draft.newest,
            is_reset: false,
            flush: self.announced_flush,
            is_last: false,
            records,
            early: None,
            is_sweep: draft.is_sweep,
            also_for: Vec::new(),
            late_removals: Vec::new(),
            lacks_keys: draft.lacks_keys,
            is_milestone: false,
        }
    }
}

/// Starts the first sweep of a map at its snapshot, so that no later removal can reset it.
fn first_cursor(cursor: Cursor, is_map: bool) -> Cursor {
    let has_sweep = is_map && cursor.after < cursor.snapshot;
    Cursor { sweep: has_sweep.then_some(Sweep { until: cursor.snapshot, slot: 0 }), ..cursor }
}
