//! Sending a snapshot. After an outage, a transfer continues with the first byte that its recipient lacks.

use std::io::SeekFrom;
use std::time::Duration;

use distribute::error::CallError;
use openraft::raft::AppendError;
use openraft::type_config::alias::VoteOf;
use tokio::fs::File;
use tokio::io::AsyncSeekExt;
use tokio::time::{sleep, timeout};

use super::super::arrivals::MAX_INTERRUPTION;
use super::super::file::random;
use super::super::format::Vote;
use super::super::protocol::{SNAPSHOT, SNAPSHOT_OFFSET, SnapshotRequest};
use super::super::raft::Types;
use super::super::snapshot;
use super::{Client, Failure, INTERVAL, Network};
use crate::error::explain;
use crate::{TARGET, lock};

/// Time after a failed transfer of a snapshot, because the next one copies the whole state again.
const SNAPSHOT_DELAY: Duration = Duration::from_secs(2);

impl Client {
    /// Returns the vote of the member when the log of this voter can continue its state, or when that vote is higher. The state
    /// may also come from a former leader.
    ///
    /// openraft then assumes that the member has the snapshot that it has asked for. If it has an older one, the next
    /// request corrects that. No entry is confirmed wrongly, because the entries of a snapshot are committed.
    pub(super) async fn provide_state(&self, vote: VoteOf<Types>) -> Result<VoteOf<Types>, Failure> {
        let Network { transfers, log, .. } = &self.network;
        let id = self.recipient.voter;
        loop {
            // A transfer that ends during the request may outdate its response.
            let was_running = transfers.is_running(id);
            match self.ask_for(Vote::of(&vote), log.purged()).await {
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
        let (path, applied) = snapshot::copy_for_transfer(&self.network.disk).await?;
        if applied.last.is_some_and(|last| last.term > vote.term) {
            return Err("a later leader has changed the state".into());
        }
        let mut file = File::open(&path).await?;
        let size = file.metadata().await?.len();
        tracing::info!(target: TARGET, voter = %self.name, size, "sending a snapshot");
        let mut request = SnapshotRequest { recipient: self.recipient, vote, id: Some(random()?), offset: 0 };
        while let Err(failure) = self.stream(&mut file, request).await {
            if !failure.is::<CallError>() {
                return Err(failure);
            }
            let offset = timeout(MAX_INTERRUPTION, self.await_offset(request)).await;
            request.offset = offset.ok().flatten().filter(|offset| *offset <= size).ok_or(failure)?;
            tracing::debug!(target: TARGET, voter = %self.name, request.offset, size, "continuing a snapshot");
        }
        drop((file, path, turn));
        Ok(applied.last.map_or(0, |last| last.index))
    }

    /// Sends a file from the offset of the request, and waits until the member has installed it.
    async fn stream(&self, file: &mut File, request: SnapshotRequest) -> Result<(), Failure> {
        file.seek(SeekFrom::Start(request.offset)).await?;
        let call = self.node()?.call_client_stream(&self.name, SNAPSHOT, request);
        let (mut chunks, response) = call.await?;
        while let Some(chunk) = snapshot::read_chunk(file).await? {
            // The response has the cause of a failed send.
            if chunks.send(chunk).await.is_err() {
                break;
            }
        }
        let _ = chunks.finish();
        response.await??;
        Ok(())
    }

    /// Waits until the member responds. Returns the number of bytes that it has kept, if the transfer can continue.
    async fn await_offset(&self, request: SnapshotRequest) -> Option<u64> {
        loop {
            sleep(INTERVAL).await;
            let call = self.node().ok()?.call(&self.name, SNAPSHOT_OFFSET, request);
            match call.await {
                Ok(offset) => return offset,
                // It has restarted.
                Err(CallError::NoSuchMethod(_)) => return None,
                Err(_) => {}
            }
        }
    }
}
