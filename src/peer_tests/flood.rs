//! Tests with floods of datagrams, handshakes and HELLO exchanges.

use tokio::time::Instant;

use super::fake::{Fake, call_frame, closed, encode, message_frame, number_schema, open, open_handshake, schema_frame};
use super::*;
use crate::codec::shape::{Declaration, MAX_SHAPE_SIZE};
use crate::identity::HandshakeRole;
use crate::test_env::is_long;
use crate::transport::connection::CloseReason;
use crate::transport::rogue::spray;
use crate::transport::tls::ALPN;
use crate::transport::tls::tests::rogue_client;
use crate::wire::{CallHeader, CallSchema, CloseCode, Schema, StreamKind};

/// Sends datagrams of every length and with every first byte to the port of a node.
#[tokio::test(start_paused = true)]
async fn garbage_at_the_socket_is_dropped() {
    let mut world = World::new().await;
    let host = world.network.host([10, 0, 0, 66]);
    let mut rng = fastrand::Rng::with_seed(7);
    for _ in 0..100 {
        let datagrams = (0..100).map(|_| {
            let mut bytes = vec![0; rng.usize(0..1400)];
            rng.fill(&mut bytes);
            bytes
        });
        spray(&host, world.a.local_addr(), datagrams);
        sleep(Duration::from_millis(5)).await;
    }
    // Also datagrams that look like first packets of QUIC.
    for version in [0u32, 1, 2, 0x0a0a_0a0a] {
        let datagrams = (0..250).map(|_| {
            let mut bytes = vec![0; 1200];
            rng.fill(&mut bytes);
            bytes[0] = 0xc0 | rng.u8(0..64);
            bytes[1..5].copy_from_slice(&version.to_be_bytes());
            bytes[5] = 8;
            bytes[14] = 8;
            bytes
        });
        spray(&host, world.a.local_addr(), datagrams);
        sleep(Duration::from_millis(5)).await;
    }
    world.wait_for_traffic().await;
    world.assert_accepts_node("c@10.0.0.3:4370").await;
    world.assert_unharmed().await;
}

/// 12,000 first packets from addresses that never respond leave no state, and memory stays constant.
/// `LONG_TESTS=1` sends 100,000.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "reads the memory use from /proc")]
#[cfg_attr(target_os = "linux", ignore = "slow")]
fn half_open_handshakes_are_bounded() {
    run_in_child("peer_tests::flood::half_open_handshakes");
}

/// Complete handshakes of peers with another cookie are rejected, and memory stays constant. Addresses that fail too
/// often are ignored, and an honest node is accepted.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "reads the memory use from /proc")]
#[cfg_attr(target_os = "linux", ignore = "slow")]
fn handshakes_with_wrong_cookie_are_bounded() {
    run_in_child("peer_tests::flood::handshakes_with_wrong_cookie");
}

/// Runs a test in a process of its own, because other tests also allocate memory.
fn run_in_child(test: &str) {
    run_alone(test, |command| command.env(ALONE, "1"));
}

/// Set in the process that [`run_in_child`] starts.
const ALONE: &str = "DISTRIBUTE_TEST_ALONE";

#[tokio::test(start_paused = true)]
async fn half_open_handshakes() {
    let waves = if is_long() { 100 } else { 12 };
    if std::env::var_os(ALONE).is_none() {
        return;
    }
    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    let (a, attacker) = (world.a.local_addr(), fake.host.ip());
    world.network.cut_one_way(a.ip(), attacker);
    let mut dials = Vec::new();
    let mut resident = Vec::new();
    for wave in 0..waves {
        // The attacker's side drops its cancelled handshakes, so that only the memory of the node is measured.
        dials.clear();
        sleep(secs(4)).await;
        for _ in 0..20 {
            dials.extend((0..50).map(|_| fake.endpoint.knock(&fake.tls, a, world.a.name())));
            sleep(Duration::from_millis(5)).await;
        }
        if wave % 10 == 1 {
            world.wait_for_traffic().await;
            resident.push(resident_kib());
        }
    }
    println!(
        "resident after 2,000 half-open handshakes, and after each 10,000 more, both ends in this process: {resident:?} KiB"
    );
    let (first, last) = (resident[0], resident[resident.len() - 1]);
    assert!(last < first + 8 * 1024, "memory grows with the number of unauthenticated peers");
    let max = world.resources().handshakes_most;
    // Above a quarter of the limit, the node keeps no state for addresses that are not validated.
    assert!((1..=Config::default().admission.max_handshakes / 4).contains(&max), "{max}");
    // An honest node is accepted during the flood, because it responds.
    let started = Instant::now();
    world.assert_accepts_node("c@10.0.0.3:4370").await;
    let counters = world.a.stats().admission;
    println!("an honest node connected and left during the flood in {:?}; {counters:?}", started.elapsed());
    assert!(started.elapsed() < secs(2), "{:?}", started.elapsed());
    assert_eq!(counters.failed, 0, "half-open handshakes do not count as failed");
    drop(dials);
    world.network.heal_all();
    sleep(secs(10)).await;
    world.assert_accepts_node("d@10.0.0.4:4370").await;
    world.assert_unharmed().await;
}

#[tokio::test(start_paused = true)]
async fn handshakes_with_wrong_cookie() {
    const OUTSIDERS: u8 = 8;
    const WAVES: usize = 6;
    if std::env::var_os(ALONE).is_none() {
        return;
    }
    let mut world = World::new().await;
    let cookie = Cookie::generate();
    let outsiders =
        (0..OUTSIDERS).map(|n| Fake::new(&world.network, &cookie, "default", &format!("s@10.0.2.{n}:4370")));
    let outsiders: Vec<_> = outsiders.map(Arc::new).collect();
    let mut resident = Vec::new();
    for wave in 0..WAVES {
        let mut dials = tokio::task::JoinSet::new();
        for outsider in &outsiders {
            for _ in 0..32 {
                let (outsider, to) = (outsider.clone(), world.a.local_addr());
                dials.spawn(async move {
                    // The client verifies nothing, so it completes its side of the handshake.
                    let connection =
                        outsider.endpoint.dial_as(rogue_client(Some(&outsider.tls), &[ALPN]), to).await.ok()?;
                    Some(connection.closed().await)
                });
            }
        }
        if wave == WAVES / 2 {
            let started = Instant::now();
            world.assert_accepts_node("c@10.0.0.3:4370").await;
            println!(
                "an honest node connected and left beside {} unauthenticated peers in {:?}",
                dials.len(),
                started.elapsed()
            );
            assert!(started.elapsed() < secs(2), "{:?}", started.elapsed());
        }
        while let Some(end) = dials.join_next().await {
            assert!(
                !matches!(end.unwrap(), Some(CloseReason::Closed { .. })),
                "no unauthenticated peer receives a HELLO"
            );
        }
        world.wait_for_traffic().await;
        resident.push(resident_kib());
    }
    let counters = world.a.stats().admission;
    println!("resident after each wave of handshakes, both ends in this process: {resident:?} KiB; {counters:?}");
    assert!(resident[WAVES - 1] < resident[1] + 8 * 1024, "memory grows with the number of unauthenticated peers");
    let resources = world.resources();
    assert!(resources.handshakes_most <= Config::default().admission.max_handshakes, "{resources:?}");
    assert!(counters.sources_throttled >= u64::from(OUTSIDERS), "{counters:?}");
    assert!(counters.ignored_throttled > counters.failed, "{counters:?}");
    world.assert_accepts_node("d@10.0.0.4:4370").await;
    world.assert_unharmed().await;
}

/// Members that complete the TLS handshake and then send nothing.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn connections_without_hello_are_bounded() {
    let config = Config::with(|config| config.admission.max_handshakes = 32);
    let mut world = World::with(config).await;
    let fake = Arc::new(world.member("x@10.0.0.9:4370"));
    let mut dials = tokio::task::JoinSet::new();
    for _ in 0..100 {
        let (fake, address, name) = (fake.clone(), world.a.local_addr(), world.a.name().clone());
        dials.spawn(async move {
            let connection = fake.endpoint.dial(&fake.tls, address, &name).await.ok()?;
            Some(connection.closed().await)
        });
    }
    sleep(secs(1)).await;
    assert_eq!(world.resources().handshakes, 32);
    world.wait_for_traffic().await;
    let ends = timeout(secs(30), dials.join_all()).await.expect("all connections are closed");
    assert_eq!(ends.iter().flatten().count(), 32, "the other dials are rejected");
    assert_eq!(world.resources().handshakes_most, 32);
    world.assert_accepts_node("c@10.0.0.3:4370").await;
    world.assert_unharmed().await;
}

/// Members that repeatedly stop in the middle of the HELLO exchange leave no state.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn abandoned_hello_exchanges_leave_no_state() {
    let mut world = World::new().await;
    for n in 0..100u8 {
        let fake = Fake::new(&world.network, &world.cookie, "default", &format!("x{n}@10.0.1.{n}:4370"));
        let connection = fake.dial(&world.a).await;
        let _handshake_stream =
            open_handshake(&connection, &encode(&fake.hello(&connection, HandshakeRole::Dialler))).await;
        sleep(Duration::from_millis(u64::from(n) % 5)).await;
    }
    sleep(secs(6)).await;
    world.assert_unharmed().await;
}

pub(crate) fn resident_kib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with("VmRSS:")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

/// One host uses many names, and opens as many streams as possible on each connection. Each stream starts a large frame
/// that is never completed.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn unfinished_frames_of_one_host_are_bounded() {
    send_unfinished_frames(20, (1 << 20) - 1000, 9_000).await;
}

/// Each session declares nearly the maximum number of types or methods, with long names.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn declared_schemas_of_one_host_are_bounded() {
    const MIB: usize = 1 << 20;
    let tag = "t".repeat(250);
    let types = (0..4000).flat_map(|id| schema_frame(id, &Schema { tag: tag.clone(), ..number_schema() }));
    let methods = (1..4000).flat_map(|number| {
        let call_schema = CallSchema { method: tag.clone(), schema: number_schema(), response: None };
        call_frame(&CallHeader::Schema { number, call_schema }, &[])
    });
    for (kind, bytes) in [(StreamKind::Messages, types.collect::<Vec<_>>()), (StreamKind::Calls, methods.collect())] {
        let config = Config::with(|config| {
            config.max_message_size = MIB;
            config.flow_control.large_message_budget_per_peer = 2 * MIB;
            config.flow_control.large_message_budget = 5 * MIB;
        });
        let world = World::with(config).await;
        let bytes = [vec![kind.to_byte()], bytes].concat();
        let mut first = world.member("x1@10.0.0.9:5001").join(&world.a).await;
        let _declared = first.open(&bytes).await;
        sleep(secs(1)).await;
        let second = world.member("x2@10.0.0.9:5002").join(&world.a).await;
        let _rejected = second.open(&bytes).await;
        assert_eq!(closed(&second.connection).await.code, CloseCode::LIMIT_REACHED, "{kind:?}");
        assert!(first.responds_to_ping(1).await, "{kind:?}");
        let other = world.member("y@10.0.0.8:5003").join(&world.a).await;
        let _ = other.open(&bytes[..100_000]).await;
        world.wait_for_traffic().await;
    }
}

/// A session declares shapes of the maximum size, until the budget of its host is used up.
#[tokio::test(start_paused = true)]
async fn declared_shapes_of_one_host_are_bounded() {
    let shape = Some(Arc::new(Declaration::new(&[1; MAX_SHAPE_SIZE])));
    let config = Config::with(|config| {
        config.max_message_size = 1 << 16;
        config.flow_control.large_message_budget_per_peer = 1 << 20;
        config.flow_control.large_message_budget = 4 << 20;
    });
    let world = World::with(config).await;
    let declare = |ids: std::ops::Range<u64>| {
        let frames = ids.flat_map(|id| schema_frame(id, &Schema { shape: shape.clone(), ..number_schema() }));
        [vec![StreamKind::Messages.to_byte()], frames.collect()].concat()
    };
    let mut peer = world.member("x@10.0.0.9:5001").join(&world.a).await;
    let _accepted = peer.open(&declare(0..60)).await;
    sleep(secs(1)).await;
    assert!(peer.responds_to_ping(1).await);
    let _rejected = peer.open(&declare(60..80)).await;
    assert_eq!(closed(&peer.connection).await.code, CloseCode::LIMIT_REACHED);
    world.wait_for_traffic().await;
}

/// One host leaves many frames of less than 64 KiB almost complete.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn small_unfinished_frames_of_one_host_are_bounded() {
    send_unfinished_frames(50, 30_000, 500).await;
}

async fn send_unfinished_frames(streams_per_name: usize, body: usize, missing: usize) {
    const NAMES: u16 = 6;
    const MIB: usize = 1 << 20;
    let config = Config::with(|config| {
        config.max_message_size = MIB;
        config.flow_control.large_message_budget_per_peer = 2 * MIB;
        config.flow_control.large_message_budget = 4 * MIB;
        config.quic.stream_window = 128 << 10;
        config.quic.send_window = 256 << 10;
    });
    let world = World::with(config).await;
    let mut joined = Vec::new();
    let mut streams = tokio::task::JoinSet::new();
    for n in 0..NAMES {
        let fake = world.member(&format!("x{n}@10.0.0.9:{}", 5000 + n));
        let connection = fake.join(&world.a).await;
        for _ in 0..streams_per_name {
            let mut bytes = [vec![StreamKind::LargeMessage.to_byte()], message_frame(1, 0, 0, &vec![0; body])].concat();
            bytes.truncate(body - missing);
            let connection = connection.connection.clone();
            streams.spawn(async move {
                let _stream = open(&connection, &bytes).await;
                std::future::pending::<()>().await;
            });
        }
        joined.push((fake, connection));
    }
    sleep(secs(5)).await;
    let sent: u64 = joined.iter().map(|(_, joined)| joined.connection.path().bytes_sent).sum();
    println!("{sent} bytes were sent");
    // Half of the limit for incomplete frames, a window for each connection, and the overhead of QUIC.
    assert!((2 * MIB..6 * MIB).contains(&(sent as usize)), "{sent}");
    world.wait_for_traffic().await;
}
