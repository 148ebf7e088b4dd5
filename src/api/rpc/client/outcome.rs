//! Results of calls: decoding of responses, conversions to [`CallError`], and their counters.

use std::ops::Deref;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;

use crate::api::message::coder::Coder;
use crate::api::message::reading::{Slot, cause, read};
use crate::codec::Format;
use crate::error::{CallError, CodecError, SendError};
use crate::id::{NodeId, NodeName};
use crate::session::calls::items::CallEnd;
use crate::session::schemas::TypeInfo;
use crate::session::traffic::CallCounters;
use crate::shared::method_stats::Verdict;
use crate::shared::{Shared, with_decoding_node};
use crate::util::sync::lock;
use crate::wire::{self, CallSchema, CallStatus, Explanation, Schema};

/// Future of the part of a call that has no type parameters. An `async fn` would be compiled in each crate that awaits it.
pub(super) type RawFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Decodes and keeps the response of a call. Each attempt does that, because its verdict affects the load balancing.
pub(super) trait Decoder: Sync {
    fn decode(
        &self,
        shared: &Arc<Shared>,
        method: &str,
        schema: &CallSchema,
        body: Bytes,
    ) -> Result<Verdict, CallError>;
}

/// The [`Decoder`] of a type. It keeps the first response.
pub(super) struct Response<R> {
    coder: Coder<R>,
    value: Mutex<Option<R>>,
}

impl<R> Response<R> {
    pub(super) fn new(coder: Coder<R>) -> Self {
        Self { coder, value: Mutex::new(None) }
    }

    pub(super) fn take(&self) -> Option<R> {
        lock(&self.value).take()
    }

    /// Returns the response of a call that has succeeded.
    pub(super) fn of_success(&mut self) -> R {
        let value = self.value.get_mut().unwrap_or_else(PoisonError::into_inner);
        value.take().expect("a call succeeds after it has decoded its response")
    }
}

impl<R: Send> Decoder for Response<R> {
    fn decode(
        &self,
        shared: &Arc<Shared>,
        method: &str,
        schema: &CallSchema,
        body: Bytes,
    ) -> Result<Verdict, CallError> {
        let value = decode_response(shared, method, &self.coder, schema, body)?;
        let verdict = if (self.coder.is_failure)(&value) { Verdict::Failure } else { Verdict::Success };
        lock(&self.value).get_or_insert(value);
        Ok(verdict)
    }
}

/// Counts a call of any kind once, with all of its attempts. A drop without a result counts as cancelled.
pub(super) struct CallTally<S: Deref<Target = Shared>>(Option<S>);

impl<S: Deref<Target = Shared>> CallTally<S> {
    pub(super) fn start(shared: S) -> Self {
        CallCounters::count(&shared.counters.made);
        Self(Some(shared))
    }

    pub(super) fn end<T>(mut self, result: Result<T, CallError>) -> Result<T, CallError> {
        if let Some(shared) = self.0.take() {
            CallCounters::count(match &result {
                Ok(_) => &shared.counters.answered,
                Err(CallError::Timeout(_)) => &shared.counters.timed_out,
                Err(_) => &shared.counters.failed,
            });
        }
        result
    }
}

impl<S: Deref<Target = Shared>> Drop for CallTally<S> {
    fn drop(&mut self) {
        if let Some(shared) = &self.0 {
            CallCounters::count(&shared.counters.given_up);
        }
    }
}

/// Reason why an attempt has failed.
pub(super) enum Failure {
    Call(CallError),
    /// This node has too many pending calls to the callee, which is no fault of that one.
    PeerLimit,
    /// This node has too many pending calls to all callees.
    NodeLimit,
}

impl From<CallError> for Failure {
    fn from(error: CallError) -> Self {
        Self::Call(error)
    }
}

impl From<SendError> for Failure {
    fn from(error: SendError) -> Self {
        Self::Call(error.into())
    }
}

impl Failure {
    pub(super) fn into_error(self) -> CallError {
        match self {
            Self::Call(error) => error,
            Self::PeerLimit | Self::NodeLimit => CallError::Overloaded,
        }
    }
}

/// Converts the error of an unreachable node. No node serves a method whose name is too long to be sent.
pub(super) fn cast_error(error: CallError) -> SendError {
    match error {
        CallError::NotSent(error) => error,
        CallError::PermissionDenied(method) => SendError::PermissionDenied(method),
        other => SendError::Codec(CodecError::encode(other)),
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
        CallEnd::TypeMismatch(call_schema) => type_mismatch(method, request, &call_schema.schema),
        CallEnd::Explained(explanation) => explained(method, explanation),
        CallEnd::SessionEnded => CallError::Disconnected(callee.clone()),
        CallEnd::Unsent => SendError::NotConnected { node: callee.name().clone(), source: None }.into(),
    }
}

pub(super) fn explained(method: &str, explanation: Explanation) -> CallError {
    if let Some(reason) = explanation.of_stop() {
        return CallError::Stopped { method: method.to_owned(), reason: reason.to_owned() };
    }
    let Explanation { cause, reason } = explanation;
    match cause {
        wire::Cause::Incompatible => CallError::Incompatible { method: method.to_owned(), reason },
        wire::Cause::Unencodable => CallError::UnencodableResponse { method: method.to_owned(), reason },
        wire::Cause::Interrupted => CallError::StreamInterrupted { method: method.to_owned(), reason },
    }
}

/// Returns the error for a request that was not sent before the timeout.
pub(crate) fn unsent(shared: &Shared, node: &NodeName, timeout: Duration) -> SendError {
    if shared.with_id(|own| own.name() == node) || shared.is_connected(node) {
        // There is a connection, so the mailbox or the send buffer is full.
        return SendError::Timeout(timeout);
    }
    SendError::NotConnected { node: node.clone(), source: Some(shared.timeout_error(node, timeout)) }
}

pub(super) fn decode_response<R>(
    shared: &Arc<Shared>,
    method: &str,
    coder: &Coder<R>,
    call_schema: &CallSchema,
    body: Bytes,
) -> Result<R, CallError> {
    coder.decode.run(|slot| read_response(shared, method, coder.kind, call_schema, body, slot))
}

fn read_response(
    shared: &Arc<Shared>,
    method: &str,
    own: TypeInfo,
    call_schema: &CallSchema,
    body: Bytes,
    slot: &mut dyn Slot,
) -> Result<(), CallError> {
    with_decoding_node(shared, || read(&call_schema.schema, own, body, slot)).map_err(|source| {
        shared.record_type_fault(&format_args!("a response of `{}`", method.escape_debug()), &mut || cause(&source));
        CallError::BadResponse { method: method.to_owned(), source }
    })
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
