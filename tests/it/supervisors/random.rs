//! Random failures and changes of a tree, which overlap with slow starts and stops.

use distribute::Restart;
use distribute::actor::{Exit, Strategy};
use fastrand::Rng;
use kit::test_env::seeds;
use kit::{millis, secs};
use tokio::time::{sleep, timeout};

use super::fixture::{Command, Fixture, Hook, Ref};

#[tokio::test(start_paused = true)]
async fn tree_recovers_or_stops_after_overlapping_failures() {
    for seed in seeds(0..10) {
        run(seed, false).await;
        run(seed, true).await;
    }
}

/// With `is_concurrent`, half of the nested supervisors are, and a short shutdown ends the tree.
async fn run(seed: u64, is_concurrent: bool) {
    let test = Fixture::new().await;
    let mut rng = Rng::with_seed(seed);
    let root = test.node.supervisor(strategy(&mut rng)).limit(1000, secs(1));
    let mut supervisors = vec![root.clone()];
    let mut actors = Vec::new();
    let mut killed = Vec::new();
    for _ in 0..60 {
        let parent = rng.choice(&supervisors).unwrap();
        match rng.u8(..20) {
            kind if kind < 4 || actors.is_empty() => {
                let spawn = test.spawn(&actors.len().to_string(), Restart::always().limit(1000, secs(1)));
                actors.push(spawn.under(parent).await.unwrap());
            }
            4 | 5 => {
                let mut nested = parent.supervisor(strategy(&mut rng));
                if is_concurrent && rng.bool() {
                    nested = nested.concurrent();
                }
                supervisors.push(nested.limit(rng.u32(..3), secs(60)).stop_timeout(millis(300)));
            }
            6 => {
                let index = rng.usize(..actors.len());
                actors[index].kill();
                killed.push(index);
            }
            _ => disturb(&test, &actors, &mut rng),
        }
        sleep(millis(rng.u64(..100))).await;
    }
    // Half of the trees stop in the middle of their rounds.
    if rng.bool() {
        let events = test.events_until_quiet().await;
        for (index, actor) in actors.iter().enumerate() {
            let reply = actor.address().call(Command::Ping).timeout(secs(60)).await;
            assert_eq!(reply.is_err(), killed.contains(&index), "seed {seed}, actor {index}: {events}");
        }
    }
    if is_concurrent {
        test.node.shutdown().timeout(millis(200)).await;
    }
    assert_eq!(timeout(secs(60), root.stop()).await, Ok(Exit::Stopped), "seed {seed}");
    assert!(actors.iter().all(|actor| actor.exit().is_some()), "seed {seed}");
}

fn disturb(test: &Fixture, actors: &[Ref], rng: &mut Rng) {
    let index = rng.usize(..actors.len());
    let hook = rng.choice([Hook::Started, Hook::Stopping]).unwrap();
    match rng.u8(..6) {
        0 => test.panic_once(&index.to_string(), hook),
        // The send fails if the actor was killed.
        1 | 2 => drop(actors[index].address().try_send(Command::Panic)),
        _ => test.delay_once(&index.to_string(), hook, millis(rng.u64(..500))),
    }
}

pub(super) fn strategy(rng: &mut Rng) -> Strategy {
    rng.choice([Strategy::OneForOne, Strategy::OneForAll, Strategy::RestForOne]).unwrap()
}
