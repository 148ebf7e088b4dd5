//! Two members whose direct path fails, and that both reach a third one.

#[cfg(feature = "full")]
mod variations;

use std::assert_matches;
use std::time::Duration;

use distribute::error::{AuthError, ConnectError};
use distribute::membership::{Health, HealthIssue, MemberState};
use distribute::sim::{Conditions, Nat};
use distribute::stats::{RelayReason, Route};
use distribute::{Bytes, Config, Cookie, Group, Method, Node};
use kit::log::Log;
use kit::test_env::seeds;
use kit::{World, ip, millis, print_measurement, secs, start_cluster, until, within};
use tokio::time::{Instant, sleep};
use tracing::Level;

const ECHO: Method<Bytes, Bytes> = Method::new("echo");

/// The directions between the hosts 2 and 3 that can fail.
const CUTS: [&[(u8, u8)]; 3] = [&[(2, 3), (3, 2)], &[(2, 3)], &[(3, 2)]];

/// Interval of the direct dials beside a relayed connection, and the time for one of them.
const RETURN_TIME: Duration = secs(11);

fn world(seed: u64) -> World {
    let world = World::with_fallback(seed);
    world.network.set_conditions(Conditions::default().latency(millis(1)));
    world
}

fn cut(world: &World, directions: &[(u8, u8)]) {
    for (from, to) in directions {
        world.network.cut_one_way(ip(*from), ip(*to));
    }
}

fn serve(nodes: Vec<Node>) -> Vec<Node> {
    for node in &nodes {
        node.handle(ECHO, async |bytes| bytes).unwrap();
    }
    nodes
}

fn route(from: &Node, to: &Node) -> Option<Route> {
    from.stats().peers.into_iter().find(|peer| peer.id == to.id())?.route
}

fn is_relayed(from: &Node, to: &Node) -> bool {
    matches!(route(from, to), Some(Route::Relayed { .. }))
}

/// Returns the error of the direct dials of a member, according to the health.
fn reported(from: &Node, to: &Node) -> Option<ConnectError> {
    from.health().issues().iter().find_map(|issue| match issue {
        HealthIssue::Relayed { peer, error, .. } if *peer == to.id() => Some(error.clone()),
        _ => None,
    })
}

fn sessions_lost(nodes: &[Node]) -> u64 {
    nodes.iter().map(|node| node.stats().events.sessions_lost).sum()
}

/// Returns the duration of a call, which must succeed within the default timeout.
async fn call(from: &Node, to: &Node, size: usize) -> Duration {
    let start = Instant::now();
    assert_eq!(from.call(to.name(), ECHO, vec![7; size].into()).await.unwrap().len(), size);
    start.elapsed()
}

/// Calls for a time, and returns the longest duration.
async fn keep_calling(from: &Node, to: &Node, size: usize, time: Duration) -> Duration {
    let end = Instant::now() + time;
    let mut longest = Duration::ZERO;
    while Instant::now() < end {
        longest = longest.max(call(from, to, size).await);
        sleep(millis(250)).await;
    }
    longest
}

#[tokio::test(start_paused = true)]
async fn cut_pair_is_relayed_and_reported_until_it_heals() {
    let (log, _guard) = Log::capture(Level::INFO);
    let world = world(1);
    let nodes = serve(world.cluster(3).await);
    let [third, a, b] = &nodes[..] else { unreachable!() };
    call(a, b, 1).await;
    cut(&world, CUTS[0]);
    keep_calling(a, b, 1, secs(15)).await;
    let relayed = Route::Relayed { relay: Some(third.name().clone()), reason: RelayReason::DialFailed };
    assert_eq!(route(a, b), Some(relayed));
    assert_matches!([reported(a, b), reported(b, a)], [Some(ConnectError::Timeout(_)), Some(_)]);
    assert_eq!(third.health(), Health::Healthy);

    world.network.heal_all();
    keep_calling(a, b, 1, RETURN_TIME).await;
    assert_eq!((route(a, b), a.health(), b.health()), (Some(Route::Direct), Health::Healthy, Health::Healthy));
    assert_eq!(sessions_lost(&nodes), 0);
    assert_eq!(log.with_message("member reachable only through a relay").len(), 2);
    assert_eq!(log.with_message("member reachable directly again").len(), 2);
}

/// Three of eleven members are in one site, and the others overseas.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn cut_pair_of_one_site_uses_the_relay_of_that_site() {
    for seed in seeds(3..4) {
        let world = world(seed);
        let site = [0, 1, 2].map(|at| ((5 * (seed + 10) + at) % 11 + 1) as u8);
        for near in site {
            for far in (1..=11).filter(|host| !site.contains(host)) {
                let overseas = Conditions::default().latency(millis(75));
                world.network.set_conditions_between(ip(near), ip(far), overseas.clone());
                world.network.set_conditions_between(ip(far), ip(near), overseas);
            }
        }
        let nodes = serve(world.cluster(11).await);
        let [a, b, _] = site.map(|host| &nodes[usize::from(host) - 1]);
        keep_calling(a, b, 1, secs(20)).await;
        world.network.cut(ip(site[0]), ip(site[1]));
        keep_calling(a, b, 1, secs(15)).await;
        assert!(is_relayed(a, b));
        assert!(keep_calling(a, b, 1, secs(5)).await < millis(20), "seed {seed}");

        world.network.block_udp(ip(site[2]), true);
        keep_calling(a, b, 1, secs(2)).await;
        world.network.block_udp(ip(site[2]), false);
        keep_calling(a, b, 1, secs(25)).await;
        assert!(keep_calling(a, b, 1, secs(2)).await < millis(20), "after an outage of the relay, seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn cut_fails_calls_without_the_switch() {
    let world = World::new(2);
    cut(&world, CUTS[0]);
    let nodes = world.cluster(3).await;
    assert_matches!(nodes[1].connect(nodes[2].name()).await, Err(ConnectError::Timeout(_)));
    assert_eq!(nodes[0].stats().relay.members, 0);
}

/// The hosts 1 to 3 are in one site, and the others overseas.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn cut_pair_returns_to_its_near_relay_after_each_restart() {
    for seed in seeds(1..3) {
        let world = world(seed);
        for (near, far) in (1..=3).flat_map(|near| (4..=5).map(move |far| (near, far))) {
            let overseas = Conditions::default().latency(millis(75));
            world.network.set_conditions_between(ip(near), ip(far), overseas.clone());
            world.network.set_conditions_between(ip(far), ip(near), overseas);
        }
        let mut nodes = serve(world.cluster(5).await);
        let mut relay = nodes.remove(2);
        let [a, b] = [&nodes[0], &nodes[1]];
        cut(&world, &[(1, 2), (2, 1)]);
        keep_calling(a, b, 1, secs(30)).await;
        for (is_killed, absence) in [(false, 1), (true, 1), (false, 30), (true, 30), (false, 1), (false, 1)] {
            assert!(call(a, b, 1).await < millis(20));
            match is_killed {
                true => world.network.kill(ip(3)),
                false => relay.shutdown().await,
            }
            // A kill of the only relay in use can end the session.
            let _ = a.call(b.name(), ECHO, vec![7].into()).await;
            sleep(secs(absence)).await;
            relay = world.builder_named(relay.name().as_str(), ip(3)).join(a.name()).start().await.unwrap();
            keep_calling(a, b, 1, secs(120)).await;
        }
        assert!(call(a, b, 1).await < millis(20));
    }
}
