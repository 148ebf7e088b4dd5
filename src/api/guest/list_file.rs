//! The file from which a gate reads its revocations.

use std::error::Error;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::error::IdentityError;
use crate::event_log::target;
use crate::identity::PemText;
use crate::identity::guest::{Revocations, mounts};
use crate::shared::Shared;
use crate::shared::guests::{GateState, ListSource};
use crate::util::sync::lock;

const READ_INTERVAL: Duration = Duration::from_secs(1);

/// Time after which a read counts as a fault. A network file system can block forever.
const SLOW_READ: Duration = Duration::from_secs(4);

pub(super) struct ListFile {
    path: PathBuf,
    gate: Arc<GateState>,
    /// The content of the list in use. The time of a file does not show each change.
    applied: Option<PemText>,
}

impl ListFile {
    pub(super) fn new(path: PathBuf, gate: Arc<GateState>) -> Self {
        Self { path, gate, applied: None }
    }

    pub(super) async fn read(&mut self, node: &Shared) -> Result<(), IdentityError> {
        let path = self.path.clone();
        let gate = self.gate.clone();
        let applied = self.applied.clone();
        let read = move || {
            let file = PemText::read_revocations(&path)?;
            if applied.is_none() && mounts::is_mount_point(&path) {
                let path = path.display();
                tracing::warn!(target: target::TRUST, %path, "a mounted file misses new revocations; mount its directory");
            }
            if applied.is_none_or(|applied| applied.bytes() != file.bytes()) {
                gate.set_list(ListSource::File, Revocations::read(&file)?);
            }
            let orphaned = || format!("{} was replaced outside of its mount; mount its directory", path.display());
            set_error(&gate, mounts::is_orphan(&path).then(orphaned));
            Ok::<_, IdentityError>(file)
        };
        self.applied = Some(node.blocking(read).await.ok_or(IdentityError::Shutdown)??);
        Ok(())
    }

    pub(super) async fn follow(mut self, node: Arc<Shared>) {
        let gate = self.gate.clone();
        let following = async {
            loop {
                sleep(READ_INTERVAL).await;
                let mut read = pin!(self.read(&node));
                let result = match timeout(SLOW_READ, &mut read).await {
                    Ok(result) => result,
                    Err(_) => {
                        set_error(&gate, Some(format!("reading the file takes more than {SLOW_READ:?}")));
                        read.await
                    }
                };
                if let Err(error) = result {
                    set_error(&gate, Some(describe(&error)));
                }
            }
        };
        tokio::select! {
            biased;
            () = node.stopped() => {}
            () = following => {}
        }
    }
}

fn describe(error: &IdentityError) -> String {
    error.source().map_or_else(|| error.to_string(), |cause| format!("{error}: {cause}"))
}

fn set_error(gate: &GateState, error: Option<String>) {
    lock(&gate.list_faults).set_error(ListSource::File, error);
}
