//! The stored form of queues. The files in `queues-1` and `queues-2` never change: all later versions must open them.

use std::assert_matches;
use std::time::Duration;

use distribute::message::Shapes;
use distribute::trace::TraceId;
use distribute::{Bytes, Cookie, Message, Node};
use distribute_entities::queue::{KIND, QueueShapes};
use distribute_entities::store::{self, Record, Store, TransferError};
use distribute_entities::{Entities, HostError, LocalOutbox, MemoryStore, Queue, QueueError, Queues, StoreError};
use kit::{millis, secs};
use serde::{Deserialize, Serialize};
use serde_json::{from_value, json};
use tokio::time::sleep;

use super::outboxes::Sender;
use super::{Inbox, Member, NUMBERS, dead_letters, drained, neighbours, records, start};
use crate::cluster::Cluster;
use crate::plain::Plain;

const KINDS: [&str; 3] = [KIND, Sender::TAG, "distribute.outbox"];

fn fixture(kind: &str) -> String {
    format!("{}/tests/entities/queues-1/{kind}.export", env!("CARGO_MANIFEST_DIR"))
}

/// Returns the exports of a queue with ids, a dead letter, a failed and a pinned message, and of both kinds of outbox.
async fn export_backlog() -> Vec<Vec<u8>> {
    let (cluster, host, queues) = start().await;
    queues.set_retention(NUMBERS, Duration::ZERO).await.unwrap();
    let consumer = queues.consumer(NUMBERS, "a").attempts(3);
    tokio::spawn(consumer.run(async |job| if job.value < 1000 { Err("planned") } else { Ok(()) }));
    for number in (1000..1130).chain([7]) {
        queues.send(NUMBERS, "k", &number).id(number).await.unwrap();
    }
    drained(&consumer).await;
    TraceId::generate().scope(queues.send(NUMBERS, "k", &8).into_future()).await.unwrap();
    queues.send(NUMBERS, neighbours("k").next().unwrap(), &2000).await.unwrap();
    sleep(millis(1500)).await;
    host.node.shutdown().await;

    let senders = Entities::<Sender>::new(&cluster.seed);
    senders.host(cluster.store.clone()).await.unwrap();
    senders.get("a").next().await.unwrap();
    LocalOutbox::open(&cluster.seed, cluster.store.clone()).await.unwrap().send(NUMBERS, "k", &9).await.unwrap();
    let refused = store::export(&cluster.store, Sender::TAG, Vec::new(), |_| ()).await;
    assert_eq!(refused, Err(TransferError::HostsRunning(Sender::TAG.to_owned())));
    cluster.seed.shutdown().await;
    let mut files = vec![Vec::new(); KINDS.len()];
    for (kind, file) in KINDS.into_iter().zip(&mut files) {
        store::export(&cluster.store, kind, file, |_| ()).await.unwrap();
    }
    files
}

async fn import_backlog(node: &Node, store: impl Store + Clone, files: &[Vec<u8>]) {
    for (kind, file) in KINDS.into_iter().zip(files) {
        store::import(&store, kind, &file[..], |_| ()).await.unwrap();
        assert_matches!(store::import(&store, kind, &file[..], |_| ()).await, Err(TransferError::InUse(_)));
    }
    let queues = Queues::new(node);
    queues.host(store.clone()).await.unwrap();
    let consumer = queues.consumer(NUMBERS, "a");
    let mut inbox = Inbox::of(&consumer);
    let failed = inbox.next().await;
    assert_eq!((failed.value, failed.attempt, failed.position), (8, 3, 132));
    for repeated in [1000, 1129] {
        queues.send(NUMBERS, "k", &repeated).id(repeated).await.unwrap();
    }
    let dead = dead_letters(&consumer).await;
    assert_eq!((dead.len(), &*dead[0].error), (1, "planned"));
    consumer.retry(&dead[0]).await.unwrap();
    LocalOutbox::open(node, store.clone()).await.unwrap().flush().await.unwrap();
    let senders = Entities::<Sender>::new(node);
    senders.host(store).await.unwrap();
    senders.get("a").next().await.unwrap();
    for expected in [7, 9, 1, 2] {
        assert_eq!(inbox.next().await.value, expected);
    }
    node.shutdown().await;
}

/// Checks a store that has no queues.
pub(crate) async fn opens_first_format(store: impl Store + Clone) {
    let node = Node::member("a@127.0.0.1:0", Cookie::generate()).start().await.unwrap();
    import_backlog(&node, store, &KINDS.map(|kind| std::fs::read(fixture(kind)).unwrap())).await;
}

#[tokio::test(start_paused = true)]
async fn export_keeps_backlog_ids_dead_letters_and_outboxes() {
    let files = export_backlog().await;
    import_backlog(&Cluster::new().await.seed, MemoryStore::new(), &files).await;
}

/// The store had the running message 1, a cancelled run of another key, and the delayed messages 2 to 4. The consumer had cancelled
/// message 3, and message 4 was in an outbox. The annex also has samples, and a removed consumer.
#[tokio::test(start_paused = true)]
async fn annex_and_delayed_messages_of_their_first_format_open() {
    let cluster = Cluster::new().await;
    for kind in [KIND, "distribute.outbox"] {
        let file = std::fs::read(fixture(kind).replace("queues-1", "queues-2")).unwrap();
        store::import(&cluster.store, kind, &file[..], |_| ()).await.unwrap();
    }
    let host = Member::host(&cluster, 1).await;
    let consumer = host.queues.consumer(NUMBERS, "a");
    assert_eq!(consumer.stats().await.unwrap().unwrap().running, 1);
    let mut inbox = Inbox::of(&consumer);
    assert_eq!([inbox.next().await.value, inbox.next().await.value], [1, 2]);
    LocalOutbox::open(&cluster.seed, cluster.store.clone()).await.unwrap().flush().await.unwrap();
    assert_eq!(inbox.next().await.value, 4);
    assert_eq!(inbox.rest().await, [0; 0]);
    assert!(Inbox::of(&host.queues.consumer(NUMBERS, "other")).rest().await.contains(&3));
}

#[tokio::test(start_paused = true)]
async fn crashed_host_allows_an_export_and_a_failed_import_leaves_no_record() {
    let (cluster, host, queues) = start().await;
    for _ in 0..2 {
        queues.send(super::FILES, "k", &vec![0; 600_000].into()).await.unwrap();
    }
    host.crash(&cluster);
    let mut file = Vec::new();
    store::export(&cluster.store, KIND, &mut file, |_| ()).await.unwrap();
    let target = MemoryStore::new();
    store::import(&target, KIND, &file[..1_000_000], |_| ()).await.unwrap_err();
    assert_eq!(records(&target, KIND, "").await.len(), 1);
    assert_eq!(store::abandon_import(&target, KIND).await, Ok(true));
    assert_eq!(records(&target, KIND, "").await, []);
}

/// Replaces or removes a record.
pub(super) async fn replace(store: &MemoryStore, kind: &str, record: &Record, value: Option<Bytes>) {
    let Record { shard, name, .. } = record;
    let epoch = store.rows(kind, &format!("shard/{shard:04}")).await.unwrap()[0].version;
    let removal = from_value(json!({ "shard": shard, "epoch": epoch, "name": name })).unwrap();
    store.remove_records(kind, &[removal]).await.unwrap();
    let records = Vec::from_iter(value.map(|value| Record { value, ..record.clone() }));
    let write = from_value(json!({ "shard": shard, "epoch": epoch, "records": records })).unwrap();
    store.save_with_records(kind, &[write]).await.unwrap();
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn damaged_or_missing_record_stops_its_section_until_it_is_restored() {
    for (word, is_missing, delivered) in
        [(" messages ", false, 1), (" messages ", true, 1), (" ids ", false, 0), (" ids ", true, 0)]
    {
        let (cluster, host, queues) = start().await;
        for number in 0..130 {
            queues.send(NUMBERS, "k", &number).await.unwrap();
        }
        host.node.shutdown().await;
        let record = records(&cluster.store, KIND, word).await.remove(delivered as usize);
        let mut flipped = record.value.to_vec();
        flipped[record.value.len() - 18] ^= 1;
        replace(&cluster.store, KIND, &record, (!is_missing).then(|| flipped.into())).await;

        let _host = Member::host(&cluster, 2).await;
        let mut inbox = Inbox::of(&queues.consumer(NUMBERS, "a"));
        assert_eq!(inbox.rest().await, Vec::from_iter(0..delivered));
        assert_matches!(queues.send(NUMBERS, "k", &0).await, Err(QueueError::Store(StoreError::InvalidContent(_))));
        queues.send(NUMBERS, "elsewhere", &500).await.unwrap();
        assert_eq!(inbox.next().await.value, 500);
        replace(&cluster.store, KIND, &record, Some(record.value.clone())).await;
        assert_eq!(inbox.rest().await, Vec::from_iter(delivered..130));
        assert_eq!(queues.stats(NUMBERS).await.unwrap().error, None);
    }
}

#[tokio::test(start_paused = true)]
async fn store_without_records_is_refused_at_the_start() {
    let cluster = Cluster::new().await;
    let queues = Queues::new(&cluster.seed);
    let unsupported = StoreError::Unsupported("save_with_records".to_owned());
    assert_eq!(queues.host(Plain(MemoryStore::new())).await, Err(HostError::Store(unsupported.clone())));
    assert_eq!(LocalOutbox::open(&cluster.seed, Plain(MemoryStore::new())).await.unwrap_err(), unsupported.into());
    queues.host(MemoryStore::new()).await.unwrap();
    queues.send(NUMBERS, "k", &1).timeout(secs(1)).await.unwrap();
}

#[test]
fn shapes_keep_all_earlier_types_of_a_queue() {
    #[derive(Serialize, Deserialize, Message)]
    #[message(tag = "test.order")]
    struct First {
        item: String,
    }
    #[derive(Serialize, Deserialize, Message)]
    #[message(tag = "test.order")]
    struct Second {
        item: String,
        #[serde(default)]
        count: u8,
    }
    #[derive(Serialize, Deserialize, Message)]
    #[message(tag = "test.order")]
    struct Third {
        item: String,
        count: u8,
    }
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("shapes.txt");
    Shapes::new().queue(Queue::<First>::new("orders")).write(&file).unwrap();
    Shapes::new().queue(Queue::<Second>::new("orders")).write(&file).unwrap();
    Shapes::new().queue(Queue::<Second>::new("orders")).check(&file).unwrap();
    let error = Shapes::new().queue(Queue::<Third>::new("orders")).check(&file).unwrap_err();
    assert!(error.to_string().contains("count"), "{error}");
}
