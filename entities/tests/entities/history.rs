//! Callers that append unique numbers and read them, and the check that their calls are linearizable.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use distribute::error::CallError;
use distribute::{Effect, Retry};
use distribute_entities::Entities;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::log::Log;

#[derive(Clone, Debug)]
enum Outcome {
    /// The number, and the length after it.
    Append(u64, Result<usize, CallError>),
    Read(Result<Vec<u64>, CallError>),
}

/// A call, with the positions of its start and its end in the history.
#[derive(Clone, Debug)]
struct Record {
    key: usize,
    start: u64,
    end: u64,
    outcome: Outcome,
}

/// Running callers of the keys `0..keys`.
pub(crate) struct Load {
    keys: usize,
    interval: Duration,
    /// Duration of every second append.
    pub(crate) method_time: Duration,
    history: Arc<History>,
    callers: JoinSet<()>,
}

#[derive(Default)]
struct History {
    records: Mutex<Vec<Record>>,
    clock: AtomicU64,
    is_stopped: AtomicBool,
}

/// Numbers of appends and reads by their results.
#[derive(Debug, Default)]
pub(crate) struct Summary {
    pub(crate) acknowledged: usize,
    pub(crate) reads: usize,
    pub(crate) failures: Vec<CallError>,
    /// Appends with an unknown effect that were stored.
    pub(crate) stored_unknown: usize,
}

impl Load {
    /// Each caller waits for `interval` between two calls, on average.
    pub(crate) fn new(keys: usize, interval: Duration) -> Self {
        Self { keys, interval, method_time: Duration::ZERO, history: Arc::default(), callers: JoinSet::new() }
    }

    pub(crate) fn add_caller(&mut self, logs: &Entities<Log>, seed: u64) {
        let (Self { keys, interval, method_time, .. }, history, logs) = (&*self, self.history.clone(), logs.clone());
        let (keys, interval, method_time, mut random) =
            (*keys, *interval, *method_time, fastrand::Rng::with_seed(seed));
        self.callers.spawn(async move {
            while !history.is_stopped.load(SeqCst) {
                let key = random.usize(..keys);
                let (log, start) = (logs.get(key), history.clock.fetch_add(1, SeqCst));
                let outcome = match random.u8(..3) {
                    0 => Outcome::Read(log.numbers().await),
                    1 if !method_time.is_zero() => Outcome::Append(start, log.append_slowly(start, method_time).await),
                    _ => Outcome::Append(start, log.append(start).await),
                };
                let end = history.clock.fetch_add(1, SeqCst);
                history.records.lock().unwrap().push(Record { key, start, end, outcome });
                sleep(interval.mul_f64(2.0 * random.f64())).await;
            }
        });
    }

    /// Returns the errors so far.
    pub(crate) fn failures(&self) -> Vec<CallError> {
        self.history.records.lock().unwrap().iter().filter_map(Record::error).collect()
    }

    /// Waits for this many further calls that succeed.
    pub(crate) async fn progress(&self, calls: usize) {
        let succeeded = || self.history.records.lock().unwrap().iter().filter(|it| it.error().is_none()).count();
        let wanted = succeeded() + calls;
        kit::until("calls succeed", || succeeded() >= wanted).await;
    }

    /// Reads all keys at once, and returns the time until the last response. The reads become part of the history.
    pub(crate) async fn read_all(&self, logs: &Entities<Log>) -> Duration {
        let started = Instant::now();
        let reads = (0..self.keys).map(|key| {
            let (log, history) = (logs.get(key), self.history.clone());
            async move {
                let start = history.clock.fetch_add(1, SeqCst);
                let read = log.numbers().idempotent().timeout(Duration::from_secs(60)).retry(Retry::new()).await;
                let outcome = Outcome::Read(Ok(read.unwrap_or_else(|error| panic!("key {key}: {error:?}"))));
                let end = history.clock.fetch_add(1, SeqCst);
                history.records.lock().unwrap().push(Record { key, start, end, outcome });
            }
        });
        reads.collect::<JoinSet<_>>().join_all().await;
        started.elapsed()
    }

    pub(crate) async fn stop(&mut self) {
        self.history.is_stopped.store(true, SeqCst);
        std::mem::take(&mut self.callers).join_all().await;
    }

    /// Stops the callers, reads all keys, and checks the history.
    pub(crate) async fn check(mut self, logs: &Entities<Log>) -> Summary {
        self.stop().await;
        self.read_all(logs).await;
        let (records, mut summary) = (self.history.records.lock().unwrap(), Summary::default());
        for key in 0..self.keys {
            let records: Vec<_> = records.iter().filter(|record| record.key == key).collect();
            check(&records, &mut summary).unwrap_or_else(|fault| panic!("key {key}: {fault}"));
        }
        summary
    }
}

impl Record {
    fn error(&self) -> Option<CallError> {
        match &self.outcome {
            Outcome::Append(_, Err(error)) | Outcome::Read(Err(error)) => Some(error.clone()),
            _ => None,
        }
    }
}

/// Checks the calls of one key, of which the last one has read the final list.
///
/// That list gives each call its place: an append has the position of its number, and a read is after the last number
/// that it returned. The history is linearizable if no call has an earlier place than one that ended before its start.
fn check(records: &[&Record], summary: &mut Summary) -> Result<(), String> {
    let Some(Outcome::Read(Ok(stored))) = records.last().map(|last| &last.outcome) else { panic!("no final read") };
    let mut lengths: HashMap<_, _> = stored.iter().copied().zip(1..).collect();
    if stored.iter().collect::<HashSet<_>>().len() < stored.len() {
        return Err(format!("a number is stored twice: {stored:?}"));
    }
    // Starts and ends, with the places of their calls.
    let mut events = Vec::new();
    for record in records {
        summary.failures.extend(record.error());
        let (place, has_ended) = match &record.outcome {
            Outcome::Read(Err(_)) => continue,
            Outcome::Read(Ok(read)) if stored.starts_with(read) => (2 * read.len() + 1, true),
            Outcome::Read(_) => return Err(format!("{record:?} is no prefix of {stored:?}")),
            Outcome::Append(number, result) => match (result, lengths.remove(number)) {
                (Ok(length), Some(stored)) if *length == stored => (2 * stored, true),
                (Err(error), Some(stored)) if error.effect() == Effect::Unknown => (2 * stored, false),
                (Err(_), None) => continue,
                (_, stored) => return Err(format!("{record:?} is stored at {stored:?}")),
            },
        };
        *match (place % 2, has_ended) {
            (1, _) => &mut summary.reads,
            (_, true) => &mut summary.acknowledged,
            (_, false) => &mut summary.stored_unknown,
        } += 1;
        events.push((record.start, place, record));
        events.extend(has_ended.then_some((record.end, place, record)));
    }
    if !lengths.is_empty() {
        return Err(format!("no call has appended {lengths:?}"));
    }
    events.sort_by_key(|(time, ..)| *time);
    let mut latest = 0;
    for (time, place, record) in events {
        if time == record.end {
            latest = latest.max(place);
        } else if place < latest {
            return Err(format!("{record:?} has not seen the first {} numbers", latest / 2));
        }
    }
    Ok(())
}

#[test]
fn check_finds_each_violation() {
    use Outcome::{Append, Read};
    let fault = |calls: Vec<Outcome>| {
        let record = |(at, outcome): (u64, _)| Record { key: 0, start: 2 * at, end: 2 * at + 1, outcome };
        let records: Vec<_> = (0..).zip(calls).map(record).collect();
        check(&records.iter().collect::<Vec<_>>(), &mut Summary::default()).err().unwrap_or_default()
    };
    let (not_done, unknown) = (Err(CallError::Overloaded), Err(CallError::Panicked));
    assert_eq!(fault(vec![Append(7, unknown), Read(Ok(vec![])), Append(8, Ok(2)), Read(Ok(vec![7, 8]))]), "");
    assert!(fault(vec![Append(7, Ok(1)), Read(Ok(vec![]))]).contains("stored at None"));
    assert!(fault(vec![Append(7, not_done), Read(Ok(vec![7]))]).contains("stored at Some"));
    assert!(fault(vec![Append(7, Ok(1)), Read(Ok(vec![7, 7]))]).contains("twice"));
    assert!(fault(vec![Append(7, Ok(1)), Read(Ok(vec![])), Read(Ok(vec![7]))]).contains("has not seen"));
    assert!(fault(vec![Append(7, Ok(2)), Append(8, Ok(1)), Read(Ok(vec![8, 7]))]).contains("has not seen"));
    assert!(fault(vec![Read(Ok(vec![7])), Read(Ok(vec![]))]).contains("no prefix"));
    assert!(fault(vec![Read(Ok(vec![7]))]).contains("no call"));
}
