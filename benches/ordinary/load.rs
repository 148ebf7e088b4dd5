//! The payloads, the handler and the callers, which are the same for all libraries.

use std::fmt;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

const ROUND_TIME: Duration = Duration::from_millis(400);

#[derive(Clone, PartialEq, Serialize, Deserialize, distribute::Message, prost::Message)]
pub(crate) struct Payload {
    #[prost(message, repeated)]
    orders: Vec<Order>,
    #[prost(bytes = "vec")]
    pub(crate) file: Vec<u8>,
    #[prost(float, repeated)]
    vector: Vec<f32>,
}

#[derive(Clone, PartialEq, Serialize, Deserialize, prost::Message)]
struct Order {
    #[prost(uint64)]
    id: u64,
    #[prost(string)]
    customer: String,
    #[prost(string, optional)]
    note: Option<String>,
    #[prost(bool)]
    paid: bool,
    #[prost(message, repeated)]
    lines: Vec<Line>,
}

#[derive(Clone, PartialEq, Serialize, Deserialize, prost::Message)]
struct Line {
    #[prost(string)]
    item: String,
    #[prost(uint32)]
    count: u32,
    #[prost(uint64)]
    cents: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Content {
    Orders,
    Bytes,
    Floats,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Workload {
    pub(crate) content: Content,
    len: usize,
    callers: usize,
}

impl Workload {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let [content, len, callers] = text.split(',').collect::<Vec<_>>()[..] else { return None };
        let callers = callers.parse().ok().filter(|callers| *callers > 0)?;
        Some(Self { content: serde_json::from_value(content.into()).ok()?, len: len.parse().ok()?, callers })
    }

    fn payload(self) -> Payload {
        let line = |count| Line { item: format!("green-tea-{count}"), count, cents: 1299 };
        let order = |number| Order {
            id: 1_000_000 + number as u64,
            customer: format!("customer-{number:08}"),
            note: None,
            paid: true,
            lines: (1..=3).map(line).collect(),
        };
        let mut payload = Payload::default();
        match self.content {
            Content::Orders => payload.orders = (0..self.len).map(order).collect(),
            Content::Bytes => payload.file = (0..self.len).map(|_| fastrand::u8(..)).collect(),
            Content::Floats => payload.vector = (0..self.len).map(|_| fastrand::f32()).collect(),
        }
        payload
    }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = |number: usize, noun: &str| format!("{number} {noun}{}", if number == 1 { "" } else { "s" });
        let noun = ["order", "byte", "float"][self.content as usize];
        write!(f, "{}, {}", count(self.len, noun), count(self.callers, "caller"))
    }
}

/// Waits for another task. After `yield_now`, a second poll would complete the handler without a task of its own.
pub(crate) async fn handle<T>(payload: T) -> T {
    tokio::spawn(async {}).await.unwrap();
    payload
}

pub(crate) trait Client: Clone + Send + 'static {
    fn echo(&mut self, payload: Payload) -> impl Future<Output = Payload> + Send;
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Sample {
    pub(crate) calls: f64,
    pub(crate) elapsed: Duration,
    pub(crate) p99: Duration,
    /// Of all four processes.
    pub(crate) cpu: Duration,
}

/// Runs one round, in which each caller uses the clients in turn.
pub(crate) async fn run<C: Client>(clients: &[C], workload: Workload) -> Sample {
    let payload = workload.payload();
    assert!(clients[0].clone().echo(payload.clone()).await == payload);
    let started = Instant::now();
    let caller = |first: usize| {
        let mut clients = clients.to_vec();
        let payload = payload.clone();
        async move {
            let mut latencies = Vec::new();
            while latencies.is_empty() || started.elapsed() < ROUND_TIME {
                let at = (first + latencies.len()) % clients.len();
                let sent = Instant::now();
                clients[at].echo(payload.clone()).await;
                latencies.push(sent.elapsed());
            }
            latencies
        }
    };
    let mut latencies = (0..workload.callers).map(caller).collect::<JoinSet<_>>().join_all().await.concat();
    let elapsed = started.elapsed();
    let rank = latencies.len() * 99 / 100;
    let p99 = *latencies.select_nth_unstable(rank).1;
    Sample { calls: latencies.len() as f64, elapsed, p99, cpu: Duration::ZERO }
}
