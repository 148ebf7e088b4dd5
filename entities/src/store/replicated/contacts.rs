//! The results of this voter's requests to the other members.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;

use super::format::VoterId;
use super::raft::MAX_ELECTION_TIMEOUT;
use crate::lock;
use crate::store::voters::status::Space;

/// Time for which a member may be silent. The limits of openraft are too short for a path through a relay.
pub(super) const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Contacts {
    /// The last response of each member.
    responses: Mutex<BTreeMap<VoterId, (Instant, Space)>>,
    /// The last entry of each member that accepts entries, with the time at which it has last confirmed one.
    followers: Mutex<BTreeMap<VoterId, (Instant, u64)>>,
}

impl Contacts {
    /// Returns the space of a member that has responded recently.
    pub(super) fn space(&self, id: VoterId) -> Option<Space> {
        let (time, space) = *lock(&self.responses).get(&id)?;
        (time.elapsed() < MAX_ELECTION_TIMEOUT).then_some(space)
    }

    pub(super) fn is_silent(&self, id: VoterId) -> bool {
        lock(&self.responses).get(&id).is_none_or(|(time, _)| time.elapsed() >= TIMEOUT)
    }

    /// Returns the last entry that a member has confirmed since its last failure.
    pub(super) fn last_entry(&self, id: VoterId) -> Option<u64> {
        lock(&self.followers).get(&id).map(|(_, index)| *index)
    }

    /// Returns the last entry of each member that makes progress. A stalled disk also delays the responses to heartbeats.
    pub(super) fn last_entries(&self) -> Vec<u64> {
        let mut followers = lock(&self.followers);
        followers.retain(|_, (time, _)| time.elapsed() < TIMEOUT);
        followers.values().map(|(_, index)| *index).collect()
    }

    pub(super) fn on_response(&self, id: VoterId, space: Space) {
        let mut responses = lock(&self.responses);
        responses.retain(|_, (time, _)| time.elapsed() < TIMEOUT);
        responses.insert(id, (Instant::now(), space));
    }

    /// A heartbeat can confirm an older entry than an earlier response has.
    pub(super) fn on_match(&self, id: VoterId, index: u64) {
        let mut followers = lock(&self.followers);
        let earlier = followers.get(&id).map_or(0, |(_, index)| *index);
        followers.insert(id, (Instant::now(), index.max(earlier)));
    }

    pub(super) fn on_failure(&self, id: VoterId) {
        lock(&self.followers).remove(&id);
    }
}
