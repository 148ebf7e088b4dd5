//! The programs of the servers, the worker, the shop and the device. Their times and limits are the defaults.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use distribute::actor::Strategy;
use distribute::guest::{GATE, Gate, Revocations};
use distribute::node::{SessionChange, SessionEvent};
use distribute::rpc::{StreamResult, StreamSender};
use distribute::{Error, Group, Message, Method, Node, Restart};
use distribute_entities::store::Store;
use distribute_entities::{Entities, EntityContext, Job, LocalOutbox, MemoryStore, Queue, Queues, WatchEvent, entity};
use distribute_feeds::{Change, Feed};
use kit::{millis, secs};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep};

use super::ledger::{Id, Ledger, Row};
use crate::poor_links::TILLS;

pub(super) const LONG_JOB: Duration = secs(20);

pub(super) const SHORT_JOBS: Queue<Id> = Queue::new("short");
const LONG_JOBS: Queue<Id> = Queue::new("long");
const SALES: Queue<Id> = Queue::new("sales");
pub(super) const PRICES: Feed<Id> = Feed::new("prices");
pub(super) const SCREENS: Group<Id> = Group::new("screens");
const CLERKS: Group<ClerkMessage> = Group::new("clerks");
pub(super) const TRAINEES: Group<ClerkMessage> = Group::new("trainees");
pub(super) const REPORT: Method<Id, ()> = Method::new("report");

/// Work of a neighbour, which the ledger ignores. A job with the second id fails after 10 s.
pub(super) const FOREIGN: Id = Id::MAX;
pub(super) const FAULTY: Id = Id::MAX - 1;

#[distribute::service]
trait Till {
    async fn sell(&self, id: Id);
    async fn list(&self, id: Id, lines: StreamSender<u8>) -> StreamResult;
}

impl Till for Ledger {
    async fn sell(&self, id: Id) {
        self.start(Row::Calls, id);
        sleep(millis(700)).await;
    }

    async fn list(&self, id: Id, mut lines: StreamSender<u8>) -> StreamResult {
        self.start(Row::Streams, id);
        for line in 0..3 {
            sleep(millis(500)).await;
            let _ = lines.send(line).await;
        }
        Ok(())
    }
}

#[derive(Clone)]
pub(super) struct Clerk(Ledger);

#[distribute::actor]
impl Clerk {
    fn note(&self, id: Id) {
        self.0.deliver(Row::Messages, id);
    }

    async fn help(&self, id: Id) {
        self.0.start(Row::Actors, id);
        sleep(millis(300)).await;
    }

    pub(super) fn stumble(&self) {
        std::panic::resume_unwind(Box::new("planned"));
    }
}

#[derive(Default, Serialize, Deserialize, Message)]
#[message(tag = "test.account")]
pub(super) struct Account {
    bookings: BTreeSet<Id>,
    reminders: BTreeMap<Id, SystemTime>,
}

#[entity]
impl Account {
    pub(super) async fn charge(&mut self, context: &EntityContext, id: Id, time: Duration) {
        context.shared::<Ledger>().unwrap().start(Row::Entities, id);
        sleep(time).await;
        self.bookings.insert(id);
    }

    fn book(&mut self, id: Id) {
        self.bookings.insert(id);
    }

    fn bookings(&self) -> BTreeSet<Id> {
        self.bookings.clone()
    }

    fn remind_later(&mut self, context: &EntityContext, id: Id) {
        self.reminders.insert(id, context.now() + secs(3));
    }

    #[timer(at = self.reminders.values().next().copied())]
    fn remind(&mut self, context: &EntityContext) {
        let (id, _) = self.reminders.pop_first().unwrap();
        context.shared::<Ledger>().unwrap().deliver(Row::Timers, id);
    }
}

/// Issues the items of a row at a fixed rate. They do not wait for each other.
async fn repeat<F>(ledger: &Ledger, row: Row, work: impl Fn(Id) -> F)
where
    F: IntoFuture<IntoFuture: Send + 'static, Output: Outcome>,
{
    let mut ticks = interval(if row == Row::LongJobs { secs(2) } else { secs(1) });
    let mut running = JoinSet::new();
    loop {
        ticks.tick().await;
        while let Some(ended) = running.try_join_next() {
            ended.unwrap();
        }
        let Some(id) = ledger.issue(row) else { continue };
        let work = work(id).into_future();
        let ledger = ledger.clone();
        let ends_with_response = [Row::Calls, Row::Streams, Row::Entities, Row::Guests, Row::Actors].contains(&row);
        running.spawn(async move {
            match work.await.error() {
                Some(error) => ledger.fail(row, id, error),
                None if ends_with_response => ledger.finish(row, id),
                None => {}
            }
        });
    }
}

trait Outcome {
    fn error(self) -> Option<String>;
}

impl<T, E: std::fmt::Debug> Outcome for Result<T, E> {
    fn error(self) -> Option<String> {
        self.err().map(|error| format!("{error:?}"))
    }
}

/// Serves calls, actors and guests.
pub(super) async fn server(gate: Gate, ledger: Ledger) -> Result<(), Error> {
    let node = gate.member();
    node.ready().await?;
    node.serve(TillServer::new(ledger.clone())).in_group(TILLS).await?;
    let root = node.supervisor(Strategy::OneForOne).concurrent().limit(100, secs(60));
    for group in [TRAINEES, CLERKS] {
        let clerk = Clerk(ledger.clone());
        let policy = Restart::always().limit(100, secs(60)).discard_unread();
        node.spawn_pool(group, 1, move |_| clerk.clone()).restart(policy).under(&root).await?;
    }
    SALES.allow_sending(&gate, |_| ["**"])?;
    gate.node().handle_inline(REPORT, move |id| ledger.start(Row::Guests, id))?;
    gate.set_revocations(Revocations::default());
    Ok(())
}

/// Hosts entities and queues. `epoch` is the time at which the clock of timers shows 1970.
pub(super) async fn host(node: Node, ledger: Ledger, store: impl Store + Clone, epoch: Instant) -> Result<(), Error> {
    node.ready().await?;
    let clock = move || SystemTime::UNIX_EPOCH + epoch.elapsed();
    Entities::<Account>::new(&node).host(store.clone()).shared(ledger).clock(clock).wait_for_store().await?;
    Ok(Queues::new(&node).host(store).wait_for_store().await?)
}

/// Publishes and broadcasts, from the time at which it has seen the shop.
pub(super) async fn announcer(node: Node, ledger: Ledger) -> Result<(), Error> {
    let prices = PRICES.publisher(&node)?;
    let mut screens = node.groups().subscribe(SCREENS);
    while node.groups().count(SCREENS) == 0 && screens.next().await.is_some() {}
    drop(screens);
    tokio::join!(biased;
        repeat(&ledger, Row::Feeds, |id| std::future::ready(prices.publish("tea", &id))),
        repeat(&ledger, Row::Broadcasts, |id| node.groups().send_all(SCREENS, &id)),
    );
    Ok(())
}

pub(super) async fn worker(node: Node, ledger: Ledger) -> Result<(), Error> {
    let work = |queue, row, time| {
        let ledger = ledger.clone();
        // With room for the backlog of an outage.
        let places = if row == Row::LongJobs { 100 } else { 16 };
        Queues::new(&node).consumer(queue, "worker").concurrency(places).run(async move |job: Job<Id>| {
            if job.value == FAULTY && !ledger.is_repaired() {
                sleep(secs(10)).await;
                return Err("planned");
            }
            ledger.start(row, job.value);
            sleep(time).await;
            ledger.finish(row, job.value);
            Ok(())
        })
    };
    tokio::try_join!(biased;
        work(SHORT_JOBS, Row::ShortJobs, millis(1500)),
        work(LONG_JOBS, Row::LongJobs, LONG_JOB),
        work(SALES, Row::Outboxes, Duration::ZERO),
    )?;
    Ok(())
}

pub(super) async fn shop(node: Node, ledger: Ledger) -> Result<(), Error> {
    node.ready().await?;
    let tills = TillClient::new(&node, TILLS);
    let clerks = ClerkClient::new(&node, CLERKS);
    let accounts = Entities::<Account>::new(&node);
    let queues = Queues::new(&node);
    tokio::join!(biased;
        repeat(&ledger, Row::Calls, |id| tills.sell(id)),
        repeat(&ledger, Row::Streams, |id| read_list(tills.clone(), id)),
        repeat(&ledger, Row::Messages, |id| clerks.note(id).cast()),
        repeat(&ledger, Row::Actors, |id| clerks.help(id)),
        repeat(&ledger, Row::Entities, |id| accounts.get(id % 10).charge(id, millis(500))),
        repeat(&ledger, Row::Watches, |id| accounts.get("watched").book(id)),
        repeat(&ledger, Row::Timers, |id| accounts.get(10 + id % 10).remind_later(id)),
        repeat(&ledger, Row::ShortJobs, |id| queues.send(SHORT_JOBS, id, &id)),
        repeat(&ledger, Row::LongJobs, |id| queues.send(LONG_JOBS, id, &id)),
        read_broadcasts(&node, &ledger),
        read_prices(&node, &ledger),
        read_bookings(&accounts, &ledger),
        read_sessions(&node, &ledger),
    );
    Ok(())
}

async fn read_list(tills: TillClient, id: Id) -> Result<(), Error> {
    let mut lines = tills.list(id).await?;
    for expected in [Some(0), Some(1), Some(2), None] {
        assert_eq!(lines.next().await.transpose()?, expected);
    }
    Ok(())
}

async fn read_broadcasts(node: &Node, ledger: &Ledger) {
    let mut screen = node.mailbox();
    node.groups().join(SCREENS, &screen).unwrap();
    while let Some(id) = screen.recv().await {
        ledger.deliver(Row::Broadcasts, id);
        ledger.report_gap(Row::Broadcasts, screen.take_missed() as usize, "missed");
    }
}

async fn read_prices(node: &Node, ledger: &Ledger) {
    let mut events = PRICES.subscribe(node, "*").await.unwrap();
    while let Some(event) = events.next().await {
        match event.change {
            Change::Value { value, .. } => ledger.deliver(Row::Feeds, value),
            Change::Gap(gap) => ledger.report_gap(Row::Feeds, usize::MAX, gap),
            _ => {}
        }
    }
}

async fn read_bookings(accounts: &Entities<Account>, ledger: &Ledger) {
    let mut events = accounts.get("watched").bookings().watch_events();
    while let Some(Ok(event)) = events.next().await {
        if let WatchEvent::Current(ids) = event {
            ids.into_iter().for_each(|id| ledger.finish(Row::Watches, id));
        }
    }
}

/// The end of a session is the report that messages may be lost.
async fn read_sessions(node: &Node, ledger: &Ledger) {
    let mut events = node.subscribe();
    while let Some(event) = events.next().await {
        if let SessionEvent::Change(SessionChange::Down { .. }) = event {
            ledger.report_gap(Row::Messages, usize::MAX, "session ended");
        }
    }
}

pub(super) async fn device(node: Node, ledger: Ledger) -> Result<(), Error> {
    let outbox = LocalOutbox::open(&node, MemoryStore::new()).await?;
    tokio::join!(biased;
        repeat(&ledger, Row::Outboxes, |id| outbox.send(SALES, id % 10, &id)),
        repeat(&ledger, Row::Guests, |id| node.call(GATE, REPORT, id)),
    );
    Ok(())
}
