//! Names, groups and monitors of several nodes under faults.

mod model;
mod role_tests;
mod sim;

use std::assert_matches;
use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;

use self::sim::{World, setup, text};
use super::*;
use crate::proto::monitor::Target;
use crate::proto::registry::{NameChangeReason, Resolution};
use crate::test_env::seeds;
use crate::wire::directory::replication::{Entries, Entry, LogSummary, ReplicationFrame as Frame};

/// Seeds of each test.
const SEEDS: std::ops::Range<u64> = 0..6;

/// An arbitrary start time; only differences matter.
pub(super) fn start_time() -> Instant {
    Instant::now()
}

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Asserts that all running nodes have the same owner for the name.
fn agreed_owner(world: &World, name: &str) -> Option<MailboxId> {
    let owners: BTreeSet<_> =
        world.all().map(|process| process.names.get(name).map(|entry| entry.mailbox_id.clone())).collect();
    assert_eq!(owners.len(), 1, "seed {}: {name} has {owners:?}", world.seed);
    owners.into_iter().next().flatten()
}

/// Returns whether all running nodes have this owner for the name.
fn all_see(world: &World, name: &str, owner: Option<&MailboxId>) -> bool {
    world.all().all(|process| process.names.get(name).map(|entry| &entry.mailbox_id) == owner)
}

/// Not all nodes have a session with an outbound-only node, so they could disagree on the arbiters.
#[test]
fn outbound_only_node_is_arbiter_if_fewer_than_three_others_are() {
    let now = start_time();
    let node = |name: &str| NodeId::new(NodeName::parse(&format!("{name}@h")).unwrap(), 1);
    for is_outbound_only in [false, true] {
        let own = node("own");
        let setup = DirectorySetup { is_outbound_only, ..setup(BootstrapPlan::Found) };
        let mut directory = Directory::new(own.clone(), setup, 1, now);
        let mut declare = |name: &str, may_be_arbiter| {
            directory.handle(Input::Live { node: node(name), may_be_arbiter }, now);
            directory.set_arbiter(text(""), node(name), true, now);
            directory.registry.arbiters("").cloned().collect::<BTreeSet<_>>()
        };
        assert_eq!(declare("outbound", false), [own.clone(), node("outbound")].into());
        assert_eq!(declare("a", true).len(), 3);
        declare("b", true);
        let all = declare("c", true);
        let dialable: BTreeSet<_> = ["a", "b", "c"].map(node).into();
        let own_if_dialable = (!is_outbound_only).then_some(own);
        assert_eq!(all, dialable.into_iter().chain(own_if_dialable).collect());
        for name in ["a", "b"] {
            directory.handle(Input::Gone { node: node(name), how: MemberRemoval::Died }, now);
        }
        assert!(directory.registry.arbiters("").any(|arbiter| *arbiter == node("outbound")));
    }
}

#[test]
fn registered_name_is_visible_on_all_nodes() {
    for seed in seeds(SEEDS) {
        let mut world = World::cluster(seed, 5);
        let mailbox = world.open(3);
        let start = world.now;
        let id = world.register(3, "orders", mailbox);
        assert_matches!(world.result(3, id), Ok(ClaimResult::Bound { .. }), "seed {seed}");
        let mailbox_id = world.mailbox_id(3, mailbox);
        assert_eq!(
            world.owner(3, "orders").as_ref(),
            Some(&mailbox_id),
            "seed {seed}: the claimant sees the name at once"
        );
        // Two round trips of 4 ms at most.
        assert!(world.now - start <= Duration::from_millis(8), "seed {seed}");
        world.run_until("all nodes see the owner", 1, |world| all_see(world, "orders", Some(&mailbox_id)));
    }
}

/// A claim of a taken name returns the owner, on every node.
#[test]
fn taken_name_error_contains_the_owner() {
    for seed in seeds(SEEDS) {
        let mut world = World::cluster(seed, 4);
        let mailbox = world.open(1);
        let id = world.register(1, "orders", mailbox);
        world.result(1, id).unwrap();
        let owner = world.mailbox_id(1, mailbox);
        for node in 0..4 {
            let other = world.open(node);
            let id = world.register(node, "orders", other);
            let taken = RegistryError::Taken { owner: owner.clone(), is_confirmed: true };
            assert_eq!(world.result(node, id), Err(taken), "seed {seed}, node {node}");
        }
        world.run_for(secs(1));
        assert_eq!(agreed_owner(&world, "orders"), Some(owner), "seed {seed}");
    }
}

/// Exactly one of several concurrent claims gets the name, and no node ever has two owners.
#[test]
fn exactly_one_of_concurrent_claims_gets_the_name() {
    for seed in seeds(SEEDS) {
        let mut world = World::cluster(seed, 5);
        let claims: Vec<_> = (0..5)
            .map(|node| {
                let mailbox = world.open(node);
                (node, mailbox, world.register(node, "orders", mailbox))
            })
            .collect();
        let mut winners = Vec::new();
        for (node, mailbox, id) in claims {
            match world.result(node, id) {
                Ok(_) => winners.push(world.mailbox_id(node, mailbox)),
                Err(RegistryError::Taken { .. }) => {}
                Err(other) => panic!("seed {seed}: {other:?}"),
            }
        }
        assert_eq!(winners.len(), 1, "seed {seed}");
        world.run_for(secs(1));
        assert_eq!(agreed_owner(&world, "orders").as_ref(), winners.first(), "seed {seed}");
        for process in world.all() {
            let owners = process.events.iter().filter(|(_, owner, _)| owner.is_some()).count();
            assert_eq!((owners, process.lost.len()), (1, 0), "seed {seed}: {:?}", process.events);
        }
    }
}

/// While the members do not change, no two claims of a name are granted at once, however quickly its owners change. No
/// owner loses the name, and no node reports a conflict.
#[test]
#[ignore = "slow"]
fn owners_keep_their_names_without_faults() {
    for seed in seeds(SEEDS) {
        let mut world = World::cluster(seed, 5);
        let mailboxes: Vec<[u64; 2]> = (0..5).map(|node| [world.open(node), world.open(node)]).collect();
        for _ in 0..400 {
            let node = world.rng.usize(0..5);
            let serial = mailboxes[node][world.rng.usize(0..2)];
            let mailbox_id = world.mailbox_id(node, serial);
            match world.owner(node, "orders") {
                Some(owner) if owner == mailbox_id => drop(world.unregister(node, "orders", mailbox_id)),
                Some(owner) if world.rng.u8(..) < 40 => drop(world.register_as(node, "orders", serial, Some(owner))),
                _ => drop(world.register(node, "orders", serial)),
            }
            let pause = world.rng.u64(0..6_000);
            world.run_for(Duration::from_micros(pause));
        }
        world.run_for(secs(30));
        agreed_owner(&world, "orders");
        for process in world.all() {
            assert_eq!(process.lost, [], "seed {seed}");
            let conflict = process.events.iter().find(|(_, _, reason)| *reason == NameChangeReason::Conflict);
            assert_eq!(conflict, None, "seed {seed}");
            process.directory.assert_idle(seed);
        }
    }
}

/// The release of one owner and the binding of the next may arrive in any order. No node reports a conflict, and a
/// replacement never leaves the name visibly free.
#[test]
fn release_and_replacement_cause_no_conflict() {
    for seed in seeds(SEEDS) {
        let mut world = World::cluster(seed, 5);
        let mut owner = (0, world.open(0));
        let id = world.register(0, "orders", owner.1);
        world.result(0, id).unwrap();
        for round in 1..8 {
            let next = (round % 5, world.open(round % 5));
            if round % 2 == 0 {
                let old = world.mailbox_id(owner.0, owner.1);
                let id = world.register_as(next.0, "orders", next.1, Some(old));
                world.result(next.0, id).unwrap_or_else(|error| panic!("seed {seed}: {error:?}"));
            } else {
                let old = world.mailbox_id(owner.0, owner.1);
                let id = world.unregister(owner.0, "orders", old);
                assert_eq!(world.result(owner.0, id), Ok(ClaimResult::Unregistered));
                // At once, before most nodes have received the release.
                let id = world.register(next.0, "orders", next.1);
                world.result(next.0, id).unwrap_or_else(|error| panic!("seed {seed}: {error:?}"));
            }
            owner = next;
        }
        let mailbox_id = world.mailbox_id(owner.0, owner.1);
        world.run_until("all nodes see the owner", 2, |world| all_see(world, "orders", Some(&mailbox_id)));
        for process in world.all() {
            assert!(process.lost.is_empty(), "seed {seed}");
            assert!(process.events.iter().all(|(_, _, reason)| *reason != NameChangeReason::Conflict), "seed {seed}");
        }
    }
}

/// A replacement keeps the time of the first claim.
#[test]
fn replacement_keeps_the_timestamp_of_the_claim() {
    let mut world = World::cluster(1, 3);
    let first = world.open(0);
    let id = world.register(0, "orders", first);
    world.result(0, id).expect("bound");
    let claimed_at = world.process(0).names["orders"].claimed_at;
    for node in [1, 1, 2] {
        let old = world.owner(node, "orders").unwrap_or_else(|| world.mailbox_id(0, first));
        let next = world.open(node);
        let id = world.register_as(node, "orders", next, Some(old));
        world.result(node, id).expect("replaced");
        assert_eq!(world.process(node).names["orders"].claimed_at, claimed_at);
        world.run_for(secs(1));
    }
}

/// Replacement is a compare-and-set: it fails if the expected owner is not the current one.
#[test]
fn replacement_fails_if_expected_owner_is_not_current() {
    let mut world = World::cluster(2, 3);
    let (owner, other, next) = (world.open(0), world.open(1), world.open(2));
    let id = world.register(0, "orders", owner);
    world.result(0, id).unwrap();
    world.run_for(secs(1));
    let not_owner = world.mailbox_id(1, other);
    let id = world.register_as(2, "orders", next, Some(not_owner.clone()));
    let rejection = RegistryError::NotOwner { owner: Some(world.mailbox_id(0, owner)) };
    assert_eq!(world.result(2, id), Err(rejection.clone()));
    let id = world.unregister(2, "orders", not_owner);
    assert_eq!(world.result(2, id), Err(rejection));
    let id = world.unregister(2, "nobody", world.mailbox_id(0, owner));
    assert_eq!(world.result(2, id), Err(RegistryError::NotOwner { owner: None }));
    world.run_for(secs(1));
    assert_eq!(agreed_owner(&world, "orders"), Some(world.mailbox_id(0, owner)));
}

/// Of five nodes that list each other and start at once, one forms the cluster. All of them become ready.
#[test]
fn five_nodes_with_mutual_seeds_form_one_cluster() {
    for seed in seeds(SEEDS) {
        let mut world = World::new(seed);
        let names: Vec<NodeName> = (0..5).map(|n| NodeName::parse(&format!("n{n:02}@h:1")).unwrap()).collect();
        for own in 0..5 {
            let others = names.iter().enumerate().filter(|(n, _)| *n != own).map(|(_, name)| name.clone());
            world.add_with(BootstrapPlan::Seeds(others.collect()));
        }
        world.run_until("all are ready", 10, |world| world.all().all(|process| process.is_ready));
        let mailboxes: Vec<u64> = (0..5).map(|node| world.open(node)).collect();
        let ids: Vec<_> = (0..5).map(|node| world.register(node, "orders", mailboxes[node])).collect();
        let won = (0..5).filter(|node| world.result(*node, ids[*node]).is_ok()).count();
        assert_eq!(won, 1, "seed {seed}");
        world.run_for(secs(5));
        assert!(world.all().all(|process| process.lost.is_empty()), "seed {seed}");
    }
}

/// A claim before the node is ready is rejected with the reason.
#[test]
fn claim_is_rejected_before_the_node_is_ready() {
    let mut world = World::cluster(3, 3);
    world.crash(2);
    world.cut(&[2]);
    world.run_for(secs(10));
    world.restart(2);
    world.run_for(secs(20));
    let mailbox = world.open(2);
    let id = world.register(2, "orders", mailbox);
    assert_eq!(world.result(2, id), Err(RegistryError::NotReady));
    world.heal();
    world.run_until("the node is ready", 10, |world| world.process(2).is_ready);
    let id = world.register(2, "orders", mailbox);
    assert!(world.result(2, id).is_ok());
}

/// Both sides of a partition claim the same name: the older claim wins everywhere, and the node of the other owner is
/// notified once.
#[test]
fn older_claim_wins_after_a_partition() {
    for seed in seeds(SEEDS) {
        let mut world = World::cluster(seed, 5);
        world.cut(&[0, 1]);
        world.run_until("both sides detect the partition", 20, |world| {
            world.all().all(|process| process.directory.live.len() == if process.sessions.len() == 1 { 2 } else { 3 })
        });
        let (one, other) = (world.open(1), world.open(4));
        let first = if seed % 2 == 0 { 1 } else { 4 };
        let claims = if first == 1 { [(1, one), (4, other)] } else { [(4, other), (1, one)] };
        for (node, mailbox) in claims {
            let id = world.register(node, "orders", mailbox);
            world.result(node, id).unwrap_or_else(|error| panic!("seed {seed}: {error:?}"));
            world.run_for(secs(1));
        }
        world.heal();
        world.run_for(secs(20));
        let winner = agreed_owner(&world, "orders").expect("the name has an owner");
        let (loser, mailbox) = if *winner.node() == world.process(1).id { (4, other) } else { (1, one) };
        assert_eq!(world.process(loser).lost, [(text("orders"), mailbox, winner)], "seed {seed}");
        assert_eq!(world.all().map(|process| process.lost.len()).sum::<usize>(), 1, "seed {seed}");
    }
}

/// Claims are ordered by the time of day, independent of the number of other claims on either side.
#[test]
fn busy_side_of_partition_keeps_its_older_claim() {
    for seed in seeds(SEEDS) {
        let mut world = World::cluster(seed, 4);
        world.cut(&[0, 1]);
        world.run_for(secs(10));
        let busy = world.open(0);
        for n in 0..20 {
            let id = world.register(0, &format!("name/{n}"), busy);
            world.result(0, id).unwrap();
        }
        for node in [0, 3] {
            let mailbox = world.open(node);
            let id = world.register(node, "orders", mailbox);
            world.result(node, id).unwrap();
            world.run_for(secs(1));
        }
        world.heal();
        world.run_for(secs(20));
        let winner = agreed_owner(&world, "orders").map(|owner| owner.node().clone());
        assert_eq!(winner.as_ref(), Some(&world.process(0).id), "seed {seed}");
    }
}

/// Two separately formed clusters merge. Clocks decide, so the cluster whose clocks are behind wins.
#[test]
fn merged_clusters_order_claims_by_their_clocks() {
    for (seed, is_behind) in seeds(SEEDS).flat_map(|seed| [(seed, false), (seed, true)]) {
        let mut world = World::new(seed);
        let first = world.add();
        world.run_for(secs(100));
        if is_behind {
            // Nodes read the time of day as the time since this moment.
            world.start += secs(99);
        }
        let second = world.add_with(BootstrapPlan::Found);
        world.cut(&[first]);
        for node in [first, second] {
            let mailbox = world.open(node);
            let id = world.register(node, "orders", mailbox);
            world.result(node, id).unwrap();
            world.run_for(secs(1));
        }
        world.heal();
        world.run_for(secs(20));
        let winner = if is_behind { second } else { first };
        let owner = agreed_owner(&world, "orders").map(|owner| owner.node().clone());
        assert_eq!(owner.as_ref(), Some(&world.process(winner).id), "seed {seed}, {is_behind}");
    }
}

/// The same owner on both sides of a partition is no conflict. Nodes only see the name disappear and return.
#[test]
fn partition_without_new_claims_causes_no_conflict() {
    for seed in seeds(SEEDS) {
        let mut world = World::cluster(seed, 4);
        let mailbox = world.open(0);
        let id = world.register(0, "orders", mailbox);
        world.result(0, id).unwrap();
        world.run_for(secs(1));
        let bytes = world.all().map(|process| process.sent_bytes).sum::<u64>();
        world.cut(&[0, 1]);
        world.run_for(secs(10));
        assert_eq!(world.owner(2, "orders"), None, "seed {seed}: the owner is declared dead");
        world.heal();
        let mailbox_id = world.mailbox_id(0, mailbox);
        world.run_until("the name is visible again", 10, |world| all_see(world, "orders", Some(&mailbox_id)));
        let expected = [NameChangeReason::Registered, NameChangeReason::NodeDead, NameChangeReason::Synced];
        let reasons: Vec<_> = world.process(2).events.iter().map(|(_, _, reason)| *reason).collect();
        assert_eq!(reasons, expected, "seed {seed}");
        assert!(world.all().map(|process| process.sent_bytes).sum::<u64>() - bytes < 20_000, "no snapshot");
        assert!(world.all().all(|process| process.lost.is_empty()), "seed {seed}");
    }
}

/// An arbiter crashes after its response, before the binding has spread or the other arbiters know it. The name still
/// has one owner.
#[test]
fn claimed_name_has_one_owner_after_arbiter_crash() {
    for seed in seeds(SEEDS) {
        let mut world = World::cluster(seed, 5);
        let (one, other) = (world.open(3), world.open(4));
        let first = world.register(3, "orders", one);
        // At any moment of the claim.
        let wait = world.rng.u64(0..6_000);
        world.run_for(Duration::from_micros(wait));
        let crashed = world.rng.usize(0..3);
        world.crash(crashed);
        let second = world.register(4, "orders", other);
        let outcomes = [world.result(3, first), world.result(4, second)];
        let won = outcomes.iter().filter(|outcome| outcome.is_ok()).count();
        assert_eq!(won, 1, "seed {seed}: {outcomes:?}");
        world.run_for(secs(15));
        assert!(agreed_owner(&world, "orders").is_some(), "seed {seed}");
        assert!(world.all().all(|process| process.lost.is_empty()), "seed {seed}");
    }
}

/// A frozen arbiter, or one that only the claimant cannot reach, delays a claim by its timeout and no longer.
#[test]
fn unresponsive_arbiter_only_delays_claims() {
    for seed in seeds(SEEDS) {
        let mut world = World::cluster(seed, 5);
        let unresponsive = world.rng.usize(0..4);
        if seed % 2 == 0 {
            world.freeze(unresponsive);
        } else {
            world.cut_pair(4, unresponsive);
        }
        let start = world.now;
        for name in 0..8 {
            let mailbox = world.open(4);
            let id = world.register(4, &format!("name/{name}"), mailbox);
            assert!(world.result(4, id).is_ok(), "seed {seed}");
        }
        let elapsed = world.now - start;
        assert!(elapsed < secs(8), "seed {seed}: {elapsed:?}: each claim is delayed by one second at most");
    }
}

/// A claim directly after the down notification of the previous owner never fails because the name is taken.
#[test]
fn name_can_be_claimed_after_the_down_notification() {
    for seed in seeds(SEEDS) {
        let mut world = World::cluster(seed, 5);
        let owner = world.open(1);
        let id = world.register(1, "orders", owner);
        world.result(1, id).unwrap();
        world.run_for(secs(1));
        let target = Target::Mailbox(world.mailbox_id(1, owner));
        let monitor = world.monitor(3, target);
        world.run_for(secs(1));
        let crashes = seed % 2 == 0;
        if crashes {
            world.crash(1);
        } else {
            world.close(1, owner);
        }
        world.run_until("the down notification arrives", 10, |world| !world.process(3).downs.is_empty());
        let reason = if crashes { DownReason::NodeDead } else { DownReason::Closed };
        assert_eq!(world.process(3).downs, [(monitor, reason)], "seed {seed}");
        assert_eq!(world.owner(3, "orders"), None, "seed {seed}: the name is released before the notification");
        let next = world.open(3);
        let id = world.register(3, "orders", next);
        assert!(world.result(3, id).is_ok(), "seed {seed}: {:?}", world.process(3).done[&id]);
        let mailbox_id = world.mailbox_id(3, next);
        world.run_until("all nodes see the owner", 10, |world| all_see(world, "orders", Some(&mailbox_id)));
    }
}

/// A node that joins during registrations is ready with all names, and never grants a name twice.
#[test]
fn node_joining_during_claims_grants_no_name_twice() {
    for seed in seeds(SEEDS) {
        let mut world = World::cluster(seed, 3);
        let mut claims = Vec::new();
        let mut joined = None;
        for n in 0..60 {
            let node = world.rng.usize(0..3);
            let mailbox = world.open(node);
            let name = format!("name/{}", n % 20);
            claims.push((node, mailbox, world.register(node, &name, mailbox), name));
            if n == 20 {
                joined = Some(world.add());
            }
            world.run_for(Duration::from_millis(1));
        }
        let joined = joined.unwrap();
        world.run_until("the node is ready", 10, |world| world.process(joined).is_ready);
        for n in 0..20 {
            let mailbox = world.open(joined);
            let name = format!("name/{n}");
            claims.push((joined, mailbox, world.register(joined, &name, mailbox), name));
        }
        let mut owners: BTreeMap<String, Vec<MailboxId>> = BTreeMap::new();
        for (node, mailbox, id, name) in claims {
            if world.result(node, id).is_ok() {
                owners.entry(name).or_default().push(world.mailbox_id(node, mailbox));
            }
        }
        world.run_for(secs(5));
        for (name, owners) in &owners {
            assert_eq!(owners.len(), 1, "seed {seed}: {name}: {owners:?}");
            assert_eq!(agreed_owner(&world, name).as_ref(), owners.first(), "seed {seed}");
        }
        assert_eq!(owners.len(), 20, "seed {seed}");
    }
}

/// No claim hangs: the name of a frozen owner stays taken until the owner is declared dead, and is free afterwards.
#[test]
fn name_of_frozen_owner_is_taken_until_declared_dead() {
    for seed in seeds(SEEDS) {
        let mut world = World::cluster(seed, 4);
        let owner = world.open(1);
        let id = world.register(1, "orders", owner);
        world.result(1, id).unwrap();
        world.run_for(secs(1));
        world.freeze(1);
        let start = world.now;
        let next = world.open(2);
        let id = world.register(2, "orders", next);
        let taken = RegistryError::Taken { owner: world.mailbox_id(1, owner), is_confirmed: false };
        assert_eq!(world.result(2, id), Err(taken), "seed {seed}");
        assert!(world.now - start < secs(3), "seed {seed}");
        world.run_for(secs(8));
        let id = world.register(2, "orders", next);
        assert!(world.result(2, id).is_ok(), "seed {seed}");
        // The previous owner returns, and has the older claim.
        world.thaw(1);
        world.run_for(secs(20));
        assert_eq!(agreed_owner(&world, "orders"), Some(world.mailbox_id(1, owner)), "seed {seed}");
        assert_eq!(world.process(2).lost.len(), 1, "seed {seed}");
    }
}

/// Metadata is only set if its version is unchanged: a counter that three nodes raise a hundred times each loses no
/// update.
#[test]
fn metadata_is_updated_atomically() {
    let mut world = World::cluster(5, 3);
    let owner = world.open(0);
    let id = world.register(0, "counter", owner);
    world.result(0, id).unwrap();
    world.run_for(secs(1));
    let mailbox_id = world.mailbox_id(0, owner);
    for _ in 0..100 {
        let mut open: Vec<(usize, u64, Bytes)> = (0..3)
            .map(|node| {
                let entry = &world.process(node).names["counter"];
                (node, entry.version, entry.metadata.clone())
            })
            .collect();
        while !open.is_empty() {
            let requests: Vec<_> = open
                .drain(..)
                .map(|(node, version, metadata)| {
                    let count = <[u8; 8]>::try_from(&metadata[..]).map_or(0, u64::from_be_bytes);
                    let metadata = Bytes::copy_from_slice(&(count + 1).to_be_bytes());
                    (node, world.update(node, "counter", mailbox_id.clone(), version, metadata))
                })
                .collect();
            for (node, id) in requests {
                match world.result(node, id) {
                    Ok(ClaimResult::Updated) => {}
                    Ok(ClaimResult::VersionMismatch { version, metadata }) => open.push((node, version, metadata)),
                    other => panic!("{other:?}"),
                }
            }
        }
    }
    world.run_for(secs(1));
    for process in world.all() {
        assert_eq!(process.names["counter"].metadata[..], 300u64.to_be_bytes(), "{}", process.id);
    }
    assert_eq!(world.process(1).events.len(), 301, "one event for the registration and each update");
}

/// After a partition, the connection between two owners of one name stays cut. A third node forwards the challenge and
/// its response.
#[test]
fn disconnected_owners_settle_conflict_through_third_node() {
    let rules: [fn(&mut DirectorySetup); 3] = [
        |setup| setup.registry.rule = registry::ClaimOrder::Oldest,
        |setup| setup.registry.rule = registry::ClaimOrder::Newest,
        |setup| setup.registry.rule = registry::ClaimOrder::Resolver,
    ];
    for (seed, rule) in seeds(SEEDS).zip((0..3).cycle()) {
        let mut world = World::cluster_with(seed, 4, rules[rule]);
        world.cut(&[0, 1]);
        world.run_for(secs(10));
        for node in [0, 3] {
            let mailbox = world.open(node);
            let id = world.register(node, "orders", mailbox);
            world.result(node, id).unwrap();
            world.run_for(secs(1));
        }
        world.heal();
        world.cut_pair(0, 3);
        world.run_for(secs(3));
        // Gossip of the other nodes reports both as alive.
        for (node, other) in [(0, 3), (3, 0)] {
            let id = world.process(other).id.clone();
            world.handle(node, Input::Live { node: id, may_be_arbiter: true });
        }
        if rule == 2 {
            world.run_until("the older owner decides", 15, |world| !world.process(0).conflicts.is_empty());
            let (id, _) = world.process(0).conflicts[0].clone();
            world.resolve(0, id, Resolution::KeepNewer);
        }
        let (winner, loser) = if rule == 0 { (0, 3) } else { (3, 0) };
        world.run_until("the loser is notified", 15, |world| world.process(loser).lost.len() == 1);
        world.run_for(secs(5));
        assert_eq!(agreed_owner(&world, "orders").as_ref(), Some(&world.process(loser).lost[0].2), "seed {seed}");
        assert_eq!(world.process(winner).lost, [], "seed {seed}");
        world.run_for(secs(20));
        world.all().for_each(|process| process.directory.assert_idle(seed));
    }
}

/// Other conflict policies: the newest claim, a list of nodes, and an application that decides, is late, or selects
/// neither owner.
#[test]
fn conflict_policy_selects_the_owner() {
    type Tune = fn(&mut DirectorySetup);
    let rules: [(Tune, &str); 5] = [
        (|setup| setup.registry.rule = registry::ClaimOrder::Newest, "newest"),
        (
            |setup| setup.registry.rule = registry::ClaimOrder::Priority(vec![NodeName::parse("n03@h:1").unwrap()]),
            "n03",
        ),
        (|setup| setup.registry.rule = registry::ClaimOrder::Resolver, "resolver"),
        // The same policy for this name only, independent of the policy for the others.
        (|setup| setup.registry.rules.set_name("orders".into(), registry::ClaimOrder::Newest), "newest"),
        (
            |setup| {
                setup.registry.rule = registry::ClaimOrder::Newest;
                setup.registry.rules.set_family("ord".into(), registry::ClaimOrder::Resolver);
            },
            "resolver",
        ),
    ];
    for (tune, policy) in rules {
        for resolution in [Resolution::KeepOlder, Resolution::KeepNewer, Resolution::KeepNeither] {
            let mut world = World::cluster_with(7, 4, tune);
            world.cut(&[0, 1]);
            world.run_for(secs(10));
            let (one, other) = (world.open(0), world.open(3));
            for (node, mailbox) in [(0, one), (3, other)] {
                let id = world.register(node, "orders", mailbox);
                world.result(node, id).unwrap();
                world.run_for(secs(2));
            }
            let claimed_at = |node: usize| world.process(node).names["orders"].claimed_at;
            let older = if (claimed_at(0), 0) < (claimed_at(3), 3) { 0 } else { 3 };
            world.heal();
            if policy == "resolver" {
                world.run_until("the resolver is called", 10, |world| {
                    world.all().any(|process| !process.conflicts.is_empty())
                });
                world.run_for(secs(6));
                let (id, conflict) = world.process(older).conflicts[0].clone();
                assert_eq!(world.process(older).conflicts.len(), 1, "the resolver is called once");
                assert_eq!(*conflict.older.mailbox_id.node(), world.process(older).id);
                world.resolve(older, id, resolution);
            }
            world.run_for(secs(20));
            let winner = agreed_owner(&world, "orders").map(|mailbox_id| mailbox_id.node().clone());
            let expected = match (policy, resolution) {
                ("newest", _) | ("resolver", Resolution::KeepNewer) => Some(if older == 0 { 3 } else { 0 }),
                ("n03", _) => Some(3),
                ("resolver", Resolution::KeepOlder) => Some(older),
                _ => None,
            };
            assert_eq!(winner, expected.map(|node| world.process(node).id.clone()), "{policy}, {resolution:?}");
            let lost = world.all().map(|process| process.lost.len()).sum::<usize>();
            assert_eq!(lost, if expected.is_some() { 1 } else { 2 }, "{policy}, {resolution:?}");
        }
    }
}

/// A mailbox has several names. Releasing one keeps the others, and all are released when the mailbox closes.
#[test]
fn closed_mailbox_releases_all_its_names() {
    let mut world = World::cluster(9, 3);
    let mailbox = world.open(1);
    for name in ["one", "two", "three"] {
        let id = world.register(1, name, mailbox);
        world.result(1, id).unwrap();
    }
    let id = world.unregister(1, "one", world.mailbox_id(1, mailbox));
    world.result(1, id).unwrap();
    world.run_for(secs(1));
    let mailbox_id = world.mailbox_id(1, mailbox);
    assert_eq!([agreed_owner(&world, "one"), agreed_owner(&world, "two")], [None, Some(mailbox_id)]);
    world.close(1, mailbox);
    world.run_for(secs(1));
    assert!(world.all().all(|process| process.names.is_empty()));
    let reasons: Vec<_> = world.process(2).events.iter().skip(4).map(|(_, _, reason)| *reason).collect();
    assert_eq!(reasons, [NameChangeReason::MailboxClosed; 2]);
}

/// A node that cannot reach the owner directly receives its names and memberships through a third node.
#[test]
fn names_and_groups_arrive_through_a_third_node() {
    for seed in seeds(SEEDS) {
        let mut world = World::cluster(seed, 3);
        world.cut_pair(0, 2);
        world.run_for(secs(12));
        let mailbox = world.open(0);
        let id = world.register(0, "orders", mailbox);
        world.result(0, id).unwrap_or_else(|error| panic!("seed {seed}: {error:?}"));
        world.join(0, "workers", mailbox, 1);
        let mailbox_id = world.mailbox_id(0, mailbox);
        // Two rounds of syncs.
        world.run_until("the third node forwards the entries", 3, |world| {
            all_see(world, "orders", Some(&mailbox_id)) && world.process(2).members.len() == 1
        });
    }
}

/// The names and memberships of a leaving node are removed at once.
#[test]
fn leaving_node_releases_its_names_and_memberships() {
    let mut world = World::cluster(11, 3);
    let mailbox = world.open(1);
    let id = world.register(1, "orders", mailbox);
    world.result(1, id).unwrap();
    world.join(1, "workers", mailbox, 2);
    let monitor = world.monitor(2, Target::Mailbox(world.mailbox_id(1, mailbox)));
    world.run_for(secs(1));
    assert_eq!(world.process(2).members.len(), 1);
    world.stop(1);
    assert_eq!(world.process(2).downs, [(monitor, DownReason::NodeLeft)]);
    assert!(world.all().all(|process| process.names.is_empty() && process.members.is_empty()));
    let id = world.open(2);
    let id = world.register(2, "orders", id);
    assert!(world.result(2, id).is_ok());
}

/// The request completes when the last live member has the entry, and not before.
#[test]
fn replication_wait_covers_all_live_members() {
    let mut world = World::cluster(13, 4);
    let mailbox = world.open(0);
    let id = world.register(0, "orders", mailbox);
    let Ok(ClaimResult::Bound { version, .. }) = world.result(0, id) else { panic!("not bound") };
    let wait = world.request(0, |id| Input::AwaitReplication { id, scope: text(""), version, timeout: secs(10) });
    assert_eq!(world.result(0, wait), Ok(ClaimResult::Replicated));
    assert!(all_see(&world, "orders", Some(&world.mailbox_id(0, mailbox))));
    world.freeze(3);
    let id = world.register(0, "more", mailbox);
    let Ok(ClaimResult::Bound { version, .. }) = world.result(0, id) else { panic!("not bound") };
    let wait = world.request(0, |id| Input::AwaitReplication { id, scope: text(""), version, timeout: secs(20) });
    world.run_for(secs(2));
    assert!(!world.process(0).done.contains_key(&wait), "one member is frozen");
    assert_eq!(world.result(0, wait), Ok(ClaimResult::Replicated), "the frozen member is declared dead");
}

/// A claim of a name for a mailbox.
struct Claim {
    name: String,
    mailbox_id: MailboxId,
    node: usize,
    id: RequestId,
}

/// Each of these nodes claims the names as soon as it is ready.
fn claim_when_ready(world: &mut World, nodes: std::ops::Range<usize>, names: &[String]) -> Vec<Claim> {
    let end = world.now + secs(40);
    let mut waiting: BTreeSet<usize> = nodes.collect();
    let mut claims = Vec::new();
    while world.step(end) {
        let ready: Vec<usize> = waiting.iter().copied().filter(|node| world.process(*node).is_ready).collect();
        for node in ready {
            waiting.remove(&node);
            for name in names {
                let mailbox = world.open(node);
                let id = world.register(node, name, mailbox);
                claims.push(Claim { name: name.clone(), mailbox_id: world.mailbox_id(node, mailbox), node, id });
            }
        }
    }
    assert!(waiting.is_empty(), "seed {}: not ready: {waiting:?}", world.seed);
    claims
}

/// Checks that each name was granted to one claim, that the other claims returned its owner, and that no owner lost it.
fn assert_one_owner(world: &World, claims: &[Claim], names: &[String]) {
    let seed = world.seed;
    for name in names {
        let claims = claims.iter().filter(|claim| claim.name == *name);
        let outcomes: Vec<_> =
            claims.map(|claim| (&claim.mailbox_id, world.process(claim.node).done.get(&claim.id).cloned())).collect();
        let owners: Vec<&MailboxId> = outcomes
            .iter()
            .filter(|(_, outcome)| matches!(outcome, Some(Ok(_))))
            .map(|(mailbox_id, _)| *mailbox_id)
            .collect();
        assert_eq!(owners.len(), 1, "seed {seed}: {name}: {outcomes:?}");
        for (mailbox_id, outcome) in &outcomes {
            let is_decided = matches!(outcome, Some(Ok(_) | Err(RegistryError::Taken { .. })));
            assert!(is_decided, "seed {seed}: {name}: {mailbox_id} received {outcome:?}");
        }
        assert_eq!(agreed_owner(world, name).as_ref(), Some(owners[0]), "seed {seed}");
    }
    assert!(world.all().all(|process| process.lost.is_empty()), "seed {seed}: an owner lost its name");
}

/// The name selects its arbiters, so different names test different ones.
fn some_names(seed: u64) -> [String; 3] {
    [1, 2, 3].map(|number| format!("orders/{seed}/{number}"))
}

/// Runs a history with each seed, and reports all seeds that fail.
fn for_each_seed(history: impl Fn(u64) + std::panic::RefUnwindSafe) {
    let failed: Vec<u64> = seeds(SEEDS).filter(|seed| std::panic::catch_unwind(|| history(*seed)).is_err()).collect();
    assert!(failed.is_empty(), "{} of {} seeds fail: {failed:?}", failed.len(), seeds(SEEDS).count());
}

fn new_cluster(seed: u64, plans: impl IntoIterator<Item = BootstrapPlan>) -> World {
    let mut world = World::new(seed);
    world.connect_within = secs(world.rng.u64(1..=16));
    world.latency = Duration::from_millis(world.rng.u64(1..50));
    for plan in plans {
        world.add_with(plan);
    }
    world
}

fn joining_the_first(count: usize) -> impl Iterator<Item = BootstrapPlan> {
    let first = NodeName::parse("n00@h:1").unwrap();
    let others = std::iter::repeat_n(BootstrapPlan::Seeds(vec![first]), count - 1);
    std::iter::once(BootstrapPlan::Found).chain(others)
}

/// All nodes of a new cluster claim the same names as soon as they are ready.
#[test]
#[ignore = "slow"]
fn names_claimed_at_the_start_have_one_owner() {
    for count in [3, 8, 16] {
        for_each_seed(|seed| {
            let mut world = new_cluster(seed, joining_the_first(count));
            let names = some_names(seed);
            let claims = claim_when_ready(&mut world, 0..count, &names);
            assert_one_owner(&world, &claims, &names);
        });
    }
}

/// The same for nodes that start at once and wait for each other.
#[test]
fn names_claimed_after_bootstrap_have_one_owner() {
    for count in [3, 5] {
        for_each_seed(|seed| {
            let mut world = new_cluster(seed, std::iter::repeat_n(BootstrapPlan::Expect(count), count));
            let names = some_names(seed);
            let claims = claim_when_ready(&mut world, 0..count, &names);
            assert_one_owner(&world, &claims, &names);
        });
    }
}

/// The same for nodes that join a running cluster at the same time.
#[test]
#[ignore = "slow"]
fn names_claimed_by_joining_nodes_have_one_owner() {
    for (old, new) in [(1, 4), (3, 5), (5, 10)] {
        for_each_seed(|seed| {
            let mut world = new_cluster(seed, joining_the_first(old));
            world.run_for(secs(10));
            for plan in joining_the_first(new + 1).skip(1) {
                world.add_with(plan);
            }
            let names = some_names(seed);
            let claims = claim_when_ready(&mut world, 0..old + new, &names);
            assert_one_owner(&world, &claims, &names);
        });
    }
}

/// The same while some processes are paused, too briefly to be declared dead.
#[test]
#[ignore = "slow"]
fn names_claimed_while_processes_pause_have_one_owner() {
    for (old, new) in [(1, 4), (3, 5), (5, 10)] {
        for_each_seed(|seed| {
            let mut world = new_cluster(seed, joining_the_first(old));
            world.run_for(secs(10));
            for plan in joining_the_first(new + 1).skip(1) {
                world.add_with(plan);
            }
            let mut nodes: Vec<usize> = (0..old + new).collect();
            world.rng.shuffle(&mut nodes);
            for node in nodes.into_iter().take(2) {
                let after = Duration::from_millis(world.rng.u64(0..10_000));
                let length = Duration::from_millis(world.rng.u64(2_000..3_900));
                world.pause(node, after, length);
            }
            let names = some_names(seed);
            let claims = claim_when_ready(&mut world, 0..old + new, &names);
            assert_one_owner(&world, &claims, &names);
        });
    }
}

/// Two of three arbiters grant a name and pause before the third receives the grant. A node that joins then does not
/// grant the name again.
#[test]
fn name_granted_before_a_pause_keeps_its_owner() {
    for_each_seed(|seed| {
        let mut world = World::cluster(seed, 3);
        world.connect_within = secs(1);
        let names: Vec<String> = (0..10).map(|number| format!("orders/{seed}/{number}")).collect();
        let mut claims = Vec::new();
        for name in &names {
            let mailbox = world.open(2);
            let id = world.register(2, name, mailbox);
            claims.push(Claim { name: name.clone(), mailbox_id: world.mailbox_id(2, mailbox), node: 2, id });
        }
        let pause = world.rng.u64(500..4_000);
        world.run_for(Duration::from_micros(pause));
        world.pause(1, Duration::ZERO, Duration::from_millis(3_500));
        world.pause(2, Duration::ZERO, Duration::from_millis(3_500));
        let late = world.add();
        claims.extend(claim_when_ready(&mut world, late..late + 1, &names));
        assert_one_owner(&world, &claims, &names);
    });
}

/// Several requests replace, or release, the same owner at the same time, soon after the start of the cluster.
#[test]
fn one_of_concurrent_replacements_and_releases_succeeds() {
    for (replacements, has_release) in [(2, false), (3, false), (1, true), (2, true)] {
        for_each_seed(|seed| {
            let mut world = new_cluster(seed, joining_the_first(4));
            world.run_until("all are ready", 30, |world| world.all().all(|process| process.is_ready));
            let name = &some_names(seed)[0];
            let owner = world.rng.usize(0..4);
            let mailbox = world.open(owner);
            let id = world.register(owner, name, mailbox);
            world.result(owner, id).unwrap();
            let old = world.mailbox_id(owner, mailbox);
            let others: Vec<usize> = (0..4).filter(|node| *node != owner).collect();
            let is_seen = |world: &World| others.iter().all(|node| world.owner(*node, name).as_ref() == Some(&old));
            world.run_until("all nodes see the owner", 5, is_seen);
            let start = world.now;
            let mut claims = Vec::new();
            for node in others.iter().copied().take(replacements) {
                let mailbox = world.open(node);
                let id = world.register_as(node, name, mailbox, Some(old.clone()));
                claims.push((node, id, world.mailbox_id(node, mailbox)));
                let pause = world.rng.u64(0..2_000);
                world.run_for(Duration::from_micros(pause));
            }
            let release = has_release.then(|| (others[2], world.unregister(others[2], name, old.clone())));
            let mut outcomes = Vec::new();
            for (node, id, mailbox_id) in claims {
                outcomes.push((mailbox_id, world.result(node, id)));
            }
            let released = release.map(|(node, id)| world.result(node, id));
            let took = world.now - start;
            let context = format!("{outcomes:?} {released:?} {took:?}");
            assert!(took < secs(1), "{context}");
            let winner = outcomes.iter().find(|(_, outcome)| outcome.is_ok()).map(|(mailbox_id, _)| mailbox_id.clone());
            let winners = outcomes.iter().filter(|(_, outcome)| outcome.is_ok()).count();
            assert_eq!(winners + usize::from(matches!(released, Some(Ok(_)))), 1, "{context}");
            let rejection = RegistryError::NotOwner { owner: winner.clone() };
            let errors = outcomes.into_iter().map(|(_, outcome)| outcome).chain(released).filter_map(Result::err);
            errors.for_each(|error| assert_eq!(error, rejection));
            world.run_for(secs(2));
            assert_eq!(agreed_owner(&world, name), winner);
            assert!(world.all().all(|process| process.lost.is_empty()));
        });
    }
}

/// A member invents other members and forwards false statements that they decide on names.
#[test]
fn claims_succeed_despite_invented_arbiters() {
    let mut world = new_cluster(1, joining_the_first(4));
    world.run_for(secs(10));
    let attacker = world.process(3).id.clone();
    let invented: Vec<NodeId> =
        (0..300).map(|n| NodeId::new(NodeName::parse(&format!("x{n:03}@h:1")).unwrap(), 1)).collect();
    for node in 0..3 {
        let frame = |frame| Input::Frame { from: attacker.clone(), frame: DirectoryFrame::Replication(frame) };
        for id in &invented {
            world.handle(node, Input::Live { node: id.clone(), may_be_arbiter: true });
        }
        let logs = invented.iter().map(|owner| LogSummary { owner: owner.clone(), version: 1, digest: 7 }).collect();
        world.handle(node, frame(Frame::LogVector { scope: text(""), logs, is_request: false }));
        // The node requests a limited number of logs at a time.
        for owner in (0..10).flat_map(|_| &invented) {
            let entry = Entry { version: 1, key: EntryKey::Arbiter { scope: text("") }, state: EntryState::Arbiter };
            let entries = Frame::Entries(Entries {
                scope: text(""),
                owner: Some(owner.clone()),
                since: 0,
                upto: 1,
                is_reset: false,
                digest: Some(7),
                entries: vec![entry],
            });
            world.handle(node, frame(entries));
        }
        assert!(
            world.process(node).directory.replication.visible("", &invented[299]).count() > 0,
            "the node has the invented logs"
        );
    }
    world.crash(3);
    world.run_for(secs(10));
    let late = world.add();
    world.run_until("the node is ready", 10, |world| world.process(late).is_ready);
    for (round, node) in [0, 1, 2, late].into_iter().cycle().take(40).enumerate() {
        let mailbox = world.open(node);
        let id = world.register(node, &format!("name/{round}"), mailbox);
        let start = world.now;
        assert!(world.result(node, id).is_ok());
        assert!(world.now - start < secs(3), "{node}: {:?}", world.now - start);
    }
}

fn node_id(name: &str) -> NodeId {
    NodeId::new(NodeName::parse(&format!("{name}@h")).unwrap(), 1)
}

/// The directory of one ready node, whose peers are played by the test.
struct Single {
    directory: Directory,
    now: Instant,
}

impl Single {
    fn with_arbiters(names: &[&str]) -> Self {
        let now = start_time();
        let mut this = Self { directory: Directory::new(node_id("own"), setup(BootstrapPlan::Found), 1, now), now };
        for name in names {
            this.live(name, true);
            this.start_session(name, false);
        }
        this
    }

    fn handle(&mut self, input: Input) -> Vec<Output> {
        self.directory.handle(input, self.now);
        self.directory.outputs.drain(..).collect()
    }

    fn live(&mut self, name: &str, may_be_arbiter: bool) {
        self.handle(Input::Live { node: node_id(name), may_be_arbiter });
    }

    /// Starts a session with a ready peer.
    fn start_session(&mut self, name: &str, is_client: bool) -> Vec<Output> {
        let source = std::net::IpAddr::from([10, 0, 0, 1]).into();
        let mut outputs = self.handle(Input::SessionUp { peer: node_id(name), source, is_client });
        let scopes = vec![wire::replication::OwnLogSummary { scope: text(""), version: 0, digest: 0 }];
        for frame in [DirectoryFrame::Replication(Frame::Status { scopes }), DirectoryFrame::Ready] {
            outputs.extend(self.handle(Input::Frame { from: node_id(name), frame }));
        }
        outputs
    }

    fn receive_pending_grants_request(&mut self, name: &str) {
        let request = RegistryRequest::PendingGrants { scope: text("") };
        let frame = DirectoryFrame::Registry(wire::RegistryFrame::Request { number: 1, clock: 1, request });
        self.handle(Input::Frame { from: node_id(name), frame });
    }

    fn is_arbiter(&self, name: &str) -> bool {
        self.directory.registry.arbiters("").any(|arbiter| *arbiter == node_id(name))
    }
}

#[test]
fn request_for_votes_makes_no_client_or_unneeded_outbound_only_node_an_arbiter() {
    for is_client in [false, true] {
        let mut node = Single::with_arbiters(&["a", "b"]);
        node.live("other", false);
        node.start_session("other", is_client);
        node.receive_pending_grants_request("other");
        assert!(!node.is_arbiter("other"), "client: {is_client}");
        node.handle(Input::Gone { node: node_id("a"), how: MemberRemoval::Died });
        assert_eq!(node.is_arbiter("other"), !is_client);
    }
}

/// The request of a new arbiter precedes its `Ready` frame.
#[test]
fn request_for_votes_declares_an_arbiter() {
    let mut node = Single::with_arbiters(&["a"]);
    node.directory.set_arbiter(text(""), node_id("a"), false, node.now);
    node.receive_pending_grants_request("a");
    assert!(node.is_arbiter("a"));
}

#[test]
fn outbound_only_node_that_is_ready_before_it_is_live_is_arbiter_only_if_needed() {
    for (others, is_needed) in [(&["a"][..], true), (&["a", "b"], false)] {
        let mut node = Single::with_arbiters(others);
        node.start_session("outbound", false);
        node.live("outbound", false);
        assert_eq!(node.is_arbiter("outbound"), is_needed);
    }
}

#[test]
fn needed_outbound_only_node_is_arbiter_again_after_it_returns() {
    let mut node = Single::with_arbiters(&[]);
    for round in 0..2 {
        node.live("outbound", false);
        node.start_session("outbound", false);
        assert!(node.is_arbiter("outbound"), "round {round}");
        node.handle(Input::Gone { node: node_id("outbound"), how: MemberRemoval::Died });
        node.handle(Input::SessionDown { peer: node_id("outbound"), reason: DisconnectReason::Dead });
    }
}

/// The request would declare the node an arbiter again.
#[test]
fn node_that_withdraws_during_a_handover_requests_no_more_votes() {
    let is_request = |output: &Output| matches!(output, Output::Send { frame: DirectoryFrame::Registry(_), .. });
    let mut node = Single::with_arbiters(&["a", "b"]);
    node.handle(Input::Gone { node: node_id("a"), how: MemberRemoval::Died });
    assert!(node.start_session("c", false).iter().any(is_request));
    node.handle(Input::Withdraw(Withdrawal::All));
    assert!(!node.start_session("d", false).iter().any(is_request));
}

/// Asserts that all nodes become ready, and agree that all of them except `withdrawn` are arbiters.
fn assert_arbiters_without(world: &mut World, withdrawn: usize) {
    world.run_for(secs(3));
    let ids = world.all().map(|process| &process.id);
    let expected: Vec<_> = ids.filter(|id| **id != world.process(withdrawn).id).collect();
    for process in world.all() {
        let arbiters: Vec<_> = process.directory.registry.arbiters("").collect();
        assert_eq!((process.is_ready, &arbiters), (true, &expected), "seed {}: {}", world.seed, process.id);
    }
}

#[test]
fn node_that_withdraws_before_it_is_ready_is_no_arbiter() {
    for seed in seeds(SEEDS) {
        let mut world = World::cluster(seed, 2);
        let node = world.add();
        world.handle(node, Input::Withdraw(Withdrawal::All));
        assert_arbiters_without(&mut world, node);
    }
}

#[test]
fn node_that_joins_through_a_withdrawn_node_does_not_count_it_as_arbiter() {
    for seed in seeds(SEEDS) {
        let mut world = World::cluster(seed, 1 + seed as usize % 3);
        world.handle(0, Input::Withdraw(Withdrawal::All));
        world.add();
        assert_arbiters_without(&mut world, 0);
    }
}

/// Outbound-only nodes become arbiters while names are claimed, and each node notices this at another time.
#[test]
fn claims_have_one_winner_while_outbound_only_nodes_become_arbiters() {
    for seed in seeds(SEEDS) {
        let mut world = World::cluster(seed, 3);
        world.tune = |setup| setup.is_outbound_only = true;
        world.add();
        world.add();
        world.run_for(secs(3));
        let has_arbiters =
            |world: &World, count| world.all().all(|process| process.directory.registry.arbiters("").count() == count);
        assert!(has_arbiters(&world, 3), "seed {seed}");
        let mut claims = Vec::new();
        for n in 0..10 {
            match (n, seed % 2) {
                (5, 0) => world.crash(0),
                (5, _) => world.handle(0, Input::Withdraw(Withdrawal::All)),
                _ => {}
            }
            claims.push([1, 2, 3, 4].map(|node| {
                let mailbox = world.open(node);
                (node, world.register(node, &format!("name/{n}"), mailbox))
            }));
            world.run_for(Duration::from_millis(1));
        }
        for claims in claims {
            let results = claims.map(|(node, id)| world.result(node, id));
            assert_eq!(results.iter().flatten().count(), 1, "seed {seed}: {results:?}");
        }
        world.run_until("all count the outbound-only nodes", 30, |world| has_arbiters(world, 4));
    }
}
