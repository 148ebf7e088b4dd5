//! The requests of Raft to the other voters.

mod entries;
mod snapshots;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use distribute::error::CallError;
use distribute::node::WeakNode;
use distribute::{Node, NodeName};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest,
    VoteResponse,
};
use openraft::type_config::alias::{SnapshotOf, VoteOf};
use openraft::{RaftNetworkFactory, RaftNetworkV2};
use tokio::time::{Instant, timeout};

use self::entries::MIN_BATCH_SIZE;
use super::contacts::{Contacts, TIMEOUT};
use super::disk::Disk;
use super::format::{Position, StoreId, Vote, VoterId};
use super::log::Log;
use super::protocol::{RAFT, RaftCall, RaftRequest, RaftResponse, RaftResult, Recipient, Rejection};
use super::raft::{Invalid, Peer, Types, log_id, position};
use super::snapshot::SnapshotFile;
use super::state::State;
use super::transfers::Transfers;
use crate::LONGEST;
use crate::error::explain;

/// Time between two checks of a request or a snapshot that is under way.
const INTERVAL: Duration = Duration::from_millis(100);

type Failure = Box<dyn std::error::Error + Send + Sync>;

#[derive(Clone)]
pub(super) struct Network {
    pub(super) node: WeakNode,
    pub(super) store: StoreId,
    pub(super) disk: Arc<Disk>,
    pub(super) log: Log,
    pub(super) state: State,
    pub(super) contacts: Arc<Contacts>,
    pub(super) transfers: Arc<Transfers>,
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Client;

    async fn new_client(&mut self, voter: VoterId, Peer(name): &Peer) -> Client {
        let recipient = Recipient { store: self.store, voter };
        Client { network: self.clone(), name: name.clone(), recipient, batch_size: MIN_BATCH_SIZE, end_of_log: None }
    }
}

#[derive(Clone)]
pub(super) struct Client {
    network: Network,
    name: NodeName,
    recipient: Recipient,
    /// Bytes of the entries in the next request.
    batch_size: usize,
    /// The last entry that the member is known to share with this voter, while it lacks the next one.
    end_of_log: Option<Position>,
}

impl Client {
    fn node(&self) -> Result<Node, Failure> {
        Ok(self.network.node.upgrade().ok_or("the node has stopped")?)
    }

    async fn call(&self, vote: Vote, call: RaftCall) -> Result<RaftResult, Failure> {
        let first_entry = match &call {
            RaftCall::Append { entries, .. } => entries.first().map(|entry| entry.position.index),
            _ => None,
        };
        let request = RaftRequest { recipient: self.recipient, vote, call };
        let call = self.node()?.call(&self.name, RAFT, request).timeout(LONGEST);
        let response = self.await_response(call, first_entry).await?;
        Ok(self.on_response(response))
    }

    /// Limits the time of a call. `first_entry` is the index of the first entry that it carries.
    async fn await_response<R>(
        &self,
        call: impl IntoFuture<Output = Result<Result<R, Rejection>, CallError>>,
        first_entry: Option<u64>,
    ) -> Result<R, Failure> {
        let mut call = pin!(call.into_future());
        let began = Instant::now();
        loop {
            if let Ok(response) = timeout(INTERVAL, &mut call).await {
                return Ok(response??);
            }
            // The request keeps openraft from purging its entries, so the log would fill the disk.
            if first_entry.is_some_and(|index| self.network.log.is_surplus(index)) {
                return Err("it is too far behind".into());
            }
            // Entries are still on their way while the member answers heartbeats.
            let is_under_way = first_entry.is_some() && !self.network.contacts.is_silent(self.recipient.voter);
            if began.elapsed() >= TIMEOUT && !is_under_way {
                return Err("it has not responded in time".into());
            }
        }
    }

    fn on_response(&self, response: RaftResponse) -> RaftResult {
        self.network.contacts.on_response(self.recipient.voter, response.space);
        response.result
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
        match self.call(Vote::of(&request.vote), call).await? {
            RaftResult::Voted { vote, is_granted, last } => {
                Ok(VoteResponse::new(vote.to_raft()?, log_id(last)?, is_granted))
            }
            _ => Err(Invalid.into()),
        }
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
        let transferred = self.call(Vote::of(request.from_leader()), call).await;
        transferred.map(|_| Ok(())).map_err(|failure| self.unreachable(&failure).into())
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<Types>,
        _: SnapshotOf<Types, SnapshotFile>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let vote = tokio::select! {
            biased;
            closed = cancel => return Err(closed.into()),
            provided = self.provide_state(vote) => provided,
        };
        vote.map(SnapshotResponse::new).map_err(|failure| self.unreachable(&failure).into())
    }
}
