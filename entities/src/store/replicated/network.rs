//! The requests of Raft to the other voters.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use distribute::node::WeakNode;
use distribute::{Node, NodeName};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use openraft::type_config::alias::{SnapshotOf, VoteOf};
use openraft::{RaftNetworkFactory, RaftNetworkV2};
use tokio::io::AsyncReadExt;
use tokio::time::{Instant, sleep};

use super::disk::Disk;
use super::format::{Entry, StoreId, Vote, VoterId};
use super::log::Log;
use super::protocol::{RAFT, RaftCall, RaftRequest, RaftResult, Recipient, Rejection, SNAPSHOT, SnapshotRequest};
use super::raft::{Invalid, MAX_ELECTION_TIMEOUT, Peer, Types, log_id, position};
use super::snapshot::{self, SnapshotFile};
use super::space::Space;
use crate::error::{StoreError, explain};
use crate::{TARGET, lock};

/// Time limit for a request. The limits of openraft are too short for the largest entry on a path through a relay.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Bytes of a snapshot in one message.
const CHUNK_SIZE: u64 = 256 << 10;

/// Time after a failed transfer of a snapshot, because the next one copies the whole state again.
const SNAPSHOT_DELAY: Duration = Duration::from_secs(2);

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// The results of this voter's requests to the other members.
#[derive(Default)]
pub(super) struct Contacts {
    /// The last response of each member.
    responses: Mutex<BTreeMap<VoterId, (Instant, Space)>>,
    snapshot_failure: Mutex<Option<(VoterId, String)>>,
    /// The disk has space for only one copy of the state.
    copy_turn: tokio::sync::Mutex<()>,
}

impl Contacts {
    /// Returns the space of a member that has responded recently.
    pub(super) fn space(&self, id: VoterId) -> Option<Space> {
        let (time, space) = *lock(&self.responses).get(&id)?;
        (time.elapsed() < MAX_ELECTION_TIMEOUT).then_some(space)
    }

    pub(super) fn snapshot_failure(&self) -> Option<(VoterId, String)> {
        lock(&self.snapshot_failure).clone()
    }

    fn add(&self, id: VoterId, space: Space) {
        let mut contacts = lock(&self.responses);
        contacts.retain(|_, (time, _)| time.elapsed() < MAX_ELECTION_TIMEOUT);
        contacts.insert(id, (Instant::now(), space));
    }
}

#[derive(Clone)]
pub(super) struct Network {
    pub(super) node: WeakNode,
    pub(super) store: StoreId,
    pub(super) disk: Arc<Disk>,
    pub(super) log: Log,
    pub(super) contacts: Arc<Contacts>,
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Client;

    async fn new_client(&mut self, voter: VoterId, Peer(name): &Peer) -> Client {
        Client { network: self.clone(), name: name.clone(), recipient: Recipient { store: self.store, voter } }
    }
}

pub(super) struct Client {
    network: Network,
    name: NodeName,
    recipient: Recipient,
}

impl Client {
    fn node(&self) -> Result<Node, Failure> {
        Ok(self.network.node.upgrade().ok_or("the node has stopped")?)
    }

    async fn call(&self, vote: &VoteOf<Types>, call: RaftCall) -> Result<RaftResult, Failure> {
        let request = RaftRequest { recipient: self.recipient, vote: Vote::of(vote), call };
        let call = self.node()?.call(&self.name, RAFT, request).timeout(TIMEOUT);
        let response = call.await??;
        self.network.contacts.add(self.recipient.voter, response.space);
        Ok(response.result)
    }

    async fn append(&self, request: AppendEntriesRequest<Types>) -> Result<AppendResult<Types>, Failure> {
        let last = request.last_log_id();
        let previous = position(request.prev_log_id);
        let entries = request.entries.into_iter().map(Entry::of).collect();
        let call = RaftCall::Append { previous, entries, committed: position(request.leader_commit) };
        match self.call(&request.vote, call).await? {
            RaftResult::Appended(matched) if matched == position(last) => Ok(Ok(last)),
            RaftResult::Conflict(conflict) if Some(conflict) == previous => {
                Ok(Err(AppendError::Conflict { log_id: conflict.to_raft()?, hint: None }))
            }
            RaftResult::HigherVote(vote) => Ok(Err(AppendError::HigherVote(vote.to_raft()?))),
            _ => Err(Invalid.into()),
        }
    }

    async fn request_vote(
        &self,
        request: VoteRequest<Types>,
        is_pre_vote: bool,
    ) -> Result<VoteResponse<Types>, Failure> {
        if is_pre_vote && self.network.log.is_electing() {
            return Err(Rejection::Electing.into());
        }
        let transfer_from = request.leadership_transfer_from.as_ref().map(Vote::of);
        let call = RaftCall::Vote { is_pre_vote, last: position(request.last_log_id), transfer_from };
        match self.call(&request.vote, call).await? {
            RaftResult::Voted { vote, is_granted, last } => {
                Ok(VoteResponse::new(vote.to_raft()?, log_id(last)?, is_granted))
            }
            _ => Err(Invalid.into()),
        }
    }

    /// The copy can be newer than the snapshot that openraft has asked for. The receiver then ignores some entries.
    async fn send_snapshot(&self, vote: Vote, source: SnapshotFile) -> Result<VoteOf<Types>, Failure> {
        let turn = self.network.contacts.copy_turn.lock().await;
        let (path, applied) = match snapshot::copy(source.path()).await {
            Err(error @ StoreError::InvalidContent(_)) => return Err(self.network.disk.fail(error).into()),
            copied => copied?,
        };
        if applied.last.is_some_and(|last| last.term > vote.term) {
            return Err("a later leader has changed the state".into());
        }
        let mut file = tokio::fs::File::open(&path).await?;
        let size = file.metadata().await?.len();
        tracing::info!(target: TARGET, voter = %self.name, size, "sending a snapshot");
        let request = SnapshotRequest { recipient: self.recipient, vote };
        let call = self.node()?.call_client_stream(&self.name, SNAPSHOT, request);
        let (mut chunks, response) = call.await?;
        loop {
            let mut chunk = Vec::with_capacity(CHUNK_SIZE as usize);
            (&mut file).take(CHUNK_SIZE).read_to_end(&mut chunk).await?;
            // The response has the cause of a failed send.
            if chunk.is_empty() || chunks.send(chunk.into()).await.is_err() {
                break;
            }
        }
        let _ = chunks.finish();
        drop((file, path, turn));
        Ok(response.await??.to_raft()?)
    }

    fn unreachable(&self, failure: &Failure) -> Unreachable<Types> {
        Unreachable::from_string(format!("{}: {}", self.name, explain(&**failure)))
    }
}

impl RaftNetworkV2<Types> for Client {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        self.append(request).await.map_err(|failure| self.unreachable(&failure).into())
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.request_vote(request, false).await.map_err(|failure| self.unreachable(&failure).into())
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.request_vote(request, true).await.map_err(|failure| self.unreachable(&failure).into())
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        _: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        let last = position(request.last_log_id().copied());
        let call = RaftCall::Transfer { successor: *request.to_node_id(), last };
        let transferred = self.call(request.from_leader(), call).await;
        transferred.map(|_| Ok(())).map_err(|failure| self.unreachable(&failure).into())
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<Types>,
        snapshot: SnapshotOf<Types, SnapshotFile>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        if self.network.contacts.space(self.recipient.voter).is_none() {
            return Err(self.unreachable(&"it does not respond to heartbeats".into()).into());
        }
        let transfer = async {
            let sent = self.send_snapshot(Vote::of(&vote), snapshot.snapshot).await;
            let cause = sent.as_ref().err().map(|failure| (self.recipient.voter, explain(&**failure)));
            *lock(&self.network.contacts.snapshot_failure) = cause;
            let failure = match sent {
                Ok(vote) => return Ok(SnapshotResponse::new(vote)),
                Err(failure) => failure,
            };
            tracing::warn!(target: TARGET, voter = %self.name, error = explain(&*failure), "cannot send a snapshot");
            sleep(SNAPSHOT_DELAY).await;
            Err(self.unreachable(&failure).into())
        };
        tokio::select! {
            biased;
            closed = cancel => Err(closed.into()),
            result = transfer => result,
        }
    }
}
