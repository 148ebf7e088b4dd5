//! Calls to methods and mailboxes.

mod bytes;
pub(crate) mod client;
mod destination;
mod method;
pub(crate) mod server;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

pub use self::bytes::{ByteReader, ByteWriter};
pub use self::client::actor_client::ActorDestination;
pub use self::client::call::Call;
pub use self::client::mailbox_call::MailboxCall;
pub(crate) use self::client::mailbox_call::{MailboxTarget, call_member};
pub use self::client::multicall::Multicall;
pub use self::client::request_stream::{BidiStreamingCall, ClientStreamingCall, RequestSender, ResponseFuture};
pub(crate) use self::client::send::StartedCall;
pub use self::client::stream::{ResponseStream, StreamingCall};
pub use self::destination::Destination;
use self::destination::IntoRoute;
use self::method::Coders;
pub use self::method::Method;
pub use self::server::context::CallContext;
pub use self::server::request_stream::RequestStream;
pub use self::server::service::{Serve, Service};
pub use self::server::service_handle::ServiceHandle;
pub use self::server::stream_sender::{StreamResult, StreamSender};
use crate::api::message::types::Message;
use crate::api::node::handle::Node;
use crate::config::LONGEST;
use crate::shared::Shared;
use crate::trace::TraceContext;

impl Node {
    /// Calls a method of a node. Await the returned [`Call`].
    ///
    /// The [`Destination`] is a node, the owner of a name, or a group. Without a session, the node is dialled. Calls to
    /// this node itself also work, and need no connection.
    pub fn call<Q: Message, R: Message>(&self, to: impl Destination, method: Method<Q, R>, request: Q) -> Call<Q, R> {
        Call::new(CallParts::new(self.shared(), method.coders(), method, request), to.into_route())
    }

    /// Calls a method that returns a stream of responses. Await the returned [`StreamingCall`], then read the
    /// [`ResponseStream`].
    pub fn call_stream<Q: Message, R: Message>(
        &self,
        to: impl Destination,
        method: Method<Q, R>,
        request: Q,
    ) -> StreamingCall<Q, R> {
        StreamingCall::new(CallParts::new(self.shared(), method.coders(), method, request), to.into_route())
    }

    /// Calls a method of several nodes at the same time. Await the returned [`Multicall`].
    pub fn multicall<Q: Message, R: Message>(
        &self,
        nodes: impl IntoIterator<Item = impl Destination>,
        method: Method<Q, R>,
        request: Q,
    ) -> Multicall<Q, R> {
        let targets = nodes.into_iter().map(IntoRoute::into_route).collect();
        Multicall::new(CallParts::new(self.shared(), method.coders(), method, request), targets)
    }
}

/// Common parts of all kinds of calls: everything except the destination.
struct CallParts<Q, R> {
    shared: Arc<Shared>,
    method: Method<Q, R>,
    coders: Coders<Q, R>,
    request: Q,
    options: CallOptions,
}

impl<Q, R> CallParts<Q, R> {
    fn new(shared: &Arc<Shared>, coders: Coders<Q, R>, method: Method<Q, R>, request: Q) -> Self {
        let options =
            CallOptions { timeout: shared.config.call_timeout, trace: None, is_idempotent: method.is_idempotent() };
        Self { shared: shared.clone(), method, coders, request, options }
    }

    fn debug<'a, 'f>(&self, f: &'a mut fmt::Formatter<'f>, name: &str) -> fmt::DebugStruct<'a, 'f> {
        let mut output = f.debug_struct(name);
        output.field("method", &self.method).field("options", &self.options);
        output
    }
}

/// Options of a call.
#[derive(Clone, Copy, Debug)]
struct CallOptions {
    timeout: Duration,
    /// `None` for the trace context of the current task.
    trace: Option<TraceContext>,
    is_idempotent: bool,
}

impl CallOptions {
    fn set_timeout(&mut self, timeout: Duration) {
        self.timeout = timeout.min(LONGEST);
    }
}

/// Returns statistics about the calls of a node.
pub(crate) fn stats(shared: &Shared) -> CallStats {
    let counters = &shared.counters;
    let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    let (handlers, handler_bytes) = shared.methods.load();
    CallStats {
        made: count(&counters.made),
        completed: count(&counters.answered),
        failed: count(&counters.failed),
        timed_out: count(&counters.timed_out),
        cancelled: count(&counters.given_up),
        late_responses: count(&counters.late),
        handled: count(&counters.served),
        overloaded: count(&counters.overloaded),
        rejected: count(&counters.rejected),
        casts: count(&counters.casts),
        failed_casts: count(&counters.casts_failed),
        pending: shared.sessions().iter().map(|session| session.calls().waiting()).sum(),
        pending_mailbox_calls: shared.pending_replies.waiting(),
        handlers,
        handler_bytes,
    }
}

/// Statistics about the calls of a node since its start. The last four fields are gauges, the others are counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CallStats {
    /// Calls made by this node, including streaming calls and calls to mailboxes. A call counts once, with all of its
    /// attempts and retries.
    pub made: u64,
    /// Calls in `made` that received a response, or the end of their stream.
    pub completed: u64,
    /// Calls in `made` that failed, except timeouts. This includes requests that were not sent, and undecodable responses.
    pub failed: u64,
    /// Calls in `made` that timed out.
    pub timed_out: u64,
    /// Calls in `made` that the caller cancelled.
    pub cancelled: u64,
    /// Responses, streamed responses and replies that arrived after their call had ended, and were dropped.
    pub late_responses: u64,
    /// Handlers started by this node.
    pub handled: u64,
    /// Calls and casts to this node that were rejected because of a limit.
    pub overloaded: u64,
    /// Calls and casts to this node that were rejected because the method is unknown or the node is shutting down.
    pub rejected: u64,
    /// Casts made by this node.
    pub casts: u64,
    /// Casts to this node that were rejected, or whose handlers did not complete.
    pub failed_casts: u64,
    /// Calls to other nodes that wait for a response.
    pub pending: usize,
    /// Calls to mailboxes that wait for a reply.
    pub pending_mailbox_calls: usize,
    /// Running handlers.
    pub handlers: usize,
    /// Size of the requests of running handlers, in bytes.
    pub handler_bytes: usize,
}
