//! The call of one worker to a section.

use std::sync::Arc;

use distribute::error::SendError;
use distribute::rpc::{RequestStream, StreamSender};
use tokio::sync::Notify;

use super::Server;
use super::shared::Shared;
use crate::queue::item::{Items, PAGE_SIZE};
use crate::queue::protocol::{Command, Failure, FromWorker, Offer, Open, Outcome, Reply, ToWorker};
use crate::queue::section::{Departure, Window, WorkerId};
use crate::queue::stored::{Millis, Position};

pub(super) async fn serve(
    server: Arc<Server>,
    open: Open,
    mut requests: RequestStream<FromWorker>,
    mut responses: StreamSender<ToWorker>,
) {
    let attached = Attached::new(&server, open).await;
    let first = match &attached {
        Ok(Some(_)) => ToWorker::Opened(Ok(())),
        Ok(None) => ToWorker::NoConsumer,
        Err(failure) => ToWorker::Opened(Err(failure.clone())),
    };
    let (Ok(Some(worker)), Ok(())) = (attached, responses.send(first).await) else { return };
    // The worker reads no responses while it waits for this node to read, so neither half may wait for the other.
    tokio::select! {
        biased;
        () = worker.shared.host.lease_ended() => worker.detach(Departure::Orderly),
        departure = worker.read(&mut requests) => worker.detach(departure),
        _ = worker.write(&mut responses) => return,
    }
    tokio::select! {
        biased;
        () = worker.shared.host.lease_ended() => {}
        () = worker.saved() => {}
    }
}

/// A worker in the window of its consumer. Dropping it counts as the loss of the worker.
struct Attached {
    shared: Arc<Shared>,
    consumer: String,
    id: WorkerId,
    has_taken: Notify,
}

impl Attached {
    /// Returns `None` if the section lacks the consumer.
    async fn new(server: &Arc<Server>, open: Open) -> Result<Option<Self>, Failure> {
        let Open { section, consumer, max_attempts, max_message_size } = open;
        let section = server.section(&section)?;
        let loaded = section.ask(Arc::new(Command::Stats)).await?;
        if !matches!(loaded, Reply::Stats(stats) if stats.consumers.contains_key(&consumer)) {
            return Ok(None);
        }
        let shared = section.shared;
        let page_size = (max_message_size / 2).min(PAGE_SIZE.min(shared.host.max_batch_size()) as u64) as usize;
        let worker = Self { id: shared.next_worker(), shared, consumer, has_taken: Notify::new() };
        worker
            .with_window(|window, now| window.attach(worker.id, max_attempts, page_size, now))
            .ok_or(Failure::MOVED)?;
        worker.shared.has_work.notify_one();
        Ok(Some(worker))
    }

    fn with_window<T>(&self, run: impl FnOnce(&mut Window, Millis) -> T) -> Option<T> {
        self.shared.with(|section, now| Some(run(section.windows.get_mut(&self.consumer)?, now)))?
    }

    /// Returns `None` if the worker is no longer attached.
    fn with<T>(&self, run: impl FnOnce(&mut Window, Millis) -> T) -> Option<T> {
        self.with_window(|window, now| window.has_worker(self.id).then(|| run(window, now)))?
    }

    fn detach(&self, departure: Departure) {
        self.with(|window, now| window.detach(self.id, departure, now));
        self.shared.has_work.notify_one();
    }

    async fn read(&self, requests: &mut RequestStream<FromWorker>) -> Departure {
        loop {
            match requests.next().await {
                Some(Ok(FromWorker::Take(accepted))) => self.on_take(accepted),
                Some(Ok(FromWorker::Outcomes(outcomes))) => self.on_outcomes(outcomes),
                Some(Err(_)) => return Departure::Lost,
                None => return Departure::Orderly,
            }
        }
    }

    fn on_take(&self, accepted: Offer) {
        self.with(|window, _| window.on_take(self.id, accepted));
        self.has_taken.notify_one();
        let has_work = self.shared.with(|section, _| {
            let end = section.state().log.positions.end;
            section
                .windows
                .get(&self.consumer)
                .is_some_and(|window| window.needs_save() || window.wanted(end).is_some())
        });
        if has_work == Some(true) {
            self.shared.has_work.notify_one();
        }
    }

    fn on_outcomes(&self, outcomes: Vec<(Position, Outcome)>) {
        self.with(|window, now| {
            for (position, outcome) in outcomes {
                window.on_outcome(self.id, position, outcome, now);
            }
        });
        self.shared.has_work.notify_one();
    }

    async fn write(&self, responses: &mut StreamSender<ToWorker>) -> Result<(), SendError> {
        let mut changed = self.shared.changed.subscribe();
        // After a pause of the process, this may run before the timer of the lease.
        while self.shared.host.has_lease()
            && let Some(response) = self.with(|window, _| window.poll_response(self.id))
        {
            match response {
                Some(response) => self.send(responses, response).await?,
                None => tokio::select! {
                    biased;
                    () = self.has_taken.notified() => {}
                    _ = changed.changed() => {}
                },
            }
        }
        self.detach(Departure::Orderly);
        Ok(())
    }

    /// A message above the `max_message_size` of the worker is left to the others.
    async fn send(&self, responses: &mut StreamSender<ToWorker>, response: ToWorker) -> Result<(), SendError> {
        let runs = if let ToWorker::Jobs(runs, _) = &response { runs.clone() } else { Vec::new() };
        match responses.send(response).await {
            Err(error @ SendError::TooLarge { .. }) => {
                self.on_outcomes(
                    runs.iter().map(|run| (run.position, Outcome::Undecodable(error.to_string()))).collect(),
                );
                // Exactly one response frees the room of the worker.
                if self.with(|window, _| window.is_settling(self.id)) == Some(true) {
                    return Ok(());
                }
                responses.send(ToWorker::Jobs(Vec::new(), Items::default())).await
            }
            sent => sent,
        }
    }

    /// Waits until the outcomes so far are saved.
    async fn saved(&self) {
        let mut changed = self.shared.changed.subscribe();
        let Some(changes) = self.with_window(|window, _| window.changes()) else { return };
        while self.with_window(|window, _| window.has_saved(changes)) == Some(false) && changed.changed().await.is_ok()
        {
        }
    }
}

impl Drop for Attached {
    fn drop(&mut self) {
        self.detach(Departure::Lost);
    }
}
