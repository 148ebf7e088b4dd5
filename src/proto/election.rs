//! State machine of one election on one node.
//!
//! Terms, votes and heartbeats follow Raft (Ongaro and Ousterhout, 2014), without its log. A voter votes once per
//! term, and stores its vote before it responds. A candidate first sends a PreVote, so that a voter that was cut off
//! does not disturb the others when it returns. A leader holds a lease, which is extended when a majority of voters
//! responds to a heartbeat. These voters vote for no other candidate until some time after the lease has expired.
//!
//! The leader counts its lease from the time at which it sent the heartbeat. A voter counts its promise from the time
//! at which the heartbeat arrived. Each uses its own clock, so the clocks need not show the same time. They must only
//! run at nearly the same rate: each may deviate from the true rate by the configured drift.

mod blank;
mod candidate;
mod fence;
mod leader;
mod observer;
mod recovery;
mod vote;
mod voter;
mod voters;

use std::collections::VecDeque;
use std::hash::{Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use self::blank::Blank;
use self::candidate::{PreVoteRound, VoteRound};
pub use self::fence::Fence;
use self::leader::LeaderState;
pub use self::leader::StepDownReason;
use self::recovery::Recovery;
use self::vote::VoteStore;
pub(crate) use self::vote::{Vote, VotedFor};
use self::voter::LeasePromise;
pub(crate) use self::voters::{VoterSet, Voters};
use crate::error::ElectionError;
use crate::id::{FencingToken, NodeId, NodeName};
use crate::wire::directory::Text;
use crate::wire::election::{ElectionFrame as Frame, ElectionMessage, VoterSetId};

/// Time since a fixed moment in the past, from a monotonic clock that also runs while the machine is suspended.
pub(crate) type Time = Duration;

/// Time parameters of an election.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Params {
    /// Interval between the heartbeats of a leader.
    pub(crate) heartbeat: Duration,
    /// Time without a heartbeat after which a voter becomes a candidate, plus a random part of up to `timeout_jitter`.
    pub(crate) timeout: Duration,
    pub(crate) timeout_jitter: Duration,
    /// Additional delay before this voter becomes a candidate, so that preferred voters are elected first.
    pub(crate) priority_delay: Duration,
    /// Time for which the leader holds the lease, counted from a heartbeat to which a majority has responded.
    pub(crate) lease_duration: Duration,
    /// Time for which a voter keeps the promise of its response. It is always longer than `lease_duration`.
    pub(crate) promise_duration: Duration,
    /// Unix time at which the clock of [`Time`] was zero. It limits the terms that this node accepts.
    pub(crate) clock_origin: Duration,
    /// A rule that this node violates on purpose.
    #[cfg(test)]
    pub(crate) mutation: Option<Mutation>,
    /// Whether a candidate skips the PreVote.
    #[cfg(test)]
    pub(crate) skips_pre_vote: bool,
    /// Whether a voter without a stored vote knows that it has never voted.
    #[cfg(test)]
    pub(crate) is_first_start: bool,
}

/// Rules that can be violated on purpose. The model checker must detect each of them.
#[cfg(test)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mutation {
    /// A voter votes for every candidate that requests it.
    DoubleVote,
    /// A heartbeat or a step down erases the vote of its own term.
    ForgottenVote,
    /// A lease is counted from the time at which the responses arrived.
    LeaseFromReceipt,
    /// A restarted voter votes before its earlier promises have expired.
    ForgottenPromise,
    /// A majority of the responding voters is a quorum.
    LiveQuorum,
    /// A restarted voter without a disk only waits, instead of running the recovery protocol.
    WaitOnly,
    /// The version of the voters is ignored, so votes of different sets count together.
    NoVersion,
    /// Messages are sent before the vote is stored.
    EarlyMessage,
    /// Votes of ended generations count.
    NoGenerations,
    /// A leader that transfers its leadership continues to lead.
    LeadsAfterTransfer,
}

impl Params {
    /// Creates the parameters for a lease, with clocks that deviate by at most `drift_ppm` microseconds per second.
    pub(crate) fn new(heartbeat: Duration, lease: Duration, drift_ppm: u32, priority_delay: Duration) -> Self {
        let drift = lease * drift_ppm / 1_000_000;
        Self {
            heartbeat,
            timeout: lease,
            timeout_jitter: lease,
            priority_delay,
            lease_duration: lease - drift,
            promise_duration: lease + drift,
            clock_origin: Duration::ZERO,
            #[cfg(test)]
            mutation: None,
            #[cfg(test)]
            skips_pre_vote: false,
            #[cfg(test)]
            is_first_start: false,
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) enum Input {
    Frame {
        from: NodeId,
        frame: Frame,
    },
    /// Result of [`Output::Persist`]: whether the vote is durably on disk.
    Persisted {
        is_written: bool,
    },
    /// This node should try to become the leader, until [`Input::Resign`].
    Campaign,
    /// This node should no longer try to lead. If it leads, it steps down.
    Resign,
    /// The leadership should be transferred to another voter at once.
    Transfer {
        to: NodeName,
    },
    /// A member has died, left or been superseded.
    MemberRemoved {
        name: NodeName,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Output {
    /// Store this vote in place of the previous one. [`Input::Persisted`] must follow.
    Persist(Box<Vote>),
    /// Send a frame to the generation of this node that has a session.
    Send { to: NodeName, frame: Frame },
    /// This node leads until [`Election::lease`] ends.
    Leading { token: FencingToken },
    /// This node no longer leads.
    SteppedDown { token: FencingToken, reason: StepDownReason },
    /// The leader known to this node has changed.
    Observed { token: FencingToken, leader: Option<NodeName> },
}

/// Counters of one election on this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counters {
    /// Elections in which this node was a candidate.
    pub(crate) campaigns: u64,
    pub(crate) votes_granted: u64,
    /// Elections that this node won.
    pub(crate) elected: u64,
    /// Frames from nodes with a different set of voters.
    pub(crate) voter_mismatches: u64,
    /// Frames from nodes that are not voters.
    pub(crate) non_voters: u64,
    /// Frames with a term that no voter can have reached.
    pub(crate) implausible_terms: u64,
    /// Frames from or to ended generations.
    pub(crate) stale: u64,
    pub(crate) malformed: u64,
    /// Vote requests that were ignored because of a promise to a leader.
    pub(crate) denied_by_lease: u64,
    pub(crate) write_failures: u64,
}

/// Identity and configuration of a node in an election.
#[derive(Clone, Debug)]
struct ElectionContext {
    own_id: NodeId,
    name: Text,
    params: Params,
    voters: Voters,
    voter_set: VoterSetId,
    /// Index of this node among the voters, if it is one.
    index: Option<usize>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Role {
    Follower,
    PreCandidate(PreVoteRound),
    Candidate(VoteRound),
    Leader(LeaderState),
}

/// State of one election on one node.
#[derive(Clone, Debug)]
pub(crate) struct Election {
    context: Arc<ElectionContext>,
    vote: Vote,
    store: VoteStore,
    role: Role,
    /// Whether a later version of the voters has a leader. If so, this node does not vote again.
    is_retired: bool,
    /// Whether this node tries to become the leader.
    is_campaigning: bool,
    promise: Option<LeasePromise>,
    /// Time until which a restarted voter does not vote, because it may have forgotten a promise.
    no_votes_until: Time,
    /// Time at which this voter becomes a candidate, or this observer sends its next query.
    due: Option<Time>,
    /// Known generations of the voters, if votes are not on disk.
    generations: Vec<u64>,
    /// Generations of all voters that started from scratch together with this one, if they did.
    started_with: Vec<u64>,
    recovery: Option<Recovery>,
    blank: Option<Blank>,
    /// Number of the last PreVote round.
    round: u64,
    /// Index of the voter that received the last leader query.
    last_queried: usize,
    observed: Option<(FencingToken, Option<NodeName>)>,
    /// Last report of each voter about the leader.
    reports: Vec<Option<(FencingToken, Option<NodeName>)>>,
    rng: fastrand::Rng,
    outputs: VecDeque<Output>,
    counters: Counters,
}

impl Election {
    /// Creates the state of an election. `stored` is the last vote from [`Output::Persist`], or `None` if there is
    /// none.
    ///
    /// # Errors
    /// [`ElectionError`] if these voters cannot follow the stored ones.
    pub(crate) fn new(
        name: Text,
        own_id: NodeId,
        voters: Voters,
        params: Params,
        stored: Option<Vote>,
        seed: u64,
        now: Time,
    ) -> Result<Self, ElectionError> {
        let index = voters.index_of(own_id.name());
        let is_diskless = voters.is_diskless();
        let mut vote = Vote { set: voters.set().clone(), term: 0, choice: VotedFor::Nobody, led: None, seen: 0 };
        let is_blank = index.is_some() && !is_diskless && stored.is_none();
        #[cfg(test)]
        let is_blank = is_blank && !params.is_first_start;
        let blank = is_blank.then(|| Blank::new(now, params.promise_duration));
        let mut restarted = is_diskless || is_blank;
        if let Some(stored) = stored.clone().filter(|_| index.is_some() && !is_diskless) {
            restarted = true;
            let version = voters.set().version;
            if version < stored.seen {
                return Err(ElectionError::StaleVoters { version, stored: stored.seen });
            }
            let known = [Some(&stored.set), stored.led.as_ref()];
            #[cfg(test)]
            let known = if params.mutation == Some(Mutation::NoVersion) { [None, None] } else { known };
            for set in known.into_iter().flatten() {
                voters.check_change_from(set)?;
            }
            vote = Vote { set: voters.set().clone(), ..stored };
        }
        #[cfg(test)]
        if params.mutation == Some(Mutation::ForgottenPromise) {
            restarted = false;
        }
        let mut generations = vec![0; if is_diskless { voters.names().len() } else { 0 }];
        if let Some(generation) = index.and_then(|index| generations.get_mut(index)) {
            *generation = own_id.generation();
        }
        let recovery = (is_diskless && index.is_some()).then(|| Recovery::new(now));
        #[cfg(test)]
        let recovery = recovery.filter(|_| params.mutation != Some(Mutation::WaitOnly));
        let no_votes_until = if restarted { now + params.promise_duration } else { Time::ZERO };
        let reports = vec![None; voters.names().len()];
        let context = ElectionContext { own_id, name, voter_set: voters.voter_set(), index, params, voters };
        let mut election = Self {
            context: Arc::new(context),
            vote,
            store: VoteStore::new(is_diskless || index.is_none(), stored),
            role: Role::Follower,
            is_retired: false,
            is_campaigning: false,
            promise: None,
            no_votes_until,
            due: index.is_none().then_some(now),
            generations,
            started_with: Vec::new(),
            recovery,
            blank,
            round: 0,
            last_queried: 0,
            observed: None,
            reports,
            rng: fastrand::Rng::with_seed(seed),
            outputs: VecDeque::new(),
            counters: Counters::default(),
        };
        election.last_queried = election.rng.usize(..election.context.voters.names().len());
        election.ask_for_terms(now);
        election.store_vote(now);
        Ok(election)
    }

    /// Updates the id of this node after its generation was raised.
    pub(crate) fn set_own_id(&mut self, own_id: NodeId) {
        let generation = self.generation_of(&own_id);
        if let Some(own) = self.context.index.and_then(|index| self.generations.get_mut(index)) {
            *own = generation;
        }
        Arc::make_mut(&mut self.context).own_id = own_id;
    }

    /// Returns the generation by which the election identifies a voter. Without disks the order of generations matters,
    /// so a generation that was raised at run time counts. With disks, the generation from the start of the node
    /// counts.
    fn generation_of(&self, voter: &NodeId) -> u64 {
        if self.context.voters.is_diskless() { voter.generation() } else { voter.born() }
    }

    pub(crate) fn counters(&self) -> &Counters {
        &self.counters
    }

    pub(crate) fn is_voter(&self) -> bool {
        self.context.index.is_some()
    }

    pub(crate) fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    pub(crate) fn poll_timeout(&self) -> Option<Time> {
        if let Some(recovery) = &self.recovery {
            return Some(recovery.retry_at);
        }
        if let Some(blank) = &self.blank {
            return Some(blank.retry_at);
        }
        let own = match &self.role {
            Role::Leader(leading) => Some(leading.timeout()),
            Role::PreCandidate(PreVoteRound { retry_at, .. }) | Role::Candidate(VoteRound { retry_at, .. }) => {
                Some(*retry_at)
            }
            Role::Follower => None,
        };
        own.into_iter().chain(self.due).min()
    }

    pub(crate) fn handle_timeout(&mut self, now: Time) {
        if self.recovery.as_ref().is_some_and(|recovery| recovery.retry_at <= now) {
            self.request_recovery(now);
        } else if self.blank.is_some() {
            self.ask_for_terms(now);
        } else if matches!(self.role, Role::Leader(_)) {
            self.on_leader_timeout(now);
        } else if self.due.is_some_and(|due| due <= now) {
            if self.is_voter() { self.start_pre_vote(now) } else { self.query_leader(now) }
        } else {
            self.repeat_request(now);
        }
        self.store_vote(now);
    }

    pub(crate) fn handle(&mut self, input: Input, now: Time) {
        if let Role::Leader(leading) = &self.role
            && leading.is_expired(now)
        {
            self.on_leader_timeout(now);
        }
        match input {
            Input::Frame { from, frame } => self.on_frame(from, frame, now),
            Input::Persisted { is_written } => self.on_persisted(is_written, now),
            Input::Campaign => self.start_campaign(now),
            Input::Resign => self.resign(now),
            Input::Transfer { to } => self.transfer(&to, now),
            Input::MemberRemoved { name } => self.on_member_removed(&name, now),
        }
        self.store_vote(now);
    }

    fn on_frame(&mut self, from: NodeId, frame: Frame, now: Time) {
        let Frame { voter_set, term, message, .. } = frame;
        if let ElectionMessage::LeaderInfo { token, leader } = message {
            return self.on_leader_info(&from, token, leader, now);
        }
        if matches!(message, ElectionMessage::LeaderQuery) {
            return self.send_leader_info(&from);
        }
        #[cfg(test)]
        let voter_set = if self.has_mutation(Mutation::NoVersion) { self.context.voter_set } else { voter_set };
        if voter_set != self.context.voter_set {
            return self.on_voter_mismatch(&from, voter_set, term, &message, now);
        }
        let (Some(_), Some(index)) = (self.context.index, self.context.voters.index_of(from.name())) else {
            self.counters.non_voters += 1;
            return;
        };
        if Some(index) == self.context.index || self.is_retired {
            return;
        }
        let generation = self.generation_of(&from);
        let is_superseded = self.generations.get(index).is_some_and(|known| generation < *known);
        let addressed_generation = match &message {
            ElectionMessage::PreVoteResponse { generation, .. }
            | ElectionMessage::VoteResponse { generation, .. }
            | ElectionMessage::HeartbeatResponse { generation, .. }
            | ElectionMessage::RecoveryResponse { generation, .. }
            | ElectionMessage::AlsoRecovering { generation } => Some(*generation),
            _ => None,
        };
        if is_superseded
            || addressed_generation.is_some_and(|generation| generation != self.generation_of(&self.context.own_id))
        {
            self.counters.stale += 1;
            return;
        }
        match message {
            ElectionMessage::Recovery => self.on_recovery_request(index, generation),
            ElectionMessage::RecoveryResponse { .. } => {
                self.on_recovery_response(index, generation, term, message, now)
            }
            ElectionMessage::AlsoRecovering { .. } => self.on_also_recovering(index, generation, now),
            // A voter in recovery handles no other messages.
            _ if self.recovery.is_some() => {}
            message => self.on_message(index, generation, term, message, now),
        }
    }

    fn on_message(&mut self, index: usize, generation: u64, term: u64, message: ElectionMessage, now: Time) {
        if self.is_implausible_term(term, now) {
            return;
        }
        if self.blank.is_some() {
            return self.on_message_while_blank(index, generation, term, &message, now);
        }
        match message {
            // A PreVote does not change the term, and a RequestVote changes it only if the vote may be granted.
            ElectionMessage::PreVote { round } => return self.on_pre_vote(index, generation, term, round, now),
            ElectionMessage::RequestVote { release } => {
                return self.on_request_vote(index, generation, term, release.as_ref(), now);
            }
            _ if term > self.vote.term => {
                self.enter_term(term, now);
                if matches!(message, ElectionMessage::PreVoteResponse { .. }) {
                    // The PreVote was sent in an outdated term, so this voter tries again soon.
                    self.schedule_pre_vote(self.context.params.heartbeat, now);
                }
            }
            _ => {}
        }
        let is_current = term == self.vote.term;
        match message {
            ElectionMessage::Heartbeat { number } => self.on_heartbeat(index, generation, term, number, now),
            ElectionMessage::PreVoteResponse { round, is_granted, .. } => {
                self.on_pre_vote_response(index, round, is_granted, now)
            }
            ElectionMessage::VoteResponse { is_granted: true, generations, .. } if is_current => {
                self.count_vote(index, generation, generations, now)
            }
            ElectionMessage::HeartbeatResponse { number, .. } if is_current => {
                self.on_heartbeat_response(index, number, now)
            }
            ElectionMessage::TimeoutNow if is_current => self.on_timeout_now(index, term, now),
            ElectionMessage::StepDown if is_current => self.on_step_down(index, term, now),
            _ => {}
        }
    }

    /// Handles a frame from a node with a different set of voters.
    fn on_voter_mismatch(
        &mut self,
        from: &NodeId,
        voter_set: VoterSetId,
        term: u64,
        message: &ElectionMessage,
        now: Time,
    ) {
        self.counters.voter_mismatches += 1;
        let epoch_and_version = |voter_set: VoterSetId| (voter_set.epoch, voter_set.version);
        if epoch_and_version(voter_set) < epoch_and_version(self.context.voter_set) {
            return self.send_leader_info(from);
        }
        if epoch_and_version(voter_set) > epoch_and_version(self.context.voter_set)
            && matches!(message, ElectionMessage::Heartbeat { .. })
        {
            let token = FencingToken::new(voter_set.epoch, voter_set.version, term);
            self.on_leader_info(from, token, Some(from.name().clone()), now);
        }
    }

    /// Stops voting, because a later version of the voters has a leader.
    fn retire(&mut self, version: u64, now: Time) {
        if self.is_voter() && !self.is_retired {
            self.step_down(StepDownReason::VotersChanged, now);
            self.is_retired = true;
            self.due = None;
            self.vote.seen = self.vote.seen.max(version);
        }
    }

    /// Enters a later term.
    fn enter_term(&mut self, term: u64, now: Time) {
        self.step_down(StepDownReason::HigherTerm, now);
        self.vote.term = term;
        self.vote.choice = VotedFor::Nobody;
    }

    /// Becomes a follower, from any role.
    fn step_down(&mut self, reason: StepDownReason, now: Time) {
        let before = std::mem::replace(&mut self.role, Role::Follower);
        if let Role::Leader(leading) = before {
            self.on_leadership_lost(&leading, reason);
        }
        #[cfg(test)]
        if self.has_mutation(Mutation::ForgottenVote) {
            self.vote.choice = VotedFor::Nobody;
        }
        self.reset_election_timeout(now);
    }

    /// Records that this set of voters has had a leader.
    fn record_leader_of_set(&mut self) {
        let set = self.context.voters.set();
        if self.vote.led.as_ref().is_none_or(|led| led.version < set.version) {
            self.vote.led = Some(set.clone());
        }
    }

    fn others(&self) -> impl Iterator<Item = usize> + use<> {
        let own = self.context.index;
        (0..self.context.voters.names().len()).filter(move |index| Some(*index) != own)
    }

    fn build_frame(&self, message: ElectionMessage) -> Frame {
        let ElectionContext { name, voter_set, .. } = &*self.context;
        Frame { name: name.clone(), voter_set: *voter_set, term: self.vote.term, message }
    }

    fn send_to(&mut self, to: NodeName, message: ElectionMessage) {
        let frame = self.build_frame(message);
        self.outputs.push_back(Output::Send { to, frame });
    }

    /// Returns a random duration of up to `max`.
    fn random_delay(&mut self, max: Duration) -> Duration {
        max.mul_f64(self.rng.f64())
    }

    #[cfg(test)]
    fn has_mutation(&self, mutation: Mutation) -> bool {
        self.context.params.mutation == Some(mutation)
    }
}

/// Compares all state that determines the behaviour, except for the random number generator and the counters.
impl PartialEq for Election {
    fn eq(&self, other: &Self) -> bool {
        self.vote == other.vote
            && self.store == other.store
            && self.role == other.role
            && (self.is_retired, self.is_campaigning) == (other.is_retired, other.is_campaigning)
            && self.promise == other.promise
            && self.no_votes_until == other.no_votes_until
            && self.due == other.due
            && (&self.generations, &self.started_with) == (&other.generations, &other.started_with)
            && (&self.recovery, &self.blank) == (&other.recovery, &other.blank)
            && self.round == other.round
            && (&self.observed, &self.reports) == (&other.observed, &other.reports)
            && self.outputs == other.outputs
    }
}

impl Eq for Election {}

impl Hash for Election {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.vote.hash(state);
        self.store.hash(state);
        self.role.hash(state);
        (self.is_retired, self.is_campaigning).hash(state);
        self.promise.hash(state);
        self.no_votes_until.hash(state);
        self.due.hash(state);
        (&self.generations, &self.started_with).hash(state);
        (&self.recovery, &self.blank).hash(state);
        self.round.hash(state);
        (&self.observed, &self.reports).hash(state);
    }
}

#[cfg(test)]
mod tests;
