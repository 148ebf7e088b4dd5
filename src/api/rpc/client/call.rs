//! Calls with one response, and calls without a response.

use std::fmt;
use std::future::{Future, IntoFuture};
use std::pin::Pin;
use std::time::Duration;

use tokio::task::coop::cooperative;

use super::outcome::Response;
use super::unary::RawCall;
use crate::api::retry::Retry;
use crate::api::rpc::CallParts;
use crate::api::rpc::destination::Route;
use crate::api::rpc::method::Coders;
use crate::error::{CallError, CodecError, SendError};
use crate::id::NodeName;
use crate::session::calls::EncodedValue;
use crate::trace::TraceContext;
use crate::wire::ExpectedResponse;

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
/// let node = Node::member("here@127.0.0.1:0", Cookie::generate()).start().await?;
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
    raw: RawCall,
    coders: Coders<Q, R>,
    request: Q,
}

impl<Q, R> Call<Q, R> {
    pub(in crate::api::rpc) fn new(parts: CallParts<Q, R>, to: Route) -> Self {
        let CallParts { shared, method, coders, request, options } = parts;
        let raw = RawCall { shared, to, method: method.into_label(), options, retry: None };
        Self { raw, coders, request }
    }

    /// Sets the timeout, including the time to connect. The default is
    /// [`Config::call_timeout`](crate::Config::call_timeout), which is 5 seconds by default. The maximum is one year.
    ///
    /// Within a handler, the remaining time of the handler is also a limit.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.raw.options.set_timeout(timeout);
        self
    }

    /// Sets the trace context of the call. The default is the current trace context, for example that of the handler
    /// that makes the call.
    pub fn trace(mut self, trace: TraceContext) -> Self {
        self.raw.options.trace = Some(trace);
        self
    }

    /// Selects the member of a group by a key, such as the id of a conversation. All callers that see the same members
    /// select the same one for the same text. Calls to a node or a name ignore the key.
    ///
    /// This is a [preference](crate::rpc::Destination#keys): if that member cannot take the call, another one gets it.
    #[doc(alias = "sticky")]
    pub fn key(mut self, key: impl fmt::Display) -> Self {
        self.raw.to.set_key(&key.to_string());
        self
    }

    /// Declares that this call may run more than once, also at the same time. The default is that of the
    /// [`Method`](crate::Method::idempotent). Other calls never run twice.
    ///
    /// An idempotent call to a group is repeated on another member after an error with the effect
    /// [`Unknown`](crate::Effect::Unknown). It is also sent to another member when its path stalls, which takes 75 to
    /// 150 ms plus three to six round trips. After half of its timeout, it is sent to a member that usually responds
    /// within the remaining time. The first response counts, and the other attempts are cancelled. At most three members
    /// receive one attempt of a [`retry`](Self::retry).
    ///
    /// All retries, failovers and hedged attempts of a node share a budget: see [`Destination`](crate::rpc::Destination).
    pub fn idempotent(mut self) -> Self {
        self.raw.options.is_idempotent = true;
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
    /// let node = Node::member("here@127.0.0.1:0", Cookie::generate()).start().await?;
    /// let call = tokio::spawn(node.call(node.name(), DOUBLE, 4).retry(Retry::new()).into_future());
    /// tokio::task::yield_now().await; // The first attempt fails, because the method is not served yet.
    /// node.handle(DOUBLE, |n| async move { 2 * n })?;
    /// assert_eq!(call.await.unwrap()?, 8);
    /// # node.shutdown().await;
    /// # Ok(()) }
    /// ```
    pub fn retry(mut self, retry: Retry) -> Self {
        self.raw.retry = Some(retry);
        self
    }
}

impl<Q, R> fmt::Debug for Call<Q, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let RawCall { method, options, to, retry, .. } = &self.raw;
        let mut output = f.debug_struct("Call");
        output.field("method", &format_args!("Method({method:?})")).field("options", options);
        output.field("to", to).field("retry", retry).finish_non_exhaustive()
    }
}

impl<Q: Send + 'static, R: Send + 'static> IntoFuture for Call<Q, R> {
    type Output = Result<R, CallError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { raw, coders, request } = self;
        Box::pin(async move {
            let request = encode_request(&coders, request, raw.to.is_group());
            let mut response = Response::new(coders.1);
            raw.call_with_retries(request, &response).await?;
            Ok(response.of_success())
        })
    }
}

impl<Q: Send + 'static, R: Send + 'static> Call<Q, R> {
    /// Calls all nodes of the group at once, like a [`Multicall`](crate::rpc::Multicall). Returns the result of each node, in
    /// the order of their names.
    ///
    /// No call fails over, and a [`retry`](Self::retry) repeats the call to the same node. If the destination is a node or a
    /// name, the list has only that node or the owner. In a handler, all attempts end before the deadline of its call.
    ///
    /// # Errors
    /// [`SendError::NotFound`] if this node knows no member, also after the retries. A guest never knows any.
    ///
    /// # Cancel safety
    /// If the future is dropped, all calls without a response are cancelled.
    #[doc(alias = "broadcast")]
    pub async fn gather(self) -> Result<Vec<(NodeName, Result<R, CallError>)>, CallError> {
        let Self { raw, coders, request } = self;
        let callees = raw.find_all_callees().await?;
        let targets = callees.iter().cloned().map(Route::Node).collect();
        let results = cooperative(raw.call_each(targets, encode_request(&coders, request, false), coders.1)).await;
        Ok(callees.iter().map(|callee| callee.name().clone()).zip(results).collect())
    }

    /// Sends the request without waiting for a response. Returns when the request is accepted.
    ///
    /// A later call to the same node starts after it, if both requests have at most 4 KiB and the connection has one
    /// [call stream](crate::config::QuicConfig::call_streams).
    ///
    /// The request is delivered at most once, and may be lost if the session ends. The next cast of this method to the same
    /// destination then fails with [`SendError::SessionEnded`]. It fails with [`SendError::Discarded`] once the callee has
    /// reported that it rejects such requests. A handler that panics or times out is only counted by the callee, in
    /// [`CallStats::failed_casts`](crate::stats::CallStats::failed_casts). The handler continues when the session with the
    /// caller ends, and its response is dropped.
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
    /// let node = Node::member("here@127.0.0.1:0", Cookie::generate()).start().await?;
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
        let request = self.coders.0.encode(self.request)?;
        self.raw.cast(request).await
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
