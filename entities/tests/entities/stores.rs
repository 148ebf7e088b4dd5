//! The rules of the trait `Store`, for all stores.

use distribute::Bytes;
use distribute_entities::store::{BATCH_SIZE, Change, Store, Write, conformance};
use distribute_entities::{MemoryStore, RemoteStore};

use crate::cluster::Cluster;

fn change(name: &str, version: u64, value: Option<&'static str>) -> Change {
    Change { name: name.to_owned(), version, value: value.map(Bytes::from) }
}

pub(crate) fn write(key: &str, epoch: u64, sequence: u64, state: Option<impl Into<Bytes>>) -> Write {
    Write { key: key.into(), epoch, sequence, state: state.map(Into::into) }
}

/// Starts the next epoch of the shard of a key, and returns it.
pub(crate) async fn claim(store: &impl Store, kind: &str, key: &str) -> u64 {
    let name = write(key, 0, 0, Some("")).shard_row();
    let epoch = store.rows(kind, &name).await.unwrap().first().map_or(0, |row| row.version);
    assert_eq!(store.swap(kind, &[change(&name, epoch, Some("twelve bytes"))]).await, Ok(vec![true]));
    epoch + 1
}

pub(crate) async fn state(store: &impl Store, kind: &str, key: &str) -> Option<Bytes> {
    store.load(kind, &[key.into()]).await.unwrap().remove(0)
}

/// Checks an empty store through two handles, which should have separate connections.
pub(crate) async fn conforms<S: Store + Clone>(store: S, other: S) {
    conformance::check(store.clone(), other.clone()).await;
    conformance::check_conflicts(store.clone(), other.clone()).await;
    conformance::check_keys(store.clone()).await;
    conformance::check_timers(store.clone()).await;
    conformance::check_records(store.clone(), other.clone()).await;
    let large = write("a", claim(&store, "batch", "a").await, 1, Some(vec![7; BATCH_SIZE / 2]));
    assert_eq!(store.save("batch", &[large]).await, Ok(vec![true]));
    assert_eq!(store.load("batch", &["missing", "a", "missing", "a", "a"].map(Into::into)).await.unwrap().len(), 4);
    crate::timers::timer_survives_a_restart(store.clone()).await;
    crate::queues::stored::opens_first_format(store.clone()).await;
    crate::types::any_state_survives_edits(store, other).await;
}

#[tokio::test]
async fn memory_store_conforms() {
    let store = MemoryStore::new();
    conforms(store.connect(), store).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn remote_store_conforms() {
    let cluster = Cluster::new().await.with_served_store().await;
    let nodes = [cluster.node(1).await, cluster.node(2).await];
    let [store, other] = nodes.each_ref().map(|node| RemoteStore::new(node, cluster.seed.name()));
    conforms(store, other).await;
}

#[cfg(feature = "replicated")]
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn replicated_store_conforms() {
    let cluster = Cluster::new().await;
    let directory = tempfile::tempdir().unwrap();
    let nodes = [cluster.node(1).await, cluster.node(2).await, cluster.node(3).await];
    let voters = nodes.each_ref().map(distribute::Node::name);
    let open = |node: usize| {
        distribute_entities::ReplicatedStore::open(&nodes[node], directory.path().join(node.to_string()), voters)
    };
    let (store, other, _) = tokio::try_join!(open(0), open(1), open(2)).unwrap();
    conforms(store, other).await;
}
