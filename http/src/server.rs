//! An HTTP server with settings for streams.

mod connection;
mod responses;

use std::pin::pin;
use std::time::Duration;

use axum::Router;
use axum::serve::Listener;
use tokio::net::TcpListener;
use tokio::sync::mpsc;

use crate::stop::{ServerStop, Stop};

/// With the shutdown of a node, it fits into the 20 s that the manifests in `deploy` allow.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves a router until `stop` completes. It then accepts no more requests, ends all streams of server-sent events, and waits up to
/// 5 s for running requests. Shut the node down afterwards, because these requests need it.
///
/// A request that is still running then gets a [`Failure`](crate::Failure). Its effect is `not_done` if its handler has not
/// started, and otherwise `unknown`. [`serve_with_stop_timeout`] waits for another time.
///
/// Any server can run a bridge. This one adds the extension `ConnectInfo<SocketAddr>`, like [`axum::serve()`], and differs from it as
/// follows:
///
/// - Each event is sent at once. A connection keeps few unsent bytes, so that a slow client skips old values.
/// - An unknown route gets the failure `not_found`, unless the router has a fallback.
/// - The head of a request may have 64 KiB.
/// - On Unix, the process raises its limit of open files to 10,240, as far as it may. The usual limit is too low for 1,024 streams.
///
/// | a connection is closed if | for |
/// |---|---|
/// | it is idle, or the head of its request is incomplete | 75 s |
/// | no part of a body arrives while a handler waits for it | 60 s |
/// | its client does not respond, or on Linux reads nothing | about 60 s |
///
/// With another server, await [`Node::drain`](distribute::Node::drain) in its shutdown signal. That ends the streams of
/// the bridge, for which the server would otherwise wait.
///
/// # Cancel safety
/// Dropping the future stops the server too, but does not wait.
pub async fn serve(listener: TcpListener, router: Router, stop: impl Future) {
    serve_with_stop_timeout(listener, router, stop, STOP_TIMEOUT).await;
}

/// Like [`serve`], but waits up to `timeout` for the running requests after `stop`.
///
/// The [timeout of the bridge](crate::Bridge::timeout) lets each request finish. Your process manager must wait for that
/// time and for the shutdown of the node, before it kills the process.
///
/// # Cancel safety
/// Dropping the future stops the server too, but does not wait.
pub async fn serve_with_stop_timeout(mut listener: TcpListener, router: Router, stop: impl Future, timeout: Duration) {
    #[cfg(unix)]
    raise_file_limit();
    let (running, signal) = Stop::new();
    let server_stop = ServerStop { signal, timeout };
    let router = responses::adapt(router, server_stop.clone());
    // Each connection has a sender.
    let (is_open, mut connections) = mpsc::channel::<()>(1);
    let mut stop = pin!(stop);
    loop {
        let (socket, client) = tokio::select! {
            biased;
            _ = &mut stop => break,
            accepted = Listener::accept(&mut listener) => accepted,
        };
        let connection = connection::serve(socket, client, router.clone(), server_stop.clone());
        let is_open = is_open.clone();
        tokio::spawn(async move {
            connection.await;
            drop(is_open);
        });
    }
    drop((listener, running, is_open));
    connections.recv().await;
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
        tracing::warn!(target: crate::TARGET, %error, "cannot raise the limit of open files");
    }
}
