//! Random faults over many seeds. `SEED=n` replays one run. `SEEDS=n` runs `n` of them.

use std::ops::Range;
use std::panic::RefUnwindSafe;
use std::time::Duration;

use super::scenarios::{HEAL_TIMEOUT, rules};
use super::tests::{secs, start_time};
use super::{Fault, FaultInjector, FaultRates, Faults, MembershipMachine, Settings, Setup, Sim, Tuning};
use crate::config::Config;
use crate::test_env::seeds;

/// Seeds that run by default.
const SEEDS: Range<u64> = 0..12;
const STEPS: u64 = 600;
const STEP: Duration = Duration::from_millis(100);

/// One run: a random network with random faults, and then a phase without faults in which all nodes must agree.
fn run(seed: u64) -> (Faults, Duration) {
    let mut injector = FaultInjector::new(seed, FaultRates::default());
    let nodes = injector.rng().u32(2..=8);
    let network = injector.network();
    let tuning = Tuning::default();
    // Clocks differ by up to a tenth.
    let rates: Vec<f64> = (0..nodes).map(|_| 0.95 + 0.1 * injector.rng().f64()).collect();
    let settings = Settings { network, rules: Some(rules(tuning, nodes)), ..Settings::default() };
    let mut sim: Sim<MembershipMachine> = Sim::new(seed, Setup::new(tuning, nodes), settings, start_time());
    sim.start_alone(nodes);
    for (node, rate) in (0..nodes).zip(rates) {
        sim.drift(node, rate);
        // All nodes list all others as seed nodes. With fewer, a leaving node may be the last one that a member knew.
        (0..nodes).filter(|seed_node| *seed_node != node).for_each(|seed_node| sim.join(node, seed_node));
    }
    for _ in 0..STEPS {
        injector.step(&mut sim, nodes);
        sim.run_for(STEP);
    }
    injector.end_faults(&mut sim, nodes);
    // Time for a sync, two suspicions of maximum length, and gossip.
    let limit = secs(30) + 2 * tuning.max_suspicion(nodes) + 4 * Duration::from_millis(200);
    let took = sim.converge_within(limit).unwrap_or_default();
    sim.run_for(secs(60));
    assert!(sim.is_converged(), "seed {seed}: the membership lists diverged again");
    (0..nodes).for_each(|node| sim.check_table(node));
    (sim.report().faults, took)
}

/// Runs a search with each seed, and returns the results. Panics if a seed fails.
fn search<T>(seeds: Range<u64>, run: impl Fn(u64) -> T + RefUnwindSafe) -> Vec<T> {
    let mut failed = Vec::new();
    let mut results = Vec::new();
    for seed in seeds {
        match std::panic::catch_unwind(|| run(seed)) {
            Ok(result) => results.push(result),
            Err(_) => failed.push(seed),
        }
    }
    assert!(failed.is_empty(), "these seeds failed: {failed:?}; replay one with SEED=");
    results
}

/// Random faults violate no rule, and afterwards the members agree.
#[test]
#[ignore = "slow"]
fn random_faults_violate_no_membership_rule() {
    let results = search(seeds(SEEDS), run);
    let mut all = Faults::default();
    results.iter().for_each(|(faults, _)| all.add(faults));
    let longest = results.iter().map(|(_, took)| *took).max().unwrap_or_default();
    println!("{} seeds: converged within {longest:?}; {all:?}", results.len());
    if results.len() < SEEDS.count() {
        return;
    }
    let kinds = [
        Fault::Lost,
        Fault::Cut,
        Fault::Partitioned,
        Fault::Duplicated,
        Fault::Reordered,
        Fault::Frozen,
        Fault::Deferred,
        Fault::Slowed,
        Fault::LateTimer,
        Fault::Crashed,
        Fault::Restarted,
        Fault::GenerationRaised,
        Fault::Left,
        Fault::Drifting,
        Fault::DialFailed,
        Fault::ConnectionLost,
        Fault::Resent,
    ];
    kinds.into_iter().for_each(|kind| assert!(all.count(kind) > 0, "{kind:?} never happened"));
}

/// Returns a duration between 100 ms and `max`, distributed log-uniformly.
fn random_duration(rng: &mut fastrand::Rng, max: Duration) -> Duration {
    Duration::from_millis(100).mul_f64((max.as_secs_f64() * 10.0).powf(rng.f64()))
}

/// Partitions the nodes in one of the ways in which networks fail.
fn cut(sim: &mut Sim<MembershipMachine>, rng: &mut fastrand::Rng, nodes: u32) {
    let mut order: Vec<u32> = (0..nodes).collect();
    rng.shuffle(&mut order);
    let part = |parts: usize| order.chunks(order.len().div_ceil(parts)).collect::<Vec<_>>();
    match rng.u8(..6) {
        0 => sim.partition(&order[..1]),
        1 => part(3).into_iter().zip(0..).for_each(|(nodes, side)| sim.partition_as(nodes, side)),
        2 => order[1..].iter().for_each(|other| sim.cut(order[0], *other)),
        3 => order[1..].iter().for_each(|other| sim.cut(*other, order[0])),
        4 => (0..nodes).for_each(|_| sim.cut(rng.u32(..nodes), rng.u32(..nodes))),
        _ => sim.partition(part(2)[0]),
    }
}

/// Some members crash, then the network fails and heals several times. Returns how long after the
/// last time the members disagreed.
fn partitions(seed: u64, config: &Config, limit: Duration, is_large: bool) -> Duration {
    let mut rng = fastrand::Rng::with_seed(seed ^ 0x9a27_1710);
    let nodes = if rng.u8(..8) == 0 { rng.u32(10..=40) } else { rng.u32(2..=9) };
    let nodes = if is_large { rng.u32(66..=90) } else { nodes };
    let mut tuning = Tuning { params: config.into() };
    // The shortest retention that is allowed for this cluster size, so that many partitions outlast it.
    tuning.params.dead_retention = tuning.max_suspicion(nodes) + 2 * config.membership.sync_interval;
    let settings = Settings { rules: Some(rules(tuning, nodes)), ..Settings::default() };
    let mut sim: Sim<MembershipMachine> = Sim::new(seed, Setup::new(tuning, nodes), settings, start_time());
    sim.start(nodes);
    let crashed = rng.u32(..nodes) / 2;
    (0..crashed).for_each(|node| sim.crash(node));
    sim.converge_within(secs(600));
    for _ in 0..rng.u8(1..=5) {
        sim.run_for(random_duration(&mut rng, secs(60)));
        cut(&mut sim, &mut rng, nodes);
        sim.run_for(random_duration(&mut rng, secs(300)));
        sim.heal();
    }
    let healed = sim.time();
    let mut took = Duration::ZERO;
    while sim.time() < healed + limit + secs(60) {
        sim.run_for(Duration::from_millis(10));
        if !sim.is_converged() {
            took = sim.time() - healed;
            if took >= limit {
                sim.converge_within(Duration::ZERO);
            }
        }
    }
    took
}

/// Runs [`partitions`] with each seed.
fn search_partitions(config: &Config, limit: Duration, default: Range<u64>, is_large: bool) {
    let mut took = search(seeds(default), |seed| partitions(seed, config, limit, is_large));
    took.sort();
    println!(
        "{} seeds: the longest times to agree were {:?}",
        took.len(),
        took.iter().rev().take(5).collect::<Vec<_>>()
    );
}

#[test]
fn members_agree_within_15_s_after_repeated_partitions() {
    search_partitions(&Config::default(), HEAL_TIMEOUT, SEEDS, false);
}

#[test]
#[ignore = "slow"]
fn members_of_a_large_cluster_agree_within_15_s_after_repeated_partitions() {
    search_partitions(&Config::default(), HEAL_TIMEOUT, 0..2, true);
}

#[test]
fn members_agree_after_repeated_partitions_with_presets() {
    search_partitions(&Config::local(), HEAL_TIMEOUT, 0..4, false);
    search_partitions(&Config::wan(), secs(30), 0..4, false);
}
