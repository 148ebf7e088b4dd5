//! Candidates: first a PreVote, then a request for votes in a new term.

use std::collections::BTreeSet;

#[cfg(test)]
use super::Mutation;
use super::recovery::{Responses, consistent_quorum};
use super::vote::VotedFor;
use super::{Election, Role, Time};
use crate::util::trees::IntoTree;
use crate::wire::election::{ElectionMessage, LeaseRelease, MAX_NUMBER};

/// Voters that would vote for this node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct PreVoteRound {
    granted: BTreeSet<usize>,
    /// Time at which the request is repeated.
    pub(super) retry_at: Time,
}

/// Voters that have voted for this node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct VoteRound {
    /// The generation of each voter, and the generations of all voters that it knew.
    votes: Responses,
    release: Option<LeaseRelease>,
    /// Time at which the request is repeated.
    pub(super) retry_at: Time,
}

impl Election {
    pub(super) fn start_campaign(&mut self, now: Time) {
        if !self.is_voter() || self.is_campaigning {
            return;
        }
        self.is_campaigning = true;
        if matches!(self.role, Role::Follower) {
            self.schedule_first_pre_vote(now);
        }
    }

    pub(super) fn schedule_first_pre_vote(&mut self, now: Time) {
        // An existing leader's heartbeat arrives within this delay.
        let delay = self.context.params.heartbeat + self.random_delay(self.context.params.timeout / 2);
        self.schedule_pre_vote(delay, now);
    }

    /// Asks the other voters whether they would vote for this node, unless it may not become a candidate now.
    pub(super) fn start_pre_vote(&mut self, now: Time) {
        let delay = self.context.params.timeout / 2 + self.random_delay(self.context.params.timeout_jitter / 2);
        self.schedule_pre_vote(delay, now);
        if self.is_retired || !self.is_campaigning || self.is_promised(None, now) || self.is_disk_failing(now) {
            return;
        }
        #[cfg(test)]
        if self.context.params.skips_pre_vote {
            return self.become_candidate(None, now);
        }
        self.round += 1;
        let granted = self.context.index.into_iter().into_tree();
        self.role = Role::PreCandidate(PreVoteRound { granted, retry_at: now + self.context.params.heartbeat });
        self.send_all(&ElectionMessage::PreVote { round: self.round });
        self.count_pre_votes(now);
    }

    pub(super) fn on_pre_vote_response(&mut self, index: usize, round: u64, is_granted: bool, now: Time) {
        let is_current = round == self.round;
        if let Role::PreCandidate(round) = &mut self.role
            && is_current
            && is_granted
        {
            round.granted.insert(index);
            self.count_pre_votes(now);
        }
    }

    fn count_pre_votes(&mut self, now: Time) {
        if let Role::PreCandidate(round) = &self.role
            && self.has_quorum(|index| round.granted.contains(&index))
            && !self.is_promised(None, now)
        {
            self.become_candidate(None, now);
        }
    }

    /// Becomes a candidate in the next term.
    pub(super) fn become_candidate(&mut self, release: Option<LeaseRelease>, now: Time) {
        if self.vote.term >= MAX_NUMBER || self.is_disk_failing(now) {
            return;
        }
        let Some(index) = self.context.index else { return };
        self.counters.campaigns += 1;
        self.vote.term += 1;
        self.vote.choice = VotedFor::For(self.context.voters.names()[index].clone());
        let retry_at = now + self.context.params.heartbeat;
        self.role = Role::Candidate(VoteRound { votes: Responses::new(), release: release.clone(), retry_at });
        let delay = self.context.params.timeout / 2 + self.random_delay(self.context.params.timeout_jitter / 2);
        self.schedule_pre_vote(delay, now);
        self.send_all(&ElectionMessage::RequestVote { release });
        if self.is_durable() {
            self.count_own_vote(now);
        }
    }

    /// Counts this node's own vote, once it is on disk if that is required.
    pub(super) fn count_own_vote(&mut self, now: Time) {
        if let (Role::Candidate(_), Some(index)) = (&self.role, self.context.index) {
            self.count_vote(index, self.generation_of(&self.context.own_id), self.generations.clone(), now);
        }
    }

    pub(super) fn count_vote(&mut self, index: usize, generation: u64, generations: Vec<u64>, now: Time) {
        #[cfg(test)]
        let counts_all = self.has_mutation(Mutation::NoGenerations);
        let Role::Candidate(candidacy) = &mut self.role else { return };
        if generations.len() != self.generations.len() {
            self.counters.malformed += 1;
            return;
        }
        candidacy.votes.insert(index, (generation, generations));
        let Role::Candidate(VoteRound { votes, .. }) = &self.role else { return };
        let is_quorum = |indices: &[usize]| self.has_quorum(|index| indices.contains(&index));
        let is_elected = consistent_quorum(votes, &is_quorum).is_some();
        #[cfg(test)]
        let is_elected = is_elected || counts_all && self.has_quorum(|index| votes.contains_key(&index));
        // A candidate sends no vote requests before its own vote is on disk, and cannot win before that either.
        if is_elected && self.is_durable() {
            self.become_leader(now);
        }
    }

    /// Ends the candidacy, because the node's own vote could not be written to disk.
    pub(super) fn on_own_vote_failed(&mut self, now: Time) {
        if matches!(self.role, Role::PreCandidate(_) | Role::Candidate(_)) {
            self.role = Role::Follower;
            self.reset_election_timeout(now);
        }
    }

    /// Repeats the request to the voters that have not responded.
    pub(super) fn repeat_request(&mut self, now: Time) {
        let next = now + self.context.params.heartbeat;
        let (message, granted): (_, BTreeSet<usize>) = match &mut self.role {
            Role::PreCandidate(round) if round.retry_at <= now => {
                round.retry_at = next;
                (ElectionMessage::PreVote { round: self.round }, round.granted.clone())
            }
            Role::Candidate(candidacy) if candidacy.retry_at <= now => {
                candidacy.retry_at = next;
                (
                    ElectionMessage::RequestVote { release: candidacy.release.clone() },
                    candidacy.votes.keys().copied().into_tree(),
                )
            }
            _ => return,
        };
        for index in self.others().filter(|index| !granted.contains(index)) {
            self.send(index, message.clone());
        }
    }

    fn has_quorum(&self, has: impl Fn(usize) -> bool) -> bool {
        #[cfg(test)]
        if self.has_mutation(Mutation::LiveQuorum) {
            // The voters that have responded count as all live voters.
            return self.context.index.is_some_and(has);
        }
        self.context.voters.is_quorum(has)
    }
}
