//! Limits of restarts, and nested supervisors.

use distribute::Restart;
use distribute::actor::{Exit, Strategy};
use kit::log::Log;
use kit::secs;
use tracing::Level;

use super::fixture::{Command, Fixture, Hook, send};

#[tokio::test(start_paused = true)]
async fn failed_root_ends_all_children() {
    let test = Fixture::new().await;
    let (log, _guard) = Log::capture(Level::WARN);
    for (strategy, round) in [
        (Strategy::OneForOne, "!b +b"),
        (Strategy::OneForAll, "!b -c -a +a +b +c"),
        (Strategy::RestForOne, "!b -c +b +c"),
    ] {
        let root = test.node.supervisor(strategy).limit(2, secs(60));
        let children = test.children(&root, ["a", "b", "c"]).await;
        for events in [round, round, "!b -c -a"] {
            send(&children[1], Command::Panic).await;
            test.expect(events).await;
        }
        let exit = root.wait().await;
        assert_eq!(exit, Exit::TooManyRestarts("panicked: b".into()));
        for child in children {
            assert_eq!(child.exit().unwrap(), exit);
        }
    }
    assert_eq!(log.with_message("supervisor reached restart limit").len(), 3);
}

#[tokio::test(start_paused = true)]
async fn restarts_before_the_window_do_not_count() {
    let test = Fixture::new().await;
    let root = test.node.supervisor(Strategy::OneForOne).limit(1, secs(1));
    let [a] = test.children(&root, ["a"]).await;
    for _ in 0..3 {
        test.delay_once("a", Hook::Started, secs(1));
        send(&a, Command::Panic).await;
        test.expect("!a +a").await;
    }
}

#[tokio::test(start_paused = true)]
async fn parent_restarts_a_failed_supervisor_with_new_counters() {
    let test = Fixture::new().await;
    for (supervisor_limit, child_limit) in [(1, 9), (9, 1)] {
        let root = test.node.supervisor(Strategy::RestForOne).limit(1, secs(60));
        test.children(&root, ["a"]).await;
        let nested = root.supervisor(Strategy::OneForOne).limit(supervisor_limit, secs(60));
        let b = test.child(&nested, "b", Restart::always().limit(child_limit, secs(60))).await;
        test.children(&nested, ["c"]).await;
        test.children(&root, ["d"]).await;
        for events in ["!b +b", "!b -c -d +b +c +d", "!b +b", "!b -c -d -a"] {
            send(&b, Command::Panic).await;
            test.expect(events).await;
        }
        assert_eq!(root.wait().await, Exit::TooManyRestarts("panicked: b".into()));
        assert_eq!(nested.wait().await, root.wait().await);
    }
}

#[tokio::test(start_paused = true)]
async fn failure_escalates_through_a_deep_tree_without_handles() {
    let test = Fixture::new().await;
    let mut supervisor = test.node.supervisor(Strategy::OneForOne);
    for _ in 0..300 {
        supervisor = supervisor.supervisor(Strategy::OneForOne).limit(0, secs(60));
    }
    let [a, _] = test.children(&supervisor, ["a", "b"]).await;
    drop(supervisor);
    send(&a, Command::Panic).await;
    test.expect_only("!a -b +a +b").await;
}
