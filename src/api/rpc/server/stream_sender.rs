//! The streamed responses of a handler.

use std::error::Error;
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_sink::Sink;

use super::handler::unencodable;
use super::streamed_call::StreamedCall;
use crate::api::message::coder::Coder;
use crate::api::outline::{Outlined, outline};
use crate::error::{CodecError, SendError};
use crate::session::calls::EncodedValue;
use crate::session::calls::streams::ItemWriter;
use crate::util::sync::lock;
use crate::wire::CallStatus;

/// Interrupts the call if a panic drops it. The handler may have passed its sender to another task.
struct CallHandle {
    call: Arc<StreamedCall>,
    /// A response that the `Sink` has taken, and has not sent yet.
    buffered: Option<Outlined<'static, Result<(), SendError>>>,
}

impl CallHandle {
    fn send(&mut self, value: Result<EncodedValue, CodecError>) -> Outlined<'_, Result<(), SendError>> {
        outline(async move {
            poll_fn(|context| self.poll_flush(context)).await?;
            send(&self.call, value).await
        })
    }

    fn start_send(&mut self, value: Result<EncodedValue, CodecError>) {
        assert!(self.buffered.is_none(), "`poll_ready` must succeed before `start_send`");
        let call = self.call.clone();
        self.buffered = Some(outline(async move { send(&call, value).await }));
    }

    fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<Result<(), SendError>> {
        let Some(sending) = &mut self.buffered else { return Poll::Ready(Ok(())) };
        let result = ready!(sending.as_mut().poll(context));
        self.buffered = None;
        Poll::Ready(result)
    }
}

async fn send(call: &StreamedCall, value: Result<EncodedValue, CodecError>) -> Result<(), SendError> {
    tokio::task::consume_budget().await;
    let StreamedCall { reply, state, faults, .. } = call;
    let fail = |status, explanation| lock(faults).last_response = Some((status, explanation));
    let value =
        value.inspect_err(|error| fail(CallStatus::Panicked, Some(unencodable(reply, &state.caller, error))))?;
    SendError::check_size(value.body.len(), reply.max_size())
        .inspect_err(|_| fail(CallStatus::ResponseTooLarge, None))?;
    if !reply.item(value).await {
        return Err(SendError::StreamClosed);
    }
    lock(faults).last_response = None;
    Ok(())
}

impl Drop for CallHandle {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.call.interrupt("task of the handler panicked");
        } else if self.buffered.is_some() {
            self.call.interrupt("handler did not flush its sink");
        }
        lock(&self.call.faults).has_sender = false;
    }
}

/// Result of a handler that streams its responses. `Ok` declares the stream as complete.
///
/// After an error, the caller reads the responses so far, and then
/// [`CallError::StreamInterrupted`](crate::error::CallError::StreamInterrupted) with the first 900 bytes of the error and its
/// sources. The operator `?` converts any error, and `.into()` converts a text.
pub type StreamResult = Result<(), Box<dyn Error + Send + Sync>>;

/// Sends the responses of a streaming call, see [`Node::handle_stream`](crate::Node::handle_stream).
///
/// The stream ends with the [`StreamResult`] of its handler. If the handler passes the sender to another task, it must wait for
/// that task. Otherwise the stream breaks off, and the sender still counts as a running handler.
///
/// The sender is also a [`Sink`], so a stream can be forwarded into it.
pub struct StreamSender<R> {
    handle: CallHandle,
    coder: Coder<R>,
}

impl<R> StreamSender<R> {
    pub(super) fn new(call: Arc<StreamedCall>, coder: Coder<R>) -> Self {
        lock(&call.faults).has_sender = true;
        Self { handle: CallHandle { call, buffered: None }, coder }
    }

    fn encode(&self, item: R) -> Result<EncodedValue, CodecError> {
        let _format = self.handle.call.reply.select_format();
        self.coder.encode(item)
    }

    /// Sends a response. Waits while the caller has a full window of unread responses, and for buffer space.
    ///
    /// Responses arrive in order and without gaps, as long as the session with the caller lasts. This function returns
    /// when the response is accepted, which does not mean that the caller has read it.
    ///
    /// # Errors
    /// [`SendError`] if the response was not sent. The stream continues, except after [`SendError::StreamClosed`]. If
    /// the handler returns without sending another response, the caller gets
    /// [`CallError::ResponseTooLarge`](crate::error::CallError::ResponseTooLarge) or
    /// [`CallError::UnencodableResponse`](crate::error::CallError::UnencodableResponse) instead of a regular end.
    ///
    /// # Cancel safety
    /// If the future is dropped, the response is not sent.
    pub async fn send(&mut self, item: R) -> Result<(), SendError> {
        self.handle.send(self.encode(item)).await
    }

    /// Resolves when the node drains or shuts down, and takes no new calls. The node then waits for the handler for up to
    /// [`Config::shutdown_timeout`](crate::Config::shutdown_timeout), so the handler of an endless stream should return. If it
    /// returns an error from then on, the caller gets [`CallError::Stopped`](crate::error::CallError::Stopped).
    ///
    /// # Cancel safety
    /// This function can be called again after its future was dropped.
    pub fn draining(&self) -> impl Future<Output = ()> + Send + use<R> {
        self.handle.call.draining()
    }

    /// Returns `None` for a cast, whose responses are discarded.
    pub(in crate::api::rpc) fn writer(&self) -> Option<&ItemWriter> {
        self.handle.call.reply.responses()
    }

    pub(in crate::api::rpc) fn is_over(&self) -> bool {
        self.handle.call.reply.is_over()
    }

    pub(in crate::api::rpc) fn max_size(&self) -> usize {
        self.handle.call.reply.max_size()
    }

    pub(in crate::api::rpc) fn open_writer(&self) {
        lock(&self.handle.call.faults).has_open_writer = true;
    }

    pub(in crate::api::rpc) fn close_writer(&self) {
        let mut faults = lock(&self.handle.call.faults);
        faults.has_open_writer = false;
        let is_complete = faults.interruption.is_none() && faults.last_response.is_none();
        drop(faults);
        if is_complete {
            self.handle.call.reply.end_responses_early();
        }
    }
}

/// The sink buffers one response. Closing it only flushes, because the stream ends when the handler returns. If the
/// handler returns without a flush of a buffered response, the stream breaks off.
impl<R> Sink<R> for StreamSender<R> {
    type Error = SendError;

    fn poll_ready(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<(), SendError>> {
        self.poll_flush(context)
    }

    fn start_send(mut self: Pin<&mut Self>, item: R) -> Result<(), SendError> {
        let value = self.encode(item);
        self.handle.start_send(value);
        Ok(())
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<(), SendError>> {
        self.handle.poll_flush(context)
    }

    fn poll_close(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<(), SendError>> {
        self.handle.poll_flush(context)
    }
}

impl<R> fmt::Debug for StreamSender<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StreamSender")
    }
}
