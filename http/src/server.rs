//! An HTTP server with settings for streams.

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header::CONTENT_TYPE;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use axum::serve::ListenerExt;
use futures_util::StreamExt;
use tokio::net::{TcpListener, TcpStream};

use crate::stop::Stop;
use crate::stream::EndsItself;
use crate::{EVENT_STREAM, TARGET};

/// Longest wait for running requests. A client may never complete its request, or never read its response.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves a router until `stop` completes. It then accepts no more requests, ends all streams of server-sent events, and waits up to
/// 5 s for running requests. Shut the node down afterwards, because these requests need it.
///
/// Any server can run a bridge. This one is [`axum::serve()`] with the extension `ConnectInfo<SocketAddr>`, and with settings for streams:
///
/// - Each event is sent at once.
/// - On Linux, a socket keeps few unsent bytes, so that a slow client skips old values. It closes after 60 s without progress.
/// - On Unix, the process raises its limit of open files to 10,240, as far as it may. The usual limit is too low for 1,024 streams.
///
/// With another server, await [`Node::drain`](distribute::Node::drain) in its shutdown signal. That ends the streams of
/// the bridge, for which the server would otherwise wait.
///
/// # Cancel safety
/// Dropping the future stops the server too, but does not wait.
pub async fn serve(listener: TcpListener, router: Router, stop: impl Future) {
    #[cfg(unix)]
    raise_file_limit();
    let listener = listener.tap_io(|socket| {
        if let Err(error) = configure(socket) {
            tracing::debug!(target: TARGET, %error, "cannot set the options of a socket");
        }
    });
    let (running, stopped) = Stop::new();
    let service = router
        .layer(from_fn_with_state(stopped.clone(), end_streams))
        .into_make_service_with_connect_info::<SocketAddr>();
    let mut server = pin!(axum::serve(listener, service).with_graceful_shutdown(stopped.wait()).into_future());
    tokio::select! {
        _ = &mut server => return,
        _ = stop => drop(running),
    }
    if tokio::time::timeout(STOP_TIMEOUT, server).await.is_err() {
        tracing::warn!(target: TARGET, "server stops with unfinished requests");
    }
}

async fn end_streams(State(stop): State<Stop>, mut request: Request, next: Next) -> Response {
    request.extensions_mut().insert(stop.clone());
    let response = next.run(request).await;
    let is_stream = response.headers().get(CONTENT_TYPE).is_some_and(|value| value == EVENT_STREAM);
    if !is_stream || response.extensions().get::<EndsItself>().is_some() {
        return response;
    }
    response.map(|body| Body::from_stream(body.into_data_stream().take_until(stop.wait())))
}

fn configure(socket: &TcpStream) -> io::Result<()> {
    socket.set_nodelay(true)?;
    #[cfg(target_os = "linux")]
    {
        let socket = socket2::SockRef::from(socket);
        socket.set_tcp_notsent_lowat(16 << 10)?;
        socket.set_tcp_user_timeout(Some(Duration::from_secs(60)))?;
    }
    Ok(())
}

#[cfg(unix)]
fn raise_file_limit() {
    use rustix::process::{Resource, getrlimit, setrlimit};

    /// The most that each version of macOS accepts.
    const FILES: u64 = 10_240;

    let mut limit = getrlimit(Resource::Nofile);
    let wanted = limit.maximum.unwrap_or(FILES).min(FILES);
    limit.current = limit.current.map(|current| current.max(wanted));
    if let Err(error) = setrlimit(Resource::Nofile, limit) {
        tracing::warn!(target: TARGET, %error, "cannot raise the limit of open files");
    }
}
