//! Timers and a watcher beside the calls of a random history.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use distribute::{Effect, Message};
use distribute_entities::store::Store;
use distribute_entities::{Entities, Key};
use fastrand::Rng;
use kit::{millis, secs};
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::alarm::{Alarm, World};
use crate::cluster::{Cluster, Host};

const KEYS: u64 = 20;

/// Whether each alarm must ring, or must not. `None` after a call with an unknown effect.
type Expected = Arc<Mutex<BTreeMap<u64, Option<bool>>>>;

pub(super) struct Alarms {
    world: World,
    expected: Expected,
    callers: Vec<JoinHandle<()>>,
    watched: Arc<Mutex<Vec<u64>>>,
    watcher: JoinHandle<()>,
}

impl Alarms {
    pub(super) fn start(cluster: &Cluster, seed: u64) -> Self {
        let expected = Expected::default();
        let caller =
            |number| tokio::spawn(set_and_cancel(Entities::new(&cluster.seed), expected.clone(), seed + number));
        let callers = (0..3).map(caller).collect();
        let watched = Arc::<Mutex<Vec<u64>>>::default();
        let last = watched.clone();
        let mut watch = cluster.logs.get(0).numbers().watch();
        let watcher = tokio::spawn(async move {
            loop {
                let numbers = watch.next().await.unwrap().unwrap();
                let mut last = last.lock().unwrap();
                assert!(numbers.starts_with(&last), "{numbers:?} follows {last:?}");
                *last = numbers;
            }
        });
        Self { world: World::new(), expected, callers, watched, watcher }
    }

    pub(super) async fn add_host(&self, cluster: &Cluster, host: &Host) {
        let hosting = self.world.host(&host.node, cluster.store_for(&host.node, &host.store).await);
        (cluster.settings)(hosting).await.unwrap();
    }

    /// Returns the number of alarms that have rung.
    pub(super) async fn check(self, cluster: &Cluster) -> u64 {
        self.callers.iter().for_each(JoinHandle::abort);
        sleep(secs(40)).await;
        assert!(!self.watcher.is_finished());
        let stored = cluster.stored("0").await.unwrap_or_default();
        assert_eq!(*self.watched.lock().unwrap(), stored);
        assert!(self.world.runs("early").is_empty());

        let runs = self.world.runs("ring");
        let store = cluster.reader().await;
        let mut rung = Vec::new();
        for key in (0..KEYS).map(|key| Key::from(key.to_string())) {
            rung.extend(Entities::<Alarm>::new(&cluster.seed).get(&key).rung().await.unwrap());
            assert_eq!(store.load_timed(Alarm::TAG, &[key]).await.unwrap()[0].due, None);
        }
        assert_eq!(self.world.runs("ring"), runs, "a timer has waited for a call");
        for (id, expected) in &*self.expected.lock().unwrap() {
            let count = rung.iter().filter(|rung| *rung == id).count();
            assert!(expected.map_or(count <= 1, |rings| count == usize::from(rings)), "{id}: {count}, {expected:?}");
        }
        rung.len() as u64
    }
}

async fn set_and_cancel(alarms: Entities<Alarm>, expected: Expected, seed: u64) {
    let mut random = Rng::with_seed(seed);
    loop {
        sleep(millis(random.u64(..1000))).await;
        let id = random.u64(..);
        let alarm = alarms.get(id % KEYS);
        let mut rings = match alarm.set(id, millis(random.u64(..15_000))).await {
            Ok(()) => Some(true),
            Err(error) => (error.effect() == Effect::NotDone).then_some(false),
        };
        if rings == Some(true) && random.u8(..4) == 0 {
            rings = alarm.cancel(id, millis(random.u64(..1500))).await.ok().map(|was_set| !was_set);
        }
        expected.lock().unwrap().insert(id, rings);
    }
}
