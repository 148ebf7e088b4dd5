//! One HTTP request, after which a stream has another protocol. No error contains a text of the peer, which may repeat a password.

use std::convert::Infallible;
use std::error::Error;
use std::future::pending;
use std::io;

use http::{HeaderMap, Method, Request, StatusCode};
use hyper_util::rt::TokioIo;

use super::tcp::Stream;

/// Maximum size of the head of a response, in bytes.
const MAX_SIZE: usize = 64 * 1024;
const MAX_HEADERS: usize = 124;

/// Sends CONNECT or a request for an upgrade. Returns the headers of the response with the stream, or the status of a refusal.
pub(super) async fn switch(
    stream: Stream,
    request: Request<()>,
) -> io::Result<Result<(HeaderMap, Stream), StatusCode>> {
    let mut builder = hyper::client::conn::http1::Builder::new();
    // Some proxies know no other spelling.
    builder.title_case_headers(true).max_buf_size(MAX_SIZE).max_headers(MAX_HEADERS);
    builder.allow_obsolete_multiline_headers_in_responses(true).allow_spaces_after_header_name_in_responses(true);
    let (mut sender, connection) = builder.handshake(TokioIo::new(stream)).await.map_err(failure)?;
    let exchange = async {
        let is_connect = request.method() == Method::CONNECT;
        let mut response = sender.send_request(request.map(|()| String::new())).await?;
        let status = response.status();
        // hyper does not release the stream after the status 204.
        let is_accepted = if is_connect {
            status.is_success() && status != StatusCode::NO_CONTENT
        } else {
            status == StatusCode::SWITCHING_PROTOCOLS
        };
        if !is_accepted {
            return Ok(Err(status));
        }
        let stream: Stream = Box::new(TokioIo::new(hyper::upgrade::on(&mut response).await?));
        Ok(Ok((response.into_parts().0.headers, stream)))
    };
    let drive = async {
        connection.with_upgrades().await?;
        pending::<hyper::Result<Infallible>>().await
    };
    tokio::select! {
        biased;
        result = exchange => result.map_err(failure),
        Err(error) = drive => Err(failure(error)),
    }
}

fn failure(error: hyper::Error) -> io::Error {
    let mut causes = std::iter::successors(Some(&error as &dyn Error), |&cause| cause.source());
    if let Some(cause) = causes.find_map(|cause| cause.downcast_ref::<io::Error>()) {
        io::Error::new(cause.kind(), cause.to_string())
    } else if error.is_incomplete_message() {
        io::Error::other("the connection was closed without a response")
    } else if error.is_parse() {
        io::Error::other("the response is not HTTP")
    } else {
        io::Error::other("the peer has sent data or closed the connection before the request")
    }
}
