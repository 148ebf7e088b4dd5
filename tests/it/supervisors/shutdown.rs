//! Trees while their node drains or shuts down.

use std::future::pending;

use distribute::actor::{Exit, Strategy};
use distribute::sim::Conditions;
use distribute::{Group, Method, Restart};
use kit::{millis, secs, within};

use super::fixture::{Command, Fixture, Hook, send};

#[tokio::test(start_paused = true)]
async fn stopping_reaches_other_nodes_and_earlier_children_at_shutdown() {
    let test = Fixture::new().await;
    const DOUBLE: Method<u32, u32> = Method::new("double");
    let other = test.world.node("other", 2).await;
    other.handle(DOUBLE, |number| async move { number * 2 }).unwrap();
    let root = test.node.supervisor(Strategy::OneForOne);
    let [a, _] = test.children(&root, ["a", "b"]).await;
    let node = test.node.clone();
    test.once("b", Hook::Stopping, async move {
        let number = node.call(other.name(), DOUBLE, 21).await.unwrap();
        a.address().call(Command::Ping).await.unwrap();
        send(&a, Command::Note(number)).await;
    });
    test.node.shutdown().await;
    test.journal.record("done");
    test.expect_only("-b a:42 -a done").await;
    assert_eq!(root.wait().await, Exit::Stopped);
}

#[tokio::test(start_paused = true)]
async fn tree_continues_after_a_drain() {
    let test = Fixture::new().await;
    let root = test.node.supervisor(Strategy::OneForAll);
    let [a, _] = test.children(&root, ["a", "b"]).await;
    assert_eq!(test.node.drain().await, 0);
    send(&a, Command::Panic).await;
    test.expect_only("!a -b +a +b").await;
}

#[tokio::test(start_paused = true)]
async fn shutdown_during_a_round_starts_no_child() {
    let test = Fixture::new().await;
    let root = test.node.supervisor(Strategy::RestForOne);
    let [_, b, _] = test.children(&root, ["a", "b", "c"]).await;
    test.delay_once("c", Hook::Stopping, secs(1));
    send(&b, Command::Panic).await;
    test.expect("!b").await;
    test.node.shutdown().await;
    test.expect_only("-c -a").await;
    assert_eq!(b.exit(), Some(Exit::Stopped));
}

#[tokio::test(start_paused = true)]
async fn hanging_child_does_not_extend_the_shutdown() {
    let test = Fixture::new().await;
    let root = test.node.supervisor(Strategy::OneForOne).stop_timeout(secs(30));
    let children = test.children(&root, ["a", "b"]).await;
    test.once("b", Hook::Stopping, pending());
    within(secs(2), test.node.shutdown().timeout(secs(1))).await;
    within(secs(30), root.wait()).await;
    assert_eq!(children.map(|child| child.exit().unwrap()), [Exit::Stopped, Exit::Killed]);
}

#[tokio::test(start_paused = true)]
async fn child_that_awaits_the_shutdown_is_neither_awaited_nor_cancelled() {
    let test = Fixture::new().await;
    let root = test.node.supervisor(Strategy::OneForOne);
    test.children(&root, ["a"]).await;
    let nested = root.supervisor(Strategy::OneForOne).stop_timeout(millis(100));
    let [b, _] = test.children(&nested, ["b", "c"]).await;
    test.delay_once("a", Hook::Stopping, secs(1));
    test.once("b", Hook::Handler, test.node.shutdown().into_future());
    send(&b, Command::Work).await;
    assert_eq!(within(secs(2), b.wait()).await, Exit::Stopped);
    test.expect_only("-c -a -b").await;
}

#[tokio::test(start_paused = true)]
async fn tree_ends_with_its_dropped_node() {
    let test = Fixture::new().await;
    let root = test.node.supervisor(Strategy::OneForOne);
    let [a] = test.children(&root, ["a"]).await;
    drop(test.node);
    assert_eq!(within(secs(2), root.wait()).await, Exit::Stopped);
    assert_eq!(a.exit(), Some(Exit::Stopped));
}

#[tokio::test(start_paused = true)]
async fn supervisor_of_a_stopped_node_ends_at_once() {
    let test = Fixture::new().await;
    test.node.shutdown().await;
    let root = test.node.supervisor(Strategy::OneForOne);
    assert_eq!(within(millis(10), root.wait()).await, Exit::Stopped);
}

#[tokio::test(start_paused = true)]
async fn slow_child_keeps_the_order_for_5_seconds() {
    for (time, events) in [(4900, "-c -b -a done"), (5100, "-b -a -c done"), (60_000, "-b -a done")] {
        let test = Fixture::new().await;
        let root = test.node.supervisor(Strategy::OneForOne);
        test.children(&root, ["a"]).await;
        test.children(&root.supervisor(Strategy::OneForOne).stop_timeout(secs(6)), ["b", "c"]).await;
        test.delay_once("c", Hook::Stopping, millis(time));
        test.node.shutdown().await;
        test.journal.record("done");
        test.expect_only(events).await;
    }
}

#[tokio::test(start_paused = true)]
async fn first_child_stops_in_time_behind_many_that_hang() {
    let test = Fixture::new().await;
    let root = test.node.supervisor(Strategy::OneForOne);
    test.children(&root, ["a"]).await;
    test.delay_once("a", Hook::Stopping, millis(900));
    for name in (0..50).map(|number| number.to_string()) {
        test.children(&root, [&name]).await;
        test.once(&name, Hook::Stopping, pending());
    }
    test.node.shutdown().await;
    test.journal.record("done");
    test.expect_only("-a done").await;
}

#[tokio::test(start_paused = true)]
async fn child_handles_the_messages_that_cross_the_withdrawal_of_its_group() {
    const CHILDREN: Group<Command> = Group::new("children");
    let test = Fixture::new().await;
    test.world.network.set_conditions(Conditions::default().latency(millis(20)));
    let root = test.node.supervisor(Strategy::OneForOne);
    test.spawn("a", Restart::always()).in_group(CHILDREN).under(&root).await.unwrap();
    let peer = test.world.builder("peer", 2).join(test.node.name()).start().await.unwrap();
    peer.ready().await.unwrap();
    let sending = async {
        let mut sent = 0;
        while let Some(child) = peer.groups().members(CHILDREN).pop() {
            child.send(Command::Note(0)).await.unwrap();
            sent += 1;
            tokio::time::sleep(millis(1)).await;
        }
        sent
    };
    let (sent, ()) = tokio::join!(sending, test.node.shutdown());
    assert!(sent >= 10);
    assert_eq!(test.events_until_quiet().await.matches("a:0").count(), sent);
}
