//! Delays beside a clock that is wrong, or is set.

use distribute::Node;
use kit::{World, millis, secs};
use tokio::time::{Instant, sleep};

use super::clock::{ERROR, Steps};
use super::stored::Offsets;
use crate::store::Fault;
use crate::{LocalOutbox, MemoryStore, Queue, Queues};

const HOUR: i64 = 3_600_000;
const NUMBERS: Queue<u64> = Queue::new("numbers");

async fn lone_node() -> (World, Node) {
    let world = World::new(1);
    let node = world.cluster(1).await.remove(0);
    (world, node)
}

/// Starts a host, and returns the seconds at which two messages run.
async fn two_starts(node: &Node, store: MemoryStore, since: Instant) -> [u64; 2] {
    let queues = Queues::new(node);
    queues.host(store).await.unwrap();
    let (starts, mut started) = tokio::sync::mpsc::unbounded_channel();
    tokio::spawn(queues.consumer(NUMBERS, "a").run(async move |_| starts.send(since.elapsed() + millis(100))));
    [started.recv().await, started.recv().await].map(|time| time.unwrap().as_secs())
}

#[tokio::test(start_paused = true)]
async fn correction_changes_no_delay_although_the_host_crashes() {
    for error in [-HOUR, HOUR] {
        ERROR.set(error);
        let store = MemoryStore::new();
        let connection = store.connect();
        let (_world, node) = lone_node().await;
        let queues = Queues::new(&node);
        queues.host(connection.clone()).await.unwrap();
        queues.consumer(NUMBERS, "a").create().await.unwrap();
        let started = Instant::now();
        queues.send(NUMBERS, "before", &1).delay(secs(30)).await.unwrap();
        sleep(secs(5)).await;
        ERROR.set(0);
        queues.send(NUMBERS, "after", &2).delay(secs(30)).await.unwrap();
        sleep(secs(2)).await;
        connection.set_faults(|_| Some(Fault::Hang));
        let (_world, next) = lone_node().await;
        assert_eq!(two_starts(&next, store, started).await, [30, 35], "{error} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn equal_delays_keep_their_order_on_a_next_host_whose_clock_is_behind() {
    let store = MemoryStore::new();
    for (number, error) in [(1, 0), (2, -HOUR)] {
        ERROR.set(error);
        let (_world, node) = lone_node().await;
        let queues = Queues::new(&node);
        let connection = store.connect();
        queues.host(connection.clone()).await.unwrap();
        // The second request waits for the load of its section.
        connection.set_faults(move |_| Some(Fault::Delay(millis(number * number * 50))));
        queues.send(NUMBERS, "k", &number).delay(secs(60)).await.unwrap();
        connection.set_faults(|_| None);
        node.shutdown().await;
    }
    let (_world, node) = lone_node().await;
    let queues = Queues::new(&node);
    queues.host(store).await.unwrap();
    let (values, mut received) = tokio::sync::mpsc::unbounded_channel();
    tokio::spawn(queues.consumer(NUMBERS, "a").run(async move |job| values.send(job.value)));
    assert_eq!([received.recv().await, received.recv().await], [Some(1), Some(2)]);
}

#[tokio::test(start_paused = true)]
async fn delay_from_an_outbox_starts_in_the_queue_whatever_the_clock_has_shown() {
    for error in [-HOUR, HOUR] {
        ERROR.set(error);
        let (_world, node) = lone_node().await;
        let store = MemoryStore::new();
        let outbox = LocalOutbox::open(&node, store.clone()).await.unwrap();
        outbox.send(NUMBERS, "k", &1).delay(secs(50)).await.unwrap();
        ERROR.set(0);
        outbox.send(NUMBERS, "k", &2).delay(secs(60)).await.unwrap();
        drop(outbox);
        sleep(secs(100)).await;
        let _outbox = LocalOutbox::open(&node, store).await.unwrap();
        assert_eq!(two_starts(&node, MemoryStore::new(), Instant::now()).await, [50, 60], "{error} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn step_of_a_second_is_noticed_once() {
    let (_world, node) = lone_node().await;
    let mut steps = Steps::new(node.lease_clock());
    let noticed = [500, 1500, 1500, 0].map(|error| {
        ERROR.set(error);
        steps.take()
    });
    assert_eq!(noticed, [false, true, false, true]);
}

#[test]
fn host_with_a_wrong_clock_affects_no_later_host() {
    // The times of the system at which hosts load and save the section, and the times of the section.
    for (systems, expected) in [
        ([5000, 10, 5020, 5030], [5000, 5000, 5020, 5030]),
        ([9000, 10, 20, 30], [9000, 9000, 9010, 9020]),
        ([130, 10, 110, 120], [130, 130, 230, 240]),
    ] {
        let mut offsets = Offsets::default();
        let mut time = 0;
        let times = systems.map(|system| {
            time = offsets.resume(time, system);
            time
        });
        assert_eq!(times, expected);
    }
}
