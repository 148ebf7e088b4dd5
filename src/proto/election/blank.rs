//! A voter that should have a stored vote, and finds none. It may be new, or may have lost its disk.
//!
//! It asks the others for their terms, with a PreVote of round zero, which changes nothing there. A forgotten vote matters only in
//! a term that another voter knows, so the highest term of all others is sufficient. If one of them stays silent, or if a quorum
//! has no votes, the voter takes its generation as its term. That is the time of its start in microseconds, and terms grow far more
//! slowly. Until then it stores nothing, so that a restart begins again.

use std::collections::BTreeMap;

use super::vote::VotedFor;
use super::{Election, Time};
use crate::wire::election::{ElectionMessage, MAX_NUMBER};

/// Campaigns count their rounds from one.
const ROUND: u64 = 0;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Blank {
    /// Terms of the voters that have responded. It is zero for one without votes.
    terms: BTreeMap<usize, u64>,
    pub(super) retry_at: Time,
    /// End of the wait for silent voters. A leader postpones it, because a higher term would end its leadership.
    silent_at: Time,
}

impl Blank {
    pub(super) fn new(now: Time, wait: Time) -> Self {
        Self { terms: BTreeMap::new(), retry_at: now, silent_at: now + wait }
    }
}

impl Election {
    pub(super) fn ask_for_terms(&mut self, now: Time) {
        let Some(blank) = self.blank.as_mut().filter(|blank| blank.retry_at <= now) else { return };
        blank.retry_at = now + self.context.params.heartbeat;
        for index in self.others() {
            self.send_to(self.context.voters.names()[index].clone(), ElectionMessage::PreVote { round: ROUND });
        }
        self.try_to_vote_again(now);
    }

    pub(super) fn on_message_while_blank(
        &mut self,
        index: usize,
        generation: u64,
        term: u64,
        message: &ElectionMessage,
        now: Time,
    ) {
        let sender = self.context.voters.names()[index].clone();
        let Some(blank) = &mut self.blank else { return };
        // Each frame is from a session with this generation, so its term is not older than the forgotten votes.
        let known = blank.terms.entry(index).or_default();
        *known = term.max(*known);
        let is_current = blank.terms.values().all(|other| *other <= term);
        match *message {
            ElectionMessage::PreVote { round } => {
                self.send_to(sender, ElectionMessage::PreVoteResponse { generation, round, is_granted: false });
            }
            ElectionMessage::Heartbeat { .. } if is_current => {
                blank.silent_at = blank.silent_at.max(now + self.context.params.heartbeat * 3);
                self.observe(self.token(term), Some(sender));
            }
            _ => {}
        }
        self.try_to_vote_again(now);
    }

    fn try_to_vote_again(&mut self, now: Time) {
        let Some(Blank { terms, silent_at, .. }) = &self.blank else { return };
        let has_all = terms.len() + 1 == self.context.voters.names().len();
        if !has_all && now < *silent_at {
            return;
        }
        let highest = terms.values().copied().max().unwrap_or_default();
        let has_no_votes = |index| terms.get(&index).is_none_or(|term| *term == 0);
        let is_sure = has_all && !self.context.voters.is_quorum(has_no_votes);
        let least = if is_sure { 0 } else { self.context.own_id.generation().min(MAX_NUMBER / 2) };
        if has_all && highest == 0 {
            // No voter leads, so no promise is in force.
            self.no_votes_until = Time::ZERO;
        }
        self.blank = None;
        self.vote.term = highest.max(least);
        self.vote.choice = VotedFor::Unknown;
        self.schedule_first_pre_vote(now);
    }
}
