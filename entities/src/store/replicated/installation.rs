//! Receiving and installing the snapshot of another voter.

use std::sync::Arc;

use distribute::Bytes;
use distribute::rpc::RequestStream;
use tempfile::TempPath;
use tokio::time::Instant;

use super::format::Vote;
use super::protocol::{Rejection, SnapshotRequest};
use super::raft::Invalid;
use super::snapshot::{self, SnapshotFile};
use super::state;
use super::voter::{Voter, unavailable};
use crate::error::StoreError;
use crate::{TARGET, lock};

impl Voter {
    pub(super) fn snapshot_offset(&self, request: &SnapshotRequest) -> Option<u64> {
        lock(&self.arrivals).snapshot(request).map(|(_, size)| size)
    }

    pub(super) async fn on_snapshot(
        self: Arc<Self>,
        request: SnapshotRequest,
        mut chunks: RequestStream<Bytes>,
    ) -> Result<Vote, Rejection> {
        if request.offset == 0 {
            let path = snapshot::temporary(self.disk.path()).await?.into_temp_path();
            lock(&self.arrivals).begin_snapshot(&request, path, Instant::now());
        }
        let partial = lock(&self.arrivals).snapshot(&request);
        let (path, _) = partial.filter(|(_, size)| request.offset <= *size).ok_or_else(discarded)?;
        let mut size = request.offset;
        while let Some(chunk) = chunks.next().await {
            // The file stays if the stream fails, so that the sender can continue.
            let chunk = chunk.map_err(unavailable)?;
            let offset = size;
            size += chunk.len() as u64;
            if let Err(error) = snapshot::write_at(path.clone(), offset, chunk).await {
                lock(&self.arrivals).take_snapshot(&path).ok_or_else(discarded)?;
                return Err(error.into());
            }
            if !lock(&self.arrivals).advance_snapshot(&path, size, Instant::now()) {
                return Err(discarded().into());
            }
        }
        let path = lock(&self.arrivals).take_snapshot(&path).ok_or_else(discarded)?;
        // An outage cancels the call, but must not discard a complete snapshot.
        let installation = tokio::spawn(async move { self.install(request.vote, path).await });
        installation.await.map_err(unavailable)?
    }

    async fn install(&self, vote: Vote, path: TempPath) -> Result<Vote, Rejection> {
        let applied = snapshot::verify(&path).await?;
        let Some(last) = applied.last.filter(|last| last.term <= vote.term) else { return Err(Invalid.into()) };
        let snapshot = openraft::Snapshot { meta: state::meta(&applied)?, snapshot: SnapshotFile::Temporary(path) };
        tracing::info!(target: TARGET, index = last.index, "installing a snapshot");
        // The sender may have lost an election meanwhile. The log of each later leader has these committed entries too.
        let own = Vote::of(&self.metrics().vote);
        let follows_later_leader = own.term > vote.term && own.is_committed && own.candidate != self.id;
        let vote = if follows_later_leader { own } else { vote };
        let response = self.raft.install_full_snapshot(vote.to_raft()?, snapshot).await.map_err(unavailable)?;
        if self.state.last_index() >= last.index {
            // A former leader and the present one may both send theirs.
            lock(&self.arrivals).clear();
        }
        Ok(Vote::of(&response.vote))
    }
}

fn discarded() -> StoreError {
    StoreError::Unavailable("another snapshot has arrived first, or this one has made no progress".to_owned())
}
