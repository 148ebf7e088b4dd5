//! Seeded simulation of many voters with a virtual clock. It checks that a leader is elected whenever that is possible,
//! and after every event that there is at most one.
//!
//! `SEEDS=5000 cargo full --lib election::tests::sim -- --nocapture` runs the long search, `SEED=n` replays one seed,
//! and `TRACE=1` prints the events.

use std::collections::{BTreeMap, BTreeSet};

use super::super::*;
use super::{ms, names, params};
use crate::test_env::seeds;

/// Number of leases within which a leader must be elected once all voters can reach each other.
const MAX_LEASES_UNTIL_ELECTED: u32 = 8;

enum Event {
    Deliver {
        from: NodeId,
        to: usize,
        frame: Frame,
    },
    Written {
        at: usize,
        generation: u64,
    },
    Wake,
    Unfreeze {
        at: usize,
    },
    /// A leader that has checked its lease acts now.
    Act {
        token: FencingToken,
    },
}

struct Node {
    election: Option<Election>,
    generation: u64,
    disk: Option<Vote>,
    writing: Option<Vote>,
    /// Offset of its clock from the true time, and the rate at which it runs.
    offset: Time,
    rate: f64,
    frozen: Option<Vec<Event>>,
    is_campaigning: bool,
}

impl Node {
    fn clock(&self, now: Time) -> Time {
        self.offset + now.mul_f64(self.rate)
    }

    /// Returns the true time at which the clock of this node shows `local_time`.
    fn true_time(&self, local_time: Time) -> Time {
        local_time.saturating_sub(self.offset).div_f64(self.rate) + Duration::from_nanos(1)
    }
}

struct World {
    seed: u64,
    rng: fastrand::Rng,
    now: Time,
    voters: Voters,
    nodes: Vec<Node>,
    queue: BTreeMap<(Time, u64), Event>,
    scheduled: u64,
    /// Pairs of nodes. Messages from the first to the second are lost.
    cuts: BTreeSet<(usize, usize)>,
    loss: f64,
    write_failure_rate: f64,
    /// The winner of each election, by token.
    elected: BTreeMap<FencingToken, usize>,
    /// Start time, node and token of each leadership, in order.
    leaderships: Vec<(Time, usize, FencingToken)>,
    /// The last token that each node has observed since its start.
    observed: BTreeMap<usize, FencingToken>,
    fence: Fence,
    rejected: u64,
    frozen_leaders: u64,
    /// Whether overlapping leases are counted instead of failing the test.
    counts_overlaps: bool,
    overlaps: u64,
    is_tracing: bool,
}

impl World {
    fn new(seed: u64, voters: Voters) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        let node = |rng: &mut fastrand::Rng| Node {
            election: None,
            generation: 0,
            disk: None,
            writing: None,
            offset: ms(rng.u64(..1_000_000)),
            // Within one percent, as the lease allows.
            rate: 0.99 + 0.02 * rng.f64(),
            frozen: None,
            is_campaigning: true,
        };
        let nodes = voters.names().iter().map(|_| node(&mut rng)).collect();
        let mut world = Self {
            seed,
            rng,
            now: Time::ZERO,
            voters,
            nodes,
            queue: BTreeMap::new(),
            scheduled: 0,
            cuts: BTreeSet::new(),
            loss: 0.0,
            write_failure_rate: 0.0,
            elected: BTreeMap::new(),
            leaderships: vec![],
            observed: BTreeMap::new(),
            fence: Fence::default(),
            rejected: 0,
            frozen_leaders: 0,
            counts_overlaps: false,
            overlaps: 0,
            is_tracing: std::env::var_os("TRACE").is_some(),
        };
        for at in 0..world.nodes.len() {
            world.start(at);
        }
        world
    }

    fn schedule(&mut self, after: Duration, event: Event) {
        self.scheduled += 1;
        self.queue.insert((self.now + after, self.scheduled), event);
    }

    fn start(&mut self, at: usize) {
        let seed = self.rng.u64(..);
        let (id, clock) = {
            let node = &mut self.nodes[at];
            node.generation += 1;
            // Without disks, generations must be timestamps.
            let generation =
                if self.voters.is_diskless() { 1_000_000 + self.now.as_micros() as u64 } else { node.generation };
            (NodeId::new(self.voters.names()[at].clone(), generation), node.clock(self.now))
        };
        let stored = self.nodes[at].disk.clone();
        let election = Election::new("e".into(), id, self.voters.clone(), params(), stored, seed, clock);
        self.nodes[at].election = Some(election.expect("the voters have not changed"));
        if self.nodes[at].is_campaigning {
            self.input(at, Input::Campaign);
        }
        self.settle(at);
    }

    fn crash(&mut self, at: usize) {
        self.trace(|| format!("{at} crashes"));
        self.observed.remove(&at);
        let is_written = self.rng.bool();
        let node = &mut self.nodes[at];
        (node.election, node.frozen) = (None, None);
        if let Some(vote) = node.writing.take().filter(|_| is_written) {
            node.disk = Some(vote);
        }
    }

    fn trace(&self, message: impl FnOnce() -> String) {
        if self.is_tracing {
            println!("{:>9.3} {}", self.now.as_secs_f64(), message());
        }
    }

    fn input(&mut self, at: usize, input: Input) {
        let clock = self.nodes[at].clock(self.now);
        if let Some(election) = &mut self.nodes[at].election {
            election.handle(input, clock);
        }
        self.settle(at);
    }

    fn settle(&mut self, at: usize) {
        while let Some(output) = self.nodes[at].election.as_mut().and_then(Election::poll_output) {
            match output {
                Output::Persist(vote) => {
                    self.nodes[at].writing = Some(*vote);
                    let (after, generation) =
                        (Duration::from_micros(self.rng.u64(100..20_000)), self.nodes[at].generation);
                    self.schedule(after, Event::Written { at, generation });
                }
                Output::Send { to, frame } => {
                    let to = self.voters.index_of(&to).expect("the receiver is a voter");
                    let is_lost = self.cuts.contains(&(at, to)) || self.rng.f64() < self.loss;
                    if !is_lost {
                        let from =
                            self.nodes[at].election.as_ref().expect("the sender is running").context.own_id.clone();
                        let after = Duration::from_micros(self.rng.u64(200..40_000));
                        self.schedule(after, Event::Deliver { from, to, frame });
                    }
                }
                Output::Leading { token } => {
                    self.trace(|| format!("{at} leads with {token}"));
                    let greatest = self.leaderships.iter().map(|(_, _, token)| *token).max();
                    assert!(
                        greatest.is_none_or(|greatest| greatest < token),
                        "seed {}: {token} is not the newest token",
                        self.seed
                    );
                    self.leaderships.push((self.now, at, token));
                }
                Output::SteppedDown { token, reason } => {
                    self.trace(|| format!("{at} stepped down from {token}: {reason:?}"))
                }
                Output::Observed { token, .. } => {
                    let before = self.observed.insert(at, token);
                    assert!(
                        before.is_none_or(|before| before <= token),
                        "seed {}: {at} observed an older token",
                        self.seed
                    );
                }
            }
        }
        let Some(election) = &self.nodes[at].election else { return };
        if election.is_elected() {
            let token = election.token(election.vote.term);
            let by = *self.elected.entry(token).or_insert(at);
            assert_eq!(by, at, "seed {}: two leaders with {token}", self.seed);
        }
        if let Some(due) = election.poll_timeout() {
            let after = self.nodes[at].true_time(due).saturating_sub(self.now);
            self.schedule(after, Event::Wake);
        }
        self.check();
    }

    fn leads(&self, at: usize) -> bool {
        let node = &self.nodes[at];
        node.election.as_ref().is_some_and(|election| election.leads(node.clock(self.now)))
    }

    fn leader(&self) -> Option<usize> {
        (0..self.nodes.len()).find(|at| self.leads(*at))
    }

    /// Checks that at most one node considers itself the leader, including nodes that are frozen.
    fn check(&mut self) {
        let leaders = (0..self.nodes.len()).filter(|at| self.leads(*at)).count();
        assert!(leaders <= 1 || self.counts_overlaps, "seed {}: {leaders} leaders at {:?}", self.seed, self.now);
        self.overlaps += u64::from(leaders > 1);
    }

    fn step(&mut self, until: Time) -> bool {
        let Some((&(at, number), _)) = self.queue.first_key_value() else { return false };
        if at > until {
            return false;
        }
        let event = self.queue.remove(&(at, number)).expect("the event is queued");
        self.now = self.now.max(at);
        self.check();
        match event {
            Event::Deliver { to, .. } | Event::Written { at: to, .. } if self.nodes[to].frozen.is_some() => {
                self.nodes[to].frozen.as_mut().expect("it is frozen").push(event);
            }
            Event::Deliver { from, to, frame } => self.input(to, Input::Frame { from, frame }),
            Event::Written { at, generation } => {
                let is_written = self.rng.f64() >= self.write_failure_rate;
                let node = &mut self.nodes[at];
                if node.generation == generation
                    && let Some(vote) = node.writing.take()
                {
                    if is_written {
                        node.disk = Some(vote);
                    }
                    self.input(at, Input::Persisted { is_written });
                }
            }
            Event::Wake => {
                for at in 0..self.nodes.len() {
                    let clock = self.nodes[at].clock(self.now);
                    let node = &mut self.nodes[at];
                    if node.frozen.is_none()
                        && let Some(election) = &mut node.election
                        && election.poll_timeout().is_some_and(|due| due <= clock)
                    {
                        election.handle_timeout(clock);
                        self.settle(at);
                    }
                }
            }
            Event::Unfreeze { at } => {
                let held = self.nodes[at].frozen.take().unwrap_or_default();
                for event in held {
                    self.schedule(Duration::ZERO, event);
                }
                self.schedule(Duration::ZERO, Event::Wake);
            }
            Event::Act { token } => self.rejected += u64::from(self.fence.check(token).is_err()),
        }
        // Leaders act, and some are delayed between the check of the lease and the action.
        if self.rng.u8(..8) == 0
            && let Some(at) = self.leader()
            && self.nodes[at].frozen.is_none()
        {
            let election = self.nodes[at].election.as_ref().expect("it leads");
            let token = election.token(election.vote.term);
            let after = if self.rng.u8(..50) == 0 { ms(self.rng.u64(..10_000)) } else { ms(1) };
            self.schedule(after, Event::Act { token });
        }
        true
    }

    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.step(end) {}
        self.now = end;
    }

    /// Runs until there is a leader, and returns the time that this took.
    fn elects_within(&mut self, time: Duration) -> Option<Duration> {
        let start = self.now;
        loop {
            if self.leader().is_some_and(|at| self.nodes[at].frozen.is_none()) {
                return Some(self.now - start);
            }
            if !self.step(start + time) {
                return None;
            }
        }
    }

    fn inject_fault(&mut self) {
        let count = self.nodes.len();
        let (at, other) = (self.rng.usize(..count), self.rng.usize(..count));
        match self.rng.u8(..12) {
            0 | 1 if at != other => {
                self.cuts.insert((at, other));
            }
            2 => self.cuts.extend((0..count).filter(|other| *other != at).flat_map(|other| [(at, other), (other, at)])),
            3 | 4 => self.cuts.clear(),
            5 => self.loss = self.rng.f64() * 0.5,
            6 => self.loss = 0.0,
            7 if self.nodes[at].election.is_some() && self.nodes[at].frozen.is_none() => {
                self.frozen_leaders += u64::from(self.leads(at));
                self.nodes[at].frozen = Some(vec![]);
                let after = ms(self.rng.u64(..8_000));
                self.schedule(after, Event::Unfreeze { at });
            }
            8 | 9 if self.may_restart(at) => {
                self.crash(at);
                self.start(at);
            }
            10 if !self.voters.is_diskless() => {
                for at in 0..count {
                    self.crash(at);
                }
                for at in 0..count {
                    self.start(at);
                }
            }
            11 => self.write_failure_rate = if self.rng.bool() { 0.3 } else { 0.0 },
            _ => {}
        }
    }

    /// Without disks, at most a minority may be recovering at any time.
    fn may_restart(&self, at: usize) -> bool {
        let recovering = self.nodes.iter().filter(|node| node.election.as_ref().is_some_and(|e| e.recovery.is_some()));
        let others = recovering.count();
        !self.voters.is_diskless()
            || (self.nodes[at].election.as_ref().is_some_and(|e| e.recovery.is_none())
                && others < (self.nodes.len() - 1) / 2)
    }

    fn end_faults(&mut self) {
        self.cuts.clear();
        (self.loss, self.write_failure_rate) = (0.0, 0.0);
        for at in 0..self.nodes.len() {
            if self.nodes[at].frozen.is_some() {
                self.schedule(Duration::ZERO, Event::Unfreeze { at });
            }
        }
    }
}

fn voters_of(seed: u64) -> Voters {
    let locals = ["abc", "abcde", "abcd", "abcdefg"][seed as usize / 2 % 4];
    Voters::new(1, names(locals), None, (seed % 2 == 1).then_some(1)).unwrap()
}

fn quantile(times: &mut [Duration], of: f64) -> Duration {
    times.sort();
    times[((times.len() - 1) as f64 * of) as usize]
}

#[test]
#[ignore = "slow"]
fn leader_is_unique_and_is_elected_after_faults() {
    let (mut election_times, mut leaders, mut rejected, mut frozen) = (vec![], 0, 0, 0);
    let seeds = seeds(0..30);
    let is_full = seeds.end - seeds.start >= 30;
    for seed in seeds {
        let mut world = World::new(seed, voters_of(seed));
        world.run(ms(3_000));
        for _ in 0..60 {
            world.inject_fault();
            let time = ms(world.rng.u64(..2_000));
            world.run(time);
        }
        world.end_faults();
        let max = super::LEASE * MAX_LEASES_UNTIL_ELECTED;
        let Some(took) = world.elects_within(max) else { panic!("seed {seed}: no leader after {max:?}") };
        election_times.push(took);
        // The leader remains the same.
        world.run(ms(4_000));
        let (count, leader) = (world.leaderships.len(), world.leader());
        world.run(ms(60_000));
        assert!(leader.is_some() && world.leader() == leader, "seed {seed}");
        assert_eq!(world.leaderships.len(), count, "seed {seed}: the leader changed without a fault");
        (leaders, rejected, frozen) = (leaders + count, rejected + world.rejected, frozen + world.frozen_leaders);
    }
    println!(
        "a leader after the faults: p50 {:?}, max {:?}; {leaders} leaders, {frozen} of them frozen, {rejected} stale actions rejected",
        quantile(&mut election_times, 0.5),
        quantile(&mut election_times, 1.0),
    );
    if is_full {
        assert!(
            rejected > 5 && frozen > 5 && leaders > 50,
            "too few faults: {rejected} rejected, {frozen} frozen, {leaders} leaders"
        );
    }
}

#[test]
fn dead_leader_is_replaced_within_a_few_leases() {
    let mut times = vec![];
    for seed in seeds(0..30) {
        let mut world = World::new(seed * 2, voters_of(seed * 2));
        world.run(ms(20_000));
        let leader = world.leader().unwrap_or_else(|| panic!("seed {seed}: no leader"));
        world.crash(leader);
        let took = world.elects_within(super::LEASE * MAX_LEASES_UNTIL_ELECTED);
        times.push(took.unwrap_or_else(|| panic!("seed {seed}: no new leader")));
    }
    println!("a leader after a death: p50 {:?}, max {:?}", quantile(&mut times, 0.5), quantile(&mut times, 1.0));
    assert!(quantile(&mut times, 0.0) > ms(1_200), "a leader was elected before the old lease had expired");
}

/// The voter receives messages only from a minority, or reaches only a minority.
#[test]
fn voter_with_few_connections_deposes_no_leader() {
    for seed in seeds(0..8) {
        let mut world = World::new(seed, voters_of(seed));
        world.run(ms(20_000));
        let leader = world.leader().unwrap_or_else(|| panic!("seed {seed}: no leader"));
        let leaderships = world.leaderships.len();
        let count = world.nodes.len();
        let isolated = (leader + 1) % count;
        let neighbour = (leader + 2) % count;
        for other in (0..count).filter(|other| *other != isolated && *other != neighbour) {
            let directions = [(isolated, other), (other, isolated)];
            world.cuts.extend(&directions[..1 + seed as usize % 2]);
        }
        world.run(ms(60_000));
        world.cuts.clear();
        world.run(ms(20_000));
        assert_eq!((world.leader(), world.leaderships.len()), (Some(leader), leaderships), "seed {seed}");
    }
}

/// The simulation must detect a clock that violates the limits.
#[test]
fn only_excessive_clock_drift_makes_leases_overlap() {
    let overlaps = |rate: f64| {
        let mut world = World::new(1, Voters::new(1, names("abc"), None, None).unwrap());
        world.run(ms(20_000));
        let leader = world.leader().expect("a leader is elected within 20 s");
        // From now on, the leader's clock is slow, and the leader is cut off.
        let local_time = world.nodes[leader].clock(world.now);
        world.nodes[leader].offset = local_time.saturating_sub(world.now.mul_f64(rate));
        world.nodes[leader].rate = rate;
        world.cuts.extend((0..3).flat_map(|other| [(leader, other), (other, leader)]));
        world.counts_overlaps = true;
        world.run(ms(10_000));
        assert_eq!(world.leaderships.len(), 2, "a second leader is elected");
        world.overlaps
    };
    assert_eq!(overlaps(0.99), 0);
    assert!(overlaps(0.2) > 0);
}
