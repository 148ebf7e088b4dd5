//! Recovery of a voter without a disk after a restart.
//!
//! The voter has forgotten its vote and asks the others, as in Michael, Ports, Sharma and Szekeres, "Recovering shared
//! objects without stable storage" (DISC 2017). Each voter that responds remembers the new generation. A vote carries
//! the generations that the voter knows, so a candidate does not count the vote of a generation that has ended
//! according to another vote.

use std::collections::BTreeMap;

use super::vote::VotedFor;
use super::{Election, Time};
use crate::wire::election::{ElectionMessage, MAX_NUMBER};

/// Responses by voter: the generation that responded, and the generations of all voters that it knew.
pub(super) type Responses = BTreeMap<usize, (u64, Vec<u64>)>;

/// Responses that a recovering voter has received.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Recovery {
    responses: Responses,
    /// Highest term in the responses.
    term: u64,
    /// Voters that are recovering too, and their generations.
    also_recovering: BTreeMap<usize, u64>,
    pub(super) retry_at: Time,
}

/// Returns a quorum of the responding voters in which no voter knows a later generation of another, if there is one.
///
/// The other responses do not count. So a single voter that reports invented generations cannot invalidate the
/// responses of a majority.
pub(super) fn consistent_quorum(responses: &Responses, is_quorum: &dyn Fn(&[usize]) -> bool) -> Option<Vec<usize>> {
    fn search(
        indices: Vec<usize>,
        is_superseded: &dyn Fn(usize, usize) -> bool,
        is_quorum: &dyn Fn(&[usize]) -> bool,
    ) -> Option<Vec<usize>> {
        if !is_quorum(&indices) {
            return None;
        }
        let find_conflict =
            |index: &usize| indices.iter().find(|other| is_superseded(*index, **other)).map(|other| [*index, *other]);
        let Some(pair) = indices.iter().find_map(find_conflict) else { return Some(indices) };
        // A quorum lacks at most a minority of the voters, so the recursion is shallow.
        pair.into_iter().find_map(|without| {
            let indices = indices.iter().copied().filter(|index| *index != without).collect();
            search(indices, is_superseded, is_quorum)
        })
    }
    // Returns whether the second voter knows a later generation of the first.
    let is_superseded = |index: usize, other: usize| {
        responses[&other].1.get(index).is_some_and(|generation| *generation > responses[&index].0)
    };
    search(responses.keys().copied().collect(), &is_superseded, is_quorum)
}

impl Recovery {
    pub(super) fn new(now: Time) -> Self {
        Self { responses: Responses::new(), term: 0, also_recovering: BTreeMap::new(), retry_at: now }
    }
}

impl Election {
    pub(super) fn request_recovery(&mut self, now: Time) {
        let Some(recovery) = &mut self.recovery else { return };
        recovery.retry_at = now + self.context.params.heartbeat * 2;
        self.send_all(&ElectionMessage::Recovery);
        self.restart_from_scratch(now);
    }

    /// Handles the recovery request of another voter, whose earlier generations have ended.
    pub(super) fn on_recovery_request(&mut self, index: usize, generation: u64) {
        if !self.context.voters.is_diskless() {
            return;
        }
        self.generations[index] = generation;
        let message = match self.recovery {
            Some(_) => ElectionMessage::AlsoRecovering { generation },
            None => {
                let has_started = self.started_with.get(index) == Some(&generation);
                ElectionMessage::RecoveryResponse { generation, has_started, generations: self.generations.clone() }
            }
        };
        self.send(index, message);
    }

    pub(super) fn on_recovery_response(
        &mut self,
        index: usize,
        generation: u64,
        term: u64,
        message: ElectionMessage,
        now: Time,
    ) {
        let ElectionMessage::RecoveryResponse { has_started, generations, .. } = message else { return };
        if self.recovery.is_none() || self.is_implausible_term(term, now) {
            return;
        }
        let Some(recovery) = &mut self.recovery else { return };
        if generations.len() != self.generations.len() {
            self.counters.malformed += 1;
            return;
        }
        recovery.also_recovering.remove(&index);
        recovery.responses.insert(index, (generation, generations));
        recovery.term = recovery.term.max(term);
        // The quorum consists of other voters, because this one has forgotten its state. No quorum is needed if the
        // responder started from scratch together with this generation. This voter was only late then: it has not voted
        // in this generation, and the voters that started with it know no other.
        let voters = &self.context.voters;
        let quorum =
            consistent_quorum(&recovery.responses, &|indices| voters.is_quorum(|index| indices.contains(&index)));
        if !has_started && quorum.is_none() {
            return;
        }
        // A voter that was only late has forgotten no generations. It does not accept them from a single response,
        // which could report all other voters as superseded.
        for index in quorum.unwrap_or_default() {
            for (known, generation) in self.generations.iter_mut().zip(&recovery.responses[&index].1) {
                *known = (*known).max(*generation);
            }
        }
        let term = recovery.term;
        self.finish_recovery(term, now);
    }

    pub(super) fn on_also_recovering(&mut self, index: usize, generation: u64, now: Time) {
        let Some(recovery) = &mut self.recovery else { return };
        if !recovery.responses.contains_key(&index) {
            recovery.also_recovering.insert(index, generation);
        }
        self.restart_from_scratch(now);
    }

    /// Starts from scratch if all voters have forgotten their votes. Operators should raise the epoch in this case. If
    /// they do not, the first term is still higher than all earlier ones, because it is the sum of the voters'
    /// generations, which are timestamps.
    fn restart_from_scratch(&mut self, now: Time) {
        let Some(recovery) = &self.recovery else { return };
        if recovery.also_recovering.len() + 1 < self.context.voters.names().len() {
            return;
        }
        let others = recovery.also_recovering.values().fold(0, |sum: u64, generation| sum.saturating_add(*generation));
        let term = others.saturating_add(self.generation_of(&self.context.own_id)).min(MAX_NUMBER / 2);
        self.started_with = self.generations.clone();
        for (index, generation) in &recovery.also_recovering {
            self.started_with[*index] = *generation;
        }
        self.finish_recovery(term, now);
    }

    fn finish_recovery(&mut self, term: u64, now: Time) {
        self.recovery = None;
        self.vote.term = self.vote.term.max(term);
        self.vote.choice = VotedFor::Unknown;
        self.reset_election_timeout(now);
    }
}
