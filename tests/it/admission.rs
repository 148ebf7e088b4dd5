//! Admission control with many nodes behind one address, one of which fails to authenticate.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use distribute::error::{AuthError, ConnectError};
use distribute::{Cookie, Node};
use tokio::task::JoinSet;

/// Fifty nodes at one address connect to a node at the same time, while another node at that address retries with a
/// wrong cookie. None of the fifty is throttled.
#[tokio::test]
async fn wrong_cookie_does_not_throttle_other_nodes_at_address() {
    const NODES: usize = 50;
    let cookie = Cookie::generate();
    let start = |cookie: &Cookie| Node::member("n@127.0.0.1:0", cookie.clone()).start();
    let hub = start(&cookie).await.unwrap();
    let neighbour = start(&cookie).await.unwrap();
    assert_eq!(neighbour.connect(hub.name()).await, Ok(hub.id()));

    let (is_done, rejected) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
    let outsider = start(&Cookie::generate()).await.unwrap();
    let mut retries = JoinSet::new();
    for _ in 0..2 {
        let (outsider, hub, is_done, rejected) =
            (outsider.clone(), hub.name().clone(), is_done.clone(), rejected.clone());
        retries.spawn(async move {
            while !is_done.load(Ordering::Relaxed) {
                let error = outsider.connect(&hub).await.unwrap_err();
                assert_matches!(error, ConnectError::Auth(AuthError::WrongCookie) | ConnectError::Timeout(_));
                rejected.fetch_add(1, Ordering::Relaxed);
            }
        });
    }
    while rejected.load(Ordering::Relaxed) < 30 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }

    let mut dials = JoinSet::new();
    let started = Instant::now();
    for _ in 0..NODES {
        let node = start(&cookie).await.unwrap();
        let hub = hub.name().clone();
        dials.spawn(async move {
            let dialled = Instant::now();
            let connected = node.connect(&hub).await;
            (node, connected, dialled.elapsed())
        });
    }
    let dialled = dials.join_all().await;
    is_done.store(true, Ordering::Relaxed);
    let slowest = dialled.iter().map(|(_, _, elapsed)| *elapsed).max().unwrap();
    let counters = hub.stats().admission;
    println!(
        "{NODES} nodes connected in {:?}; slowest dial {slowest:?}; {rejected:?} failures; {counters:?}",
        started.elapsed()
    );
    for (_, connected, _) in &dialled {
        assert_eq!(connected.as_ref(), Ok(&hub.id()));
    }
    assert!(counters.sources_throttled > 0, "the failing source was noticed: {counters:?}");
    assert_eq!(counters.ignored_throttled, 0, "an address with a member is exempt: {counters:?}");
    for (node, ..) in dialled {
        drop(node);
    }
}
