//! The requests of Raft to the other voters.

use std::pin::pin;
use std::sync::Arc;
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
use tokio::time::{Instant, sleep, timeout};

use super::contacts::{Contacts, TIMEOUT};
use super::disk::Disk;
use super::format::{Entry, Position, StoreId, Vote, VoterId};
use super::log::{Log, size_of};
use super::protocol::{RAFT, RaftCall, RaftRequest, RaftResult, Recipient, Rejection, SNAPSHOT, SnapshotRequest};
use super::raft::{Invalid, Peer, Types, log_id, position};
use super::snapshot::{self, SnapshotFile};
use super::state::State;
use super::transfers::Transfers;
use crate::error::{StoreError, explain};
use crate::store::BATCH_SIZE;
use crate::{LONGEST, TARGET, lock};

/// Bytes of the entries in the first request to a member, and the least that a later one gets.
const MIN_BATCH_SIZE: usize = 64 << 10;

/// Time that the entries of one request should take. Each election discards the request that is under way. It is well above the
/// sync of a slow disk, for which small requests would only be slower.
const BATCH_TIME: Duration = Duration::from_secs(3);

/// Bytes of a snapshot in one message.
const CHUNK_SIZE: u64 = 256 << 10;

/// Time after a failed transfer of a snapshot, because the next one copies the whole state again.
const SNAPSHOT_DELAY: Duration = Duration::from_secs(2);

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
        Client { network: self.clone(), name: name.clone(), recipient, batch_size: MIN_BATCH_SIZE, delivered: None }
    }
}

#[derive(Clone)]
pub(super) struct Client {
    network: Network,
    name: NodeName,
    recipient: Recipient,
    /// Bytes of the entries in the next request.
    batch_size: usize,
    /// The last entry of a request whose entries were known to be new for the member.
    delivered: Option<Position>,
}

impl Client {
    fn node(&self) -> Result<Node, Failure> {
        Ok(self.network.node.upgrade().ok_or("the node has stopped")?)
    }

    async fn call(&self, vote: &VoteOf<Types>, call: RaftCall) -> Result<RaftResult, Failure> {
        let first_entry = match &call {
            RaftCall::Append { entries, .. } => entries.first().map(|entry| entry.position.index),
            _ => None,
        };
        let request = RaftRequest { recipient: self.recipient, vote: Vote::of(vote), call };
        let call = self.node()?.call(&self.name, RAFT, request).timeout(LONGEST);
        let mut call = pin!(call.into_future());
        let began = Instant::now();
        let response = loop {
            if let Ok(response) = timeout(INTERVAL, &mut call).await {
                break response??;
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
        };
        self.network.contacts.on_response(self.recipient.voter, response.space);
        Ok(response.result)
    }

    /// Sends the first entries of a request. openraft then repeats the others.
    async fn append(&mut self, request: AppendEntriesRequest<Types>) -> Result<AppendResult<Types>, Failure> {
        let mut entries = Vec::new();
        let mut size = 0;
        for entry in request.entries.into_iter().map(Entry::of) {
            let entry_size = size_of(&entry) as usize;
            if size > 0 && size + entry_size > self.batch_size {
                break;
            }
            size += entry_size;
            entries.push(entry);
        }
        let previous = position(request.prev_log_id);
        let last = entries.last().map(|entry| entry.position);
        // While openraft searches for the end of a log, it sends entries that the member has, or must reject.
        let is_continued = self.delivered == previous;
        let needs_questions = !is_continued && size > MIN_BATCH_SIZE;
        if needs_questions {
            if let Ok(matched) = self.ask_for(&request.vote, last).await? {
                return Ok(Ok(matched));
            }
            if let Err(error) = self.ask_for(&request.vote, previous).await? {
                return Ok(Err(error));
            }
        }
        let began = Instant::now();
        let result = self.send_entries(&request.vote, previous, entries, position(request.leader_commit)).await;
        self.batch_size = next_batch_size(self.batch_size, size, began.elapsed());
        if (is_continued || needs_questions) && matches!(result, Ok(Ok(_))) {
            self.delivered = last.or(previous);
        }
        result
    }

    /// Succeeds if the member has an entry, or a snapshot with it.
    async fn ask_for(&self, vote: &VoteOf<Types>, entry: Option<Position>) -> Result<AppendResult<Types>, Failure> {
        self.send_entries(vote, entry, Vec::new(), None).await
    }

    async fn send_entries(
        &self,
        vote: &VoteOf<Types>,
        previous: Option<Position>,
        entries: Vec<Entry>,
        committed: Option<Position>,
    ) -> Result<AppendResult<Types>, Failure> {
        let contacts = &self.network.contacts;
        let last = entries.last().map(|entry| entry.position).or(previous);
        let result = self.call(vote, RaftCall::Append { previous, entries, committed }).await;
        match result.inspect_err(|_| contacts.on_failure(self.recipient.voter))? {
            RaftResult::Appended(matched) if matched == last => {
                if let Some(last) = last {
                    contacts.on_match(self.recipient.voter, last.index);
                }
                Ok(Ok(log_id(last)?))
            }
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

    /// Returns the vote of the member when the log of this voter can continue its state, or when that vote is higher. The state
    /// may also come from a former leader.
    ///
    /// openraft then assumes that the member has the snapshot that it has asked for. If it has an older one, the next
    /// request corrects that. No entry is confirmed wrongly, because the entries of a snapshot are committed.
    async fn provide_state(&self, vote: VoteOf<Types>) -> Result<VoteOf<Types>, Failure> {
        let Network { transfers, log, .. } = &self.network;
        let id = self.recipient.voter;
        loop {
            // A transfer that ends during the request may outdate its response.
            let was_running = transfers.is_running(id);
            match self.ask_for(&vote, log.purged()).await {
                Ok(Ok(_)) => break,
                Ok(Err(AppendError::HigherVote(higher))) => return Ok(higher),
                // It does not respond while it installs the snapshot.
                _ if was_running => {}
                Ok(Err(AppendError::Conflict { .. })) => {
                    transfers.start(id, self.network.state.last_index(), self.clone().transfer(Vote::of(&vote)));
                }
                Err(failure) => return Err(failure),
            }
            sleep(INTERVAL).await;
        }
        transfers.keep(|recipient| recipient != id);
        lock(&transfers.failure).take_if(|(recipient, _)| *recipient == id);
        Ok(vote)
    }

    async fn transfer(self, vote: Vote) {
        let id = self.recipient.voter;
        let sent = self.send_snapshot(vote).await;
        *lock(&self.network.transfers.failure) = sent.as_ref().err().map(|failure| (id, explain(&**failure)));
        match sent {
            Ok(last) => self.network.contacts.on_match(id, last),
            Err(failure) => {
                tracing::warn!(target: TARGET, voter = %self.name, error = explain(&*failure), "cannot send a snapshot");
                sleep(SNAPSHOT_DELAY).await;
            }
        }
    }

    /// Returns the last entry of the snapshot.
    async fn send_snapshot(&self, vote: Vote) -> Result<u64, Failure> {
        let turn = self.network.transfers.copy_turn.lock().await;
        let (path, applied) = match snapshot::copy(self.network.disk.path()).await {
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
        response.await??;
        Ok(applied.last.map_or(0, |last| last.index))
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

/// Returns the bytes that would take [`BATCH_TIME`] at the rate of the last request. A request that is small and quick shows
/// only a lower bound for that rate.
fn next_batch_size(present: usize, sent: usize, time: Duration) -> usize {
    let fitting = (sent as f64 * BATCH_TIME.div_duration_f64(time.max(Duration::from_micros(1)))) as usize;
    let size = if time > BATCH_TIME { fitting } else { fitting.max(present) };
    size.clamp(MIN_BATCH_SIZE, BATCH_SIZE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_follows_the_rate_of_the_member() {
        let next = |present, sent, millis| next_batch_size(present, sent, Duration::from_millis(millis));
        assert_eq!(next(MIN_BATCH_SIZE, 60_000, 2), BATCH_SIZE);
        assert_eq!(next(MIN_BATCH_SIZE, 60_000, 750), 240_000);
        assert_eq!(next(BATCH_SIZE, 4_000_000, 48_000), 250_000);
        assert_eq!([next(BATCH_SIZE, 100, 2999), next(BATCH_SIZE, 100, 3001)], [BATCH_SIZE, MIN_BATCH_SIZE]);
    }
}
