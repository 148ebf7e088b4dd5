//! Delays of the timers of passive entities in SQLite, at 1,000 per second.

use std::collections::HashMap;
use std::ops::Range;
use std::time::{Duration, SystemTime};

use distribute::{Message, Node};
use distribute_entities::{Entities, EntityContext, SqliteStore, entity};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;

use crate::Pair;

const TIMERS: u64 = 10_000;

/// Time for setting the timers.
const LEAD: Duration = Duration::from_secs(3);

/// Receives the key and the delay of each run.
type Delays = UnboundedSender<(String, Duration)>;

#[derive(Default, Serialize, Deserialize, Message)]
#[message(tag = "bench.alarm")]
pub(crate) struct Alarm(Option<SystemTime>);

#[entity]
impl Alarm {
    pub(crate) fn set(&mut self, at: SystemTime) {
        self.0 = Some(at);
    }

    #[timer(at = self.0)]
    fn ring(&mut self, context: &EntityContext) {
        let delay = self.0.take().unwrap().elapsed().unwrap();
        let _ = context.shared::<Delays>().unwrap().send((context.key().to_owned(), delay));
    }
}

/// Sets a timer for each key, one millisecond apart.
pub(crate) async fn set_all(node: &Node, keys: Range<u64>, first: SystemTime) {
    let mut callers = JoinSet::new();
    for caller in 0..1000 {
        let alarms = Entities::<Alarm>::new(node);
        let keys = keys.clone().skip(caller).step_by(1000);
        callers.spawn(async move {
            for key in keys {
                alarms.get(format!("{key:08}")).set(first + Duration::from_millis(key)).await.unwrap();
            }
        });
    }
    callers.join_all().await;
}

pub(crate) async fn run() {
    for crashes in [false, true] {
        let directory = tempfile::tempdir().unwrap();
        let store = SqliteStore::open(directory.path().join("store.db")).await.unwrap();
        let (sender, mut runs): (Delays, _) = unbounded_channel();
        let host = async move |node: &Node| {
            let hosting = Entities::<Alarm>::new(node).host(store).shared(sender);
            hosting.idle_timeout(Duration::from_millis(100)).max_moves(0).await.unwrap();
        };
        let pair = Pair::start(host.clone()).await;
        host(&pair.caller).await;
        set_all(&pair.caller, 0..TIMERS, SystemTime::now() + LEAD).await;
        let mut delays = HashMap::from([runs.recv().await.unwrap()]);
        if crashes {
            // Ends the runtime of the owner, without a shutdown.
            drop(pair._stop);
        }
        while delays.len() < TIMERS as usize {
            delays.extend(runs.recv().await);
        }
        let mut delays: Vec<_> = delays.into_values().collect();
        delays.sort();
        let [p50, p99, max] = [50, 99, 100].map(|percent| delays[delays.len() * percent / 100 - 1]);
        let case = if crashes { "timers, with a crash of their host" } else { "timers" };
        println!("{case}: delay p50 {p50:.1?}, p99 {p99:.1?}, at most {max:.1?}");
        pair.caller.shutdown().await;
    }
}
