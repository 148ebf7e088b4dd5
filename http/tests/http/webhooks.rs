//! Jobs for a server on loopback.

use std::io;

use axum::body::Body;
use axum::http::{HeaderMap, StatusCode};
use axum::routing::{any, post};
use axum::{Json, Router};
use distribute::trace::TraceId;
use distribute_entities::Job;
use distribute_http::{JobBody, webhook};
use futures_util::stream;
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::mpsc;

async fn serve(router: Router) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, router).into_future());
    url
}

#[tokio::test]
async fn request_has_job_token_and_trace() {
    let (sender, mut requests) = mpsc::unbounded_channel();
    let record = async move |headers: HeaderMap, Json(body): Json<Value>| {
        sender.send((headers, body)).unwrap();
        StatusCode::NO_CONTENT
    };
    let handler = webhook(&serve(Router::new().route("/", post(record))).await, "token").unwrap();
    let job = Job::for_test("a/b", [1, 2]);
    let trace = TraceId::generate();
    trace.scope(handler(job.clone())).await.unwrap();
    let (headers, body) = requests.recv().await.unwrap();
    assert_eq!(body, json!({ "key": "a/b", "id": job.id.to_string(), "position": 1, "attempt": 1, "value": [1, 2] }));
    assert_eq!(headers["authorization"], "Bearer token");
    assert!(headers["traceparent"].to_str().unwrap().contains(&trace.to_string()));
}

#[tokio::test]
async fn only_204_acknowledges() {
    let respond =
        async |Json(job): Json<JobBody<u16>>| (StatusCode::from_u16(job.value).unwrap(), [("location", "/login")]);
    let router = Router::new().route("/", post(respond)).route("/login", any(StatusCode::NO_CONTENT));
    let handler = webhook(&serve(router).await, "token").unwrap();
    for status in [200, 202, 302, 307, 401, 500] {
        let error = handler(Job::for_test("key", status)).await.unwrap_err();
        assert!(error.to_string().contains(&format!("responded with {status}")), "{error}");
    }
    handler(Job::for_test("key", 204)).await.unwrap();
}

#[tokio::test]
async fn closed_port_fails_the_attempt() {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let handler = webhook(&format!("http://{}", socket.local_addr().unwrap()), "token").unwrap();
    let error = handler(Job::for_test("key", ())).await.unwrap_err();
    assert!(error.to_string().contains("connect"), "{error}");
}

#[test]
fn invalid_url_or_token_fails_at_the_start() {
    for url in
        ["", "localhost:9000", "https://localhost", "http://a:b@localhost:1", "http://localhost:90000", "http://:1"]
    {
        assert!(webhook::<()>(url, "token").is_err(), "{url}");
    }
    for token in ["", "token\n", "é"] {
        assert!(webhook::<()>("http://localhost", token).is_err(), "{token}");
    }
    for url in ["http://localhost", "http://[::1]/a?b", "http://[::1]:9000"] {
        assert!(webhook::<()>(url, "token").is_ok(), "{url}");
    }
}

#[tokio::test]
async fn error_has_the_delay_or_the_text_of_the_worker() {
    let respond = async |Json(job): Json<JobBody<(u16, String)>>| {
        let headers = [("retry-after", job.value.1), ("date", "Sun, 06 Nov 1994 08:49:37 GMT".to_owned())];
        (StatusCode::from_u16(job.value.0).unwrap(), headers, "x".repeat(201))
    };
    let handler = webhook(&serve(Router::new().route("/", post(respond))).await, "token").unwrap();
    let excerpt = format!("{:?}", "x".repeat(200));
    for (status, header, end) in [
        (429, "0", "after 1s"),
        (429, "120", "after 120s"),
        (429, "3601", "after 3600s"),
        (429, "99999999999999999999999", "after 3600s"),
        (503, "7", "after 7s"),
        (503, "Sun, 06 Nov 1994 08:50:00 GMT", "after 23s"),
        (429, "Sunday, 06-Nov-94 08:50:00 GMT", "after 23s"),
        (429, "Sun Nov  6 08:00:00 1994", "after 1s"),
        (429, "soon", &excerpt),
        (500, "7", &excerpt),
    ] {
        let error = handler(Job::for_test("key", (status, header))).await.unwrap_err();
        assert!(error.to_string().ends_with(end), "{error}");
    }
}

#[tokio::test]
async fn error_does_not_wait_for_a_stalled_text() {
    let stalled = async || (StatusCode::BAD_GATEWAY, Body::from_stream(stream::pending::<io::Result<String>>()));
    let handler = webhook(&serve(Router::new().route("/", post(stalled))).await, "token").unwrap();
    let error = kit::within(kit::secs(60), handler(Job::for_test("key", ()))).await.unwrap_err();
    assert!(error.to_string().contains("responded with 502"), "{error}");
}

/// Linux ignores connections beyond the backlog of a listener.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn silent_port_fails_the_attempt() {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let listener = socket.listen(0).unwrap();
    let address = listener.local_addr().unwrap();
    let _waiting = tokio::net::TcpStream::connect(address).await.unwrap();
    let handler = webhook(&format!("http://{address}"), "token").unwrap();
    tokio::time::pause();
    let start = tokio::time::Instant::now();
    let error = kit::within(kit::secs(11), handler(Job::for_test("key", ()))).await.unwrap_err();
    assert_eq!(start.elapsed().as_secs(), 10, "{error}");
}
