//! The streamed requests of a handler.

use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::task::JoinHandle;
use tokio::task::coop::poll_proceed;

use super::streamed_call::StreamedCall;
use crate::api::message::coder::Coder;
use crate::api::message::reading::{Slot, Unread, read};
use crate::error::RequestStreamError;
use crate::proto::streams::LargeItem;
use crate::session::calls::items::{CallEnd, Item};
use crate::session::calls::streams::ItemReader;
use crate::session::schemas::TypeInfo;
use crate::shared::{Shared, with_decoding_node};
use crate::util::tasks::boxed;
use crate::wire::CallStatus;

/// Streamed requests of a call, in the order in which they were sent. Also a [`Stream`](futures_core::Stream).
///
/// The caller can send up to one window of unread requests, and then waits: see
/// [`RpcConfig::stream_window`](crate::config::RpcConfig::stream_window). If the handler drops the stream, the caller's
/// sends fail, and the call continues. If it is moved to another task and outlives the handler, it still counts as a
/// running handler.
///
/// See [`Node::handle_client_stream`](crate::Node::handle_client_stream) for an example.
pub struct RequestStream<I> {
    raw: RawRequestStream,
    coder: Coder<I>,
}

/// Streamed requests before they are decoded.
struct RawRequestStream {
    call: Arc<StreamedCall>,
    /// `None` after the end.
    reader: Option<ItemReader>,
    permission: Option<Permission>,
}

/// Waits for the memory of a request that exceeds the window. It has a task, because an unpolled wait would block other
/// streams.
struct Permission {
    item: LargeItem,
    task: JoinHandle<()>,
}

impl Permission {
    /// Starts to wait if the next request needs a permission.
    fn renew(current: &mut Option<Self>, shared: &Shared, reader: &ItemReader) {
        let Some(item) = reader.blocked() else { return };
        if current.as_ref().is_none_or(|current| current.item != item) {
            let task = shared.in_runtime(|| tokio::spawn(boxed(reader.clone().permit(item))));
            *current = Some(Self { item, task });
        }
    }
}

impl Drop for Permission {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl<I> RequestStream<I> {
    pub(super) fn new(call: Arc<StreamedCall>, coder: Coder<I>) -> Self {
        Self { raw: RawRequestStream::new(call), coder }
    }

    /// Waits for the next request. Returns `None` after the caller has [finished](crate::rpc::RequestSender::finish)
    /// its requests, and after an error.
    ///
    /// # Errors
    /// [`RequestStreamError`] if the requests are incomplete. If the call is cancelled, the handler is usually dropped
    /// before it sees this error, so undo partial work in a destructor.
    ///
    /// # Cancel safety
    /// No request is lost if the future is dropped.
    pub async fn next(&mut self) -> Option<Result<I, RequestStreamError>> {
        poll_fn(|context| self.poll_item(context)).await
    }

    /// Resolves when the node drains or shuts down: see [`StreamSender::draining`](crate::rpc::StreamSender::draining).
    ///
    /// # Cancel safety
    /// This function can be called again after its future was dropped.
    pub fn draining(&self) -> impl Future<Output = ()> + Send + use<I> {
        self.raw.call.draining()
    }

    fn poll_item(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<I, RequestStreamError>>> {
        let Some(item) = ready!(self.raw.poll_item(context))? else { return Poll::Ready(None) };
        Poll::Ready(Some(self.coder.decode.run(|slot| self.raw.decode(item, self.coder.kind, slot))))
    }
}

impl RawRequestStream {
    fn new(call: Arc<StreamedCall>) -> Self {
        Self { reader: call.reply.requests().cloned(), call, permission: None }
    }

    fn poll_item(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<Item>, RequestStreamError>> {
        let coop = ready!(poll_proceed(context));
        let Some(reader) = &self.reader else { return Poll::Ready(Ok(None)) };
        let Poll::Ready(item) = reader.poll_next(context.waker()) else {
            Permission::renew(&mut self.permission, self.call.reply.shared(), reader);
            return Poll::Pending;
        };
        self.permission = None;
        coop.made_progress();
        let end = match item {
            Ok(item) => return Poll::Ready(Ok(Some(item))),
            Err(CallEnd::Status(CallStatus::Ok)) => Ok(None),
            Err(_) => Err(RequestStreamError::Interrupted),
        };
        self.reader = None;
        Poll::Ready(end)
    }

    /// Decodes a request. An error ends the stream.
    fn decode(
        &mut self,
        (call_schema, body): Item,
        own: TypeInfo,
        slot: &mut dyn Slot,
    ) -> Result<(), RequestStreamError> {
        let decoded =
            with_decoding_node(self.call.reply.shared(), || read(&call_schema.schema, own, body.clone(), slot));
        let Err(error) = decoded else { return Ok(()) };
        if let Some(reader) = self.reader.take() {
            reader.stop();
        }
        let mut unread = Unread { sent: &call_schema.schema, own, body: &body, slot };
        self.call.log_undecodable(&mut || format!("cannot read a streamed request: {}", unread.cause(&error)));
        self.call.interrupt(&format!("callee cannot decode a streamed request: {error}"));
        Err(RequestStreamError::Undecodable(error))
    }
}

impl<I> futures_core::Stream for RequestStream<I> {
    type Item = Result<I, RequestStreamError>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.get_mut().poll_item(context)
    }
}

impl Drop for RawRequestStream {
    fn drop(&mut self) {
        if let Some(reader) = &self.reader
            && !self.call.reply.is_over()
        {
            reader.stop();
        }
    }
}

impl<I> fmt::Debug for RequestStream<I> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RequestStream")
    }
}
