//! Parts for the function `authenticate`.

use std::net::IpAddr;

use axum::http::header::{AUTHORIZATION, HOST};
use axum::http::request::Parts;
use axum::http::uri::Authority;

use crate::Failure;

/// Returns the token of the header `Authorization: Bearer TOKEN`.
///
/// # Errors
/// [`Failure::unauthenticated`] if the request has no such header.
pub fn bearer_token(head: &Parts) -> Result<&str, Failure> {
    let value = head.headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok());
    match value.and_then(|value| value.trim().split_once(' ')) {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => Ok(token.trim_start()),
        _ => Err(Failure::unauthenticated("expected the header `Authorization: Bearer TOKEN`")),
    }
}

/// An `authenticate` for a server without a login **that listens only on loopback**.
///
/// It keeps out foreign pages whose domain resolves to 127.0.0.1. It does not check the address of the client.
///
/// # Errors
/// [`Failure::denied`] unless the host in the URL is `localhost`, one of its subdomains, or a loopback address.
#[allow(clippy::unused_async, reason = "`Bridge::new` takes an async function")]
pub async fn localhost(head: Parts) -> Result<(), Failure> {
    let from_header = || Authority::try_from(head.headers.get(HOST)?.as_bytes()).ok();
    match head.uri.authority().cloned().or_else(from_header) {
        Some(authority) if is_loopback(authority.host()) => Ok(()),
        _ => Err(Failure::denied("the host in the URL must be localhost or a loopback address")),
    }
}

fn is_loopback(host: &str) -> bool {
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    let last_label = host.rsplit('.').next().unwrap_or(host);
    last_label.eq_ignore_ascii_case("localhost") || address.is_ok_and(|address| address.is_loopback())
}
