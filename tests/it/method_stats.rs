//! Statistics of served methods.

use std::future::pending;

use distribute::error::CallError;
use distribute::stats::MethodStats;
use distribute::{Bytes, Method, Node};
use kit::{World, config_without_probes, millis, secs};
use tokio::time::sleep;

use crate::stats::wait_for_stats;

const WORK: Method<u64, Result<u64, String>> = Method::new("work");

fn stats(node: &Node, name: &str) -> Option<MethodStats> {
    node.stats().methods.into_iter().find(|method| method.name == name)
}

/// Returns the calls and the failures of a method.
fn counts(node: &Node, name: &str) -> (u64, u64) {
    stats(node, name).map(|method| (method.calls, method.failures)).unwrap()
}

#[tokio::test(start_paused = true)]
async fn method_has_its_types_and_the_quantiles_of_its_latency() {
    let (a, b) = World::new(1).pair_without_probes().await;
    b.handle(WORK, |time| async move {
        sleep(millis(time)).await;
        Ok(time)
    })
    .unwrap();
    for call in 0..100 {
        a.call(b.name(), WORK, if call < 95 { 20 } else { 300 }).await.unwrap().unwrap();
    }
    let work = stats(&b, "work").unwrap();
    assert_eq!((&*work.request, &*work.response, work.streaming), ("u64", "result<u64,string>", false));
    assert_eq!((work.calls, work.failures), (100, 0));
    for (share, exact) in [(0.5, millis(20)), (0.99, millis(300))] {
        assert!(work.latency.quantile(share).unwrap().abs_diff(exact) <= exact / 4, "{work:?}");
    }
    assert_eq!(stats(&a, "work"), None);
}

#[tokio::test(start_paused = true)]
async fn each_kind_of_failure_counts_once() {
    strict_tokio::expect_panics("on purpose");
    let world = World::new(2);
    let a = world.node_without_probes("a", 1).await;
    let mut config = config_without_probes();
    config.max_handlers = 1;
    let b = world.builder("b", 2).config(config).start().await.unwrap();
    b.handle(WORK, |n| async move {
        match n {
            0 => Ok(0),
            1 => Err("no".to_owned()),
            2 => panic!("on purpose"),
            _ => pending().await,
        }
    })
    .unwrap();
    let mut expected = (0, 0);
    for caller in [&a, &b] {
        let call = |n| caller.call(b.name(), WORK, n).timeout(secs(1)).into_future();
        assert_eq!(call(0).await, Ok(Ok(0)));
        assert_eq!(call(1).await, Ok(Err("no".to_owned())));
        assert_eq!(call(2).await, Err(CallError::Panicked));
        caller.call(b.name(), Method::<String, u64>::new("work"), String::new()).await.unwrap_err();
        let hanging = tokio::spawn(call(3));
        wait_for_stats(&b, |stats| stats.calls.handlers == 1).await;
        assert_eq!(call(0).await, Err(CallError::Overloaded));
        hanging.await.unwrap().unwrap_err();
        wait_for_stats(&b, |stats| stats.calls.handlers == 0).await;
        expected = (expected.0 + 6, expected.1 + 5);
        assert_eq!(counts(&b, "work"), expected);
    }
    assert_eq!(stats(&b, "work").unwrap().latency.count(), 10, "a rejected call has no latency");
}

#[tokio::test(start_paused = true)]
async fn response_above_the_limit_is_a_failure() {
    const FILL: Method<usize, Bytes> = Method::new("fill");
    let (a, b) = World::new(3).pair_without_probes().await;
    b.handle_inline(FILL, |size| vec![0; size].into()).unwrap();
    a.call(b.name(), FILL, 1 << 20).await.unwrap();
    assert_eq!(a.call(b.name(), FILL, 17 << 20).await, Err(CallError::ResponseTooLarge));
    assert_eq!(counts(&b, "fill"), (2, 1));
}

#[tokio::test(start_paused = true)]
async fn stream_that_its_caller_drops_is_no_failure() {
    const TICKS: Method<(), ()> = Method::new("ticks");
    let (a, b) = World::new(4).pair_without_probes().await;
    b.handle_stream(TICKS, |(), mut ticks| async move {
        ticks.send(()).await.unwrap();
        pending().await
    })
    .unwrap();
    let mut ticks = a.call_stream(b.name(), TICKS, ()).await.unwrap();
    assert_eq!(ticks.next().await, Some(Ok(())));
    drop(ticks);
    wait_for_stats(&b, |stats| stats.calls.handlers == 0).await;
    assert_eq!((counts(&b, "ticks"), stats(&b, "ticks").unwrap().streaming), ((1, 0), true));
}

#[tokio::test(start_paused = true)]
async fn counters_continue_when_a_method_is_served_again() {
    let node = World::new(5).node("a", 1).await;
    for round in 1..=2 {
        let service = node.handle_inline(WORK, Ok).unwrap();
        node.call(node.name(), WORK, 1).await.unwrap().unwrap();
        assert_eq!(counts(&node, "work"), (round, 0));
        service.stop();
        assert_eq!(stats(&node, "work"), None);
    }
}
