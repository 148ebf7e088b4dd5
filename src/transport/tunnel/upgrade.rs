//! The client's side of the opening handshake of a WebSocket (RFC 6455, section 4.1).
//!
//! tungstenite rejects valid responses of ingresses, such as a list in `Connection`, so it writes only the request.

use std::io;

use http::StatusCode;
use tokio::io::AsyncWriteExt;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::ClientRequestBuilder;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::tungstenite::handshake::client::generate_request;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::Role;

use super::response::Response;
use super::tcp::Stream;
use super::url::TunnelUrl;
use super::websocket;
use crate::wire::tunnel::SUBPROTOCOL;

/// Returns the WebSocket, or the status with which the server has refused it.
pub(super) async fn upgrade(
    url: &TunnelUrl,
    mut stream: Stream,
) -> io::Result<Result<WebSocketStream<Stream>, StatusCode>> {
    let request = ClientRequestBuilder::new(url.uri.clone())
        .with_sub_protocol(SUBPROTOCOL)
        // Some firewalls reject requests without it.
        .with_header("User-Agent", "distribute");
    let (mut request, key) = request.into_client_request().and_then(generate_request).map_err(io::Error::other)?;
    // Added afterwards, because tungstenite logs its request.
    if let Some(credentials) = &url.credentials {
        request.truncate(request.len() - "\r\n".len());
        request.extend(format!("Authorization: {}\r\n\r\n", credentials.header()).bytes());
    }
    stream.write_all(&request).await?;
    stream.flush().await?;

    let response = Response::read(&mut stream).await?;
    if response.status != StatusCode::SWITCHING_PROTOCOLS {
        return Ok(Err(response.status));
    }
    let wrong = |name| io::Error::other(format!("the header {name} is missing or wrong"));
    for (name, value) in [("Upgrade", "websocket"), ("Connection", "upgrade")] {
        if !response.list(name).any(|element| element.eq_ignore_ascii_case(value)) {
            return Err(wrong(name));
        }
    }
    let accept = derive_accept_key(key.as_bytes());
    for (name, value) in [("Sec-WebSocket-Accept", &*accept), ("Sec-WebSocket-Protocol", SUBPROTOCOL)] {
        if response.list(name).next() != Some(value) {
            return Err(wrong(name));
        }
    }
    Ok(Ok(WebSocketStream::from_partially_read(stream, response.rest, Role::Client, Some(websocket::config())).await))
}
