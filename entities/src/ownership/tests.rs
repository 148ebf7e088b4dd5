//! Model check of the state machine: up to three hosts with two shards, without a limit of time.
//!
//! Hosts start at any time, act in any order, and one may drain, at once or in the phases of a shutdown.
//! A *fault* loses a request or its response, applies a failed request at any later time, or pauses a host for any time:
//! between two requests, before the store has its request, or before the response. A host that never resumes has crashed.
//! `LONG_TESTS` adds a fault.
//!
//! - Safety, in every state: a host with a lease serves only shards whose row has its id and its epoch.
//! - Recovery, after every tick: without further faults, running hosts serve all shards within [`RECOVERY`] ticks.

use std::collections::HashSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::rc::Rc;

use super::*;

const TICK: Duration = Duration::from_secs(1);
const LEASE: Duration = Duration::from_secs(3);

/// The time of every state. A tick moves all other times back, so that states repeat.
const NOW: Time = Duration::from_secs(100);

/// One tick to read the last renewal of a host, its lease, and one tick until the new owner reads the shard.
const RECOVERY: usize = 5;

const PARAMS: Params = Params {
    shards: 2,
    state_version: 1,
    lease_duration: LEASE,
    max_clock_drift_ppm: 0,
    renew_interval: TICK,
    retry_delay: Duration::ZERO,
    hint_interval: Duration::ZERO,
    // Recovery must not depend on the periodic read.
    shards_interval: Duration::MAX,
    balance_delay: Duration::ZERO,
    max_moves: 1,
};

/// A deliberate mistake, which the check must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Flaw {
    /// A host sends the request that creates its row a second time, after the first one has failed.
    RepeatsCreation,
    /// A host opens a shard again if it still owns it after a failed move.
    ReopensAfterFailedMove,
    IgnoresLease,
    /// The row of a host names a shorter lease than the host uses.
    EvictsEarly,
    /// A host does not announce its moves.
    HidesEpochs,
}

#[derive(Clone, Copy, Debug)]
struct Bounds {
    hosts: usize,
    faults: u8,
    /// Steps that a fault can be. With a flaw, fault `n` is kind `n`, which shortens the search.
    kinds: &'static [Step],
    drains: u8,
    /// Whether hosts take turns after each request. Otherwise a host continues until it is idle or pauses.
    is_interleaved: bool,
    flaw: Option<Flaw>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Request,
    LoseRequest,
    LoseResponse,
    DelayRequest,
    Pause,
    PauseBeforeRequest,
    PauseBeforeResponse,
    Resume,
    Idle,
    Retire(Keep),
    Drain,
}

const FAULTS: [Step; 6] = [
    Step::LoseRequest,
    Step::LoseResponse,
    Step::DelayRequest,
    Step::Pause,
    Step::PauseBeforeRequest,
    Step::PauseBeforeResponse,
];

#[derive(Clone, Copy, Debug)]
enum Action {
    Host(usize, Step),
    Start,
    ApplyLate(usize),
    Tick,
}

#[derive(Clone, Debug, Hash)]
enum Pause {
    BetweenRequests,
    BeforeRequest,
    BeforeResponse(Response),
}

#[derive(Clone, Debug, Hash)]
struct Host {
    machine: Ownership,
    /// Epoch of each served shard, and whether it is closing.
    serving: [Option<(u64, bool)>; 2],
    pause: Option<Pause>,
}

impl Host {
    fn is_busy(&self) -> bool {
        let is_closing = self.serving.iter().any(|serving| matches!(serving, Some((_, true))));
        self.pause.is_none() && (is_closing || self.machine.clone().poll_request(NOW).is_some())
    }
}

#[derive(Clone, Debug, Default, Hash)]
struct World {
    hosts: Vec<Host>,
    host_rows: BTreeMap<HostId, Versioned<HostRow>>,
    shard_rows: [Option<Versioned<ShardRow>>; 2],
    late: Vec<Request>,
    /// The only host that may act.
    turn: Option<usize>,
    faults: u8,
    drains: u8,
}

impl World {
    fn execute(&mut self, request: &Request, flaw: Option<Flaw>) -> Response {
        match request {
            Request::Read { with_shards } => {
                let listed = |(&id, &(version, row))| ListedHost { id, version, row, is_member: true };
                let shards = with_shards.then(|| self.shard_rows.to_vec());
                Response::Rows { hosts: self.host_rows.iter().map(listed).collect(), shards }
            }
            &Request::Renew(id, (version, mut row)) => {
                match flaw {
                    Some(Flaw::EvictsEarly) => row.lease_duration -= TICK,
                    Some(Flaw::HidesEpochs) => row.epochs = 0,
                    _ => {}
                }
                let is_done = self.host_version(id) == version;
                self.host_rows.extend(is_done.then_some((id, (version + 1, row))));
                Response::Swapped(vec![is_done])
            }
            Request::Delete(rows) => {
                let delete = |&(id, version)| self.host_version(id) == version && self.host_rows.remove(&id).is_some();
                Response::Swapped(rows.iter().map(delete).collect())
            }
            Request::Assign(rows) => {
                let assign = |&(shard, (epoch, row)): &(u16, _)| {
                    let present = &mut self.shard_rows[usize::from(shard)];
                    let is_done = present.map_or(0, |(epoch, _)| epoch) == epoch;
                    *present = if is_done { Some((epoch + 1, row)) } else { *present };
                    is_done
                };
                Response::Swapped(rows.iter().map(assign).collect())
            }
        }
    }

    fn host_version(&self, id: HostId) -> u64 {
        self.host_rows.get(&id).map_or(0, |(version, _)| *version)
    }

    /// Returns false if the step is impossible.
    fn step(&mut self, at: usize, step: Step, flaw: Option<Flaw>) -> bool {
        let host = &mut self.hosts[at];
        let input = match step {
            Step::Pause => {
                host.pause = Some(Pause::BetweenRequests);
                return true;
            }
            Step::Retire(keep) => Input::Retire(keep),
            Step::Drain => Input::Drain,
            Step::Idle => {
                let closing = (0..).zip(&mut host.serving).find(|(_, it)| matches!(it, Some((_, true))));
                let Some((shard, serving)) = closing else { return false };
                Input::Idle { shard, epoch: serving.take().unwrap().0 }
            }
            Step::Resume => match host.pause.take().unwrap() {
                Pause::BetweenRequests => return true,
                Pause::BeforeResponse(response) => Input::Response(response),
                Pause::BeforeRequest => {
                    let (request, _) = host.machine.pending.clone().unwrap();
                    Input::Response(self.execute(&request, flaw))
                }
            },
            _ => {
                let Some(request) = host.machine.poll_request(NOW) else { return false };
                match self.send(at, request, step, flaw) {
                    Some(response) => Input::Response(response),
                    None => return true,
                }
            }
        };
        let host = &mut self.hosts[at];
        host.machine.handle(input, NOW);
        while let Some(output) = host.machine.poll_output() {
            match output {
                Output::Open { shard, epoch } => host.serving[usize::from(shard)] = Some((epoch, false)),
                Output::Close { shard, epoch } => host.serving[usize::from(shard)] = Some((epoch, true)),
                Output::Discard { shard } => host.serving[usize::from(shard)] = None,
                Output::Evicted(_) | Output::WasEvicted => {}
            }
        }
        true
    }

    /// Returns the response, unless the host pauses.
    fn send(&mut self, at: usize, request: Request, step: Step, flaw: Option<Flaw>) -> Option<Response> {
        match step {
            Step::Request => return Some(self.execute(&request, flaw)),
            Step::LoseResponse => drop(self.execute(&request, flaw)),
            Step::PauseBeforeRequest => self.hosts[at].pause = Some(Pause::BeforeRequest),
            Step::PauseBeforeResponse => {
                self.hosts[at].pause = Some(Pause::BeforeResponse(self.execute(&request, flaw)));
            }
            Step::DelayRequest => {
                self.late.push(request.clone());
                match (flaw, &request) {
                    (Some(Flaw::RepeatsCreation), Request::Renew(_, (0, _))) => drop(self.execute(&request, flaw)),
                    (Some(Flaw::ReopensAfterFailedMove), Request::Assign(_)) => {
                        self.hosts[at].machine.held.retain(|_, (_, tenure)| *tenure != Tenure::Closed);
                    }
                    _ => {}
                }
            }
            _ => {}
        }
        self.hosts[at].pause.is_none().then_some(Response::Failed)
    }

    fn tick(&mut self) {
        let back = |time: &mut Time, relevant: Duration| *time = time.saturating_sub(TICK).max(NOW - relevant);
        for Host { machine, .. } in &mut self.hosts {
            let Ownership { lease_end, retry_at, renew_at, hint_at, balance_at, stable_since, .. } = machine;
            for time in [lease_end, retry_at, renew_at, hint_at, balance_at, stable_since] {
                back(time, Duration::ZERO);
            }
            back(&mut machine.watching_since, LEASE);
            machine.hosts.values_mut().for_each(|host| back(&mut host.changed_at, LEASE));
            machine.pending.iter_mut().for_each(|(_, started)| back(started, LEASE));
            machine.renewed_at.iter_mut().for_each(|renewed| back(renewed, 2 * TICK));
        }
    }

    fn visit_versions(&mut self, visit: &mut dyn FnMut(HostId, &mut u64)) {
        let mut requests: Vec<_> = self.late.iter_mut().collect();
        for Host { machine, pause, .. } in &mut self.hosts {
            requests.extend(machine.pending.as_mut().map(|(request, _)| request));
            machine.hosts.iter_mut().for_each(|(id, host)| visit(*id, &mut host.listed.version));
            if let Some(Pause::BeforeResponse(Response::Rows { hosts, .. })) = pause {
                hosts.iter_mut().for_each(|host| visit(host.id, &mut host.version));
            }
        }
        for request in requests {
            match request {
                Request::Renew(id, (version, _)) if *version > 0 => visit(*id, version),
                Request::Delete(rows) => rows.iter_mut().for_each(|(id, version)| visit(*id, version)),
                _ => {}
            }
        }
        self.host_rows.iter_mut().for_each(|(id, (version, _))| visit(*id, version));
    }

    /// Replaces the versions of host rows by their ranks, because hosts only compare them. Removes the late requests
    /// that can have no effect.
    fn normalize(&mut self) {
        for request in std::mem::take(&mut self.late) {
            let can_apply = match &request {
                Request::Read { .. } => false,
                Request::Renew(id, (version, _)) => *version == 0 || self.host_version(*id) == *version,
                Request::Delete(rows) => rows.iter().any(|(id, version)| self.host_version(*id) == *version),
                Request::Assign(rows) => rows.iter().any(|(shard, (expected, _))| {
                    self.shard_rows[usize::from(*shard)].map_or(0, |(epoch, _)| epoch) == *expected
                }),
            };
            self.late.extend(can_apply.then_some(request));
        }
        let mut versions = Vec::new();
        self.visit_versions(&mut |id, version| versions.push((id, *version)));
        versions.sort_unstable();
        versions.dedup();
        self.visit_versions(&mut |id, version| {
            *version = versions.iter().filter(|other| other.0 == id && other.1 <= *version).count() as u64;
        });
    }

    fn successors(&self, bounds: Bounds) -> Vec<(Action, Self)> {
        let mut all = Vec::new();
        let mut add = |action| {
            let mut next = self.clone();
            match action {
                Action::Host(at, step) if !next.step(at, step, bounds.flaw) => return false,
                Action::Host(_, Step::Request | Step::Resume | Step::Idle) => {}
                Action::Host(at, Step::Retire(_) | Step::Drain) => {
                    next.drains += u8::from(!self.hosts[at].machine.is_draining)
                }
                Action::Host(..) => next.faults += 1,
                Action::Start => {
                    let machine = Ownership::new(PARAMS, 100 * next.hosts.len() as u64, NOW);
                    next.hosts.push(Host { machine, serving: [None; 2], pause: None });
                }
                Action::ApplyLate(at) => {
                    let request = next.late.remove(at);
                    next.execute(&request, bounds.flaw);
                }
                Action::Tick => next.tick(),
            }
            if let Action::Host(at, _) = action {
                next.turn = (!bounds.is_interleaved && next.hosts[at].is_busy()).then_some(at);
            }
            next.normalize();
            all.push((action, next));
            true
        };
        let faults = match bounds.flaw {
            _ if self.faults == bounds.faults => &[],
            Some(_) => std::slice::from_ref(&bounds.kinds[usize::from(self.faults)]),
            None => bounds.kinds,
        };
        let mut is_busy = false;
        for (at, host) in self.hosts.iter().enumerate() {
            if host.machine.has_left() || self.turn.is_some_and(|turn| turn != at) {
                continue;
            }
            let mut step = |step| add(Action::Host(at, step));
            if host.pause.is_some() {
                step(Step::Resume);
                continue;
            }
            let (has_request, is_closing) = (step(Step::Request), step(Step::Idle));
            is_busy |= has_request || is_closing;
            for fault in faults.iter().filter(|fault| has_request || **fault == Step::Pause) {
                step(*fault);
            }
            if host.machine.is_draining || self.drains < bounds.drains {
                step(Step::Retire(Keep::All));
                step(Step::Retire(Keep::WithoutSuccessor));
                step(Step::Drain);
            }
        }
        let others = (0..self.late.len()).map(Action::ApplyLate);
        let others = others.chain((self.hosts.len() < bounds.hosts && self.turn.is_none()).then_some(Action::Start));
        others.chain((!is_busy).then_some(Action::Tick)).for_each(|action| _ = add(action));
        all
    }

    fn is_safe(&self, flaw: Option<Flaw>) -> bool {
        let has_lease = |host: &&Host| NOW < host.machine.lease_end() || flaw == Some(Flaw::IgnoresLease);
        self.hosts.iter().filter(has_lease).all(|host| {
            host.serving.iter().zip(self.shard_rows).all(|(serving, row)| {
                serving.is_none_or(|(epoch, _)| row.is_some_and(|row| (row.0, row.1.owner) == (epoch, host.machine.id)))
            })
        })
    }

    fn recovers(mut self, flaw: Option<Flaw>) -> bool {
        for _ in 0..RECOVERY {
            let running: Vec<_> = (0..self.hosts.len()).filter(|at| self.hosts[*at].pause.is_none()).collect();
            let mut work =
                || running.iter().any(|at| self.step(*at, Step::Idle, flaw) || self.step(*at, Step::Request, flaw));
            if (0..200).all(|_| work()) {
                return false;
            }
            let hosts = running.iter().map(|at| &self.hosts[*at]);
            let hosts = hosts.filter(|host| host.machine.keeps_shards() && !host.machine.has_left());
            let is_served = |shard: usize| {
                hosts.clone().any(|host| NOW < host.machine.lease_end() && host.serving[shard].is_some())
            };
            if hosts.clone().next().is_none() || (0..2).all(is_served) {
                return true;
            }
            self.tick();
        }
        false
    }
}

/// Actions that lead to a state, the last one first.
struct Trace(Option<(Action, Rc<Self>)>);

/// Returns the number of states, or the broken rule with the actions that lead to it.
fn check(bounds: Bounds) -> Result<usize, String> {
    let (mut seen, mut open) = (HashSet::new(), VecDeque::from([(World::default(), Rc::new(Trace(None)))]));
    while let Some((world, trace)) = open.pop_front() {
        for (action, next) in world.successors(bounds) {
            let mut hasher = DefaultHasher::new();
            next.hash(&mut hasher);
            if !seen.insert(hasher.finish()) {
                continue;
            }
            let trace = Rc::new(Trace(Some((action, trace.clone()))));
            let rule = match action {
                _ if !next.is_safe(bounds.flaw) => "safety",
                Action::Tick if !next.clone().recovers(bounds.flaw) => "recovery",
                _ => {
                    open.push_back((next, trace));
                    continue;
                }
            };
            let steps = std::iter::successors(trace.0.as_ref(), |(_, earlier)| earlier.0.as_ref());
            let mut actions: Vec<_> = steps.map(|(action, _)| action).collect();
            actions.reverse();
            return Err(format!("{rule} after {actions:?}\n{next:?}"));
        }
    }
    Ok(seen.len())
}

fn holds(hosts: usize, faults: u8, drains: u8, is_interleaved: bool) {
    let faults = faults + u8::from(std::env::var_os("LONG_TESTS").is_some());
    let bounds = Bounds { hosts, faults, kinds: &FAULTS, drains, is_interleaved, flaw: None };
    let states = check(bounds).unwrap_or_else(|broken| panic!("{broken}"));
    println!("{hosts} hosts, {faults} faults, {drains} drains, interleaved: {is_interleaved}: {states} states");
    assert!(states > 1000, "only {states} states");
}

#[test]
fn model_of_three_hosts() {
    holds(3, 0, 0, false);
}

#[test]
fn model_of_two_hosts_with_faults() {
    holds(2, 1, 0, false);
}

#[test]
#[ignore = "slow"]
fn model_of_two_hosts_with_a_drain() {
    holds(2, 0, 1, false);
}

#[test]
fn model_of_two_interleaved_hosts() {
    holds(2, 0, 0, true);
}

#[test]
#[ignore = "slow"]
fn model_finds_each_flaw() {
    let flaws: [(_, &[_], _); 5] = [
        (Flaw::RepeatsCreation, &[Step::DelayRequest, Step::PauseBeforeResponse], "safety"),
        (Flaw::ReopensAfterFailedMove, &[Step::DelayRequest], "safety"),
        (Flaw::IgnoresLease, &[Step::Pause], "safety"),
        (Flaw::EvictsEarly, &[Step::Pause], "safety"),
        (Flaw::HidesEpochs, &[], "recovery"),
    ];
    for (flaw, kinds, rule) in flaws {
        let faults = kinds.len() as u8;
        let found = check(Bounds { hosts: 2, faults, kinds, drains: 0, is_interleaved: false, flaw: Some(flaw) });
        assert!(found.as_ref().is_err_and(|broken| broken.starts_with(rule)), "{flaw:?}: {found:?}");
    }
}

/// All hosts plan from one snapshot in each round, as they do if their reads coincide.
#[test]
fn balancing_ends_with_equal_shares_and_moves_little_more_than_necessary() {
    for (old, new) in [(1, 2), (2, 1), (3, 5), (11, 1), (20, 20), (99, 1)] {
        let host = |id| Candidate { id, state_version: 1, shards: 0 };
        let mut hosts: Vec<_> = (1..=old + new).map(|number| host(number * 0x0123_4567_89ab)).collect();
        (0..1024).for_each(|shard| hosts[shard % old as usize].shards += 1);
        let mut moves = 0;
        for _ in 0..100 {
            let snapshot = hosts.clone();
            for (at, donor) in snapshot.iter().enumerate() {
                let count = plan::surplus(donor.id, snapshot.clone()).min(16);
                let free: Vec<_> = (moves..moves + count).map(|shard| (shard as u16, None)).collect();
                let mut loads = snapshot.clone();
                loads[at].shards -= count;
                (hosts[at].shards, moves) = (hosts[at].shards - count, moves + count);
                for (_, (_, row)) in plan::assign(&free, loads) {
                    hosts.iter_mut().find(|host| host.id == row.owner).unwrap().shards += 1;
                }
            }
        }
        let share = 1024 / hosts.len();
        assert!(hosts.iter().all(|host| (share..=share + 1).contains(&host.shards)), "{hosts:?}");
        // Several new hosts may get too much at first, because all others choose the emptiest one.
        let necessary = (share + 1) * new as usize;
        assert!(
            moves <= if new == 1 { necessary } else { necessary * 3 / 2 },
            "{moves} moves for {new} hosts after {old}"
        );
    }
}

/// Returns the status and the number of shards of two hosts. The first one had all shards when the second one started.
fn shards_after_a_cut(at: Time) -> Vec<(Status, usize)> {
    let mut world = World::default();
    let params = Params { balance_delay: 2 * LEASE, ..PARAMS };
    let mut hosts = vec![Ownership::new(params, 100, NOW)];
    for now in (0..20).map(|ticks| NOW + ticks * TICK) {
        if now == NOW + TICK {
            hosts.push(Ownership::new(params, 200, now));
        }
        for host in &mut hosts {
            while let Some(request) = host.poll_request(now) {
                let mut response = world.execute(&request, None);
                if let Response::Rows { hosts, .. } = &mut response {
                    hosts.iter_mut().for_each(|listed| listed.is_member = listed.id == host.id || now < at);
                }
                host.handle(Input::Response(response), now);
                while let Some(output) = host.poll_output() {
                    if let Output::Close { shard, epoch } = output {
                        host.handle(Input::Idle { shard, epoch }, now);
                    }
                }
            }
        }
    }
    hosts.iter().map(|host| (host.status(), host.held.len())).collect()
}

#[test]
fn isolated_hosts_reach_equal_shares() {
    assert_eq!(shards_after_a_cut(NOW + 3 * TICK), [(Status::Isolated, 1), (Status::Isolated, 1)]);
}

#[test]
fn isolated_host_that_never_was_a_member_gets_no_shards() {
    assert_eq!(shards_after_a_cut(NOW), [(Status::Active, 2), (Status::Joining, 0)]);
}
