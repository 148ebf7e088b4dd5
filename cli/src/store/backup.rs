//! Fetching a backup from a voter.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::path::Path;
use std::time::Instant;

use distribute::NodeName;
use distribute::error::CallError;
use distribute_entities::__private::{BACKUP, BACKUP_INTERVAL, BackupFile, BackupItem, FaultKind, Overview, Role};
use serde::Serialize;
use sha2::{Digest, Sha256};

use super::survey_all;
use crate::access::Access;
use crate::cluster::{Cluster, Unanswered};
use crate::output::{FAILED, Failure, Output, USAGE, duration, size, warn};

#[derive(Serialize)]
struct Backup {
    file: String,
    node: NodeName,
    size: u64,
    term: u64,
    index: u64,
}

/// The end of an attempt without a backup.
enum Miss {
    /// Another voter may succeed.
    Voter(String),
    File(io::Error),
}

impl From<io::Error> for Miss {
    fn from(error: io::Error) -> Self {
        Self::File(error)
    }
}

impl From<CallError> for Miss {
    fn from(error: CallError) -> Self {
        Self::Voter(match error {
            CallError::NoSuchMethod(_) => "sends no backup: its `Config::management` is false".to_owned(),
            error => Unanswered::from(error).to_string(),
        })
    }
}

pub(super) async fn run(
    access: &Access,
    cluster: &Cluster,
    joined: &mut Option<Cluster>,
    target: &Path,
    output: &Output,
) -> Result<(), Failure> {
    let backup = fetch_from_any(access, cluster, joined, target).await?;
    output.line(&backup, |Backup { file, node, size: bytes, term, index }| {
        format!("wrote {file} from {node}: {}, term {term}, index {index}", size(*bytes))
    })
}

async fn fetch_from_any(
    access: &Access,
    cluster: &Cluster,
    joined: &mut Option<Cluster>,
    target: &Path,
) -> Result<Backup, Failure> {
    let voters = sources(&survey_all(cluster).await?)?;
    // A hidden node cannot reach an outbound-only member.
    let needs_member = voters.iter().any(|voter| cluster.forwarder(voter).is_some());
    let cluster = if needs_member { cluster.join(access, joined).await? } else { cluster };
    for voter in voters {
        match fetch(cluster, &voter, target).await {
            Ok(backup) => return Ok(backup),
            Err(Miss::Voter(reason)) => warn(format_args!("warning: {voter} {reason}")),
            Err(Miss::File(error)) if error.kind() == ErrorKind::AlreadyExists => {
                return Err(Failure::Failed(USAGE, error.to_string()));
            }
            Err(Miss::File(error)) => {
                return Err(Failure::Failed(FAILED, format!("cannot write {}: {error}", target.display())));
            }
        }
    }
    let reason = "no voter has sent a backup; on the machine of a voter, `ReplicatedStore::salvage` copies its file";
    Err(Failure::Failed(FAILED, reason.to_owned()))
}

/// Returns the voters in the order of the attempts. The leader is last, because a slow disk would delay all writes there.
fn sources(overview: &Overview) -> Result<Vec<NodeName>, Failure> {
    if overview.has_rivals() {
        return Err(Failure::Failed(FAILED, "this cluster has two stores; see `distribute doctor`".to_owned()));
    }
    let mut voters = overview.voters();
    voters.retain(|voter| matches!(voter.role, Role::Follower | Role::Leader));
    // An election is also an outage, but the voters wait for its end.
    if !overview.has_quorum()
        && let Some((_, outage)) = overview.faults().into_iter().find(|(kind, _)| *kind == FaultKind::Outage)
    {
        return Err(Failure::Failed(FAILED, outage));
    }
    voters.sort_by_key(|voter| (voter.role == Role::Leader, voter.behind));
    Ok(voters.into_iter().map(|voter| voter.node).collect())
}

async fn fetch(cluster: &Cluster, voter: &NodeName, target: &Path) -> Result<Backup, Miss> {
    let mut partial = BackupFile::create(&std::path::absolute(target)?)?;
    // The voter limits its own waits, and one chunk may take long on a slow path.
    let call = cluster.node.call_stream(voter, BACKUP, ()).timeout(cluster.timeout);
    let mut items = call.idle_timeout(cluster.timeout + 60 * BACKUP_INTERVAL).await?;
    let mut next = async || match items.next().await.ok_or_else(malformed)?? {
        BackupItem::Failed(error) => Err(Miss::Voter(format!("cannot send a backup: {error}"))),
        item => Ok(item),
    };
    let began = Instant::now();
    let (total, term, index) = loop {
        match next().await? {
            BackupItem::Preparing => warn(format_args!("{voter} prepares the backup: {}", duration(began.elapsed()))),
            BackupItem::Start { size, term, index } => break (size, term, index),
            _ => return Err(malformed()),
        }
    };
    let mut missing = total;
    let mut reported = Instant::now();
    let digest = loop {
        match next().await? {
            BackupItem::Chunk(chunk) => {
                missing = missing.checked_sub(chunk.len() as u64).ok_or_else(malformed)?;
                partial.file.write_all(&chunk)?;
            }
            BackupItem::End(digest) if missing == 0 => break digest,
            _ => return Err(malformed()),
        }
        if reported.elapsed() >= BACKUP_INTERVAL {
            reported = Instant::now();
            warn(format_args!("received {} of {}", size(total - missing), size(total)));
        }
    };
    if digest != digest_of(partial.path())? {
        return Err(Miss::Voter("has sent a backup that differs from its digest".to_owned()));
    }
    partial.finish()?;
    Ok(Backup { file: target.display().to_string(), node: voter.clone(), size: total, term, index })
}

fn malformed() -> Miss {
    Miss::Voter("has sent an incomplete backup".to_owned())
}

fn digest_of(path: &Path) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    let mut hasher = Sha256::new();
    let mut buffer = vec![0; 1 << 16];
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(hasher.finalize().to_vec()),
            len => hasher.update(&buffer[..len]),
        }
    }
}
