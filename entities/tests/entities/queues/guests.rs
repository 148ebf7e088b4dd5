//! Guests that send to queues.

use std::assert_matches;

use distribute::error::{CallError, SendError};
use distribute::{Address, Bytes, Node};
use distribute_entities::queue::QueueError;
use distribute_entities::{LocalOutbox, MemoryStore, Queue, Queues};
use kit::gates::{SHOP, Site, credential};
use kit::{millis, secs, until, within};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

const SALES: Queue<u32> = Queue::new("sales");

/// The first member hosts the queue, and passes its jobs to the receiver.
async fn site(members: u8, gates: usize) -> (Site, mpsc::UnboundedReceiver<(String, u32)>) {
    let site = Site::start(members, gates).await;
    let queues = Queues::new(&site.members[0]);
    queues.host(MemoryStore::new()).await.unwrap();
    let (sender, jobs) = mpsc::unbounded_channel();
    tokio::spawn(queues.consumer(SALES, "test").run(async move |job| sender.send((job.key.to_string(), job.value))));
    for gate in &site.gates {
        SALES.allow_sending(gate, |guest| [format!("{}/**", guest.local()), "shared".to_owned()]).unwrap();
    }
    (site, jobs)
}

async fn till(site: &Site, name: &str) -> Node {
    site.guest(credential(name).call("queue.sales.send").call("queue.other.send")).await
}

#[track_caller]
fn assert_refused(result: Result<(), QueueError>, cause: &str) {
    assert!(
        result.as_ref().is_err_and(|error| error.is_permanent() && error.to_string().contains(cause)),
        "{result:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn guest_sends_only_valid_messages_to_its_own_keys() {
    const AIMED: Queue<Address<u64>> = Queue::new("other");
    let (site, mut jobs) = site(1, 1).await;
    AIMED.allow_sending(&site.gates[0], |_| ["**"]).unwrap();
    let guest = till(&site, "*@shop").await;
    let queues = Queues::new(&guest);
    assert_refused(queues.send(SALES, "a/1", &1).await, "is outside");
    assert_refused(queues.send(Queue::new("sales"), "%2A", &"text".to_owned()).await, "cannot decode");
    assert_refused(queues.send(AIMED, "a", &site.members[0].mailbox().address()).await, "Address");
    assert_refused(queues.send(Queue::new("payroll"), "%2A", &1u32).await, "queue.payroll.send");
    assert_refused(queues.set_max_size(SALES, 1).await, "a guest can only");
    assert_refused(queues.consumer(SALES, "thief").run(async |_| Err("stolen")).await, "a guest can only");
    queues.send(SALES, "%2A", &2).await.unwrap();
    assert_eq!(jobs.recv().await, Some(("%2A".to_owned(), 2)));
    assert_eq!(Queues::new(&site.members[0]).stats(SALES).await.unwrap().retained, 1);
}

#[tokio::test(start_paused = true)]
async fn repeated_id_suppresses_only_messages_of_the_same_guest() {
    let (site, mut jobs) = site(1, 1).await;
    let senders = [till(&site, "a@shop").await, till(&site, "b@shop").await, site.members[0].clone()];
    for (number, sender) in (0..).zip(&senders) {
        for _ in 0..2 {
            Queues::new(sender).send(SALES, "shared", &number).id("same").await.unwrap();
        }
        assert_eq!(Queues::new(sender).send(SALES, "shared", &9).id("same").await, Err(QueueError::IdTaken));
        assert_eq!(within(secs(30), jobs.recv()).await.unwrap().1, number);
    }
}

#[tokio::test(start_paused = true)]
async fn refused_message_stays_in_the_outbox_until_a_gate_accepts_it() {
    let (mut site, mut jobs) = site(1, 1).await;
    let guest = till(&site, "a@shop").await;
    let outbox = LocalOutbox::open(&guest, MemoryStore::new()).await.unwrap();
    outbox.send(SALES, "b", &1).await.unwrap();
    let has_error = |cause| outbox.stats().error.is_some_and(|error| error.contains(cause));
    until("the guest has the reason", || has_error(r#""b" is outside"#)).await;
    site.gates.remove(0).node().shutdown().await;
    until("the guest is offline", || has_error("not connected to a gate")).await;
    let unsent = Queues::new(&guest).send(SALES, "a", &2).await;
    assert_matches!(unsent, Err(QueueError::Call(CallError::NotSent(SendError::NoGate { .. }))));
    SALES.allow_sending(&site.add(site.gate_builder(0)).await, |_| ["*"]).unwrap();
    within(secs(60), outbox.flush()).await.unwrap();
    assert_eq!(jobs.recv().await, Some(("b".to_owned(), 1)));
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn outbox_delivers_once_and_in_order_through_outages_and_a_lost_gate() {
    let (site, mut jobs) = site(3, 2).await;
    let guest = till(&site, "a@shop").await;
    let network = &site.world.network;
    let gates = [kit::ip(2), kit::ip(3)];
    for (from, to) in gates.into_iter().flat_map(|gate| [(SHOP, gate), (gate, SHOP)]) {
        network.set_conditions_between(from, to, kit::lossy().latency(millis(200)).bandwidth(16_000));
    }
    let outbox = LocalOutbox::open(&guest, MemoryStore::new()).await.unwrap();
    for number in 0..600 {
        outbox.send(SALES, format!("a/{}", number % 30), &number).await.unwrap();
        match number % 150 {
            _ if number == 310 => site.kill_gate_of(&guest),
            // The messages arrive, but their confirmations do not.
            20 => gates.into_iter().for_each(|gate| network.cut_one_way(gate, SHOP)),
            90 => network.heal_all(),
            _ => {}
        }
        sleep(secs(1)).await;
    }
    within(secs(120), outbox.flush()).await.unwrap();
    let mut next = Vec::from_iter(0..30);
    for _ in 0..600 {
        let (_, number) = within(secs(30), jobs.recv()).await.unwrap();
        assert_eq!(std::mem::replace(&mut next[number as usize % 30], number + 30), number);
    }
    assert_eq!(Queues::new(&site.members[0]).stats(SALES).await.unwrap().retained, 600);
}

#[tokio::test(start_paused = true)]
async fn backlog_drains_at_the_rate_of_the_gate_without_refusals() {
    let (site, _jobs) = site(1, 1).await;
    let guest = till(&site, "a@shop").await;
    let outbox = LocalOutbox::open(&guest, MemoryStore::new()).await.unwrap();
    let started = Instant::now();
    for number in 0..5000 {
        outbox.send(SALES, format!("a/{number}"), &number).await.unwrap();
    }
    outbox.flush().await.unwrap();
    assert!((secs(38)..secs(45)).contains(&started.elapsed()), "{:?}", started.elapsed());
    assert_eq!(site.gates[0].stats().refusals, [].into());
}

#[tokio::test(start_paused = true)]
async fn largest_message_passes_and_further_bytes_are_refused() {
    const BLOBS: Queue<Bytes> = Queue::new("other");
    let (mut site, _jobs) = site(1, 0).await;
    BLOBS.allow_sending(&site.add(site.gate_builder(0).max_rate(100, 10_000)).await, |_| ["*"]).unwrap();
    let send = async |guest: &Node, size| Queues::new(guest).send(BLOBS, "a", &vec![0; size].into()).await;
    let guest = till(&site, "a@shop").await;
    assert_eq!(send(&guest, 1 << 20).await, Ok(()));
    guest.shutdown().await;
    let guest = till(&site, "a@shop").await;
    let error = send(&guest, 1).await.unwrap_err();
    assert!(!error.is_permanent() && error.to_string().contains("max_rate"), "{error}");
    assert_eq!(send(&till(&site, "b@shop").await, 1).await, Ok(()));
    sleep(secs(90)).await;
    assert_eq!(send(&guest, 1).await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn refused_message_blocks_only_its_key_until_it_is_deleted() {
    let (site, mut jobs) = site(1, 1).await;
    let guest = till(&site, "a@shop").await;
    let outbox = LocalOutbox::open(&guest, MemoryStore::new()).await.unwrap();
    outbox.send(Queue::new("sales"), "a/0", &"text".to_owned()).await.unwrap();
    outbox.send(SALES, "foreign", &0).await.unwrap();
    outbox.send(Queue::new("payroll"), "a/1", &0u32).await.unwrap();
    for number in 0..300 {
        outbox.send(SALES, format!("a/{}", number % 100), &number).await.unwrap();
    }
    for _ in 0..297 {
        assert_ne!(within(secs(5), jobs.recv()).await.unwrap().0, "a/0");
    }
    let mut refused = outbox.refused();
    refused.sort_by_key(|message| message.key.clone());
    assert_eq!(Vec::from_iter(refused.iter().filter_map(|it| it.key.as_deref())), ["a/0", "a/1", "foreign"]);
    for (message, cause) in refused.iter().zip(["cannot decode", "does not list", "is outside"]) {
        assert_refused(Err(message.error.clone()), cause);
        outbox.delete_refused(message).await.unwrap();
        outbox.delete_refused(message).await.unwrap();
    }
    within(secs(1), outbox.flush()).await.unwrap();
    for number in [0, 100, 200] {
        assert_eq!(jobs.recv().await, Some(("a/0".to_owned(), number)));
    }
}

#[tokio::test(start_paused = true)]
async fn guest_sends_with_a_delay_and_recognizes_a_duplicate() {
    let (site, mut jobs) = site(1, 1).await;
    let guest = till(&site, "a@shop").await;
    let outbox = LocalOutbox::open(&guest, MemoryStore::new()).await.unwrap();
    let started = Instant::now();
    outbox.send(SALES, "a", &20).delay(secs(20)).await.unwrap();
    for is_new in [true, false] {
        assert_eq!(Queues::new(&guest).send(SALES, "a", &10).id(1).delay(secs(10)).if_new().await, Ok(is_new));
    }
    for delay in [10, 20] {
        assert_eq!((jobs.recv().await.unwrap().1, started.elapsed().as_secs()), (delay, delay.into()));
    }
}

#[tokio::test(start_paused = true)]
async fn guest_moves_to_the_side_of_a_partition_that_has_the_queue() {
    for size in [2, 3] {
        let (site, mut jobs) = site(size, size.into()).await;
        let network = &site.world.network;
        network.cut(SHOP, kit::ip(1));
        let guest = till(&site, "a@shop").await;
        network.heal_all();
        network.partition(&[kit::ip(1)], &[kit::ip(2), kit::ip(3)]);
        within(secs(60), until("the guest has moved", || guest.sessions() == [site.gates[0].node().id()])).await;
        sleep(secs(60)).await;
        Queues::new(&guest).send(SALES, "a", &1).await.unwrap();
        assert_eq!(jobs.recv().await, Some(("a".to_owned(), 1)));
        assert_eq!(guest.stats().events.sessions_started, 2);
    }
}
