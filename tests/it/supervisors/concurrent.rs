//! Supervisors whose children do not wait for each other.

use std::future::pending;

use distribute::actor::Strategy;
use distribute::{Group, Restart};
use kit::{millis, secs, within};

use super::fixture::{Command, Fixture, Hook, Recorder, send};

#[tokio::test(start_paused = true)]
async fn child_that_cannot_start_blocks_no_sibling() {
    let test = Fixture::new().await;
    let root = test.node.supervisor(Strategy::OneForOne).concurrent();
    test.once("a", Hook::Started, pending());
    test.spawn("a", Restart::always()).under(&root).await.unwrap();
    let [b] = test.children(&root, ["b"]).await;
    send(&b, Command::Panic).await;
    test.expect_only("!b +b").await;
}

#[tokio::test(start_paused = true)]
async fn pool_starts_restarts_and_stops_at_once_between_its_siblings() {
    let test = Fixture::new().await;
    let root = test.node.supervisor(Strategy::RestForOne);
    let [first] = test.children(&root, ["first"]).await;
    let delay_all = |hook| (0..200).for_each(|index| test.delay_once(&index.to_string(), hook, secs(1)));
    delay_all(Hook::Started);
    let journal = test.journal.clone();
    let make = move |index: usize| Recorder { name: index.to_string(), journal: journal.clone() };
    let workers = root.supervisor(Strategy::OneForOne).concurrent();
    let pool = test.node.spawn_pool(Group::new("pool"), 200, make).restart(Restart::always()).under(&workers);
    let pool = pool.await.unwrap();
    let last = test.spawn("last", Restart::always()).under(&root).await.unwrap();
    within(millis(1100), last.address().call(Command::Ping)).await.unwrap();
    assert!(test.events_until_quiet().await.ends_with("+last"));

    delay_all(Hook::Stopping);
    delay_all(Hook::Started);
    send(&first, Command::Panic).await;
    test.expect("!first -last").await;
    within(millis(2200), last.address().call(Command::Ping)).await.unwrap();
    assert_eq!(pool.restarts(), 200);
    test.events_until_quiet().await;

    delay_all(Hook::Stopping);
    within(millis(1100), test.node.shutdown()).await;
    let events = test.events_until_quiet().await;
    assert!(events.starts_with("-last") && events.ends_with("-first") && events.matches('-').count() == 202);
}
