//! Durable state of a voter. Messages that depend on it are held back until it is stored.

use std::sync::Arc;

use super::voters::VoterSet;
use super::{Election, Output, Time};
use crate::id::NodeName;
use crate::wire::election::{ElectionFrame as Frame, ElectionMessage};

/// The vote of a voter in its current term.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum VotedFor {
    Nobody,
    For(NodeName),
    /// The voter may have voted, but has forgotten its vote.
    Unknown,
}

/// State of a voter that survives restarts.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Vote {
    /// The set of voters that this voter uses.
    pub(crate) set: Arc<VoterSet>,
    pub(crate) term: u64,
    pub(crate) choice: VotedFor,
    /// The last set of voters that is known to have had a leader. No quorum of an earlier set can exist any more.
    pub(crate) led: Option<Arc<VoterSet>>,
    /// The version of the voters whose leader made this voter retire, or 0. Older versions are rejected at a restart.
    pub(crate) seen: u64,
}

/// Maximum number of messages that wait for the disk. Further ones are dropped, like packets in a network.
const MAX_UNSENT_MESSAGES: usize = 64;

/// State of a voter's disk.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct VoteStore {
    pub(super) is_diskless: bool,
    /// The vote that is durably on disk.
    stored: Option<Vote>,
    /// The vote that is being written.
    writing: Option<Vote>,
    /// Time of the next attempt after a failed write.
    retry_at: Option<Time>,
    /// Messages to send when the current vote is on disk.
    held: Vec<(NodeName, Frame)>,
}

impl VoteStore {
    pub(super) fn new(is_diskless: bool, stored: Option<Vote>) -> Self {
        Self { is_diskless, stored, writing: None, retry_at: None, held: Vec::new() }
    }

    /// Returns whether everything that other nodes may learn from this vote would survive a crash now.
    fn covers(&self, vote: &Vote) -> bool {
        let covers = |stored: &Vote| {
            stored.term == vote.term && stored.choice == vote.choice && stored.set.version == vote.set.version
        };
        self.is_diskless || self.stored.as_ref().is_some_and(covers)
    }
}

impl Election {
    /// Sends a message when the state on which it depends is on disk, so that a crash cannot invalidate it.
    pub(super) fn send(&mut self, to: usize, message: ElectionMessage) {
        let to = self.context.voters.names()[to].clone();
        #[cfg(test)]
        if self.has_mutation(super::Mutation::EarlyMessage) {
            return self.send_to(to, message);
        }
        if self.store.covers(&self.vote) {
            return self.send_to(to, message);
        }
        let held = (to, self.build_frame(message));
        if self.store.held.len() < MAX_UNSENT_MESSAGES && !self.store.held.contains(&held) {
            self.store.held.push(held);
        }
    }

    pub(super) fn send_all(&mut self, message: &ElectionMessage) {
        for index in self.others() {
            self.send(index, message.clone());
        }
    }

    pub(super) fn is_durable(&self) -> bool {
        self.store.covers(&self.vote)
    }

    /// Returns whether the last write failed recently. A candidacy would fail too.
    pub(super) fn is_disk_failing(&self, now: Time) -> bool {
        self.store.retry_at.is_some_and(|at| now < at)
    }

    /// Writes the current vote to disk if it has changed. Only one write runs at a time.
    pub(super) fn store_vote(&mut self, now: Time) {
        let store = &mut self.store;
        if store.is_diskless || store.writing.is_some() || store.stored.as_ref() == Some(&self.vote) {
            return;
        }
        if self.blank.is_some() || store.retry_at.is_some_and(|at| now < at) {
            return;
        }
        store.writing = Some(self.vote.clone());
        self.outputs.push_back(Output::Persist(Box::new(self.vote.clone())));
    }

    pub(super) fn on_persisted(&mut self, is_written: bool, now: Time) {
        let Some(written) = self.store.writing.take() else { return };
        if !is_written {
            self.counters.write_failures += 1;
            self.store.held.clear();
            self.store.retry_at = Some(now + self.context.params.timeout);
            self.on_own_vote_failed(now);
            return;
        }
        self.store.retry_at = None;
        self.store.stored = Some(written);
        if self.store.covers(&self.vote) {
            let held = std::mem::take(&mut self.store.held);
            self.outputs.extend(held.into_iter().map(|(to, frame)| Output::Send { to, frame }));
            self.count_own_vote(now);
        }
    }

    #[cfg(test)]
    pub(super) fn stored(&self) -> Option<&Vote> {
        self.store.stored.as_ref()
    }
}
