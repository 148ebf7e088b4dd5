//! The call of one worker to a section.

use std::sync::Arc;

use distribute::error::SendError;
use distribute::rpc::{RequestStream, StreamResult, StreamSender};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::Server;
use super::shared::Shared;
use crate::protocol::Rejection;
use crate::queue::cause::UNDECODABLE;
use crate::queue::item::{Items, PAGE_SIZE};
use crate::queue::protocol::work::{FromWorker, Open, Outcome, ToWorker};
use crate::queue::protocol::{Command, Failure, Reply};
use crate::queue::section::{CallId, Departure, Terms, Window};
use crate::queue::stored::Millis;

pub(super) async fn serve(
    server: Arc<Server>,
    open: Open,
    mut requests: RequestStream<FromWorker>,
    mut responses: StreamSender<ToWorker>,
) -> StreamResult {
    let worker = match Attached::new(&server, open).await {
        Ok(worker) => worker,
        Err(refusal) => return Ok(responses.send(refusal).await?),
    };
    responses.send(ToWorker::Welcome).await?;
    // The worker reads no responses while it waits for this node to read, so neither half may wait for the other.
    tokio::select! {
        biased;
        () = worker.shared.host.lease_ended() => worker.detach(Departure::Suspended),
        departure = worker.read(&mut requests) => worker.detach(departure),
        _ = worker.write(&mut responses) => return Ok(()),
    }
    tokio::select! {
        biased;
        () = worker.shared.host.lease_ended() => {}
        () = worker.saved() => {}
    }
    Ok(())
}

/// A worker in the window of its consumer. Dropping it counts as the loss of its call.
struct Attached {
    shared: Arc<Shared>,
    consumer: String,
    id: CallId,
    may_respond: Notify,
}

impl Attached {
    /// Fails with the only response.
    async fn new(server: &Arc<Server>, open: Open) -> Result<Self, ToWorker> {
        let Open { section, consumer, max_attempts, max_message_size, age, knows_welcome } = open;
        let failed = |failure| ToWorker::Opened(Err(failure));
        let Some(age) = age.filter(|_| knows_welcome) else {
            let reason = "this worker is too old for the host of the queue; update it".to_owned();
            return Err(failed(Failure::Rejected(Rejection::Refused { reason, is_permanent: true })));
        };
        let arrived = Instant::now();
        let section = server.section(&section).map_err(failed)?;
        let loaded = section.ask(Arc::new(Command::Stats)).await.map_err(failed)?;
        let shared = section.shared;
        if !matches!(loaded, Reply::Stats(stats) if stats.consumers.contains_key(&consumer)) {
            let age = age.saturating_add(arrived.elapsed().as_millis() as Millis);
            let was_removed = shared.with(|section, now| section.was_removed_after(&consumer, now.saturating_sub(age)));
            return Err(if was_removed == Some(true) {
                failed(Failure::ConsumerRemoved)
            } else {
                ToWorker::NoConsumer
            });
        }
        let page_size = (max_message_size / 2).min(PAGE_SIZE.min(shared.host.max_batch_size()) as u64) as usize;
        let terms = Terms { max_attempts, page_size };
        let worker = Self { id: shared.next_call(), shared, consumer, may_respond: Notify::new() };
        worker.with_window(|window, now| window.attach(worker.id, terms, now)).ok_or_else(|| failed(Failure::MOVED))?;
        worker.shared.has_work.notify_one();
        Ok(worker)
    }

    fn with_window<T>(&self, run: impl FnOnce(&mut Window, Millis) -> T) -> Option<T> {
        self.shared.with(|section, now| Some(run(section.windows.get_mut(&self.consumer)?, now)))?
    }

    /// Returns `None` if the worker is no longer attached.
    fn with<T>(&self, run: impl FnOnce(&mut Window, Millis) -> T) -> Option<T> {
        self.with_window(|window, now| window.has_call(self.id).then(|| run(window, now)))?
    }

    fn detach(&self, departure: Departure) {
        self.with(|window, now| window.detach(self.id, departure, now));
        self.shared.has_work.notify_one();
    }

    async fn read(&self, requests: &mut RequestStream<FromWorker>) -> Departure {
        loop {
            match requests.next().await {
                Some(Ok(request)) => self.on_request(request),
                Some(Err(_)) => return Departure::Lost,
                None => return Departure::Orderly,
            }
        }
    }

    fn on_request(&self, request: FromWorker) {
        let may_free_messages = matches!(request, FromWorker::Outcomes(_) | FromWorker::Announce(_));
        if !matches!(request, FromWorker::Outcomes(_)) {
            self.may_respond.notify_one();
        }
        let has_other_timeout = self.with(|window, now| {
            let timeout = window.poll_timeout();
            window.on_request(self.id, request, now);
            window.poll_timeout() != timeout
        });
        if may_free_messages || has_other_timeout == Some(true) || self.needs_round() {
            self.shared.has_work.notify_one();
        }
    }

    fn needs_round(&self) -> bool {
        let needs_round = self.shared.with(|section, _| {
            let end = section.state().log.positions.end;
            section.windows.get(&self.consumer).is_some_and(|window| window.needs_save() || window.needs_read(end))
        });
        needs_round == Some(true)
    }

    async fn write(&self, responses: &mut StreamSender<ToWorker>) -> Result<(), SendError> {
        let mut changed = self.shared.changed.subscribe();
        // After a pause of the process, this may run before the timer of the lease.
        while self.shared.host.has_lease()
            && let Some(response) = self.with(|window, now| window.poll_response(self.id, now))
        {
            match response {
                Some(response) => self.send(responses, response).await?,
                None => tokio::select! {
                    biased;
                    () = self.may_respond.notified() => {}
                    _ = changed.changed() => {}
                },
            }
        }
        self.detach(Departure::Suspended);
        Ok(())
    }

    /// A message above the `max_message_size` of the worker is left to the others.
    async fn send(&self, responses: &mut StreamSender<ToWorker>, response: ToWorker) -> Result<(), SendError> {
        let runs = if let ToWorker::Jobs(runs, _) = &response { runs.clone() } else { Vec::new() };
        match responses.send(response).await {
            Err(error @ SendError::TooLarge { .. }) if !runs.is_empty() => {
                let outcome = Outcome::Undecodable(format!("{UNDECODABLE}: {error}"));
                self.on_request(FromWorker::Outcomes(runs.iter().map(|run| (run.position, outcome.clone())).collect()));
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

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::queue::name::SectionKey;
    use crate::queue::protocol::work::WORK;
    use crate::{MemoryStore, Queue, Queues};

    #[tokio::test(start_paused = true)]
    async fn only_a_worker_that_knows_the_welcome_is_accepted() {
        let world = kit::World::new(1);
        let node = world.cluster(1).await.remove(0);
        let queues = Queues::new(&node);
        queues.host(MemoryStore::new()).await.unwrap();
        queues.consumer(Queue::<u64>::new("q"), "a").create().await.unwrap();
        let first_response = async |age, knows_welcome| {
            let section = SectionKey::parse("q/0").unwrap().key().clone();
            let consumer = "a".to_owned();
            let open = Open { section, consumer, max_attempts: None, max_message_size: 1 << 20, age, knows_welcome };
            let (_requests, mut responses) = node.call_bidi_stream(node.name(), WORK, open).await.unwrap();
            responses.next().await.unwrap().unwrap()
        };
        assert_matches!(first_response(Some(0), true).await, ToWorker::Welcome);
        for age in [None, Some(0)] {
            assert_matches!(
                first_response(age, false).await,
                ToWorker::Opened(Err(Failure::Rejected(Rejection::Refused { reason, .. }))) if reason.contains("too old")
            );
        }
    }
}
