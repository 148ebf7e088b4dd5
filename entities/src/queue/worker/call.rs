//! The call of a worker to one section.

use std::time::Duration;

use distribute::__companion::{Grade, response_time, round_trip, silence};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, timeout};

use super::Worker;
use super::jobs::{DropCause, Event, Jobs, Outcomes};
use super::room::Room;
use super::stage::{Stage, Stages};
use crate::queue::TARGET;
use crate::queue::item::Items;
use crate::queue::protocol::work::{FromWorker, MAX_OFFER, Offer, Run, ToWorker};
use crate::queue::requests::Streams;
use crate::{BoxFuture, lock};

/// Time and number of outcomes after which a worker with jobs sends a heartbeat. The next tick makes that a second.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(900);
const HEARTBEAT_OUTCOMES: usize = 512;

/// Number of round trips that extend the grace. It is no [`Grade`], because a job runs twice if its grace ends before the worker
/// has reported.
const GRACE_ROUND_TRIPS: u32 = 6;

pub(super) struct Call<'a, 'b> {
    worker: &'a Worker,
    jobs: &'b mut Jobs<'a>,
    stages: &'b mut Stages<'a>,
    streams: Streams,
    /// The open offers, which wait for room. They keep their place among the other calls of the worker.
    waiting: FuturesUnordered<BoxFuture<'a, Room>>,
    /// The room of the jobs that are requested.
    room: Option<Room>,
    requested_at: Instant,
    /// Whether the host will send [`ToWorker::Settled`].
    is_alone: bool,
    next_heartbeat: Instant,
    outcomes_since_heartbeat: usize,
    awaits_saved: bool,
    /// Times of the first and the last request since the host has acknowledged a packet.
    unacknowledged: Option<(Instant, Instant)>,
}

/// The call has ended, or the host is unresponsive or has violated the protocol.
pub(super) struct Ended;

impl<'a, 'b> Call<'a, 'b> {
    pub(super) fn new(
        worker: &'a Worker,
        jobs: &'b mut Jobs<'a>,
        stages: &'b mut Stages<'a>,
        streams: Streams,
    ) -> Self {
        Self {
            worker,
            jobs,
            stages,
            streams,
            waiting: FuturesUnordered::new(),
            room: None,
            requested_at: Instant::now(),
            is_alone: false,
            next_heartbeat: Instant::now() + HEARTBEAT_INTERVAL,
            outcomes_since_heartbeat: 0,
            awaits_saved: false,
            unacknowledged: None,
        }
    }

    /// Succeeds when the worker has stopped.
    pub(super) async fn run(mut self) -> Result<(), Ended> {
        self.work().await?;
        let Streams { requests, mut responses, .. } = self.streams;
        if requests.finish().is_ok() && self.stages.current != Stage::Ended {
            // The host ends the call when it has saved the outcomes.
            let end = async { while let Some(Ok(_)) = responses.next().await {} };
            let _ = timeout(self.worker.report_timeout, end).await;
        }
        Ok(())
    }

    async fn work(&mut self) -> Result<(), Ended> {
        self.announce().await?;
        loop {
            if !self.is_alone {
                self.jobs.settle();
            }
            if self.stages.current != Stage::Working && !self.jobs.are_running() {
                if self.jobs.is_empty() || self.stages.current == Stage::Ended {
                    return Ok(());
                }
                if !self.awaits_saved {
                    self.send_heartbeat().await?;
                }
            }
            let needs_ticks = self.room.is_some() || !self.jobs.is_empty();
            let may_take = self.room.is_none() && !self.is_alone;
            tokio::select! {
                biased;
                stage = self.stages.advance() => self.on_stage(stage).await?,
                event = self.jobs.next_event(needs_ticks) => self.on_event(event).await?,
                Some(room) = self.waiting.next(), if may_take => self.take(room).await?,
                response = self.streams.responses.next() => self.on_response(response.and_then(Result::ok).ok_or(Ended)?).await?,
            }
        }
    }

    async fn announce(&mut self) -> Result<(), Ended> {
        self.jobs.on_call_opened();
        self.jobs.min_grace = self.worker.min_grace + self.path_time();
        let (announcement, outcomes) = self.jobs.announce();
        self.send(FromWorker::Announce(Box::new(announcement))).await?;
        self.report_stop().await?;
        self.send_outcomes(outcomes).await
    }

    async fn on_stage(&mut self, stage: Stage) -> Result<(), Ended> {
        self.waiting.clear();
        self.report_stop().await?;
        let outcomes = if matches!(stage, Stage::Returning(_)) { self.jobs.stop() } else { Vec::new() };
        self.send_outcomes(outcomes).await
    }

    async fn report_stop(&mut self) -> Result<(), Ended> {
        if matches!(self.stages.current, Stage::Draining(_)) && self.jobs.are_running() {
            self.send(FromWorker::Stopping).await?;
        }
        Ok(())
    }

    async fn on_event(&mut self, event: Event) -> Result<(), Ended> {
        match event {
            Event::Ended(position, outcome) => {
                let mut outcomes = vec![(position, outcome)];
                outcomes.extend(std::iter::from_fn(|| self.jobs.try_next()));
                self.send_outcomes(outcomes).await
            }
            Event::Tick { is_late } => self.on_tick(is_late).await,
        }
    }

    async fn on_tick(&mut self, is_late: bool) -> Result<(), Ended> {
        let now = Instant::now();
        if is_late {
            self.unacknowledged = self.unacknowledged.map(|_| (now, now));
            self.next_heartbeat = now + HEARTBEAT_INTERVAL / 2;
        }
        self.check_host(now)?;
        if let Some(position) = self.jobs.accompany() {
            self.is_alone = false;
            self.send(FromWorker::Accompanied(position)).await?;
        }
        if now >= self.next_heartbeat {
            self.send_heartbeat().await?;
        }
        Ok(())
    }

    /// Gives up a failed host, so that the worker can use its room for other hosts, and report through them. Uses the
    /// acknowledgements of QUIC, because a response may wait behind large jobs.
    fn check_host(&mut self, now: Instant) -> Result<(), Ended> {
        let Some((first, last)) = self.unacknowledged else { return Ok(()) };
        let acknowledged_at = self.acknowledged_at();
        if acknowledged_at >= Some(last) {
            self.jobs.contact = last;
            self.unacknowledged = None;
        } else if acknowledged_at >= Some(first) {
            self.jobs.contact = first;
            self.unacknowledged = Some((last, last));
        } else if now >= first + self.response_time() {
            tracing::debug!(target: TARGET, host = %self.streams.host, "worker gives up an unresponsive host");
            *lock(&self.worker.unresponsive) = Some((self.streams.host.clone(), now));
            return Err(Ended);
        }
        Ok(())
    }

    fn acknowledged_at(&self) -> Option<Instant> {
        let silence = silence(&self.worker.node()?, &self.streams.host)?;
        Instant::now().checked_sub(silence)
    }

    fn response_time(&self) -> Duration {
        self.worker.node().map_or(Duration::ZERO, |node| response_time(&node, &self.streams.host, Grade::Failed))
    }

    fn path_time(&self) -> Duration {
        self.worker.node().map_or(Duration::ZERO, |node| GRACE_ROUND_TRIPS * round_trip(&node, &self.streams.host))
    }

    async fn on_response(&mut self, response: ToWorker) -> Result<(), Ended> {
        match response {
            // The end of the call returns these jobs.
            ToWorker::Offer(_) | ToWorker::Jobs(..) if self.stages.current != Stage::Working => {}
            ToWorker::Offer(offer) if self.waiting.len() < 2 => {
                self.waiting.push(Box::pin(self.worker.rooms.wait_for(offer)))
            }
            ToWorker::Jobs(runs, items) => self.start(runs, items)?,
            ToWorker::Settled => {
                self.is_alone = false;
                self.room = None;
            }
            ToWorker::Saved { heartbeat, has_marks } => {
                self.awaits_saved = false;
                self.jobs.on_saved(heartbeat, has_marks);
            }
            ToWorker::Revoke(positions) => {
                let outcomes = self.jobs.drop_handlers(&positions, DropCause::Revoked);
                self.send_outcomes(outcomes).await?;
            }
            ToWorker::Offer(_) | ToWorker::Opened(_) | ToWorker::NoConsumer | ToWorker::Joined | ToWorker::Welcome => {
                return Err(Ended);
            }
        }
        Ok(())
    }

    async fn take(&mut self, room: Room) -> Result<(), Ended> {
        // Otherwise each section of a lost host would keep the room in turn.
        let given_up =
            lock(&self.worker.unresponsive).as_ref().filter(|(host, _)| *host == self.streams.host).map(|(_, at)| *at);
        if given_up.is_some() && self.acknowledged_at() < given_up {
            return Err(Ended);
        }
        self.requested_at = Instant::now();
        let accepted = self.room.insert(room).accepted;
        self.send(FromWorker::Take(accepted)).await
    }

    fn start(&mut self, runs: Vec<Run>, Items(items): Items) -> Result<(), Ended> {
        let mut room = self.room.take().ok_or(Ended)?;
        let limit = if let Offer::UpTo(count) = room.accepted { count as usize } else { 1 };
        if runs.len() != items.len() || runs.len() > limit {
            return Err(Ended);
        }
        self.jobs.contact = self.jobs.contact.max(self.requested_at);
        self.is_alone = room.alone.is_some() && !runs.is_empty();
        for (run, item) in runs.into_iter().zip(items) {
            self.jobs.start(run, item, &mut room);
        }
        Ok(())
    }

    /// A request has at most one error, which keeps it small.
    async fn send_outcomes(&mut self, outcomes: Outcomes) -> Result<(), Ended> {
        let mut request = Vec::new();
        let mut outcomes = outcomes.into_iter().peekable();
        while let Some((position, outcome)) = outcomes.next() {
            let has_error = outcome.error().is_some();
            request.push((position, outcome));
            if has_error || request.len() == MAX_OFFER || outcomes.peek().is_none() {
                self.outcomes_since_heartbeat += request.len();
                self.send(FromWorker::Outcomes(std::mem::take(&mut request))).await?;
            }
        }
        if self.outcomes_since_heartbeat >= HEARTBEAT_OUTCOMES {
            self.send_heartbeat().await?;
        }
        Ok(())
    }

    async fn send_heartbeat(&mut self) -> Result<(), Ended> {
        self.next_heartbeat = Instant::now() + HEARTBEAT_INTERVAL;
        self.outcomes_since_heartbeat = 0;
        self.awaits_saved = true;
        let number = self.jobs.next_heartbeat();
        self.send(FromWorker::Heartbeat(number)).await
    }

    async fn send(&mut self, request: FromWorker) -> Result<(), Ended> {
        let now = Instant::now();
        self.unacknowledged.get_or_insert((now, now)).1 = now;
        self.streams.requests.send(request).await.map_err(|_| Ended)
    }
}
