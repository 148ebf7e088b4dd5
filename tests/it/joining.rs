//! Reports about the seeds of a joining node.

use std::io;
use std::sync::{Arc, Mutex};

use distribute::discovery::{Discovery, JoinResult, Seed};
use distribute::error::{AuthError, ConnectError};
use distribute::{Cookie, Node};
use tokio::time::{Instant, timeout};
use tracing::Level;

use crate::captured::Log;
use crate::common::{World, ip, millis, secs};

fn place(host: u8) -> Seed {
    Seed::Node(format!("n@10.0.0.{host}:4370").parse().unwrap())
}

/// The report distinguishes connected seeds, a seed with another cookie, an unreachable seed and the node itself.
#[tokio::test(start_paused = true)]
async fn join_report_lists_connected_and_failed_seeds() {
    let world = World::new(1);
    let one = world.node("n", 1).await;
    let two = world.builder("n", 2).join(one.name()).start().await.unwrap();
    two.ready().await.unwrap();
    let stranger = Node::builder("n@10.0.0.3").cookie(Cookie::generate()).network(&world.network.host(ip(3)));
    let _stranger = stranger.start().await.unwrap();

    let names = [1, 2, 3, 4, 5].map(|host| format!("n@10.0.0.{host}"));
    let builder = names.iter().fold(world.builder("n", 5), |builder, name| builder.join(name.as_str()));
    let node = builder.start().await.unwrap();
    let begun = Instant::now();
    let early = node.join_report().timeout(millis(1000)).await;
    assert_eq!(begun.elapsed(), secs(1), "it waits as long as it is told");
    assert_eq!(early.pending().collect::<Vec<_>>(), [&place(4)], "{early:?}");
    let report = node.join_report().timeout(secs(60)).await;
    assert!((secs(5)..secs(6)).contains(&begun.elapsed()), "a dial to nobody takes {:?}", begun.elapsed());

    let [of_one, of_two, of_stranger, of_nobody, of_itself] = &report.seeds[..] else { panic!("{report:?}") };
    assert_eq!(of_nobody, &(place(4), JoinResult::Failed(ConnectError::Timeout(secs(5)))));
    assert_eq!(of_stranger, &(place(3), JoinResult::Failed(ConnectError::Auth(AuthError::WrongCookie))));
    assert_eq!(of_itself, &(place(5), JoinResult::Itself));
    for (outcome, host) in [(of_one, 1), (of_two, 2)] {
        assert_eq!(outcome.0, place(host));
        assert!(matches!(outcome.1, JoinResult::Connected { .. } | JoinResult::Member), "{outcome:?}");
    }
    let (first, after) = report.connected().next().expect("one of them answered");
    assert!([one.name(), two.name()].contains(&first) && after < secs(1), "{first} {after:?}");
    assert_eq!(report.failed().map(|(place, _)| place.clone()).collect::<Vec<_>>(), [place(3), place(4)]);
    assert_eq!(report.pending().count(), 0);
}

/// A seed that starts later appears as connected in a later report.
#[tokio::test(start_paused = true)]
async fn join_report_has_the_latest_results() {
    let world = World::new(2);
    let node = world.builder("n", 1).join("n@10.0.0.2").start().await.unwrap();
    let report = node.join_report().timeout(secs(60)).await;
    assert_eq!(report.seeds, [(place(2), JoinResult::Failed(ConnectError::Timeout(secs(5))))]);
    let late = world.node("n", 2).await;
    node.membership().wait_for_alive(2).await.unwrap();
    let report = node.join_report().timeout(secs(60)).await;
    let [(_, JoinResult::Connected { node: answered, after, .. })] = &report.seeds[..] else { panic!("{report:?}") };
    assert!(answered == late.name() && *after >= secs(5), "{report:?}");
    node.shutdown().await;
    assert_eq!(node.join_report().timeout(secs(60)).await, report, "it is what it was");
}

/// A report returns at once if the node has no seeds, and when the node shuts down.
#[tokio::test(start_paused = true)]
async fn join_report_returns_without_seeds_and_on_shutdown() {
    let world = World::new(3);
    let begun = Instant::now();
    assert_eq!(world.node("n", 1).await.join_report().timeout(secs(60)).await.seeds, []);
    assert_eq!(begun.elapsed(), secs(0));
    let node = world.builder("n", 2).join("n@10.0.0.9").start().await.unwrap();
    let (report, ()) = tokio::join!(node.join_report().timeout(secs(60)), async {
        tokio::time::sleep(secs(1)).await;
        node.shutdown().await;
    });
    assert!(begun.elapsed() < secs(5), "{:?}", begun.elapsed());
    assert_eq!(report.seeds, [(place(9), JoinResult::Failed(ConnectError::Shutdown))]);
}

/// Discovery that returns a fixed list of seeds.
struct List(Arc<Mutex<Vec<Seed>>>);

impl Discovery for List {
    async fn seeds(&self) -> io::Result<Vec<Seed>> {
        Ok(self.0.lock().unwrap().clone())
    }
}

/// Discovered addresses are reported with the name of the node that responded.
#[tokio::test(start_paused = true)]
async fn join_report_contains_discovered_addresses() {
    let world = World::new(4);
    let one = world.node("n", 1).await;
    let at = |host| Seed::Address((ip(host), 4370).into());
    let list = List(Arc::new(Mutex::new(vec![at(1), at(2), at(9)])));
    let node = world.builder("n", 2).discover(list).start().await.unwrap();
    let report = node.join_report().timeout(secs(60)).await;
    let outcome = |host| &report.seeds.iter().find(|(place, _)| *place == at(host)).expect("it is there").1;
    assert!(matches!(outcome(1), JoinResult::Connected { node, .. } if node == one.name()), "{report:?}");
    assert_eq!(outcome(2), &JoinResult::Itself);
    assert_eq!(outcome(9), &JoinResult::Failed(ConnectError::Timeout(secs(5))));
}

/// A node that waits for others logs a hint every minute until it is ready.
#[tokio::test(start_paused = true)]
async fn waiting_for_members_is_logged_every_minute() {
    let world = World::new(9);
    let (log, _listening) = Log::capture(Level::WARN);
    let hints = || log.with_message("waiting for other members");
    let a = world.builder("a", 1).bootstrap_expect(2).start().await.unwrap();
    assert!(timeout(secs(59), a.ready()).await.is_err());
    assert_eq!(hints().len(), 0);
    assert!(timeout(secs(122), a.ready()).await.is_err());
    assert_eq!(hints().len(), 3);
    assert_eq!(hints()[0].field("live"), "1");
    assert!(hints()[0].field("hint").contains("publishNotReadyAddresses"), "{:?}", hints()[0]);

    let b = world.builder("b", 2).bootstrap_expect(2).join(a.name()).start().await.unwrap();
    b.ready().await.unwrap();
    a.ready().await.unwrap();
    tokio::time::sleep(secs(200)).await;
    assert_eq!(hints().len(), 3);
}
