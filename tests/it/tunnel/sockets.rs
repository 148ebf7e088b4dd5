//! Tunnels on loopback, with HTTP servers and with peers that are no nodes.

use std::assert_matches;
use std::net::SocketAddr;
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::response::Redirect;
use axum::routing::any;
use distribute::discovery::Seed;
use distribute::error::{ConnectError, TunnelStep};
use distribute::node::NodeBuilder;
use distribute::{Bytes, Config, Cookie, Method, Node};
use kit::{secs, start_cluster, until, within};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use super::{DOUBLE, serve};

/// Longer than any test, so that no timeout can pass for a limit.
const LONG: Duration = secs(600);

/// Below the default, because a test holds both ends of each connection, and macOS allows a process 256 open files.
const MAX_HANDSHAKES: usize = 32;

/// The key is the example of RFC 6455.
const UPGRADE: &str = "GET / HTTP/1.1\r\nHost: h\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
    Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\
    Sec-WebSocket-Protocol: other, distribute.1\r\n\r\n";

fn builder(name: &str, cookie: &Cookie) -> NodeBuilder {
    let mut config = Config::wan();
    config.connect_timeout = secs(60);
    config.call_timeout = secs(60);
    config.connection.handshake_timeout = LONG;
    config.admission.max_handshakes = MAX_HANDSHAKES;
    Node::member(format!("{name}@127.0.0.1:0"), cookie.clone()).config(config)
}

async fn server(cookie: &Cookie) -> (Node, SocketAddr) {
    let node = builder("server", cookie).listen_for_tunnels(([127, 0, 0, 1], 0).into()).start().await.unwrap();
    serve(&node);
    let address = node.tunnel_addr().unwrap();
    (node, address)
}

async fn tool(cookie: &Cookie, url: String) -> Node {
    builder("tool", cookie).hidden().tunnel(url).start().await.unwrap()
}

async fn http_server(router: Router) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(axum::serve(listener, router).into_future());
    address
}

/// Returns the stream, and the head of the response.
async fn request(address: SocketAddr, request: &str) -> (TcpStream, String) {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    let head = read_head(&mut stream).await;
    (stream, head)
}

async fn read_head(stream: &mut TcpStream) -> String {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap().into());
    }
    head
}

async fn closed(mut stream: TcpStream) {
    let _ = tokio::io::copy(&mut stream, &mut tokio::io::sink()).await;
}

/// Returns a WebSocket frame whose mask is zero.
fn frame(opcode: u8, payload: &[u8]) -> Vec<u8> {
    [&[0x80 | opcode, 0xff][..], &(payload.len() as u64).to_be_bytes(), &[0; 4], payload].concat()
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn route_of_an_axum_server_carries_large_calls() {
    const ECHO: Method<Bytes, Bytes> = Method::new("echo");
    let cookie = Cookie::generate();
    let members = start_cluster([builder("a", &cookie), builder("b", &cookie)]).await;
    let server = members[0].clone();
    let route = any(async move |request: Request| server.serve_tunnel(request));
    let address = http_server(Router::new().route("/cluster", route)).await;
    let tool = tool(&cookie, format!("ws://{address}/cluster?token=1")).await;
    let body = Bytes::from_iter((0..4_000_000).map(|at| (at % 251) as u8));
    for member in &members {
        member.handle(ECHO, async |bytes| bytes).unwrap();
        assert!(tool.call(member.name(), ECHO, body.clone()).await.unwrap() == body);
    }
}

#[tokio::test]
async fn errors_name_the_failed_step() {
    let cookie = Cookie::generate();
    let (stopped, _) = server(&cookie).await;
    stopped.shutdown().await;
    let router = Router::new()
        .route("/moved", any(async || Redirect::permanent("/")))
        .route("/stopped", any(async move |request: Request| stopped.serve_tunnel(request)));
    let address = http_server(router).await;
    let unused = tokio::net::TcpSocket::new_v4().unwrap();
    unused.bind(([127, 0, 0, 1], 0).into()).unwrap();
    for (url, expected, text) in [
        (format!("ws://{}", unused.local_addr().unwrap()), TunnelStep::Tcp, "no TCP connection"),
        (format!("wss://{address}"), TunnelStep::Tls, "TLS failed"),
        (format!("ws://{address}/?token=secret"), TunnelStep::HttpStatus(404), "HTTP status 404"),
        (format!("ws://{address}/moved"), TunnelStep::HttpStatus(308), "redirects are not followed"),
        (format!("ws://{address}/stopped"), TunnelStep::HttpStatus(503), "HTTP status 503"),
    ] {
        let error = tool(&cookie, url).await.identify(Seed::Tunnel).await.unwrap_err();
        assert_matches!(error, ConnectError::Tunnel { step, .. } if step == expected);
        assert!(error.to_string().contains(text) && !error.to_string().contains("secret"), "{error}");
    }
}

/// Starts an ingress that demands the password of RFC 7617, and changes the responses of a server.
async fn ingress(server: SocketAddr, change: fn(String) -> String) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            tokio::spawn(async move {
                let head = read_head(&mut client).await;
                if !head.contains("\r\nAuthorization: Basic QWxhZGRpbjpvcGVuIHNlc2FtZQ==\r\n") {
                    return client.write_all(b"HTTP/1.0 401 Unauthorized\r\n\r\n").await;
                }
                let (mut server, response) = request(server, &head).await;
                client.write_all(change(response).as_bytes()).await?;
                tokio::io::copy_bidirectional(&mut client, &mut server).await.map(drop)
            });
        }
    });
    address
}

#[tokio::test]
async fn tunnel_passes_an_ingress_with_a_password_and_unusual_responses() {
    let (log, _capture) = kit::log::Log::capture(tracing::Level::TRACE);
    let cookie = Cookie::generate();
    let (server, address) = server(&cookie).await;
    let unusual = ingress(address, |head| {
        assert!(head.contains("connection: "), "{head}");
        format!("HTTP/1.1 100 Continue\r\n\r\n{}", head.replace("connection: ", "Connection: keep-alive, "))
    });
    let unusual = unusual.await;
    let client = tool(&cookie, format!("ws://Aladdin:open%20sesame@{unusual}")).await;
    assert_eq!(client.call(server.name(), DOUBLE, 1).await, Ok(2));

    let forging = ingress(address, |head| head.replace("accept: ", "accept: x")).await;
    for (url, expected) in [
        (format!("ws://Aladdin:sesame@{unusual}"), TunnelStep::HttpStatus(401)),
        (format!("ws://Aladdin:open%20sesame@{forging}"), TunnelStep::WebSocket),
    ] {
        let error = tool(&cookie, url).await.identify(Seed::Tunnel).await.unwrap_err();
        assert_matches!(error, ConnectError::Tunnel { step, .. } if step == expected);
        assert!(!format!("{error:?}").contains("sesame"), "{error:?}");
    }
    assert!(!log.text().contains("sesame") && !log.text().contains("QWxhZGRpbj"));
}

#[tokio::test]
async fn listener_explains_other_requests_and_ends_with_its_node() {
    let (node, address) = server(&Cookie::generate()).await;
    for (text, status) in [
        ("GET /health HTTP/1.0\r\n\r\n".to_owned(), " 200 "),
        (UPGRADE.replace("Connection: Upgrade", "Connection: close"), " 426 "),
        (UPGRADE.replace("distribute.1", "distribute.2"), " 400 "),
    ] {
        let (_, head) = request(address, &text).await;
        assert!(head.lines().next().unwrap().contains(status), "{head}");
    }
    let silent = TcpStream::connect(address).await.unwrap();
    let (_stream, head) = request(address, UPGRADE).await;
    assert!(head.contains("s3pPLMBiTxaQ9kYGzzhZRbK+xOo="), "{head}");
    node.shutdown().await;
    within(secs(60), closed(silent)).await;
}

#[tokio::test]
#[cfg(feature = "full")]
async fn thousand_silent_connections_keep_no_node_out() {
    for is_upgraded in [false, true] {
        let cookie = Cookie::generate();
        let (server, address) = server(&cookie).await;
        let mut open = JoinSet::new();
        for _ in 0..1000 {
            let stream = match is_upgraded {
                true => request(address, UPGRADE).await.0,
                false => TcpStream::connect(address).await.unwrap(),
            };
            open.spawn(closed(stream));
            if open.len() > MAX_HANDSHAKES {
                within(secs(60), open.join_next()).await;
            }
        }
        assert!(is_upgraded || open.try_join_next().is_none(), "connections within the limit stay open");
        let tool = tool(&cookie, format!("ws://{address}")).await;
        assert_eq!(tool.call(server.name(), DOUBLE, 1).await, Ok(2));
    }
}

#[tokio::test]
async fn invalid_input_ends_an_unauthenticated_tunnel() {
    let packet = frame(2, &[&[0, 0, 0, 1, 0, 0, 0, 0, 4, 0][..], &[0; 1000]].concat());
    assert_eq!(packet.len(), 1024);
    for (bytes, reason) in [
        (frame(1, b"text"), "malformed"),
        (frame(2, &[0; 9]), "malformed"),
        (frame(2, &vec![0; 1 << 20])[..100].to_vec(), "too long"),
        ([packet.repeat(64), vec![0]].concat(), "too much data"),
        (packet.repeat(64), "received nothing"),
    ] {
        let (log, _capture) = kit::log::Log::capture(tracing::Level::WARN);
        let (server, address) = server(&Cookie::generate()).await;
        let (mut stream, _) = request(address, UPGRADE).await;
        stream.write_all(&bytes).await.unwrap();
        within(secs(60), closed(stream)).await;
        until("the server counts it", || server.stats().tunnels.rejected == 1).await;
        assert!(log.only("connection rejected").field("reason").contains(reason), "{}", log.text());
    }
}
