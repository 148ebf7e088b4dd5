//! SQLite on a file system without free space. These tests share it, so they run one after the other.

use std::assert_matches;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::path::PathBuf;

use distribute::{Bytes, Cookie, Message, Node};
use distribute_entities::store::Store;
use distribute_entities::{
    Entities, EntityContext, LocalOutbox, MemoryStore, Queue, QueueError, Queues, SqliteStore, StoreError, entity,
};
use kit::{millis, secs, until, within};
use rusqlite::Connection;
use rusqlite::config::DbConfig;
use serde::{Deserialize, Serialize};
use serde_json::{from_value, json};
use tempfile::TempDir;
use tokio::time::sleep;

use crate::queues::{Inbox, drained, records};
use crate::stores::{claim, state, write};

const FILES: Queue<Bytes> = Queue::new("files");

struct Disk(TempDir);

impl Disk {
    fn new() -> Self {
        Self(tempfile::tempdir_in(std::env::var("SMALL_DISK").unwrap()).unwrap())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    async fn open(&self) -> SqliteStore {
        SqliteStore::open(self.path("store.db")).await.unwrap()
    }

    /// Lets another file take all free space.
    fn fill(&self) {
        let mut ballast = File::options().append(true).create(true).open(self.path("ballast")).unwrap();
        let error = ballast.write_all(&vec![0; 17 << 20]).unwrap_err();
        assert_matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded, "{error}");
    }

    fn free(&self, bytes: u64) {
        let ballast = File::options().write(true).open(self.path("ballast")).unwrap();
        ballast.set_len(ballast.metadata().unwrap().len() - bytes).unwrap();
    }

    /// Stops a node, and takes the space that its closed store leaves.
    async fn restart(&self, node: Node) -> Node {
        node.shutdown().await;
        until("the store is closed", || !self.path("store.db-wal").exists()).await;
        let node = start().await;
        self.fill();
        node
    }
}

async fn start() -> Node {
    Node::member("a@127.0.0.1:0", Cookie::generate()).start().await.unwrap()
}

/// Sends messages whose keys are their numbers, and returns how many were accepted.
async fn send_until_full(send: impl AsyncFn(usize, &Bytes) -> Result<(), QueueError>) -> usize {
    let mut sent = 0;
    loop {
        match send(sent, &vec![7; 4000].into()).await {
            Ok(()) => sent += 1,
            Err(QueueError::Store(StoreError::Full(_))) => return sent,
            Err(error) => panic!("{error}"),
        }
    }
}

async fn all_arrive(queues: &Queues, sent: usize) {
    let consumer = queues.consumer(FILES, "a");
    let mut inbox = Inbox::of(&consumer);
    let mut missing: BTreeSet<_> = (0..sent).map(|number| number.to_string()).collect();
    while !missing.is_empty() {
        assert!(missing.remove(&*inbox.next().await.key));
    }
    drained(&consumer).await;
}

#[tokio::test]
#[ignore = "needs a small file system"]
async fn outbox_that_has_filled_its_disk_forwards_all_messages() {
    for restarts in [false, true] {
        let disk = Disk::new();
        let mut node = start().await;
        let mut outbox = LocalOutbox::open(&node, disk.open().await).await.unwrap();
        let sent = send_until_full(async |key, value| outbox.send(FILES, key, value).await).await;
        assert!(sent > 2500, "{sent}");
        disk.fill();
        if restarts {
            drop(outbox);
            node = disk.restart(node).await;
            outbox = LocalOutbox::open(&node, disk.open().await).await.unwrap();
        }
        let queues = Queues::new(&node);
        queues.host(MemoryStore::new()).await.unwrap();
        within(secs(120), outbox.flush()).await.unwrap();
        outbox.send(FILES, sent, &vec![7; 500_000].into()).await.unwrap();
        all_arrive(&queues, sent + 1).await;
        drop(outbox);
        disk.restart(node).await.shutdown().await;
    }
}

#[tokio::test]
#[ignore = "needs a small file system"]
async fn queue_refuses_senders_until_its_workers_have_made_room() {
    let disk = Disk::new();
    disk.fill();
    disk.free(5 << 20);
    let node = start().await;
    let queues = Queues::new(&node);
    queues.host(disk.open().await).await.unwrap();
    let sent = send_until_full(async |key, value| queues.send(FILES, key, value).await).await;
    assert!(sent > 200, "{sent}");

    let node = disk.restart(node).await;
    let queues = Queues::new(&node);
    queues.host(disk.open().await).await.unwrap();
    all_arrive(&queues, sent).await;
    // The first refusal ends the retention of the finished messages.
    let accepted = async {
        while queues.send(FILES, "k", &vec![7; 300_000].into()).await.is_err() {
            sleep(millis(100)).await;
        }
    };
    within(secs(30), accepted).await;
    node.shutdown().await;
}

#[tokio::test]
#[ignore = "needs a small file system"]
async fn delayed_messages_that_have_filled_the_disk_arrive() {
    let disk = Disk::new();
    disk.fill();
    disk.free(4 << 20);
    let node = start().await;
    let queues = Queues::new(&node);
    queues.host(disk.open().await).await.unwrap();
    let sent = send_until_full(async |key, value| queues.send(FILES, key, value).delay(secs(5)).await).await;
    assert!(sent > 100, "{sent}");
    disk.fill();
    all_arrive(&queues, sent).await;
    node.shutdown().await;
}

#[tokio::test]
#[ignore = "needs a small file system"]
async fn outbox_forwards_to_a_queue_in_the_store_that_it_has_filled() {
    let disk = Disk::new();
    disk.fill();
    disk.free(4 << 20);
    let node = start().await;
    let store = disk.open().await;
    let outbox = LocalOutbox::open(&node, store.clone()).await.unwrap();
    let first = Queue::<Bytes>::new("first");
    let sent = send_until_full(async |key, value| outbox.send(first.clone(), key, value).await).await;
    assert!(sent > 100, "{sent}");
    let queues = Queues::new(&node);
    queues.host(store).await.unwrap();
    let next = queues.clone();
    tokio::spawn(
        queues.consumer(first, "a").run(async move |job| next.send(FILES, job.key, &job.value).id(job.id).await),
    );
    all_arrive(&queues, sent).await;
    node.shutdown().await;
}

#[tokio::test]
#[ignore = "needs a small file system"]
async fn two_consumers_purge_the_delayed_messages_that_have_filled_the_disk() {
    let disk = Disk::new();
    disk.fill();
    disk.free(6 << 20);
    let node = start().await;
    let queues = Queues::new(&node);
    queues.host(disk.open().await).await.unwrap();
    let consumers = ["a", "b"].map(|name| queues.consumer(FILES, name));
    tokio::try_join!(consumers[0].create(), consumers[1].create()).unwrap();
    let sent = send_until_full(async |key, value| queues.send(FILES, key, value).delay(secs(3600)).await).await;
    assert!(sent > 400, "{sent}");
    for consumer in consumers {
        assert_eq!(consumer.purge().await, Ok(sent as u64));
    }
    node.shutdown().await;
}

#[derive(Default, Serialize, Deserialize, Message)]
#[message(tag = "test.text")]
struct Text(String);

#[entity]
impl Text {
    fn resize(&mut self, len: usize) -> usize {
        std::mem::replace(&mut self.0, "x".repeat(len)).len()
    }

    fn delete(&self, context: &EntityContext) {
        context.delete();
    }
}

#[tokio::test]
#[ignore = "needs a small file system"]
async fn entity_cannot_grow_until_another_one_is_deleted() {
    let disk = Disk::new();
    let node = start().await;
    let texts = Entities::<Text>::new(&node);
    texts.host(disk.open().await).await.unwrap();
    texts.get("large").resize(900_000).await.unwrap();
    texts.get("a").resize(1).await.unwrap();

    let node = disk.restart(node).await;
    let texts = Entities::<Text>::new(&node);
    texts.host(disk.open().await).await.unwrap();
    let mut key = 0;
    while texts.get(key).resize(100_000).await.is_ok() {
        key += 1;
    }
    let error = texts.get("a").resize(500_000).await.unwrap_err();
    assert!(error.to_string().contains("was not saved: store is full"), "{error}");
    assert_eq!(texts.get("a").resize(0).await, Ok(1));
    disk.fill();
    let error = SqliteStore::open(disk.path("new.db")).await.unwrap_err();
    assert_matches!(error, StoreError::Full(_));

    texts.get("large").delete().await.unwrap();
    assert_eq!(texts.get("a").resize(500_000).await, Ok(0));
    fs::remove_file(disk.path("ballast")).unwrap();
    assert_eq!(texts.get("large").resize(1_000_000).await, Ok(0));
    node.shutdown().await;
}

#[tokio::test]
#[ignore = "needs a small file system"]
async fn upkeep_continues_while_another_file_takes_all_free_space() {
    let disk = Disk::new();
    let stores = [disk.open().await, disk.open().await];
    let epoch = claim(&stores[0], "kind", "a").await;
    let shard = distribute_entities::Key::from("a").shard();
    let empty = from_value(json!({ "shard": shard, "epoch": epoch, "state": null, "records": [] })).unwrap();
    let mut writes: [distribute_entities::store::RecordWrite; 1] = [empty];
    let mut count = 0;
    while stores[count % 2].save_with_records("kind", &writes).await.is_ok() {
        writes[0].records =
            vec![from_value(json!({ "shard": shard, "name": count.to_string(), "value": [] })).unwrap()];
        writes[0].records[0].value = vec![7; 1900].into();
        count += 1;
        if count >= 2000 {
            disk.fill();
        }
    }
    // These renewals write several times the size of the log, and their rows grow.
    for round in 0..1500 {
        disk.fill();
        claim(&stores[round % 2], &format!("{round:0100}"), "a").await;
    }
    // Each removal changes another page, so they do not fit into one log.
    for (first, store) in stores.iter().enumerate() {
        disk.fill();
        let removal =
            |name: usize| from_value(json!({ "shard": shard, "epoch": epoch, "name": name.to_string() })).unwrap();
        let removals: Vec<_> = (first..count).step_by(2).map(removal).collect();
        assert_eq!(store.remove_records("kind", &removals).await, Ok(vec![true; removals.len()]));
    }
    assert!(count > 2000 && records(&stores[0], "kind", "").await.is_empty(), "{count}");
}

#[tokio::test]
#[ignore = "needs a small file system"]
async fn store_without_a_reserve_recovers_or_names_the_missing_space() {
    for has_grown in [false, true] {
        let disk = Disk::new();
        let store = disk.open().await;
        let epoch = claim(&store, "kind", "a").await;
        store.save("kind", &[write("a", epoch, 1, Some(vec![7; 100_000]))]).await.unwrap();
        drop(store);
        fs::remove_file(disk.path("store.db-reserve")).unwrap();

        // Like version 0.1.3, it writes until the log has taken the last space.
        disk.fill();
        disk.free(1 << 20);
        let old = Connection::open(disk.path("store.db")).unwrap();
        old.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true).unwrap();
        if has_grown {
            old.execute_batch("UPDATE distribute_entities_states SET state = zeroblob(400000)").unwrap();
        }
        while old.execute_batch("UPDATE distribute_entities_rows SET value = randomblob(12)").is_ok() {}
        drop(old);
        disk.fill();

        let store = disk.open().await;
        assert!(state(&store, "kind", "a").await.is_some());
        let deletion = [write("a", epoch, 2, None::<Bytes>)];
        if has_grown {
            let error = store.save("kind", &deletion).await.unwrap_err().to_string();
            disk.free(error.split_once("; free ").unwrap().1.split(' ').next().unwrap().parse().unwrap());
        }
        assert_eq!(store.save("kind", &deletion).await, Ok(vec![true]));
    }
}
