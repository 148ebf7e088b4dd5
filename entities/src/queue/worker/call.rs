//! The call of a worker to one section.

use std::pin::pin;

use distribute::Bytes;
use distribute::error::CodecError;
use distribute::message::Envelope;
use distribute::rpc::{RequestSender, ResponseStream};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::sync::{OwnedMutexGuard, OwnedSemaphorePermit};
use tokio::time::timeout;

use super::{Worker, job};
use crate::BoxFuture;
use crate::queue::TARGET;
use crate::queue::item::Items;
use crate::queue::protocol::{FromWorker, MAX_OFFER, Offer, Outcome, Run, ToWorker};
use crate::queue::requests::Streams;
use crate::queue::stored::Position;
use crate::queue::untyped::Untyped;

pub(super) struct Call<'a> {
    worker: &'a Worker,
    requests: RequestSender<FromWorker>,
    responses: ResponseStream<ToWorker>,
    /// The open offers, which wait for room. They keep their place among the other calls of the worker.
    waiting: FuturesUnordered<BoxFuture<'a, Room>>,
    /// The room of the jobs that are requested, or of the job that runs alone.
    room: Option<Room>,
    jobs: FuturesUnordered<BoxFuture<'a, (Position, Outcome)>>,
    /// The last header. Its shape is compared with the type only once.
    header: Option<(Bytes, Envelope)>,
}

struct Room {
    permits: OwnedSemaphorePermit,
    alone: Option<OwnedMutexGuard<()>>,
}

/// The call has ended, or the host has violated the protocol.
struct Ended;

impl<'a> Call<'a> {
    pub(super) fn new(worker: &'a Worker, (requests, responses): Streams) -> Self {
        Self {
            worker,
            requests,
            responses,
            waiting: FuturesUnordered::new(),
            room: None,
            jobs: FuturesUnordered::new(),
            header: None,
        }
    }

    pub(super) async fn run(mut self) {
        if self.work().await.is_err() || self.drain().await.is_err() {
            return;
        }
        drop(self.jobs);
        if self.requests.finish().is_ok() {
            // The host ends the call when it has saved the outcomes.
            let end = async { while let Some(Ok(_)) = self.responses.next().await {} };
            let _ = timeout(self.worker.report_timeout, end).await;
        }
    }

    /// Takes jobs until the worker stops.
    async fn work(&mut self) -> Result<(), Ended> {
        let mut drains = pin!(self.worker.drains());
        let mut is_dropped = pin!(self.worker.fatal_errors.closed());
        loop {
            tokio::select! {
                biased;
                () = &mut drains => return Ok(()),
                () = &mut is_dropped => return Ok(()),
                Some(first) = self.jobs.next() => self.report(first).await?,
                Some(room) = self.waiting.next() => self.take(room).await?,
                response = self.responses.next() => self.on_response(response.and_then(Result::ok).ok_or(Ended)?)?,
            }
        }
    }

    /// Waits for the running jobs, unless the worker is dropped.
    async fn drain(&mut self) -> Result<(), Ended> {
        self.waiting.clear();
        let mut deadline = pin!(self.worker.drain_timed_out());
        while !self.jobs.is_empty() {
            tokio::select! {
                biased;
                Some(first) = self.jobs.next() => self.report(first).await?,
                () = self.worker.fatal_errors.closed() => break,
                () = &mut deadline => {
                    let Untyped { queue, name, .. } = &*self.worker.consumer;
                    let jobs = self.jobs.len();
                    tracing::warn!(target: TARGET, queue, consumer = name, jobs, "jobs dropped at shutdown timeout");
                    break;
                }
                response = self.responses.next() => drop(response.and_then(Result::ok).ok_or(Ended)?),
            }
        }
        Ok(())
    }

    fn on_response(&mut self, response: ToWorker) -> Result<(), Ended> {
        match response {
            ToWorker::Offer(offer) if self.waiting.len() < 2 => {
                self.waiting.push(Box::pin(wait_for_room(self.worker, offer)))
            }
            ToWorker::Jobs(runs, items) => self.start(runs, items)?,
            ToWorker::Settled => self.room = None,
            ToWorker::Offer(_) | ToWorker::Opened(_) | ToWorker::NoConsumer => return Err(Ended),
        }
        Ok(())
    }

    async fn take(&mut self, room: Room) -> Result<(), Ended> {
        let accepted = if room.alone.is_some() { Offer::Alone } else { Offer::UpTo(room.permits.num_permits() as u32) };
        self.room = Some(room);
        self.requests.send(FromWorker::Take(accepted)).await.map_err(|_| Ended)
    }

    fn start(&mut self, runs: Vec<Run>, Items(items): Items) -> Result<(), Ended> {
        let mut room = self.room.take().filter(|room| runs.len() <= room.permits.num_permits()).ok_or(Ended)?;
        let is_alone = room.alone.is_some() && !runs.is_empty();
        if runs.len() != items.len() || is_alone && runs.len() > 1 {
            return Err(Ended);
        }
        for (run, item) in runs.into_iter().zip(items) {
            let permit = if is_alone { None } else { room.permits.split(1) };
            let header = self.parse_header(&item.header);
            self.jobs.push(Box::pin(job::supervise(self.worker, run, item, header, permit)));
        }
        self.room = is_alone.then_some(room);
        Ok(())
    }

    fn parse_header(&mut self, bytes: &Bytes) -> Result<Envelope, CodecError> {
        match &self.header {
            Some((known, header)) if known == bytes => Ok(header.clone()),
            _ => Ok(self.header.insert((bytes.clone(), Envelope::from_bytes(bytes.clone())?)).1.clone()),
        }
    }

    /// Sends an outcome with the others that are ready. A request has at most one error, which keeps it small.
    async fn report(&mut self, first: (Position, Outcome)) -> Result<(), Ended> {
        let mut outcomes = vec![first];
        while outcomes.len() < MAX_OFFER
            && matches!(outcomes.last(), Some((_, Outcome::Done)))
            && let Some(Some(next)) = self.jobs.next().now_or_never()
        {
            outcomes.push(next);
        }
        self.requests.send(FromWorker::Outcomes(outcomes)).await.map_err(|_| Ended)
    }
}

async fn wait_for_room(worker: &Worker, offer: Offer) -> Room {
    let acquire =
        async |count: usize| worker.room.clone().acquire_many_owned(count as u32).await.expect("it is never closed");
    match offer {
        Offer::Alone => {
            let alone = worker.alone.clone().lock_owned().await;
            Room { permits: acquire(worker.settings.concurrency).await, alone: Some(alone) }
        }
        Offer::UpTo(offered) => {
            let mut permits = acquire(1).await;
            let further = offered.saturating_sub(1).min(worker.room.available_permits() as u32);
            if let Ok(further) = worker.room.clone().try_acquire_many_owned(further) {
                permits.merge(further);
            }
            Room { permits, alone: None }
        }
    }
}
