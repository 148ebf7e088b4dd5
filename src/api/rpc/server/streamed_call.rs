//! State of a running call with a stream, on the side of its handler.

use std::error::Error;
use std::sync::{Arc, Mutex};

use crate::api::message::reading::check_items;
use crate::error::SendError;
use crate::session::calls::items::CallEnd;
use crate::session::handlers::CallState;
use crate::session::schemas::TypeInfo;
use crate::shared::lifecycle::Phase;
use crate::shared::methods::Responder;
use crate::util::sync::lock;
use crate::wire::{CallSchema, CallStatus, Cause, Explanation};

/// Maximum number of the errors of one chain that the caller gets.
const MAX_CAUSES: usize = 8;

/// State that a handler shares with its streams.
pub(super) struct StreamedCall {
    pub(super) reply: Responder,
    pub(super) state: Arc<CallState>,
    pub(super) call_schema: Arc<CallSchema>,
    pub(super) faults: Mutex<Faults>,
}

/// Reasons why a call must fail although its handler returns normally.
#[derive(Default)]
pub(super) struct Faults {
    /// A stream broke off.
    pub(super) interruption: Option<Explanation>,
    /// The last response was not sent.
    pub(super) last_response: Option<(CallStatus, Option<Explanation>)>,
    pub(super) has_open_writer: bool,
    pub(super) has_sender: bool,
}

impl StreamedCall {
    /// Lets the caller send its streamed requests, if this node can read their type.
    pub(super) fn accept_requests(&self, sent: &CallSchema, own: TypeInfo) -> Result<(), CallStatus> {
        if let Err(error) = check_items(&sent.schema, own) {
            let explanation = Explanation::new(Cause::Incompatible, &format!("streamed requests: {error}"));
            self.log_undecodable(&mut || explanation.reason.clone());
            self.reply.explain(CallStatus::BadRequest, explanation);
            return Err(CallStatus::BadRequest);
        }
        if let Some(requests) = self.reply.requests() {
            requests.start();
        }
        Ok(())
    }

    pub(super) fn log_undecodable(&self, reason: crate::event_log::Reason<'_>) {
        super::handler::report_undecodable(self.reply.shared(), &self.state, &self.call_schema, reason);
    }

    pub(super) fn interrupt(&self, reason: &str) {
        lock(&self.faults).interruption.get_or_insert_with(|| Explanation::new(Cause::Interrupted, reason));
    }

    /// Records the error of the handler, unless it only passes on why its last response was not sent.
    pub(super) fn fail(&self, error: &(dyn Error + 'static)) {
        let mut faults = lock(&self.faults);
        if faults.interruption.is_some() || faults.last_response.is_some() && error.is::<SendError>() {
            return;
        }
        drop(faults);
        let causes = std::iter::successors(Some(error), |error| (*error).source()).take(MAX_CAUSES);
        let reason = causes.map(ToString::to_string).collect::<Vec<_>>().join(": ");
        faults = lock(&self.faults);
        faults.interruption = Some(match self.reply.shared().is_stopping() {
            true => Explanation::stopped(&reason),
            false => Explanation::new(Cause::Interrupted, &reason),
        });
    }

    /// Resolves when the node no longer takes new calls.
    pub(super) fn draining(&self) -> impl Future<Output = ()> + Send + 'static + use<> {
        let lifecycle = self.reply.shared().lifecycle.clone();
        async move { _ = lifecycle.reached(Phase::Finish).await }
    }

    /// Ends the call with an error if one of its streams is incomplete.
    pub(super) fn check_complete(&self) -> Result<(), CallStatus> {
        if lock(&self.faults).has_open_writer {
            self.interrupt("handler did not shut down its writer");
        }
        if lock(&self.faults).has_sender {
            self.interrupt("handler returned while another task still had its sender");
        }
        let Faults { interruption, last_response, .. } = std::mem::take(&mut *lock(&self.faults));
        let interruption = interruption.map(|explanation| (CallStatus::Cancelled, Some(explanation)));
        let Some((status, explanation)) = interruption.or(last_response) else { return Ok(()) };
        #[cfg(feature = "opentelemetry")]
        crate::trace::otel::set_error(&tracing::Span::current(), &Cause::Interrupted);
        self.reply.explain(status, explanation);
        Err(CallStatus::Cancelled)
    }
}

/// Ends the streams with their handler, even if other tasks still have them.
pub(super) struct Ending(pub(super) Arc<StreamedCall>);

impl Drop for Ending {
    fn drop(&mut self) {
        self.0.reply.end(CallStatus::Cancelled);
        if let Some(requests) = self.0.reply.requests() {
            requests.cut(CallEnd::Status(CallStatus::Cancelled));
        }
    }
}
