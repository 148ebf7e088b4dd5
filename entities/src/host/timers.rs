//! Durable timers. Each save writes the earliest time of its entity to an index in the store. The index only activates
//! the entity, and the state decides whether a timer runs.

mod backoffs;
pub(super) mod indexing;
mod schedule;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, SystemTime};

use distribute::message::Envelope;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tracing::field::Empty;
use tracing::{Instrument, Span};

use self::backoffs::Backoffs;
use self::schedule::{Millis, Schedule};
use super::activations::{Access, Run};
use super::kind::{State, Value};
use super::{Host, Warning};
use crate::context::EntityContext;
use crate::entity::Times;
use crate::error::StoreError;
use crate::key::Key;
use crate::protocol::Rejection;
use crate::stats::TimerStats;
use crate::store::{CheckedWrite, TimerChange, TimerScan, Write};
use crate::{TARGET, lock};

/// Longest time between two readings of the clock, which can jump.
const MAX_SLEEP: Duration = Duration::from_secs(1);

/// Time after a failure of the store, or while the host has no room for an entity.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Time in code of the user after which a key is slow.
const SLOW_TIME: Duration = Duration::from_millis(100);

/// Name of the backoff of a key that cannot be activated.
const ACTIVATION: &str = "";

#[derive(Default)]
pub(super) struct Timers {
    schedule: Mutex<Schedule>,
    backoffs: Mutex<Backoffs>,
    changed: Notify,
    runs: AtomicU64,
    failures: AtomicU64,
}

/// Converts a time for the index. It is rounded up, so that no key starts early.
fn indexed(time: SystemTime) -> Millis {
    let nanos = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_nanos();
    nanos.div_ceil(1_000_000).clamp(1, i64::MAX as u128) as Millis
}

fn millis(now: SystemTime) -> Millis {
    now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis().min(1 << 62) as Millis
}

/// Converts a time of the index, unless it is in the future.
fn overdue(time: Millis, now: SystemTime) -> Option<SystemTime> {
    (time <= millis(now)).then(|| SystemTime::UNIX_EPOCH + Duration::from_millis(time))
}

impl Timers {
    pub(super) fn new(max_active: usize) -> Self {
        Self { schedule: Mutex::new(Schedule::new(max_active)), ..Self::default() }
    }

    /// Runs beside code of the user. That may be a timer, or a method or hook for which a timer waits.
    pub(super) async fn report_slow(&self, key: &Key) -> ! {
        let mut delay = SLOW_TIME;
        loop {
            sleep(delay).await;
            if lock(&self.schedule).on_slow(key) {
                self.changed.notify_one();
                delay = crate::LONGEST;
            }
        }
    }

    /// Keeps the timers due that `activated` has postponed. Returns whether there are any.
    pub(super) fn force_postponed(&self, key: &Key, before: &Times, after: &Times, now: SystemTime) -> bool {
        let mut has_any = false;
        for &(name, due) in before {
            if due <= now && after.iter().any(|(other, later)| *other == name && *later > now) {
                lock(&self.backoffs).force(key, name, due, now);
                has_any = true;
            }
        }
        has_any
    }

    pub(super) fn read_again(&self) {
        lock(&self.schedule).read_again();
        self.changed.notify_one();
    }

    /// Returns the time that the index should have for a key.
    pub(super) fn due(&self, key: &Key, times: &Times) -> Option<u64> {
        if times.is_empty() {
            return None;
        }
        lock(&self.backoffs).next(key, times).map(|(time, _)| indexed(time))
    }

    /// Ends the backoffs of the timers that a call has set.
    pub(super) fn on_call(&self, key: &Key, before: &Times, after: &Times) {
        for (name, _) in after.iter().filter(|timer| !before.contains(timer)) {
            lock(&self.backoffs).end(key, name);
        }
    }

    pub(super) fn on_saved(&self, key: &Key, times: &Times, now: SystemTime) {
        lock(&self.backoffs).on_saved(key, times, now);
        self.set(key, self.due(key, times));
    }

    /// Returns a later time for a key that is due, and cannot be activated.
    pub(super) fn postpone(&self, key: &Key, due: u64, now: SystemTime) -> Option<u64> {
        let retry_at = indexed(lock(&self.backoffs).on_failure(key, ACTIVATION, overdue(due, now)?, now));
        self.set(key, Some(retry_at));
        Some(retry_at)
    }

    fn set(&self, key: &Key, time: Option<Millis>) {
        let mut schedule = lock(&self.schedule);
        schedule.set(key, time);
        if time.is_some() && schedule.poll_timeout() == time {
            self.changed.notify_one();
        }
    }

    pub(super) fn stats(&self, now: SystemTime, has_shards: bool) -> TimerStats {
        let failing = lock(&self.backoffs).oldest().map(|(time, key)| (time, key.clone()));
        let scheduled = lock(&self.schedule).oldest().and_then(|(time, key)| Some((overdue(time, now)?, key.clone())));
        let oldest = failing.into_iter().chain(scheduled).min().filter(|_| has_shards);
        TimerStats {
            runs: self.runs.load(Ordering::Relaxed),
            failures: self.failures.load(Ordering::Relaxed),
            oldest_overdue: oldest.and_then(|(time, key)| Some((key.to_string(), now.duration_since(time).ok()?))),
        }
    }
}

/// Fails if the store cannot keep timers.
pub(super) async fn try_each_method(host: &Host) -> Result<(), StoreError> {
    let kind = host.kind.name;
    host.shards.store.scan_timers(kind, &TimerScan::new(Vec::new(), 0)).await?;
    host.shards.store.load_timed(kind, &["".into()]).await?;
    // No shard has this epoch, so the write is fenced.
    let write = Write { key: "".into(), epoch: 0, sequence: 0, state: None };
    host.shards.store.save_checked(kind, &[CheckedWrite { write, expected: None, timer: TimerChange::Remove }]).await?;
    Ok(())
}

/// Reads the index, and starts the keys that are due.
pub(super) async fn run(host: Arc<Host>) {
    let mut reading = JoinSet::new();
    let mut running = JoinSet::new();
    loop {
        let mut delay = MAX_SLEEP;
        if host.shards.has_lease() && host.shards.takes_work() {
            let now = millis(host.now());
            let mut schedule = lock(&host.timers.schedule);
            while let Some(key) = schedule.poll_start(now) {
                if schedule.is_crowded() && lock(&host.timers.backoffs).has_failed(&key) {
                    schedule.on_finished(&key, Some(now + RETRY_DELAY.as_millis() as Millis));
                    continue;
                }
                running.spawn(run_key(host.clone(), key));
            }
            if reading.is_empty()
                && let Some((after, until)) = schedule.poll_page(now)
            {
                reading.spawn(read_page(host.clone(), after, until));
            }
            if let Some(next) = schedule.poll_timeout() {
                delay = delay.min(Duration::from_millis(next - now));
            }
        }
        tokio::select! {
            biased;
            Some(_) = reading.join_next() => {}
            Some(_) = running.join_next() => while running.try_join_next().is_some() {},
            () = host.timers.changed.notified() => {}
            () = sleep(delay) => {}
        }
    }
}

async fn read_page(host: Arc<Host>, after: (Millis, Key), until: Millis) {
    let shards: Vec<_> = lock(&host.activations).open_shards().collect();
    lock(&host.timers.backoffs).keep_shards(&shards);
    let now = host.now();
    let prolonged = lock(&host.timers.backoffs).end_prolonged(now);
    for key in &prolonged {
        host.timers.set(key, Some(indexed(now)));
    }
    let scan = TimerScan { after, ..TimerScan::new(shards, until) };
    match host
        .shards
        .ask_store(host.shards.lease_duration(), host.shards.store.scan_timers(host.kind.name, &scan))
        .await
    {
        Ok(page) => lock(&host.timers.schedule).on_page(page),
        Err(_) => sleep(RETRY_DELAY).await,
    }
}

async fn run_key(host: Arc<Host>, key: Key) {
    let span =
        tracing::info_span!(target: TARGET, parent: None, "timer", kind = host.kind.name, key = &*key, method = Empty);
    let retry_at = match run_and_save(&host, &key).instrument(span).await {
        Ok(()) | Err(Rejection::Moved) => None,
        // Other timers usually make room soon.
        Err(Rejection::NoRoom) => Some(indexed(host.now() + RETRY_DELAY / 10)),
        Err(_) => Some(indexed(host.now() + RETRY_DELAY)),
    };
    lock(&host.timers.schedule).on_finished(&key, retry_at);
}

/// Name and time of the timer that a job has started. It outlasts a panic or a timeout of the job.
type Started = Arc<OnceLock<(&'static str, SystemTime)>>;

/// Runs the next timer of a key, and leaves the time of the following one in the index.
async fn run_and_save(host: &Arc<Host>, key: &Key) -> Result<(), Rejection> {
    let started = Started::default();
    let job: Run = {
        let host = host.clone();
        let started = started.clone();
        Box::new(|state, context| {
            Box::pin(async move { Box::new(run_next(&host, &started, state, context).await) as Value })
        })
    };
    let result = host.submit(key.clone(), Access::Timer, job).await;
    let Some(&(name, due)) = started.get() else { return result.map(drop) };
    match result.ok().and_then(|outcome| outcome.downcast_ref().copied()) {
        Some(Outcome::Done) => {
            lock(&host.timers.backoffs).end(key, name);
            return Ok(());
        }
        Some(Outcome::Repeats) => return Ok(()),
        Some(Outcome::Failed) | None => {}
    }
    host.timers.failures.fetch_add(1, Ordering::Relaxed);
    let now = host.now();
    lock(&host.timers.backoffs).on_failure(key, name, due, now);
    write_index(host, key).await
}

/// Activates an entity, and saves its times.
async fn write_index(host: &Arc<Host>, key: &Key) -> Result<(), Rejection> {
    let only_save: Run = Box::new(|_, _| Box::pin(async { Box::new(()) as Value }));
    host.submit(key.clone(), Access::Timer, only_save).await.map(drop)
}

#[derive(Clone, Copy, PartialEq)]
enum Outcome {
    Done,
    /// The timer has made progress, and is still due.
    Repeats,
    Failed,
}

/// Runs the earliest timer that is due.
async fn run_next(host: &Host, started: &Started, state: &mut State, context: &EntityContext) -> Outcome {
    let key = &context.key().into();
    let times = (host.kind.times)(state);
    let next = lock(&host.timers.backoffs).next(key, &times);
    let Some((_, at)) = next.filter(|(time, _)| *time <= context.now()) else { return Outcome::Done };
    let &(timer, due) = started.get_or_init(|| times[at]);
    let is_forced = due > context.now();
    Span::current().record("method", timer);
    host.timers.runs.fetch_add(1, Ordering::Relaxed);
    let encode = |state: &State| (host.kind.encode)(state).ok();
    let before = encode(state);
    let result = (host.kind.run_timer)(state, timer, context).await;
    let is_done = context.is_deleted() || !(host.kind.times)(state).contains(&times[at]);
    let may_repeat = |(before, after): (Envelope, Envelope)| {
        // A state cannot shrink forever.
        after.body_len() < before.body_len()
            || after != before && lock(&host.timers.backoffs).may_repeat(key, timer, due, context.now())
    };
    let outcome = if is_done || is_forced && result.is_ok() {
        Outcome::Done
    } else if result.is_ok() && before.zip(encode(state)).is_some_and(may_repeat) {
        Outcome::Repeats
    } else {
        Outcome::Failed
    };
    if (result.is_err() || outcome == Outcome::Failed) && host.may_warn(Warning::Timer) {
        let reason = result.err().unwrap_or_else(|| "it has not changed its time".to_owned());
        tracing::warn!(target: TARGET, kind = host.kind.name, key = context.key(), timer, reason, "timer failed");
        host.shards.remember("timer failed", Some(context.key()), format_args!("{timer}: {reason}"));
    }
    outcome
}
