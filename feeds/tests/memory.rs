//! The memory of feeds. It has its own process, because it measures the whole heap.

extern crate strict_tokio as tokio;

use std::alloc::System;

use cap::Cap;
use distribute::Bytes;
use distribute_feeds::{Change, Feed, Gap};
use futures_util::future::join_all;
use kit::World;

#[global_allocator]
static HEAP: Cap<System> = Cap::new(System, usize::MAX);

const JOBS: Feed<Bytes> = Feed::new("jobs").keep_latest().history_size(1 << 20);

#[tokio::test(start_paused = true)]
async fn one_unread_subscription_of_ten_thousand_takes_bounded_memory_and_causes_no_gap() {
    let nodes = World::new(1).cluster(2).await;
    let publisher = JOBS.publisher(&nodes[0]).unwrap();
    let mut unread = JOBS.subscribe(&nodes[1], "**").await.unwrap();
    let _unread_map = JOBS.latest(&nodes[1], "**").await.unwrap();
    let subscribe = async |user| JOBS.subscribe(&nodes[1], format!("{user}/*")).await.unwrap().values();
    let mut others = join_all((0..10_000).map(subscribe)).await;
    let mut heaps = Vec::new();
    for round in 0..8 {
        for (chunk, readers) in others.chunks_mut(1000).enumerate() {
            let key = |at| format!("{}/{round}", chunk * 1000 + at);
            for at in 0..1000 {
                publisher.publish(key(at), &vec![0; 200].into()).unwrap();
                publisher.remove(key(at)).unwrap();
            }
            for (at, reader) in readers.iter_mut().enumerate() {
                assert_eq!(reader.next().await.unwrap().unwrap().0, key(at));
            }
        }
        heaps.push(HEAP.allocated());
    }
    // The first rounds fill the history, the unread buffer and the pool of large buffers. A single round can end below the level.
    assert!(heaps[7] < heaps[3].max(heaps[4]) + 100_000, "{heaps:?}");
    while unread.next().await.unwrap().change != Change::Gap(Gap::Overrun) {}
    for expected in [Change::Cleared, Change::Current] {
        assert_eq!(unread.next().await.unwrap().change, expected);
    }
}
