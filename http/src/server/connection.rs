//! One connection of the server, and the time limit for each of its states.

use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Mutex;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Bytes;
use axum::extract::{ConnectInfo, Request};
use axum::http::header::CONNECTION;
use axum::http::{HeaderValue, Version};
use axum::{BoxError, Router};
use futures_util::TryFutureExt;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep, sleep_until};
use tower_service::Service;

use crate::stop::ServerStop;
use crate::{TARGET, lock};

/// Time after the stop in which a connection may begin a request. A proxy repeats none that it has already sent.
const LAST_READ_TIME: Duration = Duration::from_millis(250);

/// Time after its start in which a connection may begin its first request despite a stop. Its client is about to send one,
/// but may be busy, or must repeat a lost segment.
const FIRST_READ_TIME: Duration = Duration::from_secs(2);

/// Longest time without progress within a request or a response.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);

/// Time after the stop timeout in which the failures of the last requests are written.
const LAST_WRITE_TIME: Duration = Duration::from_millis(250);

/// Limit for the head of a request, and for the unsent bytes from which hyper takes no further event.
const BUFFER_SIZE: usize = 64 << 10;

pub(super) async fn serve(
    socket: TcpStream,
    client: SocketAddr,
    router: Router,
    stop: ServerStop,
    idle_timeout: Duration,
) {
    if let Err(error) = configure(&socket) {
        tracing::debug!(target: TARGET, error = error.to_string(), "cannot set the options of a socket");
    }
    let opened = Instant::now();
    let last_request = Mutex::new(None);
    let service = service_fn(|request: Request<Incoming>| {
        *lock(&last_request) = Some((request.version(), Instant::now()));
        let mut request = request.map(|body| TimedBody { body, timer: None });
        request.extensions_mut().insert(ConnectInfo(client));
        let version = request.version();
        let signal = stop.signal.clone();
        router.clone().call(request).map_ok(move |mut response| {
            // Otherwise the client could send a further request while the connection closes.
            if signal.is_set() && version < Version::HTTP_2 && !response.status().is_informational() {
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
            response
        })
    });
    let mut builder = Builder::new(TokioExecutor::new());
    builder.http1().timer(TokioTimer::new()).header_read_timeout(idle_timeout).max_buf_size(BUFFER_SIZE);
    let mut connection = pin!(builder.serve_connection_with_upgrades(TokioIo::new(socket), service));
    let last_read = async {
        stop.signal.clone().wait().await;
        let for_first = match *lock(&last_request) {
            Some(_) => Duration::ZERO,
            None => FIRST_READ_TIME.saturating_sub(opened.elapsed()),
        };
        let time = LAST_READ_TIME.max(for_first).min(stop.timeout);
        sleep(time).await;
        time
    };
    let last_read_time = tokio::select! {
        biased;
        _ = connection.as_mut() => return,
        () = idle(&last_request, idle_timeout) => Duration::ZERO,
        time = last_read => time,
    };
    if lock(&last_request).is_none() {
        return;
    }
    connection.as_mut().graceful_shutdown();
    let stop = ServerStop { timeout: (stop.timeout - last_read_time).saturating_add(LAST_WRITE_TIME), ..stop.clone() };
    if stop.before_timeout(connection).await.is_none() {
        tracing::debug!(target: TARGET, %client, "server stops with an unfinished response");
    }
}

/// Returns when there was no new request for some time. The timer of hyper covers only HTTP/1, and starts only when the first
/// bytes have shown that version. Another crate can turn on HTTP/2.
async fn idle(last_request: &Mutex<Option<(Version, Instant)>>, timeout: Duration) {
    let mut deadline = Instant::now() + timeout;
    while Instant::now() < deadline {
        sleep_until(deadline).await;
        let last = *lock(last_request);
        match last {
            Some((Version::HTTP_2, started)) => deadline = started + timeout,
            Some(_) => pending().await,
            None => {}
        }
    }
}

fn configure(socket: &TcpStream) -> io::Result<()> {
    socket.set_nodelay(true)?;
    let socket = SockRef::from(socket);
    // Finds a client that has vanished while it waits for a response.
    let keep_alive = TcpKeepalive::new().with_time(PROGRESS_TIMEOUT / 2);
    #[cfg(any(target_os = "linux", target_os = "macos", windows))]
    let keep_alive = keep_alive.with_interval(PROGRESS_TIMEOUT / 12);
    socket.set_tcp_keepalive(&keep_alive)?;
    #[cfg(target_os = "linux")]
    {
        socket.set_tcp_notsent_lowat(16 << 10)?;
        socket.set_tcp_user_timeout(Some(PROGRESS_TIMEOUT))?;
    }
    Ok(())
}

/// The body of a request, which fails if its reader waits in vain.
struct TimedBody {
    body: Incoming,
    /// Present while the reader waits.
    timer: Option<Pin<Box<Sleep>>>,
}

impl Body for TimedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(context) {
            self.timer = None;
            return Poll::Ready(frame.map(|frame| frame.map_err(Into::into)));
        }
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep(PROGRESS_TIMEOUT)));
        ready!(timer.as_mut().poll(context));
        Poll::Ready(Some(Err(format!("no part of it has arrived within {PROGRESS_TIMEOUT:?}").into())))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
