//! Model checking of the election state machine: all orders of events in small elections.
//!
//! The states of the model contain values of [`Election`], and a step is one call of the state machine. Sent
//! messages are kept forever and may arrive at any time, never, or twice. This covers loss, delay, reordering and
//! duplication. In models without a clock, every timeout may happen at any time. In models with one, the clock of each
//! voter runs at its own rate, and voters may act late. A message that a promise suppresses is equivalent to a lost
//! one, so the models without a clock have neither promises nor PreVotes.
//!
//! By default, searches that expect no violation stop after some thousands of states, and long ones are skipped.
//! `LONG_TESTS=1` runs all of them to the end, which takes a minute. With `--release`, it also searches larger models.

mod checks;

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::fmt;
use std::hash::{BuildHasherDefault, Hash, Hasher};
use std::sync::Arc;

use super::super::*;
use super::names;

/// A message with its sender and the sender's generation.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Envelope {
    from: usize,
    generation: u64,
    to: usize,
    frame: Frame,
}

#[derive(Clone, Debug, Hash)]
struct Voter {
    election: Election,
    generation: u64,
    /// The vote that the voter finds after a crash.
    disk: Option<Vote>,
    /// The vote that is being written.
    writing: Option<Vote>,
    /// Index of the set of voters that it uses.
    set: usize,
    /// Ticks by which its clock advances in one step of time.
    rate: u32,
    /// The token from the voter's last lease check, with which it is about to act.
    checked: Option<FencingToken>,
    has_checked: bool,
}

/// A value with its hash, shared by all states in which it is the same.
#[derive(Clone, Debug)]
struct Shared<T> {
    value: Arc<T>,
    hash: u64,
}

impl<T: Hash> Shared<T> {
    fn new(value: T) -> Self {
        let hash = hash(&value);
        Self { value: Arc::new(value), hash }
    }
}

impl<T> std::ops::Deref for Shared<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

/// A simple hasher, because the one of the standard library would take most of the time without optimisation.
struct FastHasher(u64);

impl Default for FastHasher {
    fn default() -> Self {
        Self(0x1405_7b7e_f767_814f)
    }
}

impl Hasher for FastHasher {
    fn write(&mut self, bytes: &[u8]) {
        for chunk in bytes.chunks(8) {
            let mut word = [0; 8];
            word[..chunk.len()].copy_from_slice(chunk);
            self.write_u64(u64::from_le_bytes(word));
        }
    }

    fn write_u64(&mut self, value: u64) {
        let mixed = u128::from(self.0 ^ value) * 0x9e37_79b9_7f4a_7c15;
        self.0 = (mixed as u64) ^ (mixed >> 64) as u64 ^ self.0.rotate_left(23);
    }

    fn write_u8(&mut self, value: u8) {
        self.write_u64(value.into());
    }

    fn write_u32(&mut self, value: u32) {
        self.write_u64(value.into());
    }

    fn write_usize(&mut self, value: usize) {
        self.write_u64(value as u64);
    }

    fn finish(&self) -> u64 {
        let mut last = Self(self.0);
        last.write_u64(0x2545_f491_4f6c_dd1d);
        last.0
    }
}

fn hash(value: &impl Hash) -> u64 {
    let mut hasher = FastHasher::default();
    value.hash(&mut hasher);
    hasher.finish()
}

/// All voters, the messages in flight, and the relevant history.
#[derive(Clone, Debug)]
struct State {
    voters: Vec<Shared<Voter>>,
    /// Messages by their hashes.
    messages: Arc<BTreeMap<u64, Envelope>>,
    time: u32,
    crashes: u32,
    /// The winner of each election, by token.
    elected: BTreeMap<FencingToken, usize>,
    fence: Fence,
    /// The greatest token of any leader so far, and whether there was a leader before it.
    last_leader: Option<(FencingToken, bool)>,
    /// The last token that the fence accepted.
    accepted: Option<FencingToken>,
    violated_rule: Option<&'static str>,
}

impl Hash for State {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        for voter in &self.voters {
            voter.hash.hash(hasher);
        }
        for key in self.messages.keys() {
            key.hash(hasher);
        }
        (self.time, self.crashes).hash(hasher);
        self.elected.hash(hasher);
        self.fence.hash(hasher);
        self.last_leader.hash(hasher);
        self.accepted.hash(hasher);
        self.violated_rule.hash(hasher);
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Step {
    Deliver(u64),
    Timeout(usize),
    /// The vote of this voter is on disk.
    Written(usize),
    Crash(usize),
    /// The voter restarts with the next set of voters.
    Upgrade(usize),
    Resign(usize),
    Transfer(usize, usize),
    /// The voter checks whether it leads.
    Check(usize),
    /// The voter acts as a leader, based on its last check. Each voter does so once.
    Act(usize),
    Tick,
}

impl fmt::Debug for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let of = |voter: usize| char::from(b'a' + voter as u8);
        match *self {
            Self::Deliver(key) => write!(f, "deliver {key:016x}"),
            Self::Timeout(voter) => write!(f, "timeout of {}", of(voter)),
            Self::Written(voter) => write!(f, "{} has written", of(voter)),
            Self::Crash(voter) => write!(f, "{} restarts", of(voter)),
            Self::Upgrade(voter) => write!(f, "{} restarts with the next voters", of(voter)),
            Self::Resign(voter) => write!(f, "{} resigns", of(voter)),
            Self::Transfer(voter, to) => write!(f, "{} transfers to {}", of(voter), of(to)),
            Self::Check(voter) => write!(f, "{} checks", of(voter)),
            Self::Act(voter) => write!(f, "{} acts", of(voter)),
            Self::Tick => write!(f, "time passes"),
        }
    }
}

/// The possible events of a model and their limits.
#[derive(Clone, Debug)]
struct Model {
    /// All voters. Voters outside the first set start with the second set.
    all: &'static str,
    names: Vec<NodeName>,
    sets: Vec<Voters>,
    /// Voters that try to become the leader.
    candidates: &'static str,
    params: Params,
    /// Highest term in which voters become candidates.
    max_term: u64,
    crashes: u32,
    /// Voters that may crash, and whose disks are slow.
    crashing: &'static str,
    /// Clock rates of the voters, one list for each initial state. If empty, the model has no time.
    rates: Vec<Vec<u32>>,
    time: u32,
    /// Number of heartbeats of a leader. If it is zero, none is ever delivered.
    max_heartbeats: u64,
    /// Whether a write takes a separate step.
    is_disk_slow: bool,
    /// Whether to shrink the search by dropping denied votes, messages of outdated terms, and responses to heartbeats
    /// in models without time.
    prunes_messages: bool,
    /// Whether leaders resign and transfer their leadership.
    has_transfers: bool,
    /// Whether leaders check their lease and later act on a resource.
    has_actions: bool,
    /// The violation to search for. All others are ignored.
    expected_violation: Option<&'static str>,
    has_fence: bool,
    /// Whether voters without disks have not started yet.
    starts_in_recovery: bool,
}

impl Model {
    fn start(&self, voter: usize, set: usize, generation: u64, disk: Option<Vote>, now: Time) -> Option<Election> {
        let own_id = NodeId::new(self.names[voter].clone(), generation);
        let voters = self.sets[set].clone();
        let mut election = Election::new("e".into(), own_id.clone(), voters, self.params.clone(), disk, 0, now).ok()?;
        if self.candidates.contains(own_id.name().local()) {
            election.handle(Input::Campaign, now);
            // The random delay may be zero.
            election.due = Some(now.max(election.no_votes_until));
        }
        Some(election)
    }

    fn may_crash(&self, voter: usize) -> bool {
        self.crashing.contains(self.names[voter].local())
    }

    fn initial_state(&self, rates: &[u32]) -> State {
        let voter = |at: usize| {
            let set = usize::from(self.sets[0].index_of(&self.names[at]).is_none());
            let mut election = self.start(at, set, 1, None, Time::ZERO).expect("nothing is stored");
            if election.recovery.is_some() && !self.starts_in_recovery {
                election.recovery = None;
                election.no_votes_until = Time::ZERO;
                election.generations.fill(1);
                election.due = election.due.map(|_| Time::ZERO);
            }
            let rate = rates.get(at).copied().unwrap_or(1);
            Voter { election, generation: 1, disk: None, writing: None, set, rate, checked: None, has_checked: false }
        };
        let mut state = State {
            voters: (0..self.all.len()).map(|at| Shared::new(voter(at))).collect(),
            messages: Arc::default(),
            time: 0,
            crashes: 0,
            elected: BTreeMap::new(),
            fence: Fence::default(),
            last_leader: None,
            accepted: None,
            violated_rule: None,
        };
        for at in 0..self.all.len() {
            state.act(at, self, |_, _| ());
        }
        state
    }
}

impl State {
    fn clock(&self, voter: usize) -> Time {
        Duration::from_millis(u64::from(self.time * self.voters[voter].rate))
    }

    fn leads(&self, voter: usize) -> bool {
        self.voters[voter].election.leads(self.clock(voter))
    }

    /// Runs an action of a voter and collects its outputs.
    fn act<R>(&mut self, at: usize, model: &Model, act: impl FnOnce(&mut Voter, Time) -> R) -> R {
        let now = self.clock(at);
        let mut voter = (*self.voters[at]).clone();
        let result = act(&mut voter, now);
        self.settle(at, voter, model);
        result
    }

    fn settle(&mut self, at: usize, mut voter: Voter, model: &Model) {
        let now = self.clock(at);
        while let Some(output) = voter.election.poll_output() {
            match output {
                Output::Persist(vote) if model.is_disk_slow && model.may_crash(at) => voter.writing = Some(*vote),
                Output::Persist(vote) => self.write(&mut voter, *vote, now, model),
                Output::Send { to, frame } => self.send(at, &voter, &to, frame, model),
                Output::Leading { .. } | Output::SteppedDown { .. } | Output::Observed { .. } => {}
            }
        }
        if voter.election.is_elected() {
            let token = voter.election.token(voter.election.vote.term);
            if *self.elected.entry(token).or_insert(at) != at {
                self.record_violation("two leaders with the same token", model);
            }
        }
        self.voters[at] = Shared::new(voter);
    }

    fn record_violation(&mut self, rule: &'static str, model: &Model) {
        if model.expected_violation.is_none_or(|expected| expected == rule) {
            self.violated_rule = Some(rule);
        }
    }

    fn write(&mut self, voter: &mut Voter, vote: Vote, now: Time, model: &Model) {
        if voter.disk.as_ref().is_some_and(|before| before.term > vote.term) {
            self.record_violation("a stored term decreased", model);
        }
        let is_other = |before: &Vote| {
            before.term == vote.term && before.choice != VotedFor::Nobody && before.choice != vote.choice
        };
        if voter.disk.as_ref().is_some_and(is_other) {
            self.record_violation("a vote changed within its term", model);
        }
        voter.disk = Some(vote);
        voter.election.handle(Input::Persisted { is_written: true }, now);
    }

    fn send(&mut self, from: usize, voter: &Voter, to: &NodeName, frame: Frame, model: &Model) {
        let to = model.names.iter().position(|name| name == to).expect("the receiver is a voter");
        let is_pruned = match frame.message {
            ElectionMessage::VoteResponse { is_granted: false, .. } => model.prunes_messages,
            ElectionMessage::HeartbeatResponse { .. } => model.prunes_messages && model.rates.is_empty(),
            ElectionMessage::Heartbeat { .. } => model.max_heartbeats == 0,
            ElectionMessage::LeaderInfo { .. } => true,
            _ => false,
        };
        if is_pruned {
            return;
        }
        if let ElectionMessage::VoteResponse { is_granted: true, .. } = frame.message
            && voter.election.recovery.is_some()
        {
            self.record_violation("a recovering voter granted a vote", model);
        }
        let envelope = Envelope { from, generation: voter.generation, to, frame };
        let key = hash(&envelope);
        if !self.messages.contains_key(&key) {
            Arc::make_mut(&mut self.messages).insert(key, envelope);
        }
    }

    fn restart(&mut self, at: usize, set: usize, model: &Model) -> Option<()> {
        let Voter { generation, disk, rate, .. } = (*self.voters[at]).clone();
        let election = model.start(at, set, generation + 1, disk.clone(), self.clock(at))?;
        let voter = Voter {
            election,
            generation: generation + 1,
            disk,
            writing: None,
            set,
            rate,
            checked: None,
            has_checked: false,
        };
        self.settle(at, voter, model);
        Some(())
    }
}

/// Result of a search.
struct SearchResult {
    /// Number of different states.
    states: usize,
    /// Maximum number of steps from an initial state.
    depth: usize,
    /// Whether one leader followed another.
    has_succession: bool,
    /// The first violation, with the shortest sequence of steps that leads to it.
    violation: Option<(&'static str, Vec<Step>)>,
}

impl Model {
    /// Visits the states in breadth-first order, until one violates a rule or the limit is exceeded. States with equal
    /// hashes are considered equal.
    fn search(&self, max_states: usize) -> SearchResult {
        // The previous state and the step from it, by the hash of the state.
        let mut origins: HashMap<u64, Option<(u64, Step)>, BuildHasherDefault<FastHasher>> = HashMap::default();
        let mut queue = VecDeque::new();
        for state in self.initial_states() {
            let key = hash(&state);
            if origins.insert(key, None).is_none() {
                queue.push_back((key, 0, state));
            }
        }
        let mut result = SearchResult { states: 0, depth: 0, has_succession: false, violation: None };
        let mut steps = Vec::new();
        while let Some((key, depth, state)) = queue.pop_front() {
            result.depth = depth;
            result.has_succession |= self.has_succession(&state);
            if let Some(rule) = state.violated_rule {
                let path = std::iter::successors(origins[&key], |(key, _)| origins[key]);
                let mut path: Vec<Step> = path.map(|(_, step)| step).collect();
                path.reverse();
                result.violation = Some((rule, path));
                break;
            }
            if origins.len() > max_states {
                continue;
            }
            self.possible_steps(&state, &mut steps);
            for step in steps.drain(..) {
                let Some(next) = self.next_state(&state, step) else { continue };
                let next_key = hash(&next);
                if let Entry::Vacant(origin) = origins.entry(next_key) {
                    origin.insert(Some((key, step)));
                    queue.push_back((next_key, depth + 1, next));
                }
            }
        }
        result.states = origins.len();
        result
    }

    fn initial_states(&self) -> Vec<State> {
        if self.rates.is_empty() {
            vec![self.initial_state(&[])]
        } else {
            self.rates.iter().map(|rates| self.initial_state(rates)).collect()
        }
    }

    fn possible_steps(&self, state: &State, steps: &mut Vec<Step>) {
        let is_relevant = |envelope: &Envelope| {
            let Envelope { to, frame, .. } = envelope;
            let election = &state.voters[*to].election;
            let is_outdated = frame.term < election.vote.term;
            match frame.message {
                // A voter that has responded to a recovery request does not receive it again.
                ElectionMessage::Recovery => {
                    election.generations.get(envelope.from).is_some_and(|known| *known < envelope.generation)
                }
                ElectionMessage::RecoveryResponse { generation, .. }
                | ElectionMessage::AlsoRecovering { generation } => {
                    election.recovery.is_some() && generation == election.context.own_id.generation()
                }
                ElectionMessage::VoteResponse { .. } if frame.term == election.vote.term => {
                    matches!(election.role, Role::Candidate(_))
                }
                // Outdated heartbeats are delivered in models with time, where the response ends a lease.
                ElectionMessage::Heartbeat { .. } if !self.rates.is_empty() => true,
                _ => !(self.prunes_messages && is_outdated),
            }
        };
        let relevant = state.messages.iter().filter(|(_, envelope)| is_relevant(envelope));
        steps.extend(relevant.map(|(key, _)| Step::Deliver(*key)));
        for (at, voter) in state.voters.iter().enumerate() {
            let election = &voter.election;
            let may_time_out = match &election.role {
                Role::Leader(leading) => leading.is_expired(state.clock(at)) || leading.number < self.max_heartbeats,
                // With the previous set of voters, the limit is one term lower.
                _ => {
                    election.vote.term < self.max_term - (self.sets.len() - 1 - voter.set) as u64
                        || election.recovery.is_some()
                }
            };
            if may_time_out && election.poll_timeout().is_some_and(|due| due <= state.clock(at)) {
                steps.push(Step::Timeout(at));
            }
            if voter.writing.is_some() {
                steps.push(Step::Written(at));
            }
            if state.crashes < self.crashes && self.may_crash(at) {
                steps.push(Step::Crash(at));
            }
            if voter.set + 1 < self.sets.len() && self.sets[voter.set + 1].index_of(&self.names[at]).is_some() {
                steps.push(Step::Upgrade(at));
            }
            if self.has_transfers && election.is_elected() && election.vote.term < self.max_term {
                if !self.has_actions {
                    steps.push(Step::Resign(at));
                }
                let others =
                    (0..state.voters.len()).filter(|to| *to != at && state.voters[*to].election.is_campaigning);
                steps.extend(others.map(|to| Step::Transfer(at, to)));
            }
            if self.has_actions && !voter.has_checked && state.leads(at) {
                steps.push(Step::Check(at));
            }
            if voter.checked.is_some() {
                steps.push(Step::Act(at));
            }
        }
        if state.time < self.time {
            steps.push(Step::Tick);
        }
    }

    fn next_state(&self, state: &State, step: Step) -> Option<State> {
        let mut next = state.clone();
        match step {
            Step::Deliver(key) => {
                let Envelope { from, generation, to, frame } = state.messages[&key].clone();
                let from = NodeId::new(self.names[from].clone(), generation);
                next.act(to, self, |voter, now| voter.election.handle(Input::Frame { from, frame }, now));
            }
            Step::Timeout(at) => next.act(at, self, |voter, now| voter.election.handle_timeout(now)),
            Step::Written(at) => {
                let mut voter = (*next.voters[at]).clone();
                let (vote, now) = (voter.writing.take()?, next.clock(at));
                next.write(&mut voter, vote, now, self);
                next.settle(at, voter, self);
            }
            Step::Crash(at) => {
                next.crashes += 1;
                next.restart(at, next.voters[at].set, self)?;
            }
            Step::Upgrade(at) => next.restart(at, next.voters[at].set + 1, self)?,
            Step::Resign(at) => next.act(at, self, |voter, now| voter.election.handle(Input::Resign, now)),
            Step::Transfer(at, to) => {
                let to = self.names[to].clone();
                next.act(at, self, |voter, now| voter.election.handle(Input::Transfer { to }, now));
            }
            Step::Check(at) => next.act(at, self, |voter, _| {
                voter.has_checked = true;
                voter.checked = Some(voter.election.token(voter.election.vote.term));
            }),
            Step::Act(at) => {
                let token = next.act(at, self, |voter, _| voter.checked.take())?;
                if !self.has_fence || next.fence.check(token).is_ok() {
                    if next.accepted.is_some_and(|before| token < before) {
                        next.record_violation("a resource accepted a stale token", self);
                    }
                    next.accepted = Some(token);
                }
            }
            Step::Tick => next.time += 1,
        }
        for voter in &next.voters {
            let token = voter.election.lease().map(|(token, _)| token);
            if let Some(token) = token.filter(|token| next.last_leader.is_none_or(|(before, _)| before < *token)) {
                next.last_leader = Some((token, next.last_leader.is_some()));
            }
        }
        let leaders: Vec<usize> = (0..next.voters.len()).filter(|at| next.leads(*at)).collect();
        if leaders.len() > 1 {
            next.record_violation("overlapping leases", self);
        }
        Some(next)
    }

    /// Returns whether one leader has followed another, or whether there is a leader if there can be only one.
    fn has_succession(&self, state: &State) -> bool {
        if self.rates.is_empty() {
            (self.max_term == 1 || self.starts_in_recovery) && !state.elected.is_empty() || state.elected.len() > 1
        } else {
            state.last_leader.is_some_and(|(_, is_second)| is_second || (self.max_term == 1 && self.sets.len() == 1))
        }
    }
}
