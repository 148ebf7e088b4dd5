//! Large clusters, in which few nodes are arbiters, and each node has few sessions.

use std::time::Duration;

use bytes::Bytes;

use super::sim::{self, TIMEOUT, World, large_above_eight, text};
use crate::proto::node::directory::*;
use crate::proto::registry::ClaimRequest;
use crate::test_env::seeds;
use crate::wire::directory::RegistryFrame;

const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn running(world: &World) -> Vec<usize> {
    (0..world.nodes.len()).filter(|node| world.nodes[*node].is_some()).collect()
}

/// Returns the nodes that consider themselves arbiters.
fn arbiters_in(world: &World, scope: &str) -> Vec<usize> {
    let is_arbiter =
        |process: &sim::Process| process.directory.registry.arbiters(scope).any(|node| *node == process.id);
    running(world).into_iter().filter(|node| is_arbiter(world.process(*node))).collect()
}

fn arbiters(world: &World) -> Vec<usize> {
    arbiters_in(world, "")
}

fn standbys(world: &World) -> Vec<usize> {
    let arbiters = arbiters(world);
    running(world).into_iter().filter(|node| !arbiters.contains(node)).collect()
}

/// Asserts that each arbiter counts exactly the arbiters, and returns their number.
fn agreed_arbiters(world: &World, scope: &str) -> usize {
    let arbiters = arbiters_in(world, scope);
    let ids: BTreeSet<_> = arbiters.iter().map(|node| &world.process(*node).id).collect();
    for node in &arbiters {
        let counted: BTreeSet<_> = world.process(*node).directory.registry.arbiters(scope).collect();
        assert_eq!(counted, ids, "seed {}: node {node}", world.seed);
    }
    arbiters.len()
}

fn session_count(world: &World) -> usize {
    world.all().map(|process| process.sessions.len()).sum::<usize>() / 2
}

fn join_through(world: &mut World, seed: usize) -> usize {
    world.add_with(BootstrapPlan::Seeds(vec![world.name(seed)]))
}

fn assert_registers(world: &mut World, node: usize, name: &str) {
    let mailbox = world.open(node);
    let id = world.register(node, name, mailbox);
    let result = world.result(node, id);
    assert!(result.is_ok(), "seed {}: node {node}: {result:?}", world.seed);
}

fn large_cluster(seed: u64, count: usize) -> World {
    let mut world = World::sparse_cluster(seed, count, large_above_eight);
    world.run_for(secs(20));
    world
}

#[test]
fn number_of_arbiters_follows_the_size_of_the_cluster() {
    for seed in seeds(0..2) {
        let mut world = large_cluster(seed, 8);
        assert_eq!(agreed_arbiters(&world, ""), 8);
        (0..12).for_each(|_| _ = world.add());
        world.run_for(secs(20));
        assert_eq!(agreed_arbiters(&world, ""), 5, "seed {seed}");
        (6..20).for_each(|node| world.stop(node));
        world.run_for(secs(20));
        assert_eq!(agreed_arbiters(&world, ""), 6, "seed {seed}");
    }
}

/// The first nodes become arbiters of a small cluster, and give up the role while the others join.
#[test]
#[ignore = "slow"]
fn claims_succeed_while_a_large_cluster_forms() {
    for seed in seeds(0..4) {
        let mut world = World::new(seed);
        (world.tune, world.is_sparse) = (large_above_eight, true);
        world.latency = Duration::from_millis(world.rng.u64(1..100));
        let mut waiting: Vec<_> = (0..20).map(|_| world.add()).collect();
        let (end, mut claims) = (world.now + secs(12), Vec::new());
        while world.step(end) {
            for node in waiting.extract_if(.., |node| world.process(*node).is_ready).collect::<Vec<_>>() {
                let mailbox = world.open(node);
                claims.push((node, world.register(node, &format!("name/{}", node / 2), mailbox)));
            }
        }
        let results: Vec<_> = claims.into_iter().map(|(node, id)| world.result(node, id)).collect();
        let taken = results.iter().filter(|result| matches!(result, Err(RegistryError::Taken { .. }))).count();
        assert_eq!((results.iter().flatten().count(), taken), (10, 10), "seed {seed}: {results:?}");
    }
}

#[test]
#[ignore = "slow"]
fn join_and_death_cause_few_sessions() {
    let mut world = large_cluster(1, 40);
    let (before, sessions) = (arbiters(&world), session_count(&world));
    assert!(sessions < 40 * 6, "{sessions}");
    let joiner = world.add();
    world.run_for(secs(10));
    assert!(world.process(joiner).sessions.len() <= 5);
    assert_eq!(arbiters(&world), before);
    world.crash(*before.last().unwrap());
    world.run_until("another node is an arbiter", 20, |world| {
        world.all().filter(|process| process.directory.declares(&text(""))).count() == 5
    });
    world.run_for(Duration::from_millis(50));
    assert!(arbiters(&world).iter().all(|node| world.process(*node).directory.registry.arbiters("").count() >= 5));
    world.run_for(secs(10));
    assert_eq!(agreed_arbiters(&world, ""), 5);
    assert!(session_count(&world) < sessions + 20, "{} after {sessions}", session_count(&world));
}

#[test]
#[ignore = "slow"]
fn change_reaches_all_nodes_without_a_comparison() {
    let mut world = large_cluster(2, 40);
    let node = standbys(&world)[7];
    assert_registers(&mut world, node, "orders");
    world.run_for(Duration::from_millis(100));
    assert!(world.all().all(|process| process.names.contains_key("orders")));
}

#[test]
fn comparisons_end_while_nothing_changes() {
    let mut world = large_cluster(3, 12);
    let bytes = |world: &World| world.all().map(|process| process.sent_bytes).sum::<u64>();
    world.run_for(secs(300));
    let before = bytes(&world);
    world.run_for(secs(100));
    assert_eq!(bytes(&world), before);
}

#[test]
fn names_can_be_registered_after_all_arbiters_have_died() {
    for seed in seeds(0..2) {
        let mut world = large_cluster(seed, 20);
        arbiters(&world).into_iter().for_each(|node| world.kill(node));
        for node in running(&world) {
            assert_registers(&mut world, node, &format!("name/{node}"));
        }
        world.run_for(secs(20));
        assert_eq!(agreed_arbiters(&world, ""), 5, "seed {seed}");
    }
}

/// All arbiters of some names give up their role at once, and the owner has not bound the names yet.
#[test]
#[ignore = "slow"]
fn votes_of_arbiters_that_give_up_their_role_still_count() {
    let mut world = World::sparse_cluster(6, 16, |setup| setup.registry.counts.small_cluster = 16);
    world.tune = |setup| (setup.registry.counts.small_cluster, setup.is_outbound_only) = (16, true);
    let owner = world.add();
    world.run_for(secs(5));
    (0..30).for_each(|number| assert_registers(&mut world, owner, &format!("dials/{number}")));
    // After this handover, the requests of the next one are delayed.
    world.stop(15);
    world.run_for(Duration::from_millis(100));
    let claim = |world: &mut World, node| {
        let mailbox = world.open(node);
        (0..30).map(|number| world.register(node, &format!("name/{number}"), mailbox)).collect::<Vec<_>>()
    };
    let first = claim(&mut world, owner);
    world.pause(owner, Duration::ZERO, Duration::from_millis(3_900));
    world.tune = |setup| setup.registry.counts.small_cluster = 16;
    (0..2).for_each(|_| _ = world.add());
    world.run_for(Duration::from_millis(1_500));
    assert_eq!(agreed_arbiters(&world, ""), 5);
    let second = claim(&mut world, 0);
    for (first, second) in first.into_iter().zip(second) {
        assert!(world.result(owner, first).is_err() || world.result(0, second).is_err());
    }
}

#[test]
#[ignore = "slow"]
fn arbiters_of_both_sides_merge_after_a_partition() {
    for seed in seeds(0..2) {
        let mut world = large_cluster(seed, 24);
        world.cut(&(0..12).collect::<Vec<_>>());
        world.run_for(secs(40));
        assert_eq!(arbiters(&world).len(), 10, "seed {seed}");
        world.heal();
        world.run_for(secs(30));
        assert_eq!(agreed_arbiters(&world, ""), 5, "seed {seed}");
    }
}

/// Its members are not neighbours, and join one after another.
#[test]
#[ignore = "slow"]
fn scope_with_few_members_gets_arbiters_and_spreads_changes() {
    for seed in seeds(0..1) {
        let mut world = large_cluster(seed, 40);
        world.tune = |setup| {
            large_above_eight(setup);
            setup.scopes = vec![text("eu")];
        };
        let members: Vec<_> = (0..9).map(|_| world.add()).collect();
        world.run_until("all are ready", 5, |world| world.all().all(|process| process.is_ready));
        let register = |world: &mut World, node, name: &str| {
            let (scope, name, serial, tag) = (text("eu"), text(name), world.open(node), text("u64"));
            let request =
                ClaimRequest { scope, name, serial, tag, metadata: Bytes::new(), replacing: None, timeout: TIMEOUT };
            (node, world.request(node, |id| Input::Registry(registry::Input::Register { id, request })))
        };
        let claims: Vec<_> = members.iter().map(|node| register(&mut world, *node, "first")).collect();
        let results: Vec<_> = claims.into_iter().map(|(node, id)| world.result(node, id)).collect();
        let taken = results.iter().filter(|result| matches!(result, Err(RegistryError::Taken { .. }))).count();
        assert_eq!((results.iter().flatten().count(), taken), (1, 8), "seed {seed}: {results:?}");
        world.run_for(secs(100));
        assert_eq!(agreed_arbiters(&world, "eu"), 5, "seed {seed}");
        let (node, id) = register(&mut world, members[8], "second");
        world.result(node, id).unwrap();
        world.run_for(Duration::from_millis(100));
        assert!(members.iter().all(|node| world.process(*node).names.contains_key("second")), "seed {seed}");
    }
}

#[test]
fn large_cluster_without_seeds_gets_a_founder() {
    let mut world = World::new(4);
    world.is_sparse = true;
    (0..40).for_each(|_| _ = world.add_with(BootstrapPlan::Expect(40)));
    world.run_until("all are ready", 10, |world| world.all().all(|process| process.is_ready));
}

/// A member has invented the nodes that are listed as arbiters, and the real ones have died.
#[test]
fn node_becomes_arbiter_if_no_listed_node_responds() {
    let mut world = large_cluster(5, 16);
    for node in running(&world) {
        for number in 0..5 {
            let invented = NodeId::new(NodeName::parse(&format!("x{number}@h:1")).unwrap(), 1);
            world.handle(node, Input::Live { node: invented.clone(), may_be_arbiter: true });
            let listing =
                registry::Input::Listing { scope: text(""), node: invented, listing: registry::Listing::Listed };
            world.handle(node, Input::Registry(listing));
        }
    }
    arbiters(&world).into_iter().for_each(|node| world.kill(node));
    world.run_for(secs(10));
    assert!(arbiters(&world).is_empty());
    let node = running(&world)[0];
    let mailbox = world.open(node);
    let succeeds = |_| {
        let id = world.register(node, "orders", mailbox);
        world.result(node, id).is_ok()
    };
    assert!((0..5).any(succeeds));
}

/// An arbiter states random roles, and names real and invented nodes as arbiters.
#[test]
fn arbiters_recover_from_random_role_frames() {
    for seed in seeds(0..2) {
        let mut world = large_cluster(seed, 16);
        let (liar, claimant) = (arbiters(&world)[0], standbys(&world)[0]);
        let from = world.process(liar).id.clone();
        let invented = (0..16).map(|number| NodeId::new(NodeName::parse(&format!("x{number}@h:1")).unwrap(), 1));
        let nodes: Vec<_> = world.all().map(|process| process.id.clone()).chain(invented).collect();
        for _ in 0..200 {
            let to = world.rng.clone().choice(world.process(liar).sessions.keys().copied()).unwrap();
            let others = nodes.iter().filter(|_| world.rng.bool()).cloned().collect();
            let scope = text(["", "", "unknown"][world.rng.usize(..3)]);
            let frame = DirectoryFrame::Registry(RegistryFrame::Role { scope, is_arbiter: world.rng.bool(), others });
            world.handle(to, Input::Frame { from: from.clone(), frame });
            world.run_for(Duration::from_millis(20));
        }
        world.kill(liar);
        world.run_for(secs(20));
        assert_eq!(agreed_arbiters(&world, ""), 5, "seed {seed}");
        assert_registers(&mut world, claimant, "orders");
    }
}

/// A claim, with the id of the process that made it.
struct Claim {
    name: String,
    node: usize,
    process: NodeId,
    id: RequestId,
}

/// Changes the arbiters. No node is cut off, and no live node is declared dead.
fn change_arbiters(world: &mut World, claimant: usize) {
    let (mut arbiters, mut standbys) = (arbiters(world), standbys(world));
    for nodes in [&mut arbiters, &mut standbys] {
        nodes.retain(|node| *node != claimant && world.process(*node).is_ready);
        world.rng.shuffle(nodes);
    }
    let spare = world.all().filter(|process| process.is_ready).count().saturating_sub(4);
    let count = world.rng.usize(1..=5);
    let ends = [World::kill, World::kill, World::crash, World::stop];
    let end = ends[world.rng.usize(..ends.len())];
    match world.rng.u8(..7) {
        0..3 => arbiters.into_iter().take(count.min(spare)).for_each(|node| end(world, node)),
        3 => standbys.into_iter().take(count.min(spare)).for_each(|node| end(world, node)),
        _ if running(world).len() < 12 => {
            for _ in 0..count {
                let seeds = arbiters.iter().chain(&standbys).copied();
                let seed = world.rng.choice(seeds.collect::<Vec<_>>()).unwrap_or(claimant);
                join_through(world, seed);
            }
        }
        _ => {}
    }
}

/// Nodes compete for names while arbiters die, leave, join and give up their roles. The first claimant often pauses with
/// its grant, so that only the votes protect the name.
fn claim_while_arbiters_change(seed: u64) {
    let mut world = World::sparse_cluster(seed, 6 + seed as usize % 8, large_above_eight);
    world.latency = Duration::from_millis(world.rng.u64(1..30));
    let mut claims = Vec::new();
    let mut claim = |world: &mut World, node: usize, round| {
        for name in (0..3).map(|number| format!("orders/{seed}/{round}/{number}")) {
            let mailbox = world.open(node);
            let id = world.register(node, &name, mailbox);
            claims.push(Claim { name, node, process: world.process(node).id.clone(), id });
        }
    };
    // A node that paused twice might be declared dead.
    let mut paused = BTreeSet::new();
    for round in 0..=seed % 3 {
        let ready = running(&world).into_iter().filter(|node| world.process(*node).is_ready && !paused.contains(node));
        let ready: Vec<_> = ready.collect();
        let first = ready[world.rng.usize(..ready.len())];
        paused.insert(first);
        claim(&mut world, first, round);
        let (wait, length) = (world.latency.mul_f64(2.0 * world.rng.f64()), world.rng.u64(0..3_900));
        world.pause(first, wait, Duration::from_millis(length));
        world.run_for(wait + world.latency);
        change_arbiters(&mut world, first);
        for _ in 0..4 {
            let wait = Duration::from_millis(world.rng.u64(0..2_000));
            world.run_for(wait);
            let others = running(&world).into_iter().filter(|node| *node != first && world.process(*node).is_ready);
            let rival = world.rng.clone().choice(others.collect::<Vec<_>>()).unwrap();
            claim(&mut world, rival, round);
        }
        let wait = Duration::from_millis(world.rng.u64(0..4_000));
        world.run_for(wait);
        assert!(world.all().all(|process| process.lost.is_empty()), "seed {seed}: a name had two owners");
    }
    world.run_for(secs(16));
    let mut owners = BTreeSet::new();
    for Claim { name, node, process, id } in claims {
        let process = world.nodes[node].as_ref().filter(|running| running.id == process);
        let is_owner = process.is_some_and(|process| process.done[&id].is_ok());
        assert!(!is_owner || owners.insert(name.clone()), "seed {seed}: {name} was granted twice");
    }
    assert!(agreed_arbiters(&world, "") >= 4, "seed {seed}");
    let node = *running(&world).last().unwrap();
    if world.process(node).is_ready {
        assert_registers(&mut world, node, "last");
    }
}

#[test]
#[ignore = "slow"]
fn no_name_is_granted_twice_with_changing_arbiters() {
    seeds(0..18).for_each(claim_while_arbiters_change);
}
