//! Spans of the caller. They exist only with the feature `opentelemetry`, and only within a trace.

use std::fmt::Debug;

use tracing::{Instrument, Span};

use super::outcome::RawFuture;
use crate::error::CallError;
use crate::trace::TraceContext;

type Work<'a> = RawFuture<'a, Result<(), CallError>>;

/// Covers a call with its dials and attempts.
#[derive(Clone)]
pub(super) struct ClientSpan(Span);

impl ClientSpan {
    /// Makes the new span the parent in `trace`.
    #[cfg(feature = "opentelemetry")]
    pub(super) fn start(method: &str, trace: &mut Option<TraceContext>) -> Option<Self> {
        crate::trace::otel::start_client(method, trace.as_mut()?).map(Self)
    }

    #[cfg(not(feature = "opentelemetry"))]
    #[inline]
    pub(super) fn start(_: &str, _: &mut Option<TraceContext>) -> Option<Self> {
        None
    }

    #[cfg_attr(not(feature = "opentelemetry"), expect(unused_variables, reason = "there are no spans"))]
    pub(super) fn end(span: Option<Self>, error: Option<&impl Debug>) {
        #[cfg(feature = "opentelemetry")]
        if let Some(Self(span)) = span {
            crate::trace::otel::end_client(&span, error.map(|error| error as _));
        }
    }

    #[inline]
    pub(super) fn around(span: Option<Self>, call: Work<'_>) -> Work<'_> {
        let Some(span) = span else { return call };
        Box::pin(async move {
            let result = call.instrument(span.0.clone()).await;
            Self::end(Some(span), result.as_ref().err());
            result
        })
    }
}

/// Adds a call to the current trace that has found no callee.
pub fn trace_failure(method: &str, error: &CallError) {
    ClientSpan::end(ClientSpan::start(method, &mut TraceContext::current()), Some(error));
}
