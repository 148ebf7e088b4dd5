//! The changes that the server makes to the responses of any router.

use axum::Router;
use axum::body::{Body, HttpBody};
use axum::extract::{MatchedPath, Request, State};
use axum::http::StatusCode;
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use distribute::Effect;
use futures_util::StreamExt;

use crate::stop::ServerStop;
use crate::stream::EndsItself;
use crate::{EVENT_STREAM, Failure};

#[derive(Clone)]
struct Server {
    stop: ServerStop,
    has_fallback: bool,
}

pub(super) fn adapt(router: Router, stop: ServerStop) -> Router {
    // axum has no method that tells this.
    let has_fallback = !format!("{router:?}").contains("default_fallback: true, catch_all_fallback: Default");
    router.layer(from_fn_with_state(Server { stop, has_fallback }, respond)).with_state(())
}

async fn respond(State(Server { stop, has_fallback }): State<Server>, mut request: Request, next: Next) -> Response {
    let is_unknown = !has_fallback && request.extensions().get::<MatchedPath>().is_none();
    request.extensions_mut().insert(stop.clone());
    let Some(response) = stop.before_timeout(next.run(request)).await else {
        return Failure::cut(Effect::Unknown).into_response();
    };
    if is_unknown && response.status() == StatusCode::NOT_FOUND && response.body().is_end_stream() {
        return with_not_found(response);
    }
    let is_stream = response.headers().get(CONTENT_TYPE).is_some_and(|value| value == EVENT_STREAM);
    if !is_stream || response.extensions().get::<EndsItself>().is_some() {
        return response;
    }
    response.map(|body| Body::from_stream(body.into_data_stream().take_until(stop.signal.wait())))
}

/// Keeps the headers of the router's layers, without which a page of another origin could not read the failure.
fn with_not_found(bare: Response) -> Response {
    let (mut head, _) = bare.into_parts();
    let (failure, body) = Failure::not_found("the server has no such route").into_response().into_parts();
    head.headers.remove(CONTENT_LENGTH);
    head.headers.extend(failure.headers);
    Response::from_parts(head, body)
}
