//! Idle streams, unread mailboxes and slow handlers beside other traffic.

use std::future::pending;

use distribute::error::CallError;
use distribute::internals::limits::used_budgets;
use distribute::rpc::RequestStream;
use distribute::{Bytes, Config, Method, Node};
use kit::{World, millis, secs, until, within};
use tokio::time::{sleep, timeout};

use super::flows::{Kind, Plan, Reader, Traffic};

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;

const COUNT: Method<(), u64, RequestStream<Bytes>> = Method::new("count");

/// Returns settings in which four messages of the maximum size exhaust the budgets of a host.
fn small_budgets() -> Config {
    let mut config = Config::default();
    config.max_message_size = 256 * KIB;
    config.flow_control.large_message_budget = 2 * MIB;
    config.flow_control.large_message_budget_per_peer = 256 * KIB;
    config
}

async fn traffic(receiver: Config) -> Traffic {
    Traffic::new(1, 100, millis(20), &[Config::default(), receiver]).await
}

fn plan(kind: Kind, reader: Reader, size: usize, values: u32) -> Plan {
    Plan { reader, values, ..Plan::endless(kind, size) }
}

async fn complete(traffic: &mut Traffic, count: usize, plan: Plan) {
    for flow in traffic.start_many(count, plan) {
        within(secs(30), flow.has_read(plan.values)).await;
    }
    traffic.check();
}

fn used(node: &Node, budget: &str) -> usize {
    used_budgets(node).iter().filter(|(name, _)| name.ends_with(budget)).map(|(_, bytes)| bytes).sum()
}

fn serve_count(node: &Node) {
    node.handle_client_stream(COUNT, |(), mut values| async move {
        let mut bytes = 0;
        while let Some(value) = values.next().await {
            bytes += value.unwrap().len() as u64;
        }
        bytes
    })
    .unwrap();
}

#[tokio::test(start_paused = true)]
async fn large_request_holds_no_memory_after_it_was_read() {
    let mut traffic = traffic(small_budgets()).await;
    complete(&mut traffic, 10, plan(Kind::Upload, Reader::Quiet, 256 * KIB, 1)).await;
    assert_eq!(used(&traffic.nodes[1], "LargeRequests"), 0);
}

#[tokio::test(start_paused = true)]
async fn cancelled_send_of_a_large_request_returns_its_memory() {
    let mut traffic = traffic(small_budgets()).await;
    let [from, to] = [0, 1].map(|at| traffic.nodes[at].clone());
    serve_count(&to);
    let value = Bytes::from(vec![0; 256 * KIB]);
    let mut calls = Vec::new();
    for _ in 0..6 {
        let (mut values, count) = from.call_client_stream(to.name(), COUNT, ()).await.unwrap();
        assert!(timeout(millis(1), values.send(value.clone())).await.is_err());
        calls.push((values, count));
    }
    assert_eq!(used(&to, "LargeRequests"), MIB);
    complete(&mut traffic, 1, plan(Kind::Upload, Reader::Fast, 256 * KIB, 1)).await;
    for (mut values, count) in calls {
        within(secs(1), values.send(value.clone())).await.unwrap();
        values.finish().unwrap();
        assert_eq!(count.await, Ok(value.len() as u64));
    }
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn quiet_stream_returns_the_growth_of_its_window() {
    for kind in [Kind::Upload, Kind::Download] {
        let mut traffic = traffic(Config::default()).await;
        complete(&mut traffic, 1, plan(kind, Reader::Quiet, 16 * KIB, 200)).await;
        sleep(secs(2)).await;
        assert!(used(&traffic.nodes[1], "StreamWindows") > 0);
        sleep(secs(5)).await;
        assert_eq!(used(&traffic.nodes[1], "StreamWindows"), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn stream_continues_after_it_has_returned_its_credit() {
    let traffic = traffic(Config::default()).await;
    let (from, to) = (&traffic.nodes[0], &traffic.nodes[1]);
    serve_count(to);
    let (mut values, count) = from.call_client_stream(to.name(), COUNT, ()).await.unwrap();
    for size in [10_000, 100_000, 20_000] {
        for _ in 0..1_000_000 / size {
            within(secs(1), values.send(vec![0; size].into())).await.unwrap();
        }
        until("the credit is returned", || used(to, "StreamWindows") == 0).await;
    }
    values.finish().unwrap();
    assert_eq!(count.await, Ok(3_000_000));
}

#[tokio::test(start_paused = true)]
async fn unread_large_messages_do_not_block_a_mailbox_that_is_read() {
    let mut config = small_budgets();
    config.flow_control.window_budget_per_peer = 256 * KIB;
    let mut traffic = traffic(config).await;
    traffic.start_many(10, plan(Kind::Message, Reader::Stuck, 256 * KIB, 0));
    until("the budget of the peer is exhausted", || used(&traffic.nodes[1], "MailboxWindows") > 256 * KIB).await;
    for kind in [Kind::Message, Kind::Broadcast, Kind::Actor] {
        complete(&mut traffic, 3, plan(kind, Reader::Fast, 200 * KIB, 2)).await;
    }
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn ten_thousand_quiet_streams_leave_room_for_all_other_traffic() {
    let mut traffic = traffic(Config::default()).await;
    complete(&mut traffic, 5000, plan(Kind::Pipe, Reader::Quiet, 8, 1)).await;
    complete(&mut traffic, 5000, Plan { from: 1, to: 0, ..plan(Kind::Download, Reader::Quiet, 8, 1) }).await;
    assert_eq!(traffic.nodes[1].stats().calls.handlers, 10_000);
    for kind in Kind::ALL {
        complete(&mut traffic, 1, plan(kind, Reader::Fast, 100 * KIB, 2)).await;
    }
}

/// Returns the number of streams that a node with these settings accepts.
async fn accepted_streams(change: fn(&mut Config)) -> usize {
    const NOTHING: Method<(), ()> = Method::new("nothing");
    let world = World::new(1);
    let mut config = Config::default();
    change(&mut config);
    let from = world.node("a", 1).await;
    let to = world.builder("b", 2).config(config).start().await.unwrap();
    serve_count(&to);
    to.handle_inline(NOTHING, |()| ()).unwrap();
    let mut calls = Vec::new();
    let error = loop {
        match from.call_client_stream(to.name(), COUNT, ()).await {
            Ok((mut values, count)) => {
                values.send(Bytes::new()).await.unwrap();
                calls.push((values, count));
            }
            Err(error) => break error,
        }
    };
    assert_eq!(error, CallError::Overloaded);
    assert_eq!(from.call(to.name(), NOTHING, ()).await, Ok(()));
    calls.len()
}

#[tokio::test(start_paused = true)]
async fn limit_of_streams_follows_changed_limits_of_handlers_unless_it_is_set() {
    assert_eq!(accepted_streams(|config| config.max_handlers = 3).await, 3);
    assert_eq!(accepted_streams(|config| config.rpc.max_handlers_per_peer = 4).await, 4);
    let of_node = |config: &mut Config| {
        config.max_handlers = 3;
        config.rpc.max_streams = Some(5);
    };
    assert_eq!(accepted_streams(of_node).await, 5);
    let of_peer = |config: &mut Config| {
        config.rpc.max_handlers_per_peer = 3;
        config.rpc.max_streams_per_peer = Some(6);
    };
    assert_eq!(accepted_streams(of_peer).await, 6);
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn streams_beyond_the_memory_budget_are_overloaded() {
    let smallest = |config: &mut Config| {
        config.memory_budget = Some(52 * MIB);
        config.max_message_size = MIB;
    };
    assert_eq!(accepted_streams(smallest).await, 512);
}

#[tokio::test(start_paused = true)]
async fn slow_calls_do_not_starve_the_methods_of_the_library() {
    const SLOW: Method<(), ()> = Method::new("slow");
    let mut config = Config::default();
    config.max_handlers = 2;
    config.rpc.max_pending_calls = 2;
    let traffic = Traffic::new(1, 100, millis(20), &[config.clone(), config]).await;
    let (from, to) = (&traffic.nodes[0], &traffic.nodes[1]);
    to.handle(SLOW, |()| pending()).unwrap();
    for _ in 0..2 {
        tokio::spawn(from.call(to.name(), SLOW, ()).into_future());
    }
    until("the handlers run", || to.stats().calls.handlers == 2).await;
    for caller in [from, to] {
        assert_eq!(caller.call(to.name(), SLOW, ()).await, Err(CallError::Overloaded));
        distribute::inspect::InspectionClient::new(caller, to.name()).node().await.unwrap();
    }
}
