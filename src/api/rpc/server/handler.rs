//! Handlers of methods.

use crate::event_log::Reason;
use std::cell::LazyCell;
use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::Arc;

use bytes::Bytes;
use tracing::field::Empty;
use tracing::{Instrument, Span};

use super::context::EndGuard;
use super::service_handle::ServiceHandle;
use crate::api::message::coder::Coder;
use crate::api::message::reading::{Refusal, Slot, Unread, check_response, read};
use crate::api::message::types::Message;
use crate::api::node::handle::Node;
use crate::api::rpc::Method;
use crate::api::rpc::method::Coders;
use crate::connection::calls::is_in_batch;
use crate::error::{CodecError, RegistryError};
use crate::event_log::target;
use crate::id::NodeId;
use crate::session::calls::EncodedValue;
use crate::session::handlers::CallState;
use crate::session::schemas::TypeInfo;
use crate::shared::current::CallScope;
use crate::shared::method_stats::Verdict;
use crate::shared::methods::{HandlerFuture, HandlerRequest, MethodHandler, Responder, catch_panic, supervise};
use crate::shared::{Shared, with_decoding_node};
#[cfg(feature = "opentelemetry")]
use crate::trace::otel;
use crate::util::handoff;
use crate::wire::{CallSchema, CallStatus, Cause, Explanation};

impl Node {
    /// Serves a method until [`ServiceHandle::stop`] is called or the node shuts down.
    ///
    /// The handler of each call runs concurrently with others. It is dropped when the caller cancels the call, at the
    /// deadline, and when the session with the caller ends. A panic of the handler only fails its own call.
    /// [`CallContext::current`](crate::CallContext::current) returns the caller, the deadline and the trace context.
    /// Calls and messages of the handler inherit its deadline and trace context; for tasks that it spawns, use
    /// [`CallContext::scope`](crate::CallContext::scope).
    ///
    /// A handler must not block its thread, so give such work to [`tokio::task::spawn_blocking`]. A handler starts in
    /// the task that reads the calls of its caller, and moves to a task of its own when it first waits. A single
    /// `yield_now` does not count as a wait. Until then, the handler delays other calls from the same node, and must
    /// not wait for a response from that node with `block_on`. If the handlers of a method are often slow before their
    /// first wait, the node starts them in tasks of their own for a while.
    ///
    /// The number of running handlers is limited by [`Config::max_handlers`](crate::Config::max_handlers), and per peer
    /// by [`RpcConfig::max_handlers_per_peer`](crate::config::RpcConfig::max_handlers_per_peer). Their requests can
    /// take up to [`RpcConfig::max_request_bytes`](crate::config::RpcConfig::max_request_bytes) bytes. Calls beyond
    /// these limits fail with [`CallError::Overloaded`](crate::error::CallError::Overloaded).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), distribute::Error> {
    /// use distribute::{Cookie, Method, Node};
    ///
    /// const LENGTH: Method<String, u64> = Method::new("text.length");
    ///
    /// let node = Node::member("here@127.0.0.1:0", Cookie::generate()).start().await?;
    /// node.handle(LENGTH, |text| async move { text.len() as u64 })?;
    /// assert_eq!(node.call(node.name(), LENGTH, "seven".into()).await?, 5);
    /// # node.shutdown().await;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`RegistryError::MethodTaken`] if the node already serves a method with this name, and
    /// [`RegistryError::Shutdown`] if it has shut down.
    #[doc(alias = "serve")]
    pub fn handle<Q, R, F, Fut>(&self, method: Method<Q, R>, handler: F) -> Result<ServiceHandle, RegistryError>
    where
        Q: Message,
        R: Message,
        F: Fn(Q) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = R> + Send + 'static,
    {
        register(self.shared(), method.name(), types(method.coders()), unary(method.coders(), handler))
    }

    /// Serves a method with a synchronous handler, which always runs in the task that reads the request. This saves the
    /// future of each call.
    ///
    /// Use it for short operations such as lookups, counters, or sending to a channel. While the handler runs, nothing
    /// else is read from the node of the caller. It must therefore not block, or compute for more than a few
    /// microseconds. It cannot be cancelled. Otherwise it behaves like [`handle`](Self::handle).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), distribute::Error> {
    /// use std::sync::atomic::{AtomicU64, Ordering};
    /// use distribute::{Cookie, Method, Node};
    ///
    /// const NEXT: Method<(), u64> = Method::new("next");
    ///
    /// let node = Node::member("here@127.0.0.1:0", Cookie::generate()).start().await?;
    /// let next = AtomicU64::new(0);
    /// node.handle_inline(NEXT, move |()| next.fetch_add(1, Ordering::Relaxed))?;
    /// assert_eq!(node.call(node.name(), NEXT, ()).await?, 0);
    /// # node.shutdown().await;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`RegistryError::MethodTaken`] if the node already serves a method with this name, and
    /// [`RegistryError::Shutdown`] if it has shut down.
    pub fn handle_inline<Q, R, F>(&self, method: Method<Q, R>, handler: F) -> Result<ServiceHandle, RegistryError>
    where
        Q: Message,
        R: Message,
        F: Fn(Q) -> R + Send + Sync + 'static,
    {
        register(
            self.shared(),
            method.name(),
            types(method.coders()),
            Arc::new(Inline { handler, coders: method.coders() }),
        )
    }
}

/// Returns the types of the request and of the response.
pub(super) fn types<Q, R>((request, response): Coders<Q, R>) -> [TypeInfo; 2] {
    [request.kind, response.kind]
}

/// Serves a method.
pub(super) fn register(
    shared: &Arc<Shared>,
    name: &str,
    types: [TypeInfo; 2],
    handler: Arc<dyn MethodHandler>,
) -> Result<ServiceHandle, RegistryError> {
    if shared.is_closing() {
        return Err(RegistryError::Shutdown);
    }
    let name = name.to_owned();
    match shared.methods.serve(&name, types, handler) {
        Some(id) => Ok(ServiceHandle::new(shared, vec![(name, id)])),
        None => Err(RegistryError::MethodTaken(name)),
    }
}

/// Returns the handler of a method with one response.
pub(super) fn unary<Q, R, F, Fut>(coders: Coders<Q, R>, handler: F) -> Arc<dyn MethodHandler>
where
    Q: Send + 'static,
    R: Send + 'static,
    F: Fn(Q) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = R> + Send + 'static,
{
    supervised(Box::new(Unary { handler, coders }))
}

/// Handler of a method with one response.
struct Unary<F, Q, R> {
    handler: F,
    coders: Coders<Q, R>,
}

/// The part of a handler that depends on its types.
trait Respond: Send + Sync {
    /// Decodes the request, calls the function of the user, and encodes its response.
    fn respond<'a>(
        &'a self,
        reply: &'a Responder,
        call: &'a CallState,
        schema: &CallSchema,
        body: Bytes,
    ) -> Result<Responding<'a>, CallStatus>;
}

/// An encoded response, and whether it reports a failure.
pub(super) type Responded = Result<(EncodedValue, Verdict), CallStatus>;

type Responding<'a> = Pin<Box<dyn Future<Output = Responded> + Send + 'a>>;

impl<Q, R, F, Fut> Respond for Unary<F, Q, R>
where
    Q: Send + 'static,
    R: Send + 'static,
    F: Fn(Q) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = R> + Send + 'static,
{
    fn respond<'a>(
        &'a self,
        reply: &'a Responder,
        call: &'a CallState,
        schema: &CallSchema,
        body: Bytes,
    ) -> Result<Responding<'a>, CallStatus> {
        let request = decode_request(reply, call, &self.coders, schema, body)?;
        Ok(Box::pin(async move {
            let response = (self.handler)(request).await;
            encoded(reply, call, &self.coders.1, response)
        }))
    }
}

/// Supervises the handlers of all methods with one response.
struct RawUnary(Box<dyn Respond>);

fn supervised(handler: Box<dyn Respond>) -> Arc<dyn MethodHandler> {
    Arc::new(RawUnary(handler))
}

impl MethodHandler for RawUnary {
    fn handle(self: Arc<Self>, request: HandlerRequest, reply: Responder) -> Option<HandlerFuture> {
        Some(Box::pin(async move {
            let over = EndGuard(request.call.clone());
            let span = span(&request);
            // As the output of `work`, the response would be copied by each of the enclosing futures.
            let mut response = Err(CallStatus::Cancelled);
            let outcome = {
                let HandlerRequest { call, call_schema, body, .. } = request;
                let work = CallScope::of(call).run(async {
                    response = self.0.respond(&reply, &over.0, &call_schema, body)?.await;
                    Ok(())
                });
                supervise(pin!(work.instrument(span.clone())), &over.0).await
            };
            if let Err(status) = outcome {
                response = Err(status);
            }
            if let Some(sending) = finish(reply, over, span, response) {
                sending.await;
            }
        }))
    }
}

/// Ends a call with the result of its handler. Returns a future if the response is large, or must wait for buffer space.
#[inline]
fn finish(reply: Responder, over: EndGuard, span: Span, response: Responded) -> Option<HandlerFuture> {
    // A reader writes the responses of its batch. Other open calls may share the packet, so their writer must wait.
    if is_in_batch() || reply.session().is_none_or(|session| session.calls().open() != 1) {
        return send_result(reply, over, span, response);
    }
    // The writer runs after the call has released its place within the limits, which the next call may need.
    handoff::then_poll_woken(move || {
        handoff::set_direct(true);
        send_result(reply, over, span, response)
    })
}

#[inline]
fn send_result(reply: Responder, over: EndGuard, span: Span, response: Responded) -> Option<HandlerFuture> {
    let outcome = match response {
        Ok((ref content, verdict)) if reply.send_now(content, verdict) => Ok(()),
        Ok((content, _)) => return Some(send_later(reply, over, span, content)),
        Err(status) => Err(status),
    };
    end(&reply, &span, outcome);
    None
}

fn send_later(reply: Responder, over: EndGuard, span: Span, response: EncodedValue) -> HandlerFuture {
    Box::pin(async move {
        let sending = async {
            reply.send(response).await;
            Ok(())
        };
        let outcome = supervise(pin!(sending.instrument(span.clone())), &over.0).await;
        end(&reply, &span, outcome);
    })
}

/// Handler that runs in the task that receives the request.
struct Inline<F, Q, R> {
    handler: F,
    coders: Coders<Q, R>,
}

impl<Q, R, F> MethodHandler for Inline<F, Q, R>
where
    Q: Send + 'static,
    R: Send + 'static,
    F: Fn(Q) -> R + Send + Sync + 'static,
{
    fn handle(self: Arc<Self>, request: HandlerRequest, reply: Responder) -> Option<HandlerFuture> {
        run_inline(request, reply, &|reply, call, call_schema, body| {
            let request = decode_request(reply, call, &self.coders, call_schema, body)?;
            encoded(reply, call, &self.coders.1, (self.handler)(request))
        })
    }
}

fn run_inline(
    request: HandlerRequest,
    reply: Responder,
    respond: &dyn Fn(&Responder, &CallState, &CallSchema, Bytes) -> Responded,
) -> Option<HandlerFuture> {
    let over = EndGuard(request.call.clone());
    let span = span(&request);
    let HandlerRequest { call, call_schema, body, .. } = request;
    let handle = || respond(&reply, &over.0, &call_schema, body);
    let response = span.in_scope(|| CallScope::of(call).enter(|| catch_panic(handle)));
    finish(reply, over, span, response)
}

/// Encodes a response, and returns whether it is a failure.
pub(super) fn encoded<R>(reply: &Responder, call: &CallState, coder: &Coder<R>, response: R) -> Responded {
    let verdict = if (coder.is_failure)(&response) { Verdict::Failure } else { Verdict::Success };
    let _format = reply.select_format();
    check_encoded(reply, call, coder.encode(response), verdict)
}

fn check_encoded(
    reply: &Responder,
    call: &CallState,
    content: Result<EncodedValue, CodecError>,
    verdict: Verdict,
) -> Responded {
    #[cfg(feature = "opentelemetry")]
    if verdict == Verdict::Failure || content.is_err() {
        otel::set_error(&Span::current(), &format_args!("Err"));
    }
    content.map(|content| (content, verdict)).map_err(|error| {
        // The caller gets this status only if there is no buffer space for the explanation.
        reply.explain(CallStatus::Panicked, unencodable(reply, &call.caller, &error));
        CallStatus::Cancelled
    })
}

/// Logs why a response cannot be encoded.
#[cold]
pub(super) fn unencodable(reply: &Responder, caller: &NodeId, error: &CodecError) -> Explanation {
    reply.shared().event_log.unencodable_response(caller, &error.without_values());
    Explanation::new(Cause::Unencodable, &error.to_string())
}

/// Returns the span of a handler. It has no parent span, because it belongs to the trace of the caller.
pub(super) fn span(request: &HandlerRequest) -> Span {
    let HandlerRequest { call, call_schema, .. } = request;
    let method = call_schema.method.as_str();
    let caller = &call.caller;
    #[cfg(feature = "opentelemetry")]
    if call.trace.is_none() && method.starts_with("distribute.") {
        let span = tracing::debug_span!(target: target::CALL, parent: None, "call", method, %caller, outcome = Empty);
        otel::hide(&span);
        return span;
    }
    let trace_id = call.trace.map(|trace| tracing::field::display(trace.trace_id()));
    let span = tracing::info_span!(
        target: target::CALL,
        parent: None,
        "call",
        method,
        %caller,
        trace_id,
        key = Empty,
        outcome = Empty,
        otel.name = cfg!(feature = "opentelemetry").then_some(method),
        otel.kind = cfg!(feature = "opentelemetry").then_some("server"),
    );
    #[cfg(feature = "opentelemetry")]
    otel::start_call(&span, method, call.trace);
    span
}

/// Ends a call after its handler has completed, and records the outcome.
pub(super) fn end(reply: &Responder, span: &Span, outcome: Result<(), CallStatus>) {
    let status = outcome.err().unwrap_or(CallStatus::Ok);
    if !span.is_disabled() {
        span.record("outcome", tracing::field::debug(status));
        #[cfg(feature = "opentelemetry")]
        {
            otel::set_outcome(span, &status);
            if !matches!(status, CallStatus::Ok | CallStatus::Cancelled) {
                otel::set_error(span, &status);
            }
        }
    }
    if status == CallStatus::Panicked {
        span.in_scope(|| reply.shared().event_log.handler_panicked());
    }
    reply.end(status);
}

/// Decodes the request of a call, and drops the encoded one, which may keep the buffer of a packet.
pub(super) fn decode_request<Q, R>(
    reply: &Responder,
    call: &CallState,
    (request, response): &Coders<Q, R>,
    call_schema: &CallSchema,
    body: Bytes,
) -> Result<Q, CallStatus> {
    request.decode.run(|slot| read_request(reply, call, [request.kind, response.kind], call_schema, body, slot))
}

fn read_request(
    reply: &Responder,
    call: &CallState,
    [request, response]: [TypeInfo; 2],
    call_schema: &CallSchema,
    body: Bytes,
    slot: &mut dyn Slot,
) -> Result<(), CallStatus> {
    let decoded = with_decoding_node(reply.shared(), || read(&call_schema.schema, request, body.clone(), slot));
    let unread = Unread { sent: &call_schema.schema, own: request, body: &body, slot };
    decoded.map_err(|error| reject_request(reply, call, call_schema, unread, &error))?;
    match call_schema.response.as_ref().map(|expected| check_response(expected, response)) {
        Some(Err(error)) => Err(reject_response(reply, call, call_schema, &error)),
        _ => Ok(()),
    }
}

/// Reports a call whose types do not fit to the log and to the health.
pub(super) fn report_undecodable(shared: &Shared, call: &CallState, call_schema: &CallSchema, reason: Reason<'_>) {
    let method = &call_schema.method;
    let reason = LazyCell::new(reason);
    shared.event_log.undecodable_request(&call.caller, method, &mut || reason.clone());
    // A person has typed the requests of the tool.
    if !call_schema.wants_names() {
        shared.record_type_fault(&format_args!("a call of `{}`", method.escape_debug()), &mut || reason.clone());
    }
}

/// Logs why a request cannot be decoded, and tells the caller.
#[cold]
fn reject_request(
    reply: &Responder,
    call: &CallState,
    call_schema: &CallSchema,
    mut unread: Unread<'_>,
    error: &CodecError,
) -> CallStatus {
    let Unread { sent, own, .. } = unread;
    report_undecodable(reply.shared(), call, call_schema, &mut || {
        let cause = unread.cause(error);
        format!(
            "cannot read {:?} version {} as {:?} version {}: {cause}",
            sent.tag, sent.version, own.schema.tag, own.schema.version
        )
    });
    reply.report_if_cast(&call_schema.method);
    match Refusal::of(error, sent, own) {
        Refusal::OtherType => {
            reply.reject_type(own);
            return CallStatus::TypeMismatch;
        }
        Refusal::Incompatible(reason) => {
            reply.explain(CallStatus::BadRequest, Explanation::new(Cause::Incompatible, &reason))
        }
        Refusal::Malformed if call_schema.wants_names() => {
            reply.explain(CallStatus::BadRequest, Explanation::new(Cause::Incompatible, &error.to_string()))
        }
        Refusal::Malformed => {}
    }
    CallStatus::BadRequest
}

/// Ends a call before its handler, because the caller could not read the response.
#[cold]
fn reject_response(reply: &Responder, call: &CallState, call_schema: &CallSchema, error: &CodecError) -> CallStatus {
    let explanation = Explanation::new(Cause::Incompatible, &format!("caller cannot read the response: {error}"));
    report_undecodable(reply.shared(), call, call_schema, &mut || explanation.reason.clone());
    reply.explain(CallStatus::BadRequest, explanation);
    CallStatus::BadRequest
}
