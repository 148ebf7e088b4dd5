//! A store refuses the repetition of a write whose effect is unknown. That refusal proves nothing about the first attempt.

use distribute::Effect;
use distribute_entities::store::{Fault, StoreOperation};
use distribute_entities::{LocalOutbox, MemoryStore, Queue, Queues, StoreError};
use kit::secs;
use tokio::time::Instant;

use crate::cluster::Cluster;
use crate::queues::Inbox;

const NUMBERS: Queue<u64> = Queue::new("numbers");

/// Gives the next save of an entity or of a message a fault, and refuses some further ones.
fn refuse_after(store: &MemoryStore, first: Option<Fault>, refusals: usize) {
    let refusal = Fault::Fail(StoreError::Full("disk".to_owned()));
    let mut faults = first.into_iter().chain(std::iter::repeat_n(refusal, refusals));
    store.set_faults(move |operation| match operation {
        StoreOperation::Save(_) => faults.next(),
        StoreOperation::SaveRecords(writes) if writes.iter().any(|write| !write.records.is_empty()) => faults.next(),
        _ => None,
    });
}

#[tokio::test(start_paused = true)]
async fn entity_repeats_its_write_until_the_store_decides() {
    let cluster = Cluster::new().await;
    let host = cluster.host(1).await;
    let log = cluster.logs.get("a");
    refuse_after(&host.store, Some(Fault::LoseResponse), 3);
    assert_eq!(log.append(1).await, Ok(1));
    assert_eq!(host.stats().counters.store_errors, 4);

    refuse_after(&host.store, None, 1);
    assert!(log.append(2).await.unwrap_err().to_string().contains("was not saved"));
    assert_eq!(cluster.stored("a").await, Some(vec![1]));
}

#[tokio::test(start_paused = true)]
async fn section_reports_an_unknown_effect() {
    let cluster = Cluster::new().await;
    let queues = Queues::new(&cluster.seed);
    queues.host(cluster.store.clone()).await.unwrap();
    refuse_after(&cluster.store, Some(Fault::Late(secs(1))), usize::MAX);
    assert_eq!(queues.send(NUMBERS, "k", &1).await.unwrap_err().effect(), Effect::Unknown);
    assert_eq!(queues.send(NUMBERS, "k", &2).await.unwrap_err().effect(), Effect::NotDone);
}

#[tokio::test(start_paused = true)]
async fn local_outbox_reports_an_unknown_effect_and_forwards_the_message() {
    let cluster = Cluster::new().await;
    let queues = Queues::new(&cluster.seed);
    queues.host(cluster.store.clone()).await.unwrap();
    let store = MemoryStore::new();
    let outbox = LocalOutbox::open(&cluster.seed, store.clone()).await.unwrap();
    refuse_after(&store, Some(Fault::LoseResponse), usize::MAX);
    let started = Instant::now();
    assert_eq!(outbox.send(NUMBERS, "k", &1).await.unwrap_err().effect(), Effect::Unknown);
    assert!(started.elapsed() < secs(1));
    assert_eq!(outbox.send(NUMBERS, "k", &2).await.unwrap_err().effect(), Effect::NotDone);
    assert_eq!(Inbox::of(&queues.consumer(NUMBERS, "a")).next().await.value, 1);
}

#[tokio::test(start_paused = true)]
async fn displaced_outbox_reports_an_unknown_effect() {
    let cluster = Cluster::new().await;
    let store = MemoryStore::new();
    let outbox = LocalOutbox::open(&cluster.seed, store.clone()).await.unwrap();
    let _successor = LocalOutbox::open(&cluster.seed, store.clone()).await.unwrap();
    refuse_after(&store, Some(Fault::LoseResponse), 0);
    assert_eq!(outbox.send(NUMBERS, "k", &1).await.unwrap_err().effect(), Effect::Unknown);
    assert_eq!(outbox.send(NUMBERS, "k", &2).await.unwrap_err().effect(), Effect::NotDone);
}
