//! An HTTP server with settings for streams.

mod connection;
mod responses;

use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use axum::Router;
use axum::serve::Listener;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

use crate::MAX_TIMEOUT;
use crate::stop::{ServerStop, Stop};

/// With the shutdown of a node, it fits into the 20 s that the manifests in `deploy` allow.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Most proxies close an idle connection after 60 s. If this server were first, they could lose a request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);

/// Time for the handshakes that have begun before a stop. Their clients already send requests.
#[cfg(target_os = "linux")]
const HANDSHAKE_TIME: Duration = Duration::from_millis(50);

/// Most connections that a stopping server takes from the queue of its listener. That is the usual limit of Linux.
const MAX_BACKLOG: usize = 4096;

/// Serves a router until `stop` completes. It then accepts no more connections, ends all streams of server-sent events, and waits up to
/// 5 s for running requests. Shut the node down afterwards, because these requests need it.
///
/// An open connection can still begin one request within 250 ms after the stop, because its client may have sent that already.
/// A new connection has 2 s from its start for its first request.
///
/// A request that is still running then gets a [`Failure`](crate::Failure). Its effect is `not_done` if its handler has not
/// started, and otherwise `unknown`. [`Server`] sets this time and the idle timeout.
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
    Server::new().serve(listener, router, stop).await;
}

/// The options of [`serve`].
///
/// ```no_run
/// # async fn run(listener: tokio::net::TcpListener, router: axum::Router, stop: impl Future) {
/// use std::time::Duration;
/// use distribute_http::Server;
///
/// Server::new().idle_timeout(Duration::from_secs(620)).serve(listener, router, stop).await;
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use = "nothing is served until `serve`"]
pub struct Server {
    stop_timeout: Duration,
    idle_timeout: Duration,
}

impl Default for Server {
    fn default() -> Self {
        Self::new()
    }
}

impl Server {
    /// Creates the default options.
    pub fn new() -> Self {
        Self { stop_timeout: STOP_TIMEOUT, idle_timeout: IDLE_TIMEOUT }
    }

    /// Sets the time for the running requests after the stop. The default is 5 s.
    ///
    /// With the [timeout of the bridge](crate::Bridge::timeout), each request can finish. Your process manager must wait for
    /// that time and for the shutdown of the node, before it kills the process.
    pub fn stop_timeout(self, timeout: Duration) -> Self {
        Self { stop_timeout: timeout, ..self }
    }

    /// Sets the time within which a connection must send the whole head of its next request. The default is 75 s, and the maximum
    /// one year.
    ///
    /// It must exceed the idle timeout of your load balancer, which may otherwise send a request into a closing connection.
    pub fn idle_timeout(self, timeout: Duration) -> Self {
        Self { idle_timeout: timeout.min(MAX_TIMEOUT), ..self }
    }

    /// Like [`serve`], with these options.
    ///
    /// # Cancel safety
    /// Dropping the future stops the server too, but does not wait.
    pub async fn serve(self, mut listener: TcpListener, router: Router, stop: impl Future) {
        #[cfg(unix)]
        raise_file_limit();
        let (running, signal) = Stop::new();
        let server_stop = ServerStop { signal, timeout: self.stop_timeout };
        let router = responses::adapt(router, server_stop.clone());
        // Each connection has a sender.
        let (is_open, mut connections) = mpsc::channel::<()>(1);
        let start = move |(socket, client)| {
            let connection = connection::serve(socket, client, router.clone(), server_stop.clone(), self.idle_timeout);
            let is_open = is_open.clone();
            tokio::spawn(async move {
                connection.await;
                drop(is_open);
            });
        };
        let mut stop = pin!(stop);
        loop {
            tokio::select! {
                biased;
                _ = &mut stop => break,
                accepted = Listener::accept(&mut listener) => start(accepted),
            }
        }
        drop(running);
        close(listener).await.for_each(start);
        connections.recv().await;
    }
}

/// Closes a listener. Returns the connections in its queue, which the system would reset with their requests.
async fn close(listener: TcpListener) -> impl Iterator<Item = (TcpStream, SocketAddr)> {
    #[cfg(target_os = "linux")]
    match ignore_new_clients(&listener) {
        Ok(()) => tokio::time::sleep(HANDSHAKE_TIME).await,
        Err(error) => {
            tracing::debug!(target: crate::TARGET, error = error.to_string(), "cannot close the queue of the listener")
        }
    }
    // tokio may not know yet that a connection waits.
    let listener = listener.into_std().ok();
    let waiting: Vec<_> = std::iter::from_fn(|| listener.as_ref()?.accept().ok()).take(MAX_BACKLOG).collect();
    drop(listener);
    waiting.into_iter().filter_map(|(socket, client)| {
        socket.set_nonblocking(true).ok()?;
        Some((TcpStream::from_std(socket).ok()?, client))
    })
}

/// Keeps a connection from entering the queue of a listener after the last `accept`. Its client tries again after a second, and is then
/// refused before it has sent a request.
#[cfg(target_os = "linux")]
fn ignore_new_clients(listener: &TcpListener) -> std::io::Result<()> {
    use socket2::{SockFilter, SockRef};

    // Instructions of the Berkeley Packet Filter, which sees a segment from its TCP header on.
    const LOAD_BYTE: u16 = 0x30;
    const SKIP_UNLESS_ANY_BIT: u16 = 0x45;
    const KEEP_BYTES: u16 = 0x06;
    const FLAGS_OFFSET: u32 = 13;
    const SYN: u32 = 0x02;

    // A connection that is just being established inherits the filter, so it must pass all other segments.
    SockRef::from(listener).attach_filter(&[
        SockFilter::new(LOAD_BYTE, 0, 0, FLAGS_OFFSET),
        SockFilter::new(SKIP_UNLESS_ANY_BIT, 0, 1, SYN),
        SockFilter::new(KEEP_BYTES, 0, 0, 0),
        SockFilter::new(KEEP_BYTES, 0, 0, u32::MAX),
    ])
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
        tracing::warn!(target: crate::TARGET, error = error.to_string(), "cannot raise the limit of open files");
    }
}
