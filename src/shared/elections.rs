//! Opens and closes elections of this node.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::error::ElectionError;
use crate::id::{FencingToken, NodeName};
use crate::proto::election::{Election as Machine, Params, StepDownReason, Voters};
use crate::shared::Shared;
use crate::shared::commands::ElectionCommand;
use crate::util::clock::{Clock, generation_now};
use crate::util::sync::lock;
use crate::util::tasks::SpawnBoxed;
use crate::views::elections::{ElectionState, ElectionStatus, LeadershipStatus};
use crate::vote_store::VoteDir;
use crate::wire::directory::Text;

impl Shared {
    /// Opens an election. Dropping this future does not cancel the operation.
    pub(crate) async fn open_election(
        self: &Arc<Self>,
        name: Text,
        voters: Voters,
        priority_delay: Duration,
    ) -> Result<Arc<ElectionState>, ElectionError> {
        let shared = self.clone();
        let opened =
            self.in_runtime(|| tokio::spawn(async move { shared.open_in_turn(name, voters, priority_delay).await }));
        opened.await.unwrap_or(Err(ElectionError::Shutdown))
    }

    async fn open_in_turn(
        &self,
        name: Text,
        voters: Voters,
        priority_delay: Duration,
    ) -> Result<Arc<ElectionState>, ElectionError> {
        let leaders = &self.leaders;
        let _turn = leaders.opening.lock().await;
        let config = &self.config;
        let voters = voters.with_lease(config.election.lease_duration, config.election.max_clock_drift_ppm);
        let is_voter = self.with_id(|id| voters.index_of(id.name()).is_some());
        if self.is_stopping() || leaders.is_closed.load(Ordering::Acquire) {
            return Err(ElectionError::Shutdown);
        }
        if is_voter && self.is_client() {
            return Err(ElectionError::InvalidVoters("a client cannot be a voter".to_owned()));
        }
        let before = leaders.election(&name);
        match &before {
            Some(election) if election.voters == voters => return Ok(election.clone()),
            Some(election) => voters.check_change_from(election.voters.set())?,
            None if lock(&leaders.elections).len() >= config.election.max_elections => {
                return Err(ElectionError::LimitReached { max: config.election.max_elections });
            }
            None => {}
        }
        let votes = leaders.votes();
        if is_voter && !voters.is_diskless() && votes.is_none() {
            return Err(ElectionError::NoVoteDir);
        }
        let votes = votes.filter(|_| is_voter && !voters.is_diskless());
        let mut machine = self.machine(&name, &voters, priority_delay, votes.clone()).await?;
        if let Some(before) = before {
            self.end_leadership(&before, StepDownReason::VotersChanged, None).await;
            before.close(StepDownReason::VotersChanged);
            let (done, closed) = oneshot::channel();
            self.command(ElectionCommand::Close { name: name.clone(), done });
            closed.await.map_err(|_| ElectionError::Shutdown)?;
            lock(&leaders.elections).remove(&name);
            before.on_closed();
            // Loaded again, because the node may have voted meanwhile.
            machine = self.machine(&name, &voters, priority_delay, votes).await?;
        }
        let election = ElectionState::new(name.clone(), voters, is_voter, leaders.clock, config.event_capacity);
        lock(&leaders.elections).insert(name.clone(), election.clone());
        if leaders.is_closed.load(Ordering::Acquire) {
            lock(&leaders.elections).remove(&name);
            return Err(ElectionError::Shutdown);
        }
        self.command(ElectionCommand::Open { state: election.clone(), machine: Box::new(machine) });
        Ok(election)
    }

    /// Creates the state machine with the stored vote of this node.
    async fn machine(
        &self,
        name: &Text,
        voters: &Voters,
        priority_delay: Duration,
        votes: Option<Arc<VoteDir>>,
    ) -> Result<Machine, ElectionError> {
        let stored = match votes {
            Some(votes) => {
                let name = name.clone();
                self.blocking(move || votes.load(&name)).await.unwrap_or(Err(ElectionError::Shutdown))?
            }
            None => None,
        };
        let config = &self.config;
        let mut params = Params::new(
            config.election.heartbeat_interval,
            config.election.lease_duration,
            config.election.max_clock_drift_ppm,
            priority_delay,
        );
        let now = self.leaders.clock.now();
        params.clock_origin = Duration::from_micros(generation_now()).saturating_sub(now);
        Machine::new(name.clone(), self.id(), voters.clone(), params, stored, self.choices.seed(), now)
    }

    /// Runs a blocking operation in another thread, or directly if tests may have paused the clock.
    pub(crate) async fn blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        match self.leaders.clock {
            Clock::System => {
                let (done, result) = oneshot::channel();
                // The box gives all callers one type of task.
                let work: Box<dyn FnOnce() + Send> = Box::new(move || drop(done.send(work())));
                self.spawn_blocking(work);
                result.await.ok()
            }
            Clock::Tokio(_) => Some(work()),
        }
    }

    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        self.in_runtime(|| tokio::task::spawn_blocking(work));
    }

    /// Asks the holder to release its leadership, and ends it after the duration of a lease at the latest. Returns its
    /// token, or `None` if this node does not lead.
    pub(crate) async fn end_leadership(
        &self,
        election: &ElectionState,
        reason: StepDownReason,
        to: Option<NodeName>,
    ) -> Option<FencingToken> {
        let (campaign, token) = election.end(reason, to.clone())?;
        let mut status = election.status.subscribe();
        let is_over = |status: &ElectionStatus| !matches!(status.leadership, LeadershipStatus::Leading { campaign: current, .. } if current == campaign);
        let limit = self.config.election.lease_duration;
        if self.in_runtime(|| timeout(limit, status.wait_for(is_over))).await.is_err() {
            self.command(ElectionCommand::Yield { name: election.name.clone(), campaign, to });
            let _ = status.wait_for(is_over).await;
        }
        Some(token)
    }

    /// Ends all leaderships of this node, so that other nodes can lead at once. Waits for their holders, at most for
    /// the duration of a lease.
    pub(crate) async fn resign_all(self: &Arc<Self>) {
        self.leaders.stop_leading();
        let mut ending = JoinSet::new();
        for election in self.leaders.elections() {
            let shared = self.clone();
            let end = async move { _ = shared.end_leadership(&election, StepDownReason::Shutdown, None).await };
            self.in_runtime(|| ending.spawn_boxed(end));
        }
        while ending.join_next().await.is_some() {}
    }
}
