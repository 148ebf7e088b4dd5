//! Logs on the standard output, and spans for OpenTelemetry.

use std::collections::HashMap;
use std::env;
use std::io::{IsTerminal, stdout};

use opentelemetry::propagation::TextMapPropagator;
use opentelemetry::trace::TracerProvider;
use opentelemetry_otlp::{ExporterBuildError, SpanExporter};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::SdkTracerProvider;
use tracing::{Level, Span};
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

    let own = Targets::new().with_target(SERVICE, Level::INFO).with_target("distribute::call", Level::INFO);
    let spans = tracing_opentelemetry::layer().with_tracer(provider.tracer(SERVICE)).with_filter(own);
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("info"));
    let logs = tracing_subscriber::fmt::layer().with_ansi(stdout().is_terminal()).with_filter(filter);
    tracing_subscriber::registry().with(spans).with(logs).init();
    Ok(provider)
}

/// Makes a new span a child of the span that a `traceparent` header names.
pub(crate) fn continue_trace(span: &Span, traceparent: &str) {
    let headers = HashMap::from([("traceparent".to_owned(), traceparent.to_owned())]);
    // Fails only if the span is filtered out.
    let _ = span.set_parent(TraceContextPropagator::new().extract(&headers));
}
