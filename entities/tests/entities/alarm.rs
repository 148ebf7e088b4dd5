//! An entity with timers, and a clock that follows virtual time.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use distribute::{Message, Node};
use distribute_entities::store::Store;
use distribute_entities::{Entities, EntityContext, Hosting, entity};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

#[derive(Default, Serialize, Deserialize, Message)]
#[message(tag = "test.alarm")]
pub(crate) struct Alarm {
    set: BTreeMap<u64, SystemTime>,
    rung: Vec<u64>,
    flaw: Option<(Flaw, SystemTime)>,
    expires: Option<SystemTime>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum Flaw {
    Panics,
    Fails,
    KeepsItsTime,
    Hangs,
}

#[entity]
impl Alarm {
    fn activated(&mut self, context: &EntityContext) {
        if context.key() == "restless" {
            self.flaw = Some((Flaw::Panics, context.now()));
        }
        if context.key() == "sliding" {
            self.expires = Some(context.now() + Duration::from_secs(100));
        }
        if context.key() == "session" {
            self.expires.get_or_insert_with(|| context.now() + Duration::from_secs(100));
        }
    }

    pub(crate) fn set(&mut self, context: &EntityContext, id: u64, delay: Duration) {
        self.set.insert(id, context.now() + delay);
    }

    pub(crate) fn set_many(&mut self, context: &EntityContext, count: u64) {
        self.set.extend((0..count).zip(std::iter::repeat(context.now())));
    }

    /// Returns whether it was set.
    pub(crate) async fn cancel(&mut self, id: u64, after: Duration) -> bool {
        tokio::time::sleep(after).await;
        self.set.remove(&id).is_some()
    }

    pub(crate) fn rung(&self) -> Vec<u64> {
        self.rung.clone()
    }

    pub(crate) fn set_flaw(&mut self, context: &EntityContext, flaw: Option<Flaw>) {
        self.flaw = flaw.map(|flaw| (flaw, context.now()));
    }

    #[timer(at = self.set.values().min().copied())]
    async fn ring(&mut self, context: &EntityContext) {
        let now = context.now();
        World::record(context, if self.set.values().any(|at| *at <= now) { "ring" } else { "early" });
        if context.key() == "endless" {
            return self.rung.push(0);
        }
        if context.key() == "one by one" {
            self.rung.extend(self.set.pop_first().map(|(id, _)| id));
            return;
        }
        self.rung.extend(self.set.iter().filter(|(_, at)| **at <= now).map(|(id, _)| id));
        self.set.retain(|_, at| *at > now);
        tokio::time::sleep(Duration::from_millis(if context.key() == "slow" { 10_000 } else { 20 })).await;
    }

    #[timer(at = self.flaw.map(|(_, at)| at))]
    async fn flawed(&self, context: &EntityContext) -> Result<(), &'static str> {
        World::record(context, "flawed");
        match self.flaw.unwrap().0 {
            Flaw::Panics => panic!("panic on purpose"),
            Flaw::Fails => Err("on purpose"),
            Flaw::KeepsItsTime => Ok(()),
            Flaw::Hangs => std::future::pending().await,
        }
    }

    #[timer(at = self.expires)]
    fn expire(&self, context: &EntityContext) {
        World::record(context, "expire");
        context.delete();
    }
}

/// The clock of all hosts of a test, and the runs of their timers.
#[derive(Clone)]
pub(crate) struct World {
    pub(crate) started: Instant,
    /// Time of the clock at the start.
    pub(crate) origin: Arc<Mutex<SystemTime>>,
    runs: Arc<Mutex<Vec<(&'static str, Instant)>>>,
}

impl World {
    pub(crate) fn new() -> Self {
        let origin = SystemTime::UNIX_EPOCH + Duration::new(1_800_000_000, 500_000);
        Self { started: Instant::now(), origin: Arc::new(origin.into()), runs: Arc::default() }
    }

    pub(crate) fn host(&self, node: &Node, store: impl Store) -> Hosting {
        let world = self.clone();
        let now = move || *world.origin.lock().unwrap() + world.started.elapsed();
        Entities::<Alarm>::new(node).host(store).shared(self.clone()).clock(now)
    }

    fn record(context: &EntityContext, timer: &'static str) {
        context.shared::<Self>().unwrap().runs.lock().unwrap().push((timer, Instant::now()));
    }

    /// Returns the starts of a timer, in whole seconds since the start.
    pub(crate) fn runs(&self, timer: &str) -> Vec<u64> {
        let runs = self.runs.lock().unwrap();
        runs.iter().filter(|(name, _)| *name == timer).map(|(_, at)| (*at - self.started).as_secs()).collect()
    }
}

#[test]
fn methods_run_without_a_node() {
    let world = World::new();
    let context = EntityContext::for_test("session").with_now(SystemTime::UNIX_EPOCH).with_shared(world.clone());
    let mut alarm = Alarm::default();
    alarm.activated(&context);
    assert_eq!(alarm.expires, Some(SystemTime::UNIX_EPOCH + Duration::from_secs(100)));
    alarm.expire(&context);
    assert!(context.is_deleted());
    assert_eq!(world.runs("expire").len(), 1);
}
