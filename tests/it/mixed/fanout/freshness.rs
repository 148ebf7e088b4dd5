//! The age of the values and the longest silence of a healthy member, beside a slow or an unreachable one.

use std::time::Duration;

use distribute::{Config, Mailbox};
use fastrand::Rng;
use kit::{World, config_without_probes, ip, millis, secs, start_cluster, until, within};
use tokio::time::{Instant, sleep};

use super::{END, Line, ROOM, draw_path, join, line};
use crate::mixed::search::{for_each_seed, pick};

const PATIENCE: Duration = Duration::from_secs(1);
const CAPACITY: u32 = 128;

/// The messages of a rival sender have this number.
const RIVAL: u32 = END - 1;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Trouble {
    Slow,
    /// The slow member first reads the backlog of another node.
    Rival,
    /// Its node stays in the cluster.
    Unreachable,
    Dead,
}

/// Checks that each gap is announced. Returns the numbers with the times of their reads.
async fn read(mut member: Mailbox<Line>, pause: Duration, messages: u32) -> Vec<(u32, Instant)> {
    let mut reads: Vec<(u32, Instant)> = Vec::new();
    loop {
        let Line(number, ..) = member.recv().await.unwrap();
        if number != RIVAL {
            let expected = reads.last().map_or(0, |(last, _)| last + 1);
            assert_eq!(u64::from(expected) + member.take_missed(), u64::from(number.min(messages)));
            if number == END {
                return reads;
            }
            reads.push((number, Instant::now()));
        }
        if !pause.is_zero() {
            sleep(pause).await;
        }
    }
}

async fn check_freshness(seed: u64) {
    let mut rng = Rng::with_seed(seed);
    let trouble = [Trouble::Slow, Trouble::Rival, Trouble::Unreachable, Trouble::Dead][seed as usize % 4];
    let is_slow = matches!(trouble, Trouble::Slow | Trouble::Rival);
    let world = World::new(seed);
    world.network.set_conditions(draw_path(&mut rng));
    let mut config = if trouble == Trouble::Dead { Config::default() } else { config_without_probes() };
    config.mailbox_capacity = CAPACITY as usize;
    let nodes = start_cluster((1..=3).map(|host| world.builder("n", host).config(config.clone()))).await;
    let groups = nodes[0].groups();
    let healthy = join(&nodes[1]);
    let troubled = join(&nodes[if is_slow { rng.usize(..2) } else { 2 }]);
    until("the members are known", || groups.count(ROOM) == 2).await;

    let messages = if is_slow { 2 * CAPACITY } else { 12 };
    let interval = if is_slow { millis(pick(&mut rng, &[0, 5])) } else { secs(pick(&mut rng, &[3, 30])) };
    let pause = if is_slow { millis(pick(&mut rng, &[30, 100, 400, 800])) } else { Duration::ZERO };
    let size = pick(&mut rng, &[130, 500]);
    if trouble == Trouble::Rival {
        kit::send_all(&troubled.address().bind(&nodes[2]), (0..CAPACITY).map(|_| line(RIVAL, 8))).await.unwrap();
        sleep(secs(2)).await;
    }
    let healthy = tokio::spawn(read(healthy, Duration::ZERO, messages));
    let troubled = tokio::spawn(read(troubled, pause, messages));
    let mut sent = Vec::new();
    for number in 0..messages {
        if !is_slow && number == 2 {
            world.network.cut(ip(1), ip(3));
            world.network.cut(ip(2), ip(3));
        }
        sent.push(Instant::now());
        groups.send_all(ROOM, &line(number, size)).patience(PATIENCE).await.unwrap();
        sleep(interval).await;
    }
    world.network.heal_all();
    sleep(secs(120)).await;
    assert_eq!(groups.send_all(ROOM, &line(END, 0)).await.unwrap().accepted(), 2);
    let healthy = within(secs(10), healthy).await.unwrap();
    let troubled = within(secs(600), troubled).await.unwrap();

    let max_age = |reads: &[(u32, Instant)]| reads.iter().map(|(it, at)| *at - sent[*it as usize]).max().unwrap();
    let mut silences: Vec<_> = healthy.windows(2).map(|it| (it[1].1 - it[0].1).saturating_sub(interval)).collect();
    silences.sort_unstable();
    println!("seed {seed}: {trouble:?}, {pause:?}: age {:?}, silence {:?}", max_age(&healthy), silences.last());
    assert_eq!(healthy.len(), sent.len());
    if is_slow {
        assert_eq!(troubled.len(), sent.len());
        let backlog = if trouble == Trouble::Rival { 2 * CAPACITY } else { CAPACITY };
        assert!(max_age(&troubled) <= backlog * pause + 2 * PATIENCE, "{:?}", max_age(&troubled));
    } else {
        // One broadcast may wait for a dial.
        assert!(silences.pop().unwrap() <= config.connect_timeout + PATIENCE);
    }
    assert!(silences.pop().unwrap() <= 2 * PATIENCE);
    assert!(max_age(&healthy) <= 2 * PATIENCE);
}

#[test]
#[ignore = "slow"]
fn one_member_does_not_silence_its_group() {
    for_each_seed(0..8, check_freshness);
}
