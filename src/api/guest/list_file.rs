//! The file from which a gate reads its revocations.

use std::path::PathBuf;
use std::sync::Arc;

use crate::api::node::watch::{Watched, fault_of_mount, warn_if_mounted, watch};
use crate::error::IdentityError;
use crate::identity::PemText;
use crate::identity::guest::Revocations;
use crate::shared::Shared;
use crate::shared::guests::{GateState, ListSource};
use crate::util::sync::lock;
use crate::util::text::explain;

pub(super) struct ListFile {
    path: PathBuf,
    gate: Arc<GateState>,
    /// The content of the list in use.
    applied: Option<PemText>,
}

impl ListFile {
    pub(super) fn new(path: PathBuf, gate: Arc<GateState>) -> Self {
        Self { path, gate, applied: None }
    }

    /// Reads the list for the first time.
    pub(super) async fn read(&mut self, node: &Shared) -> Result<(), IdentityError> {
        let fault = self.apply(node).await?;
        set_error(&self.gate, fault);
        Ok(())
    }

    /// Returns the fault of a file that can be read.
    async fn apply(&mut self, node: &Shared) -> Result<Option<String>, IdentityError> {
        let path = self.path.clone();
        let gate = self.gate.clone();
        let applied = self.applied.clone();
        let read = move || {
            let file = PemText::read_revocations(&path)?;
            if applied.is_none() {
                warn_if_mounted(&path);
            }
            if applied.is_none_or(|applied| applied.bytes() != file.bytes()) {
                gate.set_list(ListSource::File, Revocations::read(&file)?);
            }
            Ok::<_, IdentityError>((file, fault_of_mount(&path)))
        };
        let (file, fault) = node.blocking(read).await.ok_or(IdentityError::Shutdown)??;
        self.applied = Some(file);
        Ok(fault)
    }

    pub(super) async fn follow(self, node: Arc<Shared>) {
        let gate = self.gate.clone();
        watch(&node, self, |fault| set_error(&gate, fault)).await;
    }
}

impl Watched for ListFile {
    async fn check(&mut self, node: &Shared) -> Option<String> {
        self.apply(node).await.unwrap_or_else(|error| Some(explain(&error)))
    }
}

fn set_error(gate: &GateState, error: Option<String>) {
    lock(&gate.list_faults).set_error(ListSource::File, error);
}
