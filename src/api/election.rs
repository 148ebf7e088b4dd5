//! Leader elections with leases and fencing tokens.

mod leadership;
mod singleton;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use self::leadership::Campaign;
pub use self::leadership::{Leadership, Lease};
use crate::api::node::operation::Operation;
use crate::api::outline::{Outlined, outline};
use crate::config::Config;
use crate::error::{ElectionError, ParseError};
#[cfg(doc)]
use crate::id::FencingToken;
use crate::id::{IntoNodeName, NodeName};
use crate::names::Label;
use crate::proto::election::{self, StepDownReason};
use crate::shared::Shared;
use crate::views::elections::{
    ElectionState, ElectionStats, ElectionStatus, Leader, LeaderChange, LeaderEvent, LeadershipStatus,
};
use crate::views::subscription::{Event, Subscription};

/// Voters of an election. All nodes must configure the same voters.
///
/// A leader needs a majority of the voters that are alive and can reach each other. Three voters tolerate one failure,
/// five tolerate two. Nodes that are not voters see the leader, but cannot lead.
///
/// The name of a voter must stay the same after a restart, so use a DNS name if its address can change.
///
/// # Changing the voters
/// Increase the version with every change, and add or remove one voter at a time. To replace a voter or to change
/// several at once, specify the [`previous`](Self::previous) set. A majority of the previous voters must then agree as
/// well, and must remain in the new set.
///
/// Configure the new voters on all nodes, one after the other, with a restart or with another call of
/// [`Node::election`](crate::Node::election). Once a majority knows a leader of the new version, no voter votes with an
/// older version. If a version cannot follow the version that a node remembers, the node rejects it with a
/// [`ElectionError`].
///
/// ```
/// use distribute::election::Voters;
///
/// let three = Voters::new(1, ["a@10.0.0.1", "b@10.0.0.2", "c@10.0.0.3"]);
/// // Replace c, whose host has failed permanently, with d.
/// let next = Voters::new(2, ["a@10.0.0.1", "b@10.0.0.2", "d@10.0.0.4"])
///     .previous(["a@10.0.0.1", "b@10.0.0.2", "c@10.0.0.3"])
///     .priority("a@10.0.0.1", 1);
/// ```
#[derive(Clone, Debug)]
pub struct Voters {
    version: u64,
    names: Vec<NodeName>,
    previous: Option<Vec<NodeName>>,
    epoch: Option<u64>,
    priorities: BTreeMap<NodeName, u8>,
    /// Error for the first invalid name. [`Node::election`](crate::Node::election) returns it.
    invalid: Option<ElectionError>,
}

fn invalid_name((name, source): (String, ParseError)) -> ElectionError {
    ElectionError::InvalidName { name, source }
}

impl Voters {
    /// Creates a set of 1 to 15 voters with a version. [`Node::election`](crate::Node::election) checks the names.
    pub fn new(version: u64, names: impl IntoIterator<Item = impl IntoNodeName>) -> Self {
        let previous = None;
        let epoch = None;
        let priorities = BTreeMap::new();
        let mut voters = Self { version, names: Vec::new(), previous, epoch, priorities, invalid: None };
        voters.names = voters.parse(names);
        voters
    }

    /// Returns the names, for example for the replicated store of `distribute-entities`.
    pub fn names(&self) -> &[NodeName] {
        &self.names
    }

    fn parse(&mut self, names: impl IntoIterator<Item = impl IntoNodeName>) -> Vec<NodeName> {
        let names: Result<_, _> = names.into_iter().map(IntoNodeName::into_node_name).collect();
        names.unwrap_or_else(|error| {
            self.invalid.get_or_insert_with(|| invalid_name(error));
            Vec::new()
        })
    }

    /// Sets the voters of the previous version. This allows replacing a voter and changing several at once.
    ///
    /// Until the next version, a majority of the previous voters must agree as well, so it must be alive.
    #[must_use]
    pub fn previous(mut self, names: impl IntoIterator<Item = impl IntoNodeName>) -> Self {
        self.previous = Some(self.parse(names));
        self
    }

    /// Keeps the votes in memory, so that voters need no directory.
    ///
    /// A voter loses its vote when it restarts. It votes again only after it has recovered the state from a majority of
    /// all voters: from both others of three, or from any three others of five. Until then it counts as failed. If more
    /// than a minority of the voters restart at once, no leader can be elected, unless all voters have lost their votes
    /// and all are running again. In that case the election starts again.
    ///
    /// To recover from such a loss in other cases, restart all voters with a higher `epoch`. The epoch is the first
    /// part of a [`FencingToken`], so the new tokens are higher than all earlier ones. Use a new epoch for each
    /// recovery, and never restart only some of the voters with a higher one. Otherwise there may be two leaders at the
    /// same time.
    #[must_use]
    pub fn in_memory(mut self, epoch: u64) -> Self {
        self.epoch = Some(epoch);
        self
    }

    /// Sets the priority of a voter. The default is 0.
    ///
    /// For each step below the highest priority, a voter waits one more heartbeat before it becomes a candidate. A
    /// voter with a high priority does not replace a current leader. To transfer the leadership to it, use
    /// [`Election::transfer`].
    #[must_use]
    pub fn priority(mut self, name: impl IntoNodeName, priority: u8) -> Self {
        let name = self.parse([name]);
        self.priorities.extend(name.into_iter().map(|name| (name, priority)));
        self
    }

    /// Returns the validated voters, and the additional time that this node waits because of its priority.
    fn checked(self, own: &NodeName, config: &Config) -> Result<(election::Voters, Duration), ElectionError> {
        let Self { version, names, previous, epoch, priorities, invalid } = self;
        if let Some(error) = invalid {
            return Err(error);
        }
        let priority = |name: &NodeName| priorities.get(name).copied().unwrap_or_default();
        let steps = names.iter().map(priority).max().unwrap_or_default().saturating_sub(priority(own));
        let voters = election::Voters::new(version, names, previous, epoch)?;
        Ok((voters, config.election.heartbeat_interval * u32::from(steps)))
    }
}

/// An election on one node. Cheap to clone.
///
/// At most one of the nodes that [`campaign`](Self::campaign) leads at a time, if the clocks of the voters run at the
/// same rate within [`ElectionConfig::max_clock_drift_ppm`](crate::config::ElectionConfig::max_clock_drift_ppm). Every
/// leadership has a [`FencingToken`] that is higher than all earlier ones. All nodes that open the election see the
/// leader, whether or not they are voters.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), distribute::Error> {
/// use distribute::election::Voters;
/// use distribute::{Cookie, Node};
///
/// # let scratch = tempfile::tempdir().expect("a directory");
/// # let directory = scratch.path();
/// let node = Node::member("a@127.0.0.1:0", Cookie::generate()).vote_dir(directory).start().await?;
/// // One voter is a majority of one. Use three or five, and the same version and names on all nodes.
/// let election = node.election("billing", Voters::new(1, [node.name()])).await?;
///
/// let leadership = election.campaign().await?; // waits until this node leads
/// assert!(leadership.is_current());
/// assert_eq!(election.leader().map(|leader| leader.token), Some(leadership.token()));
///
/// // The task is dropped if the leadership is lost. Afterwards, this node resigns.
/// let billed = leadership.run(|lease| async move { format!("billed by {}", lease.token()) }).await;
/// assert!(billed.is_ok_and(|billed| billed.starts_with("billed by 0.1.")));
/// # node.shutdown().await;
/// # Ok(()) }
/// ```
///
/// # Leases and fencing
/// A leader sends a heartbeat to the voters every
/// [`ElectionConfig::heartbeat_interval`](crate::config::ElectionConfig::heartbeat_interval), 250 ms. When a majority
/// has responded, the leader holds a lease of
/// [`ElectionConfig::lease_duration`](crate::config::ElectionConfig::lease_duration), 1.5 s, from the time at which it
/// sent the heartbeat. The voters that responded vote for no other node for slightly longer than that. A disconnected
/// leader therefore steps down, by its own clock, before another one starts. On Linux, this clock continues while the
/// machine sleeps. On other systems it may stop.
///
/// A lease cannot stop a leader that is suspended between the check of its clock and its next action, for example by a
/// debugger, a paused virtual machine or a page fault. When it resumes, its write may arrive after writes of the next
/// leader. **Protect all effects of a leader with its fencing token:** send the token with each operation, and let the
/// resource reject tokens below the highest that it has seen, as [`Fence`](crate::election::Fence) does. Operations of
/// former leaders are then harmless.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), distribute::Error> {
/// use std::sync::Mutex;
/// use distribute::election::{Fence, FencingToken, Voters};
/// use distribute::error::StaleToken;
/// use distribute::{Cookie, Method, Node};
///
/// const WRITE: Method<(FencingToken, String), Result<(), StaleToken>> = Method::new("ledger.write");
///
/// # let scratch = tempfile::tempdir().expect("a directory");
/// # let directory = scratch.path();
/// let node = Node::member("a@127.0.0.1:0", Cookie::generate()).vote_dir(directory).start().await?;
/// let ledger = Mutex::new((Fence::default(), Vec::new()));
/// node.handle_inline(WRITE, move |(token, line)| {
///     let (fence, lines) = &mut *ledger.lock().unwrap();
///     fence.check(token).map(|()| lines.push(line))
/// })?;
///
/// let leadership = node.election("billing", Voters::new(1, [node.name()])).await?.campaign().await?;
/// node.call(node.name(), WRITE, (leadership.token(), "paid".into())).await??;
/// # node.shutdown().await;
/// # Ok(()) }
/// ```
///
/// [`Membership::nominal_leader`](crate::membership::Membership::nominal_leader) needs no voters, no majority and no
/// disk, and returns immediately. While the views of the nodes differ, two nodes may both be nominal leader. Use it
/// only if this is harmless, for example to select the node that prints statistics or warms a cache.
///
/// # Failover
/// After a leader resigns or its node shuts down, the next leader follows within about 0.4 s and a few round trips.
///
/// After a leader is killed or disconnected, a voter becomes a candidate after 1.5 to 3 s, plus one heartbeat for each
/// `priority` step. Two rounds of votes and two flushes to disk follow. Each split vote adds up to 1.5 s. With three
/// voters and the default settings, the next leader follows within 5 s. If membership declares the leader dead earlier,
/// voters become candidates as soon as their promise to the leader has ended.
///
/// # Storage
/// A voter writes its vote to [`NodeBuilder::vote_dir`](crate::node::NodeBuilder::vote_dir) before it sends it. If the
/// write fails, the voter does not vote, reports the error in the log and in [`stats`](Self::stats), and tries again.
///
/// A voter without a stored vote may be new, or may have lost its directory. Before it votes, it takes the highest term of all
/// other voters, and waits for one lease. If one of them is silent while no leader is heard, or if a majority has no votes, it
/// takes the time of its start as its term instead, in microseconds since 1970. So the terms of a new election are large numbers.
///
/// If a majority or all of the votes are lost, only the clock keeps tokens from going back. They do go back if the clocks of the new
/// voters are behind the latest start of an earlier voter. A [`Fence`](crate::election::Fence) then rejects the new leader. Increase
/// the [version](Voters#changing-the-voters) to recover, because it ranks above the term.
///
/// A voter cannot notice that its votes are outdated. Do not restore a directory from a backup, and do not return to a directory
/// after a start with another one. Empty it instead.
#[derive(Clone)]
#[doc(alias = "raft")]
#[doc(alias = "lease")]
#[doc(alias = "lock")]
pub struct Election {
    shared: Arc<Shared>,
    state: Arc<ElectionState>,
}

impl Election {
    pub(crate) async fn open(shared: &Arc<Shared>, name: String, voters: Voters) -> Result<Self, ElectionError> {
        if shared.config.role.is_restricted() {
            return Err(ElectionError::InvalidVoters("a gate or guest reaches no voters".to_owned()));
        }
        let label = Label::parse(name.clone()).map_err(|source| ElectionError::InvalidName { name, source })?;
        let name = label.to_text();
        let (voters, priority_delay) = shared.with_id(|id| voters.checked(id.name(), &shared.config))?;
        let state = shared.open_election(name, voters, priority_delay).await?;
        Ok(Self { shared: shared.clone(), state })
    }

    /// Returns the name of the election.
    pub fn name(&self) -> &str {
        &self.state.name
    }

    /// Returns whether this node is a voter, and can therefore lead.
    pub fn is_voter(&self) -> bool {
        self.state.is_voter
    }

    /// Becomes a candidate and waits until this node is the leader. The node leads until the [`Leadership`] is lost or
    /// dropped.
    ///
    /// A node has at most one campaign or leadership per election at a time. Further calls wait until the current one
    /// is dropped. There is no timeout: without a majority, this method waits forever.
    ///
    /// # Errors
    /// Returns [`ElectionError::NotAVoter`] if this node is not a voter. Returns [`ElectionError::VotersChanged`] if
    /// the election is opened again with other voters, and [`ElectionError::Shutdown`] if the node shuts down, also
    /// while waiting.
    ///
    /// # Cancel safety
    /// If the future is dropped, the campaign is cancelled and this node does not lead.
    #[doc(alias = "acquire")]
    pub fn campaign(&self) -> impl Future<Output = Result<Leadership, ElectionError>> + Send + 'static {
        outline(self.clone().until_elected())
    }

    async fn until_elected(self) -> Result<Leadership, ElectionError> {
        tokio::task::consume_budget().await;
        if !self.is_voter() {
            return Err(ElectionError::NotAVoter(self.shared.id().name().clone()));
        }
        let mut status = self.state.status.subscribe();
        let closed = |reason| match reason {
            StepDownReason::VotersChanged => ElectionError::VotersChanged,
            _ => ElectionError::Shutdown,
        };
        let turn = tokio::select! {
            biased;
            turn = self.state.turn.clone().lock_owned() => turn,
            reason = wait_closed(status.clone()) => return Err(closed(reason)),
        };
        loop {
            if let Some(reason) = status.borrow().closed {
                return Err(closed(reason));
            }
            let campaign = Campaign::begin(&self);
            let number = campaign.number();
            let ended = |status: &ElectionStatus| match &status.leadership {
                LeadershipStatus::Leading { campaign, token, .. } if *campaign == number => Some(Some(*token)),
                // The leadership was lost before this task was polled.
                LeadershipStatus::Lost { campaign, .. } if *campaign == number => Some(None),
                _ => status.closed.map(|_| None),
            };
            let status = status.wait_for(|status| ended(status).is_some()).await;
            if let Some(token) = status.map_or(None, |status| ended(&status).flatten()) {
                return Ok(Leadership::new(campaign, token, turn));
            }
        }
    }

    /// Steps down if this node is the leader, and waits until the leadership is released.
    ///
    /// The [`Leadership`] is lost with [`StepDownReason::Resigned`]. It is released when it is dropped, or after the
    /// duration of a lease. Another voter may then lead. A waiting campaign of this node continues. Drop its future to
    /// cancel it.
    ///
    /// # Cancel safety
    /// If the future is dropped after its first poll, the [`Leadership`] is still lost, but it is released only when it
    /// is dropped.
    pub fn resign(&self) -> impl Future<Output = ()> + Send + 'static {
        let Self { shared, state } = self.clone();
        outline(async move {
            tokio::task::consume_budget().await;
            shared.end_leadership(&state, StepDownReason::Resigned, None).await;
        })
    }

    /// Transfers the leadership to another voter, which must be campaigning. Returns when that voter leads.
    ///
    /// The [`Leadership`] of this node is lost with [`StepDownReason::Transferred`]. As soon as it is dropped, or after
    /// the duration of a lease, the other voter starts an election without waiting.
    ///
    /// # Errors
    /// Returns [`ElectionError::NotAVoter`] or [`ElectionError::NotLeader`] if nothing has changed. Returns
    /// [`ElectionError::TransferTimeout`] if this node has stepped down, but the other voter does not lead within two
    /// lease durations, because it does not campaign or cannot be reached. Any voter may lead next.
    ///
    /// # Cancel safety
    /// See [`resign`](Self::resign).
    pub fn transfer(&self, to: impl IntoNodeName) -> impl Future<Output = Result<(), ElectionError>> + Send + 'static {
        self.transfer_to(to.into_node_name().map_err(invalid_name))
    }

    fn transfer_to(&self, to: Result<NodeName, ElectionError>) -> Outlined<'static, Result<(), ElectionError>> {
        outline(self.clone().transferred(to))
    }

    async fn transferred(self, to: Result<NodeName, ElectionError>) -> Result<(), ElectionError> {
        tokio::task::consume_budget().await;
        let to = to?;
        if self.state.voters.index_of(&to).is_none() || self.shared.with_id(|id| *id.name() == to) {
            return Err(ElectionError::NotAVoter(to));
        }
        let ended = self.shared.end_leadership(&self.state, StepDownReason::Transferred, Some(to.clone())).await;
        let Some(token) = ended else { return Err(ElectionError::NotLeader) };
        let limit = self.shared.config.election.lease_duration * 2;
        let mut leader = self.state.leader.subscribe();
        let next = async {
            let is_next = |newest: &Option<LeaderChange>| {
                newest.as_ref().is_some_and(|newest| newest.token > token && newest.leader.is_some())
            };
            tokio::select! {
                biased;
                next = leader.wait_for(is_next) => next.ok()?.clone()?.leader,
                () = self.shared.stopped() => None,
            }
        };
        let started = tokio::time::Instant::now();
        match self.shared.in_runtime(|| tokio::time::timeout(limit, next)).await {
            Ok(next) if next.as_ref() == Some(&to) => Ok(()),
            // Another voter leads, or this node has stopped.
            Ok(_) => Err(ElectionError::TransferTimeout { to, after: started.elapsed() }),
            Err(_) => Err(ElectionError::TransferTimeout { to, after: limit }),
        }
    }

    /// Returns the current leader, or `None` if this node knows of none. Reads local memory and does not wait.
    ///
    /// The result may be outdated, because only the leader itself knows when its lease ends. A killed or disconnected
    /// leader is returned until this node learns of the next one.
    pub fn leader(&self) -> Option<Leader> {
        self.state.leader()
    }

    /// Waits until this node knows a leader. Returns `None` at the timeout, and after the node has shut down. By
    /// default there is no timeout.
    pub fn wait_for_leader(&self) -> Operation<Option<Leader>> {
        let mut events = self.subscribe();
        Operation::wait(&self.shared, None, async move {
            loop {
                match events.next().await? {
                    Event::Snapshot(Some(leader)) => return Some(leader),
                    Event::Change(LeaderChange { token, leader: Some(node) }) => return Some(Leader { node, token }),
                    _ => {}
                }
            }
        })
    }

    /// Subscribes to changes of the leader. The snapshot contains the current leader.
    ///
    /// The subscription also ends when this node opens the election with other voters.
    pub fn subscribe(&self) -> Subscription<LeaderEvent> {
        self.state.subscribe()
    }

    /// Returns statistics about this election on this node.
    pub fn stats(&self) -> ElectionStats {
        self.shared.leaders.counters(&self.state)
    }

    /// Runs a task whenever this node is the leader.
    ///
    /// Campaigns, runs the task like [`Leadership::run`], and campaigns again if the leadership is lost. When a task
    /// completes, this node resigns and the result of the task is returned.
    ///
    /// # Errors
    /// Returns the errors of [`campaign`](Self::campaign).
    ///
    /// # Cancel safety
    /// If the future is dropped, the task is dropped first, and then the campaign or leadership.
    pub async fn while_leading<T, F, Fut>(&self, mut task: F) -> Result<T, ElectionError>
    where
        F: FnMut(Lease) -> Fut,
        Fut: Future<Output = T>,
    {
        loop {
            let leadership = self.campaign().await?;
            if let Ok(outcome) = leadership.run(&mut task).await {
                return Ok(outcome);
            }
        }
    }
}

async fn wait_closed(mut status: tokio::sync::watch::Receiver<ElectionStatus>) -> StepDownReason {
    let closed = status.wait_for(|status| status.closed.is_some()).await;
    closed.ok().and_then(|status| status.closed).unwrap_or(StepDownReason::Shutdown)
}

impl fmt::Debug for Election {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Election").field("name", &self.name()).field("leader", &self.leader()).finish_non_exhaustive()
    }
}
