//! Both sides of a call as state machines, with their steps in a random order.

#[path = "../../tests/feeds/oracle.rs"]
mod oracle;

use std::cell::RefCell;
use std::ops::Deref;
use std::task::Waker;

use distribute::Bytes;
use distribute::message::Envelope;
use fastrand::Rng;

use self::oracle::{PATTERNS, Truth, View, random_key};
use super::link::Next;
use super::page::PageReader;
use super::*;
use crate::item::{Content, Item};
use crate::log::{Access, Log, Settings};
use crate::pager::Pager;
use crate::protocol::{
    Cursor, Hello, ITEM_OVERHEAD, PAGE_LEN, PAGE_SIZE, Page, Position, Request, Response, Sweep, Then, Violation,
};
use crate::queue::pop_item;
use crate::resumption::Known;
use crate::{Change, Gap};

struct Source {
    log: RefCell<Log>,
    truth: RefCell<Truth>,
    /// Publishes between two uses of the log, as another thread would.
    meddler: RefCell<Option<Rng>>,
    settings: Settings,
}

impl Source {
    fn new(history_size: usize, keeps_latest: bool) -> Self {
        let settings = Settings {
            history_size,
            max_latest_size: usize::MAX,
            keeps_latest,
            shows_values: false,
            is_for_guests: false,
        };
        let truth = Truth { keeps_latest, keeps_all: history_size == usize::MAX, ..Truth::default() };
        Self { log: Log::new(settings).into(), truth: truth.into(), meddler: None.into(), settings }
    }

    /// Each publication takes one second.
    fn age(&self) -> Duration {
        Duration::from_secs(self.truth.borrow().list.len() as u64)
    }

    /// Without a size, it removes the key.
    fn publish(&self, key: &str, size: Option<usize>) {
        self.log.borrow_mut().set_age(self.age());
        let list = &mut self.truth.borrow_mut().list;
        list.push((key.to_owned(), size.is_some()));
        let Some(size) = size else { return self.log.borrow_mut().remove(key.as_bytes()) };
        let body = [&list.len().to_le_bytes()[..], &vec![0; size]].concat();
        self.log.borrow_mut().publish(key.as_bytes(), &Envelope::new(&()).unwrap(), &body).unwrap();
    }

    fn publish_random(&self, rng: &mut Rng) {
        self.publish(&random_key(rng), [None, None, Some(0), Some(0), Some(0), Some(700_000)][rng.usize(..6)]);
    }
}

impl Access for Source {
    fn get(&self) -> impl Deref<Target = Log> {
        if let Some(rng) = &mut *self.meddler.borrow_mut()
            && rng.usize(..20) == 0
        {
            self.publish_random(rng);
        }
        self.log.borrow()
    }
}

struct Pair {
    source: Source,
    pager: Pager,
    pages: VecDeque<Page>,
    reader: PageReader,
    requests: VecDeque<Request>,
    router: Router,
    views: BTreeMap<SubscriptionId, View>,
}

fn publisher() -> MailboxId {
    let bytes = Envelope::new(&("a@host:1".to_owned(), 1u64, 1u64)).unwrap();
    distribute::Message::decode(bytes.body(), 1).unwrap()
}

impl Pair {
    fn new(source: Source) -> Self {
        let (pages, requests, router, views) = Default::default();
        let pager = Pager::new(source.settings.history_size, None);
        let mut pair = Self { source, pager, pages, reader: PageReader::new(publisher()), requests, router, views };
        pair.subscribe("a/*", Kind::Live);
        pair.router.add_publisher(publisher());
        pair.start_call();
        pair
    }

    fn link<T>(&mut self, work: impl FnOnce(&mut Link, &mut Queues) -> T) -> T {
        work(self.router.links.values_mut().next().unwrap(), &mut self.router.queues)
    }

    fn subscribe(&mut self, pattern: &'static str, kind: Kind) -> SubscriptionId {
        let (id, awaited) = self.router.subscribe(pattern.to_owned(), kind, false, None, self.source.age());
        let truth = self.source.truth.borrow();
        let owed_after = match kind {
            Kind::Replay if awaited.is_empty() || truth.keeps_all => 0,
            Kind::Live if awaited.is_empty() => truth.list.len(),
            _ => usize::MAX,
        };
        let mut view = View::new(pattern, owed_after);
        if kind != Kind::Replay {
            view.began_after = truth.list.len();
            view.is_map = kind == Kind::Map && truth.keeps_latest;
        }
        self.views.insert(id, view);
        id
    }

    fn reconnect(&mut self) {
        self.link(Link::on_call_failed);
        self.start_call();
    }

    fn start_call(&mut self) {
        self.pager = Pager::new(self.source.settings.history_size, None);
        self.pager.share_sweeps();
        self.reader = PageReader::new(publisher());
        self.pages.clear();
        self.requests.clear();
        let age = self.source.age();
        let hello = Hello { age, newest: age.as_secs(), keeps_latest: self.source.settings.keeps_latest };
        self.link(|link, queues| link.on_call_started(hello, age, queues));
    }

    /// Takes one of the five steps of the call. Returns whether it was possible.
    fn step(&mut self, step: usize) -> bool {
        match step {
            0 => {
                let Next::Send(request) = self.link(|link, _| link.next_request(true, Waker::noop())) else {
                    return false;
                };
                self.requests.push_back(request);
            }
            1 => {
                let Some(request) = self.requests.pop_front() else { return false };
                self.pager.on_request(request, &self.source).unwrap();
            }
            3 => {
                let Some(page) = self.pager.own_page(&self.source) else { return false };
                self.pages.push_back(page);
            }
            2 => {
                let early = self.pager.early_page(self.source.age(), &self.source);
                let Some(page) = early.or_else(|| self.pager.shared_page(0, false, &self.source)) else { return false };
                self.pages.push_back(page);
            }
            _ => {
                let Some(page) = self.pages.pop_front() else { return false };
                let checked = self.reader.read(Response::Page(page)).unwrap().unwrap();
                self.link(|link, queues| link.on_page(&checked, queues)).unwrap();
                if self.link(|link, _| link.is_unresponsive()) {
                    self.start_call();
                }
            }
        }
        for (id, view) in &mut self.views {
            if view.owed_after == usize::MAX && self.router.queues.get(*id).unstarted == 0 {
                view.owed_after = self.source.truth.borrow().list.len();
            }
        }
        true
    }

    fn take(&mut self, id: SubscriptionId) -> Vec<Item> {
        let mut batch = VecDeque::new();
        self.router.take(id, &mut batch);
        std::iter::from_fn(|| pop_item(&mut batch)).collect()
    }

    fn read(&mut self, id: SubscriptionId) -> Vec<Change<usize>> {
        let mut batch = self.take(id);
        batch.retain(|item| !self.views[&id].is_map || !matches!(item.content, Content::Incomplete));
        let convert = |item: Item| match item.content {
            Content::Reconnected | Content::Position(_) => {
                unreachable!("there are no guests")
            }
            Content::Value { key, body, .. } => {
                Change::Value { key, value: usize::from_le_bytes(*body.first_chunk().unwrap()) }
            }
            Content::Removed { key } => Change::Removed { key },
            Content::Overrun => Change::Gap(Gap::Overrun),
            Content::Incomplete => unreachable!("only a map can be incomplete"),
            Content::Lost => Change::Gap(Gap::PublisherLost),
            Content::Interrupted => Change::Interrupted,
            Content::Current => Change::Current,
            Content::Reset | Content::Ended => Change::Cleared,
        };
        let changes: Vec<_> = batch.into_iter().map(convert).collect();
        changes
            .iter()
            .for_each(|change| self.views.get_mut(&id).unwrap().check(change.clone(), &self.source.truth.borrow()));
        changes
    }

    fn run_call(&mut self) {
        while (0..5).filter(|step| self.step(*step)).count() > 0 {}
    }

    /// Runs until nothing happens, and returns the events of all subscriptions.
    fn settle(&mut self) -> Vec<Change<usize>> {
        let mut changes = Vec::new();
        loop {
            self.run_call();
            let before = changes.len();
            changes.extend(Vec::from_iter(self.views.keys().copied()).into_iter().flat_map(|id| self.read(id)));
            if changes.len() == before {
                return changes;
            }
        }
    }
}

#[test]
fn random_orders_keep_the_guarantees() {
    for seed in kit::test_env::seeds(0..150) {
        println!("seed {seed}");
        let rng = &mut Rng::with_seed(seed);
        let mut pair = Pair::new(Source::new([0, 400, 2_000_000, usize::MAX][rng.usize(..4)], rng.usize(..4) > 0));
        let page_size = [0, 40, PAGE_SIZE][rng.usize(..3)];
        pair.source.meddler.replace(Some(rng.fork()));
        for _ in 0..rng.usize(..800) {
            pair.pager.set_page_size(page_size);
            let id = rng.choice(pair.views.keys().copied());
            match (rng.usize(..100), id) {
                (0, _) => pair.reconnect(),
                (1..=3, _) => {
                    _ = pair
                        .subscribe(rng.choice(PATTERNS).unwrap(), [Kind::Live, Kind::Replay, Kind::Map][rng.usize(..3)])
                }
                (4..=5, Some(id)) => {
                    pair.router.unsubscribe(id);
                    pair.views.remove(&id);
                }
                (6, Some(id)) => pair.router.skip_unresponsive(id, &[publisher()]),
                (7, _) if seed % 5 == 0 => pair.pager.stop_filtering(),
                (8, _) => (0..rng.usize(..30)).for_each(|_| pair.source.publish_random(rng)),
                (9..=20, _) => pair.source.publish_random(rng),
                (26..=27, _) if seed % 2 == 0 => _ = pair.subscribe("**", Kind::Map),
                (21..=25, Some(id)) => _ = pair.read(id),
                _ => _ = pair.step(rng.usize(..5)),
            }
        }
        pair.source.meddler.take();
        pair.settle();
        let truth = pair.source.truth.borrow();
        assert!(pair.views.values_mut().all(|view| view.is_settled(&truth)), "oracle: a subscription is not current");
        assert_eq!(pair.pager.progress(), truth.list.len() as u64, "oracle: the publisher sees a lag");
    }
}

#[test]
fn quiet_pattern_has_no_gap_at_a_reconnect() {
    let mut pair = Pair::new(Source::new(1000, false));
    for _ in 0..100 {
        pair.source.publish("b", Some(0));
        pair.settle();
    }
    pair.reconnect();
    assert_eq!(pair.settle(), [Change::Interrupted, Change::Current], "oracle: the gap has no cause");
}

/// Each value takes its key, its body and 66 bytes.
#[test]
fn overrun_starts_at_the_size_of_the_history() {
    for (size, has_gap) in [(770, false), (769, true)] {
        let mut pair = Pair::new(Source::new(size, false));
        (0..10).for_each(|_| pair.source.publish("a/1", Some(0)));
        assert_eq!(pair.settle().contains(&Change::Gap(Gap::Overrun)), has_gap);
    }
}

fn read(pair: &mut Pair, pattern: &str, from: Position) -> Result<(), Violation> {
    pair.pager.on_request(
        Request::Read { id: SubscriptionId(9), pattern: pattern.to_owned(), from, room: 0, is_map: false },
        &pair.source,
    )
}

#[test]
fn first_read_takes_one_page_up_to_its_length_and_for_any_narrow_pattern() {
    for (keys, pattern, is_complete) in [(PAGE_LEN, "**", true), (PAGE_LEN + 1, "**", false), (20_000, "*/7", true)] {
        let mut pair = Pair::new(Source::new(1000, true));
        pair.settle();
        (0..keys).for_each(|key| pair.source.publish(&format!("b/{key}"), Some(0)));
        read(&mut pair, pattern, Position::Latest).unwrap();
        let pages = Vec::from_iter(std::iter::from_fn(|| Some(pair.pager.own_page(&pair.source)?.own?.then)));
        assert_eq!(pages, [Then::NextPage, if is_complete { Then::SharedPages } else { Then::NextRead }]);
    }
}

#[test]
fn key_that_is_too_costly_to_match_is_left_to_the_subscriber() {
    for (depth, is_sent) in [(6, false), (7, true)] {
        let (source, mut pager) = (Source::new(1000, false), Pager::new(1000, None));
        for bits in 0..1 << depth {
            let pattern = (0..depth).map(|bit| ["a/", "*/"][bits >> bit & 1]).collect::<String>() + "other";
            pager
                .on_request(Request::Attach { id: SubscriptionId(bits as u64), pattern, is_map: false }, &source)
                .unwrap();
        }
        pager.on_request(Request::Start { after: 0 }, &source).unwrap();
        source.publish(&("a/".repeat(depth) + "key"), Some(0));
        assert_eq!(!pager.shared_page(0, false, &source).unwrap().records.is_empty(), is_sent);
    }
}

#[test]
fn invalid_requests_end_the_call() {
    let mut pair = Pair::new(Source::new(1000, true));
    assert!(read(&mut pair, "a", Position::Latest).is_err(), "the call has not started");
    assert!(pair.pager.on_request(Request::Start { after: 1 }, &pair.source).is_err());
    pair.settle();
    assert!(read(&mut pair, "a", Position::At(Cursor::after(0))).is_ok());
    assert!(read(&mut pair, "a", Position::At(Cursor::after(u64::MAX))).is_err());
    assert!(read(&mut pair, "a", Position::At(Cursor::with_snapshot(1))).is_err());
    assert!(read(&mut pair, "a", Position::Since { age: Duration::MAX, after: 0 }).is_ok());
    assert!(read(&mut pair, "a", Position::Since { age: Duration::ZERO, after: 1 }).is_err());
    for (until, is_map, is_valid) in [(0, true, true), (1, true, false), (0, false, false)] {
        let from = Position::At(Cursor { sweep: Some(Sweep { until, slot: u32::MAX }), ..Cursor::default() });
        let read = Request::Read { id: SubscriptionId(9), pattern: "a".to_owned(), from, room: 0, is_map };
        assert_eq!(pair.pager.on_request(read, &pair.source).is_ok(), is_valid);
        pair.run_call();
    }
    assert!(read(&mut pair, &"a".repeat(256), Position::Latest).is_err());
}

#[test]
fn damaged_pages_cause_no_panic() {
    let mut refused = 0;
    for seed in 0..3000 {
        let rng = &mut Rng::with_seed(seed);
        let mut pair = Pair::new(Source::new(200, true));
        pair.settle();
        (0..5).for_each(|_| pair.source.publish(&format!("a/{}", rng.u8(..3)), rng.bool().then_some(0)));
        let mut page = pair.pager.shared_page(0, false, &pair.source).unwrap();
        let mut records = page.records.to_vec();
        rng.choice(&mut records).into_iter().for_each(|byte| *byte = rng.u8(..) >> rng.u8(..8));
        page.records = Bytes::from(records);
        page.shared = [0, page.shared, u64::MAX][rng.usize(..3)];
        match pair.reader.read(Response::Page(page)) {
            Ok(checked) => pair.link(|link, queues| link.on_page(&checked.unwrap(), queues)).unwrap(),
            Err(Violation) => refused += 1,
        }
    }
    assert!((1000..2900).contains(&refused), "{refused}");
}

#[test]
fn full_buffer_takes_no_events_of_failing_calls_and_passing_publishers() {
    let mut pair = Pair::new(Source::new(usize::MAX, false));
    for _ in 0..20 {
        pair.source.publish("a/1", Some(1 << 20));
        pair.run_call();
    }
    for _ in 0..100 {
        pair.reconnect();
        pair.run_call();
    }
    for _ in 0..100 {
        pair.router.remove_publisher(&publisher(), None);
        pair.router.add_publisher(publisher());
        pair.reconnect();
        pair.run_call();
    }
    let mut batch = VecDeque::new();
    (0..100).for_each(|_| pair.router.take(SubscriptionId(1), &mut batch));
    // Four values, `Current`, `Interrupted`, and twice the end of a publisher after its gap.
    assert_eq!(batch.len(), 10);
}

#[test]
fn requests_wait_while_1024_reads_are_open() {
    let source = Source::new(1000, false);
    let mut pager = Pager::new(1000, None);
    pager.on_request(Request::Start { after: 0 }, &source).unwrap();
    for id in 0..1024 {
        assert!(pager.takes_requests());
        let from = Position::At(Cursor::default());
        let read = Request::Read { id: SubscriptionId(id), pattern: "a".to_owned(), from, room: 0, is_map: false };
        pager.on_request(read, &source).unwrap();
    }
    assert!(!pager.takes_requests());
    pager.own_page(&source).unwrap();
    assert!(pager.takes_requests());
}

#[test]
fn early_pages_start_after_a_backlog_of_250_ms() {
    for (millis, is_early) in [(249, false), (250, true)] {
        let mut pair = Pair::new(Source::new(usize::MAX, false));
        pair.settle();
        pair.pager.set_page_size(0);
        (0..10).for_each(|_| pair.source.publish("a/1", Some(0)));
        let pages = [0, millis, millis].map(|millis| {
            pair.pager.shared_page(0, false, &pair.source).unwrap();
            pair.pager.early_page(Duration::from_millis(millis), &pair.source).is_some()
        });
        assert_eq!(pages, [false, false, is_early]);
    }
}

impl Pair {
    /// Also returns the new subscription.
    fn with_quiet_pattern(history_size: usize) -> (Self, SubscriptionId) {
        let mut pair = Self::new(Source::new(history_size, false));
        let quiet = pair.subscribe("b", Kind::Live);
        pair.settle();
        (pair, quiet)
    }

    /// Publishes to the first subscription faster than its pages follow.
    fn overload(&mut self) {
        self.pager.set_page_size(0);
        for _ in 0..200 {
            (0..3).for_each(|_| self.source.publish("a/1", Some(0)));
            (0..5).for_each(|step| _ = self.step(step));
        }
    }
}

#[test]
fn quiet_pattern_is_current_after_a_reconnect_beside_a_backlog() {
    let (mut pair, quiet) = Pair::with_quiet_pattern(usize::MAX);
    pair.reconnect();
    pair.overload();
    assert_eq!(pair.read(quiet), [Change::Interrupted, Change::Current], "oracle: it waits for the backlog");
}

#[test]
fn quiet_pattern_has_no_gap_beside_an_overrun() {
    let (mut pair, quiet) = Pair::with_quiet_pattern(10_000);
    pair.overload();
    assert_eq!(pair.read(quiet), [], "oracle: the gap has no cause");
    assert!(pair.settle().contains(&Change::Gap(Gap::Overrun)));
}

/// The sweep starts with the last value of `a/0`, while the shared pages still bring the others to the first subscription.
#[test]
fn map_never_goes_back_to_a_replaced_value() {
    let mut pair = Pair::new(Source::new(usize::MAX, true));
    let map = pair.subscribe("a/*", Kind::Map);
    pair.settle();
    (0..20).for_each(|_| pair.source.publish("a/0", Some(0)));
    (1..20).for_each(|key| pair.source.publish(&format!("a/{key}"), Some(0)));
    pair.overload();
    let mut changes = pair.read(map);
    changes.retain(|change| matches!(change, Change::Value { key, .. } if key == "a/0"));
    changes.dedup();
    let last = changes.iter().position(|change| matches!(change, Change::Value { value: 20, .. }));
    assert_eq!(last, Some(changes.len() - 1), "oracle: {changes:?}");
}

/// A body has 8 bytes more than its size here, and 8 further bytes separate it from the next one.
#[test]
fn values_share_an_entry_up_to_4_kib_if_they_have_the_same_recipients() {
    for (key, size, entries) in [("a/1", 2036, 1), ("a/1", 2037, 2), ("a/2", 0, 1), ("a/3", 0, 2)] {
        let mut pair = Pair::new(Source::new(usize::MAX, false));
        pair.subscribe("a/3", Kind::Live);
        pair.settle();
        pair.source.publish("a/1", Some(size));
        pair.source.publish(key, Some(size));
        pair.run_call();
        let mut batch = VecDeque::new();
        pair.router.take(SubscriptionId(1), &mut batch);
        assert_eq!(batch.len(), entries, "{key} {size}");
        assert_eq!(batch.iter().map(Entry::size).sum::<usize>(), 2 * (ITEM_OVERHEAD + 3 + 8 + size));
    }
}

/// The node has not learned of the three publications, because they match none of its patterns.
#[test]
fn cursor_of_a_guest_never_ends_the_call() {
    for (after, expected) in [(0, &[1, 2, 3, 4][..]), (2, &[3, 4]), (3, &[4]), (4, &[4]), (u64::MAX, &[4])] {
        let mut pair = Pair::new(Source::new(usize::MAX, false));
        pair.settle();
        (0..3).for_each(|_| pair.source.publish("b", Some(0)));
        pair.settle();
        let known = Known { cursor: Some(Cursor { after, snapshot: after, sweep: None }), is_open: true };
        let resumption = Box::new(Resumption { age: Duration::MAX, known: [(publisher(), known)].into() });
        let (id, _) = pair.router.subscribe("b".to_owned(), Kind::Live, true, Some(resumption), pair.source.age());
        pair.run_call();
        pair.source.publish("b", Some(0));
        pair.run_call();
        let batch = pair.take(id);
        assert_eq!(Vec::from_iter(batch.iter().filter(|it| it.key().is_some()).map(|it| it.number)), expected);
    }
}
