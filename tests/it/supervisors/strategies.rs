//! Which children restart, and in which order.

use distribute::Restart;
use distribute::actor::{Exit, Strategy};
use kit::{secs, within};
use tokio::time::Instant;

use super::fixture::{Command, Fixture, Hook, send};

#[tokio::test(start_paused = true)]
async fn strategy_selects_the_siblings_of_each_restart() {
    let test = Fixture::new().await;
    for (strategy, events, restarts) in [
        (Strategy::OneForOne, "!b +b", [0, 3, 0, 0]),
        (Strategy::OneForAll, "!b -d -c -a +a +b +c +d", [3, 3, 3, 3]),
        (Strategy::RestForOne, "!b -d -c +b +c +d", [0, 3, 3, 3]),
    ] {
        let root = test.node.supervisor(strategy);
        let children = test.children(&root, ["a", "b", "c", "d"]).await;
        for _ in 0..3 {
            test.delay_once("d", Hook::Stopping, secs(1));
            test.delay_once("b", Hook::Started, secs(1));
            send(&children[1], Command::Panic).await;
            test.expect_only(events).await;
        }
        assert_eq!(children.map(|child| child.restarts()), restarts);
    }
}

#[tokio::test(start_paused = true)]
async fn first_start_follows_the_order_of_the_tree() {
    let test = Fixture::new().await;
    test.delay_once("a", Hook::Started, secs(2));
    test.delay_once("b", Hook::Started, secs(1));
    let root = test.node.supervisor(Strategy::OneForOne);
    let nested = root.supervisor(Strategy::OneForOne);
    for (name, supervisor) in [("a", &nested), ("b", &nested), ("c", &root)] {
        test.spawn(name, Restart::never()).under(supervisor).await.unwrap();
    }
    test.expect_only("+a +b +c").await;
}

#[tokio::test(start_paused = true)]
async fn policy_decides_whether_an_end_causes_a_restart() {
    let test = Fixture::new().await;
    for (policy, command, events, exit) in [
        (Restart::always(), Command::Stop, "-b -a +a +b", None),
        (Restart::always(), Command::Fail, "-b -a +a +b", None),
        (Restart::on_failure(), Command::Stop, "-b", Some(Exit::Stopped)),
        (Restart::on_failure(), Command::Fail, "-b -a +a +b", None),
        (Restart::on_panic(), Command::Fail, "-b", Some(Exit::Failed("broken".into()))),
        (Restart::on_panic(), Command::Panic, "!b -a +a +b", None),
        (Restart::never(), Command::Stop, "-b", Some(Exit::Stopped)),
        (Restart::never(), Command::Panic, "!b", Some(Exit::Panicked("b".into()))),
    ] {
        let root = test.node.supervisor(Strategy::OneForAll);
        test.child(&root, "a", Restart::on_panic()).await;
        let b = test.child(&root, "b", policy).await;
        send(&b, command).await;
        test.expect_only(events).await;
        assert_eq!(b.exit(), exit);
    }
}

#[tokio::test(start_paused = true)]
async fn selected_sibling_that_never_restarts_ends() {
    let test = Fixture::new().await;
    let root = test.node.supervisor(Strategy::RestForOne);
    let [a] = test.children(&root, ["a"]).await;
    let b = test.child(&root, "b", Restart::never()).await;
    send(&a, Command::Panic).await;
    test.expect_only("!a -b +a").await;
    assert_eq!(b.exit(), Some(Exit::Stopped));
}

#[tokio::test(start_paused = true)]
async fn sibling_that_fails_to_start_begins_another_round() {
    let test = Fixture::new().await;
    for (strategy, events) in
        [(Strategy::OneForAll, "!a -c -b +a !b -a +a +b +c"), (Strategy::RestForOne, "!a -c -b +a !b +b +c")]
    {
        let root = test.node.supervisor(strategy);
        let [a, ..] = test.children(&root, ["a", "b", "c"]).await;
        test.panic_once("b", Hook::Started);
        send(&a, Command::Panic).await;
        test.expect_only(events).await;
    }
}

#[tokio::test(start_paused = true)]
async fn two_failures_at_once_share_a_round() {
    let test = Fixture::new().await;
    let root = test.node.supervisor(Strategy::OneForAll).limit(1, secs(60));
    let [a, b, _] = test.children(&root, ["a", "b", "c"]).await;
    send(&a, Command::Panic).await;
    send(&b, Command::Panic).await;
    test.expect_only("!a !b -c +a +b +c").await;
}

#[tokio::test(start_paused = true)]
async fn failure_of_an_earlier_child_extends_the_round() {
    let test = Fixture::new().await;
    let root = test.node.supervisor(Strategy::RestForOne);
    let [a, _, c, _] = test.children(&root, ["a", "b", "c", "d"]).await;
    test.delay_once("d", Hook::Stopping, secs(1));
    send(&c, Command::Panic).await;
    test.expect("!c").await;
    send(&a, Command::Panic).await;
    test.expect_only("!a -d -b +a +b +c +d").await;
}

#[tokio::test(start_paused = true)]
async fn round_waits_for_the_backoff_of_the_failed_child() {
    let test = Fixture::new().await;
    let root = test.node.supervisor(Strategy::OneForAll);
    test.children(&root.supervisor(Strategy::OneForOne), ["a"]).await;
    let b = test.child(&root, "b", Restart::always().backoff(secs(8), secs(8))).await;
    let start = Instant::now();
    send(&b, Command::Panic).await;
    test.expect("!b -a +a").await;
    assert!((secs(4)..=secs(8)).contains(&start.elapsed()), "{:?}", start.elapsed());
    within(secs(1), test.expect("+b")).await;
}

#[tokio::test(start_paused = true)]
async fn backoff_does_not_delay_independent_siblings() {
    let test = Fixture::new().await;
    let root = test.node.supervisor(Strategy::OneForOne);
    let a = test.child(&root, "a", Restart::always().backoff(secs(8), secs(8))).await;
    let [b] = test.children(&root, ["b"]).await;
    send(&a, Command::Panic).await;
    send(&b, Command::Panic).await;
    test.expect_only("!a !b +b +a").await;
}
