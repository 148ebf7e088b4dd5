//! Ordered stops, and the stop timeout.

use std::assert_matches;
use std::future::pending;
use std::time::Duration;

use distribute::Restart;
use distribute::actor::{Exit, Strategy};
use distribute::error::{CallError, SendError};
use kit::{millis, secs, within};
use tokio::time::Instant;

use super::fixture::{Command, Fixture, Hook, send};

/// Compare <https://github.com/erlang/otp/issues/3670>: the timeout of the parent left grandchildren running.
#[tokio::test(start_paused = true)]
async fn stop_waits_for_a_nested_supervisor_beyond_the_timeout() {
    let test = Fixture::new().await;
    let root = test.node.supervisor(Strategy::OneForOne).stop_timeout(secs(1));
    test.children(&root, ["a"]).await;
    test.children(&root.supervisor(Strategy::OneForOne), ["b", "c"]).await;
    test.children(&root, ["d"]).await;
    test.delay_once("c", Hook::Stopping, secs(4));
    test.journal.record(root.stop().await);
    test.expect_only("-d -c -b -a stopped").await;
}

#[tokio::test(start_paused = true)]
async fn child_is_cancelled_at_the_stop_timeout() {
    let test = Fixture::new().await;
    let root = test.node.supervisor(Strategy::OneForOne);
    let children = test.children(&root, ["a", "b"]).await;
    test.once("b", Hook::Stopping, pending());
    let start = Instant::now();
    assert_eq!(within(secs(6), root.stop()).await, Exit::Stopped);
    assert!(start.elapsed() >= secs(5));
    assert_eq!(children.map(|child| child.exit().unwrap()), [Exit::Stopped, Exit::Killed]);
}

#[tokio::test(start_paused = true)]
async fn stop_timeout_of_zero_skips_stopping() {
    let test = Fixture::new().await;
    let root = test.node.supervisor(Strategy::OneForOne).stop_timeout(Duration::ZERO);
    let [a] = test.children(&root, ["a"]).await;
    root.stop().await;
    assert_eq!(a.exit(), Some(Exit::Killed));
    test.expect_only("").await;
}

#[tokio::test(start_paused = true)]
async fn child_that_hangs_after_a_call_to_a_stopped_sibling_is_cancelled_and_keeps_its_mailbox() {
    let test = Fixture::new().await;
    let root = test.node.supervisor(Strategy::OneForAll).stop_timeout(secs(1));
    let [a, b] = test.children(&root, ["a", "b"]).await;
    test.once("b", Hook::Handler, async move {
        send(&a, Command::Panic).await;
        let called = a.address().call(Command::Ping).await;
        assert_matches!(called, Err(CallError::NotSent(SendError::Restarting(_))));
        pending().await
    });
    send(&b, Command::Work).await;
    send(&b, Command::Note(1)).await;
    within(secs(2), test.expect("!a +a +b b:1")).await;
}

#[tokio::test(start_paused = true)]
async fn stop_ends_a_backoff_and_a_hanging_start() {
    let test = Fixture::new().await;
    let root = test.node.supervisor(Strategy::OneForOne).stop_timeout(secs(1));
    let a = test.child(&root, "a", Restart::always().backoff(secs(100), secs(100))).await;
    let [b] = test.children(&root, ["b"]).await;
    test.once("b", Hook::Started, pending());
    send(&a, Command::Panic).await;
    send(&b, Command::Panic).await;
    test.expect_only("!a !b").await;
    within(secs(2), root.stop()).await;
    assert_eq!([a.exit(), b.exit()], [Some(Exit::Stopped), Some(Exit::Killed)]);
}

/// Compare <https://github.com/erlang/otp/pull/5201>: this race lost the reason of the child.
#[tokio::test(start_paused = true)]
async fn child_that_fails_during_the_stop_keeps_its_reason() {
    let test = Fixture::new().await;
    let root = test.node.supervisor(Strategy::OneForAll);
    let [a, _] = test.children(&root, ["a", "b"]).await;
    let earlier = a.clone();
    test.once("b", Hook::Stopping, async move {
        send(&earlier, Command::Panic).await;
        earlier.wait().await;
    });
    assert_eq!(root.stop().await, Exit::Stopped);
    assert_eq!(a.exit(), Some(Exit::Panicked("a".into())));
    test.expect_only("!a -b").await;
}

#[tokio::test(start_paused = true)]
async fn child_stops_its_own_tree_without_waiting() {
    let test = Fixture::new().await;
    let root = test.node.supervisor(Strategy::OneForOne);
    let [a, _] = test.children(&root.supervisor(Strategy::OneForOne), ["a", "b"]).await;
    let stop = root.stop();
    let journal = test.journal.clone();
    test.once("a", Hook::Handler, async move { journal.record(stop.await) });
    send(&a, Command::Work).await;
    assert_eq!(within(millis(10), root.wait()).await, Exit::Stopped);
    test.expect_only("running -b -a").await;
}

#[tokio::test(start_paused = true)]
async fn stopped_supervisor_leaves_its_parent() {
    let test = Fixture::new().await;
    let root = test.node.supervisor(Strategy::OneForAll);
    let nested = root.supervisor(Strategy::OneForOne);
    test.children(&nested, ["a"]).await;
    let [b] = test.children(&root, ["b"]).await;
    assert_eq!(nested.stop().await, Exit::Stopped);
    send(&b, Command::Panic).await;
    test.expect_only("-a !b +b").await;
}

#[tokio::test(start_paused = true)]
async fn stop_before_the_first_start_runs_no_hooks() {
    let test = Fixture::new().await;
    let root = test.node.supervisor(Strategy::OneForOne);
    let a = test.spawn("a", Restart::always()).under(&root).await.unwrap();
    root.stop().await;
    assert_eq!(a.exit(), Some(Exit::Stopped));
    test.expect_only("").await;
}

#[cfg(feature = "full")]
#[tokio::test(start_paused = true)]
async fn many_children_start_in_order_and_stop_in_reverse() {
    let test = Fixture::new().await;
    let root = test.node.supervisor(Strategy::OneForOne);
    let mut events = Vec::new();
    for index in 0..20_000 {
        test.spawn(&index.to_string(), Restart::always()).under(&root).await.unwrap();
        events.push(format!("+{index}"));
    }
    test.expect(&events.join(" ")).await;
    root.stop().await;
    events.reverse();
    test.expect_only(&events.join(" ").replace('+', "-")).await;
}
