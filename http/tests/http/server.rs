//! A server on loopback.

use std::io::Write;
use std::net::SocketAddr;

use axum::Router;
use axum::extract::ConnectInfo;
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::sse::{Event, Sse};
use axum::routing::post;
use distribute::Method;
use distribute_http::{Bridge, Empty, Failure, Server, serve};
use futures_util::{FutureExt, stream};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;

use crate::client::node;

const REQUEST: &[u8] = b"POST / HTTP/1.1\r\ncontent-length: 0\r\n\r\n";

/// Returns when the server waits for a body of two bytes.
async fn send_head(address: SocketAddr, route: &str) -> BufReader<TcpStream> {
    let mut socket = BufReader::new(TcpStream::connect(address).await.unwrap());
    let headers = "content-type: application/json\r\ncontent-length: 2\r\nexpect: 100-continue";
    socket.write_all(format!("POST /{route} HTTP/1.1\r\n{headers}\r\n\r\n").as_bytes()).await.unwrap();
    skip_to(&mut socket, "HTTP/1.1 100 Continue").await;
    socket
}

async fn skip_to(socket: &mut BufReader<TcpStream>, line: &str) {
    let mut lines = socket.lines();
    while lines.next_line().await.unwrap().expect(line) != line {}
}

#[tokio::test]
async fn stop_ends_streams_and_finishes_calls_despite_a_stalled_client() {
    const DOUBLE: Method<u32, u32> = Method::new("double");
    let node = node().await;
    node.handle(DOUBLE, async |n| 2 * n).unwrap();
    let caller = node.clone();
    let authenticate = async |head: Parts| Ok(head.extensions.get::<ConnectInfo<SocketAddr>>().unwrap().ip());
    let router = Bridge::new(&node, authenticate)
        .call("double", async move |user, n| Ok((user, caller.call(caller.name(), DOUBLE, n).await?)))
        .events("quiet", async |_, _: Empty| Ok(stream::pending::<Result<(), Failure>>()))
        .router()
        .route("/plain", post(async |_: String| Sse::new(stream::pending::<Result<Event, Failure>>())));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (stop, stopped) = oneshot::channel::<()>();
    let program = tokio::spawn(async move {
        serve(listener, router, stopped).await;
        node.shutdown().await;
    });

    let _stalled = send_head(address, "double").await;
    let mut call = send_head(address, "double").await;
    let mut events = send_head(address, "quiet").await;
    let mut plain = send_head(address, "plain").await;
    for socket in [&mut events, &mut plain] {
        socket.write_all(b"{}").await.unwrap();
        skip_to(socket, "HTTP/1.1 200 OK").await;
    }
    drop(stop);
    skip_to(&mut events, "event: failure").await;
    kit::within(kit::secs(60), skip_to(&mut plain, "0")).await; // the last chunk
    call.write_all(b"21").await.unwrap();
    let mut response = String::new();
    call.read_to_string(&mut response).await.unwrap();
    assert!(response.ends_with(r#"["127.0.0.1",42]"#), "{response}");
    tokio::time::pause();
    kit::within(kit::secs(20), program).await.unwrap();
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn socket_keeps_few_events_for_a_client_that_does_not_read() {
    let node = node().await;
    let (items, receiver) = tokio::sync::mpsc::channel::<Result<String, Failure>>(1);
    let receiver = std::sync::Arc::new(std::sync::Mutex::new(Some(receiver)));
    let open = async move |(), _: Empty| {
        let mut receiver = receiver.lock().unwrap().take().unwrap();
        Ok(stream::poll_fn(move |context| receiver.poll_recv(context)))
    };
    let router = Bridge::new(&node, async |_| Ok(())).events("items", open).router();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(serve(listener, router, std::future::pending::<()>()));
    let mut client = send_head(address, "items").await;
    socket2::SockRef::from(client.get_ref()).set_recv_buffer_size(64 << 10).unwrap();
    client.write_all(b"{}").await.unwrap();
    skip_to(&mut client, "HTTP/1.1 200 OK").await;

    tokio::time::pause();
    let mut kilobytes = 0;
    while items.send(Ok("x".repeat(1000))).await.is_ok() {
        kilobytes += 1;
    }
    assert!((16..500).contains(&kilobytes), "{kilobytes}");
}

async fn start(router: Router) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(serve(listener, router, std::future::pending::<()>()));
    address
}

async fn rest(mut socket: impl AsyncReadExt + Unpin) -> String {
    let mut text = String::new();
    socket.read_to_string(&mut text).await.unwrap();
    text
}

#[tokio::test]
async fn request_finishes_within_the_stop_timeout_or_fails_with_its_effect() {
    let node = node().await;
    let (started, mut starts) = tokio::sync::mpsc::unbounded_channel();
    let work = async move |(), seconds: u64| {
        started.send(()).unwrap();
        tokio::time::sleep(kit::secs(seconds)).await;
        Ok("done")
    };
    let router = Bridge::new(&node, async |_| Ok(())).timeout(kit::secs(1000)).call("work", work).router();
    let router = router.layer(tower_http::cors::CorsLayer::permissive());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (stop, stopped) = oneshot::channel::<()>();
    let server = tokio::spawn(Server::new().stop_timeout(kit::secs(40)).serve(listener, router, stopped));
    let mut sockets = Vec::new();
    for body in ["39", "99", ""] {
        let mut socket = send_head(address, "work").await;
        socket.write_all(body.as_bytes()).await.unwrap();
        if !body.is_empty() {
            starts.recv().await;
        }
        sockets.push(socket);
    }
    tokio::time::pause();
    drop(stop);
    kit::within(kit::secs(41), server).await.unwrap();
    for (socket, end) in sockets.into_iter().zip([r#""done""#, r#""effect":"unknown"}"#, r#""effect":"not_done"}"#]) {
        let response = rest(socket).await;
        assert!(response.ends_with(end) && response.contains("access-control-allow-origin"), "{response}");
    }
}

#[tokio::test]
async fn unknown_route_is_not_found_unless_the_router_has_a_fallback() {
    let plain = || Router::new().route("/gone", post(StatusCode::NOT_FOUND));
    for (router, route, has_failure) in
        [(plain(), "typo", true), (plain(), "gone", false), (plain().fallback(StatusCode::NOT_FOUND), "typo", false)]
    {
        let mut socket = TcpStream::connect(start(router).await).await.unwrap();
        socket.write_all(format!("POST /{route} HTTP/1.1\r\nconnection: close\r\n\r\n").as_bytes()).await.unwrap();
        let response = rest(socket).await;
        assert!(response.starts_with("HTTP/1.1 404"), "{response}");
        assert_eq!(response.contains(r#""code":"not_found""#), has_failure, "{response}");
    }
}

/// The server first runs after its stop, so the requests wait in each place that the system has for them.
#[tokio::test]
async fn stop_responds_to_each_request_that_has_arrived() {
    for _ in 0..100 {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (stop, stopped) = oneshot::channel::<()>();
        let server = tokio::spawn(serve(listener, Router::new().route("/", post(StatusCode::NO_CONTENT)), stopped));
        let unused = TcpStream::connect(address).await.unwrap();
        let mut used = BufReader::new(TcpStream::connect(address).await.unwrap());
        used.write_all(REQUEST).await.unwrap();
        skip_to(&mut used, "").await;

        let mut sockets =
            [unused, used.into_inner()].map(|socket| socket.into_std().unwrap()).into_iter().collect::<Vec<_>>();
        sockets.push(std::net::TcpStream::connect(address).unwrap());
        sockets.iter_mut().for_each(|socket| socket.write_all(REQUEST).unwrap());
        drop(stop);
        server.await.unwrap();
        for socket in sockets {
            socket.set_nonblocking(true).unwrap();
            let response = rest(TcpStream::from_std(socket).unwrap()).await;
            assert!(response.starts_with("HTTP/1.1 204"), "{response}");
        }
    }
}

/// The client is connected, but the last segment of its handshake is still on the way.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn stop_responds_to_a_client_whose_handshake_has_begun() {
    use socket2::{SockFilter, SockRef};

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let only_syn = [(0x30, 0, 13), (0x45, 1, 0x02), (0x06, 0, u32::MAX), (0x06, 0, 0)];
    let only_syn = only_syn.map(|(code, skipped, value)| SockFilter::new(code, 0, skipped, value));
    SockRef::from(&listener).attach_filter(&only_syn).unwrap();
    let mut socket = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();

    let router = Router::new().route("/", post(StatusCode::NO_CONTENT));
    let mut server = Box::pin(serve(listener, router, async {}));
    assert!((&mut server).now_or_never().is_none(), "the server has not waited for the handshake");
    socket.write_all(REQUEST).await.unwrap();
    server.await;
    let response = rest(socket).await;
    assert!(response.starts_with("HTTP/1.1 204"), "{response}");
}

#[tokio::test]
async fn stop_waits_two_seconds_for_the_first_request_of_a_connection() {
    for (delay, is_served) in [(1900, true), (2100, false)] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut socket = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        tokio::time::pause();
        let server = tokio::spawn(serve(listener, Router::new().route("/", post(StatusCode::NO_CONTENT)), async {}));
        tokio::time::sleep(kit::millis(delay)).await;
        assert_eq!(server.is_finished(), !is_served);
        if is_served {
            socket.write_all(REQUEST).await.unwrap();
        }
        tokio::time::resume();
        assert_eq!(rest(socket).await.starts_with("HTTP/1.1 204"), is_served);
    }
}

#[tokio::test]
async fn idle_connection_is_closed_at_its_timeout() {
    for (server, limit) in [(Server::new(), 75), (Server::new().idle_timeout(kit::secs(620)), 620)] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut socket = BufReader::new(TcpStream::connect(listener.local_addr().unwrap()).await.unwrap());
        let router = Router::new().route("/", post(StatusCode::NO_CONTENT));
        tokio::spawn(server.serve(listener, router, std::future::pending::<()>()));
        for (pause, is_open) in [(0, true), (limit - 30, true), (limit + 1, false)] {
            tokio::time::pause();
            tokio::time::sleep(kit::secs(pause)).await;
            tokio::time::resume();
            socket.write_all(b"POST / HTTP/1.1\r\ncontent-length: 0\r\n\r\n").await.unwrap();
            assert_eq!(socket.fill_buf().await.is_ok_and(|bytes| !bytes.is_empty()), is_open, "{pause} of {limit} s");
            if is_open {
                skip_to(&mut socket, "").await;
            }
        }
    }
}
