//! Errors of calls.

mod sent;

use std::time::Duration;

use crate::error::{CodecError, Effect, SendError};
use crate::id::{MailboxId, NodeId};

/// A call to a method or a mailbox has no response.
///
/// [`effect`](Self::effect) tells whether the handler ran, or the mailbox received the request:
///
/// ```
/// use distribute::error::CallError;
/// use distribute::Effect;
///
/// assert_eq!(CallError::Overloaded.effect(), Effect::NotDone);
/// assert_eq!(CallError::Panicked.effect(), Effect::Unknown);
/// ```
///
/// # Returning the error of a call
/// `CallError` implements serde's traits, so a method can return it inside an error of your own. Its text and its
/// effect arrive at the caller. Variants with a cause, such as `NotSent`, arrive as [`Forwarded`](Self::Forwarded). The
/// effect is still that of the inner call, so it says nothing about other work that your method has done.
///
/// ```
/// use distribute::error::CallError;
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Debug, Serialize, Deserialize, thiserror::Error)]
/// enum OrderError {
///     #[error("sold out")]
///     SoldOut,
///     #[error("cannot charge the account")]
///     Payment(#[from] CallError),
/// }
///
/// #[distribute::service]
/// trait Orders {
///     async fn place(&self, item: String) -> Result<u64, OrderError>;
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CallError {
    /// The request was not sent, or not in time, or its mailbox closed without reading it. Effect: `NotDone`.
    #[error("request was not sent")]
    NotSent(#[from] SendError),
    /// Too many calls are pending on this node, too many handlers run on the callee, middleware of the callee failed
    /// before the handler, or an actor skipped the call because its reply would be late. Effect: `NotDone`.
    #[error("caller or callee is overloaded, or middleware of the callee rejected the call")]
    Overloaded,
    /// The callee is draining or shutting down. Effect: `NotDone`.
    #[error("callee is draining or shutting down")]
    ShuttingDown,
    /// The callee does not serve the method. Effect: `NotDone`.
    #[error("callee does not serve method {0:?}")]
    #[doc(alias = "undef")]
    NoSuchMethod(String),
    /// The method or mailbox takes another request type on the callee, or another version of it. Effect: `NotDone`.
    #[error("method {method:?} takes {found:?}, not {expected:?}")]
    TypeMismatch {
        /// Name of the method, or tag of the message for a call to a mailbox.
        method: String,
        /// Tag of the request, with its version if only that differs.
        expected: String,
        /// Tag that the callee accepts, with its version if only that differs.
        found: String,
    },
    /// The requests or the responses of the method are a stream on one side, but not on the other. Effect: `NotDone`.
    #[error("caller and callee disagree on whether method {0:?} takes or returns a stream")]
    StreamMismatch(String),
    /// The callee could not decode the request. Effect: `NotDone`.
    ///
    /// The callee does not send the reason, but logs it in the event `undecodable request`, with the caller, the method
    /// and both types. For a mailbox, the event is `undecodable message`. The command `distribute events` also shows
    /// them.
    ///
    /// Usually the code of the type has rejected the value, as `try_from` and `untagged` can. The value may also exceed
    /// a [limit](crate::Message#limits), or the two nodes may have different definitions of a type [without a
    /// shape](crate::Message#values-without-a-shape).
    #[error(
        "callee could not decode the request; its log event `undecodable request` or `undecodable message` has the reason"
    )]
    BadRequest,
    /// The callee denies the method to this caller. Effect: `NotDone`.
    ///
    /// The cause is a middleware of the callee, or the credential of a guest. That must list the method under `call` if
    /// the guest is the caller, and under `serve` if it is the callee.
    #[error("callee denies method {0:?} to this node; check its middleware, or the credential if either is a guest")]
    PermissionDenied(String),
    /// The request was sent, but no response arrived in time. A handler is cancelled, a mailbox may still receive the
    /// request, and a late response is dropped. Effect: `Unknown`.
    ///
    /// For a stream, the duration is the limit for one response or for all of them, whichever ended first.
    #[error("no response within {0:?}")]
    Timeout(Duration),
    /// The session ended before the response. Effect: `Unknown`.
    #[error("session with {0} ended before the response")]
    #[doc(alias = "noconnection")]
    Disconnected(NodeId),
    /// The mailbox closed before the reply, and may have read the request. Effect: `Unknown`.
    #[error("mailbox {0} closed before the reply")]
    #[doc(alias = "noproc")]
    MailboxClosed(MailboxId),
    /// The handler panicked, and may have done a part of its work. Effect: `Unknown`.
    #[error("handler panicked")]
    Panicked,
    /// The callee or its middleware ended the call without a response, or the runtime of a node has stopped. The
    /// handler may have done a part of its work. Effect: `Unknown`.
    #[error("call was cancelled before its response")]
    Cancelled,
    /// The response cannot be decoded, for example because it has another type. The source of the error has the
    /// details, such as the path of the field. Effect: `Done`.
    #[error("cannot decode the response to {method:?}")]
    BadResponse {
        /// Name of the method, or tag of the message for a call to a mailbox.
        method: String,
        /// Reason.
        source: CodecError,
    },
    /// The response is too large, or the handler of a stream returned after such a response. Effect: `Done`.
    ///
    /// The limit is the [`max_message_size`](crate::Config::max_message_size) of both nodes.
    #[error("response is too large")]
    ResponseTooLarge,
    /// The receiver of a call to a mailbox dropped the [`ReplyTo`](crate::ReplyTo) without a reply. Effect: `Unknown`.
    #[error("receiver dropped the call without a reply")]
    NoReply,
    /// The caller and the callee define a type differently, so that the callee cannot read this request, or the caller
    /// could not read the response. Effect: `NotDone`.
    ///
    /// A service checks the type of the response before it runs the handler, and rejects the call if the caller could
    /// read none of its responses apart from `Err`. If the response only has another tag or version, it rejects only
    /// calls to a group, which can go on to another member. All other unreadable responses, and all unreadable replies
    /// of actors, fail with [`BadResponse`](Self::BadResponse) after the handler has run.
    #[error("caller and callee of {method:?} have incompatible types: {reason}")]
    #[non_exhaustive]
    Incompatible {
        /// Name of the method, or tag of the message for a call to a mailbox.
        method: String,
        /// The path and both types, such as `Order.items[].price: expected u64, found string`. The reader's is first.
        reason: String,
    },
    /// The handler ran, but the callee cannot encode its response. Effect: `Done`.
    #[error("callee cannot encode the response to {method:?}: {reason}")]
    #[non_exhaustive]
    UnencodableResponse {
        /// Name of the method, or tag of the message for a call to a mailbox.
        method: String,
        /// The type of the response and the cause.
        reason: String,
    },
    /// A stream of the call broke off: its handler returned an error or did not finish it, or the handler could not decode a
    /// streamed request. Effect: `Unknown`.
    #[error("stream of {method:?} broke off: {reason}")]
    #[non_exhaustive]
    StreamInterrupted {
        /// Name of the method.
        method: String,
        /// The cause.
        reason: String,
    },
    /// The callee has stopped in order before the end of a stream. Its handler returned an error during the
    /// [drain](crate::rpc::StreamSender::draining), or did not finish in time. Effect: `Unknown`.
    #[error("callee has stopped in order before the end of the stream of {method:?}: {reason}")]
    #[non_exhaustive]
    Stopped {
        /// Name of the method.
        method: String,
        /// The error of the handler, or another cause.
        reason: String,
    },
    /// A layer above the node, such as the host of an entity, did not run the method. Effect: `NotDone`.
    #[error("call to {method:?} was refused: {reason}")]
    Refused {
        /// Name of the method.
        method: String,
        /// The cause.
        reason: String,
        /// Whether a retry would fail for the same reason.
        is_permanent: bool,
    },
    /// A layer above the node, such as the host of an entity, started the method, but could not complete the call.
    /// Effect: `Unknown`.
    #[error("call to {method:?} was aborted: {reason}")]
    Aborted {
        /// Name of the method.
        method: String,
        /// The cause.
        reason: String,
    },
    /// An error that was read through serde, usually as a part of a response, and whose variant is not kept. These are kept:
    /// all without data, `NoSuchMethod`, `PermissionDenied`, `Timeout`, `Disconnected`, `Refused` and `Aborted`.
    #[error("{reason}")]
    #[non_exhaustive]
    Forwarded {
        /// Text of the error with its causes.
        reason: String,
        /// Its effect.
        effect: Effect,
        /// Whether it is permanent.
        is_permanent: bool,
    },
}

/// The streamed requests of a call are incomplete. Effect: `Unknown`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RequestStreamError {
    /// The call has ended: the caller cancelled it, its deadline passed, its session ended, or its handler returned.
    #[error("call ended before its streamed requests were complete")]
    Interrupted,
    /// A request cannot be decoded. The caller gets [`CallError::StreamInterrupted`] instead of the response.
    #[error("cannot decode a streamed request")]
    Undecodable(#[source] CodecError),
}

retryable!(RequestStreamError { unknown: _, permanent: Self::Undecodable(_) });

retryable!(CallError {
    unknown: Self::Timeout(_)
        | Self::Disconnected(_)
        | Self::MailboxClosed(_)
        | Self::Panicked
        | Self::Cancelled
        | Self::NoReply
        | Self::Aborted { .. }
        | Self::Forwarded { effect: Effect::Unknown, .. }
        | Self::Stopped { .. }
        | Self::StreamInterrupted { .. },
    done: Self::BadResponse { .. }
        | Self::ResponseTooLarge
        | Self::UnencodableResponse { .. }
        | Self::Forwarded { effect: Effect::Done, .. },
    permanent: Self::TypeMismatch { .. }
        | Self::Incompatible { .. }
        | Self::StreamMismatch(_)
        | Self::BadRequest
        | Self::Refused { is_permanent: true, .. }
        | Self::Forwarded { is_permanent: true, .. }
        | Self::PermissionDenied(_),
    Self::NotSent(error) if error.is_permanent()
});

impl From<CodecError> for CallError {
    /// The request cannot be encoded.
    fn from(error: CodecError) -> Self {
        Self::NotSent(error.into())
    }
}
