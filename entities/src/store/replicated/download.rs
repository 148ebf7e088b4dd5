//! The backup that the tool fetches. It is a snapshot, which the voter converts before it sends it.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use distribute::Bytes;
use distribute::rpc::{StreamResult, StreamSender};
use sha2::{Digest, Sha256};
use tokio::fs::File;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::client::Client;
use super::format::Position;
use super::survey::MIN_INTERVAL;
use super::voter::Voter;
use super::{backup, snapshot};
use crate::TARGET;
use crate::error::StoreError;
use crate::store::sqlite::files::file_error;
use crate::store::sqlite::room::Purpose;
use crate::store::sqlite::stopped;
use crate::store::voters::backup::{BACKUP_INTERVAL, BackupItem};

/// Time in which the voter must catch up, and in which the tool must accept each chunk. A snapshot waits meanwhile.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Handles the call. The work has a task of its own, because a cancelled copy keeps its space on the disk until it ends.
pub(super) async fn serve(
    client: Arc<Client>,
    voter: Option<Arc<Voter>>,
    mut stream: StreamSender<BackupItem>,
) -> StreamResult {
    let (sender, mut items) = mpsc::channel(1);
    tokio::spawn(async move {
        if let Err(error) = produce(&client, voter.as_deref(), &sender).await {
            tracing::warn!(target: TARGET, error = error.to_string(), "cannot send a backup");
            let _ = sender.send(BackupItem::Failed(error)).await;
        }
    });
    let mut has_started = false;
    loop {
        let item = match timeout(BACKUP_INTERVAL, items.recv()).await {
            Ok(Some(item)) => item,
            Ok(None) => return Ok(()),
            Err(_) if has_started => continue,
            Err(_) => BackupItem::Preparing,
        };
        has_started |= matches!(item, BackupItem::Start { .. });
        stream.send(item).await?;
    }
}

async fn produce(client: &Client, voter: Option<&Voter>, items: &mpsc::Sender<BackupItem>) -> Result<(), StoreError> {
    let voter = voter.ok_or_else(|| StoreError::Unavailable("this voter does not run".to_owned()))?;
    // Only a leader with a quorum responds, so this has each write that was confirmed before.
    let confirmed = client.summary().await?.applied;
    let caught_up = timeout(TIMEOUT, catch_up(voter, confirmed)).await;
    caught_up.map_err(|_| StoreError::Unavailable("this voter is behind".to_owned()))?;
    let _turn = tokio::select! {
        biased;
        () = items.closed() => return Ok(()),
        turn = voter.transfers.copy_turn.lock() => turn,
    };
    check_space(voter)?;
    let (copy, applied) = snapshot::copy_for_transfer(&voter.disk).await?;
    let Some(Position { term, index }) = applied.last.filter(|last| Some(*last) >= confirmed) else {
        return Err(StoreError::Unavailable("the file of this voter was replaced".to_owned()));
    };
    let convert = move || backup::convert_snapshot(&copy).map(|()| copy);
    let copy = spawn_blocking(convert).await.map_err(stopped)??;
    send_file(&copy, term, index, items).await
}

async fn catch_up(voter: &Voter, confirmed: Option<Position>) {
    while voter.state.applied().last < confirmed {
        sleep(MIN_INTERVAL).await;
    }
}

/// The copy may make the voter full for a while, but must leave the space with which it follows the others.
fn check_space(voter: &Voter) -> Result<(), StoreError> {
    let size = voter.sizes().state;
    if voter.disk.usage().space_beside(size).allows(Purpose::Replacement) {
        return Ok(());
    }
    Err(StoreError::Full(format!("this voter lacks the space for a copy of {} MiB", size.div_ceil(1 << 20))))
}

async fn send_file(path: &Path, term: u64, index: u64, items: &mpsc::Sender<BackupItem>) -> Result<(), StoreError> {
    let failed = |error| file_error(path, &error);
    let send = async |item| {
        let sent = items.send_timeout(item, TIMEOUT).await;
        sent.map_err(|_| StoreError::Unavailable("the tool has stopped reading".to_owned()))
    };
    let mut file = File::open(path).await.map_err(failed)?;
    let size = file.metadata().await.map_err(failed)?.len();
    tracing::info!(target: TARGET, size, term, index, "sending a backup");
    send(BackupItem::Start { size, term, index }).await?;
    let mut hasher = Sha256::new();
    while let Some(chunk) = snapshot::read_chunk(&mut file).await.map_err(failed)? {
        hasher.update(&chunk);
        send(BackupItem::Chunk(chunk)).await?;
    }
    send(BackupItem::End(Bytes::copy_from_slice(&hasher.finalize()))).await
}
