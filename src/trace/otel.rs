//! Conversions between trace contexts and the spans of `tracing-opentelemetry`.

use std::fmt::Debug;

use opentelemetry::Context;
use opentelemetry::trace::{self as otel, SpanContext, Status, TraceContextExt};
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt;

use super::{TraceContext, TraceId};

/// Returns the context of the current span, unless the task is in the scope of another trace.
pub(crate) fn current(scoped: Option<TraceContext>) -> Option<TraceContext> {
    let span = Span::current();
    if span.is_none() {
        return scoped;
    }
    // A filter may hide the innermost span from OpenTelemetry.
    let current = of_context(&span.context()).or_else(|| Context::map_current(of_context));
    current.filter(|current| scoped.is_none_or(|scoped| scoped.trace_id() == current.trace_id())).or(scoped)
}

fn of_context(context: &Context) -> Option<TraceContext> {
    let span = context.span();
    let span = span.span_context();
    let id = TraceId::from_bytes(span.trace_id().to_bytes()).ok().filter(|id| *id != HIDDEN)?;
    TraceContext::new(id, span.span_id().to_bytes(), span.trace_flags().to_u8()).ok()
}

/// Trace of the library's own work. It is not sampled, and not sent.
const HIDDEN: TraceId = TraceId([0xff; 16]);

/// Keeps a new span from being exported.
pub(crate) fn hide(span: &Span) {
    set_parent(span, TraceContext::new(HIDDEN, [0xff; 8], 0).expect("the id is not zero"));
}

fn set_parent(span: &Span, parent: TraceContext) {
    let trace = otel::TraceId::from_bytes(parent.trace_id().to_bytes());
    let id = otel::SpanId::from_bytes(parent.parent_id());
    let parent = SpanContext::new(trace, id, otel::TraceFlags::new(parent.flags()), true, otel::TraceState::NONE);
    // Fails if the program has no layer for OpenTelemetry.
    let _ = span.set_parent(Context::new().with_remote_span_context(parent));
}

/// Gives the new span of a handler its parent, and the attributes of the conventions for RPC.
pub(crate) fn start_handler(span: &Span, method: &str, parent: Option<TraceContext>) {
    if span.is_disabled() {
        return;
    }
    match parent {
        Some(parent) => set_parent(span, parent),
        None if method.starts_with("distribute.") => return hide(span),
        None => {}
    }
    span.set_attribute("rpc.system.name", "distribute");
    span.set_attribute("rpc.method", method.to_owned());
}

pub(crate) fn set_outcome(span: &Span, outcome: &dyn Debug) {
    span.set_attribute("rpc.response.status_code", format!("{outcome:?}"));
}

pub(crate) fn set_error(span: &Span, error: &dyn Debug) {
    span.set_attribute("error.type", format!("{error:?}"));
    span.set_status(Status::error(""));
}
