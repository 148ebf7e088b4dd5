//! Names in a cluster: registration, visibility, and behaviour during partitions and after node deaths.

use std::assert_matches;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use distribute::discovery::Dns;
use distribute::error::RegistryError;
use distribute::node::NodeBuilder;
use distribute::registry::{
    Conflict, ConflictPolicy, ConflictResolver, NameChange, NameChangeReason, NameEvent, NameFamily, NameFilter,
    Registration, Resolution,
};
use distribute::sim::Conditions;
use distribute::{Bytes, Cookie, Group, Mailbox, MailboxId, Name, Node, Subscription};
use kit::test_env::{is_long, seeds};
use kit::{World, ip, lossy, millis, secs, start_cluster, within};
use tokio::task::JoinSet;
use tokio::time::Instant;

const SERVICE: Name<u64> = Name::new("service");
const NUMBERS: NameFamily<u64> = NameFamily::new("number");

/// Time limit until a change has reached all nodes.
const SPREAD_TIMEOUT: Duration = Duration::from_secs(2);
/// Time limit until an unreachable node is declared dead.
const DEATH_TIMEOUT: Duration = Duration::from_secs(60);
/// Time limit until all nodes agree after a partition.
const HEAL_TIMEOUT: Duration = Duration::from_secs(90);

/// Starts nodes `n` on hosts 1 to `size`, joined through the first. Returns when all are ready and see each other.
async fn cluster_with(world: &World, size: u8, builder: impl Fn(NodeBuilder) -> NodeBuilder) -> Vec<Node> {
    start_cluster((1..=size).map(|host| builder(world.builder("n", host)))).await
}

async fn register(node: &Node, name: Name<u64>, mailbox: &Mailbox<u64>) -> Result<Registration<u64>, RegistryError> {
    within(secs(60), node.registry().register(name, mailbox).into_future()).await
}

fn owner(node: &Node, name: &Name<u64>) -> Option<MailboxId> {
    node.registry().entry(name.clone()).map(|entry| entry.owner)
}

/// Waits until all nodes see the expected owner.
async fn wait_for_owner(nodes: &[Node], name: Name<u64>, expected: Option<MailboxId>, timeout: Duration) {
    for node in nodes {
        let seen = async {
            let mut changes = node.registry().subscribe(name.clone());
            while owner(node, &name) != expected {
                changes.next().await.expect("the node is running");
            }
        };
        let seen = tokio::time::timeout(timeout, seen).await;
        assert!(seen.is_ok(), "{} sees {:?} as {name}, not {expected:?}", node.name(), owner(node, &name));
    }
}

/// Waits until each node knows exactly `names` names.
async fn wait_for_count(nodes: &[Node], names: usize, timeout: Duration) {
    for node in nodes {
        let mut changes = node.registry().subscribe(NameFilter::all());
        let seen = async {
            while node.registry().count() != names {
                changes.next().await.expect("the node is running");
            }
        };
        let seen = tokio::time::timeout(timeout, seen).await;
        assert!(seen.is_ok(), "{} has {} names, not {names}", node.name(), node.registry().count());
    }
}

/// Asserts that all nodes know the same names with the same owners, and that the owners are alive.
fn assert_agreement(nodes: &[Node]) {
    let entries = nodes[0].registry().entries();
    for node in nodes {
        assert_eq!(node.registry().entries(), entries, "{}", node.name());
        assert_eq!(node.registry().count(), entries.len());
    }
    for entry in entries {
        assert!(nodes.iter().any(|node| node.id() == *entry.owner.node()), "the owner of {entry:?} is not running");
    }
}

/// Subscribes to a name and reads the first snapshot.
async fn subscribe(node: &Node, name: Name<u64>) -> Subscription<NameEvent> {
    let mut changes = node.registry().subscribe(name);
    assert_matches!(changes.next().await, Some(NameEvent::Snapshot(_)));
    changes
}

async fn next_change(changes: &mut Subscription<NameEvent>) -> NameChange {
    match within(DEATH_TIMEOUT, changes.next()).await {
        Some(NameEvent::Change(change)) => change,
        event => panic!("{event:?}"),
    }
}

async fn next_reason(changes: &mut Subscription<NameEvent>) -> NameChangeReason {
    next_change(changes).await.reason
}

/// Returns whether no event arrives within `time`.
async fn no_event_within(changes: &mut Subscription<NameEvent>, time: Duration) -> bool {
    tokio::time::timeout(time, changes.next()).await.is_err()
}

/// A registered name is visible on the own node when `register` returns, and on other nodes soon after. With
/// `everywhere`, it is visible on all nodes on return.
#[tokio::test(start_paused = true)]
async fn registered_name_is_visible_on_all_nodes() {
    let world = World::new(701);
    let nodes = world.cluster(4).await;
    let service = nodes[0].mailbox::<u64>();
    let registration = register(&nodes[0], SERVICE, &service).await.unwrap();
    assert_eq!((registration.mailbox(), registration.is_lost()), (&service.id(), false));
    assert_eq!(nodes[0].registry().lookup(SERVICE), Ok(service.address()));
    wait_for_owner(&nodes, SERVICE, Some(service.id()), SPREAD_TIMEOUT).await;
    for node in &nodes {
        assert_eq!(node.registry().entries().iter().map(|entry| &*entry.name).collect::<Vec<_>>(), ["service"]);
    }
    for (n, node) in nodes.iter().enumerate() {
        let number = node.mailbox::<u64>();
        let name = NUMBERS.name(n).unwrap();
        within(secs(30), node.registry().register(name.clone(), &number).everywhere().into_future()).await.unwrap();
        for other in &nodes {
            assert_eq!(owner(other, &name), Some(number.id()), "on return");
        }
    }
}

/// A later claim fails with the current owner and changes nothing, on the owner's node and on others.
#[tokio::test(start_paused = true)]
async fn claim_of_taken_name_is_rejected() {
    let world = World::new(702);
    let nodes = world.cluster(3).await;
    let service = nodes[0].mailbox::<u64>();
    register(&nodes[0], SERVICE, &service).await.unwrap();
    wait_for_owner(&nodes, SERVICE, Some(service.id()), SPREAD_TIMEOUT).await;
    let mut subscriptions = Vec::new();
    for node in &nodes {
        subscriptions.push(subscribe(node, SERVICE).await);
    }
    for node in &nodes {
        let other = node.mailbox::<u64>();
        let error = register(node, SERVICE, &other).await.unwrap_err();
        assert_eq!(error, RegistryError::Taken { owner: service.id(), is_confirmed: true });
    }
    // The owner may repeat its claim, because the first response may have been late.
    assert_eq!(register(&nodes[0], SERVICE, &service).await.unwrap().mailbox(), &service.id());
    for changes in &mut subscriptions {
        assert!(no_event_within(changes, secs(5)).await);
    }
    assert_agreement(&nodes);
}

/// Of many concurrent claims exactly one succeeds. The others return its owner.
#[tokio::test(start_paused = true)]
async fn exactly_one_concurrent_claim_is_granted() {
    let world = World::new(703);
    world.network.set_conditions(lossy());
    let nodes = world.cluster(5).await;
    for round in 0..10 {
        let name = NUMBERS.name(round).unwrap();
        let mailboxes: Vec<_> = nodes.iter().map(|node| (node, node.mailbox::<u64>())).collect();
        let mut claims = JoinSet::new();
        for (node, mailbox) in &mailboxes {
            let mailbox_id = mailbox.id();
            let claim = node.registry().register(name.clone(), mailbox).timeout(secs(30)).into_future();
            claims.spawn(async move { (mailbox_id, claim.await.map(drop)) });
        }
        let outcomes = within(secs(60), claims.join_all()).await;
        let (granted, rejected): (Vec<_>, Vec<_>) = outcomes.into_iter().partition(|(_, outcome)| outcome.is_ok());
        let [(winner, _)] = &granted[..] else { panic!("{granted:?}") };
        for (_, outcome) in rejected {
            assert_matches!(outcome, Err(RegistryError::Taken { owner, .. }) if owner == *winner);
        }
        wait_for_owner(&nodes, name, Some(winner.clone()), SPREAD_TIMEOUT).await;
    }
}

/// A name is free on every node as soon as its mailbox closes.
#[tokio::test(start_paused = true)]
async fn name_is_released_when_mailbox_closes() {
    let world = World::new(704);
    let nodes = world.cluster(3).await;
    // The first contact with a node delivers its names as a snapshot, not as events. So the nodes exchange state
    // first.
    let mailboxes = [&nodes[0], &nodes[1], &nodes[2]].map(|node| node.mailbox::<u64>());
    for (n, (node, mailbox)) in nodes.iter().zip(&mailboxes).enumerate() {
        register(node, NUMBERS.name(n).unwrap(), mailbox).await.unwrap();
        wait_for_owner(&nodes, NUMBERS.name(n).unwrap(), Some(mailbox.id()), SPREAD_TIMEOUT).await;
    }
    let mut changes = subscribe(&nodes[2], SERVICE).await;
    for node in &nodes {
        let service = node.mailbox::<u64>();
        register(node, SERVICE, &service).await.unwrap();
        wait_for_owner(&nodes, SERVICE, Some(service.id()), SPREAD_TIMEOUT).await;
        drop(service);
        assert_eq!(owner(node, &SERVICE), None, "the owner's node removes the name at once");
        wait_for_owner(&nodes, SERVICE, None, SPREAD_TIMEOUT).await;
    }
    for _ in &nodes {
        assert_eq!(next_reason(&mut changes).await, NameChangeReason::Registered);
        assert_eq!(next_reason(&mut changes).await, NameChangeReason::MailboxClosed);
    }
    assert!(no_event_within(&mut changes, secs(5)).await);
}

/// A name moves from one node to another without a moment without an owner: messages of a third node reach only the
/// successor.
#[tokio::test(start_paused = true)]
async fn replace_moves_name_to_new_owner() {
    let world = World::new(705);
    let nodes = world.cluster(3).await;
    let (mut old, mut next) = (nodes[0].mailbox::<u64>(), nodes[1].mailbox::<u64>());
    let registration = register(&nodes[0], SERVICE, &old).await.unwrap();
    wait_for_owner(&nodes, SERVICE, Some(old.id()), SPREAD_TIMEOUT).await;
    let registry = nodes[1].registry();
    let wrong = within(secs(30), registry.register(SERVICE, &next).replace(&next).into_future()).await.unwrap_err();
    assert_eq!(wrong, RegistryError::NotOwner { owner: Some(old.id()) });
    let absent = within(secs(30), registry.register(NUMBERS.name(1).unwrap(), &next).replace(&old).into_future()).await;
    assert_eq!(absent.unwrap_err(), RegistryError::NotOwner { owner: None });

    let mut changes = subscribe(&nodes[2], SERVICE).await;
    nodes[2].registry().send(SERVICE, 1).await.unwrap();
    let replacing = registry.register(SERVICE, &next).replace(&old).metadata("second");
    within(secs(30), replacing.into_future()).await.unwrap();
    wait_for_owner(&nodes, SERVICE, Some(next.id()), SPREAD_TIMEOUT).await;
    nodes[2].registry().send(SERVICE, 2).await.unwrap();
    assert_eq!((old.recv().await, next.recv().await), (Some(1), Some(2)));
    assert!(tokio::time::timeout(secs(5), old.recv()).await.is_err(), "the old owner receives no more messages");

    let change = next_change(&mut changes).await;
    assert_eq!(change.reason, NameChangeReason::Replaced);
    assert_eq!((change.before.unwrap().owner, change.after.unwrap().metadata), (old.id(), Bytes::from("second")));
    assert!(no_event_within(&mut changes, secs(5)).await);
    assert_eq!((within(secs(5), registration.lost()).await, registration.is_lost()), (None, false));
}

/// Any node may unregister a name, once. The mailbox stays open, and closing it later causes no second event.
#[tokio::test(start_paused = true)]
async fn name_can_be_unregistered_from_any_node() {
    let world = World::new(706);
    let nodes = world.cluster(3).await;
    let (service, other) = (nodes[0].mailbox::<u64>(), nodes[0].mailbox::<u64>());
    register(&nodes[0], SERVICE, &service).await.unwrap();
    wait_for_owner(&nodes, SERVICE, Some(service.id()), SPREAD_TIMEOUT).await;
    let mut changes = subscribe(&nodes[2], SERVICE).await;
    let unregister = |node: &Node, mailbox: &Mailbox<u64>| {
        let (registry, mailbox_id) = (node.registry(), mailbox.id());
        async move { within(secs(30), registry.unregister(SERVICE, mailbox_id)).await }
    };
    let wrong = unregister(&nodes[1], &other).await;
    assert_eq!(wrong, Err(RegistryError::NotOwner { owner: Some(service.id()) }));
    assert_eq!(unregister(&nodes[1], &service).await, Ok(()));
    wait_for_owner(&nodes, SERVICE, None, SPREAD_TIMEOUT).await;
    assert_eq!(unregister(&nodes[1], &service).await, Err(RegistryError::NotOwner { owner: None }));
    assert_eq!(unregister(&nodes[0], &service).await, Err(RegistryError::NotOwner { owner: None }));
    assert_eq!(next_reason(&mut changes).await, NameChangeReason::Unregistered);
    service.address().send(1).await.unwrap();
    drop(service);
    assert!(no_event_within(&mut changes, secs(10)).await);
}

/// A mailbox may have several names. They can be released separately, and all end with the mailbox.
#[tokio::test(start_paused = true)]
async fn mailbox_can_have_several_names() {
    let world = World::new(707);
    let nodes = world.cluster(2).await;
    let service = nodes[0].mailbox::<u64>();
    let [one, two, three] = [1, 2, 3].map(|n| NUMBERS.name(n).unwrap());
    for name in [&one, &two, &three] {
        register(&nodes[0], name.clone(), &service).await.unwrap();
    }
    wait_for_count(&nodes, 3, SPREAD_TIMEOUT).await;
    within(secs(30), nodes[1].registry().unregister(one.clone(), &service)).await.unwrap();
    wait_for_owner(&nodes, one, None, SPREAD_TIMEOUT).await;
    assert_eq!(owner(&nodes[1], &two), Some(service.id()));
    drop(service);
    wait_for_count(&nodes, 0, SPREAD_TIMEOUT).await;
}

/// The names of a node are released at once when it leaves.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn names_are_released_when_node_leaves() {
    let world = World::new(708);
    let mut nodes = world.cluster(4).await;
    let leaver = nodes.pop().unwrap();
    let service = leaver.mailbox::<u64>();
    for n in 0..100 {
        register(&leaver, NUMBERS.name(n).unwrap(), &service).await.unwrap();
    }
    wait_for_count(&nodes, 100, SPREAD_TIMEOUT).await;
    let mut changes = subscribe(&nodes[0], NUMBERS.name(7).unwrap()).await;
    leaver.shutdown().await;
    wait_for_count(&nodes, 0, SPREAD_TIMEOUT).await;
    assert_eq!(next_reason(&mut changes).await, NameChangeReason::NodeLeft);
    let again = nodes[1].mailbox::<u64>();
    register(&nodes[1], NUMBERS.name(7).unwrap(), &again).await.unwrap();
    assert_eq!(next_reason(&mut changes).await, NameChangeReason::Registered);
}

/// An unresponsive node keeps its names until it is declared dead. Claims for them fail until then, as unconfirmed or
/// with a timeout.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn names_are_released_when_node_is_declared_dead() {
    let world = World::new(709);
    let nodes = world.cluster(4).await;
    let service = nodes[3].mailbox::<u64>();
    for n in 0..100 {
        register(&nodes[3], NUMBERS.name(n).unwrap(), &service).await.unwrap();
    }
    wait_for_count(&nodes, 100, SPREAD_TIMEOUT).await;
    let survivors = &nodes[..3];
    let mut changes = subscribe(&nodes[0], NUMBERS.name(7).unwrap()).await;
    world.network.freeze(ip(4));
    let early = nodes[1].mailbox::<u64>();
    let claim = nodes[1].registry().register(NUMBERS.name(7).unwrap(), &early).timeout(secs(2));
    match within(secs(3), claim.into_future()).await {
        Err(RegistryError::Taken { owner, is_confirmed: false }) => assert_eq!(owner, service.id()),
        Err(RegistryError::Timeout(_)) => {}
        outcome => panic!("{outcome:?}"),
    }
    wait_for_count(survivors, 0, DEATH_TIMEOUT).await;
    assert_eq!(next_reason(&mut changes).await, NameChangeReason::NodeDead);
    register(&nodes[1], NUMBERS.name(7).unwrap(), &early).await.unwrap();
    wait_for_owner(survivors, NUMBERS.name(7).unwrap(), Some(early.id()), SPREAD_TIMEOUT).await;
    assert_eq!(next_reason(&mut changes).await, NameChangeReason::Registered);
}

/// A restarted node has none of the names of its previous generation.
#[tokio::test(start_paused = true)]
async fn restarted_node_has_no_old_names() {
    let world = World::new(710);
    let nodes = world.cluster(3).await;
    let old = nodes[2].mailbox::<u64>();
    register(&nodes[2], SERVICE, &old).await.unwrap();
    wait_for_owner(&nodes, SERVICE, Some(old.id()), SPREAD_TIMEOUT).await;
    nodes[2].shutdown().await;
    let restarted = world.builder("n", 3).join(nodes[0].name()).start().await.unwrap();
    within(secs(30), restarted.ready()).await.unwrap();
    assert_eq!(owner(&restarted, &SERVICE), None);
    let next = restarted.mailbox::<u64>();
    register(&restarted, SERVICE, &next).await.unwrap();
    wait_for_owner(&[nodes[0].clone(), nodes[1].clone(), restarted], SERVICE, Some(next.id()), SPREAD_TIMEOUT).await;
}

/// A joining node has all names when it is ready. Claims before that are rejected.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn ready_node_has_all_names() {
    const NAMES: usize = 1_000;
    let world = World::new(711);
    let nodes = world.cluster(3).await;
    let mailboxes: Vec<_> = nodes.iter().map(|node| node.mailbox::<u64>()).collect();
    for n in 0..NAMES {
        register(&nodes[n % 3], NUMBERS.name(n).unwrap(), &mailboxes[n % 3]).await.unwrap();
    }
    let late = world.builder("n", 4).join(nodes[0].name()).start().await.unwrap();
    let service = late.mailbox::<u64>();
    assert!(!late.is_ready());
    assert_eq!(register(&late, SERVICE, &service).await.unwrap_err(), RegistryError::NotReady);
    within(secs(30), late.ready()).await.unwrap();
    assert!(late.is_ready());
    for n in 0..NAMES {
        assert_eq!(owner(&late, &NUMBERS.name(n).unwrap()), Some(mailboxes[n % 3].id()), "{n}");
    }
    wait_for_count(&nodes, NAMES, SPREAD_TIMEOUT).await;
    assert_agreement(&[nodes, vec![late.clone()]].concat());
    register(&late, SERVICE, &service).await.unwrap();
}

/// Nodes that start together form one cluster, with an expected number of nodes or with each other as seeds.
#[tokio::test(start_paused = true)]
async fn nodes_started_together_form_one_cluster() {
    for (seed, expects) in [(712, true), (713, false)] {
        let world = World::new(seed);
        let start = |host: u8| {
            let others = (1..=3).filter(|other| *other != host);
            let builder = others
                .fold(world.builder("n", host), |builder, other| builder.join(format!("n@10.0.0.{other}").as_str()));
            if expects { builder.bootstrap_expect(3) } else { builder }.start()
        };
        let mut nodes = vec![start(3).await.unwrap(), start(2).await.unwrap()];
        assert!(tokio::time::timeout(secs(30), nodes[0].ready()).await.is_err(), "the third node is missing");
        nodes.push(start(1).await.unwrap());
        for node in &nodes {
            within(secs(60), node.ready()).await.unwrap();
        }
        let mut claims = JoinSet::new();
        let mailboxes: Vec<_> = nodes.iter().map(|node| (node, node.mailbox::<u64>())).collect();
        for (node, mailbox) in &mailboxes {
            claims.spawn(node.registry().register(SERVICE, mailbox).into_future());
        }
        let outcomes = within(secs(60), claims.join_all()).await;
        assert_eq!(outcomes.iter().filter(|outcome| outcome.is_ok()).count(), 1, "{outcomes:?}");
    }
}

/// Starts nodes at the same time. Each claims the name as soon as it is ready.
async fn claim_at_the_start(builders: Vec<NodeBuilder>) -> Vec<(Node, Mailbox<u64>, Result<(), RegistryError>)> {
    let mut starts = JoinSet::new();
    for builder in builders {
        starts.spawn(async move {
            let node = builder.start().await.unwrap();
            node.ready().await.unwrap();
            let mailbox = node.mailbox::<u64>();
            let outcome = node.registry().register(SERVICE, &mailbox).await.map(drop);
            (node, mailbox, outcome)
        });
    }
    within(secs(120), starts.join_all()).await
}

/// Checks that one mailbox has the name, and that the other claims returned its owner.
async fn assert_one_owner(seed: u64, claims: Vec<(Node, Mailbox<u64>, Result<(), RegistryError>)>) {
    let outcomes: Vec<_> = claims.iter().map(|(_, mailbox, outcome)| (mailbox.id(), outcome)).collect();
    let owners: Vec<&MailboxId> =
        outcomes.iter().filter(|(_, outcome)| outcome.is_ok()).map(|(mailbox_id, _)| mailbox_id).collect();
    assert_eq!(owners.len(), 1, "seed {seed}: {outcomes:?}");
    for (_, outcome) in &outcomes {
        let is_expected = match outcome {
            Ok(()) => true,
            Err(RegistryError::Taken { owner, .. }) => owner == owners[0],
            Err(_) => false,
        };
        assert!(is_expected, "seed {seed}: {outcomes:?}");
    }
    let nodes: Vec<Node> = claims.iter().map(|(node, _, _)| node.clone()).collect();
    wait_for_owner(&nodes, SERVICE, Some(owners[0].clone()), SPREAD_TIMEOUT).await;
}

/// `SEEDS=n` starts `n` clusters of each size. `LONG_TESTS=1` includes clusters of 16 nodes.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn name_claimed_at_the_start_has_one_owner() {
    let sizes: &[(u8, bool)] = match is_long() {
        true => &[(3, false), (3, true), (8, false), (8, true), (16, false), (16, true)],
        false => &[(3, true), (8, false)],
    };
    for seed in seeds(0..1) {
        for (size, expects) in sizes {
            let world = World::new(seed);
            world.network.set_conditions(Conditions::default().latency(millis(1)).jitter(millis(5)));
            let builders = (1..=*size).map(|host| {
                let builder = world.builder("n", host);
                let builder = if *expects { builder.bootstrap_expect((*size).into()) } else { builder };
                if host == 1 { builder } else { builder.join("n@10.0.0.1") }
            });
            assert_one_owner(seed, claim_at_the_start(builders.collect()).await).await;
        }
    }
}

/// Two nodes replace the same owner at the same time, soon after the start of the cluster.
#[tokio::test(start_paused = true)]
async fn one_of_two_concurrent_replacements_succeeds() {
    for seed in seeds(0..1) {
        let world = World::new(seed);
        world.network.set_conditions(Conditions::default().latency(millis(1)).jitter(millis(5)));
        let nodes = world.cluster(4).await;
        for round in 0..10 {
            let name = NUMBERS.name(round).unwrap();
            let old = nodes[round % 4].mailbox::<u64>();
            register(&nodes[round % 4], name.clone(), &old).await.unwrap();
            wait_for_owner(&nodes, name.clone(), Some(old.id()), SPREAD_TIMEOUT).await;
            let [one, other] = [1, 2].map(|next| {
                let node = &nodes[(round + next) % 4];
                (node, node.mailbox::<u64>())
            });
            let replace = |(node, next): &(&Node, Mailbox<u64>)| {
                node.registry().register(name.clone(), next).replace(&old).into_future()
            };
            let (first, second) = within(secs(2), async { tokio::join!(replace(&one), replace(&other)) }).await;
            let (winner, rejection) = match (first, second) {
                (Ok(_), Err(rejection)) => (one.1.id(), rejection),
                (Err(rejection), Ok(_)) => (other.1.id(), rejection),
                outcomes => panic!("seed {seed}, {name}: {outcomes:?}"),
            };
            assert_eq!(rejection, RegistryError::NotOwner { owner: Some(winner.clone()) }, "seed {seed}, {name}");
            wait_for_owner(&nodes, name, Some(winner), SPREAD_TIMEOUT).await;
        }
    }
}

/// A node that only uses discovery does not bootstrap a cluster. It becomes ready when another node has done so.
#[tokio::test(start_paused = true)]
async fn node_with_discovery_only_waits_for_bootstrap() {
    let world = World::new(714);
    world.network.set_dns("seeds.internal", &[ip(1), ip(2)]);
    let dns = || Dns::new("seeds.internal").unwrap();
    let one = world.builder("n", 1).discover(dns()).start().await.unwrap();
    assert!(tokio::time::timeout(secs(120), one.ready()).await.is_err());
    let two = world.builder("n", 2).discover(dns()).bootstrap_expect(1).start().await.unwrap();
    within(secs(5), two.ready()).await.unwrap();
    within(secs(60), one.ready()).await.unwrap();
}

/// Four nodes repeatedly register and unregister one name, and replace their mailboxes. At the end all nodes agree on
/// the owner, and its mailbox is open.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn nodes_agree_on_owner_after_concurrent_changes() {
    for seed in seeds(720..721) {
        let world = World::new(seed);
        let nodes = world.cluster(4).await;
        let mut claimants = JoinSet::new();
        for (index, node) in nodes.iter().cloned().enumerate() {
            claimants.spawn(async move {
                let mut rng = fastrand::Rng::with_seed(seed * 10 + index as u64);
                let mut mailbox = node.mailbox::<u64>();
                for _ in 0..100 {
                    match node.registry().register(SERVICE, &mailbox).timeout(secs(30)).await {
                        Ok(_) | Err(RegistryError::Timeout(_)) => {}
                        Err(RegistryError::Taken { owner, .. }) => {
                            let _ = node.registry().unregister(SERVICE, owner).await;
                        }
                        Err(error) => panic!("{error:?}"),
                    }
                    if rng.u8(..10) == 0 {
                        mailbox = node.mailbox::<u64>();
                    }
                    tokio::time::sleep(millis(rng.u64(0..30))).await;
                }
                mailbox
            });
        }
        let mailboxes = within(secs(36_000), claimants.join_all()).await;
        tokio::time::sleep(secs(10)).await;
        assert_agreement(&nodes);
        let last = owner(&nodes[0], &SERVICE);
        assert!(last.is_none_or(|last| mailboxes.iter().any(|mailbox| mailbox.id() == last)), "seed {seed}");
    }
}

/// Five nodes have forty names each, and all mailboxes close at the same instant.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn names_are_released_when_all_mailboxes_close() {
    let world = World::new(723);
    let nodes = world.cluster(5).await;
    let mut mailboxes = Vec::new();
    for (index, node) in nodes.iter().enumerate() {
        for n in 0..40 {
            let mailbox = node.mailbox::<u64>();
            register(node, NUMBERS.name(index * 40 + n).unwrap(), &mailbox).await.unwrap();
            mailboxes.push(mailbox);
        }
    }
    wait_for_count(&nodes, 200, SPREAD_TIMEOUT).await;
    drop(mailboxes);
    wait_for_count(&nodes, 0, secs(10)).await;
}

/// Names of a scope are visible only to the nodes in it, and counts are exact.
#[tokio::test(start_paused = true)]
async fn names_are_visible_only_in_their_scope() {
    let world = World::new(724);
    let a = world.builder("n", 1).scope("x").start().await.unwrap();
    let b = world.builder("n", 2).scope("x").scope("y").join(a.name()).start().await.unwrap();
    let c = world.builder("n", 3).scope("y").join(a.name()).start().await.unwrap();
    for node in [&a, &b, &c] {
        within(secs(30), node.ready()).await.unwrap();
    }
    let (service, other) = (a.mailbox::<u64>(), c.mailbox::<u64>());
    let [ax, bx] = [&a, &b].map(|node| node.registry().in_scope("x").unwrap());
    let [by, cy] = [&b, &c].map(|node| node.registry().in_scope("y").unwrap());
    within(secs(30), ax.register(SERVICE, &service).everywhere().into_future()).await.unwrap();
    within(secs(30), cy.register(SERVICE, &other).everywhere().into_future()).await.unwrap();
    assert_eq!((bx.lookup(SERVICE).unwrap().id(), by.lookup(SERVICE).unwrap().id()), (&service.id(), &other.id()));
    assert_eq!([ax.count(), bx.count(), by.count(), cy.count()], [1; 4]);
    for node in [&a, &b, &c] {
        assert_eq!((node.registry().count(), node.registry().lookup(SERVICE)), (0, Err(RegistryError::NotFound)));
    }
    assert!(c.registry().in_scope("x").is_err());
}

/// Concurrent updates of a counter from three nodes are not lost. A failed update changes nothing, and an equal value
/// causes no event.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn concurrent_metadata_updates_are_not_lost() {
    let world = World::new(725);
    let nodes = world.cluster(3).await;
    let service = nodes[0].mailbox::<u64>();
    within(secs(30), nodes[0].registry().register(SERVICE, &service).metadata("0").into_future()).await.unwrap();
    wait_for_owner(&nodes, SERVICE, Some(service.id()), SPREAD_TIMEOUT).await;
    let add = |metadata: &Bytes| {
        let text = std::str::from_utf8(metadata).unwrap();
        Some(Bytes::from((text.parse::<u64>().unwrap() + 1).to_string()))
    };
    let mut updaters = JoinSet::new();
    for registry in nodes.iter().map(Node::registry) {
        updaters.spawn(async move {
            for _ in 0..100 {
                registry.update(SERVICE, add).await.unwrap();
            }
        });
    }
    within(secs(600), updaters.join_all()).await;
    for node in &nodes {
        let mut changes = node.registry().subscribe(SERVICE);
        while node.registry().entry(SERVICE).unwrap().metadata != "300" {
            within(SPREAD_TIMEOUT, changes.next()).await.unwrap();
        }
    }
    let mut changes = subscribe(&nodes[1], SERVICE).await;
    assert_eq!(nodes[2].registry().update(SERVICE, |_| None).await, Err(RegistryError::Aborted));
    assert_eq!(nodes[2].registry().update(SERVICE, |same| Some(same.clone())).await, Ok("300".into()));
    let unknown = nodes[2].registry().update(NUMBERS.name(1).unwrap(), |same| Some(same.clone())).await;
    assert_eq!(unknown, Err(RegistryError::NotFound));
    assert!(no_event_within(&mut changes, secs(5)).await);
    within(secs(30), nodes[2].registry().update(SERVICE, add)).await.unwrap();
    let change = next_change(&mut changes).await;
    assert_eq!((change.reason, change.after.unwrap().metadata), (NameChangeReason::Updated, Bytes::from("301")));
}

/// An update of a name that is moving to another node waits for the successor, without retrying in a busy loop. The
/// clock is not paused, because it would not advance during a busy loop.
#[tokio::test]
async fn update_waits_while_name_moves_to_new_owner() {
    let world = World::new(746);
    let nodes = world.cluster(2).await;
    let (service, next) = (nodes[0].mailbox::<u64>(), nodes[1].mailbox::<u64>());
    register(&nodes[0], SERVICE, &service).await.unwrap();
    wait_for_owner(&nodes, SERVICE, Some(service.id()), secs(60)).await;
    world.network.set_conditions(Conditions::default().latency(millis(200)));
    let replacing = tokio::spawn(nodes[1].registry().register(SERVICE, &next).replace(&service).into_future());
    let mut max_tries = 0;
    for n in 0_u64.. {
        let calls = Arc::new(AtomicUsize::new(0));
        let counter = calls.clone();
        let update = nodes[0].registry().update(SERVICE, move |_| {
            counter.fetch_add(1, Ordering::Relaxed);
            Some(Bytes::from(n.to_string()))
        });
        let updated = within(secs(30), update).await;
        let tries = calls.load(Ordering::Relaxed);
        let owners = nodes.iter().map(|node| owner(node, &SERVICE)).collect::<Vec<_>>();
        assert!(updated.is_ok(), "{n}: {updated:?} after {tries} tries, of {service:?} or {next:?}: {owners:?}");
        max_tries = max_tries.max(tries);
        if owner(&nodes[0], &SERVICE) == Some(next.id()) {
            break;
        }
        tokio::time::sleep(millis(5)).await;
    }
    within(secs(30), replacing).await.unwrap().unwrap();
    assert!((2..50).contains(&max_tries), "{max_tries} tries");
}

/// Both sides of a partition continue alone. Each side sees its own names, and after the heal also the names of the
/// other side.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn names_of_unreachable_nodes_are_hidden_until_heal() {
    let world = World::new(726);
    let nodes = world.cluster(4).await;
    let (left, right) = nodes.split_at(2);
    let mailboxes: Vec<_> = nodes.iter().map(|node| node.mailbox::<u64>()).collect();
    let name = |n: usize| NUMBERS.name(n).unwrap();
    for n in [0, 2] {
        register(&nodes[n], name(n), &mailboxes[n]).await.unwrap();
        wait_for_owner(&nodes, name(n), Some(mailboxes[n].id()), SPREAD_TIMEOUT).await;
    }
    let mut changes = subscribe(&nodes[0], name(2)).await;
    world.network.partition(&[ip(1), ip(2)], &[ip(3), ip(4)]);
    wait_for_owner(left, name(2), None, DEATH_TIMEOUT).await;
    wait_for_owner(right, name(0), None, DEATH_TIMEOUT).await;
    assert_eq!(owner(&nodes[1], &name(0)), Some(mailboxes[0].id()), "its own side's names stay");
    for n in [1, 3] {
        register(&nodes[n], name(n), &mailboxes[n]).await.unwrap();
    }
    world.network.heal_all();
    for (n, mailbox) in mailboxes.iter().enumerate() {
        wait_for_owner(&nodes, name(n), Some(mailbox.id()), HEAL_TIMEOUT).await;
    }
    let reasons = [next_reason(&mut changes).await, next_reason(&mut changes).await];
    assert_eq!(reasons, [NameChangeReason::NodeDead, NameChangeReason::Synced]);
    drop(mailboxes);
    wait_for_count(&nodes, 0, SPREAD_TIMEOUT).await;
    assert!(nodes.iter().all(|node| node.stats().registry.lost == 0));
}

/// Behaviour of the application's conflict resolver.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Behaviour {
    Older,
    Newer,
    Neither,
    Panics,
    Hangs,
}

struct Resolver(Behaviour, Arc<AtomicUsize>);

impl ConflictResolver for Resolver {
    async fn resolve(&self, conflict: Conflict) -> Resolution {
        self.1.fetch_add(1, Ordering::Relaxed);
        assert_eq!((&*conflict.scope, &*conflict.name), ("", "service"));
        match self.0 {
            Behaviour::Older => Resolution::KeepOlder,
            Behaviour::Newer => Resolution::KeepNewer,
            Behaviour::Neither => Resolution::KeepNeither,
            Behaviour::Panics => panic!("deliberate panic"),
            Behaviour::Hangs => std::future::pending().await,
        }
    }
}

/// A name that both sides of a partition have claimed, the left side first.
struct Split {
    world: World,
    nodes: Vec<Node>,
    mailboxes: [Mailbox<u64>; 2],
    registrations: [Registration<u64>; 2],
}

impl Split {
    async fn new(seed: u64, closes_on_loss: bool, builder: impl Fn(NodeBuilder) -> NodeBuilder) -> Self {
        let world = World::new(seed);
        let nodes = cluster_with(&world, 4, builder).await;
        world.network.partition(&[ip(1), ip(2)], &[ip(3), ip(4)]);
        for node in &nodes {
            let membership = node.membership();
            let seen = membership.wait_until(move |members| members.iter().filter(|m| m.state.is_live()).count() == 2);
            within(DEATH_TIMEOUT, seen).await.unwrap();
        }
        let mailboxes = [nodes[0].mailbox::<u64>(), nodes[2].mailbox::<u64>()];
        let mut registrations = Vec::new();
        for (node, mailbox) in [&nodes[0], &nodes[2]].into_iter().zip(&mailboxes) {
            let register = node.registry().register(SERVICE, mailbox);
            let register = if closes_on_loss { register } else { register.keep_open_on_loss() };
            registrations.push(within(secs(60), register).await.unwrap());
            // The start times of the nodes come from the clock of the machine, which does not follow the paused clock.
            tokio::time::sleep(secs(60)).await;
        }
        let registrations = registrations.try_into().unwrap();
        Self { world, nodes, mailboxes, registrations }
    }
}

/// With every conflict policy, and even if the resolver panics or never returns, all nodes agree on the outcome. The
/// losers are notified. Their mailboxes stay open only with `keep_open_on_loss`.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
#[ignore = "slow"]
async fn conflict_outcome_is_the_same_on_all_nodes() {
    strict_tokio::expect_panics("deliberate panic");
    let resolver_calls = Arc::new(AtomicUsize::new(0));
    let custom = |behaviour| ConflictPolicy::custom(Resolver(behaviour, resolver_calls.clone()));
    let third = "n@10.0.0.3".parse().unwrap();
    let cases: [(ConflictPolicy, Option<usize>, u64); 8] = [
        (ConflictPolicy::oldest(), Some(0), 0),
        (ConflictPolicy::newest(), Some(1), 0),
        (ConflictPolicy::priority([third]), Some(1), 0),
        (custom(Behaviour::Older), Some(0), 0),
        (custom(Behaviour::Newer), Some(1), 0),
        (custom(Behaviour::Neither), None, 0),
        (custom(Behaviour::Panics), Some(0), 1),
        (custom(Behaviour::Hangs), Some(0), 1),
    ];
    for (index, (policy, winner, failures)) in cases.into_iter().enumerate() {
        let closes_on_loss = index % 2 == 0;
        resolver_calls.store(0, Ordering::Relaxed);
        let is_custom = index >= 3;
        let split = Split::new(730 + index as u64, closes_on_loss, |builder| match index % 2 {
            0 if index == 2 => builder.conflict_policy_for(NameFilter::all(), policy.clone()),
            0 => builder.conflict_policy(policy.clone()),
            // The policy applies to this name only; other names have another one.
            _ => {
                let other = if index == 1 { ConflictPolicy::oldest() } else { ConflictPolicy::newest() };
                builder.conflict_policy(other).conflict_policy_for(SERVICE, policy.clone())
            }
        });
        let split = split.await;
        let Split { world, nodes, mut mailboxes, registrations } = split;
        let subscriptions: Vec<_> = nodes.iter().map(|node| node.registry().subscribe(SERVICE)).collect();
        world.network.heal_all();
        // Other names work while the conflict is undecided.
        let other = nodes[1].mailbox::<u64>();
        register(&nodes[1], NUMBERS.name(1).unwrap(), &other).await.unwrap();
        let expected = winner.map(|winner| mailboxes[winner].id());
        for loser in [0, 1].into_iter().filter(|side| Some(*side) != winner) {
            let lost_to = within(HEAL_TIMEOUT, registrations[loser].lost()).await;
            assert_eq!(lost_to, Some(mailboxes[1 - loser].id()), "{policy:?}");
            assert!(registrations[loser].is_lost());
            let is_closed = tokio::time::timeout(secs(1), mailboxes[loser].recv()).await == Ok(None);
            assert_eq!(is_closed, closes_on_loss, "{policy:?}");
        }
        wait_for_owner(&nodes, SERVICE, expected, HEAL_TIMEOUT).await;
        tokio::time::sleep(secs(20)).await;
        wait_for_owner(&nodes, SERVICE, winner.map(|winner| mailboxes[winner].id()), millis(1)).await;
        if let Some(winner) = winner {
            assert!(!registrations[winner].is_lost());
            for mut changes in subscriptions {
                while let Ok(Some(event)) = tokio::time::timeout(millis(1), changes.next()).await {
                    assert!(
                        !matches!(event, NameEvent::Change(NameChange { after: None, .. })),
                        "{policy:?}: {event:?}"
                    );
                }
            }
        }
        assert_agreement(&nodes);
        let counters: Vec<_> = nodes.iter().map(|node| node.stats().registry).collect();
        assert_eq!(counters.iter().map(|counters| counters.resolver_failures).sum::<u64>(), failures, "{policy:?}");
        let losers = if winner.is_some() { 1 } else { 2 };
        assert_eq!(counters.iter().map(|counters| counters.lost).sum::<u64>(), losers, "{policy:?}");
        assert_eq!(resolver_calls.load(Ordering::Relaxed), usize::from(is_custom), "{policy:?}");
    }
}

/// The second node on the loser's side receives the loss before the winner's binding.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn subscriber_sees_the_winner_directly_after_the_loser() {
    let Split { world, nodes, mailboxes, registrations } = Split::new(760, false, |builder| builder).await;
    let mut changes = nodes[3].registry().subscribe(SERVICE);
    assert_matches!(changes.next().await, Some(NameEvent::Snapshot(_)));
    world.network.heal(ip(1), ip(3));
    within(HEAL_TIMEOUT, registrations[1].lost()).await;
    let Some(NameEvent::Change(NameChange { before, after, reason, .. })) = within(HEAL_TIMEOUT, changes.next()).await
    else {
        panic!("no change")
    };
    let owners = [before, after].map(|entry| entry.map(|entry| entry.owner));
    assert_eq!((owners, reason), ([Some(mailboxes[1].id()), Some(mailboxes[0].id())], NameChangeReason::Conflict));
}

/// The connection between two nodes is cut, in one or both directions, while a third node reaches both. Names, groups
/// and monitors at one end reflect changes at the other end within 12 s.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn changes_bypass_cut_connection_through_third_node() {
    const TEAM: Group<u64> = Group::new("team");
    let (one, other) = (ip(1), ip(2));
    for (index, cut) in [vec![(one, other)], vec![(other, one)], vec![(one, other), (other, one)]].iter().enumerate() {
        let world = World::new(760 + index as u64);
        let nodes = world.cluster(3).await;
        let old = nodes[0].mailbox::<u64>();
        register(&nodes[0], SERVICE, &old).await.unwrap();
        nodes[0].groups().join(TEAM, &old).unwrap();
        wait_for_owner(&nodes, SERVICE, Some(old.id()), SPREAD_TIMEOUT).await;
        let monitor = nodes[1].monitor(&old);
        let mut changes = nodes[1].groups().subscribe(TEAM);
        // Leave the connection idle for a while.
        tokio::time::sleep(secs(20)).await;
        cut.iter().for_each(|(from, to)| world.network.cut_one_way(*from, *to));
        let start = Instant::now();
        drop(old);
        let new = nodes[0].mailbox::<u64>();
        nodes[0].groups().join(TEAM, &new).unwrap();
        let name = NUMBERS.name(1).unwrap();
        register(&nodes[0], name.clone(), &new).await.unwrap();
        let has_new_member =
            |node: &Node| node.groups().members(TEAM).iter().map(|member| member.id().clone()).eq([new.id()]);
        let updated = async {
            wait_for_owner(&nodes, SERVICE, None, secs(60)).await;
            wait_for_owner(&nodes, name, Some(new.id()), secs(60)).await;
            while !has_new_member(&nodes[1]) {
                changes.next().await.expect("the node is running");
            }
            start.elapsed()
        };
        let (updated, down) =
            within(secs(100), async { tokio::join!(updated, async { (monitor.await, start.elapsed()) }) }).await;
        assert!(updated <= secs(12), "{cut:?}: {updated:?}");
        assert!(down.1 <= secs(12), "{cut:?}: {down:?}");
    }
}

/// Two owners of one name cannot reach each other after a partition. A third node forwards the decision to the loser.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn conflict_is_resolved_without_direct_connection() {
    let split = Split::new(770, true, |builder| builder).await;
    let Split { world, nodes, mut mailboxes, registrations } = split;
    world.network.heal_all();
    world.network.cut(ip(1), ip(3));
    let winner = mailboxes[0].id();
    assert_eq!(within(HEAL_TIMEOUT, registrations[1].lost()).await, Some(winner.clone()));
    assert_eq!(within(secs(1), mailboxes[1].recv()).await, None, "the loser's mailbox is closed");
    wait_for_owner(&nodes, SERVICE, Some(winner), secs(12)).await;
    assert!(!registrations[0].is_lost());
}

/// A conflict between two outbound-only nodes is resolved, although neither can dial the other.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn conflict_between_outbound_only_nodes_is_resolved() {
    let world = World::new(771);
    let mut nodes = world.cluster(2).await;
    for host in [3, 4] {
        let builder = world.builder("hidden", host).outbound_only().join(nodes[0].name()).join(nodes[1].name());
        nodes.push(builder.start().await.unwrap());
    }
    for node in &nodes {
        within(secs(30), node.ready()).await.unwrap();
        within(secs(30), node.membership().wait_for_alive(4)).await.unwrap();
    }
    world.network.partition(&[ip(1), ip(3)], &[ip(2), ip(4)]);
    for node in &nodes {
        let membership = node.membership();
        let seen = membership.wait_until(move |members| members.iter().filter(|m| m.state.is_live()).count() == 2);
        within(DEATH_TIMEOUT, seen).await.unwrap();
    }
    let mailboxes = [nodes[2].mailbox::<u64>(), nodes[3].mailbox::<u64>()];
    let winner = register(&nodes[2], SERVICE, &mailboxes[0]).await.unwrap();
    tokio::time::sleep(secs(60)).await;
    let loser = register(&nodes[3], SERVICE, &mailboxes[1]).await.unwrap();
    world.network.heal_all();
    assert_eq!(within(HEAL_TIMEOUT, loser.lost()).await, Some(mailboxes[0].id()));
    wait_for_owner(&nodes, SERVICE, Some(mailboxes[0].id()), secs(12)).await;
    assert!(!winner.is_lost());
}

/// `distribute relay` is a member without the policy of the application.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn relay_with_the_default_policy_does_not_change_the_outcome() {
    let custom = |behaviour| ConflictPolicy::custom(Resolver(behaviour, Arc::default()));
    let cases =
        [(custom(Behaviour::Newer), Some(1)), (custom(Behaviour::Neither), None), (ConflictPolicy::newest(), Some(1))];
    for ((policy, winner), seed) in cases.into_iter().zip(750..) {
        let is_relay = |builder: &NodeBuilder| ["10.0.0.2", "10.0.0.4"].contains(&builder.node_name().unwrap().host());
        let configure = |builder| if is_relay(&builder) { builder } else { builder.conflict_policy(policy.clone()) };
        let Split { world, nodes, mailboxes, registrations } = Split::new(seed, false, configure).await;
        world.network.heal_all();
        within(HEAL_TIMEOUT, registrations[0].lost()).await;
        tokio::time::sleep(secs(60)).await;
        wait_for_owner(&nodes, SERVICE, winner.map(|winner: usize| mailboxes[winner].id()), millis(1)).await;
        assert_eq!(registrations[1].is_lost(), winner.is_none(), "{policy:?}");
    }
}

/// A name whose owner both sides know is no conflict: the resolver does not run, and there are no events on the
/// owner's side.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn partition_with_one_owner_causes_no_conflict() {
    let world = World::new(740);
    let resolver_calls = Arc::new(AtomicUsize::new(0));
    let nodes = cluster_with(&world, 4, |builder| {
        builder.conflict_policy(ConflictPolicy::custom(Resolver(Behaviour::Neither, resolver_calls.clone())))
    })
    .await;
    let service = nodes[0].mailbox::<u64>();
    register(&nodes[0], SERVICE, &service).await.unwrap();
    wait_for_owner(&nodes, SERVICE, Some(service.id()), SPREAD_TIMEOUT).await;
    let mut changes = subscribe(&nodes[1], SERVICE).await;
    world.network.partition(&[ip(1), ip(2)], &[ip(3), ip(4)]);
    wait_for_owner(&nodes[2..], SERVICE, None, DEATH_TIMEOUT).await;
    world.network.heal_all();
    wait_for_owner(&nodes, SERVICE, Some(service.id()), HEAL_TIMEOUT).await;
    assert!(no_event_within(&mut changes, secs(60)).await);
    assert_eq!(resolver_calls.load(Ordering::Relaxed), 0);
}

/// Six clusters of one node each, which all own the same name, merge one by one.
#[tokio::test(start_paused = true)]
async fn merging_clusters_agree_on_one_owner() {
    for seed in 741..744 {
        let world = World::new(seed);
        let mut nodes = Vec::new();
        let mut owners = Vec::new();
        for host in 1..=6 {
            let node = world.node("n", host).await;
            within(secs(5), node.ready()).await.unwrap();
            let service = node.mailbox::<u64>();
            let registration = register(&node, SERVICE, &service).await.unwrap();
            owners.push((service, registration));
            nodes.push(node);
        }
        let mut dials = JoinSet::new();
        for pair in nodes.windows(2) {
            dials.spawn(pair[1].connect(pair[0].name()).into_future());
        }
        within(secs(60), dials.join_all()).await;
        for node in &nodes {
            within(HEAL_TIMEOUT, node.membership().wait_for_alive(6)).await.unwrap();
        }
        let settled = async {
            let mut changes = nodes[0].registry().subscribe(SERVICE);
            while owners.iter().filter(|(_, registration)| registration.is_lost()).count() < 5 {
                let _ = tokio::time::timeout(secs(1), changes.next()).await;
            }
        };
        within(HEAL_TIMEOUT, settled).await;
        let winner = owners.iter().find(|(_, registration)| !registration.is_lost()).expect("one registration remains");
        wait_for_owner(&nodes, SERVICE, Some(winner.0.id()), HEAL_TIMEOUT).await;
        assert_agreement(&nodes);
    }
}

type Owner = (Mailbox<u64>, Registration<u64>);

/// Both sides register new owners for names that they no longer see. After the heal each name has one owner, the older
/// one, and no other registration is lost.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn older_claims_win_after_partition() {
    const NAMES: usize = 200;
    let world = World::new(744);
    let nodes = world.cluster(4).await;
    let mut owners: BTreeMap<usize, Vec<Owner>> = BTreeMap::new();
    for n in 0..NAMES {
        let node = &nodes[n % 4];
        let mailbox = node.mailbox::<u64>();
        let registration = register(node, NUMBERS.name(n).unwrap(), &mailbox).await.unwrap();
        owners.entry(n).or_default().push((mailbox, registration));
    }
    wait_for_count(&nodes, NAMES, SPREAD_TIMEOUT).await;
    world.network.partition(&[ip(1), ip(2)], &[ip(3), ip(4)]);
    wait_for_count(&nodes, NAMES / 2, DEATH_TIMEOUT).await;
    // Every second missing name gets a new owner.
    let mut conflicts = 0;
    for n in (0..NAMES).filter(|n| n % 8 < 4) {
        let node = if n % 4 < 2 { &nodes[3] } else { &nodes[0] };
        let mailbox = node.mailbox::<u64>();
        let registration = register(node, NUMBERS.name(n).unwrap(), &mailbox).await.unwrap();
        owners.entry(n).or_default().push((mailbox, registration));
        conflicts += 1;
    }
    world.network.heal_all();
    for (n, owners) in &owners {
        let oldest = owners[0].0.id();
        wait_for_owner(&nodes, NUMBERS.name(n).unwrap(), Some(oldest), HEAL_TIMEOUT).await;
    }
    for (n, owners) in &owners {
        assert!(!owners[0].1.is_lost(), "{n} is the older claim");
        if let Some((_, later)) = owners.get(1) {
            assert_eq!(within(HEAL_TIMEOUT, later.lost()).await, Some(owners[0].0.id()), "{n}");
        }
    }
    assert_agreement(&nodes);
    let lost: u64 = nodes.iter().map(|node| node.stats().registry.lost).sum();
    assert_eq!((lost, nodes[0].registry().count()), (conflicts, NAMES));
}

#[tokio::test(start_paused = true)]
async fn waiting_for_seeds_does_not_make_claims_older() {
    let world = World::new(745);
    world.network.partition(&[ip(1)], &[ip(2)]);
    let first = world.builder("n", 1).join(format!("n@{}", ip(2))).start().await.unwrap();
    let second = world.builder("n", 2).join(first.name()).start().await.unwrap();
    tokio::time::sleep(secs(60)).await;

    let separate = world.node("n", 3).await;
    let older = separate.mailbox();
    let _older_claim = register(&separate, SERVICE, &older).await.unwrap();
    tokio::time::sleep(secs(1)).await;
    world.network.heal_all();
    within(HEAL_TIMEOUT, second.ready()).await.unwrap();
    let newer = second.mailbox();
    let newer_claim = register(&second, SERVICE, &newer).await.unwrap();

    second.connect(separate.name()).await.unwrap();
    assert_eq!(within(HEAL_TIMEOUT, newer_claim.lost()).await, Some(older.id()));
}

/// A lookup never waits for the network. On a node that is cut off from all others, it returns the last known owner
/// until the owner's node is declared dead.
#[tokio::test(start_paused = true)]
async fn lookups_do_not_block() {
    let world = World::new(745);
    let nodes = world.cluster(3).await;
    let service = nodes[0].mailbox::<u64>();
    register(&nodes[0], SERVICE, &service).await.unwrap();
    wait_for_owner(&nodes, SERVICE, Some(service.id()), SPREAD_TIMEOUT).await;
    for host in [1, 3] {
        world.network.cut(ip(2), ip(host));
    }
    let started = Instant::now();
    for _ in 0..1_000 {
        assert_eq!(nodes[1].registry().lookup(SERVICE).unwrap().id(), &service.id());
        tokio::task::yield_now().await;
    }
    assert!(started.elapsed() < millis(1), "no time passes");
    wait_for_owner(&nodes[1..2], SERVICE, None, DEATH_TIMEOUT).await;
}

/// Basic registration over real sockets.
#[tokio::test]
async fn names_work_over_real_sockets() {
    let cookie = Cookie::generate();
    let builder = |name: &str| Node::member(format!("{name}@127.0.0.1:0"), cookie.clone());
    let a = builder("a").start().await.unwrap();
    let b = builder("b").join(a.name()).start().await.unwrap();
    for node in [&a, &b] {
        within(secs(30), node.ready()).await.unwrap();
    }
    let waiting = tokio::spawn(b.registry().wait_for(SERVICE).timeout(secs(30)).into_future());
    let mut service = a.mailbox::<u64>();
    let registration = register(&a, SERVICE, &service).await.unwrap();
    let remote = waiting.await.unwrap().unwrap();
    assert_eq!(remote, service.address());
    remote.send(1).await.unwrap();
    b.registry().send(SERVICE, 2).await.unwrap();
    assert_eq!((service.recv().await, service.recv().await), (Some(1), Some(2)));
    within(secs(30), registration.unregister()).await.unwrap();
    wait_for_owner(&[a.clone(), b.clone()], SERVICE, None, secs(30)).await;
    let next = b.mailbox::<u64>();
    within(secs(30), b.registry().register(SERVICE, &next).everywhere().into_future()).await.unwrap();
    assert_eq!(a.registry().lookup(SERVICE), Ok(next.address()), "on return");
    b.shutdown().await;
    a.shutdown().await;
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn change_of_a_name_with_an_unresponsive_owner_reports_only_a_timeout_that_has_passed() {
    for limit in [secs(2), secs(40)] {
        let world = World::new(4814);
        let nodes = world.cluster(4).await;
        let (old, new) = (nodes[3].mailbox(), nodes[0].mailbox());
        register(&nodes[3], SERVICE, &old).await.unwrap();
        wait_for_owner(&nodes, SERVICE, Some(old.id()), SPREAD_TIMEOUT).await;
        world.network.freeze(ip(4));
        let (registry, start) = (nodes[0].registry(), Instant::now());
        let check = |error: RegistryError| {
            let is_timeout = matches!(error, RegistryError::Timeout(_));
            assert!(!is_timeout || start.elapsed() >= limit, "{error} after {:?}", start.elapsed());
            error
        };
        let (update, unregister, _) = tokio::join!(
            async { check(registry.update(SERVICE, |_| Some("new".into())).timeout(limit).await.unwrap_err()) },
            async { check(registry.unregister(SERVICE, old.id()).timeout(limit).await.unwrap_err()) },
            async { check(registry.register(SERVICE, &new).replace(old.id()).timeout(limit).await.unwrap_err()) },
        );
        assert_eq!([&update, &unregister], [&RegistryError::Timeout(limit); 2]);
    }
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn update_is_applied_once_if_its_session_ends() {
    for has_arrived in [false, true] {
        let world = World::new(4815);
        world.network.set_conditions(Conditions::default().latency(millis(10)));
        let nodes = world.cluster(3).await;
        let mailbox = nodes[2].mailbox();
        register(&nodes[2], SERVICE, &mailbox).await.unwrap();
        wait_for_owner(&nodes, SERVICE, Some(mailbox.id()), SPREAD_TIMEOUT).await;
        let down = nodes[0].monitor(&mailbox.address());
        if has_arrived {
            world.network.cut_one_way(ip(3), ip(1));
        } else {
            world.network.partition(&[ip(3)], &[ip(1), ip(2)]);
        }
        let append = |old: &Bytes| Some([old, &b"x"[..]].concat().into());
        let update = tokio::spawn(nodes[0].registry().update(SERVICE, append).timeout(secs(60)).into_future());
        down.await;
        world.network.heal_all();
        let expected = if has_arrived { Err(RegistryError::Timeout(secs(60))) } else { Ok("x".into()) };
        assert_eq!(update.await.unwrap(), expected);
        assert_eq!(nodes[2].registry().entry(SERVICE).unwrap().metadata, "x");
    }
}
