//! Logs on the standard output, and spans for OpenTelemetry.

use std::env;
use std::io::{IsTerminal, stdout};

use distribute::trace::{TraceContext, TraceId};
use opentelemetry::Context;
use opentelemetry::trace::{self as otel, SpanContext, TraceContextExt, TracerProvider};
use opentelemetry_otlp::{ExporterBuildError, SpanExporter};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::SdkTracerProvider;
use tracing::{Instrument, Level, Span};
use tracing_opentelemetry::OpenTelemetrySpanExt;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

const SERVICE: &str = env!("CARGO_CRATE_NAME");

/// Installs the subscriber. Spans are exported by OTLP over HTTP if `OTEL_EXPORTER_OTLP_ENDPOINT` is set. Shut the
/// provider down before the process ends, to export the last spans.
pub(crate) fn start() -> Result<SdkTracerProvider, ExporterBuildError> {
    let name = env::var("OTEL_SERVICE_NAME").unwrap_or_else(|_| SERVICE.to_owned());
    let mut provider = SdkTracerProvider::builder().with_resource(Resource::builder().with_service_name(name).build());
    if env::var_os("OTEL_EXPORTER_OTLP_ENDPOINT").is_some() {
        provider = provider.with_batch_exporter(SpanExporter::builder().with_http().build()?);
    }
    let provider = provider.build();

    // The spans of the library have no parents, so each of them would be a trace of its own.
    let own = Targets::new().with_target(SERVICE, Level::INFO);
    let spans = tracing_opentelemetry::layer().with_tracer(provider.tracer(SERVICE)).with_filter(own);
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("info"));
    let logs = tracing_subscriber::fmt::layer().with_ansi(stdout().is_terminal()).with_filter(filter);
    tracing_subscriber::registry().with(spans).with(logs).init();
    Ok(provider)
}

/// Runs `work` in a new span, as a child of `parent` or in a new trace. Calls and messages of `work` carry this span as
/// their parent.
pub(crate) async fn in_span<T>(span: Span, parent: Option<TraceContext>, work: impl Future<Output = T>) -> T {
    if let Some(parent) = parent {
        // A span that is filtered out cannot have a parent. Then `parent` itself is passed on.
        let _ = span.set_parent(Context::new().with_remote_span_context(to_otel(parent)));
    }
    let trace = from_otel(span.context().span().span_context()).or(parent);
    match trace {
        Some(trace) => trace.scope(work).instrument(span).await,
        None => work.instrument(span).await,
    }
}

fn to_otel(trace: TraceContext) -> SpanContext {
    let (id, span) =
        (otel::TraceId::from_bytes(trace.trace_id().to_bytes()), otel::SpanId::from_bytes(trace.parent_id()));
    SpanContext::new(id, span, otel::TraceFlags::new(trace.flags()), true, otel::TraceState::NONE)
}

fn from_otel(span: &SpanContext) -> Option<TraceContext> {
    let id = TraceId::from_bytes(span.trace_id().to_bytes()).ok()?;
    TraceContext::new(id, span.span_id().to_bytes(), span.trace_flags().to_u8()).ok()
}
