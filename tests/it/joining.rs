//! Reports about the seeds of a joining node.

mod full;
#[cfg(feature = "full")]
mod slow;

use std::assert_matches;
use std::io;
use std::sync::{Arc, Mutex};

use distribute::discovery::{Discovery, JoinResult, Seed};
use distribute::error::{AuthError, ConnectError};
use distribute::{Cookie, Node};
use kit::log::Log;
use kit::{World, ip, millis, secs};
use tokio::time::{Instant, timeout};
use tracing::Level;

fn seed(host: u8) -> Seed {
    Seed::Node(format!("n@10.0.0.{host}:4370").parse().unwrap())
}

/// The report distinguishes connected seeds, a seed with another cookie, an unreachable seed and the node itself.
#[tokio::test(start_paused = true)]
async fn join_report_lists_connected_and_failed_seeds() {
    let world = World::new(1);
    let one = world.node("n", 1).await;
    let two = world.builder("n", 2).join(one.name()).start().await.unwrap();
    two.ready().await.unwrap();
    let outsider = Node::member("n@10.0.0.3", Cookie::generate()).network(&world.network.host(ip(3)));
    let _outsider = outsider.start().await.unwrap();

    let names = [1, 2, 3, 4, 5].map(|host| format!("n@10.0.0.{host}"));
    let builder = names.iter().fold(world.builder("n", 5), |builder, name| builder.join(name.as_str()));
    let node = builder.start().await.unwrap();
    let started = Instant::now();
    let early = node.join_report().timeout(millis(1000)).await;
    assert_eq!(started.elapsed(), secs(1), "the report waits until its timeout");
    assert_eq!(early.pending().collect::<Vec<_>>(), [&seed(4)], "{early:?}");
    let report = node.join_report().timeout(secs(60)).await;
    assert!((secs(5)..secs(6)).contains(&started.elapsed()), "the dial timed out after {:?}", started.elapsed());

    let [first_seed, second_seed, wrong_cookie, unreachable, itself] = &report.seeds[..] else { panic!("{report:?}") };
    assert_eq!(unreachable, &(seed(4), JoinResult::Failed(ConnectError::Timeout(secs(5)))));
    assert_eq!(wrong_cookie, &(seed(3), JoinResult::Failed(ConnectError::Auth(AuthError::WrongCookie))));
    assert_eq!(itself, &(seed(5), JoinResult::Itself));
    for (outcome, host) in [(first_seed, 1), (second_seed, 2)] {
        assert_eq!(outcome.0, seed(host));
        assert_matches!(outcome.1, JoinResult::Connected { .. } | JoinResult::Member, "{outcome:?}");
    }
    let (first, after) = report.connected().next().expect("one seed is connected");
    assert!([one.name(), two.name()].contains(&first) && after < secs(1), "{first} {after:?}");
    assert_eq!(report.failed().map(|(seed, _)| seed.clone()).collect::<Vec<_>>(), [seed(3), seed(4)]);
    assert_eq!(report.pending().count(), 0);
}

/// A seed that starts later appears as connected in a later report.
#[tokio::test(start_paused = true)]
async fn join_report_has_the_latest_results() {
    let world = World::new(2);
    let node = world.builder("n", 1).join("n@10.0.0.2").start().await.unwrap();
    let report = node.join_report().timeout(secs(60)).await;
    assert_eq!(report.seeds, [(seed(2), JoinResult::Failed(ConnectError::Timeout(secs(5))))]);
    let late = world.node("n", 2).await;
    node.membership().wait_for_alive(2).await.unwrap();
    let report = node.join_report().timeout(secs(60)).await;
    let [(_, JoinResult::Connected { node: connected, after, .. })] = &report.seeds[..] else { panic!("{report:?}") };
    assert!(connected == late.name() && *after >= secs(5), "{report:?}");
    node.shutdown().await;
    assert_eq!(node.join_report().timeout(secs(60)).await, report, "the shutdown changes no result");
}

/// A report returns at once if the node has no seeds, and when the node shuts down.
#[tokio::test(start_paused = true)]
async fn join_report_returns_without_seeds_and_on_shutdown() {
    let world = World::new(3);
    let started = Instant::now();
    assert_eq!(world.node("n", 1).await.join_report().timeout(secs(60)).await.seeds, []);
    assert_eq!(started.elapsed(), secs(0));
    let node = world.builder("n", 2).join("n@10.0.0.9").start().await.unwrap();
    let (report, ()) = tokio::join!(node.join_report().timeout(secs(60)), async {
        tokio::time::sleep(secs(1)).await;
        node.shutdown().await;
    });
    assert!(started.elapsed() < secs(5), "{:?}", started.elapsed());
    assert_eq!(report.seeds, [(seed(9), JoinResult::Failed(ConnectError::Shutdown))]);
}

/// Discovery that returns a fixed list of seeds.
struct FixedSeeds(Arc<Mutex<Vec<Seed>>>);

impl Discovery for FixedSeeds {
    async fn seeds(&self) -> io::Result<Vec<Seed>> {
        Ok(self.0.lock().unwrap().clone())
    }
}

/// Discovered addresses are reported with the name of the node that responded.
#[tokio::test(start_paused = true)]
async fn join_report_contains_discovered_addresses() {
    let world = World::new(4);
    let one = world.node("n", 1).await;
    let address = |host| Seed::Address((ip(host), 4370).into());
    let list = FixedSeeds(Arc::new(Mutex::new(vec![address(1), address(2), address(9)])));
    let node = world.builder("n", 2).discover(list).start().await.unwrap();
    let report = node.join_report().timeout(secs(60)).await;
    let outcome = |host| &report.seeds.iter().find(|(seed, _)| *seed == address(host)).expect("the seed is listed").1;
    assert_matches!(outcome(1), JoinResult::Connected { node, .. } if node == one.name(), "{report:?}");
    assert_eq!(outcome(2), &JoinResult::Itself);
    assert_eq!(outcome(9), &JoinResult::Failed(ConnectError::Timeout(secs(5))));
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
#[ignore = "slow"]
async fn waiting_for_members_is_logged_less_and_less_often() {
    let world = World::new(9);
    let (log, _guard) = Log::capture(Level::WARN);
    let hints = || log.with_message("waiting for other members");
    let a = world.builder("a", 1).bootstrap_expect(2).start().await.unwrap();
    assert!(timeout(secs(59), a.ready()).await.is_err());
    assert_eq!(hints().len(), 0);
    assert!(timeout(secs(2), a.ready()).await.is_err());
    assert_eq!(hints()[0].field("live"), "1");
    assert!(hints()[0].field("hint").contains("1 of the 2 nodes for a new cluster are up"), "{:?}", hints()[0]);
    assert!(timeout(secs(24 * 60 * 60), a.ready()).await.is_err());
    assert_eq!(hints().len(), 12);

    let b = world.builder("b", 2).bootstrap_expect(2).join(a.name()).start().await.unwrap();
    b.ready().await.unwrap();
    a.ready().await.unwrap();
    tokio::time::sleep(secs(200)).await;
    assert_eq!(hints().len(), 12);
}

#[tokio::test(start_paused = true)]
async fn warning_of_waiting_node_names_the_error_of_its_seed() {
    let world = World::new(10);
    let (log, _guard) = Log::capture(Level::WARN);
    let outsider = Node::member("n@10.0.0.1", Cookie::generate()).network(&world.network.host(ip(1)));
    let outsider = outsider.start().await.unwrap();
    let node = world.builder("n", 2).join(outsider.name()).start().await.unwrap();
    assert!(timeout(secs(61), node.ready()).await.is_err());
    let hint = log.with_message("waiting for other members")[0].field("hint").to_owned();
    assert!(hint.contains("n@10.0.0.1") && hint.contains("different cookies") && !hint.contains("headless"), "{hint}");
}

#[tokio::test(start_paused = true)]
async fn first_join_report_has_the_timeout_of_an_unresponsive_seed() {
    for seed in ["10.0.0.9", "n@10.0.0.9"] {
        let node = World::new(1).builder("a", 1).join(seed).start().await.unwrap();
        assert_eq!(node.join_report().await.failed().count(), 1, "{seed}");
    }
}
