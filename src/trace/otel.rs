//! Conversions between trace contexts and the spans of `tracing-opentelemetry`.

use std::fmt::Debug;
use std::pin::Pin;
use std::task::{self, Poll};

use opentelemetry::trace::{self as otel, SpanContext, Status, TraceContextExt};
use opentelemetry::{Context, ContextGuard};
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt;

use super::{TARGET, TraceContext, TraceId};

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
    let id = TraceId::from_bytes(span.trace_id().to_bytes()).ok().filter(|id| !id.0.ends_with(&HIDDEN))?;
    TraceContext::new(id, span.span_id().to_bytes(), span.trace_flags().to_u8()).ok()
}

/// End of the ids of traces with the library's own work. They are not sampled, and not sent.
const HIDDEN: [u8; 8] = [0xff; 8];

/// Keeps a new span from being exported. With a sampler that ignores this, it starts a trace of its own.
pub(crate) fn hide(span: &Span) {
    if span.is_disabled() {
        return;
    }
    let mut id = TraceId::generate();
    id.0[8..].copy_from_slice(&HIDDEN);
    set_parent(span, TraceContext::new(id, HIDDEN, 0).expect("the id is not zero"));
}

fn set_parent(span: &Span, parent: TraceContext) {
    // Fails if the program has no layer for OpenTelemetry.
    let _ = span.set_parent(Context::new().with_remote_span_context(to_span_context(parent)));
}

fn to_span_context(parent: TraceContext) -> SpanContext {
    let trace = otel::TraceId::from_bytes(parent.trace_id().to_bytes());
    let id = otel::SpanId::from_bytes(parent.parent_id());
    SpanContext::new(trace, id, otel::TraceFlags::new(parent.flags()), true, otel::TraceState::NONE)
}

/// Returns the decision of the sampler for a new trace: that of the current span, or else of an empty one.
pub(super) fn flags_for(id: TraceId) -> u8 {
    // The level passes the usual filters.
    let ask = || of_context(&tracing::error_span!(target: TARGET, parent: None, "scope", trace_id = %id).context());
    current(None).or_else(ask).map_or(0, |decided| decided.is_sampled().into())
}

/// Makes a trace the parent of new spans, unless one of its spans is active. A filter may have disabled that of the handler.
pub(crate) fn attach(trace: Option<TraceContext>) -> Option<ContextGuard> {
    let active = Context::map_current(|context| context.span().span_context().trace_id().to_bytes());
    match trace {
        Some(trace) if trace.trace_id().0 != active => {
            Some(Context::current().with_remote_span_context(to_span_context(trace)).attach())
        }
        None if active.ends_with(&HIDDEN) => Some(Context::new().attach()),
        _ => None,
    }
}

pin_project_lite::pin_project! {
    /// A future that calls [`attach`] for each poll.
    pub(crate) struct Attached<F> {
        #[pin]
        pub(crate) future: F,
        pub(crate) trace: Option<TraceContext>,
    }
}

impl<F: Future> Future for Attached<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, task: &mut task::Context<'_>) -> Poll<F::Output> {
        let _attached = attach(self.trace);
        self.project().future.poll(task)
    }
}

pub(crate) fn start_client(method: &str, trace: &mut TraceContext) -> Option<Span> {
    let span = tracing::info_span!(target: TARGET, "request", otel.name = method, otel.kind = "client");
    start_call(&span, method, Some(*trace));
    *trace = of_context(&span.context())?;
    Some(span)
}

pub(crate) fn end_client(span: &Span, error: Option<&dyn Debug>) {
    let Some(error) = error else { return set_outcome(span, &format_args!("Ok")) };
    // The fields of the variant would make too many different values.
    let variant: String = format!("{error:?}").chars().take_while(char::is_ascii_alphabetic).collect();
    set_outcome(span, &format_args!("{variant}"));
    set_error(span, &format_args!("{variant}"));
}

/// Gives a new span its parent, and the attributes of the conventions for RPC.
pub(crate) fn start_call(span: &Span, method: &str, parent: Option<TraceContext>) {
    if span.is_disabled() {
        return;
    }
    if let Some(parent) = parent {
        set_parent(span, parent);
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
