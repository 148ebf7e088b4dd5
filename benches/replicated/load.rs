//! Writers that measure a rate, and callers that measure pauses.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use distribute::{Bytes, Node};
use distribute_entities::store::{Change, Store, Write};
use distribute_entities::{Entities, ReplicatedStore, StoreError};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::servers::Setting;

pub(crate) const BODY: Bytes = Bytes::from_static(&[7; 100]);

/// The kind that has no hosts.
pub(crate) const KIND: &str = "bench";

pub(crate) async fn claim_shards(store: &impl Store) {
    let claim = |shard| Change { name: format!("shard/{shard:04}"), version: 0, value: Some(Bytes::new()) };
    assert_eq!(store.swap(KIND, &Vec::from_iter((0..1024).map(claim))).await, Ok(vec![true; 1024]));
}

pub(crate) async fn save(store: &ReplicatedStore, key: u64) -> Result<(), StoreError> {
    static SEQUENCE: AtomicU64 = AtomicU64::new(1);
    let sequence = SEQUENCE.fetch_add(1, Ordering::Relaxed);
    let write = Write { key: key.to_string().into(), epoch: 1, sequence, state: Some(BODY) };
    assert_eq!(store.save(KIND, &[write]).await?, [true]);
    Ok(())
}

/// Writes the numbers below `count`, and returns the writes per second.
pub(crate) async fn rate<F>(writers: u64, count: u64, write: impl FnOnce(u64) -> F + Clone + Send + 'static) -> f64
where
    F: Future<Output = ()> + Send,
{
    let began = Instant::now();
    let mut tasks = JoinSet::new();
    for first in 0..writers {
        let write = write.clone();
        tasks.spawn(async move {
            for number in (first..count).step_by(writers as usize) {
                write.clone()(number).await;
            }
        });
    }
    tasks.join_all().await;
    count as f64 / began.elapsed().as_secs_f64()
}

#[derive(Clone, Copy, Default)]
struct Service {
    successes: u64,
    failures: u64,
    /// Longest time between two successes.
    pause: Duration,
}

/// Repeats an operation every 10 ms.
pub(crate) struct Probe {
    service: watch::Receiver<Service>,
    _task: JoinSet<()>,
}

impl Probe {
    pub(crate) fn of_store(store: ReplicatedStore) -> Self {
        Self::start(async move || save(&store, 0).await.is_ok())
    }

    /// One operation changes 20 entities, so it needs all hosts.
    pub(crate) fn of_entities(node: &Node) -> Self {
        let settings = Arc::new(Entities::<Setting>::new(node));
        Self::start(async move || {
            let set = |key: u8| settings.get(key).set(BODY).timeout(Duration::from_secs(30)).into_future();
            (0..20).map(set).collect::<JoinSet<_>>().join_all().await.iter().all(Result::is_ok)
        })
    }

    fn start<F: Future<Output = bool> + Send>(operation: impl FnOnce() -> F + Clone + Send + 'static) -> Self {
        let (record, service) = watch::channel(Service::default());
        let repeat = async move {
            let mut last = Instant::now();
            loop {
                if operation.clone()().await {
                    let pause = last.elapsed();
                    last = Instant::now();
                    record.send_modify(|service| {
                        service.successes += 1;
                        service.pause = service.pause.max(pause);
                    });
                } else {
                    record.send_modify(|service| service.failures += 1);
                }
                sleep(Duration::from_millis(10)).await;
            }
        };
        Self { service, _task: JoinSet::from_iter([repeat]) }
    }

    /// Waits for 20 more successes.
    pub(crate) async fn progress(&self) {
        let wanted = self.service.borrow().successes + 20;
        self.service.clone().wait_for(|service| service.successes >= wanted).await.unwrap();
    }

    /// Returns two cells of a table: the longest pause, and the failures.
    pub(crate) fn finish(self) -> String {
        let Service { pause, failures, .. } = *self.service.borrow();
        format!("{:.2} s | {failures}", pause.as_secs_f64())
    }
}
