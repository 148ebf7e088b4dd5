//! Checks and reads a request.

use std::time::Duration;

use axum::body::{Body, BodyDataStream, HttpBody};
use axum::http::Method;
use axum::http::header::{CONTENT_ENCODING, CONTENT_TYPE, ORIGIN};
use axum::http::request::Parts;
use distribute::__companion::decode_text;
use futures_util::StreamExt;
use serde::de::{DeserializeOwned, IgnoredAny};
use tokio::time::{Instant, timeout, timeout_at};

use crate::JSON;
use crate::failure::{Code, Failure, invalid};
use crate::rules::Rules;

/// Longest time for which the rest of a rejected body is read.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) fn check_head(head: &Parts, body: &Body) -> Result<(), Failure> {
    if head.method != Method::POST {
        return Err(Failure::new(Code::WrongMethod, "expected the method POST"));
    }
    // A foreign page can post other types without the consent of the server.
    let content_type = head.headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()?.split(';').next());
    let is_json = content_type.is_some_and(|name| name.trim().eq_ignore_ascii_case(JSON));
    let needs_no_type = body.is_end_stream() && !may_be_of_foreign_page(head);
    if !is_json && !needs_no_type {
        return Err(Failure::new(Code::NotJson, "expected the header `Content-Type: application/json`"));
    }
    if head.headers.get(CONTENT_ENCODING).is_some_and(|encoding| encoding != "identity") {
        return Err(Failure::new(Code::NotJson, "expected a body without `Content-Encoding`"));
    }
    Ok(())
}

/// Browsers send `Origin` with each POST.
fn may_be_of_foreign_page(head: &Parts) -> bool {
    head.headers.contains_key(ORIGIN) && head.headers.get("sec-fetch-site").is_none_or(|site| site != "same-origin")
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

pub(crate) fn decode<T: DeserializeOwned>(body: &[u8], rules: Option<&Rules>) -> Result<T, Failure> {
    let mut text = decode_text(body).map_err(|line| invalid("JSON", &format!("line {line} is not UTF-8")))?;
    // It is no secret, so it need not be overwritten.
    let text = std::mem::take(&mut *text);
    let body = text.as_bytes();
    // Generated clients send no body for `()` and `None`.
    let body = if body.trim_ascii().is_empty() { b"null" } else { body };
    let value = parse(body).or_else(|failure| without_arguments(body).ok_or(failure))?;
    if let Some(rules) = rules {
        rules.check(body)?;
    }
    Ok(value)
}

/// Clients send nothing in several ways, and serde accepts only one of them for `()` or for a struct without fields.
fn without_arguments<T: DeserializeOwned>(body: &[u8]) -> Option<T> {
    const NOTHING: [&[u8]; 3] = [b"null", b"{}", b"[]"];
    let visible = || body.iter().filter(|byte| !byte.is_ascii_whitespace());
    let is_nothing = size_of::<T>() == 0 && NOTHING.iter().any(|form| visible().eq(*form));
    let is_json = || serde_json::from_slice::<IgnoredAny>(body).is_ok();
    if is_nothing && is_json() { NOTHING.iter().find_map(|form| parse(form).ok()) } else { None }
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, Failure> {
    let mut reader = serde_json::Deserializer::from_slice(body);
    let value = serde_path_to_error::deserialize(&mut reader).map_err(|error| invalid("JSON", &error.to_string()))?;
    reader.end().map_err(|error| invalid("JSON", &error.to_string()))?;
    Ok(value)
}
