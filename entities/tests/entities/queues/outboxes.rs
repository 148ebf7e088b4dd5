//! Messages of entities and of a `LocalOutbox`.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::SystemTime;

use distribute::error::CallError;
use distribute::{Bytes, Message};
use distribute_entities::store::{self, Fault, StoreOperation};
use distribute_entities::{Entities, EntityContext, LocalOutbox, MemoryStore, QueueError, Queues, StoreError, entity};
use kit::{ip, millis, secs, until, within};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::{FILES, Inbox, Member, NUMBERS, fail_saves, neighbours, records, start};
use crate::cluster::{Cluster, SEED};

#[derive(Default, Serialize, Deserialize, Message)]
#[message(tag = "test.sender")]
pub(super) struct Sender {
    count: u64,
    due: Option<SystemTime>,
}

#[entity]
#[allow(clippy::needless_pass_by_ref_mut, reason = "methods that may change the state take another path")]
impl Sender {
    fn activated(&mut self, context: &EntityContext) {
        if context.key() == "greeter" {
            context.send(NUMBERS, "k", &100);
        }
    }

    pub(super) fn next(&mut self, context: &EntityContext) -> u64 {
        self.count += 1;
        context.send(NUMBERS, "k", &self.count);
        self.count
    }

    fn add(&mut self, number: u64) -> u64 {
        self.count += number;
        self.count
    }

    fn files(&mut self, context: &EntityContext, count: u8, size: usize) {
        self.count += 1;
        (0..count).for_each(|_| context.send(FILES, "k", &vec![0; size].into()));
    }

    fn only_send(&self, context: &EntityContext) {
        context.send(NUMBERS, "k", &200);
    }

    fn fail(&mut self, context: &EntityContext, panics: bool) -> Result<(), ()> {
        self.next(context);
        if panics { panic!("planned") } else { Err(()) }
    }

    fn end_soon(&mut self) {
        self.due = Some(SystemTime::UNIX_EPOCH);
    }

    #[timer(at = self.due)]
    fn end(&mut self, context: &EntityContext) {
        context.send(NUMBERS, "k", &300);
        context.delete();
    }
}

pub(super) async fn host_senders(cluster: &Cluster, number: u8) -> (Member, Entities<Sender>) {
    let member = Member::start(cluster, number).await;
    let senders = Entities::new(&member.node);
    senders.host(member.store.clone()).save_every(secs(60)).await.unwrap();
    (member, senders)
}

fn assert_aborted<T: std::fmt::Debug>(result: Result<T, CallError>, cause: &str) {
    assert_matches!(&result, Err(CallError::Aborted { reason, .. }) if reason.contains(cause));
}

#[test]
fn unit_test_reads_the_sent_messages() {
    let context = EntityContext::for_test("a");
    Sender::default().next(&context);
    assert_eq!((context.sent(NUMBERS), context.sent(FILES)), (vec![("k".to_owned(), 1)], vec![]));
}

#[tokio::test(start_paused = true)]
async fn each_kind_of_method_stores_its_messages_before_a_crash() {
    strict_tokio::expect_panics("planned");
    let cluster = Cluster::new().await;
    let (first, senders) = host_senders(&cluster, 2).await;
    let sender = senders.get("greeter");
    sender.only_send().await.unwrap();
    assert_eq!(sender.fail(false).await, Ok(Err(())));
    assert_eq!(sender.fail(true).await, Err(CallError::Panicked));
    assert_eq!(sender.next().await, Ok(2));
    sender.end_soon().await.unwrap();
    until("the outbox reports its obstacle", || senders.stats().unwrap().outbox.unwrap().error.is_some()).await;
    first.crash(&cluster);

    let (_second, senders) = host_senders(&cluster, 3).await;
    let host = Member::host(&cluster, 1).await;
    assert_eq!(Inbox::of(&host.queues.consumer(NUMBERS, "a")).rest().await, [100, 200, 1, 100, 2, 300]);
    assert_eq!(senders.stats().unwrap().outbox, Some(Default::default()));
}

#[tokio::test(start_paused = true)]
async fn panic_of_the_store_counts_as_an_outage() {
    strict_tokio::expect_panics("planned");
    let selections: [fn(StoreOperation<'_>) -> bool; 5] = [
        |operation| matches!(operation, StoreOperation::ScanRecords(_)),
        |operation| matches!(operation, StoreOperation::RemoveRecords(_)),
        |operation| matches!(operation, StoreOperation::SaveRecords(_)),
        |operation| matches!(operation, StoreOperation::Load(_)),
        |operation| matches!(operation, StoreOperation::Swap(_)),
    ];
    for (number, is_selected) in selections.into_iter().enumerate() {
        let (cluster, _host, queues) = start().await;
        let mut inbox = Inbox::of(&queues.consumer(NUMBERS, "a"));
        let (member, senders) = host_senders(&cluster, 2).await;
        senders.get("other").add(0).await.unwrap();
        let has_panicked = Arc::new(AtomicBool::new(false));
        let flag = has_panicked.clone();
        member.store.set_faults(move |operation| {
            assert!(!is_selected(operation) || flag.swap(true, Ordering::Relaxed), "planned");
            None
        });
        for count in 1..=2 {
            assert_eq!(senders.get("a").next().await, Ok(count), "selection {number}");
            assert_eq!(inbox.rest().await, [count], "selection {number}");
        }
        assert!(has_panicked.load(Ordering::Relaxed), "selection {number}");
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn change_is_discarded_with_a_message_that_cannot_be_stored() {
    let cluster = Cluster::new().await;
    let (member, senders) = host_senders(&cluster, 2).await;
    let sender = senders.get("a");
    assert_eq!(sender.add(10).await, Ok(10));
    fail_saves(&member.store, [Some(Fault::Fail(StoreError::Unsupported("save_with_records".to_owned()))), None]);
    assert_aborted(sender.next().await, "save_with_records");
    assert_aborted(sender.files(1, (1 << 20) + 1).await, "at most 1048576");
    assert_aborted(sender.files(4, 1 << 20).await, "at most 4194304");
    assert_eq!(sender.add(0).await, Ok(10));

    for _ in 0..17 {
        sender.files(4, 1_000_000).await.unwrap();
    }
    assert_aborted(sender.files(1, 0).await, "outbox for queue \"files\" is full");
    assert_eq!(sender.next().await, Ok(28), "another queue has its own limit");
    let queues = Queues::new(&member.node);
    queues.host(cluster.store.connect()).await.unwrap();
    assert_eq!(Inbox::of(&queues.consumer(FILES, "a")).rest().await.len(), 68);
    sender.files(1, 0).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn save_that_commits_after_a_later_one_is_forwarded() {
    let (cluster, _host, queues) = start().await;
    let (member, senders) = host_senders(&cluster, 2).await;
    fail_saves(&member.store, [Some(Fault::Delay(secs(2))), None]);
    let later = async {
        sleep(millis(100)).await;
        senders.get("b").only_send().await
    };
    tokio::try_join!(senders.get("a").next(), later).unwrap();
    assert_eq!(Inbox::of(&queues.consumer(NUMBERS, "a")).rest().await, [200, 1]);
}

#[tokio::test(start_paused = true)]
async fn offline_sender_restarts_and_loses_nothing() {
    let (cluster, _host, queues) = start().await;
    let disk = MemoryStore::new();
    for run in 0..3 {
        let till = Member::start(&cluster, 10 + run).await;
        cluster.network.partition(&[ip(till.number)], &[ip(1), ip(SEED)]);
        let outbox = LocalOutbox::open(&till.node, disk.connect()).await.unwrap();
        for number in 0..20 {
            within(millis(1), outbox.send(NUMBERS, "k", &(20 * u64::from(run) + number))).await.unwrap();
        }
        until("the outbox reports its obstacle", || outbox.stats().error.is_some()).await;
        if run < 2 {
            till.node.shutdown().await;
            assert!(outbox.flush().await.is_err());
            continue;
        }
        sleep(secs(120)).await;
        cluster.network.heal_all();
        within(secs(60), outbox.flush()).await.unwrap();
    }
    assert_eq!(Inbox::of(&queues.consumer(NUMBERS, "a")).rest().await, Vec::from_iter(0..60));
}

#[tokio::test(start_paused = true)]
async fn restored_or_new_outbox_suppresses_no_message() {
    let (cluster, _host, queues) = start().await;
    let disk = MemoryStore::new();
    let first = LocalOutbox::open(&cluster.seed, disk.clone()).await.unwrap();
    disk.set_faults(|operation| matches!(operation, StoreOperation::RemoveRecords(_)).then_some(Fault::Hang));
    first.send(NUMBERS, "k", &0).await.unwrap();
    let mut backup = Vec::new();
    store::export(&disk, "distribute.outbox", &mut backup, |_| ()).await.unwrap();
    let restored = [MemoryStore::new(), MemoryStore::new()];
    for store in &restored {
        store::import(store, "distribute.outbox", &backup[..], |_| ()).await.unwrap();
    }
    for (number, store) in (1..).zip([disk.connect(), MemoryStore::new()].into_iter().chain(restored)) {
        let outbox = LocalOutbox::open(&cluster.seed, store).await.unwrap();
        outbox.send(NUMBERS, "k", &number).await.unwrap();
        outbox.flush().await.unwrap();
    }
    assert_eq!(first.send(NUMBERS, "k", &9).await, Err(QueueError::Displaced));
    assert_eq!(Inbox::of(&queues.consumer(NUMBERS, "a")).rest().await, [0, 1, 2, 3, 4]);
}

#[tokio::test(start_paused = true)]
async fn full_outbox_refuses_also_after_a_restart() {
    let cluster = Cluster::new().await;
    let disk = MemoryStore::new();
    let file = Bytes::from(vec![0; 1 << 20]);
    for _ in 0..2 {
        let outbox = LocalOutbox::open(&cluster.seed, disk.clone()).await.unwrap();
        for key in 0..32 {
            outbox.send(FILES, key, &file).await.unwrap();
        }
    }
    let outbox = LocalOutbox::open(&cluster.seed, disk).await.unwrap();
    assert_eq!(outbox.send(FILES, 0, &Bytes::new()).await, Err(QueueError::OutboxFull("files".to_owned())));
}

#[tokio::test(start_paused = true)]
async fn displaced_outbox_says_so() {
    let cluster = Cluster::new().await;
    let disk = MemoryStore::new();
    let first = LocalOutbox::open(&cluster.seed, disk.clone()).await.unwrap();
    first.send(NUMBERS, "k", &1).await.unwrap();
    drop(LocalOutbox::open(&cluster.seed, disk).await.unwrap());
    let _host = Member::host(&cluster, 1).await;
    for _ in 0..2 {
        assert_eq!(within(secs(30), first.flush()).await, Err(QueueError::Displaced));
    }
    assert_eq!(first.stats().error, Some(QueueError::Displaced.to_string()));
}

#[tokio::test(start_paused = true)]
async fn flush_includes_late_saves() {
    for (fault, is_confirmed) in [(Fault::Late(secs(1)), true), (Fault::Delay(secs(20)), false)] {
        let (cluster, _host, queues) = start().await;
        let disk = MemoryStore::new();
        let outbox = LocalOutbox::open(&cluster.seed, disk.clone()).await.unwrap();
        fail_saves(&disk, [Some(fault), None]);
        assert_eq!(outbox.send(NUMBERS, "k", &1).await.is_ok(), is_confirmed);
        outbox.flush().await.unwrap();
        assert_eq!(queues.stats(NUMBERS).await.unwrap().retained, 1);
        sleep(secs(2)).await;
        outbox.send(NUMBERS, "k", &2).await.unwrap();
        assert_eq!(Inbox::of(&queues.consumer(NUMBERS, "a")).rest().await, [1, 2]);
    }
}

#[tokio::test(start_paused = true)]
async fn damaged_record_blocks_its_lane_until_it_is_deleted_or_restored() {
    const KIND: &str = "distribute.outbox";
    for is_restored in [false, true] {
        let cluster = Cluster::new().await;
        let disk = MemoryStore::new();
        let outbox = LocalOutbox::open(&cluster.seed, disk.clone()).await.unwrap();
        for (number, key) in (0..3).zip(neighbours("k")) {
            outbox.send(NUMBERS, key, &number).await.unwrap();
        }
        drop(outbox);
        let record = records(&disk, KIND, "").await.remove(1);
        super::stored::replace(&disk, KIND, &record, Some("damaged".into())).await;
        let host = Member::host(&cluster, 1).await;
        let outbox = LocalOutbox::open(&cluster.seed, disk.clone()).await.unwrap();
        let mut inbox = Inbox::of(&host.queues.consumer(NUMBERS, "a"));
        assert_eq!(inbox.rest().await, [0]);
        let [refused] = &outbox.refused()[..] else { panic!("{:?}", outbox.refused()) };
        assert!(refused.key.is_none() && matches!(refused.error, QueueError::Store(StoreError::InvalidContent(_))));
        if is_restored {
            super::stored::replace(&disk, KIND, &record, Some(record.value.clone())).await;
        } else {
            outbox.delete_refused(refused).await.unwrap();
        }
        within(secs(31), outbox.flush()).await.unwrap();
        assert_eq!(inbox.rest().await, if is_restored { &[1, 2][..] } else { &[2] });
    }
}

#[tokio::test(start_paused = true)]
async fn damaged_message_of_an_entity_can_be_deleted() {
    let cluster = Cluster::new().await;
    let (first, senders) = host_senders(&cluster, 2).await;
    senders.get("a").next().await.unwrap();
    first.node.shutdown().await;
    let record = records(&cluster.store, Sender::TAG, "").await.remove(0);
    super::stored::replace(&cluster.store, Sender::TAG, &record, Some("damaged".into())).await;
    let host = Member::host(&cluster, 1).await;
    let (_second, senders) = host_senders(&cluster, 3).await;
    senders.get("a").next().await.unwrap();
    until("the record is listed", || senders.refused().len() == 1).await;
    senders.delete_refused(&senders.refused()[0]).await.unwrap();
    assert_eq!(Inbox::of(&host.queues.consumer(NUMBERS, "a")).rest().await, [2]);
}
