//! The streams of queues, feeds and watches neither take the limits of the application, nor wait for them.

use std::future::pending;

use distribute::error::CallError;
use distribute::rpc::{RequestSender, RequestStream, ResponseStream};
use distribute::{Bytes, Config, Method, Node};
use distribute_entities::{Entities, Queue, Queues};
use distribute_feeds::Feed;
use futures_util::FutureExt;
use futures_util::future::join_all;
use kit::{ip, millis, secs, until, within};
use tokio::time::{sleep, timeout};

use crate::cluster::{Cluster, eager};
use crate::log::Log;
use crate::queues::Inbox;

const ECHO: Method<(), u8, RequestStream<u8>> = Method::new("echo");

const SECTIONS: usize = 16;

fn small_budget(config: &mut Config) {
    config.memory_budget = Some(137 << 20);
}

async fn start_node(cluster: &Cluster, number: u8, configure: fn(&mut Config)) -> Node {
    let mut config = Config::default();
    configure(&mut config);
    let builder = Node::member(format!("n@{}", ip(number)), cluster.cookie.clone()).config(config);
    let node = builder.network(&cluster.network.host(ip(number))).join(cluster.seed.name()).start().await.unwrap();
    node.ready().await.unwrap();
    node
}

async fn start_host(cluster: &Cluster, configure: fn(&mut Config)) -> Node {
    let host = start_node(cluster, 1, configure).await;
    Queues::new(&host).host(cluster.store.connect()).await.unwrap();
    eager(Entities::<Log>::new(&host).host(cluster.store.connect())).shared(cluster.probe.clone()).await.unwrap();
    let echo = host.handle_bidi_stream(ECHO, |(), mut requests, mut responses| async move {
        while let Some(Ok(value)) = requests.next().await {
            responses.send(value).await.unwrap();
        }
        Ok(())
    });
    echo.unwrap();
    host
}

/// Opens streams of the application up to their limit, and uses each in both directions.
async fn exhaust(client: &Node, host: &Node) -> Vec<(RequestSender<u8>, ResponseStream<u8>)> {
    let open = async |_| {
        let (mut requests, mut responses) = match client.call_bidi_stream(host.name(), ECHO, ()).await {
            Err(CallError::Overloaded) => return None,
            opened => opened.unwrap(),
        };
        requests.send(1).await.unwrap();
        assert_eq!(within(secs(1), responses.next()).await, Some(Ok(1)));
        Some((requests, responses))
    };
    let mut streams = Vec::new();
    while let Some(stream) = open(0).await {
        streams.push(stream);
        streams.extend(join_all((1..256).map(&open)).await.into_iter().flatten());
    }
    streams
}

/// Starts `count` workers, subscriptions and watches, and passes a value through each. They run until the result is dropped.
async fn use_library(client: &Node, host: &Node, count: usize) -> impl Sized {
    let before = host.stats().calls.handlers;
    let queues = Queues::new(client);
    let logs = Entities::<Log>::new(client);
    let mut running = Vec::new();
    for number in 0..count {
        let name: &str = format!("n{number}").leak();
        let queue = Queue::<u64>::new(name);
        let mut inbox = Inbox::of(&queues.consumer(queue.clone(), "a"));
        queues.send(queue, name, &1).await.unwrap();
        assert_eq!(within(secs(1), inbox.next()).await.value, 1);

        let feed = Feed::<u64>::new(name).keep_latest();
        let publisher = feed.publisher(host).unwrap();
        publisher.publish("a", &2).unwrap();
        let mut values = feed.subscribe(client, "a").await.unwrap().values();
        assert_eq!(within(secs(1), values.next()).await, Some(Ok(("a".to_owned(), 2))));

        let mut watch = logs.get(name).numbers().watch();
        assert_eq!(watch.next().await, Some(Ok(vec![])));
        logs.get(name).append(3).await.unwrap();
        assert_eq!(within(millis(100), watch.next()).await, Some(Ok(vec![3])));
        running.push((inbox, publisher, values, watch));
    }
    // A watch without a stream would poll.
    until("all streams", || host.stats().calls.handlers >= before + count * (SECTIONS + 2)).await;
    running
}

async fn assert_separate(client: &Node, host: &Node, count: usize, limit: usize) {
    let streams = exhaust(client, host).await;
    assert_eq!(streams.len(), limit);
    let _running = use_library(client, host, count).await;
    let of_library = host.stats().calls.handlers - limit;
    drop(streams);
    until("the end of the streams", || host.stats().calls.handlers <= of_library).await;
    assert_eq!(exhaust(client, host).await.len(), limit);
}

async fn assert_separate_between_nodes(configure: fn(&mut Config), count: usize, limit: usize) {
    let cluster = Cluster::new().await;
    let host = start_host(&cluster, configure).await;
    let client = start_node(&cluster, 2, configure).await;
    assert_separate(&client, &host, count, limit).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn hundreds_of_queues_feeds_and_watches_are_separate_with_a_small_budget() {
    assert_separate_between_nodes(small_budget, 300, 524).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn hundreds_of_queues_feeds_and_watches_are_separate_by_default() {
    assert_separate_between_nodes(|_| {}, 300, 16_384).await;
}

#[tokio::test(start_paused = true)]
async fn lowered_limits_apply_only_to_the_application() {
    assert_separate_between_nodes(|config| config.rpc.max_streams = Some(20), 3, 20).await;
    assert_separate_between_nodes(|config| config.rpc.max_streams_per_peer = Some(20), 3, 20).await;
    assert_separate_between_nodes(|config| config.rpc.max_pending_calls = 20, 3, 20).await;
    assert_separate_between_nodes(|config| config.max_handlers = 20, 3, 20).await;
}

#[tokio::test(start_paused = true)]
async fn local_streams_are_separate() {
    let cluster = Cluster::new().await;
    let host = start_host(&cluster, |config| config.rpc.max_streams = Some(20)).await;
    assert_separate(&host, &host, 3, 20).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn hundreds_of_workers_start_at_once_on_backlogs_with_a_small_budget() {
    let cluster = Cluster::new().await;
    let host = start_host(&cluster, small_budget).await;
    let client = start_node(&cluster, 2, small_budget).await;
    let value = Bytes::from(vec![7; 40_000]);
    let all: Vec<_> = (0..300).map(|number| Queue::<Bytes>::new(format!("n{number}").leak())).collect();
    for queue in &all {
        Queues::new(&host).send(queue.clone(), "a", &value).await.unwrap();
    }
    let _streams = exhaust(&client, &host).await;
    let mut inboxes: Vec<_> =
        all.iter().map(|queue| Inbox::of(&Queues::new(&client).consumer(queue.clone(), "a"))).collect();
    for inbox in &mut inboxes {
        assert!(within(secs(10), inbox.next()).await.value == value);
    }
    assert_eq!(client.stats().events.sessions_lost, 0);
}

#[tokio::test(start_paused = true)]
async fn unread_large_requests_block_only_their_own_kind() {
    let cluster = Cluster::new().await;
    let host = start_node(&cluster, 1, |config| {
        config.max_message_size = 100_000;
        config.flow_control.large_message_budget = 200_000;
        config.flow_control.large_message_budget_per_peer = 200_000;
    });
    let host = host.await;
    let mut open = Vec::new();
    for name in ["upload", "distribute-queues.upload"] {
        let method = Method::<(), (), RequestStream<Bytes>>::new(name);
        // The handler asks for a request that is already announced, and never reads it.
        let served = host.handle_client_stream(method.clone(), |(), mut requests| async move {
            sleep(secs(1)).await;
            assert!(requests.next().now_or_never().is_none());
            pending().await
        });
        served.unwrap();
        for fits in [true, false] {
            let (mut requests, response) =
                cluster.seed.call_client_stream(host.name(), method.clone(), ()).await.unwrap();
            let sent = timeout(secs(3), requests.send(Bytes::from(vec![0; 90_000]))).await;
            assert_eq!(sent.ok(), fits.then_some(Ok(())), "{name}");
            open.push((requests, response));
        }
    }
}
