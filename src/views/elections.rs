//! State of elections for handles: one entry for each election that is open on this node.
//!
//! The node task writes the state of each election. An election has at most one campaign or leadership of this node at
//! a time. When a leadership must end, its holder is notified first, and the lease continues until the holder has
//! released it. No other node can lead before the holder's work has ended.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::watch;

use crate::id::{FencingToken, NodeName};
use crate::proto::election::{Counters, StepDownReason, Voters};
use crate::util::clock::Clock;
use crate::util::sync::lock;
use crate::views::subscription::{Event, Subscribers, Subscription};
use crate::vote_store::VoteDir;
use crate::wire::directory::Text;

/// The leader of an election.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Leader {
    /// The node that leads.
    pub node: NodeName,
    /// Token of its leadership.
    pub token: FencingToken,
}

/// Event of a subscription to an election. The snapshot contains the current leader, as far as this node knows.
pub type LeaderEvent = Event<Option<Leader>, LeaderChange>;

/// Start or end of a leadership. Tokens never decrease. Some may be skipped, because a leader can come and go
/// unnoticed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LeaderChange {
    /// The greatest token that this node knows.
    pub token: FencingToken,
    /// The leader with this token, or `None` if it has stopped leading.
    pub leader: Option<NodeName>,
}

/// Counters of one election on this node since it was opened. All values only increase.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ElectionStats {
    /// Terms in which this node was a candidate.
    pub campaigns: u64,
    /// Votes for other nodes.
    pub votes_granted: u64,
    /// Number of times that this node was elected.
    pub elected: u64,
    /// Messages from nodes with other voters, another version or another lease. They do not count as votes.
    pub voter_mismatches: u64,
    /// Messages from nodes that are not voters.
    pub non_voters: u64,
    /// Ignored messages with a term that no voter can have reached yet.
    pub implausible_terms: u64,
    /// Messages to or from superseded generations.
    pub stale: u64,
    /// Malformed messages.
    pub malformed: u64,
    /// Vote requests that arrived while a leader could rely on this node.
    pub denied_by_lease: u64,
    /// Failed attempts to write the vote. This node does not vote until a write succeeds.
    pub write_failures: u64,
    /// Number of times that a subscriber was too slow and lost events.
    pub lagged: u64,
    /// For the whole node: messages of elections that are not open here.
    pub unknown_elections: u64,
    /// For the whole node: election packets that cannot be decoded.
    pub undecodable: u64,
}

/// The elections of one node.
#[derive(Debug)]
pub(crate) struct ElectionView {
    pub(crate) clock: Clock,
    /// `None` once the node has stopped, so that the directory is unlocked even if handles still exist.
    votes: Mutex<Option<Arc<VoteDir>>>,
    pub(crate) elections: Mutex<BTreeMap<Text, Arc<ElectionState>>>,
    /// Locked while an election is opened.
    pub(crate) opening: tokio::sync::Mutex<()>,
    pub(crate) is_closed: AtomicBool,
    unknown: AtomicU64,
    undecodable: AtomicU64,
}

impl ElectionView {
    pub(crate) fn new(clock: Clock, votes: Option<VoteDir>) -> Self {
        Self {
            clock,
            votes: Mutex::new(votes.map(Arc::new)),
            elections: Mutex::default(),
            opening: tokio::sync::Mutex::default(),
            is_closed: AtomicBool::new(false),
            unknown: AtomicU64::new(0),
            undecodable: AtomicU64::new(0),
        }
    }

    pub(crate) fn votes(&self) -> Option<Arc<VoteDir>> {
        lock(&self.votes).clone()
    }

    pub(crate) fn election(&self, name: &str) -> Option<Arc<ElectionState>> {
        lock(&self.elections).get(name).cloned()
    }

    pub(crate) fn elections(&self) -> Vec<Arc<ElectionState>> {
        lock(&self.elections).values().cloned().collect()
    }

    pub(crate) fn count_rejected(&self, unknown: u64, undecodable: u64) {
        self.unknown.fetch_add(unknown, Ordering::Relaxed);
        self.undecodable.fetch_add(undecodable, Ordering::Relaxed);
    }

    pub(crate) fn counters(&self, election: &ElectionState) -> ElectionStats {
        let counters = *lock(&election.counters);
        ElectionStats {
            campaigns: counters.campaigns,
            votes_granted: counters.votes_granted,
            elected: counters.elected,
            voter_mismatches: counters.voter_mismatches,
            non_voters: counters.non_voters,
            implausible_terms: counters.implausible_terms,
            stale: counters.stale,
            malformed: counters.malformed,
            denied_by_lease: counters.denied_by_lease,
            write_failures: counters.write_failures,
            lagged: lock(&election.view).lagged,
            unknown_elections: self.unknown.load(Ordering::Relaxed),
            undecodable: self.undecodable.load(Ordering::Relaxed),
        }
    }

    /// Ends all leaderships and campaigns of this node, and prevents new ones.
    pub(crate) fn stop_leading(&self) {
        self.is_closed.store(true, Ordering::Release);
        for election in &self.elections() {
            election.close(StepDownReason::Shutdown);
        }
    }

    /// Called when the node has stopped.
    pub(crate) fn close(&self) {
        self.stop_leading();
        for election in std::mem::take(&mut *lock(&self.elections)).into_values() {
            election.on_closed();
        }
        lock(&self.votes).take();
    }
}

/// Status of this node in an election.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ElectionStatus {
    pub(crate) leadership: LeadershipStatus,
    /// If set, no campaign can start, and running ones have ended.
    pub(crate) closed: Option<StepDownReason>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LeadershipStatus {
    /// This node does not lead.
    Idle,
    Leading {
        campaign: u64,
        token: FencingToken,
        step_down: Option<PendingStepDown>,
    },
    /// This node led.
    Lost {
        campaign: u64,
        reason: StepDownReason,
    },
}

/// A requested end of a leadership, which the holder has not released yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PendingStepDown {
    reason: StepDownReason,
    to: Option<NodeName>,
}

impl ElectionStatus {
    /// Returns why a campaign does not lead, or `None` if it does.
    pub(crate) fn loss(&self, campaign: u64) -> Option<StepDownReason> {
        match &self.leadership {
            LeadershipStatus::Leading { campaign: current, step_down, .. } if *current == campaign => {
                step_down.as_ref().map(|step_down| step_down.reason)
            }
            LeadershipStatus::Lost { campaign: last, reason } if *last == campaign => Some(*reason),
            _ => Some(self.closed.unwrap_or(StepDownReason::Resigned)),
        }
    }
}

/// State of one election on one node.
#[derive(Debug)]
pub(crate) struct ElectionState {
    pub(crate) name: Text,
    pub(crate) voters: Voters,
    pub(crate) is_voter: bool,
    clock: Clock,
    pub(crate) status: watch::Sender<ElectionStatus>,
    /// End of the lease in nanoseconds of the clock; 0 without a lease.
    lease_end: AtomicU64,
    campaigns: AtomicU64,
    /// Held during a campaign or leadership, so that there is only one at a time.
    pub(crate) turn: Arc<tokio::sync::Mutex<()>>,
    pub(crate) leader: watch::Sender<Option<LeaderChange>>,
    view: Mutex<LeaderSubscribers>,
    event_capacity: usize,
    counters: Mutex<Counters>,
}

#[derive(Debug, Default)]
struct LeaderSubscribers {
    subscribers: Subscribers<LeaderEvent>,
    lagged: u64,
    is_closed: bool,
}

impl ElectionState {
    pub(crate) fn new(name: Text, voters: Voters, is_voter: bool, clock: Clock, event_capacity: usize) -> Arc<Self> {
        Arc::new(Self {
            name,
            voters,
            is_voter,
            clock,
            status: watch::Sender::new(ElectionStatus { leadership: LeadershipStatus::Idle, closed: None }),
            lease_end: AtomicU64::new(0),
            campaigns: AtomicU64::new(0),
            turn: Arc::default(),
            leader: watch::Sender::new(None),
            view: Mutex::default(),
            event_capacity,
            counters: Mutex::default(),
        })
    }

    /// Returns the number of a new campaign.
    pub(crate) fn next_campaign(&self) -> u64 {
        self.campaigns.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns the remaining time of the lease.
    pub(crate) fn lease_left(&self) -> Duration {
        Duration::from_nanos(self.lease_end.load(Ordering::Acquire)).saturating_sub(self.clock.now())
    }

    /// Returns whether a campaign leads, according to this node's clock.
    pub(crate) fn leads(&self, campaign: u64) -> bool {
        self.status.borrow().loss(campaign).is_none() && !self.lease_left().is_zero()
    }

    pub(crate) fn leader(&self) -> Option<Leader> {
        let LeaderChange { token, leader } = self.leader.borrow().clone()?;
        leader.map(|node| Leader { node, token })
    }

    pub(crate) fn subscribe(&self) -> Subscription<LeaderEvent> {
        let mut view = lock(&self.view);
        if view.is_closed {
            return Subscription::ended();
        }
        view.subscribers.add(Some(Event::Snapshot(self.leader()))).into()
    }

    pub(crate) fn on_leader_change(&self, token: FencingToken, leader: Option<NodeName>) {
        let mut view = lock(&self.view);
        let change = LeaderChange { token, leader };
        self.leader.send_replace(Some(change.clone()));
        view.lagged += view.subscribers.publish(&change, self.event_capacity, || self.leader());
    }

    pub(crate) fn set_counters(&self, counters: &Counters) {
        *lock(&self.counters) = *counters;
    }

    pub(crate) fn set_lease(&self, until: Option<Duration>) {
        self.lease_end.store(until.map_or(0, |until| until.as_nanos() as u64), Ordering::Release);
    }

    pub(crate) fn on_elected(&self, campaign: u64, token: FencingToken) {
        self.status
            .send_modify(|status| status.leadership = LeadershipStatus::Leading { campaign, token, step_down: None });
    }

    pub(crate) fn on_lost(&self, reason: StepDownReason) {
        self.status.send_if_modified(|status| {
            let LeadershipStatus::Leading { campaign, step_down, .. } = &status.leadership else { return false };
            let reason = step_down.as_ref().map_or(reason, |step_down| step_down.reason);
            status.leadership = LeadershipStatus::Lost { campaign: *campaign, reason };
            true
        });
    }

    /// Asks the holder to release its leadership. Returns the campaign and its token, or `None` if this node does not
    /// lead.
    pub(crate) fn end(&self, reason: StepDownReason, to: Option<NodeName>) -> Option<(u64, FencingToken)> {
        let mut leadership = None;
        self.status.send_if_modified(|status| {
            let LeadershipStatus::Leading { campaign, token, step_down } = &mut status.leadership else { return false };
            leadership = Some((*campaign, *token));
            let is_first = step_down.is_none();
            step_down.get_or_insert(PendingStepDown { reason, to });
            is_first
        });
        leadership
    }

    /// Called when the holder has released its leadership or cancelled its campaign. Returns the node to transfer the
    /// leadership to.
    pub(crate) fn on_released(&self, campaign: u64) -> Option<NodeName> {
        let mut to = None;
        self.status.send_if_modified(|status| {
            let LeadershipStatus::Leading { campaign: current, step_down, .. } = &mut status.leadership else {
                return false;
            };
            if *current != campaign {
                return false;
            }
            to = step_down.take().and_then(|step_down| step_down.to);
            status.leadership = LeadershipStatus::Idle;
            true
        });
        to
    }

    /// Prevents new campaigns and ends the current one.
    pub(crate) fn close(&self, reason: StepDownReason) {
        self.end(reason, None);
        self.status.send_if_modified(|status| {
            let is_first = status.closed.is_none();
            status.closed.get_or_insert(reason);
            is_first
        });
    }

    /// Called when the election is closed: subscriptions end after their remaining events.
    pub(crate) fn on_closed(&self) {
        self.set_lease(None);
        self.on_lost(StepDownReason::Shutdown);
        let mut view = lock(&self.view);
        view.is_closed = true;
        view.subscribers.close();
        drop(view);
        self.leader.send_replace(None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn election() -> Arc<ElectionState> {
        let voters = Voters::new(1, vec![NodeName::parse("a@h:1").unwrap()], None, None).unwrap();
        ElectionState::new("e".into(), voters, true, Clock::System, 3)
    }

    fn token(term: u64) -> FencingToken {
        format!("0.1.{term}").parse().unwrap()
    }

    #[test]
    fn lease_expires_without_the_node_task() {
        let election = election();
        election.on_elected(7, token(1));
        assert!(!election.leads(7), "without a lease");
        election.set_lease(Some(election.clock.now() + Duration::from_secs(60)));
        assert!(election.leads(7) && !election.leads(6));
        election.set_lease(Some(election.clock.now()));
        assert!(!election.leads(7));
        assert_eq!(election.status.borrow().loss(7), None, "the node task has not noticed yet");
    }

    #[test]
    fn ended_leadership_keeps_its_first_reason() {
        let election = election();
        election.set_lease(Some(election.clock.now() + Duration::from_secs(60)));
        assert_eq!(election.end(StepDownReason::Resigned, None), None, "this node does not lead");
        election.on_elected(7, token(1));
        let successor = NodeName::parse("b@h:1").unwrap();
        assert_eq!(election.end(StepDownReason::Transferred, Some(successor.clone())), Some((7, token(1))));
        assert_eq!(
            election.end(StepDownReason::Shutdown, None),
            Some((7, token(1))),
            "a second request returns the same campaign"
        );
        assert!(!election.leads(7));
        assert_eq!(election.status.borrow().loss(7), Some(StepDownReason::Transferred));
        assert_eq!(election.on_released(6), None, "another campaign");
        assert_eq!(election.on_released(7), Some(successor));
        assert_eq!(election.status.borrow().leadership, LeadershipStatus::Idle);
        election.on_elected(8, token(2));
        election.end(StepDownReason::Resigned, None);
        election.on_lost(StepDownReason::LeaseExpired);
        assert_eq!(election.status.borrow().loss(8), Some(StepDownReason::Resigned));
    }

    #[test]
    fn lagging_subscriber_receives_a_new_snapshot() {
        let election = election();
        let mut subscription = election.subscribe();
        let mut next = || {
            let mut context = std::task::Context::from_waker(std::task::Waker::noop());
            match std::pin::pin!(subscription.next()).poll(&mut context) {
                std::task::Poll::Ready(event) => event,
                std::task::Poll::Pending => panic!("no event is queued"),
            }
        };
        let leader = NodeName::parse("b@h:1").unwrap();
        for term in 1..=4 {
            election.on_leader_change(token(term), Some(leader.clone()));
        }
        assert_eq!(next(), Some(LeaderEvent::Lagged));
        let third = Leader { node: leader.clone(), token: token(3) };
        assert_eq!(next(), Some(LeaderEvent::Snapshot(Some(third))));
        assert_eq!(lock(&election.view).lagged, 1);
        election.on_closed();
        assert_eq!(next(), Some(LeaderEvent::Change(LeaderChange { token: token(4), leader: Some(leader) })));
        assert_eq!(next(), None);
    }
}
