//! Calls to several nodes.

use std::fmt;
use std::future::{Future, IntoFuture, ready};
use std::pin::Pin;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::task::coop::cooperative;
use tokio::time::timeout;

use super::call::encode_request;
use super::outcome::Response;
use super::retries::with_retries;
use super::span::ClientSpan;
use super::unary::{Encoded, RawCall};
use crate::api::message::coder::Coder;
use crate::api::message::types::Message;
use crate::api::partial_timeout::collect_timeout;
use crate::api::rpc::CallParts;
use crate::api::rpc::destination::{Route, Target};
use crate::config::LONGEST;
use crate::error::{CallError, SendError};
use crate::trace::TraceContext;

/// A call to several nodes, created by [`Node::multicall`](crate::Node::multicall). It is made when it is awaited.
///
/// The results are in the order of the nodes. A node that is listed twice is called twice, and this node can be in the
/// list. The request is encoded once. All nodes are called at the same time and with the same deadline, so the duration
/// is that of the slowest call.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), distribute::Error> {
/// use distribute::{Cookie, Method, Node};
///
/// const DOUBLE: Method<u64, u64> = Method::new("double");
///
/// let cookie = Cookie::generate();
/// let one = Node::member("one@127.0.0.1:0", cookie.clone()).start().await?;
/// let two = Node::member("two@127.0.0.1:0", cookie).start().await?;
/// for node in [&one, &two] {
///     node.handle(DOUBLE, |n| async move { 2 * n })?;
/// }
/// let responses = one.multicall([one.name(), two.name()], DOUBLE, 4).await;
/// assert_eq!(responses, [Ok(8), Ok(8)]);
/// # two.shutdown().await;
/// # one.shutdown().await;
/// # Ok(()) }
/// ```
///
/// # Cancel safety
/// If the future is dropped, all calls without a response are cancelled.
#[must_use = "the calls are made when they are awaited"]
pub struct Multicall<Q, R> {
    parts: CallParts<Q, R>,
    targets: Vec<Route>,
}

impl<Q, R> Multicall<Q, R> {
    pub(in crate::api::rpc) fn new(parts: CallParts<Q, R>, targets: Vec<Route>) -> Self {
        Self { parts, targets }
    }

    /// Sets the timeout of the calls. See [`Call::timeout`](crate::rpc::Call::timeout).
    ///
    /// In a handler, the calls end shortly before the deadline of the handler's call, like a
    /// [gather](crate::groups::Gather::timeout), so that the handler can respond with the partial result.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.parts.options.set_timeout(timeout);
        self
    }

    /// Sets the trace context of the calls. See [`Call::trace`](crate::rpc::Call::trace).
    pub fn trace(mut self, trace: TraceContext) -> Self {
        self.parts.options.trace = Some(trace);
        self
    }
}

impl<Q, R> fmt::Debug for Multicall<Q, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.parts.debug(f, "Multicall").field("to", &self.targets).finish_non_exhaustive()
    }
}

impl<Q: Message, R: Message> IntoFuture for Multicall<Q, R> {
    type Output = Vec<Result<R, CallError>>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(cooperative(self.run()))
    }
}

impl<Q: Message, R: Message> Multicall<Q, R> {
    async fn run(self) -> Vec<Result<R, CallError>> {
        let Self { parts: CallParts { shared, method, coders, request, options }, targets } = self;
        let Some(to) = targets.first().cloned() else { return Vec::new() };
        let call = RawCall { shared, to, method: method.into_label(), options, retry: None };
        call.call_each(targets, encode_request(&coders, request, false), coders.1).await
    }
}

impl RawCall {
    /// Returns the nodes among which this call would select, in the order of their names.
    pub(super) async fn find_all_callees(&self) -> Result<Vec<Target>, CallError> {
        if self.to.is_group() && self.shared.lacks_groups() {
            self.shared.groups_known(collect_timeout(&self.shared, self.options.timeout)).await?;
        }
        let find = || ready(self.all_callees().ok_or_else(|| SendError::NotFound(self.to.name().to_owned()).into()));
        let Some(retry) = self.retry else { return find().await };
        let retry = retry.within(collect_timeout(&self.shared, LONGEST));
        with_retries(&self.shared, retry, false, find).await
    }

    /// Returns names, so that a retry reaches a node that has restarted.
    fn all_callees(&self) -> Option<Vec<Target>> {
        let mut names = match &self.to {
            Route::Node(target) => return Some(vec![target.clone()]),
            Route::Owner(name) => vec![self.shared.owner_of("", name)?.node().name().clone()],
            Route::Group(group) | Route::Keyed(group, _) => {
                self.shared.callees_in("", group)?.nodes.iter().map(|(node, _)| node.name().clone()).collect()
            }
        };
        names.dedup();
        (!names.is_empty()).then(|| names.into_iter().map(Target::Name).collect())
    }

    /// Makes this call to each of the targets, instead of its own destination.
    pub(super) async fn call_each<R: Send + 'static>(
        self,
        targets: Vec<Route>,
        request: Encoded,
        coder: Coder<R>,
    ) -> Vec<Result<R, CallError>> {
        let Self { shared, method, mut options, retry, .. } = self;
        options.set_timeout(collect_timeout(&shared, options.timeout));
        let time_for_retries = collect_timeout(&shared, LONGEST);
        let started = options.start();
        let mut responses: Vec<_> = targets.iter().map(|_| Err(CallError::Cancelled)).collect();
        let mut calls = JoinSet::new();
        for (position, to) in targets.into_iter().enumerate() {
            let call = Self { shared: shared.clone(), to, method: method.clone(), options, retry };
            let request = request.clone();
            let mut started = started;
            let span = ClientSpan::start(call.method.as_str(), &mut started.trace);
            let call = async move {
                let mut response = Response::new(coder);
                let attempts = match (retry, request) {
                    (Some(retry), Ok(request)) => {
                        let attempts = timeout(time_for_retries, call.repeat(request, started.trace, retry, &response));
                        Box::pin(async move { attempts.await.unwrap_or(Err(CallError::Timeout(time_for_retries))) })
                    }
                    (_, request) => call.call(request, started, &response),
                };
                let result = ClientSpan::around(span, attempts).await;
                (position, result.map(|()| response.of_success()))
            };
            if shared.is_closing() {
                // The call fails at once. It is not spawned, because the runtime may have ended.
                let (position, response) = call.await;
                responses[position] = response;
            } else {
                shared.in_runtime(|| calls.spawn(call));
            }
        }
        while let Some(call) = calls.join_next().await {
            match call {
                Ok((position, response)) => responses[position] = response,
                // Only a decoder of the response type can panic here.
                Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                Err(_) => {}
            }
        }
        responses
    }
}
