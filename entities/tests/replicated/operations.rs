//! A store without faults: its operations, its limits, and the arguments of `open`.

use std::assert_matches;

use distribute::Config;
use distribute_entities::store::{Store, conformance};
use distribute_entities::{ReplicatedStore, StoreError};
use kit::{millis, secs};
use tokio::time::timeout;

use crate::site::{CLIENT, KIND, Mode, Site, VOTERS, claim_shards, get, names, put, save};

#[tokio::test(start_paused = true)]
async fn store_conforms() {
    let site = Site::new().await;
    let store = || site.store(CLIENT);
    let other = || site.store(2);
    conformance::check(store(), other()).await;
    conformance::check_conflicts(store(), other()).await;
    conformance::check_keys(store()).await;
    conformance::check_timers(store()).await;
    conformance::check_records(store(), other()).await;
    site.assert_equal_states(&VOTERS).await;
}

#[tokio::test(start_paused = true)]
async fn lists_of_one_and_of_five_serve() {
    for (list, lost) in [(&[1][..], &[][..]), (&[1, 2, 3, 4, 5], &[1, 2])] {
        let mut site = Site::empty().await;
        site.start_all(list, list, Mode::Open).await;
        put(&site.store(1), "a", "first").await;
        site.crash(lost).await;
        assert_eq!(get(&site.store(list[list.len() - 1]), "a").await.unwrap(), "first");
    }
}

#[tokio::test(start_paused = true)]
async fn node_outside_its_list_creates_no_file() {
    let site = Site::new().await;
    put(&site.store(CLIENT), "a", "first").await;
    assert_eq!(std::fs::read_dir(site.directory(CLIENT)).unwrap().count(), 0);
}

#[tokio::test(start_paused = true)]
async fn largest_write_passes_and_a_larger_one_does_not_block_the_log() {
    let site = Site::new().await;
    let store = site.store(CLIENT);
    claim_shards(&store).await;
    let size = store.max_write_size() - 1;
    save(&store, "a", 1, 3 << 20).await.unwrap();
    save(&store, "b", 1, size).await.unwrap();
    assert_matches!(save(&store, "b", 2, size + (32 << 10)).await, Err(StoreError::Denied(_)));
    // Both states do not fit into one response.
    assert_eq!(store.load(KIND, &["a".into(), "b".into()]).await.unwrap().len(), 1);
    assert_eq!(store.load(KIND, &["b".into()]).await.unwrap()[0].as_ref().unwrap().len(), size);
    put(&store, "a", "later").await;
    site.assert_equal_states(&VOTERS).await;
}

#[tokio::test(start_paused = true)]
async fn invalid_arguments_are_rejected_before_a_file_exists() {
    let site = Site::empty().await;
    let node = site.start_node(1).await;
    let lists: [(&[&str], &str); 4] = [
        (&[], "but has 0"),
        (&["n@10.0.0.1", "n@10.0.0.2"], "but has 2"),
        (&["n@10.0.0.1", "n@10.0.0.2", "n@10.0.0.1:4370"], "appears twice"),
        (&["n@10.0.0.1", "n@10.0.0.2", "10.0.0.3"], "\"10.0.0.3\""),
    ];
    for (list, cause) in lists {
        let error = ReplicatedStore::open(&node, site.path(1), list.iter().copied()).await.unwrap_err();
        assert!(error.is_permanent() && error.to_string().contains(cause), "{error}");
    }
    let mut config = Config::default();
    config.max_message_size -= 1;
    let node = site.world.builder("n", 2).config(config).start().await.unwrap();
    let error = ReplicatedStore::open(&node, site.path(1), names(&[2])).await.unwrap_err();
    assert!(error.to_string().contains("max_message_size"), "{error}");
    assert_eq!(std::fs::read_dir(site.directory(1)).unwrap().count(), 0);
}

#[tokio::test(start_paused = true)]
async fn cancelled_open_can_be_repeated_with_the_same_arguments() {
    let mut site = Site::empty().await;
    let node = site.start_node(1).await;
    let path = site.path(1);
    let open = |list| ReplicatedStore::open(&node, &path, names(list));
    timeout(millis(0), open(&VOTERS)).await.unwrap_err();
    timeout(secs(3), open(&VOTERS)).await.unwrap_err();
    assert_matches!(open(&[1]).await, Err(StoreError::Denied(_)));
    site.start_all(&[2, 3], &VOTERS, Mode::Open).await;
    put(&open(&VOTERS).await.unwrap(), "a", "first").await;
}

#[tokio::test(start_paused = true)]
async fn shutdown_ends_a_waiting_open_and_all_tasks() {
    let mut site = Site::new().await;
    site.start(4, &[4, 5, 6], Mode::Open).await;
    site.await_stall(4, "uses one").await;
    site.node(4).shutdown().await;
    assert_matches!(site.opened(4).await, Err(StoreError::Denied(_)));
    site.stop(&[1, 2, 3, 4, CLIENT]).await;
    site.seed.shutdown().await;
    drop(site);
    kit::until("all tasks end", || tokio::runtime::Handle::current().metrics().num_alive_tasks() == 0).await;
}
