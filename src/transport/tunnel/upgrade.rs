//! The client's side of the opening handshake of a WebSocket (RFC 6455, section 4.1).
//!
//! tungstenite rejects valid responses of ingresses, such as a list in `Connection`, so it only builds the request.

use std::io;

use http::StatusCode;
use http::header::{AUTHORIZATION, SEC_WEBSOCKET_KEY};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::ClientRequestBuilder;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::Role;

use super::exchange::switch;
use super::tcp::Stream;
use super::url::TunnelUrl;
use super::websocket;
use crate::wire::tunnel::SUBPROTOCOL;

/// Returns the WebSocket, or the status with which the server has refused it.
pub(super) async fn upgrade(
    url: &TunnelUrl,
    stream: Stream,
) -> io::Result<Result<WebSocketStream<Stream>, StatusCode>> {
    let request = ClientRequestBuilder::new(url.uri.clone())
        .with_sub_protocol(SUBPROTOCOL)
        // Some firewalls reject requests without it.
        .with_header("User-Agent", "distribute");
    let mut request = request.into_client_request().map_err(io::Error::other)?;
    *request.uri_mut() = url.uri.path_and_query().expect("the URL has a path").clone().into();
    request.headers_mut().extend(url.credentials.iter().map(|credentials| (AUTHORIZATION, credentials.header())));
    let accept = derive_accept_key(request.headers()[SEC_WEBSOCKET_KEY].as_bytes());

    let (headers, stream) = match switch(stream, request).await? {
        Ok(switched) => switched,
        Err(status) => return Ok(Err(status)),
    };
    let list = |name| {
        let values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
        values.flat_map(|value| value.split(',')).map(str::trim)
    };
    let wrong = |name| io::Error::other(format!("the header {name} is missing or wrong"));
    for (name, value) in [("Upgrade", "websocket"), ("Connection", "upgrade")] {
        if !list(name).any(|element| element.eq_ignore_ascii_case(value)) {
            return Err(wrong(name));
        }
    }
    for (name, value) in [("Sec-WebSocket-Accept", &*accept), ("Sec-WebSocket-Protocol", SUBPROTOCOL)] {
        if list(name).next() != Some(value) {
            return Err(wrong(name));
        }
    }
    Ok(Ok(WebSocketStream::from_raw_socket(stream, Role::Client, Some(websocket::config())).await))
}
