//! A process that publishes or subscribes, with either library. A gap or a lost value ends the benchmark.

use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use async_nats::Client;
use distribute::{Cookie, Message, Node};
use distribute_feeds::{Feed, Publisher};
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, future};
use measure::child::{answer, read};
use measure::nats_server::ask_jetstream;
use measure::{figures, hosts, machine};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::{Semaphore, mpsc};

use crate::nats;

const READINGS: Feed<Reading> = Feed::new("readings").keep_latest();

/// Number of values between two flushes of a feed, as in the guide.
const CHUNK: u64 = 10_000;

/// Has 100 bytes.
#[derive(Serialize, Deserialize, Message)]
struct Reading {
    /// Seconds since 1970, or 0 if the latency is not measured.
    sent: f64,
    text: String,
}

fn now() -> f64 {
    UNIX_EPOCH.elapsed().unwrap().as_secs_f64()
}

impl Reading {
    fn new(sent: f64) -> Self {
        Self { sent, text: "x".repeat(91) }
    }

    fn to_bytes(&self) -> bytes::Bytes {
        bincode::serde::encode_to_vec(self, bincode::config::standard()).unwrap().into()
    }

    fn of(message: async_nats::Message) -> Self {
        bincode::serde::decode_from_slice(&message.payload, bincode::config::standard()).unwrap().0
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct Setup {
    pub(super) nats: Option<nats::Access>,
    pub(super) cookie: String,
    /// `None` for the publisher.
    pub(super) seed: Option<String>,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Request {
    Subscribe {
        patterns: u64,
    },
    Publish {
        count: u64,
        keys: u64,
        patterns: u64,
        is_paced: bool,
    },
    /// Returns the median latency in microseconds.
    Collect {
        count: u64,
    },
    /// Stores keys that only `FirstRead` reads.
    Fill {
        keys: u64,
    },
    FirstRead {
        keys: u64,
    },
    Usage,
}

#[derive(Clone)]
enum Peer {
    Publisher(Publisher<Reading>),
    Subscriber(Node),
    Nats(Client),
}

impl Peer {
    async fn start(setup: Setup) -> (Self, String) {
        if let Some(access) = setup.nats {
            return (Self::Nats(nats::connect(access, false).await), String::new());
        }
        let builder =
            Node::member(format!("shop@{}:0", hosts::own_address()), Cookie::from_text(&setup.cookie).unwrap());
        let node = setup.seed.iter().fold(builder, |builder, seed| builder.join(&seed[..])).start().await.unwrap();
        node.ready().await.unwrap();
        let name = node.name().to_string();
        (
            if setup.seed.is_some() {
                Self::Subscriber(node)
            } else {
                Self::Publisher(READINGS.publisher(&node).unwrap())
            },
            name,
        )
    }

    async fn subscribe(&self, start: String) -> BoxStream<'static, Reading> {
        match self {
            Self::Subscriber(node) => {
                READINGS.subscribe(node, start + "/*").await.unwrap().values().map(|it| it.unwrap().1).boxed()
            }
            Self::Nats(client) => {
                let subscription = client.subscribe(start + ".*").await.unwrap();
                // The response shows that the server has the subscription.
                ask_jetstream(client, "INFO", json!({})).await;
                subscription.map(Reading::of).boxed()
            }
            Self::Publisher(_) => unreachable!(),
        }
    }

    async fn publish(self, count: u64, keys: u64, patterns: u64, is_paced: bool) {
        for number in 1..=count {
            if is_paced {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
            let reading = Reading::new(if is_paced { now() } else { 0.0 });
            let key = number % keys;
            match &self {
                Self::Publisher(publisher) => {
                    publisher.publish(format!("{}/{key}", key % patterns), &reading).unwrap();
                    if number % CHUNK == 0 {
                        publisher.flush().await.unwrap();
                    }
                }
                Self::Nats(client) => {
                    client.publish(format!("{}.{key}", key % patterns), reading.to_bytes()).await.unwrap()
                }
                Self::Subscriber(_) => unreachable!(),
            }
        }
    }

    async fn fill(&self, keys: u64) {
        let reading = Reading::new(0.0);
        if let Self::Nats(client) = self {
            let bucket = json!({"name": "KV_stock", "subjects": ["$KV.stock.>"], "max_msgs_per_subject": 1, "storage": "memory"});
            ask_jetstream(client, "STREAM.CREATE.KV_stock", bucket).await;
        }
        for chunk in Vec::from_iter(0..keys).chunks(1000) {
            match self {
                Self::Publisher(publisher) => {
                    chunk.iter().for_each(|key| publisher.publish(format!("stock/{key}"), &reading).unwrap())
                }
                Self::Nats(client) => {
                    let put = |key| client.request(format!("$KV.stock.{key}"), reading.to_bytes());
                    future::try_join_all(chunk.iter().map(put)).await.unwrap();
                }
                Self::Subscriber(_) => unreachable!(),
            }
        }
    }

    /// Creates the consumer of a watch itself, because the feature `kv` of async-nats would change the builds of the tests.
    async fn first_read(self, mut missing: u64) {
        let Self::Nats(client) = &self else {
            return assert_eq!(
                self.subscribe("stock".to_owned()).await.take(missing as usize).count().await as u64,
                missing
            );
        };
        let inbox = client.new_inbox();
        let mut messages = client.subscribe(inbox.clone()).await.unwrap();
        let config = json!({
            "deliver_subject": inbox, "deliver_policy": "last_per_subject", "filter_subject": "$KV.stock.>", "ack_policy": "none",
            "flow_control": true, "idle_heartbeat": 5_000_000_000u64, "mem_storage": true,
        });
        ask_jetstream(client, "CONSUMER.CREATE.KV_stock", json!({"stream_name": "KV_stock", "config": config})).await;
        while missing > 0 {
            let message = messages.next().await.unwrap();
            if message.status.is_none() {
                std::hint::black_box(Reading::of(message));
                missing -= 1;
            } else if let Some(flow_control) = message.reply {
                client.publish(flow_control, bytes::Bytes::new()).await.unwrap();
            }
        }
    }
}

async fn count(
    mut readings: BoxStream<'static, Reading>,
    received: Arc<Semaphore>,
    latencies: mpsc::UnboundedSender<f64>,
) {
    while let Some(reading) = readings.next().await {
        if reading.sent > 0.0 {
            latencies.send((now() - reading.sent) * 1e6).unwrap();
        }
        received.add_permits(1);
    }
}

/// The main thread is no worker, so it may block on its input.
#[tokio::main(worker_threads = 2)]
pub(crate) async fn run_child() {
    assert_eq!(Reading::new(0.0).to_bytes().len(), 100, "the size that the manual states");
    let setup = read(std::io::stdin().lock()).unwrap();
    let (peer, name) = Peer::start(setup).await;
    answer(name);
    let received = Arc::new(Semaphore::new(0));
    let (report, mut latencies) = mpsc::unbounded_channel();
    for request in std::iter::from_fn(|| read(std::io::stdin().lock())) {
        match request {
            Request::Subscribe { patterns } => {
                for pattern in 0..patterns {
                    tokio::spawn(count(peer.subscribe(pattern.to_string()).await, received.clone(), report.clone()));
                }
                answer(());
            }
            Request::Publish { count, keys, patterns, is_paced } => {
                tokio::spawn(peer.clone().publish(count, keys, patterns, is_paced)).await.unwrap();
                answer(());
            }
            Request::Collect { count } => {
                kit::within(kit::secs(30), received.acquire_many(count as u32)).await.unwrap().forget();
                let all: Vec<_> = std::iter::from_fn(|| latencies.try_recv().ok()).collect();
                answer(if all.is_empty() { 0.0 } else { figures::median(all) });
            }
            Request::Fill { keys } => {
                peer.fill(keys).await;
                answer(());
            }
            Request::FirstRead { keys } => {
                let start = Instant::now();
                tokio::spawn(peer.clone().first_read(keys)).await.unwrap();
                answer(start.elapsed());
            }
            Request::Usage => answer((machine::cpu(), figures::resident_kib())),
        }
    }
}
