//! The HTTP API, and the endpoints for operation.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::extract::{MatchedPath, Path, Request, State};
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use distribute::election::Election;
use distribute::error::CallError;
use distribute::trace::TraceId;
use distribute::{Effect, Node};
use metrics_exporter_prometheus::PrometheusHandle;
use tracing::Instrument;
use tracing::field::Empty;

use crate::prices::{PRICES, Price, PricesClient};
use crate::telemetry::continue_trace;

/// Time limit for requests without a shorter one.
const TIME_LIMIT: Duration = Duration::from_secs(2);

/// Header in which the proxy Envoy sends the time that is left for a request, in milliseconds.
const TIME_LEFT: &str = "x-envoy-expected-rq-timeout-ms";

pub(crate) fn router(node: Node, election: Option<Election>, metrics: PrometheusHandle) -> Router {
    let prices = PricesClient::new(&node, PRICES);
    let api = Router::new().route("/prices/{item}", get(price)).route_layer(from_fn(with_trace)).with_state(prices);
    let api = api.route("/leader", get(leader).with_state(election));

    // The process is alive if it responds. It is ready from the time that the node knows its cluster until it drains.
    let ready = node.clone();
    let is_ready = async move || if ready.is_serving() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let scrape = async move || {
        node.stats().record(); // otherwise the values are up to 5 seconds old
        metrics.render()
    };
    api.route("/livez", get(StatusCode::OK)).route("/readyz", get(is_ready)).route("/metrics", get(scrape))
}

async fn price(
    State(prices): State<PricesClient>,
    Path(item): Path<String>,
    headers: HeaderMap,
) -> Result<Json<Price>, Failure> {
    let price = prices.price(item).timeout(time_limit(&headers)).await?;
    price.map(Json).ok_or_else(|| Failure(StatusCode::NOT_FOUND, "no such item".to_owned()))
}

/// Returns the leader as this node knows it, and its fencing token.
async fn leader(State(election): State<Option<Election>>) -> Result<Json<BTreeMap<&'static str, String>>, Failure> {
    let election = election.ok_or_else(|| Failure(StatusCode::NOT_FOUND, "DISTRIBUTE_VOTERS is not set".to_owned()))?;
    let leader = election.leader().ok_or_else(|| Failure(StatusCode::SERVICE_UNAVAILABLE, "no leader".to_owned()))?;
    Ok(Json([("node", leader.node.to_string()), ("token", leader.token.to_string())].into()))
}

/// Returns the time that is left for a request.
fn time_limit(headers: &HeaderMap) -> Duration {
    let left = headers.get(TIME_LEFT).and_then(|value| value.to_str().ok()?.parse().ok());
    left.map_or(TIME_LIMIT, |left| Duration::from_millis(left).min(TIME_LIMIT))
}

/// Runs a request in the trace of its client, or in a new one. All calls of the handler continue this trace.
async fn with_trace(route: MatchedPath, request: Request, next: Next) -> Response {
    let name = format!("{} {}", request.method(), route.as_str());
    let span = tracing::info_span!(
        "request",
        otel.name = name,
        otel.kind = "server",
        otel.status_code = Empty,
        http.response.status_code = Empty,
    );
    if let Some(header) = request.headers().get("traceparent").and_then(|header| header.to_str().ok()) {
        continue_trace(&span, header);
    }
    let response = next.run(request).instrument(span.clone()).await;
    span.record("http.response.status_code", i64::from(response.status().as_u16()));
    if response.status().is_server_error() {
        span.record("otel.status_code", "error");
    }
    response
}

/// Response to a failed request: `{"error": "..."}`.
struct Failure(StatusCode, String);

impl From<CallError> for Failure {
    fn from(error: CallError) -> Self {
        let status = match error.effect() {
            Effect::NotDone => StatusCode::SERVICE_UNAVAILABLE, // clients can repeat the request
            _ if matches!(error, CallError::Timeout(_)) => StatusCode::GATEWAY_TIMEOUT,
            _ => StatusCode::BAD_GATEWAY,
        };
        tracing::warn!(trace_id = ?TraceId::current(), error = &error as &dyn std::error::Error, "request failed");
        Self(status, error.to_string())
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        (self.0, Json(BTreeMap::from([("error", self.1)]))).into_response()
    }
}
