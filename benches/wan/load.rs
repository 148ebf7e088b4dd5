//! Requests at a fixed rate, and the count of uploaded bytes. Both are the same for all contenders.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Buf, Bytes};
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
use tokio::time::{Instant, interval, timeout_at};

use crate::case::Trial;

/// A call that fails or takes longer counts with this latency.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);

const WARM_UP_ROUND_TRIPS: f64 = 50.0;

/// Starts a request, without waiting.
pub(crate) type Sender = Box<dyn Fn(Bytes)>;

/// Records the arrival of responses. Each begins with the number of its request.
#[derive(Clone)]
pub(crate) struct Responses(UnboundedSender<(usize, Instant)>);

impl Responses {
    pub(crate) fn record(&self, mut response: Bytes) {
        let _ = self.0.send((response.get_u64() as usize, Instant::now()));
    }
}

pub(crate) struct Load {
    trial: Trial,
    starts: Vec<Instant>,
    warm_up_requests: usize,
    arrivals: UnboundedReceiver<(usize, Instant)>,
}

impl Load {
    pub(crate) fn new(trial: Trial) -> (Self, Responses) {
        let (responses, arrivals) = mpsc::unbounded_channel();
        (Self { trial, starts: Vec::new(), warm_up_requests: 0, arrivals }, Responses(responses))
    }

    pub(crate) async fn warm_up(&mut self, senders: &[Sender]) {
        let duration = Duration::from_secs_f64(WARM_UP_ROUND_TRIPS * self.trial.path.rtt_ms / 1000.0);
        self.send(senders, duration).await;
        self.warm_up_requests = self.starts.len();
    }

    /// Uses the senders in turn.
    pub(crate) async fn send(&mut self, senders: &[Sender], duration: Duration) {
        let end = Instant::now() + duration;
        let mut ticks = interval(self.trial.call_interval);
        while ticks.tick().await < end {
            let number = self.starts.len();
            let mut request = (number as u64).to_be_bytes().to_vec();
            request.resize(self.trial.call_size, 7);
            self.starts.push(Instant::now());
            senders[number % senders.len()](request.into());
        }
    }

    /// Waits for the remaining responses, and returns the latencies after the warm-up.
    pub(crate) async fn finish(mut self) -> Vec<Duration> {
        let deadline = Instant::now() + TIMEOUT;
        let mut latencies = vec![TIMEOUT; self.starts.len()];
        for _ in 0..self.starts.len() {
            let Ok(Some((number, arrival))) = timeout_at(deadline, self.arrivals.recv()).await else { break };
            latencies[number] = TIMEOUT.min(arrival - self.starts[number]);
        }
        latencies.split_off(self.warm_up_requests)
    }
}

/// Number of the bytes of an upload that have reached its handler.
#[derive(Clone, Default)]
pub(crate) struct Uploaded(Arc<AtomicU64>);

impl Uploaded {
    pub(crate) fn add(&self, piece: &[u8]) {
        self.0.fetch_add(piece.len() as u64, Ordering::Relaxed);
    }

    pub(crate) fn take(&self) -> u64 {
        self.0.swap(0, Ordering::Relaxed)
    }
}
