//! The jobs that a worker has from one section. They outlast its calls.

use std::collections::BTreeMap;
use std::time::Duration;

use distribute::Bytes;
use distribute::error::CodecError;
use distribute::message::Envelope;
use futures_util::future::{AbortHandle, Abortable, abortable};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval};

use super::room::{Alone, AmongSuspects, Room};
use super::{Worker, job};
use crate::BoxFuture;
use crate::queue::TARGET;
use crate::queue::item::{Item, MessageId};
use crate::queue::lost_runs::{self, Loss};
use crate::queue::protocol::work::{Announcement, Claim, LONG_RUN, Offer, Outcome, Run, grace};
use crate::queue::stored::{Millis, Position};
use crate::queue::untyped::Untyped;

/// Time between two checks of the host and of the graces, while there are jobs.
const TICK: Duration = Duration::from_millis(250);

/// Delay of a tick which shows that the task was idle, or that the process did not run.
const STALL: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(super) enum DropCause {
    #[error("the worker has stopped")]
    Stopped,
    #[error("the worker has not reached the queue within the grace")]
    GraceEnded,
    #[error("the message was cancelled, or has another worker")]
    Revoked,
}

pub(super) type Outcomes = Vec<(Position, Outcome)>;

pub(super) enum Event {
    Ended(Position, Outcome),
    Tick { is_late: bool },
}

pub(super) struct Jobs<'a> {
    worker: &'a Worker,
    running: BTreeMap<Position, Running>,
    /// The outcomes that may not be saved.
    ended: BTreeMap<Position, Ended>,
    handlers: FuturesUnordered<Abortable<BoxFuture<'a, (Position, Outcome)>>>,
    alone: Option<(Position, Alone)>,
    ticks: Interval,
    /// The last header. Its shape is compared with the type only once.
    header: Option<(Bytes, Envelope)>,
    /// Number of the last call, and of the last heartbeat.
    call: u64,
    heartbeat: u64,
    pub(super) min_grace: Duration,
    /// Time of the last request that the section has received.
    pub(super) contact: Instant,
    /// A later time at which no other worker could get the jobs.
    pub(super) vacant_at: Option<Instant>,
}

struct Running {
    run: Run,
    id: MessageId,
    started: Instant,
    handler: AbortHandle,
    mark: Mark,
    among_suspects: Option<AmongSuspects>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mark {
    None,
    /// This heartbeat asks for it.
    Requested(u64),
    Stored,
}

struct Ended {
    run: Run,
    id: MessageId,
    outcome: Outcome,
    at: Instant,
    /// The last heartbeat before it.
    heartbeat: u64,
}

fn millis(duration: Duration) -> Millis {
    duration.as_millis() as Millis
}

impl<'a> Jobs<'a> {
    pub(super) fn new(worker: &'a Worker) -> Self {
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self {
            worker,
            running: BTreeMap::new(),
            ended: BTreeMap::new(),
            handlers: FuturesUnordered::new(),
            alone: None,
            ticks,
            header: None,
            call: 0,
            heartbeat: 0,
            min_grace: worker.min_grace,
            contact: Instant::now(),
            vacant_at: None,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.running.is_empty() && self.ended.is_empty()
    }

    pub(super) fn are_running(&self) -> bool {
        !self.running.is_empty()
    }

    /// The caller has checked that the room suffices.
    pub(super) fn start(&mut self, run: Run, item: Item, room: &mut Room) {
        let permits = if matches!(room.accepted, Offer::UpTo(_)) { 1 } else { room.permits.num_permits() };
        let permits = room.permits.split(permits).expect("the room suffices");
        if let Some(alone) = room.alone.take() {
            self.alone = Some((run.position, alone));
        }
        let id = item.id;
        let header = self.parse_header(&item.header);
        let (future, handler) = abortable(job::supervise(self.worker, run, item, header, permits).boxed());
        self.handlers.push(future);
        let among_suspects = room.among_suspects.take();
        self.ended.remove(&run.position);
        let job = Running { run, id, started: Instant::now(), handler, mark: Mark::None, among_suspects };
        if let Some(earlier) = self.running.insert(run.position, job) {
            earlier.handler.abort();
        }
    }

    fn parse_header(&mut self, bytes: &Bytes) -> Result<Envelope, CodecError> {
        match &self.header {
            Some((known, header)) if known == bytes => Ok(header.clone()),
            _ => Ok(self.header.insert((bytes.clone(), Envelope::from_bytes(bytes.clone())?)).1.clone()),
        }
    }

    /// It is cancel safe.
    pub(super) async fn next_event(&mut self, needs_ticks: bool) -> Event {
        loop {
            tokio::select! {
                biased;
                due = self.ticks.tick(), if needs_ticks => return self.on_tick(due),
                Some(result) = self.handlers.next() => {
                    let Ok((position, outcome)) = result else { continue };
                    self.end(position, outcome.clone());
                    return Event::Ended(position, outcome);
                }
                else => std::future::pending().await,
            }
        }
    }

    fn on_tick(&mut self, due: Instant) -> Event {
        let is_late = due.elapsed() > STALL;
        if is_late {
            // Handlers that block all threads would otherwise never finish. The host revokes the jobs that have moved.
            self.vacant_at = Some(Instant::now());
        }
        Event::Tick { is_late }
    }

    /// Returns an outcome that is ready.
    pub(super) fn try_next(&mut self) -> Option<(Position, Outcome)> {
        loop {
            let Ok((position, outcome)) = self.handlers.next().now_or_never()?? else { continue };
            self.end(position, outcome.clone());
            return Some((position, outcome));
        }
    }

    fn end(&mut self, position: Position, outcome: Outcome) -> Option<AbortHandle> {
        let Running { run, id, handler, .. } = self.running.remove(&position)?;
        self.ended.insert(position, Ended { run, id, outcome, at: Instant::now(), heartbeat: self.heartbeat });
        Some(handler)
    }

    /// Drops the handlers of these jobs. Returns all new outcomes.
    pub(super) fn drop_handlers(&mut self, positions: &[Position], cause: DropCause) -> Outcomes {
        let mut outcomes = Vec::from_iter(std::iter::from_fn(|| self.try_next()));
        let mut dropped = 0;
        for &position in positions {
            let Some(handler) = self.end(position, Outcome::Dropped) else { continue };
            handler.abort();
            outcomes.push((position, Outcome::Dropped));
            dropped += 1;
        }
        // A handler stops when its future is polled.
        outcomes.extend(std::iter::from_fn(|| self.try_next()));
        let Untyped { requests, queue, name } = &*self.worker.consumer;
        lost_runs::record(requests.node(), Loss::Dropped, queue, name, &cause, dropped);
        outcomes
    }

    /// Drops the handlers of a worker that has no more time.
    pub(super) fn stop(&mut self) -> Outcomes {
        if self.are_running() && !self.worker.fatal_errors.is_closed() {
            let Untyped { queue, name, .. } = &*self.worker.consumer;
            let jobs = self.running.len();
            tracing::warn!(target: TARGET, queue, consumer = name, jobs, "jobs dropped at shutdown timeout");
        }
        self.drop_handlers(&Vec::from_iter(self.running.keys().copied()), DropCause::Stopped)
    }

    /// Only a run with a mark gets a longer grace, because the next host knows no other. If the worker `is_cut_off` from a
    /// working host, the others get none.
    pub(super) fn drop_expired(&mut self, is_cut_off: bool) {
        let since = self.vacant_at.map_or(self.contact, |vacant_at| vacant_at.max(self.contact));
        let grace = |job: &Running| match job.mark {
            Mark::Stored => grace(millis(self.min_grace), millis(since.saturating_duration_since(job.started))),
            _ if is_cut_off => 0,
            _ => grace(millis(self.min_grace), 0),
        };
        let expired = self.running.values().filter(|job| millis(since.elapsed()) >= grace(job));
        self.drop_handlers(&Vec::from_iter(expired.map(|job| job.run.position)), DropCause::GraceEnded);
    }

    pub(super) fn forget(&mut self, positions: impl IntoIterator<Item = Position>) {
        for position in positions {
            self.ended.remove(&position);
        }
    }

    /// Lets other jobs start, if the job that ran alone has ended.
    pub(super) fn settle(&mut self) {
        self.alone.take_if(|(position, _)| !self.running.contains_key(position));
    }

    /// Lets other jobs start beside a long one that ran alone, and returns its position.
    pub(super) fn accompany(&mut self) -> Option<Position> {
        let job = self.running.get_mut(&self.alone.as_ref()?.0)?;
        let (position, alone) = self.alone.take_if(|(_, alone)| self.worker.rooms.must_end(alone))?;
        job.among_suspects = Some(alone.end());
        Some(position)
    }

    pub(super) fn next_heartbeat(&mut self) -> u64 {
        self.heartbeat += 1;
        let now = Instant::now();
        for job in self.running.values_mut() {
            if job.mark == Mark::None && millis(now - job.started) >= LONG_RUN {
                job.mark = Mark::Requested(self.heartbeat);
            }
        }
        self.heartbeat
    }

    pub(super) fn on_saved(&mut self, heartbeat: u64, has_marks: bool) {
        self.ended.retain(|_, job| job.heartbeat >= heartbeat);
        for job in self.running.values_mut() {
            if has_marks && matches!(job.mark, Mark::Requested(by) if by <= heartbeat) {
                job.mark = Mark::Stored;
            }
        }
    }

    pub(super) fn on_call_opened(&mut self) {
        self.call += 1;
    }

    /// Returns the claims of all jobs, and the outcomes that must follow them.
    pub(super) fn announce(&self) -> (Announcement, Outcomes) {
        let mut claims = Vec::new();
        let mut outcomes = Vec::new();
        for &Running { run, id, started, .. } in self.running.values() {
            claims.push(Claim { run, id, age: millis(started.elapsed()), is_dropped: false });
        }
        for Ended { run, id, outcome, at, .. } in self.ended.values() {
            claims.push(Claim { run: *run, id: *id, age: 0, is_dropped: matches!(outcome, Outcome::Dropped) });
            let outcome = match outcome {
                Outcome::Postponed(delay) => Outcome::Postponed(delay.saturating_sub(millis(at.elapsed()))),
                outcome => outcome.clone(),
            };
            outcomes.push((run.position, outcome));
        }
        let Worker { id, node, .. } = self.worker;
        let min_grace = millis(self.min_grace);
        (Announcement { worker: *id, node: node.clone(), call: self.call, min_grace, claims }, outcomes)
    }
}
