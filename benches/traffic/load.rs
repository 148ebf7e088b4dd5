//! Loads on a connection, and their measurement.

use std::future::Future;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use measure::machine;
use tokio::task::JoinSet;

use crate::far::Far;

/// Durations of the phases of a measurement.
#[derive(Clone, Copy)]
pub(crate) struct Times {
    pub(crate) warm_up: Duration,
    pub(crate) span: Duration,
}

/// A load that can be started repeatedly, in turn with others.
pub(crate) struct Contender {
    pub(crate) name: String,
    counted: Counted,
    start: Start,
}

/// Starts the tasks of a load.
type Start = Box<dyn Fn(&mut JoinSet<()>, &Arc<Counters>)>;

/// The end that counts the operations.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Counted {
    Near,
    Far,
}

/// Counters of the near end: finished operations, and the latency of each call.
#[derive(Default)]
pub(crate) struct Counters {
    done: AtomicU64,
    latencies: Mutex<Vec<Duration>>,
}

/// Result of one measurement.
#[derive(Clone, Copy, Default)]
pub(crate) struct Sample {
    pub(crate) per_second: f64,
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
    /// CPU time of all processes per operation.
    pub(crate) cpu_us: f64,
    /// Messages that arrived at the far end per second, even if the load counts calls.
    pub(crate) beside_per_second: f64,
}

impl Counters {
    pub(crate) fn add_one(&self) {
        self.done.fetch_add(1, Ordering::Relaxed);
    }
}

impl Contender {
    /// A load whose operations finish at the near end, such as calls.
    pub(crate) fn near(name: impl Into<String>, start: impl Fn(&mut JoinSet<()>, &Arc<Counters>) + 'static) -> Self {
        Self { name: name.into(), counted: Counted::Near, start: Box::new(start) }
    }

    /// A load whose operations finish at the far end, such as messages.
    pub(crate) fn far(name: impl Into<String>, start: impl Fn(&mut JoinSet<()>) + 'static) -> Self {
        Self { name: name.into(), counted: Counted::Far, start: Box::new(move |tasks, _| start(tasks)) }
    }

    /// Starts the load, warms up, measures, and stops the load.
    pub(crate) async fn measure(&self, far: &mut Far, times: Times) -> Sample {
        let counters = Arc::new(Counters::default());
        let mut tasks = JoinSet::new();
        (self.start)(&mut tasks, &counters);
        tokio::time::sleep(times.warm_up).await;
        counters.latencies.lock().unwrap().clear();
        let before = Moment::now(&counters, far);
        tokio::time::sleep(times.span).await;
        let after = Moment::now(&counters, far);
        if let Some(ended) = tasks.try_join_next() {
            panic!("the load {:?} ended: {ended:?}", self.name);
        }
        tasks.shutdown().await;
        far.settle().await;
        self.sample(&before, &after, &counters)
    }

    fn sample(&self, before: &Moment, after: &Moment, counters: &Counters) -> Sample {
        let near = (after.done - before.done) as f64;
        let far = (after.arrived - before.arrived) as f64;
        let near_per_second = near / (after.near - before.near).as_secs_f64();
        let far_per_second = far / (after.far - before.far).as_secs_f64();
        let (done, per_second) = match self.counted {
            Counted::Near => (near, near_per_second),
            Counted::Far => (far, far_per_second),
        };
        let cpu = (after.cpu - before.cpu).as_secs_f64() * 1e6;
        let (p50_us, p99_us) = percentiles(&mut counters.latencies.lock().unwrap());
        Sample { per_second, p50_us, p99_us, cpu_us: cpu / done.max(1.0), beside_per_second: far_per_second }
    }
}

/// All counters at one moment. The clock of each end is read together with its counter.
struct Moment {
    near: Instant,
    done: u64,
    far: Duration,
    arrived: u64,
    cpu: Duration,
}

impl Moment {
    fn now(counters: &Counters, far: &mut Far) -> Self {
        let there = far.report();
        let (near, done) = (Instant::now(), counters.done.load(Ordering::Relaxed));
        Self { near, done, far: there.at, arrived: there.arrived, cpu: machine::cpu() + there.cpu }
    }
}

fn percentiles(latencies: &mut [Duration]) -> (f64, f64) {
    if latencies.is_empty() {
        return (0.0, 0.0);
    }
    latencies.sort_unstable();
    let us = |percent: usize| latencies[latencies.len() * percent / 100].as_secs_f64() * 1e6;
    (us(50), us(99))
}

/// A service that responds to requests.
pub(crate) trait Client: Clone + Send + 'static {
    fn call(&self) -> impl Future<Output = ()> + Send;
}

/// Starts callers that each make one call after another. They take turns among the services.
pub(crate) fn start_callers(
    tasks: &mut JoinSet<()>,
    counters: &Arc<Counters>,
    callers: usize,
    services: &[impl Client],
) {
    for caller in 0..callers {
        // With more services than callers, each caller uses several.
        let own: Vec<_> = services.iter().skip(caller % services.len()).step_by(callers).cloned().collect();
        let counters = counters.clone();
        tasks.spawn(async move {
            for call in 0_usize.. {
                let started = Instant::now();
                own[call % own.len()].call().await;
                // With many callers, a lock for each call would reduce the measured rates.
                if callers == 1 || call % 16 == caller % 16 {
                    counters.latencies.lock().unwrap().push(started.elapsed());
                }
                counters.add_one();
            }
        });
    }
}
