//! Context of a call: its caller, deadline and trace, which nested calls inherit.

use std::fmt;
use std::future::Future;
use std::sync::Arc;

use tokio::time::Instant;

use crate::id::NodeId;
use crate::session::handlers::CallState;
use crate::shared::current::{self, CallScope};
use crate::trace::{TraceContext, TraceId};

/// The call that the current task handles. Cheap to clone, and can outlive the handler.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), distribute::Error> {
/// use distribute::{CallContext, Cookie, Method, Node};
///
/// const WHO: Method<(), String> = Method::new("who");
///
/// let node = Node::member("here@127.0.0.1:0", Cookie::generate()).start().await?;
/// node.handle(WHO, |()| async {
///     let call = CallContext::current().expect("a handler has a context");
///     call.caller().name().to_string()
/// })?;
/// assert_eq!(node.call(node.name(), WHO, ()).await?, node.name().to_string());
/// assert!(CallContext::current().is_none());
/// # node.shutdown().await;
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct CallContext {
    call: Arc<CallState>,
}

impl CallContext {
    #[cfg(feature = "tower")]
    pub(super) fn new(call: Arc<CallState>) -> Self {
        Self { call }
    }

    /// Returns the call that this task handles. Returns `None` outside of a handler, and in tasks that a handler has
    /// spawned without [`scope`](Self::scope).
    #[inline]
    pub fn current() -> Option<Self> {
        let call = current::call()?;
        Some(Self { call })
    }

    /// Returns the node id of the caller.
    ///
    /// Every caller is an authenticated member of the cluster. Its name is only proved if the cluster uses certificates
    /// of a PKI that contain node names. With a cookie alone, any member can create a certificate for any name.
    pub fn caller(&self) -> &NodeId {
        &self.call.caller
    }

    /// Returns whether the caller is this node.
    pub fn is_local(&self) -> bool {
        self.call.is_local
    }

    /// Returns the deadline of the call, at which the handler is dropped. For streaming calls without a deadline, it is
    /// one year after the start.
    pub fn deadline(&self) -> Instant {
        self.call.deadline
    }

    /// Returns the trace context of the call.
    pub fn trace(&self) -> Option<TraceContext> {
        self.call.trace
    }

    /// Returns whether the call has ended. See [`CallContext::cancelled`].
    pub fn is_cancelled(&self) -> bool {
        self.call.is_over()
    }

    /// Waits until the call has ended: the caller cancelled it, the deadline passed, the session ended, or the handler
    /// returned.
    ///
    /// The handler itself does not need this function, because it is dropped when the call ends. Use it in tasks that
    /// the handler spawns.
    ///
    /// # Cancel safety
    /// This function can be called again after its future was dropped.
    #[doc(alias = "token")]
    pub fn cancelled(&self) -> impl Future<Output = ()> + Send + 'static {
        let call = self.call.clone();
        async move {
            tokio::task::consume_budget().await;
            call.over().await;
        }
    }

    /// Runs a future as part of this call, so that its calls inherit the deadline and the trace context.
    ///
    /// This is only needed for tasks that a handler spawns. The handler itself already runs within its call.
    pub fn scope<F: Future>(&self, future: F) -> impl Future<Output = F::Output> + use<F> {
        CallScope::of(self.call.clone()).run(future)
    }
}

impl fmt::Debug for CallContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CallContext")
            .field("caller", self.caller())
            .field("deadline", &self.deadline())
            .field("trace", &self.trace())
            .finish()
    }
}

/// Marks the call as ended when dropped.
#[derive(Debug)]
pub(super) struct EndGuard(pub(super) Arc<CallState>);

impl Drop for EndGuard {
    fn drop(&mut self) {
        self.0.end();
    }
}

impl TraceContext {
    /// Runs a future within this trace context, which is attached to the messages and calls of the future.
    ///
    /// Handlers already run within the trace context of their call. Tasks that the future spawns do not inherit it.
    pub fn scope<F: Future>(self, future: F) -> impl Future<Output = F::Output> {
        CallScope::with_trace(self).run(future)
    }

    /// Returns the trace context of the current task: that of the call it handles, or of the enclosing
    /// [`scope`](Self::scope). With the feature `opentelemetry` it is that of the current span, unless these have another
    /// trace id.
    #[inline]
    pub fn current() -> Option<Self> {
        let trace = current::trace();
        #[cfg(feature = "opentelemetry")]
        let trace = crate::trace::otel::current(trace);
        trace
    }
}

impl TraceId {
    /// Returns the trace id of the current task: that of the call it handles, or of the enclosing scope.
    #[inline]
    pub fn current() -> Option<Self> {
        TraceContext::current().map(|trace| trace.trace_id())
    }

    /// Runs a future with this trace id, which is attached to the messages and calls of the future. See also
    /// [`TraceContext::scope`].
    ///
    /// If the current trace context has this id, it is continued. Otherwise a new one is started, whose `traceparent`
    /// is marked as not sampled. With the feature `opentelemetry`, it is sampled like the current span, or else like a new,
    /// empty span named `scope`. Tasks that the future spawns do not inherit it.
    pub fn scope<F: Future>(self, future: F) -> impl Future<Output = F::Output> {
        let current = TraceContext::current().filter(|trace| trace.trace_id() == self);
        current.unwrap_or_else(|| self.begin()).scope(future)
    }
}
