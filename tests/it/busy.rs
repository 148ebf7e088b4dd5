//! Code of the user that always has more to do. It uses up tokio's budget in each poll, so that a timer or channel that is
//! polled after it in the same task never becomes ready.

use distribute::election::Voters;
use distribute::{Method, Name};
use kit::busy::{spin, with_running_clock};
use kit::{World, secs};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

/// No caller cancels a cast.
#[tokio::test(start_paused = true)]
async fn busy_handler_is_dropped_at_its_deadline() {
    const SPIN: Method<(), ()> = Method::new("spin");
    let world = World::new(1);
    let (caller, callee) = world.pair().await;
    let (report, mut handlers) = mpsc::unbounded_channel();
    let handler = move |()| {
        let (watcher, alive) = mpsc::channel::<()>(1);
        report.send(watcher).unwrap();
        async move {
            let _alive = alive;
            spin().await
        }
    };
    callee.handle(SPIN, handler).unwrap();
    for node in [&caller, &callee] {
        let started = Instant::now();
        node.call(callee.name(), SPIN, ()).timeout(secs(1)).cast().await.unwrap();
        let handler = handlers.recv().await.unwrap();
        with_running_clock(timeout(secs(2), handler.closed())).await.unwrap();
        assert!(started.elapsed() > secs(1) / 2);
    }
}

#[tokio::test(start_paused = true)]
async fn busy_singleton_gets_its_name() {
    const NAME: Name<u64> = Name::new("singleton");
    let world = World::new(1);
    let votes = tempfile::tempdir().unwrap();
    let node = world.builder("a", 1).vote_dir(votes.path()).start().await.unwrap();
    let election = node.election("singleton", Voters::new(1, [node.name()])).await.unwrap();
    let leading = election.clone();
    tokio::spawn(async move { leading.singleton(NAME, async |_lease, _mailbox| spin().await).await });
    let address = with_running_clock(election.find_singleton(NAME).timeout(secs(60))).await.unwrap();
    assert_eq!(node.registry().lookup(NAME).unwrap(), address);
}
