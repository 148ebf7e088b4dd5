//! Messages that are sent while their connection closes as idle, on a path that loses packets.

use distribute::sim::Conditions;
use kit::test_env::seeds;
use kit::{Sessions, World, config_without_probes, ip, millis, next, secs, until, within};
use tokio::time::{sleep, timeout};

const ROUNDS: u64 = 50;

/// Sends each message at about the time of an idle close. Returns the first failure.
async fn send_at_idle_closes(seed: u64, loss: f64) -> Result<(), String> {
    let world = World::new(seed);
    let mut rng = fastrand::Rng::with_seed(seed);
    let mut config = config_without_probes();
    config.idle_timeout = millis(rng.u64(2000..=3500));
    config.registry.sync_interval = config.membership.sync_interval;
    // A connection is idle only after a ping has confirmed its last message.
    let idle = config.idle_timeout.max(config.connection.ping_interval);
    let a = world.builder("a", 1).config(config.clone()).start().await.unwrap();
    let b = world.builder("b", 2).config(config).start().await.unwrap();
    a.connect(b.name()).await.unwrap();
    let mut sessions = Sessions::of(&a);
    next(&mut sessions).await;
    world.network.set_conditions(Conditions::default().latency(millis(10)).loss(loss));
    for round in 0..ROUNDS {
        let (mut at_a, mut at_b) = (a.mailbox::<u64>(), b.mailbox::<u64>());
        let senders = rng.u8(0..3);
        let exchange = async {
            sleep(idle - millis(50) + millis(rng.u64(0..200))).await;
            at_a.address().bind(if senders == 0 { &a } else { &b }).send(round).await.unwrap();
            at_b.address().bind(if senders == 1 { &b } else { &a }).send(round).await.unwrap();
            assert_eq!((at_a.recv().await, at_b.recv().await), (Some(round), Some(round)));
        };
        tokio::select! {
            biased;
            change = sessions.next() => return Err(format!("seed {seed}, round {round}: {change:?}")),
            result = timeout(secs(60), exchange) => result.map_err(|_| format!("seed {seed}, round {round}: lost"))?,
        }
    }
    Ok(())
}

async fn assert_sessions_survive(loss: f64) {
    let mut failures = Vec::new();
    for seed in seeds(0..2) {
        failures.extend(send_at_idle_closes(seed, loss).await.err());
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn session_survives_at_10_percent_loss() {
    assert_sessions_survive(0.1).await;
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn session_survives_at_20_percent_loss() {
    assert_sessions_survive(0.2).await;
}

/// Without an estimate of the round trip, the last attempt of the dial would be after 3 s.
#[tokio::test(start_paused = true)]
async fn dial_of_an_idle_session_repeats_lost_packets_soon() {
    for (outage, limit) in [(50, 200), (3200, 4000)] {
        let world = World::new(4817);
        world.network.set_conditions(Conditions::default().latency(millis(1)));
        let mut config = config_without_probes();
        config.registry.sync_interval = config.membership.sync_interval;
        let a = world.builder("a", 1).config(config.clone()).start().await.unwrap();
        let b = world.builder("b", 2).config(config).start().await.unwrap();
        a.connect(b.name()).await.unwrap();
        until("idle close", || a.stats().peers[0].connection.is_none()).await;
        let mut mailbox = b.mailbox::<u64>();
        world.network.cut(ip(1), ip(2));
        mailbox.address().bind(&a).send(1).await.unwrap();
        sleep(millis(outage)).await;
        world.network.heal_all();
        assert_eq!(within(millis(limit - outage), mailbox.recv()).await, Some(1));
    }
}
