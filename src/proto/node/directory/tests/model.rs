//! Random commands and faults, compared with a simple model: a handle owns a name from the notification that it was
//! registered until the notification that it was lost.
//!
//! `SEEDS=2000 cargo full --lib random_histories -- --nocapture` runs 2000 histories.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;

use super::sim::{Notification, World, large_above_eight, text};
use crate::proto::monitor::{MonitorId, Target};
use crate::proto::node::directory::*;
use crate::test_env::seeds;

/// Notifications that the handles have received.
#[derive(Default)]
struct Model {
    /// Owners of names according to the notifications.
    owners: BTreeMap<Text, BTreeSet<MailboxId>>,
    /// Pending requests and their subjects.
    pending: Vec<PendingRequest>,
    joined: BTreeMap<(Text, MailboxId), u32>,
    monitors: BTreeMap<MonitorId, (usize, NodeId, Target)>,
    /// Number of notifications of each process that have been processed.
    seen: BTreeMap<NodeId, usize>,
    commands: BTreeMap<&'static str, u32>,
}

struct PendingRequest {
    node: usize,
    id: RequestId,
    name: Text,
    kind: RequestKind,
}

enum RequestKind {
    Claim(MailboxId),
    Unregister,
    Update,
}

const NAMES: [&str; 5] = ["alpha", "beta", "gamma", "delta", "epsilon"];
const GROUPS: [&str; 3] = ["red", "green", "blue"];

struct Run {
    world: World,
    model: Model,
    mailboxes: Vec<(usize, NodeId, u64)>,
    is_cut: bool,
    frozen: BTreeSet<usize>,
}

impl Run {
    fn new(seed: u64) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        Self::of(World::cluster(seed, rng.usize(3..=7)))
    }

    /// Starts a cluster that is large or small, depending on the faults.
    fn with_changing_arbiters(seed: u64) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        Self::of(World::sparse_cluster(seed, rng.usize(9..=13), large_above_eight))
    }

    fn of(world: World) -> Self {
        Self { world, model: Model::default(), mailboxes: Vec::new(), is_cut: false, frozen: BTreeSet::new() }
    }

    fn pick<T: Clone>(&mut self, from: &[T]) -> Option<T> {
        if from.is_empty() { None } else { Some(from[self.world.rng.usize(0..from.len())].clone()) }
    }

    fn running(&self) -> Vec<usize> {
        let slots = self.world.nodes.iter().enumerate();
        slots.filter(|(index, node)| node.is_some() && !self.frozen.contains(index)).map(|(index, _)| index).collect()
    }

    fn mailbox_on(&mut self, node: usize) -> u64 {
        let node_id = self.world.process(node).id.clone();
        let local: Vec<u64> = self
            .mailboxes
            .iter()
            .filter(|(_, owner_id, _)| *owner_id == node_id)
            .map(|(_, _, serial)| *serial)
            .collect();
        if local.len() < 3 || self.world.rng.u8(..) < 40 {
            let serial = self.world.open(node);
            self.mailboxes.push((node, node_id, serial));
            return serial;
        }
        self.pick(&local).expect("the node has at least three mailboxes")
    }

    fn add_request(&mut self, node: usize, id: RequestId, name: &str, kind: RequestKind) {
        self.model.pending.push(PendingRequest { node, id, name: text(name), kind });
    }

    fn command(&mut self) {
        let choice = self.world.rng.u32(0..1_000);
        let Some(node) = self.pick(&self.running()) else { return };
        let name = self.pick(&NAMES).expect("the list is not empty");
        let command = match choice {
            0..250 => {
                let serial = self.mailbox_on(node);
                let id = self.world.register(node, name, serial);
                let mailbox_id = self.world.mailbox_id(node, serial);
                self.add_request(node, id, name, RequestKind::Claim(mailbox_id));
                "register"
            }
            250..350 => {
                let Some(old) = self.world.owner(node, name) else { return };
                let serial = self.mailbox_on(node);
                let new = self.world.mailbox_id(node, serial);
                if new == old {
                    return;
                }
                let id = self.world.register_as(node, name, serial, Some(old));
                self.add_request(node, id, name, RequestKind::Claim(new));
                "replace"
            }
            350..450 => {
                let Some(old) = self.world.owner(node, name) else { return };
                let id = self.world.unregister(node, name, old);
                self.add_request(node, id, name, RequestKind::Unregister);
                "unregister"
            }
            450..520 => {
                let Some(name_owner) = self.world.process(node).names.get(name).cloned() else { return };
                let metadata = Bytes::copy_from_slice(&self.world.rng.u64(..).to_be_bytes());
                let (owner, version) = (name_owner.mailbox_id, name_owner.version);
                let id = self.world.update(node, name, owner, version, metadata);
                self.add_request(node, id, name, RequestKind::Update);
                "update"
            }
            520..620 => {
                let serial = self.mailbox_on(node);
                let group = self.pick(&GROUPS).expect("the list is not empty");
                let mailbox_id = self.world.mailbox_id(node, serial);
                let count = self.world.rng.u32(0..3);
                self.world.join(node, group, serial, count);
                if count > 0 {
                    self.model.joined.insert((text(group), mailbox_id), count);
                } else {
                    self.model.joined.remove(&(text(group), mailbox_id));
                }
                "join"
            }
            620..720 => {
                let Some((owner, node_id, serial)) = self.pick(&self.mailboxes.clone()) else { return };
                let is_up = self.world.nodes[owner].as_ref().is_some_and(|process| process.id == node_id);
                if !is_up || self.frozen.contains(&owner) {
                    return;
                }
                self.mailboxes.retain(|(_, owner_id, other)| (owner_id, *other) != (&node_id, serial));
                let mailbox_id = MailboxId::new(node_id, serial);
                let groups: Vec<Text> = self
                    .model
                    .joined
                    .keys()
                    .filter(|(_, owner_id)| *owner_id == mailbox_id)
                    .map(|(group, _)| group.clone())
                    .collect();
                for group in groups {
                    self.world.join(owner, &group, serial, 0);
                    self.model.joined.remove(&(group, mailbox_id.clone()));
                }
                self.world.close(owner, serial);
                self.forget(|owner_id| *owner_id == mailbox_id);
                "close"
            }
            720..820 => {
                let Some((_, node_id, serial)) = self.pick(&self.mailboxes.clone()) else { return };
                let target = Target::Mailbox(MailboxId::new(node_id, serial));
                let monitor = self.world.monitor(node, target.clone());
                let observer = self.world.process(node).id.clone();
                self.model.monitors.insert(monitor, (node, observer, target));
                "watch"
            }
            820..850 if self.may_remove(node) => {
                self.world.crash(node);
                self.on_process_end(node);
                "crash"
            }
            850..870 if self.may_remove(node) => {
                self.world.stop(node);
                self.on_process_end(node);
                "stop"
            }
            870..920 => {
                let gone: Vec<usize> = (0..self.world.nodes.len()).filter(|n| self.world.nodes[*n].is_none()).collect();
                let Some(node) = self.pick(&gone) else { return };
                let Some(contact) = self.pick(&self.running()) else { return };
                let contact = self.world.name(contact);
                self.world.start_process(node, BootstrapPlan::Seeds(vec![contact]));
                "restart"
            }
            920..945 if !self.is_cut => {
                let count = self.world.nodes.len();
                let side: Vec<usize> = (0..count).filter(|_| self.world.rng.bool()).collect();
                self.world.cut(&side);
                self.is_cut = true;
                "cut"
            }
            945..960 if !self.is_cut => {
                let Some(other) = self.pick(&self.running()) else { return };
                if other == node {
                    return;
                }
                self.world.cut_pair(node, other);
                self.is_cut = true;
                "cut a pair"
            }
            960..975 => {
                self.heal();
                "heal"
            }
            975..1_000 if self.running().len() > 2 && self.frozen.is_empty() => {
                self.world.freeze(node);
                self.frozen.insert(node);
                "freeze"
            }
            _ => return,
        };
        *self.model.commands.entry(command).or_default() += 1;
    }

    /// Returns whether enough nodes remain without this one, including a ready one, which joining nodes need.
    fn may_remove(&self, node: usize) -> bool {
        let running = self.running();
        running.len() > 2 && running.iter().any(|other| *other != node && self.world.process(*other).is_ready)
    }

    fn heal(&mut self) {
        self.is_cut = false;
        self.world.heal();
        for node in std::mem::take(&mut self.frozen) {
            self.world.thaw(node);
        }
    }

    /// Removes the process in this slot from the model.
    fn on_process_end(&mut self, node: usize) {
        let running: BTreeSet<NodeId> = self.world.all().map(|process| process.id.clone()).collect();
        self.mailboxes.retain(|(_, node_id, _)| running.contains(node_id));
        self.model.joined.retain(|(_, mailbox_id), _| running.contains(mailbox_id.node()));
        self.forget(|mailbox_id| !running.contains(mailbox_id.node()));
        self.model.pending.retain(|pending| pending.node != node);
        self.model.monitors.retain(|_, (_, observer, _)| running.contains(observer));
    }

    fn forget(&mut self, is_gone: impl Fn(&MailboxId) -> bool) {
        for owners in self.model.owners.values_mut() {
            owners.retain(|mailbox_id| !is_gone(mailbox_id));
        }
    }

    /// Processes the notifications of the handles in order.
    fn process_notifications(&mut self) {
        let mut notifications = Vec::new();
        for process in self.world.all() {
            let seen = self.model.seen.entry(process.id.clone()).or_default();
            notifications.extend(
                process.notified[*seen..].iter().map(|(at, notified)| (*at, process.id.clone(), notified.clone())),
            );
            *seen = process.notified.len();
        }
        notifications.sort_by_key(|(at, _, _)| *at);
        for (_, node_id, notified) in notifications {
            match notified {
                Notification::Lost(name, serial) | Notification::Ended(name, serial) => {
                    if let Some(owners) = self.model.owners.get_mut(&name) {
                        owners.remove(&MailboxId::new(node_id, serial));
                    }
                }
                Notification::Done(id) => self.on_result(&node_id, id),
            }
        }
    }

    fn on_result(&mut self, node_id: &NodeId, id: RequestId) {
        let Some(index) = self.model.pending.iter().position(|pending| pending.id == id) else { return };
        let PendingRequest { node, name, kind, .. } = self.model.pending.swap_remove(index);
        let is_open = |mailbox_id: &MailboxId| {
            self.mailboxes.iter().any(|(_, on, serial)| (on, *serial) == (mailbox_id.node(), mailbox_id.serial()))
        };
        let process = self.world.nodes[node].as_ref().filter(|process| process.id == *node_id);
        let outcome = process.and_then(|process| process.done.get(&id)).expect("the request has a result");
        let owners = self.model.owners.entry(name.clone()).or_default();
        match (kind, outcome) {
            (RequestKind::Claim(mailbox_id), Ok(ClaimResult::Bound { .. })) => {
                if is_open(&mailbox_id) {
                    owners.insert(mailbox_id);
                }
            }
            // The previous owner is notified on its own node.
            (RequestKind::Unregister, Ok(ClaimResult::Unregistered))
            | (RequestKind::Update, Ok(ClaimResult::Updated | ClaimResult::VersionMismatch { .. }))
            | (_, Err(_)) => {}
            (_, Ok(other)) => panic!("seed {}: {other:?} does not match the request", self.world.seed),
        }
    }

    fn settle_and_check(&mut self) {
        self.heal();
        let end = self.world.now + Duration::from_secs(45);
        while self.world.now < end {
            self.world.run_for(Duration::from_millis(500));
            self.process_notifications();
        }
        self.check();
    }

    /// Checks the invariants that hold once the cluster is idle.
    fn check(&self) {
        let seed = self.world.seed;
        let running: Vec<_> = self.world.all().collect();
        assert!(self.model.pending.is_empty(), "seed {seed}: every request has a result");
        let expected: BTreeMap<_, _> = self.model.joined.clone();
        for process in &running {
            let id = &process.id;
            assert!(process.is_ready, "seed {seed}: {id} is ready");
            assert_eq!(process.broken, [], "seed {seed}: {id} reports no protocol violation");
            assert_eq!(process.names, running[0].names, "seed {seed}: {id} agrees with {}", running[0].id);
            let members = process.members.clone();
            assert_eq!(members, expected, "seed {seed}: the members that {id} sees");
            process.directory.assert_idle(seed);
        }
        for name in NAMES {
            let visible = running[0].names.get(name).map(|name_owner| name_owner.mailbox_id.clone());
            if let Some(mailbox_id) = &visible {
                let owner = running.iter().find(|process| process.id == *mailbox_id.node());
                let is_open = owner.is_some_and(|process| process.mailboxes.contains(&mailbox_id.serial()));
                assert!(is_open, "seed {seed}: {name} points at {mailbox_id}, which is gone");
            }
            let notified: BTreeSet<MailboxId> = self.model.owners.get(name).cloned().unwrap_or_default();
            assert_eq!(
                notified,
                visible.into_iter().collect(),
                "seed {seed}: the notified owners of {name} differ from the visible owner"
            );
        }
        for (monitor, (node, _, target)) in &self.model.monitors {
            let process = self.world.process(*node);
            let Target::Mailbox(mailbox_id) = target else { continue };
            if process.downs.iter().any(|(notified, _)| notified == monitor) {
                continue;
            }
            let is_open = running
                .iter()
                .any(|process| process.id == *mailbox_id.node() && process.mailboxes.contains(&mailbox_id.serial()));
            assert!(is_open, "seed {seed}: {} was not notified that {mailbox_id} is gone", process.id);
        }
    }
}

fn run_history(mut run: Run, commands: u32) -> BTreeMap<&'static str, u32> {
    for round in 0..3 {
        for _ in 0..commands {
            run.command();
            let pause = Duration::from_micros(run.world.rng.u64(0..if round == 0 { 5_000 } else { 400_000 }));
            run.world.run_for(pause);
            run.process_notifications();
        }
        run.settle_and_check();
    }
    run.model.commands
}

/// Commands on all sides of several partitions, which last from 100 ms to 30 s.
fn run_partitions(mut run: Run) {
    for _ in 0..run.world.rng.u8(2..=5) {
        for is_cut in [true, false] {
            if is_cut {
                let side: Vec<usize> = (0..run.world.nodes.len()).filter(|_| run.world.rng.bool()).collect();
                run.world.cut(&side);
                run.is_cut = true;
            } else {
                run.heal();
            }
            let length = Duration::from_millis(100).mul_f64(300_f64.powf(run.world.rng.f64()));
            for _ in 0..8 {
                run.command();
                run.world.run_for(length / 8);
                run.process_notifications();
            }
        }
    }
    run.settle_and_check();
}

/// After the last of several partitions each name has one owner, and only the handle of that owner has it.
#[test]
fn names_have_one_owner_after_repeated_partitions() {
    seeds(0..8).map(Run::new).for_each(run_partitions);
}

#[test]
#[ignore = "slow"]
fn names_have_one_owner_after_repeated_partitions_with_changing_arbiters() {
    seeds(0..3).map(Run::with_changing_arbiters).for_each(run_partitions);
}

#[test]
#[ignore = "slow"]
fn random_histories_with_changing_arbiters_match_the_model() {
    seeds(0..3).for_each(|seed| drop(run_history(Run::with_changing_arbiters(seed), 60)));
}

#[test]
#[ignore = "slow"]
fn random_histories_match_the_model() {
    const SEEDS: u64 = 15;
    let seeds = seeds(0..SEEDS);
    let count = seeds.end - seeds.start;
    let mut commands: BTreeMap<&str, u32> = BTreeMap::new();
    for seed in seeds {
        for (command, count) in run_history(Run::new(seed), 60) {
            *commands.entry(command).or_default() += count;
        }
        if seed % 100 == 99 {
            println!("{} of {count}: {commands:?}", seed + 1);
        }
    }
    // Each kind of command and fault has occurred.
    assert!(commands.len() == 14 || count < SEEDS, "{commands:?}");
}
