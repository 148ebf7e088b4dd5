//! Calls with one response, and calls without a response.

use std::fmt;
use std::future::{Future, IntoFuture};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::coop::cooperative;
use tokio::time::{Instant, sleep, timeout_at};

use super::balance::{Attempts, Cause, Plan, combine};
use super::destination::{Route, Target};
use super::method::Coders;
use super::{CallOptions, CallParts, within_call};
use crate::api::message::coder::Coder;
use crate::api::retry::Retry;
use crate::codec::Format;
use crate::error::{CallError, CodecError, ConnectError, Effect, SendError};
use crate::id::{NodeId, NodeName};
use crate::proto::balance::{Kind, MethodKey};
use crate::session::Session;
use crate::session::calls::buffer::Reservation;
use crate::session::calls::items::CallEnd;
use crate::session::calls::outgoing::{CallOutcome, RequestError};
use crate::session::calls::{EncodedValue, OutgoingRequest};
use crate::session::handlers::CallState;
use crate::session::schemas::{TypeInfo, Usage};
use crate::session::traffic::CallCounters;
use crate::shared::methods::{HandlerRequest, call_local, cast_local};
use crate::shared::{Shared, with_decoding_node};
use crate::sync::lock;
use crate::trace::TraceContext;
use crate::wire::{self, CallSchema, CallStatus, ExpectedResponse, Explanation, MAX_TAG, Schema};

/// A call to a method, created by [`Node::call`](crate::Node::call). It is made when it is awaited.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), distribute::Error> {
/// use std::time::Duration;
/// use distribute::error::CallError;
/// use distribute::{Cookie, Effect, Method, Node};
///
/// const NEVER: Method<(), ()> = Method::new("never");
///
/// let node = Node::builder("here@127.0.0.1:0").cookie(Cookie::generate()).start().await?;
/// node.handle(NEVER, |()| std::future::pending())?;
/// let timeout = Duration::from_millis(10);
/// let error = node.call(node.name(), NEVER, ()).timeout(timeout).await.unwrap_err();
/// assert_eq!(error, CallError::Timeout(timeout));
/// assert_eq!(error.effect(), Effect::Unknown);
/// # node.shutdown().await;
/// # Ok(()) }
/// ```
///
/// # Errors
/// [`CallError`] if the call fails or its deadline passes.
///
/// # Cancel safety
/// If the future is dropped, the call is cancelled, and the callee drops the handler if it is running. A large request
/// that is not completely written is not sent.
#[must_use = "a call is made when it is awaited"]
pub struct Call<Q, R> {
    parts: CallParts<Q, R>,
    to: Route,
    retry: Option<Retry>,
}

impl<Q, R> Call<Q, R> {
    pub(super) fn new(parts: CallParts<Q, R>, to: Route) -> Self {
        Self { parts, to, retry: None }
    }

    /// Sets the timeout, including the time to connect. The default is
    /// [`Config::call_timeout`](crate::Config::call_timeout), which is 5 seconds by default. The maximum is one year.
    ///
    /// Within a handler, the remaining time of the handler is also a limit.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.parts.options.set_timeout(timeout);
        self
    }

    /// Sets the trace context of the call. The default is the current trace context, for example that of the handler
    /// that makes the call.
    pub fn trace(mut self, trace: TraceContext) -> Self {
        self.parts.options.trace = Some(trace);
        self
    }

    /// Declares that this call may run more than once, also at the same time. The default is that of the
    /// [`Method`](crate::Method::idempotent). Other calls never run twice.
    ///
    /// An idempotent call to a group is repeated on another member after an error with the effect
    /// [`Unknown`](crate::Effect::Unknown). It is also sent to another member when its path stalls, which takes 75 to
    /// 150 ms plus three to six round trips, or when it has used half of its timeout. The first response counts, and
    /// the other attempts are cancelled. At most three members execute one attempt of a [`retry`](Self::retry).
    ///
    /// All repetitions of a node share a budget: see [`Destination`](crate::rpc::Destination).
    pub fn idempotent(mut self) -> Self {
        self.parts.options.is_idempotent = true;
        self
    }

    /// Repeats the call if it was not done: see [`Retry`]. The [`timeout`](Self::timeout) applies to each attempt. The
    /// default is a single attempt.
    ///
    /// An [`idempotent`](Self::idempotent) call is also repeated after an unknown effect. After that, and after
    /// [`CallError::Overloaded`], an attempt is skipped if the node has no [budget](crate::rpc::Destination) for it.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), distribute::Error> {
    /// use distribute::{Cookie, Method, Node, Retry};
    ///
    /// const DOUBLE: Method<u64, u64> = Method::new("double");
    ///
    /// let node = Node::builder("here@127.0.0.1:0").cookie(Cookie::generate()).start().await?;
    /// let call = tokio::spawn(node.call(node.name(), DOUBLE, 4).retry(Retry::new()).into_future());
    /// tokio::task::yield_now().await; // The first attempt fails, because the method is not served yet.
    /// node.handle(DOUBLE, |n| async move { 2 * n })?;
    /// assert_eq!(call.await.unwrap()?, 8);
    /// # node.shutdown().await;
    /// # Ok(()) }
    /// ```
    pub fn retry(mut self, retry: Retry) -> Self {
        self.retry = Some(retry);
        self
    }
}

impl<Q, R> fmt::Debug for Call<Q, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { parts, to, retry } = self;
        parts.debug(f, "Call").field("to", to).field("retry", retry).finish_non_exhaustive()
    }
}

impl<Q: Send + 'static, R: Send + 'static> IntoFuture for Call<Q, R> {
    type Output = Result<R, CallError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        // The common cases have smaller futures, because allocations above 1 KiB are slow.
        match self {
            Self { parts, to: Route::Node(target), retry: None } => Box::pin(cooperative(async move {
                let encoded = encode_request(&parts.coders, parts.request, false)?;
                call(&parts.shared, &target, parts.method.name(), encoded, &parts.coders.1, &parts.options.start())
                    .await
            })),
            Self { parts, to, retry: None } => Box::pin(cooperative(async move {
                let encoded = encode_request(&parts.coders, parts.request, to.is_group())?;
                call_balanced(&parts.shared, to, parts.method.name(), &encoded, &parts.coders.1, &parts.options.start())
                    .await
            })),
            Self { parts: CallParts { shared, method, coders, request, options }, to, retry: Some(retry) } => {
                Box::pin(cooperative(async move {
                    let encoded = encode_request(&coders, request, to.is_group())?;
                    let attempt = async || {
                        call_route(&shared, &to, method.name(), encoded.clone(), &coders.1, &options.start()).await
                    };
                    with_retries(&shared, retry, options.is_idempotent, attempt).await
                }))
            }
        }
    }
}

impl<Q: Send + 'static, R: Send + 'static> Call<Q, R> {
    /// Sends the request without waiting for a response. Returns when the request is accepted.
    ///
    /// The request is delivered at most once, and may be lost if the session ends. The caller is not notified of
    /// failures. An unknown method, an overloaded node and a panic of the handler are only counted by the callee, in
    /// [`CallStats::failed_casts`](crate::stats::CallStats::failed_casts). The handler continues when the session with
    /// the caller ends, and its response is dropped.
    ///
    /// The [`timeout`](Self::timeout) limits the time to connect and to wait for buffer space, and separately the time
    /// of the handler. Within a handler, a cast can outlive the call of the handler.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), distribute::Error> {
    /// use distribute::{Cookie, Method, Node};
    ///
    /// const NOTE: Method<String, ()> = Method::new("note");
    ///
    /// let node = Node::builder("here@127.0.0.1:0").cookie(Cookie::generate()).start().await?;
    /// let (notes, mut received) = tokio::sync::mpsc::unbounded_channel();
    /// node.handle_inline(NOTE, move |text| drop(notes.send(text)))?;
    /// node.call(node.name(), NOTE, "seen".into()).cast().await?;
    /// assert_eq!(received.recv().await.as_deref(), Some("seen"));
    /// # node.shutdown().await;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`SendError`] if the request was not sent.
    ///
    /// # Cancel safety
    /// If the future is dropped, the request was either not sent or already accepted.
    pub async fn cast(self) -> Result<(), SendError> {
        let Self { parts: CallParts { shared, method, coders, request, options }, to, retry } = self;
        let encoded = coders.0.encode(request)?;
        let attempt = async || cast_route(&shared, &to, method.name(), &encoded, options).await;
        match retry {
            None => cooperative(attempt()).await,
            Some(retry) => cooperative(retry.run(attempt)).await,
        }
    }
}

/// Repeats a call with backoff, within the budget of the node.
async fn with_retries<R, F: Future<Output = Result<R, CallError>>>(
    shared: &Shared,
    retry: Retry,
    is_idempotent: bool,
    mut attempt: impl FnMut() -> F,
) -> Result<R, CallError> {
    let mut delays = retry.delays(shared.choices.seed());
    let mut earlier = None;
    let mut prospect = None;
    loop {
        let error = match attempt().await {
            Ok(response) => {
                lock(&shared.retry_budget).on_success(prospect);
                return Ok(response);
            }
            Err(error) => error,
        };
        if let Some(prospect) = prospect {
            lock(&shared.retry_budget).on_failure(prospect);
        }
        let cause = Cause::of(shared, &error, is_idempotent)
            .filter(|_| !error.is_permanent() && error.effect() != Effect::Done);
        // The caller must learn that an earlier attempt may have had an effect.
        let error = combine(earlier.filter(|earlier: &CallError| earlier.effect() != Effect::NotDone), error);
        let Some(cause) = cause else { return Err(error) };
        prospect = cause.prospect();
        loop {
            let Some(delay) = delays.next() else { return Err(error) };
            sleep(delay).await;
            if prospect.is_none_or(|prospect| lock(&shared.retry_budget).try_start(prospect, crate::clock::now())) {
                break;
            }
        }
        earlier = Some(error);
    }
}

impl CallOptions {
    /// Starts the timeout of a call, limited by the deadline of the current handler.
    pub(super) fn start(&self) -> StartedCall {
        let started = StartedCall::new(self.timeout, self.trace.or_else(TraceContext::current));
        StartedCall { is_idempotent: self.is_idempotent, ..started }
    }
}

/// Deadline and trace context of a running call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StartedCall {
    pub(super) timeout: Duration,
    pub(super) deadline: Instant,
    /// Time until which the call may wait for a connection and for buffer space.
    pub(super) connect_by: Instant,
    /// `None` for a call to a mailbox, whose message has the trace context of its task.
    pub(super) trace: Option<TraceContext>,
    pub(super) is_idempotent: bool,
}

impl StartedCall {
    /// Starts the timeout of a call, limited by the deadline of the current handler.
    pub(crate) fn new(timeout: Duration, trace: Option<TraceContext>) -> Self {
        let now = Instant::now();
        let deadline = within_call(now + timeout);
        Self {
            timeout: deadline.saturating_duration_since(now),
            deadline,
            connect_by: deadline,
            trace,
            is_idempotent: false,
        }
    }
}

/// Counts a call and its result. A drop without a result counts as cancelled.
struct Counted<'a>(Option<&'a CallCounters>);

impl<'a> Counted<'a> {
    fn new(shared: &'a Shared) -> Self {
        CallCounters::count(&shared.counters.made);
        Self(Some(&shared.counters))
    }

    fn end<T>(mut self, outcome: Result<T, CallError>) -> Result<T, CallError> {
        if let Some(counters) = self.0.take() {
            CallCounters::count(match &outcome {
                Ok(_) => &counters.answered,
                Err(CallError::Timeout(_)) => &counters.timed_out,
                Err(_) => &counters.failed,
            });
        }
        outcome
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        if let Some(counters) = self.0 {
            CallCounters::count(&counters.given_up);
        }
    }
}

/// Makes a call to a node, or to one node after the other until one of them executes it.
pub(super) async fn call_route<R: Send>(
    shared: &Arc<Shared>,
    to: &Route,
    method: &str,
    request: EncodedValue,
    coder: &Coder<R>,
    started: &StartedCall,
) -> Result<R, CallError> {
    match to {
        Route::Node(target) => call(shared, target, method, request, coder, started).await,
        to => call_balanced(shared, to.clone(), method, &request, coder, started).await,
    }
}

/// Makes a call to a name or a group.
async fn call_balanced<R: Send>(
    shared: &Arc<Shared>,
    to: Route,
    method: &str,
    request: &EncodedValue,
    coder: &Coder<R>,
    started: &StartedCall,
) -> Result<R, CallError> {
    let plan = Plan {
        method: MethodKey::of(method),
        kind: Kind::Unary,
        is_idempotent: started.is_idempotent,
        deadline: started.deadline,
    };
    let arguments = &(shared, method, request, coder, started);
    let attempt = move |node, connect_by| async move {
        let (shared, method, request, coder, started) = *arguments;
        call(shared, &Target::Id(node), method, request.clone(), coder, &StartedCall { connect_by, ..*started }).await
    };
    let mut attempts = Attempts::new(shared, to, plan);
    let first = attempts.first()?;
    attempts.run(first, attempt, coder.is_failure).await
}

/// Makes a call with an encoded request, and decodes the response.
async fn call<R>(
    shared: &Arc<Shared>,
    target: &Target,
    method: &str,
    request: EncodedValue,
    coder: &Coder<R>,
    started: &StartedCall,
) -> Result<R, CallError> {
    let counted = Counted::new(shared);
    let (kind, timeout) = (request.kind, started.timeout);
    let mut ready = ready_session(shared, target, method, &request);
    // Usually there is a session with buffer space. The futures of other cases are boxed to keep this one small.
    let result = loop {
        let (session, room) = match ready.take() {
            Some(ready) => ready,
            None => {
                let resolving = || timeout_at(started.connect_by, resolve(shared, target, method, &request));
                match Box::pin(shared.in_runtime(resolving)).await {
                    Err(_) => break Err(unsent(shared, target.name(), timeout).into()),
                    Ok(Err(error)) => break Err(error),
                    Ok(Ok(Callee::Peer(session, room))) => (session, room),
                    Ok(Ok(Callee::Local(own))) => {
                        break Box::pin(call_own_node(shared, own, method, request, started)).await;
                    }
                }
            }
        };
        let remaining = started.deadline.saturating_duration_since(Instant::now());
        let (timeout_ms, trace) = (remaining.as_millis() as u64, started.trace);
        let mut response = match session
            .calls()
            .request(room, OutgoingRequest { method, request: &request, timeout_ms, trace, items: None })
        {
            Ok(response) => response,
            Err(RequestError::Overloaded) => break Err(CallError::Overloaded),
            Err(RequestError::Unsupported) => unreachable!("the call streams no requests"),
            // The session is closing, and `resolve` waits for the next one.
            Err(RequestError::SessionEnded) => continue,
        };
        drop(request);
        break match shared.in_runtime(|| timeout_at(started.deadline, &mut response)).await {
            Ok(received) => outcome(received, &response.session.peer, (method, kind), timeout),
            Err(_) if response.cancel_call() => Err(unsent(shared, target.name(), timeout).into()),
            Err(_) => Err(CallError::Timeout(timeout)),
        };
    };
    let (signature, body) = counted.end(result)?;
    decode_response(shared, method, coder, &signature, body)
}

async fn call_own_node(
    shared: &Arc<Shared>,
    own: NodeId,
    method: &str,
    request: EncodedValue,
    started: &StartedCall,
) -> Result<(Arc<CallSchema>, Bytes), CallError> {
    let (kind, &StartedCall { timeout, deadline, trace, .. }) = (request.kind, started);
    let request = local_request(CallState::new(own.clone(), true, deadline, trace), method, request);
    let response = shared.in_runtime(|| timeout_at(deadline, call_local(shared, request))).await;
    outcome(response.map_err(|_| CallError::Timeout(timeout))?, &own, (method, kind), timeout)
}

/// Sends a request to a node, or to one node after the other until one of them accepts it.
async fn cast_route(
    shared: &Arc<Shared>,
    to: &Route,
    method: &str,
    request: &EncodedValue,
    options: CallOptions,
) -> Result<(), SendError> {
    let deadline = Instant::now() + options.timeout;
    if let Route::Node(target) = to {
        return cast(shared, target, method, request, options, deadline).await;
    }
    let plan = Plan { method: MethodKey::of(method), kind: Kind::Cast, is_idempotent: false, deadline };
    let attempt =
        |node, send_by| async move { Ok(cast(shared, &Target::Id(node), method, request, options, send_by).await?) };
    let mut attempts = Attempts::new(shared, to.clone(), plan);
    let first = attempts.first().map_err(cast_error)?;
    attempts.run(first, attempt, |()| false).await.map_err(cast_error)
}

/// Sends a request without waiting for a response.
async fn cast(
    shared: &Arc<Shared>,
    target: &Target,
    method: &str,
    request: &EncodedValue,
    options: CallOptions,
    send_by: Instant,
) -> Result<(), SendError> {
    let CallOptions { timeout: time, trace, .. } = options;
    let trace = trace.or_else(TraceContext::current);
    let sending = async {
        loop {
            match resolve(shared, target, method, request).await.map_err(cast_error)? {
                Callee::Local(caller) => {
                    let call = CallState::new(caller, true, Instant::now() + time, trace);
                    cast_local(shared, local_request(call, method, request.clone()));
                    return Ok(());
                }
                Callee::Peer(session, room) => {
                    let timeout_ms = time.as_millis() as u64;
                    // A closing session rejects the cast, and `resolve` waits for the next one.
                    if session
                        .calls()
                        .cast(room, OutgoingRequest { method, request, timeout_ms, trace, items: None })
                        .is_ok()
                    {
                        return Ok(());
                    }
                }
            }
        }
    };
    shared.in_runtime(|| timeout_at(send_by, sending)).await.unwrap_or(Err(SendError::Timeout(time)))?;
    CallCounters::count(&shared.counters.casts);
    Ok(())
}

/// Converts the error of an unreachable node. No node serves a method whose name is too long to be sent.
pub(super) fn cast_error(error: CallError) -> SendError {
    match error {
        CallError::NotSent(error) => error,
        other => SendError::Codec(CodecError::encode(other)),
    }
}

/// Returns a request to a handler of this node.
pub(super) fn local_request(call: Arc<CallState>, method: &str, request: EncodedValue) -> HandlerRequest {
    let signature = request.kind.signature(Usage::Request { method, response: request.response });
    HandlerRequest { call, signature: Arc::new(signature), body: request.body, items: None }
}

/// Converts the outcome of a call to the result for the caller.
fn outcome(
    outcome: CallOutcome,
    callee: &NodeId,
    (method, request): (&str, TypeInfo),
    timeout: Duration,
) -> Result<(Arc<CallSchema>, Bytes), CallError> {
    match outcome {
        CallOutcome::Answered { signature, body } => Ok((signature, body)),
        CallOutcome::Ended(end) => Err(ended(end, callee, (method, request), timeout)),
    }
}

/// Returns the error for a call that has ended without its response.
pub(super) fn ended(
    end: CallEnd,
    callee: &NodeId,
    (method, request): (&str, TypeInfo),
    timeout: Duration,
) -> CallError {
    match end {
        CallEnd::Status(CallStatus::DeadlineExceeded) => CallError::Timeout(timeout),
        CallEnd::Status(status) => failed(status, method),
        CallEnd::TypeMismatch(signature) => type_mismatch(method, request, &signature.schema),
        CallEnd::Explained(explanation) => explained(method, explanation),
        CallEnd::SessionEnded => CallError::Disconnected(callee.clone()),
        CallEnd::Unsent => SendError::NotConnected { node: callee.name().clone(), source: None }.into(),
    }
}

pub(super) fn explained(method: &str, Explanation { cause, reason }: Explanation) -> CallError {
    match cause {
        wire::Cause::Incompatible => CallError::Incompatible { method: method.to_owned(), reason },
        wire::Cause::Unencodable => CallError::UnencodableResponse { method: method.to_owned(), reason },
        wire::Cause::Interrupted => CallError::StreamInterrupted { method: method.to_owned(), reason },
    }
}

/// Encodes a request whose caller waits for a response.
pub(super) fn encode_request<Q, R>(
    coders: &Coders<Q, R>,
    request: Q,
    is_balanced: bool,
) -> Result<EncodedValue, CodecError> {
    let response = Some(ExpectedResponse { kind: coders.1.kind, is_balanced });
    Ok(EncodedValue { response, ..coders.0.encode(request)? })
}

/// Returns the error for a request that was not sent before the timeout.
pub(crate) fn unsent(shared: &Shared, node: &NodeName, timeout: Duration) -> SendError {
    if shared.with_id(|own| own.name() == node) || shared.is_connected(node) {
        // There is a connection, so the mailbox or the send buffer is full.
        return SendError::Timeout(timeout);
    }
    SendError::NotConnected { node: node.clone(), source: Some(ConnectError::Timeout(timeout)) }
}

/// Returns the session for the call with reserved buffer space, if both are available without waiting.
fn ready_session(
    shared: &Shared,
    target: &Target,
    method: &str,
    request: &EncodedValue,
) -> Option<(Arc<Session>, Reservation)> {
    // If the session is closing, it rejects the request later. That saves a lock here.
    let is_usable = |session: &Arc<Session>| check(shared, session, target, method, request).is_ok();
    let session = shared.session(target.name()).filter(is_usable)?;
    session.calls().buffers().try_reserve(request.body.len()).map(|room| (session, room))
}

/// Resolved destination of a call.
pub(super) enum Callee {
    /// This node, with its current id.
    Local(NodeId),
    /// A peer, with its session and reserved buffer space.
    Peer(Arc<Session>, Reservation),
}

/// Resolves the destination of a call. Connects if there is no session, and waits for buffer space.
pub(super) async fn resolve(
    shared: &Arc<Shared>,
    target: &Target,
    method: &str,
    request: &EncodedValue,
) -> Result<Callee, CallError> {
    let size = request.body.len();
    let name = target.name();
    loop {
        let session = match shared.open_session(name) {
            Some(session) => session,
            None => {
                SendError::check_size(size, shared.config.max_message_size)?;
                let own = shared.id();
                if name == own.name() {
                    return if target.is(&own) { Ok(Callee::Local(own)) } else { Err(other_generation(target, &own)) };
                }
                checked_name(method)?;
                let connected = shared.connect(name, false).await;
                connected.map_err(|error| SendError::not_connected(name, error))?
            }
        };
        check(shared, &session, target, method, request)?;
        // `None` means that the session has ended since.
        if let Some(room) = session.calls().buffers().reserve(size).await {
            return Ok(Callee::Peer(session, room));
        }
    }
}

/// Checks whether a call can be made in a session.
fn check(
    shared: &Shared,
    session: &Session,
    target: &Target,
    method: &str,
    request: &EncodedValue,
) -> Result<(), CallError> {
    if !target.is(&session.peer) {
        return Err(other_generation(target, &session.peer));
    }
    checked_name(method)?;
    session.check_codec(&request.kind.schema)?;
    let size = request.body.len();
    SendError::check_size(size, shared.config.max_message_size)?;
    Ok(SendError::check_size(size, session.max_message)?)
}

/// No node can serve a method whose name is too long to be sent.
fn checked_name(method: &str) -> Result<(), CallError> {
    if method.len() > MAX_TAG { Err(CallError::NoSuchMethod(method.to_owned())) } else { Ok(()) }
}

fn other_generation(target: &Target, present: &NodeId) -> CallError {
    match target {
        Target::Name(name) => SendError::NotConnected { node: name.clone(), source: None }.into(),
        Target::Id(id) => SendError::other_generation(id, present).into(),
    }
}

pub(super) fn decode_response<R>(
    shared: &Arc<Shared>,
    method: &str,
    coder: &Coder<R>,
    signature: &CallSchema,
    body: Bytes,
) -> Result<R, CallError> {
    with_decoding_node(shared, || coder.decode(&signature.schema, body))
        .map_err(|source| CallError::BadResponse { method: method.to_owned(), source })
}

/// Returns the error for a request of another type than the method takes.
pub(super) fn type_mismatch(method: &str, request: TypeInfo, found: &Schema) -> CallError {
    let expected = &request.in_format(Format::Compact).schema;
    let name = |schema: &Schema| match expected.tag == found.tag {
        true if expected.codec != found.codec => format!("{} with codec {}", schema.tag, schema.codec),
        true => format!("{} version {}", schema.tag, schema.version),
        false => schema.tag.clone(),
    };
    CallError::TypeMismatch { method: method.to_owned(), expected: name(expected), found: name(found) }
}

/// Converts the status of a failed call to the error for the caller.
fn failed(status: CallStatus, method: &str) -> CallError {
    match status {
        CallStatus::NoSuchMethod => CallError::NoSuchMethod(method.to_owned()),
        CallStatus::StreamMismatch => CallError::StreamMismatch(method.to_owned()),
        CallStatus::BadRequest | CallStatus::TypeMismatch => CallError::BadRequest,
        CallStatus::PermissionDenied => CallError::PermissionDenied(method.to_owned()),
        CallStatus::Panicked => CallError::Panicked,
        CallStatus::Cancelled | CallStatus::DeadlineExceeded | CallStatus::Ok => CallError::Cancelled,
        CallStatus::ShuttingDown => CallError::ShuttingDown,
        CallStatus::Overloaded => CallError::Overloaded,
        CallStatus::ResponseTooLarge => CallError::ResponseTooLarge,
    }
}
