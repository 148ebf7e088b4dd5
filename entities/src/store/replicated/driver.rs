//! The task of a node with a file. It takes the file into a store, keeps its voter running, and reports each fault.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use distribute::__companion::{Duty, Impediment, Stall, report_stall_or_outage};
use distribute::NodeName;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use super::file::VoterFile;
use super::findings::{self, SUBJECT};
use super::format::{Members, StoreId, VoterId};
use super::rivals::Rivals;
use super::rules::{Obstacle, check_creation};
use super::server::Server;
use super::survey::MIN_INTERVAL;
use super::voter::Voter;
use crate::error::StoreError;
use crate::store::sqlite::stopped;
use crate::store::voters::faults::{self, Expected, joined};
use crate::store::voters::status::{Content, HANDLES, Status};
use crate::store::voters::statuses::Statuses;
use crate::{TARGET, lock};

/// Time between two rounds.
const INTERVAL: Duration = Duration::from_millis(200);

/// Number of rounds for which a fault must last until the health has it, and by which a voter must lag to be behind.
const PATIENT_ROUNDS: usize = 10;

/// Longest time between two attempts to use a file that has failed.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(10);

pub(super) struct Driver {
    server: Arc<Server>,
    name: NodeName,
    file: Arc<VoterFile>,
    /// Lets a stopping node wait until it no longer leads.
    hand_over: Option<Duty>,
    /// The progress of the store in each of the last rounds.
    progress: VecDeque<Expected>,
    rivals: Option<Rivals>,
    retry: Retry,
    /// The number of successive rounds with a fault.
    troubled_rounds: usize,
    /// By their reason, and by whether the store has an outage.
    stalls: BTreeMap<(String, bool), Stall>,
    /// Exists while the voter has failed, or has no quorum.
    impediment: Option<Impediment>,
    /// The members that the voter had applied in the last round.
    members: Option<Members>,
}

/// The next attempt to use the file.
struct Retry {
    time: Instant,
    delay: Duration,
}

impl Driver {
    pub(super) fn new(server: Arc<Server>, name: NodeName, file: VoterFile, hand_over: Duty) -> Self {
        Self {
            server,
            name,
            file: Arc::new(file),
            hand_over: Some(hand_over),
            progress: VecDeque::new(),
            rivals: None,
            retry: Retry { time: Instant::now(), delay: INTERVAL },
            troubled_rounds: 0,
            stalls: BTreeMap::new(),
            impediment: None,
            members: None,
        }
    }

    /// Runs until `end`, or until the file turns out to be misplaced. The file is closed afterwards.
    pub(super) async fn run(mut self, end: impl Future<Output = ()>) -> Result<(), StoreError> {
        let mut end = std::pin::pin!(end);
        loop {
            self.round().await?;
            tokio::select! {
                biased;
                () = &mut end => break,
                () = self.next_round() => {}
            }
        }
        self.stop_voter().await;
        #[cfg(feature = "metrics")]
        super::metrics::record(&self.name, Statuses::default());
        Ok(())
    }

    async fn next_round(&self) {
        let is_stopping = self.server.state().is_stopping;
        let Some(hand_over) = &self.hand_over else { return sleep(INTERVAL).await };
        if is_stopping {
            return sleep(MIN_INTERVAL).await;
        }
        tokio::select! {
            biased;
            _ = hand_over.due() => self.server.state().is_stopping = true,
            () = self.server.invited.notified() => {}
            () = sleep(INTERVAL) => {}
        }
    }

    async fn round(&mut self) -> Result<(), StoreError> {
        self.server.client.refresh();
        if let Some(error) = self.server.voter().and_then(|voter| voter.failure()) {
            self.on_failure(error);
            self.stop_voter().await;
        }
        let obstacle = self.obstacle(&self.statuses())?;
        if self.server.voter().is_none()
            && Instant::now() >= self.retry.time
            && let Err(error) = self.start_voter(obstacle.is_none()).await
        {
            self.on_failure(error);
        }
        let statuses = self.statuses();
        let mut is_handing_over = false;
        if let Some(voter) = self.server.voter() {
            // A voter that waits for its disk or for a quorum must not delay the reports.
            is_handing_over = timeout(INTERVAL, self.maintain(&voter, &statuses)).await.unwrap_or(true);
            self.log_members(&voter);
        }
        if self.server.state().is_stopping && !is_handing_over {
            self.hand_over = None;
        }
        let findings = self.findings(obstacle.as_ref(), &statuses);
        let is_outage = self.troubled_rounds >= PATIENT_ROUNDS && self.server.client.obstacle().is_some();
        self.report(findings, is_outage);
        self.update_impediment(&statuses, is_outage);
        #[cfg(feature = "metrics")]
        super::metrics::record(&self.name, statuses);
        Ok(())
    }

    fn log_members(&mut self, voter: &Voter) {
        let Some((_, members)) = voter.state.applied().members else { return };
        if self.members.replace(members.clone()).is_some_and(|earlier| earlier != members) {
            let voters = joined(&members.voter_names());
            let learners = joined(members.nodes.iter().filter(|(id, _)| !members.is_voter(**id)).map(|(_, name)| name));
            tracing::info!(target: TARGET, voters, learners, "members of the store have changed");
        }
    }

    /// A node that is no voter yet has none, because the store can add it only after the update of the other nodes. An election
    /// counts only if it lasts.
    fn update_impediment(&mut self, statuses: &Statuses, is_outage: bool) {
        let own = self.server.status();
        let is_voter = self.members.as_ref().is_some_and(|members| members.voter_names().contains(&self.name));
        let has_quorum = own.report.content.store().is_some_and(|store| statuses.has_quorum(store)) && !is_outage;
        let is_impeded = own.failure.is_some() || is_voter && !has_quorum;
        if is_impeded != self.impediment.is_some() {
            tracing::debug!(target: TARGET, is_impeded, has_quorum, "readiness of the voter has changed");
            self.impediment = self.server.client.node.upgrade().filter(|_| is_impeded).as_ref().map(Impediment::new);
        }
    }

    fn statuses(&self) -> Statuses {
        let mut statuses = self.server.client.survey.statuses.borrow().clone();
        statuses.0.insert(self.name.clone(), Ok(self.server.status()));
        statuses
    }

    /// Returns the reason why a file without a store founds none. Fails if a store would overwrite its content.
    fn obstacle(&self, statuses: &Statuses) -> Result<Option<Obstacle>, StoreError> {
        let content = self.server.state().content;
        if content.store().is_some() {
            return Ok(None);
        }
        let Some(node) = self.server.client.node.upgrade().filter(|node| node.is_ready()) else {
            return Ok(Some(Obstacle::NotReady));
        };
        let handles = node.groups().entries(HANDLES);
        let handle = handles.first().map(|handle| handle.mailbox.node().name());
        let misplaced = |cause: String| {
            let path = self.file.path.display();
            StoreError::InvalidLocation(format!("{path} is the file of a `SqliteStore`, but {cause}"))
        };
        match (check_creation(&self.name, &statuses.reports(), handle), content) {
            (Err(Obstacle::Store(other)), Content::Plain) => Err(misplaced(format!(
                "{other} already has a store; remove this file, or delete those of all other voters to restore it"
            ))),
            (Err(Obstacle::Unlisted), Content::Plain) => {
                Err(misplaced("this node is not in the list; move the file to a listed node, or remove it".to_owned()))
            }
            (result, _) => Ok(result.err()),
        }
    }

    /// Starts Raft if the file has a store, or gets one now.
    async fn start_voter(&self, may_found: bool) -> Result<(), StoreError> {
        let (content, invitation, has_failed) = {
            let state = self.server.state();
            (state.content, state.invitation, state.failure.is_some())
        };
        let file = self.file.clone();
        let content = match (content, invitation) {
            (Content::Joined(..), _) if has_failed => blocking(move || file.verify(content).map(|()| content)).await?,
            (Content::Joined(..), _) => content,
            (Content::Blank(voter), Some(store)) => blocking(move || file.join(voter, store)).await?,
            _ if may_found => {
                let founded = blocking(move || file.found(content)).await?;
                let path = self.file.path.display();
                match content {
                    Content::Plain => tracing::info!(target: TARGET, %path, "created a replicated store from a file"),
                    _ => tracing::warn!(target: TARGET, %path, "created an empty replicated store"),
                }
                founded
            }
            _ => return Ok(()),
        };
        let Content::Joined(id, store) = content else { unreachable!("each branch has a store") };
        self.server.state().content = content;
        self.server.client.select(store);
        let voter = Voter::start(self.server.client.node.clone(), &self.file.path, id, store).await?;
        let mut state = self.server.state();
        state.voter = Some(Arc::new(voter));
        state.failure = None;
        Ok(())
    }

    async fn stop_voter(&self) {
        let voter = self.server.state().voter.take();
        if let Some(voter) = voter {
            voter.stop().await;
        }
    }

    fn on_failure(&mut self, error: StoreError) {
        let now = Instant::now();
        let has_worked = now > self.retry.time + MAX_RETRY_DELAY && self.server.voter().is_some();
        let delay = if has_worked { INTERVAL } else { (2 * self.retry.delay).min(MAX_RETRY_DELAY) };
        self.retry = Retry { time: now + delay, delay };
        tracing::error!(target: TARGET, error = error.to_string(), ?delay, "voter cannot use its file");
        self.server.state().failure = Some(error);
    }

    /// Returns whether the voter is transferring its leadership.
    async fn maintain(&self, voter: &Voter, statuses: &Statuses) -> bool {
        voter.disk.check();
        voter.witness_others(statuses);
        lock(&voter.arrivals).expire(Instant::now());
        voter.purge_log().await;
        if !voter.raft.is_leader() {
            return false;
        }
        let mut caught_up = self.caught_up(voter);
        let is_fit = self.server.status().voter.is_some_and(|own| own.is_fit);
        if !is_fit && voter.hand_over(statuses, &caught_up).await {
            return true;
        }
        caught_up.insert(voter.id);
        voter.follow_rules(&self.server.client.survey.list, statuses, &caught_up).await;
        false
    }

    /// Returns the members that have the entries of the last round. Under load, none ever has the newest ones.
    fn caught_up(&self, leader: &Voter) -> BTreeSet<VoterId> {
        let Some(recent) = self.progress.back().and_then(|progress| progress.applied) else { return BTreeSet::new() };
        leader.progress().into_iter().filter(|(_, last)| *last >= Some(recent.index)).map(|(id, _)| id).collect()
    }

    /// Returns the findings that the health should have now.
    fn findings(&mut self, obstacle: Option<&Obstacle>, statuses: &Statuses) -> Vec<String> {
        let own = self.server.status();
        let store = own.report.content.store();
        let mut found = match (&own.failure, store) {
            (Some(error), _) => vec![faults::of_failure("this node", error)],
            (None, None) => Vec::from_iter(obstacle.map(|obstacle| findings::of_creation(obstacle, statuses))),
            (None, Some(store)) => {
                let of_members = faults::of_members(store, statuses, self.record_progress(store, statuses));
                faults::of_outage(store, statuses).into_iter().chain(of_members).collect()
            }
        };
        found.extend(self.rival_store(&own));
        let mut changes = store.and_then(|store| self.list_differences(store, &own, statuses)).unwrap_or_default();
        // An operator stops the removed voters when the health is clean, so each change but the first must show at once.
        if statuses.adopted_store().is_none() {
            found.append(&mut changes);
        }
        self.troubled_rounds = if found.is_empty() { 0 } else { self.troubled_rounds + 1 };
        if self.troubled_rounds < PATIENT_ROUNDS {
            found.clear();
        }
        [found, changes].concat()
    }

    fn list_differences(&self, store: StoreId, own: &Status, statuses: &Statuses) -> Option<Vec<String>> {
        // At a start, only the file has the members.
        let applied = self.members.as_ref().filter(|members| !members.voters.is_empty());
        let members = statuses.foremost(store).map(|foremost| &foremost.members).or(applied)?;
        Some(faults::of_list(store, "this node", &own.report.list, members, statuses))
    }

    fn rival_store(&mut self, own: &Status) -> Option<String> {
        let node = self.server.client.node.upgrade()?;
        if self.rivals.is_none() && own.voter.as_ref()?.is_adopted {
            self.rivals = Rivals::announce(&node, own.report.content.store()?);
        }
        findings::of_rivals(&self.rivals.as_ref()?.names(&node))
    }

    /// Returns the entries that each voter should have by now.
    fn record_progress(&mut self, store: StoreId, statuses: &Statuses) -> Expected {
        let applied = statuses.foremost(store).and_then(|voter| voter.applied);
        let appended = statuses.of_leader(store).and_then(|leader| leader.appended);
        self.progress.push_back(Expected { applied, appended });
        if self.progress.len() > PATIENT_ROUNDS {
            self.progress.pop_front();
        }
        self.progress[0]
    }

    fn report(&mut self, findings: Vec<String>, is_outage: bool) {
        self.stalls.retain(|(reason, was_outage), _| findings.contains(reason) && *was_outage == is_outage);
        let Some(node) = self.server.client.node.upgrade() else { return };
        for reason in findings {
            self.stalls.entry((reason, is_outage)).or_insert_with_key(|(reason, _)| {
                match is_outage {
                    true => tracing::warn!(target: TARGET, reason, is_outage, "replicated store is waiting"),
                    false => tracing::warn!(target: TARGET, reason, is_outage, "replicated store needs attention"),
                }
                report_stall_or_outage(&node, SUBJECT, reason, is_outage)
            });
        }
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, StoreError> {
    spawn_blocking(work).await.map_err(stopped)?
}
