//! Calls to entities.

mod shared_watch;
mod view;
mod watch;

use std::any::Any;
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use distribute::__companion::{retry_call, trace_failure};
use distribute::error::{CallError, CodecError, SendError};
use distribute::{CallContext, Effect, Node, NodeId, Retry};
use tokio::time::Instant;

pub use self::shared_watch::WatchEvent;
pub use self::view::{Equality, NoEquality, View};
pub use self::watch::Watch;
use crate::context::RUNNING;
use crate::entity::Operation;
use crate::error::explain;
use crate::key::Key;
use crate::phase::Phase;
use crate::protocol::{Kept, NestedCall, Rejection, Request, refresh_of};
use crate::router::{Obstacle, Route, Router};
use crate::{BoxFuture, LONGEST};

/// Bounds of the time between two attempts, unless a new shard table arrives.
const MIN_DELAY: Duration = Duration::from_millis(6);
const MAX_DELAY: Duration = Duration::from_millis(100);

type Arguments = Arc<dyn Any + Send + Sync>;
type CallFuture<R> = BoxFuture<'static, Result<R, CallError>>;

/// Common part of the generated clients.
#[derive(Clone)]
pub struct Client {
    pub(crate) router: Arc<Router>,
    pub(crate) key: Key,
}

impl Client {
    /// Prepares a call with these arguments.
    pub fn call<O: Operation>(&self, arguments: O) -> EntityCall<O::Output> {
        let options = Options {
            timeout: self.router.call_timeout,
            retry: None,
            is_idempotent: O::IS_IDEMPOTENT,
            is_refresh: false,
        };
        EntityCall {
            client: self.clone(),
            arguments: Arc::new(arguments),
            start: Self::start::<O>,
            view: O::VIEW,
            options,
        }
    }

    fn start<O: Operation>(self, arguments: Arguments, options: Options) -> CallFuture<O::Output> {
        let arguments: Arc<O> = arguments.downcast().expect("they belong to this function");
        Box::pin(async move {
            let call = TypedCall { arguments, output: Mutex::new(None) };
            self.run_with_retries(O::method().name(), &call, options).await?;
            let output = call.output.into_inner().unwrap_or_else(PoisonError::into_inner);
            Ok(output.expect("a call succeeds after it has stored its output"))
        })
    }

    /// Makes a call that is no method of an entity, again and again until the owner of the key has responded.
    pub(crate) async fn run_idempotent(
        &self,
        method: &'static str,
        call: &dyn RawCall,
        timeout: Duration,
    ) -> Result<(), CallError> {
        self.run(method, call, Options { timeout, retry: None, is_idempotent: true, is_refresh: false }).await
    }

    /// Boxed, so that it is compiled once and not for each method.
    fn run_with_retries<'a>(
        &'a self,
        method: &'static str,
        call: &'a dyn RawCall,
        options: Options,
    ) -> BoxFuture<'a, Result<(), CallError>> {
        let attempt = move || self.run(method, call, options);
        if let Some(retry) = options.retry
            && let Some(node) = self.router.node.upgrade()
        {
            return Box::pin(retry_call(&node, retry, options.is_idempotent, attempt));
        }
        Box::pin(attempt())
    }

    /// Sends the call to the owner of the key, and again while it is not executed.
    async fn run(&self, method: &'static str, call: &dyn RawCall, options: Options) -> Result<(), CallError> {
        let mut attempts = Attempts::new(self, method, options)?;
        loop {
            let route = attempts.route().await.inspect_err(|error| trace_failure(method, error))?;
            let node = self.router.node.upgrade().ok_or_else(|| attempts.end(SendError::Shutdown.into()))?;
            let timeout = attempts.deadline.saturating_duration_since(attempts.now);
            let key = if options.is_refresh { refresh_of(&self.key) } else { self.key.clone() };
            let call = call.send(&node, route.node(), key, timeout);
            drop(node);
            let failure = tokio::select! {
                biased;
                outcome = call => match outcome {
                    Ok(Ok(())) => return Ok(()),
                    Ok(Err(rejection)) => Ok(rejection),
                    Err(error) => Err(with_method_name(error, method)),
                },
                () = async { Box::pin(self.router.refuted(&route, self.key.shard())).await }, if route.is_guess => {
                    Ok(Rejection::Interrupted(format!("host {} no longer serves the shard", route.node().name())))
                }
                () = self.router.evicted(route.node(), attempts.now) => {
                    Ok(Rejection::Interrupted(format!("host {} has lost its shards", route.node().name())))
                }
            };
            // Boxed, like all rare cases, to keep this future small.
            Box::pin(attempts.on_failure(route, failure)).await?;
        }
    }
}

/// Replaces the name of a generated type at the start of an encoder's error.
#[cold]
fn with_method_name(mut error: CallError, method: &str) -> CallError {
    if let CallError::NotSent(SendError::Codec(CodecError::Encode(reason)))
    | CallError::UnencodableResponse { reason, .. } = &mut error
        && let Some((_, cause)) = reason.strip_prefix('`').and_then(|rest| rest.split_once('`'))
    {
        *reason = format!("`{method}`{cause}");
    }
    error
}

/// The part of a call that depends on its method.
pub(crate) trait RawCall: Sync {
    /// Sends the call to a host, and stores its output.
    fn send(&self, node: &Node, host: &NodeId, key: Key, timeout: Duration) -> Sending<'_>;
}

pub(crate) type Sending<'a> = BoxFuture<'a, Result<Result<(), Rejection>, CallError>>;

struct TypedCall<O: Operation> {
    arguments: Arc<O>,
    output: Mutex<Option<O::Output>>,
}

impl<O: Operation> RawCall for TypedCall<O> {
    fn send(&self, node: &Node, host: &NodeId, key: Key, timeout: Duration) -> Sending<'_> {
        let request = Request { key, arguments: Kept(self.arguments.clone()) };
        let call = node.call(host, O::method().clone(), request).timeout(timeout).into_future();
        let store = |response| *self.output.lock().unwrap_or_else(PoisonError::into_inner) = Some(O::output(response));
        Box::pin(async move { Ok(call.await?.map(store)) })
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{:?}", self.router.kind, self.key)
    }
}

#[derive(Clone, Copy, Debug)]
struct Options {
    timeout: Duration,
    retry: Option<Retry>,
    is_idempotent: bool,
    is_refresh: bool,
}

/// The attempts of one call, until its deadline.
struct Attempts<'a> {
    client: &'a Client,
    method: &'static str,
    is_idempotent: bool,
    started: Instant,
    deadline: Instant,
    /// End of the last wait. Most calls read the clock only once.
    now: Instant,
    /// Error of an earlier attempt that may have had an effect. Only idempotent calls continue after one.
    unknown: Option<Box<CallError>>,
}

impl<'a> Attempts<'a> {
    fn new(client: &'a Client, method: &'static str, options: Options) -> Result<Self, CallError> {
        let refused = |reason| CallError::Refused { method: method.to_owned(), reason, is_permanent: true };
        client.key.check().map_err(refused)?;
        if client.router.is_of_guest {
            let reason =
                "a guest can only call its gate, and send to queues with the feature `guests` of distribute-entities";
            return Err(refused(reason.to_owned()));
        }
        if RUNNING.try_with(|caller| caller.kind == client.router.kind && caller.key == client.key) == Ok(true) {
            return Err(refused("an entity cannot call itself, because it runs one method at a time".to_owned()));
        }
        let started = Instant::now();
        let deadline = started + options.timeout.min(LONGEST);
        let deadline = CallContext::current().map_or(deadline, |call| deadline.min(call.deadline()));
        Ok(Self {
            client,
            method,
            is_idempotent: options.is_idempotent,
            started,
            deadline,
            now: started,
            unknown: None,
        })
    }

    /// Returns the time after which no attempt starts. A later one might time out, which has an unknown effect.
    fn last_start(&self) -> Instant {
        self.deadline - (self.deadline.saturating_duration_since(self.started) / 10).min(Duration::from_millis(500))
    }

    /// Waits until the shard has a host that can be reached.
    async fn route(&mut self) -> Result<Route, CallError> {
        let router = &self.client.router;
        loop {
            let now = self.now;
            let obstacle = match router.route(self.client.key.shard(), self.is_idempotent, now) {
                // The call would have an unknown effect if the host has crashed.
                Ok(route) if !self.is_idempotent && router.is_silent(route.node(), now) => {
                    Obstacle::Wait(format!("host {} does not respond", route.node().name()))
                }
                Ok(route) if route.is_connected() => return Ok(route),
                Ok(route) => match Box::pin(router.connect(&route, self.last_start())).await {
                    Ok(()) => {
                        self.now = Instant::now();
                        return Ok(route);
                    }
                    Err(obstacle) => obstacle,
                },
                Err(obstacle) => obstacle,
            };
            let Obstacle::Wait(reason) = obstacle else { return Err(self.end(SendError::Shutdown.into())) };
            router.refresh(None, true);
            Box::pin(self.wait(router.digest_before(now), self.refused(reason))).await?;
        }
    }

    /// Returns the error of the call, or waits for the next attempt.
    async fn on_failure(&mut self, route: Route, failure: Result<Rejection, CallError>) -> Result<(), CallError> {
        let host = route.node().name();
        let method = self.method.to_owned();
        let has_moved = matches!(failure, Ok(Rejection::Moved));
        if has_moved && self.is_admitted(&route).await {
            return Ok(());
        }
        let (error, is_routing) = match failure {
            Ok(Rejection::Moved) => (self.refused(format!("host {host} does not serve the shard of the key")), true),
            Ok(Rejection::Unavailable(reason)) => (self.refused(reason), true),
            Ok(Rejection::NoRoom) => return self.wait(Some(route.digest()), CallError::Overloaded).await,
            Ok(Rejection::Overloaded) => (CallError::Overloaded, false),
            Ok(Rejection::Refused { reason, is_permanent }) => {
                (CallError::Refused { method, reason, is_permanent }, false)
            }
            Ok(Rejection::Interrupted(reason)) => (CallError::Aborted { method, reason }, true),
            Ok(Rejection::Aborted(reason)) => (CallError::Aborted { method, reason }, false),
            Ok(Rejection::Panicked) => (CallError::Panicked, false),
            Err(CallError::Timeout(_)) => (CallError::Timeout(self.deadline - self.started), true),
            Err(error @ (CallError::NotSent(_) | CallError::ShuttingDown | CallError::Disconnected(_)))
                if !error.is_permanent() =>
            {
                route.set_disconnected();
                let is_unsent = error.effect() == Effect::NotDone;
                (if is_unsent { self.refused(format!("host {host}: {}", explain(&error))) } else { error }, true)
            }
            Err(error) => (error, false),
        };
        if !is_routing {
            return Err(self.end(error));
        }
        // The former owner is the first to know the new one.
        self.client.router.refresh(has_moved.then(|| route.node()), true);
        if error.effect() != Effect::NotDone {
            if !self.is_idempotent {
                return Err(error);
            }
            self.unknown = Some(Box::new(error.clone()));
        }
        self.wait(Some(route.digest()), error).await
    }

    /// Asks a host to accept the call of a method in a moving shard, because the move may wait for that method.
    async fn is_admitted(&mut self, route: &Route) -> bool {
        let Ok(delays_a_move) = RUNNING.try_with(|caller| *caller.phase.borrow() == Phase::Closing) else {
            return false;
        };
        // Most moves end sooner, and each admitted call prolongs one.
        if !delays_a_move && self.started.elapsed() < MAX_DELAY {
            return false;
        }
        let call = NestedCall { key: self.client.key.clone(), delays_a_move };
        let is_admitted = self.client.router.admit(route, call, self.last_start()).await;
        self.now = Instant::now();
        is_admitted && self.now < self.last_start()
    }

    /// Waits for a new table or for a delay. Returns the error if no time is left for another attempt.
    async fn wait(&mut self, digest: Option<u64>, error: CallError) -> Result<(), CallError> {
        let delay = (self.started.elapsed() / 4).clamp(MIN_DELAY, MAX_DELAY);
        self.client.router.changed(digest, self.last_start().min(Instant::now() + delay)).await;
        self.now = Instant::now();
        if self.now < self.last_start() { Ok(()) } else { Err(self.end(error)) }
    }

    fn refused(&self, reason: String) -> CallError {
        CallError::Refused { method: self.method.to_owned(), reason, is_permanent: false }
    }

    /// Returns the error for the caller, who must learn of an attempt with an unknown effect.
    fn end(&mut self, error: CallError) -> CallError {
        self.unknown.take().filter(|_| error.effect() == Effect::NotDone).map_or(error, |unknown| *unknown)
    }
}

/// A call to a method of an entity. It is made when it is awaited, which needs a tokio runtime.
///
/// The call waits while its shard moves or has no reachable host, for almost all of its timeout. The default timeout of
/// 5 s may end before a crashed host is [replaced](crate::Hosting#failures). If the call should outlast a crash, add
/// [`retry`](Self::retry) or a longer [`timeout`](Self::timeout). A call that was already sent to the crashed host is
/// repeated only if it is [`idempotent`](Self::idempotent).
///
/// A call that starts after another one has succeeded also runs after it. Concurrent calls run in any order.
///
/// The calls that a method makes inherit the deadline of its own call. If entities call each other in a cycle, they
/// wait for each other until that deadline. The call of an entity to itself fails at once.
///
/// # Errors
/// | [`CallError`] | effect | cause |
/// |---|---|---|
/// | `Refused` | `NotDone` | no host served the shard in time; the state cannot be read; `activated` has failed; the key is too long; an entity calls itself |
/// | `Overloaded` | `NotDone` | too many calls wait for the entity or for its host |
/// | `NoSuchMethod`, `Incompatible` | `NotDone` | the host has another build |
/// | `Aborted` | `Unknown` | the method has started, but was stopped, or its change was not saved |
/// | `Panicked` | `Unknown` | the method has panicked; the entity continues with the state before it |
/// | `Timeout`, `Disconnected` | `Unknown` | the host or the store is slow or has failed |
///
/// # Cancel safety
/// If the future is dropped, a method that has not started does not run. A running method continues, and its change is
/// saved.
#[must_use = "a call is made when it is awaited"]
pub struct EntityCall<R> {
    client: Client,
    arguments: Arguments,
    start: fn(Client, Arguments, Options) -> CallFuture<R>,
    view: Option<View<R>>,
    options: Options,
}

impl<R> EntityCall<R> {
    /// Sets the timeout. The default is [`Config::call_timeout`](distribute::Config::call_timeout), and the maximum one
    /// year. Within a handler or a method of an entity, the remaining time of its call is also a limit.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.options.timeout = timeout;
        self
    }

    /// Repeats the call like [`Call::retry`](distribute::rpc::Call::retry), within the budget of the node: if it was not
    /// done, and an [idempotent](Self::idempotent) call also if its effect is unknown.
    /// The [`timeout`](Self::timeout) applies to each attempt.
    pub fn retry(mut self, retry: Retry) -> Self {
        self.options.retry = Some(retry);
        self
    }

    /// Declares that this call may run more than once. If its host fails, it is repeated on the next one within the
    /// timeout. `#[idempotent]` on the method declares this for all calls.
    pub fn idempotent(mut self) -> Self {
        self.options.is_idempotent = true;
        self
    }
}

impl<R> IntoFuture for EntityCall<R> {
    type Output = Result<R, CallError>;
    type IntoFuture = std::pin::Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        (self.start)(self.client, self.arguments, self.options)
    }
}

impl<R> fmt::Debug for EntityCall<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EntityCall").field("to", &self.client).field("options", &self.options).finish_non_exhaustive()
    }
}
