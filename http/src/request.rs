//! Checks and reads a request.

use std::time::Duration;

use axum::body::{Body, BodyDataStream, HttpBody};
use axum::http::Method;
use axum::http::header::{CONTENT_ENCODING, CONTENT_TYPE};
use axum::http::request::Parts;
use futures_util::StreamExt;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, timeout, timeout_at};

use crate::JSON;
use crate::failure::{Code, Failure};

/// Longest time for which the rest of a rejected body is read.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);

/// Characters that are kept of each end of an error of serde, which can quote the whole request.
const KEPT_CHARACTERS: usize = 300;

pub(crate) fn check_head(head: &Parts) -> Result<(), Failure> {
    if head.method != Method::POST {
        return Err(Failure::new(Code::WrongMethod, "expected the method POST"));
    }
    // A foreign page can post other types without the consent of the server.
    let content_type = head.headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()?.split(';').next());
    if !content_type.is_some_and(|name| name.trim().eq_ignore_ascii_case(JSON)) {
        return Err(Failure::new(Code::NotJson, "expected the header `Content-Type: application/json`"));
    }
    if head.headers.get(CONTENT_ENCODING).is_some_and(|encoding| encoding != "identity") {
        return Err(Failure::new(Code::NotJson, "expected a body without `Content-Encoding`"));
    }
    Ok(())
}

pub(crate) async fn read_body(body: Body, max_size: usize, deadline: Instant) -> Result<Vec<u8>, Failure> {
    let is_too_large = body.size_hint().lower() > max_size as u64;
    let mut chunks = body.into_data_stream();
    if is_too_large {
        return Err(reject_as_too_large(chunks, max_size));
    }
    let too_slow = |_| Failure::new(Code::TooSlow, "the body has not arrived in time");
    let mut bytes = Vec::new();
    while let Some(chunk) = timeout_at(deadline, chunks.next()).await.map_err(too_slow)? {
        let chunk = chunk.map_err(|error| Failure::invalid(format!("cannot read the body: {error}")))?;
        if chunk.len() > max_size - bytes.len() {
            return Err(reject_as_too_large(chunks, max_size));
        }
        bytes.extend_from_slice(&chunk);
    }
    Ok(bytes)
}

fn reject_as_too_large(rest: BodyDataStream, max_size: usize) -> Failure {
    discard(rest);
    Failure::new(Code::TooLarge, format!("the body has more than {max_size} bytes"))
}

/// Many clients read the response only after they have sent the whole body. They would report a broken connection.
pub(crate) fn discard(mut chunks: BodyDataStream) {
    tokio::spawn(timeout(DISCARD_TIMEOUT, async move {
        while let Some(Ok(_)) = chunks.next().await {
            tokio::task::consume_budget().await;
        }
    }));
}

pub(crate) fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, Failure> {
    // Some editors start a file with a byte order mark.
    let body = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body);
    // Generated clients send no body for `()` and `None`.
    let body = if body.is_empty() { b"null" } else { body };
    let mut reader = serde_json::Deserializer::from_slice(body);
    let value = serde_path_to_error::deserialize(&mut reader).map_err(|error| invalid_json(&error.to_string()))?;
    reader.end().map_err(|error| invalid_json(&error.to_string()))?;
    Ok(value)
}

fn invalid_json(cause: &str) -> Failure {
    let mut offsets = cause.char_indices().map(|(offset, _)| offset);
    match (offsets.nth(KEPT_CHARACTERS), offsets.nth_back(KEPT_CHARACTERS)) {
        (Some(from), Some(to)) => Failure::invalid(format!("invalid JSON: {}...{}", &cause[..from], &cause[to..])),
        _ => Failure::invalid(format!("invalid JSON: {cause}")),
    }
}
