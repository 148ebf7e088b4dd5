//! Calls to the host of a section.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use distribute::error::CallError;
use distribute::node::WeakNode;
use distribute::rpc::{RequestSender, ResponseStream};
use distribute::{Effect, Node, NodeId};

use super::name::SectionKey;
use super::protocol::work::{FromWorker, Open, ToWorker, WORK};
use super::protocol::{Command, Failure, REQUEST, Reply, Request};
use super::{KIND, QueueError, QueueStats};
use crate::client::{Client, RawCall, Sending};
use crate::departed::Departed;
use crate::error::StoreError;
use crate::key::Key;
use crate::protocol::{Kept, Rejection, group};
use crate::router::Router;
use crate::{BoxFuture, lock};

/// Least default of the time for a request. It includes the replacement of a failed host.
const MIN_TIMEOUT: Duration = Duration::from_secs(15);

/// Names the calls in errors.
const NAME: &str = "queue";

/// The call of a worker.
pub(super) struct Streams {
    pub(super) requests: RequestSender<FromWorker>,
    pub(super) responses: ResponseStream<ToWorker>,
    pub(super) host: NodeId,
}

/// Finds the sections for one node.
#[derive(Clone)]
pub(super) struct Requests(Arc<Router>);

impl Requests {
    pub(super) fn of(node: &Node) -> Self {
        Self::clone(&node.extension(|| Self(Arc::new(Router::new(node, KIND)))))
    }

    pub(super) fn node(&self) -> &WeakNode {
        &self.0.node
    }

    pub(super) fn has_node_of(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    pub(super) fn is_of_guest(&self) -> bool {
        self.0.is_of_guest
    }

    /// Returns whether the node has a gate, or knows a host.
    pub(super) fn is_online(&self) -> bool {
        let Some(node) = self.node().upgrade() else { return false };
        if self.is_of_guest() {
            return node.is_ready();
        }
        node.groups().count(group(KIND)) > 0 || Departed::is_available(&node, KIND)
    }

    pub(super) fn hosts(&self) -> Vec<NodeId> {
        self.0.hosts()
    }

    pub(super) fn have_hosts_ended(&self, node: &Node) -> bool {
        self.0.have_hosts_ended(node)
    }

    pub(super) fn max_message_size(&self) -> u64 {
        self.node().upgrade().map_or(0, |node| node.config().max_message_size as u64)
    }

    pub(super) fn default_timeout(&self) -> Duration {
        self.0.call_timeout.max(MIN_TIMEOUT)
    }

    pub(super) async fn ask(
        &self,
        section: &SectionKey,
        command: Command,
        timeout: Duration,
    ) -> Result<Reply, QueueError> {
        #[cfg(feature = "guests")]
        if self.is_of_guest()
            && matches!(command, Command::Append { .. } | Command::AppendWith { .. } | Command::Release(_))
        {
            return Box::pin(super::guest::send(self.node(), section, command, timeout)).await;
        }
        let command = Arc::new(command);
        let send = |node: &Node, host: &NodeId, timeout| {
            let request = Request { section: section.key().clone(), command: Kept(command.clone()) };
            node.call(host, REQUEST, request).timeout(timeout).into_future()
        };
        match self.run(section, timeout, send).await {
            Err(QueueError::Call(CallError::Incompatible { .. })) => Err(QueueError::Unsupported),
            result => result,
        }
    }

    // These two are boxed, so that they are compiled once and not for each type.
    pub(super) fn change<'a>(&'a self, queue: &'a str, command: Command) -> BoxFuture<'a, Result<(), QueueError>> {
        Box::pin(async move { self.ask_all(queue, command).await.map(drop) })
    }

    pub(super) fn stats<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<QueueStats, QueueError>> {
        Box::pin(async move {
            let mut sum = QueueStats::default();
            for reply in self.ask_all(queue, Command::Stats).await? {
                let Reply::Stats(stats) = reply else { return Err(unexpected_response().into()) };
                sum.merge(stats);
            }
            Ok(sum)
        })
    }

    /// Runs a command on all sections of a queue, until each has finished it.
    async fn ask_all(&self, queue: &str, command: Command) -> Result<Vec<Reply>, QueueError> {
        let command = &command;
        let ask = |section| async move {
            loop {
                match self.ask(&section, command.clone(), self.default_timeout()).await {
                    Ok(Reply::Unfinished) => {}
                    result => return result,
                }
            }
        };
        let sections: Vec<_> = SectionKey::all(queue).map(ask).collect();
        futures_util::future::join_all(sections).await.into_iter().collect()
    }

    /// Creates a consumer in the first section, which thus decides for all who gets the last place. Returns the command for the
    /// other sections.
    pub(super) async fn admit_consumer(&self, queue: &str, name: String) -> Result<Command, QueueError> {
        let first = SectionKey::all(queue).next().expect("a queue has sections");
        let command = Command::CreateConsumer(name);
        match self.ask(&first, command.clone(), self.default_timeout()).await {
            // Damage to one section must not stop the others.
            Ok(_) | Err(QueueError::Store(StoreError::InvalidContent(_))) => Ok(command),
            Err(error) => Err(error),
        }
    }

    /// Attaches a worker, and creates its consumer if necessary.
    pub(super) async fn open(
        &self,
        section: &SectionKey,
        open: &(impl Fn() -> Open + Sync),
        timeout: Duration,
    ) -> Result<Streams, QueueError> {
        if let Some(streams) = self.attach(section, open, timeout).await? {
            return Ok(streams);
        }
        let create = self.admit_consumer(section.queue(), open().consumer).await?;
        self.ask(section, create, timeout).await?;
        self.attach(section, open, timeout).await?.ok_or_else(|| unexpected_response().into())
    }

    async fn attach(
        &self,
        section: &SectionKey,
        open: &(impl Fn() -> Open + Sync),
        timeout: Duration,
    ) -> Result<Option<Streams>, QueueError> {
        let send = |node: &Node, host: &NodeId, timeout| {
            let call = node.call_bidi_stream(host, WORK, open()).start_timeout(timeout);
            let host = host.clone();
            async move {
                let (requests, mut responses) = call.await?;
                let first = tokio::time::timeout(timeout, responses.next()).await;
                match first.map_err(|_| CallError::Timeout(timeout))?.transpose()? {
                    Some(ToWorker::Welcome) => Ok(Ok(Ok(Some(Streams { requests, responses, host })))),
                    Some(ToWorker::NoConsumer) => Ok(Ok(Ok(None))),
                    Some(ToWorker::Joined | ToWorker::Opened(Ok(()))) => Ok(Ok(Err(QueueError::Unsupported))),
                    Some(ToWorker::Opened(Err(failure))) => Ok(Err(failure)),
                    _ => Err(unexpected_response()),
                }
            }
        };
        self.run(section, timeout, send).await?
    }

    async fn run<R, F>(
        &self,
        section: &SectionKey,
        timeout: Duration,
        send: impl Fn(&Node, &NodeId, Duration) -> F + Sync,
    ) -> Result<R, QueueError>
    where
        R: Send,
        F: Future<Output = Result<Result<R, Failure>, CallError>> + Send + 'static,
    {
        let call = SectionCall { queue: section.queue(), send, result: Mutex::new(None) };
        let client = Client { router: self.0.clone(), key: section.key().clone() };
        let routed = client.run_idempotent(NAME, &call, timeout).await;
        let result = lock(&call.result).take();
        match (routed, result) {
            // A refusal does not undo an earlier attempt.
            (Err(error), _) if error.effect() != Effect::NotDone => Err(error.into()),
            (_, Some(result)) => result,
            (routed, None) => Err(routed.expect_err("a successful call has a result").into()),
        }
    }
}

pub(super) fn unexpected_response() -> CallError {
    CallError::Aborted { method: NAME.to_owned(), reason: "the host has sent an unexpected response".to_owned() }
}

struct SectionCall<'a, S, R> {
    queue: &'a str,
    send: S,
    /// The response that ends the attempts.
    result: Mutex<Option<Result<R, QueueError>>>,
}

impl<S, R> SectionCall<'_, S, R> {
    fn on_response(&self, response: Result<R, Failure>) -> Result<(), Rejection> {
        let result = match response {
            Ok(reply) => Ok(reply),
            Err(Failure::Rejected(rejection)) => return Err(rejection),
            Err(Failure::Full { slowest }) => Err(QueueError::Full { queue: self.queue.to_owned(), slowest }),
            Err(Failure::TooManyConsumers(max)) => Err(QueueError::TooManyConsumers(max)),
            Err(Failure::HasWorkers) => Err(QueueError::HasWorkers),
            Err(Failure::TooManyDelayed) => Err(QueueError::TooManyDelayed(self.queue.to_owned())),
            Err(Failure::ConsumerRemoved) => Err(QueueError::ConsumerRemoved),
            Err(Failure::Store(error)) => Err(error.into()),
        };
        match lock(&self.result).insert(result) {
            Ok(_) => Ok(()),
            Err(error) => Err(Rejection::Refused { reason: error.to_string(), is_permanent: error.is_permanent() }),
        }
    }
}

impl<S, R, F> RawCall for SectionCall<'_, S, R>
where
    S: Fn(&Node, &NodeId, Duration) -> F + Sync,
    R: Send,
    F: Future<Output = Result<Result<R, Failure>, CallError>> + Send + 'static,
{
    fn send(&self, node: &Node, host: &NodeId, _: Key, timeout: Duration) -> Sending<'_> {
        let response = (self.send)(node, host, timeout);
        Box::pin(async move { Ok(self.on_response(response.await?)) })
    }
}
