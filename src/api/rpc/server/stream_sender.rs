//! The streamed responses of a handler.

use std::fmt;
use std::sync::Arc;

use super::handler::unencodable;
use super::streamed_call::StreamedCall;
use crate::api::message::coder::Coder;
use crate::api::outline::{Outlined, outline};
use crate::error::{CodecError, SendError};
use crate::session::calls::EncodedValue;
use crate::session::calls::streams::ItemWriter;
use crate::shared::Shared;
use crate::sync::lock;
use crate::wire::CallStatus;

/// Interrupts the call if a panic drops it. The handler may have passed its sender to another task.
struct CallHandle(Arc<StreamedCall>);

impl CallHandle {
    fn send(&self, value: Result<EncodedValue, CodecError>) -> Outlined<'_, Result<(), SendError>> {
        outline(async move {
            tokio::task::consume_budget().await;
            let StreamedCall { reply, state, faults, .. } = &*self.0;
            let fail = |status, explanation| lock(faults).last_response = Some((status, explanation));
            let value = value.and_then(|value| reply.check_codec(value));
            let value = value
                .inspect_err(|error| fail(CallStatus::Panicked, Some(unencodable(reply, &state.caller, error))))?;
            SendError::check_size(value.body.len(), reply.max_size())
                .inspect_err(|_| fail(CallStatus::ResponseTooLarge, None))?;
            if !reply.item(value).await {
                return Err(SendError::StreamClosed);
            }
            lock(faults).last_response = None;
            Ok(())
        })
    }
}

impl Drop for CallHandle {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.interrupt("task of the handler panicked");
        }
    }
}

/// Sends the responses of a streaming call, see [`Node::handle_stream`](crate::Node::handle_stream).
///
/// The stream ends when its handler returns. If the sender is moved to another task and outlives the handler, it still
/// counts as a running handler.
pub struct StreamSender<R> {
    call: CallHandle,
    coder: Coder<R>,
}

impl<R> StreamSender<R> {
    pub(super) fn new(call: Arc<StreamedCall>, coder: Coder<R>) -> Self {
        Self { call: CallHandle(call), coder }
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
        self.call.send(self.coder.encode(item)).await
    }

    /// Declares the stream as incomplete, for example because its source has failed.
    ///
    /// When the handler returns, the caller reads the responses so far, and then
    /// [`CallError::StreamInterrupted`](crate::error::CallError::StreamInterrupted) with the first 900 bytes of the
    /// reason. A caller of version 0.1.0 gets [`CallError::Cancelled`](crate::error::CallError::Cancelled).
    pub fn abort(self, reason: impl fmt::Display) {
        self.call.0.interrupt(&reason.to_string());
    }

    /// Returns `None` for a cast, whose responses are discarded.
    pub(in crate::api::rpc) fn writer(&self) -> Option<&ItemWriter> {
        self.call.0.reply.responses()
    }

    pub(in crate::api::rpc) fn shared(&self) -> &Arc<Shared> {
        self.call.0.reply.shared()
    }

    pub(in crate::api::rpc) fn max_size(&self) -> usize {
        self.call.0.reply.max_size()
    }

    pub(in crate::api::rpc) fn open_writer(&self) {
        lock(&self.call.0.faults).has_open_writer = true;
    }

    pub(in crate::api::rpc) fn close_writer(&self) {
        let mut faults = lock(&self.call.0.faults);
        faults.has_open_writer = false;
        let is_complete = faults.interruption.is_none() && faults.last_response.is_none();
        drop(faults);
        if is_complete {
            self.call.0.reply.end_responses_early();
        }
    }
}

impl<R> fmt::Debug for StreamSender<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StreamSender")
    }
}
