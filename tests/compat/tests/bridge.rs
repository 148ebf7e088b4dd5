//! A bridge of one build in front of a node of the other. Clients get the same statuses, fields and events from both.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};

use serde_json::{Value, json};

use crate::harness::{Build, Cluster, PATIENCE, Process, assert_contains, assert_kept, call_between, until};

in_both_orders!(calls_keep_their_statuses_and_fields, streams_keep_their_events, webhook_keeps_its_request);

const JSON: &str = "content-type: application/json";
const TOKEN: &str = "authorization: Bearer token";

/// A request or a response, of which the head has been read.
struct Message {
    head: Vec<String>,
    body: BufReader<TcpStream>,
}

impl Message {
    fn read(socket: TcpStream) -> Self {
        socket.set_read_timeout(Some(PATIENCE)).unwrap();
        let mut body = BufReader::new(socket);
        let head = body.by_ref().lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
        Self { head, body }
    }

    fn status(&self) -> u16 {
        self.head[0].split(' ').nth(1).unwrap().parse().unwrap()
    }

    fn json(&mut self) -> Value {
        serde_json::Deserializer::from_reader(&mut self.body).into_iter().next().unwrap().unwrap()
    }

    /// Returns the name and the data of the next event.
    fn event(&mut self) -> (String, Value) {
        let mut lines = self.body.by_ref().lines().map(Result::unwrap);
        let mut field = |name| lines.find_map(|line| Some(line.strip_prefix(name)?.to_owned())).expect("an event");
        (field("event: "), serde_json::from_str(&field("data: ")).unwrap())
    }

    /// Skips the items of other types, because later versions may add some.
    #[track_caller]
    fn expect_item(&mut self, expected: Value) {
        loop {
            let (name, item) = self.event();
            assert_eq!(name, "item", "{item}");
            if item["type"] == expected["type"] {
                return assert_contains(&item, &expected, "item");
            }
        }
    }
}

struct Client {
    address: String,
}

impl Client {
    fn of(bridge: &Process) -> Self {
        Self { address: bridge.run("bridge serve").as_str().unwrap().to_owned() }
    }

    /// With HTTP/1.0, a response has no chunks.
    fn request(&self, target: &str, headers: &[&str], body: &str) -> Message {
        let mut socket = TcpStream::connect(&self.address).unwrap();
        let request = format!("{target} HTTP/1.0\r\n{}\r\n\r\n{body}", headers.join("\r\n"));
        socket.write_all(request.as_bytes()).unwrap();
        Message::read(socket)
    }

    fn post(&self, route: &str, body: Value) -> Message {
        let body = body.to_string();
        self.request(&format!("POST /{route}"), &[TOKEN, JSON, &format!("content-length: {}", body.len())], &body)
    }

    #[track_caller]
    fn call(&self, route: &str, body: Value) -> Value {
        let mut response = self.post(route, body);
        let value = response.json();
        assert_eq!(response.status(), 200, "{value}");
        value
    }
}

fn calls_keep_their_statuses_and_fields(bridge: Build, host: Build) {
    call_between(bridge, host, |bridge, host| {
        host.run("entities host sqlite");
        let client = Client::of(bridge);
        assert_eq!(client.call("append", json!("line")), Value::Null);
        assert_eq!(client.call("halve", json!(42)), 21);
        assert_eq!(client.post("halve", json!(1)).json()["error"], "odd");
        for (mut response, status, code, effect) in [
            (client.post("append", json!("a/b")), 400, "invalid", "not_done"),
            (client.request("POST /halve", &[JSON], ""), 401, "unauthenticated", "not_done"),
            (client.post("fail", json!("denied")), 403, "denied", "not_done"),
            (client.post("fail", json!("not_found")), 404, "not_found", "not_done"),
            (client.request("GET /halve", &[TOKEN], ""), 405, "wrong_method", "not_done"),
            (client.request("POST /hasty/hang", &[TOKEN, JSON, "content-length: 2"], ""), 408, "too_slow", "not_done"),
            (client.post("send", json!("x".repeat(200))), 413, "too_large", "not_done"),
            (client.request("POST /halve", &[TOKEN, "content-length: 1"], "2"), 415, "not_json", "not_done"),
            (client.post("halve", json!(1)), 422, "rejected", "done"),
            (client.post("fail", json!("other")), 502, "failed", "unknown"),
            (client.post("fail", json!("unavailable")), 503, "unavailable", "not_done"),
            (client.post("hasty/hang", json!({})), 504, "timeout", "unknown"),
        ] {
            let failure = response.json();
            assert_eq!(response.status(), status, "{failure}");
            assert_contains(&failure, &json!({"code": code, "effect": effect}), code);
            assert!(failure["message"].is_string(), "{failure}");
        }
    });
}

fn streams_keep_their_events(bridge: Build, host: Build) {
    call_between(bridge, host, |bridge, host| {
        let client = Client::of(bridge);
        let mut count = client.post("count", json!(1));
        assert!(count.head.iter().any(|line| line.starts_with("content-type: text/event-stream")));
        assert_eq!(count.event(), ("item".to_owned(), json!(1)));
        assert_eq!(count.event().0, "end");

        let mut broken = client.post("break", json!({}));
        assert_eq!(broken.event(), ("item".to_owned(), json!(1)));
        let (name, failure) = broken.event();
        assert_eq!(name, "failure");
        assert_contains(&failure, &json!({"code": "denied", "message": "planned", "effect": "unknown"}), "failure");

        host.run("entities host sqlite");
        let mut view = client.post("view", json!({}));
        view.expect_item(json!({"type": "current", "value": []}));
        client.call("append", json!("line"));
        view.expect_item(json!({"type": "current", "value": ["line"]}));

        host.run("feeds publish tea 1");
        let mut latest = client.post("latest", json!({}));
        let mut values = client.post("values", json!({}));
        latest.expect_item(json!({"type": "reset"}));
        latest.expect_item(json!({"type": "value", "key": "tea", "value": 1, "is_outdated": false}));
        values.expect_item(json!({"type": "value", "key": "tea", "value": 1}));
        host.run("feeds remove tea");
        latest.expect_item(json!({"type": "removed", "key": "tea"}));
        values.expect_item(json!({"type": "removed", "key": "tea"}));
    });
}

fn webhook_keeps_its_request(bridge: Build, host: Build) {
    call_between(bridge, host, |bridge, host| {
        host.run("queues host sqlite");
        Client::of(bridge).call("send", json!("line"));
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        server.set_nonblocking(true).unwrap();
        bridge.run(format!("bridge webhook http://{}/jobs", server.local_addr().unwrap()));

        // Neither of these responses uses an attempt.
        for response in ["429 Too Many Requests\r\nretry-after: 1\r\ncontent-length: 0", "204 No Content"] {
            let mut request = Message::read(accept(&server));
            assert_eq!(request.head[0], "POST /jobs HTTP/1.1");
            assert!([JSON, TOKEN].iter().all(|header| request.head.iter().any(|line| line == header)));
            let job = request.json();
            assert_contains(&job, &json!({"key": "key", "position": 1, "attempt": 1, "value": "line"}), "job");
            assert_eq!(job["id"].as_str().unwrap().len(), 32);
            write!(request.body.get_mut(), "HTTP/1.1 {response}\r\nconnection: close\r\n\r\n").unwrap();
        }
        until("the job is acknowledged", || host.run("queues backlog webhook") == 0);
    });
}

fn accept(server: &TcpListener) -> TcpStream {
    let mut accepted = None;
    until("the webhook connects", || {
        accepted = server.accept().ok();
        accepted.is_some()
    });
    let (socket, _) = accepted.unwrap();
    socket.set_nonblocking(false).unwrap();
    socket
}

/// Returns each value of a document with its path, without the texts for people and the order of lists.
fn facts(value: &Value, path: &str) -> BTreeSet<String> {
    match value {
        Value::Object(fields) => {
            let kept = fields.iter().filter(|(key, _)| !["description", "info", "summary"].contains(&key.as_str()));
            kept.flat_map(|(key, value)| facts(value, &format!("{path}.{key}"))).collect()
        }
        Value::Array(items) => items.iter().flat_map(|item| facts(item, &format!("{path}[]"))).collect(),
        _ => [format!("{path}: {value}")].into(),
    }
}

/// The document also has the events of outages, which the other tests do not cause.
#[test]
#[ignore = "needs the previous release"]
fn document_keeps_its_routes_and_schemas() {
    let cluster = Cluster::new();
    assert_kept(|build| {
        let bridge = cluster.start(build, "bridge", "");
        let document = Client::of(&bridge).request("GET /openapi.json", &[TOKEN], "").json();
        let facts = facts(&document, "");
        assert!(facts.iter().any(|fact| fact.ends_with("\"interrupted\"")), "{document}");
        facts
    });
}

#[test]
#[ignore = "needs the previous release"]
fn javascript_module_keeps_its_exports() {
    let cluster = Cluster::new();
    assert_kept(|build| {
        let bridge = cluster.start(build, "bridge", "");
        let lines = Client::of(&bridge).request("GET /bridge.js", &[TOKEN], "").body.lines().map(Result::unwrap);
        let exports = lines.filter(|line| line.starts_with("export "));
        exports.map(|line| line.split(['(', '{', '=']).next().unwrap().to_owned()).collect()
    });
}
