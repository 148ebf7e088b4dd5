//! One process of zenoh in `--bench messages`: a peer with TLS, without scouting, that listens only on loopback.

#[allow(dead_code, reason = "only the benchmark starts processes")]
#[path = "../measure/child.rs"]
mod child;
#[allow(dead_code, reason = "zenoh runs only some workloads")]
#[path = "../messages/load.rs"]
mod load;

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use serde::Deserialize;
use serde_json::json;
use zenoh::handlers::FifoChannelHandler;
use zenoh::pubsub::{Publisher, Subscriber};
use zenoh::qos::CongestionControl;
use zenoh::sample::Sample;
use zenoh::{Config, Session, Wait};

use crate::child::{answer, read};
use crate::load::{Body, Form, KEYS, Order, Pattern, RECEIVERS, Readers, Sender, Setup, Workload, send_rounds};

#[derive(Clone, Copy, Deserialize)]
enum Handler {
    /// Runs in the network thread of zenoh.
    Callback,
    /// The default one, which a task reads like a mailbox.
    Channel,
}

/// The directory of the certificates, and the handler of the subscribers.
type Access = (PathBuf, Handler);

/// The main thread is no worker, so it may block on its input.
#[tokio::main(worker_threads = 2)]
async fn main() {
    let setup: Setup<Access> = read(std::io::stdin().lock()).unwrap();
    match setup.workload.form {
        Form::Struct => run::<Order>(setup).await,
        Form::Ready { .. } => run::<Bytes>(setup).await,
        Form::Named | Form::Unchecked => unreachable!("the benchmark leaves them out"),
    }
    // Closing a session can wait for peers that have ended.
    std::process::exit(0);
}

async fn run<B: Body>(Setup { access: (files, handler), workload, seeds }: Setup<Access>) {
    let index = seeds.len();
    if index == RECEIVERS {
        let session = open(&files, &[], &seeds).await;
        return send_rounds(sender::<B>(&session, workload).await).await;
    }
    let free_port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let endpoints = [format!("tls/{free_port}")];
    let session = open(&files, &endpoints, &[]).await;
    if workload.pattern == Pattern::Echo && index == 0 {
        send_back(&session, handler).await;
    }
    session.declare_subscriber("nudge").callback(drop).background().await.unwrap();
    let mut readers = Readers::new();
    let pattern = if let Pattern::Feed { .. } = workload.pattern { "orders/*" } else { "orders" };
    for _ in 0..workload.readers(index) {
        subscribe::<B>(&session, pattern, handler, &mut readers).await;
    }
    answer(&endpoints[0]);
    readers.answer_rounds().await;
}

/// Returns when the session has the subscriptions of the peers to which it connects.
async fn open(files: &Path, listen: &[String], connect: &[String]) -> Session {
    let config = json!({
        "mode": "peer",
        "listen": {"endpoints": listen},
        "connect": {"endpoints": connect},
        "scouting": {"multicast": {"enabled": false}, "gossip": {"enabled": false}},
        "transport": {
            "shared_memory": {"enabled": false},
            "link": {"tls": {
                "root_ca_certificate": files.join("authority.pem"),
                "listen_certificate": files.join("certificate.pem"),
                "listen_private_key": files.join("key.pem"),
            }},
        },
    });
    zenoh::open(Config::from_json5(&config.to_string()).unwrap()).await.unwrap()
}

async fn subscribe<B: Body>(session: &Session, pattern: &str, handler: Handler, readers: &mut Readers) {
    let builder = session.declare_subscriber(pattern);
    let is_last = |sample: Sample| B::read(&sample.payload().to_bytes());
    match handler {
        Handler::Channel => {
            let subscriber = Box::leak(Box::new(builder.await.unwrap()));
            readers.add(subscriber.stream().map(is_last));
        }
        Handler::Callback => {
            let report = readers.add_reporter();
            let count = AtomicU64::new(0);
            let on_sample = move |sample| {
                count.fetch_add(1, Ordering::Relaxed);
                if is_last(sample) {
                    report.send(count.swap(0, Ordering::Relaxed)).unwrap();
                }
            };
            builder.callback(on_sample).background().await.unwrap();
        }
    }
}

/// By default, zenoh drops messages instead of waiting.
async fn publisher(session: &Session, key: String) -> Publisher<'static> {
    session.declare_publisher(key).congestion_control(CongestionControl::Block).await.unwrap()
}

fn order_of(sample: &Sample) -> Order {
    Order::from_bytes(&sample.payload().to_bytes())
}

async fn send_back(session: &Session, handler: Handler) {
    let back = publisher(session, "back".to_owned()).await;
    let reply = move |sample| back.put(order_of(&sample).into_bytes()).wait().unwrap();
    let builder = session.declare_subscriber("orders");
    match handler {
        Handler::Callback => builder.callback(reply).background().await.unwrap(),
        Handler::Channel => {
            let there = builder.await.unwrap();
            tokio::spawn(async move {
                while let Ok(sample) = there.recv_async().await {
                    reply(sample);
                }
            });
        }
    }
}

async fn sender<B: Body>(session: &Session, workload: Workload) -> Sender {
    let keys = match workload.pattern {
        Pattern::Feed { .. } => (0..KEYS).map(|key| format!("orders/{key}")).collect(),
        _ => vec!["orders".to_owned()],
    };
    let mut publishers = Vec::new();
    for key in keys {
        publishers.push(publisher(session, key).await);
    }
    let publishers: Arc<[_]> = publishers.into();
    if workload.pattern == Pattern::Echo {
        let back = Arc::new(session.declare_subscriber("back").await.unwrap());
        return Box::new(move |count| tokio::spawn(send_there(publishers.clone(), back.clone(), count)));
    }
    tokio::spawn(nudge(publisher(session, "nudge".to_owned()).await));
    Box::new(move |count| tokio::spawn(publish::<B>(publishers.clone(), workload.form, count)))
}

/// Without further traffic, the last messages of a round sometimes arrive seconds late, which would lower the rate of zenoh.
async fn nudge(publisher: Publisher<'static>) {
    loop {
        tokio::time::sleep(Duration::from_millis(10)).await;
        publisher.put(Bytes::new()).await.unwrap();
    }
}

async fn publish<B: Body>(publishers: Arc<[Publisher<'static>]>, form: Form, count: u64) -> u64 {
    let message = B::source(form);
    for (remaining, publisher) in (0..count).rev().zip(publishers.iter().cycle()) {
        publisher.put(message(remaining).into_bytes()).await.unwrap();
    }
    0
}

/// The sending task waits for each reply, so it needs a channel with both handlers.
async fn send_there(
    there: Arc<[Publisher<'static>]>,
    back: Arc<Subscriber<FifoChannelHandler<Sample>>>,
    count: u64,
) -> u64 {
    for number in 0..count {
        there[0].put(Order::new(number).into_bytes()).await.unwrap();
        assert_eq!(order_of(&back.recv_async().await.unwrap()).remaining(), number);
    }
    count
}
