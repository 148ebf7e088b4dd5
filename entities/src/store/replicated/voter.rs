//! Raft on one file, and its responses to handles and to other voters. A learner is also such a value.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use distribute::Bytes;
use distribute::message::Envelope;
use distribute::node::WeakNode;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::raft::{AppendEntriesRequest, AppendError, TransferLeaderRequest, VoteRequest};
use openraft::{Raft, RaftMetrics, ReadPolicy};
use rusqlite::Connection;
use tokio::time::Instant;

use super::arrivals::{Arrivals, Assembly};
use super::contacts::Contacts;
use super::disk::Disk;
use super::format::{Command, Entry, Members, Position, StoreId, Vote, VoterId};
use super::log::Log;
use super::network::Network;
use super::operation::{Output, Update, check_size};
use super::protocol::{
    Operation, PartRequest, PartResponse, RaftCall, RaftResponse, RaftResult, Rejection, Response, Summary,
};
use super::raft::{self, Invalid, Types, log_id, position};
use super::schema;
use super::state::State;
use super::transfers::Transfers;
use super::window::Window;
use super::witness::Witness;
use crate::error::{StoreError, explain};
use crate::lock;
use crate::store::sqlite::room::Purpose;
use crate::store::voters::status::{MIN_FREE_SIZE, Space};

pub(super) struct Voter {
    pub(super) id: VoterId,
    pub(super) store: StoreId,
    pub(super) raft: Raft<Types, State>,
    pub(super) disk: Arc<Disk>,
    pub(super) log: Log,
    pub(super) state: State,
    pub(super) contacts: Arc<Contacts>,
    pub(super) transfers: Arc<Transfers>,
    pub(super) arrivals: Mutex<Arrivals>,
    pub(super) witness: Mutex<Witness>,
    /// Bounds the uncommitted entries.
    window: Window,
}

pub(super) fn unavailable(error: impl std::error::Error) -> StoreError {
    StoreError::Unavailable(explain(&error))
}

impl From<StoreError> for Rejection {
    fn from(error: StoreError) -> Self {
        Self::Failed(error)
    }
}

impl From<Invalid> for Rejection {
    fn from(error: Invalid) -> Self {
        Self::Failed(StoreError::Denied(error.to_string()))
    }
}

impl Voter {
    pub(super) async fn start(node: WeakNode, path: &Path, id: VoterId, store: StoreId) -> Result<Self, StoreError> {
        let disk = Arc::new(Disk::open(path, id).await?);
        let started = async {
            let log = Log::load(disk.clone()).await?;
            let state = State::load(disk.clone()).await?;
            let contacts = Arc::<Contacts>::default();
            let transfers = Arc::<Transfers>::default();
            let witness = Mutex::new(disk.read(schema::get).await?.unwrap_or_default());
            let network = Network {
                node,
                store,
                disk: disk.clone(),
                log: log.clone(),
                state: state.clone(),
                contacts: contacts.clone(),
                transfers: transfers.clone(),
            };
            let raft = Raft::new(id, Arc::new(raft::config()), network, log.clone(), state.clone()).await;
            let raft = raft.map_err(|error| disk.failure().unwrap_or_else(|| unavailable(error)))?;
            Ok(Self {
                id,
                store,
                raft,
                disk: disk.clone(),
                log,
                state,
                contacts,
                transfers,
                arrivals: Mutex::default(),
                witness,
                window: Window::new(),
            })
        };
        let started = started.await;
        if started.is_err() {
            disk.close().await;
        }
        started
    }

    pub(super) async fn stop(&self) {
        let _ = self.raft.shutdown().await;
        self.transfers.keep(|_| false);
        lock(&self.arrivals).clear();
        self.disk.close().await;
    }

    /// Returns the reason why this voter must stop.
    pub(super) fn failure(&self) -> Option<StoreError> {
        self.disk.failure().or_else(|| self.metrics().running_state.err().map(unavailable))
    }

    pub(super) fn metrics(&self) -> RaftMetrics<Types> {
        self.raft.metrics().borrow_watched().clone()
    }

    /// Returns the newest members, which need not be committed.
    pub(super) fn members(&self) -> Members {
        Members::of(self.raft.metrics().borrow_watched().membership_config.membership())
    }

    /// Returns the space of a member, if that is this one or has responded to it recently.
    pub(super) fn space_of(&self, id: VoterId) -> Option<Space> {
        if id == self.id { Some(self.disk.space()) } else { self.contacts.space(id) }
    }

    pub(super) async fn execute(self: Arc<Self>, operation: Operation) -> Result<Response, Rejection> {
        if !self.raft.is_leader() {
            return Err(Rejection::NoLeader);
        }
        if !self.state.is_adopted() {
            return Err(Rejection::NotAdopted);
        }
        match operation {
            Operation::Update(encoded) => self.update(encoded).await.map(Response::Output),
            Operation::Query { kind, query } => {
                let run = move |connection: &Connection| query.run(connection, &kind);
                self.read(run).await.map(Response::Output)
            }
            Operation::Summary => {
                let kinds = self.read(schema::kinds).await?;
                let applied = self.state.applied();
                let members = applied.members.map(|(_, members)| members).unwrap_or_default();
                Ok(Response::Summary(Summary { applied: applied.last, members, kinds }))
            }
        }
    }

    async fn read<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Connection) -> rusqlite::Result<T> + Send + 'static,
    ) -> Result<T, Rejection> {
        self.raft.ensure_linearizable(ReadPolicy::ReadIndex).await.map_err(|_| Rejection::NoLeader)?;
        // An error stops this voter, and the next leader reads its own copy.
        self.disk.read(work).await.map_err(|_| Rejection::NoVoter)
    }

    async fn update(self: Arc<Self>, encoded: Bytes) -> Result<Output, Rejection> {
        let (purpose, share) = check_update(&encoded)?;
        let place = self.window.enter(share).await;
        self.check_space(purpose)?;
        let time = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_millis() as u64);
        // The entry keeps its place in the window, even if the call is cancelled.
        let proposal = tokio::spawn(async move {
            let _place = place;
            self.raft.client_write(Command::Update { time, encoded }).await
        });
        match proposal.await.map_err(unavailable)? {
            Ok(written) => Ok(written.data),
            // Only this error precedes the proposal. A discarded entry may still be committed by another leader.
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))) => Err(Rejection::NoLeader),
            Err(error) => Err(unavailable(error).into()),
        }
    }

    /// Fails if the store needs a voter without space for its quorum.
    fn check_space(&self, purpose: Purpose) -> Result<(), StoreError> {
        let members = self.members();
        let has_space = |id| self.space_of(id).map(|space| space.allows(purpose));
        if members.has_quorum(|id| has_space(id) == Some(true)) {
            return Ok(());
        }
        let full = members.voting().filter(|(id, _)| has_space(*id) == Some(false));
        let names: BTreeSet<_> = full.map(|(_, name)| name.as_str()).collect();
        if names.is_empty() {
            return Ok(());
        }
        let names = Vec::from_iter(names).join(", ");
        Err(StoreError::Full(format!("a voter needs {} MiB of free space, which {names} lack", MIN_FREE_SIZE >> 20)))
    }

    pub(super) async fn on_raft_call(&self, vote: Vote, call: RaftCall) -> Result<RaftResponse, Rejection> {
        let result = match call {
            RaftCall::Append { previous, entries, committed } => {
                self.on_append(vote, previous, entries, committed).await?
            }
            RaftCall::Vote { is_pre_vote: true, .. } if self.log.is_electing() => return Err(Rejection::Electing),
            RaftCall::Vote { is_pre_vote, last, transfer_from } => {
                let leadership_transfer_from = transfer_from.map(Vote::to_raft).transpose()?;
                let request =
                    VoteRequest { vote: vote.to_raft()?, last_log_id: log_id(last)?, leadership_transfer_from };
                let response =
                    if is_pre_vote { self.raft.pre_vote(request).await } else { self.raft.vote(request).await };
                let response = response.map_err(unavailable)?;
                let last = position(response.last_log_id);
                RaftResult::Voted { vote: Vote::of(&response.vote), is_granted: response.vote_granted, last }
            }
            RaftCall::Transfer { successor, last } => {
                let request = TransferLeaderRequest::new(vote.to_raft()?, successor, log_id(last)?);
                self.raft.handle_transfer_leader(request).await.map_err(unavailable)?.map_err(unavailable)?;
                RaftResult::Transferred
            }
        };
        Ok(RaftResponse { result, space: self.disk.space() })
    }

    async fn on_append(
        &self,
        vote: Vote,
        previous: Option<Position>,
        entries: Vec<Entry>,
        committed: Option<Position>,
    ) -> Result<RaftResult, Rejection> {
        let prev_log_id = log_id(previous)?;
        let first_index = previous.map_or(0, |previous| previous.index + 1);
        if !entries.iter().zip(first_index..).all(|(entry, index)| entry.position.index == index) {
            return Err(Invalid.into());
        }
        let entries = entries.into_iter().map(Entry::into_raft).collect::<Result<_, _>>()?;
        let request =
            AppendEntriesRequest { vote: vote.to_raft()?, prev_log_id, entries, leader_commit: log_id(committed)? };
        Ok(match self.raft.append_entries(request).await.map_err(unavailable)? {
            Ok(matched) => RaftResult::Appended(position(matched)),
            Err(AppendError::Conflict { log_id, .. }) => RaftResult::Conflict(Position::of(&log_id)),
            Err(AppendError::HigherVote(vote)) => RaftResult::HigherVote(Vote::of(&vote)),
        })
    }

    pub(super) async fn on_part(&self, request: PartRequest) -> Result<PartResponse, Rejection> {
        let PartRequest { vote, previous, committed, part, .. } = request;
        // openraft lets a former leader finish its request. Its last part would complete the entry only to have it rejected.
        let own = Vote::of(&self.raft.metrics().borrow_watched().vote);
        if own.term > vote.term {
            let response = RaftResponse { result: RaftResult::HigherVote(own), space: self.disk.space() };
            return Ok(PartResponse::Complete(response));
        }
        let assembly = lock(&self.arrivals).add_part(part, Instant::now())?;
        let entries = match assembly {
            Assembly::Incomplete(received) => return Ok(PartResponse::Incomplete(received)),
            Assembly::Complete(entry) => vec![entry],
        };
        self.on_raft_call(vote, RaftCall::Append { previous, entries, committed }).await.map(PartResponse::Complete)
    }
}

/// Returns the purpose of an update, and its share of the window. An entry that no voter can apply would stop them all.
fn check_update(encoded: &Bytes) -> Result<(Purpose, u32), StoreError> {
    check_size(encoded)?;
    let decoded = Envelope::from_bytes(encoded.clone()).and_then(|envelope| envelope.decode());
    let Update { action, .. } = decoded.map_err(|error| StoreError::Denied(explain(&error)))?;
    Ok((action.purpose(), Window::share(&action, encoded.len())))
}
