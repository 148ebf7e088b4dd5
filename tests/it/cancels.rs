//! A cancelled call leaves its place within the limits to the next one.

use std::future::pending;

use distribute::error::CallError;
use distribute::sim::Conditions;
use distribute::{Bytes, Config, Method, Node};
use kit::{World, config_without_probes, millis, secs};
use tokio::sync::mpsc::unbounded_channel;
use tokio::time::{sleep, timeout};

const HOLD: Method<Bytes, ()> = Method::new("hold");
const WATCH: Method<(), ()> = Method::new("watch");

/// Returns connected nodes on a long path, with the settings of `change`.
async fn pair(loss: f64, change: impl FnOnce(&mut Config)) -> (World, Node, Node) {
    let world = World::new(kit::test_env::seeds(1..2).start);
    let path = Conditions::default().latency(millis(20));
    world.network.set_conditions(path.clone());
    let mut config = config_without_probes();
    change(&mut config);
    let from = world.builder("from", 1).config(config.clone()).start().await.unwrap();
    let to = world.builder("to", 2).config(config).start().await.unwrap();
    to.handle(HOLD, |_| pending()).unwrap();
    from.connect(to.name()).await.unwrap();
    sleep(secs(1)).await;
    world.network.set_conditions(path.loss(loss));
    (world, from, to)
}

fn one_handler(config: &mut Config) {
    config.max_handlers = 1;
    config.rpc.max_handlers_per_peer = 1;
}

/// Makes one call after another with these sizes in turn. Half of them are dropped, and the others time out.
async fn replace_calls(from: &Node, to: &Node, sizes: &[usize]) {
    for (number, size) in sizes.iter().cycle().take(100).enumerate() {
        let call = from.call(to.name(), HOLD, vec![0; *size].into());
        if number < 50 {
            timeout(millis(20), call).await.unwrap_err();
        } else {
            assert_eq!(call.timeout(millis(20)).await, Err(CallError::Timeout(millis(20))));
        }
    }
    assert_none_rejected(to).await;
}

async fn assert_none_rejected(callee: &Node) {
    sleep(secs(3)).await;
    let calls = callee.stats().calls;
    assert_eq!((calls.overloaded, calls.handlers, calls.handler_bytes), (0, 0, 0));
    assert!(calls.handled > 10, "{calls:?}");
}

#[tokio::test(start_paused = true)]
async fn call_replaces_a_cancelled_one() {
    let (_world, from, to) = pair(0.1, one_handler).await;
    replace_calls(&from, &to, &[10]).await;
}

#[tokio::test(start_paused = true)]
async fn local_call_replaces_a_cancelled_one() {
    let (_world, _, node) = pair(0.0, one_handler).await;
    replace_calls(&node, &node, &[10]).await;
}

#[tokio::test(start_paused = true)]
async fn call_gets_the_memory_of_a_cancelled_one() {
    let (_world, from, to) = pair(0.1, |config| config.rpc.max_request_bytes_per_peer = 1024).await;
    replace_calls(&from, &to, &[600]).await;
}

#[tokio::test(start_paused = true)]
async fn call_of_another_size_stays_behind_a_cancel() {
    let (_world, from, to) = pair(0.1, one_handler).await;
    replace_calls(&from, &to, &[5000, 10, 10]).await;
}

#[tokio::test(start_paused = true)]
async fn call_on_another_call_stream_stays_behind_a_cancel() {
    let change = |config: &mut Config| {
        one_handler(config);
        config.quic.call_streams = 2;
    };
    let (_world, from, to) = pair(0.1, change).await;
    replace_calls(&from, &to, &[10]).await;
}

#[tokio::test(start_paused = true)]
async fn stream_replaces_a_cancelled_one() {
    let (_world, from, to) = pair(0.1, one_handler).await;
    to.handle_stream(WATCH, |(), _| pending()).unwrap();
    for caller in [&from, &to] {
        for _ in 0..50 {
            let _stream = caller.call_stream(to.name(), WATCH, ()).await.unwrap();
            sleep(millis(20)).await;
        }
        assert_none_rejected(&to).await;
    }
}

/// A sender that outlives its handler keeps the reservation, as a handler does that blocks.
#[tokio::test(start_paused = true)]
async fn handlers_that_do_not_stop_at_most_double_the_limit() {
    let limits: [fn(&mut Config); 2] = [|it| it.rpc.max_streams = Some(3), |it| it.rpc.max_streams_per_peer = Some(3)];
    for limit in limits {
        let (_world, from, to) = pair(0.0, limit).await;
        let (keep, mut kept) = unbounded_channel();
        let handler = move |(), sender| {
            keep.send(sender).unwrap();
            pending()
        };
        to.handle_stream(WATCH, handler).unwrap();
        // The calls are first cancelled, and then reach their deadlines.
        for deadline in [secs(60), millis(10)] {
            for _ in 0..10 {
                let _stream = from.call_stream(to.name(), WATCH, ()).timeout(deadline).await.unwrap();
                sleep(millis(100)).await;
            }
            assert_eq!((kept.len(), to.stats().calls.handlers), (6, 6));
            kept.recv_many(&mut Vec::new(), 6).await;
            assert_eq!(to.stats().calls.handlers, 0);
        }
    }
}
