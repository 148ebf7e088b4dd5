//! The payloads, the handler and the callers, which are the same for all libraries.

use std::fmt;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

const ROUND_TIME: Duration = Duration::from_millis(400);
const USUAL_REPLICAS: usize = 3;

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
    pace: Pace,
    pub(crate) replicas: usize,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
enum Pace {
    /// Each caller starts its next call after a response.
    Callers(usize),
    /// Calls start at random times, regardless of earlier ones.
    PerSecond(usize),
}

impl Workload {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let positive = |text: &str| text.parse().ok().filter(|number| *number > 0);
        let (content, len, pace, replicas) = match text.split(',').collect::<Vec<_>>()[..] {
            [content, len, pace] => (content, len, pace, USUAL_REPLICAS),
            [content, len, pace, replicas] => (content, len, pace, positive(replicas)?),
            _ => return None,
        };
        let pace = match pace.strip_suffix("/s") {
            Some(rate) => Pace::PerSecond(positive(rate)?),
            None => Pace::Callers(positive(pace)?),
        };
        let content = serde_json::from_value(content.into()).ok()?;
        Some(Self { content, len: len.parse().ok()?, pace, replicas })
    }

    /// Whether the workload sets the rate, so that only latency and CPU time differ between the libraries.
    pub(crate) fn has_fixed_rate(self) -> bool {
        matches!(self.pace, Pace::PerSecond(_))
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
        let pace = match self.pace {
            Pace::Callers(callers) => count(callers, "caller"),
            Pace::PerSecond(rate) => format!("{rate}/s at random"),
        };
        write!(f, "{}, {pace}", count(self.len, noun))?;
        if self.replicas == USUAL_REPLICAS { Ok(()) } else { write!(f, ", {}", count(self.replicas, "server")) }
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
    /// Of all processes.
    pub(crate) cpu: Duration,
}

/// Runs one round, in which the calls use the clients in turn.
pub(crate) async fn run<C: Client>(clients: &[C], workload: Workload) -> Sample {
    let payload = workload.payload();
    assert!(clients[0].clone().echo(payload.clone()).await == payload);
    let started = Instant::now();
    let mut latencies = match workload.pace {
        Pace::Callers(callers) => call_in_loops(clients, &payload, callers).join_all().await.concat(),
        Pace::PerSecond(rate) => call_at_random(clients, &payload, rate).join_all().await,
    };
    let elapsed = started.elapsed();
    let rank = latencies.len() * 99 / 100;
    let p99 = *latencies.select_nth_unstable(rank).1;
    Sample { calls: latencies.len() as f64, elapsed, p99, cpu: Duration::ZERO }
}

async fn time_call(client: &mut impl Client, payload: &Payload) -> Duration {
    let sent = Instant::now();
    client.echo(payload.clone()).await;
    sent.elapsed()
}

fn call_in_loops<C: Client>(clients: &[C], payload: &Payload, callers: usize) -> JoinSet<Vec<Duration>> {
    let started = Instant::now();
    let caller = |first: usize| {
        let (mut clients, payload) = (clients.to_vec(), payload.clone());
        async move {
            let mut latencies = Vec::new();
            while latencies.is_empty() || started.elapsed() < ROUND_TIME {
                let at = (first + latencies.len()) % clients.len();
                latencies.push(time_call(&mut clients[at], &payload).await);
            }
            latencies
        }
    };
    (0..callers).map(caller).collect()
}

/// Blocks this thread between the calls, because the timers of tokio would start them together at each millisecond.
fn call_at_random<C: Client>(clients: &[C], payload: &Payload, rate: usize) -> JoinSet<Duration> {
    let calls = (ROUND_TIME.as_secs_f64() * rate as f64).ceil() as usize;
    let mut times: Vec<_> = (0..calls).map(|_| ROUND_TIME.mul_f64(fastrand::f64())).collect();
    times.sort_unstable();
    let started = Instant::now();
    let mut tasks = JoinSet::new();
    for (time, client) in times.into_iter().zip(clients.iter().cycle()) {
        std::thread::sleep(time.saturating_sub(started.elapsed()));
        let (mut client, payload) = (client.clone(), payload.clone());
        tasks.spawn(async move { time_call(&mut client, &payload).await });
    }
    tasks
}
