//! Transfers on the in-memory network. `cargo bench --bench paths` uses them too.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use distribute::sim::Conditions;
use distribute::{Bytes, Method, Node};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

const ITEMS: Method<(), Bytes> = Method::new("paths.items");
const ECHO: Method<u64, u64> = Method::new("paths.echo");

/// Size of the items of a stream, in bytes.
const ITEM_SIZE: usize = 16 * 1024;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns a path whose bottleneck queues the data of one round trip.
pub fn path(mbit: u64, rtt: Duration) -> Conditions {
    let rate = mbit * 125_000;
    Conditions::default().bandwidth(rate).latency(rtt / 2).queue((rate as f64 * rtt.as_secs_f64()) as usize)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Load {
    /// Messages of this size in bytes, to one mailbox.
    Messages(usize),
    /// The responses of one streaming call.
    Stream,
}

/// A sender that never pauses, and a reader that keeps up. Dropping it stops both.
pub struct Transfer {
    received: Arc<AtomicU64>,
    tasks: JoinSet<()>,
}

impl Transfer {
    /// Starts a transfer. Each node can send one stream.
    pub fn start(from: &Node, to: &Node, load: Load) -> Self {
        let (received, mut tasks) = (Arc::new(AtomicU64::new(0)), JoinSet::new());
        let counter = received.clone();
        let count = move |body: Bytes| counter.fetch_add(body.len() as u64, Ordering::Relaxed);
        let body = |size| Bytes::from_iter((0..size).map(|at: usize| (at % 251) as u8));
        match load {
            Load::Messages(size) => {
                let (mut inbox, body) = (to.mailbox::<Bytes>(), body(size));
                let (address, expected) = (inbox.address().bind(from), body.clone());
                tasks.spawn(async move { while address.send(body.clone()).await.is_ok() {} });
                tasks.spawn(async move {
                    while let Some(message) = inbox.recv().await.filter(|message| *message == expected) {
                        count(message);
                    }
                });
            }
            Load::Stream => {
                let item = body(ITEM_SIZE);
                let expected = item.clone();
                from.handle_stream(ITEMS, move |(), mut items| {
                    let item = item.clone();
                    async move {
                        while items.send(item.clone()).await.is_ok() {}
                        Ok(())
                    }
                })
                .unwrap();
                let (from, to) = (from.name().clone(), to.clone());
                tasks.spawn(async move {
                    let mut items = to.call_stream(&from, ITEMS, ()).timeout(TIMEOUT).await.unwrap();
                    while let Some(item) = items.next().await.and_then(Result::ok).filter(|item| *item == expected) {
                        count(item);
                    }
                });
            }
        }
        Self { received, tasks }
    }

    /// Returns the number of received bytes. Panics if the transfer has failed.
    pub fn received(&mut self) -> u64 {
        assert!(self.tasks.try_join_next().is_none(), "the transfer has ended");
        self.received.load(Ordering::Relaxed)
    }
}

/// Makes one small call after another for `time`, and returns their latencies in ascending order.
pub async fn call_for(from: &Node, to: &Node, time: Duration) -> Vec<Duration> {
    // An earlier run may have registered the method.
    let _ = to.handle(ECHO, |n| async move { n });
    let mut latencies = Vec::new();
    let calling = async {
        for n in 0.. {
            // The pauses vary, so that the calls do not follow the rhythm of the transfer.
            sleep(Duration::from_millis(n * 7 % 23)).await;
            let start = Instant::now();
            assert_eq!(from.call(to.name(), ECHO, n).timeout(TIMEOUT).await, Ok(n));
            latencies.push(start.elapsed());
        }
    };
    let _ = timeout_at(Instant::now() + time, calling).await;
    latencies.sort_unstable();
    latencies
}
