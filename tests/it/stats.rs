//! Statistics of a node: exact counts of user traffic for each session, totals that outlive the sessions, and their
//! export through the `metrics` facade.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use distribute::stats::{MessageStats, NodeStats, PeerStats};
use distribute::{Address, Bytes, Group, Method, Node};
use kit::log::Log;
use kit::{World, config_without_probes, millis, retype, secs};
use metrics::{CounterFn, GaugeFn, HistogramFn, Key, KeyName, Metadata, SharedString, Unit};
use tokio::time::{Instant, sleep, timeout};
use tracing::Level;

const ECHO: Method<Bytes, Bytes> = Method::new("echo");
const NOTE: Method<u64, ()> = Method::new("note");
const NEVER: Method<u64, u64> = Method::new("never");

/// Returns the statistics of the node's only peer.
pub(crate) fn peer(node: &Node) -> PeerStats {
    let mut peers = node.stats().peers;
    assert_eq!(peers.len(), 1, "{peers:?}");
    peers.remove(0)
}

/// Waits until the node's statistics satisfy the condition.
pub(crate) async fn wait_for_stats(node: &Node, condition: impl Fn(&NodeStats) -> bool) {
    let waiting = async {
        while !condition(&node.stats()) {
            sleep(millis(10)).await;
        }
    };
    assert!(timeout(secs(60), waiting).await.is_ok(), "{:#?}", node.stats());
}

fn expected_counts(
    messages: (u64, u64),
    broadcasts: (u64, u64),
    requests: (u64, u64),
    responses: (u64, u64),
) -> [u64; 8] {
    [messages.0, messages.1, broadcasts.0, broadcasts.1, requests.0, requests.1, responses.0, responses.1]
}

fn counts(stats: &MessageStats) -> [u64; 8] {
    let MessageStats { messages, message_bytes, broadcasts, broadcast_bytes, .. } = *stats;
    let MessageStats { requests, request_bytes, responses, response_bytes, .. } = *stats;
    [messages, message_bytes, broadcasts, broadcast_bytes, requests, request_bytes, responses, response_bytes]
}

/// Known traffic of every kind: small, large, undecodable and undeliverable. Both ends count it exactly, for the
/// session and for the node, and the node's totals outlive the session.
#[tokio::test(start_paused = true)]
async fn stats_count_user_traffic_exactly() {
    const STREAM: Method<u64, Bytes> = Method::new("stream");
    const GROUP: Group<Bytes> = Group::new("group");
    const LARGE: usize = 100 << 10;
    let world = World::new(12);
    let (a, b) = world.pair_without_probes().await;
    a.connect(b.name()).await.unwrap();
    let body = |size: usize| Bytes::from(vec![7; size]);

    // 200 small messages, 3 large ones, 5 undecodable ones, and 1 to a closed mailbox.
    let mut inbox = b.mailbox::<Bytes>();
    let remote = inbox.address().bind(&a);
    let wrong: Address<u64> = retype(&inbox.address(), &a);
    let closed = b.mailbox::<Bytes>().address().bind(&a);
    let sending = async {
        for size in 0..200 {
            remote.send(body(size)).await.unwrap();
        }
        for _ in 0..5 {
            wrong.send(1).await.unwrap();
        }
        closed.send(body(50)).await.unwrap();
        for _ in 0..3 {
            remote.send(body(LARGE)).await.unwrap();
        }
    };
    let reading = async {
        for size in (0..200).chain([LARGE; 3]) {
            assert_eq!(inbox.recv().await.unwrap().len(), size);
        }
    };
    timeout(secs(60), async { tokio::join!(sending, reading) }).await.unwrap();
    assert_eq!(inbox.undecodable(), 5);
    let wrong_bytes = {
        let mut numbers = b.mailbox::<u64>();
        let before = a.stats().traffic.sent.message_bytes;
        numbers.address().bind(&a).send(1).await.unwrap();
        assert_eq!(numbers.recv().await, Some(1));
        a.stats().traffic.sent.message_bytes - before
    };
    let message_bytes = (0..200).sum::<u64>() + 3 * LARGE as u64 + 6 * wrong_bytes;
    let messages = (200 + 3 + 6, message_bytes);

    // 20 broadcasts to two remote members and one local member.
    let (mut second, mut local) = (b.mailbox::<Bytes>(), a.mailbox::<Bytes>());
    b.groups().join(GROUP, &inbox).unwrap();
    b.groups().join(GROUP, &second).unwrap();
    a.groups().join(GROUP, &local).unwrap();
    let joined = async {
        while a.groups().count(GROUP) < 3 {
            sleep(millis(10)).await;
        }
    };
    timeout(secs(10), joined).await.unwrap();
    for _ in 0..20 {
        assert_eq!(a.groups().broadcast(GROUP, &body(7)).await.unwrap().delivered(), 3);
    }
    for mailbox in [&mut inbox, &mut second, &mut local] {
        for _ in 0..20 {
            assert_eq!(mailbox.recv().await.unwrap().len(), 7);
        }
    }
    let broadcasts = (40, 40 * 7);

    // 50 calls, one of them large; 3 casts with a handler and 4 without; a stream of 10 responses.
    b.handle(ECHO, |body| async move { body }).unwrap();
    b.handle_stream(STREAM, |items, mut sink| async move {
        for _ in 0..items {
            sink.send(Bytes::from_static(&[1; 9])).await.unwrap();
        }
        Ok(())
    })
    .unwrap();
    b.handle(NOTE, |_| async {}).unwrap();
    for _ in 0..49 {
        assert_eq!(a.call(b.name(), ECHO, body(10)).await.unwrap().len(), 10);
    }
    assert_eq!(a.call(b.name(), ECHO, body(LARGE)).await.unwrap().len(), LARGE);
    let before_casts = a.stats().traffic.sent.request_bytes;
    for _ in 0..3 {
        a.call(b.name(), NOTE, 1).cast().await.unwrap();
    }
    for _ in 0..4 {
        a.call(b.name(), NEVER, 1).cast().await.unwrap();
    }
    let cast_bytes = a.stats().traffic.sent.request_bytes - before_casts;
    assert_eq!(cast_bytes % 7, 0, "seven casts of equal size");
    let mut items = a.call_stream(b.name(), STREAM, 10).await.unwrap();
    let mut read = 0;
    while let Some(item) = items.next().await {
        read += item.unwrap().len();
    }
    assert_eq!(read, 90);
    let requests = (50 + 7 + 1, 49 * 10 + LARGE as u64 + cast_bytes + cast_bytes / 7);
    let responses = (50 + 10, 49 * 10 + LARGE as u64 + 90);
    wait_for_stats(&b, |stats| stats.calls.failed_casts == 4).await;
    wait_for_stats(&a, |stats| stats.traffic.rejected == 5).await;

    let to_b = expected_counts(messages, broadcasts, requests, (0, 0));
    let to_a = expected_counts((0, 0), (0, 0), (0, 0), responses);
    let sent = expected_counts((messages.0 + 1, messages.1 + 50), broadcasts, requests, (0, 0));
    let check = |a: &NodeStats, b: &NodeStats| {
        assert_eq!(counts(&a.traffic.sent), sent);
        assert_eq!(counts(&b.traffic.received), to_b);
        assert_eq!((counts(&b.traffic.sent), counts(&a.traffic.received)), (to_a, to_a));
        assert_eq!((b.traffic.undeliverable, a.traffic.rejected, b.events.undecodable_messages), (1, 5, 5));
        assert_eq!((a.calls.made, a.calls.completed, a.calls.casts), (51, 51, 7));
        assert_eq!((b.calls.handled, b.calls.failed_casts), (50 + 3 + 1, 4));
        assert_eq!((a.local_messages, b.local_messages), (20, 0), "broadcasts to local members");
        for stats in [a, b] {
            assert_eq!((stats.unread_messages, stats.calls.pending, stats.calls.handlers), (0, 0, 0));
        }
        assert_eq!((a.mailboxes, b.mailboxes), (1, 2));
    };
    let (seen_by_a, seen_by_b) = (a.stats(), b.stats());
    check(&seen_by_a, &seen_by_b);
    let (at_a, at_b) = (peer(&a), peer(&b));
    assert_eq!((at_a.id, at_a.traffic), (b.id(), seen_by_a.traffic), "the totals equal those of the only session");
    assert_eq!((at_b.id, at_b.traffic, at_b.undecodable), (a.id(), seen_by_b.traffic, 5));
    for (peer, bytes) in [(at_a.connection.unwrap(), sent), (at_b.connection.unwrap(), to_a)] {
        assert!(peer.bytes_sent > bytes[1] + bytes[5] + bytes[7], "{peer:?}");
        assert!(peer.packets_sent > 100 && peer.packets_lost == 0, "{peer:?}");
        assert!((1..10).contains(&peer.rtt.as_millis()), "{peer:?}");
    }

    a.disconnect(b.name()).await;
    wait_for_stats(&b, |stats| stats.peers.is_empty()).await;
    check(&a.stats(), &b.stats());
    assert!(a.stats().peers.is_empty());
}

/// A mailbox is not read. `try_send` counts as full, and `send` adds its waiting time. The peer counts as blocked
/// once, from the first waiting send to the last. After the mailbox is read, all gauges return to zero.
#[tokio::test(start_paused = true)]
async fn blocked_peer_is_logged_once_per_episode() {
    let world = World::new(13);
    let (log, _guard) = Log::capture(Level::DEBUG);
    let (a, b) = world.pair_without_probes().await;
    a.connect(b.name()).await.unwrap();
    let mut inbox = b.mailbox::<Bytes>();
    let remote = inbox.address().bind(&a);
    let body = || Bytes::from(vec![7; 1024]);
    for episode in 1..=2 {
        let (mut accepted, before) = (0, peer(&a).traffic);
        while remote.try_send(body()).is_ok() {
            accepted += 1;
        }
        assert!(remote.try_send(body()).is_err());
        wait_for_stats(&b, |stats| stats.unread_messages == accepted).await;
        let (at_a, at_b) = (peer(&a), peer(&b));
        assert_eq!(at_a.traffic.full - before.full, 2);
        assert_eq!(at_a.traffic.sent.messages - before.sent.messages, accepted);
        assert_eq!(at_b.queues.unread, accepted * (1024 + 128));
        assert!(!at_a.is_blocked() && at_a.queues.blocked == 0, "no send is blocked");

        let started = Instant::now();
        let sends: Vec<_> = (0..3)
            .map(|_| remote.clone())
            .map(|remote| tokio::spawn(async move { remote.send(body()).await }))
            .collect();
        wait_for_stats(&a, |stats| stats.peers[0].queues.blocked == 3).await;
        assert!(peer(&a).is_blocked());
        sleep(secs(10)).await;
        let (waited, so_far) = (started.elapsed(), peer(&a).traffic.blocked_time - before.blocked_time);
        assert_eq!(so_far, 3 * waited, "the waits of all three sends add up");
        for _ in 0..accepted + 3 {
            assert_eq!(inbox.recv().await.unwrap().len(), 1024);
        }
        for send in sends {
            send.await.unwrap().unwrap();
        }
        let after = peer(&a);
        let blocked = after.traffic.blocked_time - before.blocked_time;
        assert!(blocked >= 3 * waited && blocked < 3 * waited + millis(100), "{blocked:?}");
        assert!(!after.is_blocked());
        assert_eq!(after.traffic.blocked, episode);
        assert_eq!(
            ["peer blocked", "peer unblocked"].map(|message| log.with_message(message).len() as u64),
            [episode; 2]
        );
        wait_for_stats(&a, |stats| stats.peers[0].queues.send_buffer == 0).await;
        assert_eq!((peer(&b).queues.unread, b.stats().unread_messages), (0, 0));
        sleep(secs(1)).await;
    }
}

/// Calls that wait for buffer space count as blocked. Gauges count calls, streams and handlers only while they are
/// open.
#[tokio::test(start_paused = true)]
async fn gauges_count_open_items_only() {
    let world = World::new(14);
    let mut config = config_without_probes();
    config.flow_control.send_buffer_size = 4096;
    let a = world.builder("a", 1).config(config).start().await.unwrap();
    let b = world.node_without_probes("b", 2).await;
    a.connect(b.name()).await.unwrap();
    const STREAM: Method<u64, u64> = Method::new("stream");
    b.handle(NEVER, |_| std::future::pending()).unwrap();
    b.handle(ECHO, |body| async move { body }).unwrap();
    b.handle_stream(STREAM, |_, _sink| std::future::pending()).unwrap();
    let stream = a.call_stream(b.name(), STREAM, 1).await.unwrap();
    let calling = tokio::spawn(a.call(b.name(), NEVER, 1).timeout(secs(3600)).into_future());
    wait_for_stats(&b, |stats| stats.peers.iter().any(|peer| peer.handlers == 2)).await;
    let at_a = peer(&a);
    assert_eq!((at_a.pending_calls, at_a.pending_streams, at_a.handlers), (2, 1, 0));
    assert_eq!((peer(&b).pending_calls, peer(&b).pending_streams), (0, 0));
    calling.abort();
    drop(stream);
    wait_for_stats(&b, |stats| stats.peers.iter().all(|peer| peer.handlers == 0)).await;
    assert_eq!((peer(&a).pending_calls, peer(&a).pending_streams), (0, 0));

    // Each body fills the whole buffer, so the second call waits until the first is written.
    let body = Bytes::from(vec![7; 4096]);
    let calls = [a.call(b.name(), ECHO, body.clone()), a.call(b.name(), ECHO, body)];
    let [first, second] = calls.map(IntoFuture::into_future);
    let (first, second) = tokio::join!(first, second);
    assert_eq!((first.unwrap().len(), second.unwrap().len()), (4096, 4096));
    assert_eq!(peer(&a).traffic.blocked, 1);
    wait_for_stats(&a, |stats| stats.peers[0].queues.call_buffer == 0).await;
}

/// Local messages use no connection and are counted separately.
#[tokio::test(start_paused = true)]
async fn local_messages_are_counted_separately() {
    let world = World::new(15);
    let node = world.node("a", 1).await;
    let mut inbox = node.mailbox::<u64>();
    for n in 0..10 {
        inbox.address().send(n).await.unwrap();
    }
    let stats = node.stats();
    assert_eq!((stats.local_messages, stats.unread_messages, stats.mailboxes), (10, 10, 1));
    assert_eq!(inbox.recv().await, Some(0));
    assert_eq!(node.stats().unread_messages, 9);
    drop(inbox);
    let stats = node.stats();
    assert_eq!((stats.local_messages, stats.unread_messages, stats.mailboxes), (10, 0, 0));
    assert_eq!(stats.traffic, Default::default());
    assert!(stats.uptime < Duration::from_secs(1) && stats.id == node.id());
}

// The `metrics` facade.

/// Stores the recorded values.
#[derive(Clone, Default)]
struct Recorder(Arc<Mutex<Series>>);

/// Keyed by metric name, with the values of further labels, and node name.
type Series = BTreeMap<(String, String), Arc<Metric>>;

#[derive(Default)]
struct Metric {
    counter: AtomicU64,
    /// Bits of an `f64`.
    gauge: AtomicU64,
    samples: Mutex<Vec<f64>>,
}

impl CounterFn for Metric {
    fn increment(&self, value: u64) {
        self.counter.fetch_add(value, Ordering::Relaxed);
    }

    fn absolute(&self, value: u64) {
        self.counter.fetch_max(value, Ordering::Relaxed);
    }
}

impl GaugeFn for Metric {
    fn increment(&self, _: f64) {
        panic!("gauges are set");
    }

    fn decrement(&self, _: f64) {
        panic!("gauges are set");
    }

    fn set(&self, value: f64) {
        self.gauge.store(value.to_bits(), Ordering::Relaxed);
    }
}

impl HistogramFn for Metric {
    fn record(&self, value: f64) {
        self.samples.lock().unwrap().push(value);
    }
}

impl Recorder {
    fn register(&self, key: &Key) -> Arc<Metric> {
        let labels: Vec<_> = key.labels().map(|label| (label.key().to_owned(), label.value().to_owned())).collect();
        let [(label, node), others @ ..] = &labels[..] else { panic!("{key}") };
        let name = others.iter().fold(key.name().to_owned(), |name, (label, value)| format!("{name} {label}={value}"));
        assert_eq!(label, "node", "{key}");
        self.0.lock().unwrap().entry((name, node.clone())).or_default().clone()
    }

    fn get(&self, name: &str, node: &str) -> Option<Arc<Metric>> {
        self.0.lock().unwrap().get(&(name.to_owned(), node.to_owned())).cloned()
    }

    fn counter(&self, name: &str, node: &Node) -> Option<u64> {
        self.get(name, node.name().as_str()).map(|metric| metric.counter.load(Ordering::Relaxed))
    }

    fn gauge(&self, name: &str, node: &Node) -> Option<f64> {
        self.get(name, node.name().as_str()).map(|metric| f64::from_bits(metric.gauge.load(Ordering::Relaxed)))
    }
}

impl metrics::Recorder for Recorder {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> metrics::Counter {
        metrics::Counter::from_arc(self.register(key))
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> metrics::Gauge {
        metrics::Gauge::from_arc(self.register(key))
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> metrics::Histogram {
        metrics::Histogram::from_arc(self.register(key))
    }
}

/// Nodes publish their statistics under their own names within five seconds, and once more when they stop.
#[tokio::test(start_paused = true)]
async fn stats_are_exported_periodically_and_at_shutdown() {
    let recorder = Recorder::default();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let world = World::new(16);
    let (a, b) = world.pair_without_probes().await;
    let mut inbox = b.mailbox::<Bytes>();
    let remote = inbox.address().bind(&a);
    for _ in 0..10 {
        remote.send(Bytes::from_static(&[7; 100])).await.unwrap();
    }
    wait_for_stats(&b, |stats| stats.unread_messages == 10).await;
    assert_eq!(recorder.counter("distribute_messages_sent_total", &a), None, "before the first export");
    sleep(secs(5)).await;
    let sent =
        ["distribute_messages_sent_total", "distribute_body_bytes_sent_total", "distribute_sessions_started_total"];
    assert_eq!(sent.map(|name| recorder.counter(name, &a)), [Some(10), Some(1000), Some(1)]);
    assert_eq!(sent.map(|name| recorder.counter(name, &b)), [Some(0), Some(0), Some(1)]);
    assert_eq!(recorder.counter("distribute_messages_received_total", &b), Some(10));
    let gauges = ["distribute_unread_messages", "distribute_sessions", "distribute_mailboxes"];
    assert_eq!(gauges.map(|name| recorder.gauge(name, &b)), [Some(10.0), Some(1.0), Some(1.0)]);
    let samples = recorder.get("distribute_rtt_seconds", a.name().as_str()).unwrap();
    let samples = samples.samples.lock().unwrap().clone();
    assert!(samples.len() == 1 && (0.0005..0.1).contains(&samples[0]), "{samples:?}");

    assert_eq!(inbox.recv().await.unwrap().len(), 100);
    b.stats().record();
    assert_eq!(recorder.gauge("distribute_unread_messages", &b), Some(9.0), "`record` exports at once");
    remote.send(Bytes::from_static(&[7; 100])).await.unwrap();
    a.shutdown().await;
    sleep(millis(1)).await;
    assert_eq!(recorder.counter("distribute_messages_sent_total", &a), Some(11), "the shutdown exports once more");
    assert_eq!(recorder.gauge("distribute_sessions", &a), Some(0.0));
}

#[tokio::test(start_paused = true)]
async fn stats_of_methods_are_exported_with_their_name() {
    const WAIT: Method<u64, Result<(), ()>> = Method::new("wait");
    let recorder = Recorder::default();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let (a, b) = World::new(17).pair_without_probes().await;
    b.handle(WAIT, |time| async move {
        sleep(millis(time)).await;
        if time < 100 { Ok(()) } else { Err(()) }
    })
    .unwrap();
    for time in [20, 20, 200] {
        assert_eq!(a.call(b.name(), WAIT, time).await.unwrap().is_ok(), time == 20);
    }
    b.stats().record();
    let counter = |name: &str| recorder.counter(&format!("distribute_method_{name}"), &b);
    assert_eq!(["calls_total method=wait", "failures_total method=wait"].map(counter), [Some(3), Some(1)]);
    let below = |limit| counter(&format!("duration_seconds_bucket method=wait le={limit}"));
    assert_eq!(["0.016384", "0.032768", "0.131072", "0.262144", "+Inf"].map(below), [0, 2, 2, 3, 3].map(Some));
}
