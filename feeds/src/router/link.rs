//! The place of each subscription of a node at one publisher.
//!
//! An *attached* subscription gets its publications from the shared pages. A new or full one is *detached*: it asks for own
//! pages while it has room. The own page that reaches the shared ones attaches it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::task::Waker;
use std::time::Duration;

use distribute::MailboxId;

use super::page::{CheckedPage, RecordKind};
use crate::TARGET;
use crate::item::Content;
use crate::protocol::{
    Cursor, EarlyPage, Hello, OwnPage, PAGE_SIZE, Page, Position, Progress, Request, SubscriptionId, Then, Violation,
};
use crate::queue::{Entry, Kind, Queue, Queues};

const FROM_START: Position = Position::At(Cursor { after: 0, snapshot: 0, sweep: None });

pub(crate) struct Link {
    publisher: MailboxId,
    places: BTreeMap<SubscriptionId, Place>,
    /// The detached subscriptions that have started, by the number that they have passed.
    detached: BTreeSet<(u64, SubscriptionId)>,
    /// Number up to which the shared pages have arrived.
    shared: u64,
    /// The value of `shared` at the last [milestone](Page::is_milestone).
    milestone: u64,
    /// Whether an attached subscription may wait for [`Content::Current`].
    has_stragglers: bool,
    /// Whether the last call has failed, and no page has arrived since.
    is_interrupted: bool,
    /// Whether the group has the publisher. New subscriptions learn nothing about a dead one, unless it returns.
    pub(crate) is_listed: bool,
    /// Highest number that any page has passed, and the same when the publisher was last lost.
    pub(super) received: u64,
    received_before: u64,
    /// Highest number that the publisher has stated.
    newest: u64,
    /// The last hello, with the time of its arrival. It is `None` before the first call.
    hello: Option<(Hello, Duration)>,
    /// Whether a subscription has stopped waiting since the last hello. It needs a new one to find its start.
    is_unresponsive: bool,
    call: Option<Call>,
}

#[derive(Default)]
struct Call {
    requests: VecDeque<Request>,
    /// Number of the unanswered pings.
    pings: u64,
    /// The progress that the publisher knows.
    reported: Progress,
    /// Whether the writer has a timer for the next report.
    is_report_delayed: bool,
    /// Number at which a flush waits.
    flush: u64,
    /// Task that sends the requests.
    writer: Option<Waker>,
}

#[derive(Clone, Copy)]
struct Place {
    mode: Mode,
    /// The last event of the publisher that the subscription has got.
    told: Told,
    /// Whether it is a map, and the publisher can serve one.
    is_map: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    /// It has started without the publisher. The next call fixes its position.
    Late,
    /// It has passed this number, and also [`Link::shared`].
    Attached { after: u64 },
    Detached {
        from: Position,
        /// Remaining room of its open read, in bytes.
        read: Option<usize>,
    },
}

impl Mode {
    fn promised(self) -> usize {
        if let Self::Detached { read: Some(room), .. } = self { room } else { 0 }
    }
}

/// Returns the number that a reader has passed, or `None` if the start of its subscription waits for the publisher.
fn passed_at(position: Position) -> Option<u64> {
    match position {
        Position::Latest | Position::History => None,
        Position::Since { .. } => Some(0),
        Position::At(cursor) => Some(cursor.after),
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Told {
    /// Nothing, and the publisher was dead when the subscription started.
    NothingOfDead,
    /// Nothing, and the publisher has appeared after the subscription.
    Nothing,
    /// It has not caught up.
    Behind,
    Overrun,
    /// It has caught up, and may have got publications since.
    Current,
    /// It is a map that has finished a sweep, but new keys come faster than its path.
    Incomplete,
    Interrupted,
}

/// Converts between the id of a subscription and that of its *probe*: a read that only asks for the newest number. The
/// publisher would end the call of all subscriptions at an invalid cursor of one guest.
fn probe_of(id: SubscriptionId) -> SubscriptionId {
    SubscriptionId(!id.0)
}

/// The next work for the task that sends the requests.
pub(crate) enum Next {
    Send(Request),
    /// There is progress, but nothing waits for its report.
    ReportLater,
    Wait,
}

impl Link {
    pub(super) fn new(publisher: MailboxId, received: u64, queues: &Queues) -> Self {
        let place_of = |queue: &Queue| {
            let known = queue.resumption.as_ref().and_then(|it| it.known.get(&publisher));
            let told = if known.is_some_and(|known| known.is_open) { Told::Interrupted } else { Told::Nothing };
            Place { mode: Mode::Late, told, is_map: false }
        };
        Self {
            places: queues.by_id.iter().map(|(id, queue)| (*id, place_of(queue))).collect(),
            publisher,
            detached: BTreeSet::new(),
            shared: 0,
            milestone: 0,
            has_stragglers: true,
            is_interrupted: false,
            is_listed: true,
            received,
            received_before: received,
            newest: 0,
            hello: None,
            is_unresponsive: false,
            call: None,
        }
    }

    fn ids(&self) -> Vec<SubscriptionId> {
        self.places.keys().copied().collect()
    }

    fn place(&mut self, id: SubscriptionId) -> &mut Place {
        self.places.get_mut(&id).expect("each subscription has a place")
    }

    /// Adds a subscription. Returns whether it waits for its first page.
    pub(super) fn add(&mut self, id: SubscriptionId, queues: &mut Queues) -> bool {
        let queue = queues.get(id);
        let kind = queue.kind;
        // A map starts again with the latest values.
        let resumption = queue.resumption.as_mut().filter(|_| kind != Kind::Map);
        let known = resumption.map(|it| *it.known.entry(self.publisher.clone()).or_default());
        let told = match known {
            Some(known) if known.is_open => Told::Interrupted,
            _ if self.is_interrupted && !self.is_listed && kind != Kind::Map => Told::NothingOfDead,
            _ => Told::Behind,
        };
        self.places.insert(id, Place { mode: Mode::Late, told, is_map: self.serves_as_map(kind) });
        if !self.is_interrupted && known.is_none() {
            self.detach(id, if kind == Kind::Replay { Position::History } else { Position::Latest }, queues);
        } else if self.call.is_some() {
            self.start_late(id, queues);
        }
        if self.is_interrupted {
            self.tell_interrupted(id, queues);
        }
        !self.is_interrupted
    }

    fn start_late(&mut self, id: SubscriptionId, queues: &mut Queues) {
        let queue = queues.get(id);
        let cursor = queue.known(&self.publisher).and_then(|known| known.cursor);
        if cursor.is_some_and(|cursor| cursor.complete_after() > self.newest) {
            let pattern = queue.pattern.clone();
            self.request(
                Request::Read { id: probe_of(id), pattern, from: Position::Latest, room: 0, is_map: false },
                queues,
            );
        } else {
            self.detach(id, self.late_position(queue), queues);
        }
    }

    /// Returns whether the subscription has had a probe.
    fn end_probe(&mut self, id: SubscriptionId, queues: &mut Queues) -> bool {
        let known = queues.by_id.get_mut(&id).and_then(|queue| queue.known(&self.publisher));
        let Some(cursor) = known.and_then(|known| known.cursor.as_mut()) else { return false };
        cursor.after = cursor.after.min(self.newest);
        cursor.snapshot = cursor.snapshot.min(self.newest);
        self.request(Request::Detach { id: probe_of(id) }, queues);
        true
    }

    fn serves_as_map(&self, kind: Kind) -> bool {
        kind == Kind::Map && self.hello.is_some_and(|(hello, _)| hello.keeps_latest)
    }

    /// Returns the position of a subscription that has started without the publisher.
    fn late_position(&self, queue: &Queue) -> Position {
        let known = queue.resumption.as_ref().and_then(|it| it.known.get(&self.publisher));
        if let Some(cursor) = known.and_then(|known| known.cursor) {
            return Position::At(cursor);
        }
        // A guest that resumes has not received the earlier pages of this node.
        let after = if known.is_some() { 0 } else { self.received_before };
        let time_elsewhere = queue.resumption.as_ref().map_or(Duration::ZERO, |it| it.age);
        // The hello was on its way for a while, so this age is never too high.
        let age = self.hello.and_then(|(hello, arrival)| {
            hello.age.saturating_add(queue.began).checked_sub(arrival)?.checked_sub(time_elsewhere)
        });
        match (queue.kind, age) {
            (Kind::Replay, _) => FROM_START,
            (_, Some(age)) if !age.is_zero() => Position::Since { age, after },
            _ => Position::At(Cursor::with_snapshot(after)),
        }
    }

    /// Returns whether the next hello fixes the first event of a subscription that may be younger than the publisher.
    pub(crate) fn needs_age(&self, hello: Hello, asked: Duration, queues: &Queues) -> bool {
        let mut late = self.places.iter().filter(|(_, it)| it.mode == Mode::Late).map(|(id, _)| &queues.by_id[id]);
        late.any(|queue| queue.kind == Kind::Live && hello.age.saturating_add(queue.began) > asked)
    }

    pub(super) fn is_awaited_by(&self, id: SubscriptionId) -> bool {
        matches!(self.places[&id].mode, Mode::Detached { from, .. } if passed_at(from).is_none())
    }

    pub(super) fn has_started(&self, id: SubscriptionId) -> bool {
        self.places[&id].mode != Mode::Late && !self.is_awaited_by(id)
    }

    /// If so, the call must start again after its next page.
    pub(crate) fn is_unresponsive(&self) -> bool {
        self.is_unresponsive
    }

    /// Lets a subscription start without the publisher.
    pub(super) fn skip(&mut self, id: SubscriptionId, queues: &mut Queues) {
        if self.is_awaited_by(id) {
            self.is_unresponsive = true;
            self.set_mode(id, Mode::Late, queues);
            self.tell_interrupted(id, queues);
        }
    }

    pub(super) fn remove(&mut self, id: SubscriptionId, queues: &mut Queues) {
        self.set_mode(id, Mode::Late, queues);
        self.end_probe(id, queues);
        self.places.remove(&id);
        self.request(Request::Detach { id }, queues);
    }

    /// Changes a mode, and the counts that depend on it.
    fn set_mode(&mut self, id: SubscriptionId, mode: Mode, queues: &mut Queues) {
        let old = std::mem::replace(&mut self.place(id).mode, mode);
        queues.get(id).promised += mode.promised();
        queues.get(id).promised -= old.promised();
        if let Mode::Attached { .. } | Mode::Detached { from: Position::At(_), .. } = mode
            && let Some(resumption) = &mut queues.get(id).resumption
        {
            resumption.forget(&self.publisher);
        }
        if let Mode::Detached { from, .. } = old {
            if let Some(after) = passed_at(from) {
                self.detached.remove(&(after, id));
            } else {
                queues.get(id).unstarted -= 1;
                queues.wake(id);
            }
        }
        if let Mode::Detached { from, .. } = mode {
            match passed_at(from) {
                Some(_) if queues.get(id).is_for_guest => {}
                Some(after) => _ = self.detached.insert((after, id)),
                None => queues.get(id).unstarted += 1,
            }
        }
    }

    fn detach(&mut self, id: SubscriptionId, from: Position, queues: &mut Queues) {
        self.set_mode(id, Mode::Detached { from, read: None }, queues);
        self.read_if_detached(id, queues);
    }

    pub(super) fn read_if_detached(&mut self, id: SubscriptionId, queues: &mut Queues) {
        let Mode::Detached { from, read: None } = self.place(id).mode else { return };
        // Nothing reads the buffer before each publisher has sent its first page.
        let is_first = passed_at(from).is_none();
        if self.call.is_some() && (is_first || queues.get(id).has_room_for_page()) {
            // Other reads may hold all the room. One small page for each round trip would keep the window small.
            let room = queues.get(id).room().max(PAGE_SIZE);
            let is_map = self.place(id).is_map;
            let pattern = queues.get(id).pattern.clone();
            self.set_mode(id, Mode::Detached { from, read: Some(room) }, queues);
            self.request(Request::Read { id, pattern, from, room: room as u64, is_map }, queues);
        }
    }

    fn request(&mut self, request: Request, queues: &mut Queues) {
        let Some(call) = &mut self.call else { return };
        call.requests.push_back(request);
        call.reported.are_all_attached = false;
        queues.woken.extend(call.writer.take());
    }

    fn progress(&self) -> Progress {
        let slowest = self.detached.first().map(|(after, _)| *after);
        Progress { number: slowest.unwrap_or(u64::MAX).min(self.shared), are_all_attached: slowest.is_none() }
    }

    /// `is_report_due` says that progress has waited long enough. The waker is woken when the result may change.
    pub(crate) fn next_request(&mut self, is_report_due: bool, waker: &Waker) -> Next {
        let progress = self.progress();
        let Some(call) = &mut self.call else { return Next::Wait };
        if call.pings > 0 {
            call.pings -= 1;
            return Next::Send(Request::Pong);
        }
        if let Some(request) = call.requests.pop_front() {
            return Next::Send(request);
        }
        call.writer = Some(waker.clone());
        call.is_report_delayed = false;
        if call.reported == progress {
            return Next::Wait;
        }
        if !is_report_due && call.reported.number >= call.flush {
            call.is_report_delayed = true;
            return Next::ReportLater;
        }
        call.reported = progress;
        Next::Send(Request::Progress(progress))
    }

    pub(crate) fn on_call_started(&mut self, hello: Hello, now: Duration, queues: &mut Queues) {
        self.call = Some(Call::default());
        self.hello = Some((hello, now));
        self.newest = hello.newest;
        self.is_unresponsive = false;
        self.has_stragglers = true;
        for id in self.ids() {
            let is_map = self.serves_as_map(queues.get(id).kind);
            self.place(id).is_map = is_map;
            let mode = match self.place(id).mode {
                Mode::Late => match self.late_position(queues.get(id)) {
                    FROM_START if self.shared == 0 => Mode::Attached { after: 0 },
                    _ => Mode::Late,
                },
                Mode::Detached { from, .. } => Mode::Detached { from, read: None },
                attached @ Mode::Attached { .. } => attached,
            };
            self.set_mode(id, mode, queues);
            if let Mode::Attached { .. } = mode {
                self.request(Request::Attach { id, pattern: queues.get(id).pattern.clone(), is_map }, queues);
            }
        }
        self.request(Request::Start { after: self.shared }, queues);
        for id in self.ids() {
            match self.place(id).mode {
                Mode::Late => self.start_late(id, queues),
                _ => self.read_if_detached(id, queues),
            }
        }
    }

    /// Returns whether this starts an interruption.
    pub(crate) fn on_call_failed(&mut self, queues: &mut Queues) -> bool {
        self.call = None;
        for id in self.ids() {
            match self.place(id).mode {
                Mode::Late | Mode::Attached { .. } => {}
                Mode::Detached { from: from @ Position::At(_), .. } => self.detach(id, from, queues),
                Mode::Detached { .. } => self.set_mode(id, Mode::Late, queues),
            }
            self.tell_interrupted(id, queues);
        }
        !std::mem::replace(&mut self.is_interrupted, true)
    }

    pub(crate) fn on_ping(&mut self, queues: &mut Queues) {
        let Some(call) = &mut self.call else { return };
        call.pings += 1;
        queues.woken.extend(call.writer.take());
    }

    pub(crate) fn on_page(&mut self, checked: &CheckedPage, queues: &mut Queues) -> Result<(), Violation> {
        let page = &checked.page;
        self.is_interrupted = false;
        self.received = self.received.max(page.shared).max(checked.records.last().map_or(0, |last| last.number));
        self.newest = self.newest.max(page.newest);
        match (page.own, &page.early) {
            (Some(own), _) if self.end_probe(probe_of(own.id), queues) => self.start_late(probe_of(own.id), queues),
            (Some(own), _) => self.on_own_page(own, checked, queues)?,
            (None, Some(early)) => self.on_early_page(early, page, &checked.entries_for(&early.pattern), queues),
            (None, None) if page.is_reset => self.detach_all(queues),
            (None, None) => self.on_shared_page(checked, queues),
        }
        for key in &page.late_removals {
            self.on_late_removal(key, queues);
        }
        self.shared = self.shared.max(page.shared);
        if page.is_milestone {
            self.milestone = self.shared;
            queues.milestones += 1;
        }
        if page.own.is_none() && page.shared == page.newest && std::mem::take(&mut self.has_stragglers) {
            for id in self.ids() {
                if self.place(id).told != Told::Current && self.stays_attached(id, self.shared, queues) {
                    self.tell(id, Content::Current, queues);
                }
            }
        }
        if let Some(call) = &mut self.call {
            call.flush = page.flush;
            if !call.is_report_delayed || call.reported.number < call.flush {
                queues.woken.extend(call.writer.take());
            }
        }
        Ok(())
    }

    fn on_own_page(&mut self, own: OwnPage, checked: &CheckedPage, queues: &mut Queues) -> Result<(), Violation> {
        let mut first = None;
        for &id in checked.page.also_for.iter().chain([&own.id]) {
            let Some(queue) = queues.by_id.get(&id) else { continue };
            let (pattern, entries) =
                first.get_or_insert_with(|| (queue.pattern.clone(), checked.entries_for(&queue.pattern)));
            if queue.pattern != *pattern {
                return Err(Violation);
            }
            self.continue_read(OwnPage { id, ..own }, &checked.page, entries, queues)?;
        }
        Ok(())
    }

    fn continue_read(
        &mut self,
        own: OwnPage,
        page: &Page,
        entries: &[Entry],
        queues: &mut Queues,
    ) -> Result<(), Violation> {
        let OwnPage { id, mut next, then } = own;
        let Some(&Place { mode: Mode::Detached { from, read: Some(room) }, .. }) = self.places.get(&id) else {
            return Ok(());
        };
        // The publisher counts at least this size.
        let read = room.checked_sub(entries.iter().filter(|it| it.event().is_none()).map(Entry::size).sum());
        if then == Then::NextPage && (read.is_none() || page.is_reset) {
            return Err(Violation);
        }
        if page.is_reset {
            self.tell(id, Content::Overrun, queues);
            self.tell(id, Content::Reset, queues);
        }
        // A shared sweep starts at the map that is furthest behind.
        let passed = passed_at(from).filter(|_| page.is_sweep).unwrap_or(0);
        next.after = next.after.max(passed);
        if let Position::At(cursor) = from
            && cursor.after < cursor.snapshot
            && !entries.is_empty()
        {
            self.tell_position(id, cursor, queues);
        }
        for new in entries.iter().filter_map(|entry| entry.after(passed)) {
            self.push(id, new, queues);
        }
        if then != Then::NextPage || !matches!(from, Position::At(_)) {
            self.tell_position(id, next, queues);
        }
        if self.is_current_at(next, page) {
            self.on_caught_up(id, page, queues);
        }
        match then {
            Then::NextPage => self.set_mode(id, Mode::Detached { from: Position::At(next), read }, queues),
            Then::NextRead => self.detach(id, Position::At(next), queues),
            Then::SharedPages => {
                self.has_stragglers |= self.place(id).told != Told::Current;
                self.set_mode(id, Mode::Attached { after: next.after }, queues);
            }
        }
        Ok(())
    }

    fn on_early_page(&mut self, early: &EarlyPage, page: &Page, entries: &[Entry], queues: &mut Queues) {
        self.has_stragglers = true;
        for id in queues.with_pattern(&early.pattern) {
            let Some(passed) = self.passed(id) else { continue };
            if self.place(id).is_map != page.is_sweep || !self.stays_attached(id, passed, queues) {
                continue;
            }
            for new in entries.iter().filter_map(|entry| entry.after(passed)) {
                self.push(id, new, queues);
            }
            self.place(id).mode = Mode::Attached { after: passed.max(early.next.after) };
            if self.is_current_at(early.next, page) {
                self.on_caught_up(id, page, queues);
            }
        }
    }

    fn on_late_removal(&mut self, key: &str, queues: &mut Queues) {
        let mut ids = Vec::new();
        queues.find(key, &mut ids);
        for id in ids {
            if self.place(id).is_map && !queues.get(id).is_full() {
                self.tell(id, Content::Removed { key: key.to_owned() }, queues);
            }
        }
    }

    /// A new map is returned at the first of these events, so it must already be incomplete then.
    fn on_caught_up(&mut self, id: SubscriptionId, page: &Page, queues: &mut Queues) {
        if !page.lacks_keys {
            return self.tell(id, Content::Current, queues);
        }
        let contents = match std::mem::replace(&mut self.place(id).told, Told::Incomplete) {
            Told::Incomplete => &[][..],
            Told::Current => &[Content::Incomplete],
            _ => &[Content::Incomplete, Content::Current, Content::Incomplete],
        };
        for content in contents {
            queues.push(id, Entry::unnumbered(&self.publisher, content.clone()));
        }
    }

    /// A map is also current after each sweep, unless that has begun before an interruption.
    fn is_current_at(&self, next: Cursor, page: &Page) -> bool {
        let is_recent = self.hello.is_some_and(|(hello, _)| next.after >= hello.newest);
        next.after == page.newest || page.is_sweep && next.sweep.is_none() && is_recent
    }

    /// Returns the number that an attached subscription has passed.
    fn passed(&self, id: SubscriptionId) -> Option<u64> {
        let Mode::Attached { after } = self.places.get(&id)?.mode else { return None };
        Some(after.max(self.shared))
    }

    fn detach_all(&mut self, queues: &mut Queues) {
        for id in self.ids() {
            if let Some(after) = self.passed(id) {
                self.detach(id, Position::At(Cursor::after(after)), queues);
            }
        }
    }

    /// Detaches a full subscription, which lacks nothing up to a number. Returns whether it is attached.
    fn stays_attached(&mut self, id: SubscriptionId, number: u64, queues: &mut Queues) -> bool {
        let Some(after) = self.passed(id) else { return false };
        let is_full = queues.get(id).is_full();
        if is_full {
            tracing::debug!(target: TARGET, publisher = %self.publisher, after, "full subscription leaves the shared pages");
            self.request(Request::Detach { id }, queues);
            self.detach(id, Position::At(Cursor::after(after.max(number))), queues);
        }
        !is_full
    }

    /// A hole concerns all subscriptions. Each learns of it before its next publication, or at the end of the page.
    fn on_shared_page(&mut self, checked: &CheckedPage, queues: &mut Queues) {
        let mut hole = None;
        let mut ids = Vec::new();
        let mut next_ids = Vec::new();
        let mut rest = &checked.records[..];
        while let Some(first) = rest.first() {
            match first.kind {
                RecordKind::Value { .. } | RecordKind::Removed => queues.find(checked.key(first), &mut ids),
                RecordKind::Discarded => {
                    self.has_stragglers = true;
                    queues.find_overlapping(checked.key(first), &mut ids);
                }
                RecordKind::Hole => {}
            }
            let entry = checked.take_entry(&mut rest, |key| {
                next_ids.clear();
                queues.find(key, &mut next_ids);
                next_ids == ids
            });
            for id in ids.drain(..) {
                if first.is_replaced && self.place(id).is_map {
                    continue;
                }
                if let Some(overrun) = &hole {
                    self.offer(id, overrun, queues);
                }
                self.offer(id, &entry, queues);
            }
            if first.kind == RecordKind::Hole {
                hole = Some(entry);
            }
        }
        if let Some(overrun) = hole {
            self.has_stragglers = true;
            self.ids().into_iter().for_each(|id| self.offer(id, &overrun, queues));
        }
    }

    /// Gives an entry of a shared page to a subscription, if that is attached, lacks it and has room.
    fn offer(&mut self, id: SubscriptionId, entry: &Entry, queues: &mut Queues) {
        let Some(new) = self.passed(id).and_then(|number| entry.after(number)) else { return };
        let (first, last) = new.numbers();
        if self.stays_attached(id, first - 1, queues) {
            self.place(id).mode = Mode::Attached { after: last };
            self.push(id, new, queues);
        }
    }

    /// Returns whether a subscription without room has never seen the publisher. Any number of those may come and go.
    fn is_unseen(&mut self, id: SubscriptionId, queues: &mut Queues) -> bool {
        self.place(id).told == Told::Nothing && queues.get(id).is_full()
    }

    fn tell_interrupted(&mut self, id: SubscriptionId, queues: &mut Queues) {
        if self.place(id).told != Told::NothingOfDead && !self.is_unseen(id, queues) {
            self.tell(id, Content::Interrupted, queues);
        }
    }

    pub(super) fn end(mut self, last: Option<u64>, queues: &mut Queues) {
        for id in self.ids() {
            let Place { mode, told, .. } = *self.place(id);
            let is_complete = match mode {
                Mode::Attached { .. } => last.is_some(),
                Mode::Late => last == Some(0),
                // Without a number, the publisher has ended before the subscription has started.
                Mode::Detached { from, .. } => {
                    passed_at(from).is_none_or(|after| last.is_some_and(|last| after >= last))
                }
            };
            self.set_mode(id, Mode::Late, queues);
            if let Some(known) = queues.get(id).known(&self.publisher) {
                known.end();
            }
            if told == Told::NothingOfDead && self.is_interrupted {
                continue;
            }
            if self.is_unseen(id, queues)
                && (is_complete || std::mem::replace(&mut queues.get(id).has_lost_unseen, true))
            {
                continue;
            }
            if !is_complete {
                self.tell(id, Content::Lost, queues);
            }
            self.tell(id, Content::Ended, queues);
        }
    }

    fn tell(&mut self, id: SubscriptionId, content: Content, queues: &mut Queues) {
        self.push(id, Entry::unnumbered(&self.publisher, content), queues);
    }

    /// Gives a guest a newer position, if it has got nothing since before the last milestone.
    #[cfg(feature = "guests")]
    pub(crate) fn refresh_position(&mut self, id: SubscriptionId, queues: &mut Queues) {
        let is_old = matches!(self.places[&id].mode, Mode::Attached { after } if after < self.milestone);
        if is_old && !queues.get(id).is_full() {
            self.place(id).mode = Mode::Attached { after: self.shared };
            self.tell_position(id, Cursor::after(self.shared), queues);
        }
    }

    fn tell_position(&self, id: SubscriptionId, cursor: Cursor, queues: &mut Queues) {
        let queue = queues.get(id);
        if queue.is_for_guest && queue.kind != Kind::Map {
            queues.push(id, Entry::unnumbered(&self.publisher, Content::Position(cursor)));
        }
    }

    /// Adds an entry to a buffer, unless it only repeats the state of the publisher.
    fn push(&mut self, id: SubscriptionId, entry: Entry, queues: &mut Queues) {
        let Place { told, is_map, .. } = self.place(id);
        *told = match (entry.event(), *told) {
            // A map needs no publication that has left the history.
            (Some(Content::Overrun), _) if *is_map => return,
            (Some(Content::Reset), _) => Told::Behind,
            (Some(Content::Overrun), Told::Overrun)
            | (Some(Content::Current), Told::Current)
            | (Some(Content::Interrupted), Told::Interrupted) => return,
            (Some(Content::Overrun), _) => Told::Overrun,
            (Some(Content::Interrupted), _) => Told::Interrupted,
            (Some(Content::Current), _) | (_, Told::Current) => Told::Current,
            (_, Told::Incomplete) => Told::Incomplete,
            _ => Told::Behind,
        };
        queues.push(id, entry);
    }
}
