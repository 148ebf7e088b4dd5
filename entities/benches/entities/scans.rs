//! Time and memory for hosting, listing and exporting many keys in SQLite, each with a distant timer.

use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

use distribute::{Cookie, Message, Node};
use distribute_entities::{Entities, SqliteStore, store};
use kit::figures::resident_kib;

use crate::timers::{Alarm, set_all};

/// Names the file for a measurement, which has a process of its own because the allocator keeps freed memory.
pub(crate) const STORE_VARIABLE: &str = "SCANNED_STORE";

async fn host(store: &SqliteStore) -> Node {
    let node = Node::member("host@127.0.0.1:0", Cookie::generate()).start().await.unwrap();
    Entities::<Alarm>::new(&node).host(store.clone()).await.unwrap();
    node
}

pub(crate) async fn run() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("store.db");
    for keys in [0..100_000, 100_000..1_000_000] {
        let node = host(&SqliteStore::open(&path).await.unwrap()).await;
        set_all(&node, keys, SystemTime::now() + Duration::from_secs(86_400)).await;
        node.shutdown().await;
        assert!(Command::new(std::env::current_exe().unwrap()).env(STORE_VARIABLE, &path).status().unwrap().success());
    }
}

pub(crate) async fn measure(path: &str) {
    let store = SqliteStore::open_existing(path).await.unwrap();
    let node = host(&store).await;

    let started = Instant::now();
    let mut keys = store::keys(&store, Alarm::TAG, "");
    while keys.next().await.transpose().unwrap().is_some() {}
    let listing = started.elapsed();

    node.shutdown().await;
    let started = Instant::now();
    let mut peak = resident_kib();
    let count =
        store::export(&store, Alarm::TAG, tokio::io::sink(), |_| peak = peak.max(resident_kib())).await.unwrap();
    let export = started.elapsed();
    let peak = peak / 1024.0;
    println!(
        "{count} keys with timers: listed in {listing:.2?}, exported in {export:.2?}, by a process of {peak:.1} MiB"
    );
}
