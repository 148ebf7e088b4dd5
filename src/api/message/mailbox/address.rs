//! An address without the type of its messages.

use std::sync::{Arc, OnceLock};

use tokio::time::Instant;

use super::sessions::UsedSessions;
use crate::id::{MailboxId, NodeId};
use crate::session::schemas::TypeInfo;
use crate::shared::Shared;

pub(crate) struct RawAddress {
    pub(super) id: MailboxId,
    pub(super) shared: Option<Arc<Shared>>,
    pub(super) kind: fn() -> TypeInfo,
    /// Set when the address first sends to another node. Calls share it.
    pub(super) sent_in: OnceLock<Arc<UsedSessions>>,
}

impl RawAddress {
    pub(super) fn new(id: MailboxId, shared: Option<Arc<Shared>>, kind: fn() -> TypeInfo) -> Self {
        Self { id, shared, kind, sent_in: OnceLock::new() }
    }

    pub(super) fn bound(id: MailboxId, shared: &Arc<Shared>, kind: fn() -> TypeInfo) -> Self {
        let id = id.map_node(|node| shared.members.raise(node));
        Self::new(id, Some(shared.clone()), kind)
    }

    pub(super) fn node(&self) -> &NodeId {
        self.id.node()
    }

    pub(super) fn sent_in(&self) -> &Arc<UsedSessions> {
        self.sent_in.get_or_init(Arc::default)
    }

    pub(super) fn share(&self) -> Self {
        let is_remote = self.shared.as_ref().is_some_and(|shared| !shared.is_own(self.node()));
        self.with_sessions(is_remote.then(|| self.sent_in().clone()))
    }

    fn with_sessions(&self, sessions: Option<Arc<UsedSessions>>) -> Self {
        let sent_in = sessions.map_or_else(OnceLock::new, OnceLock::from);
        Self { id: self.id.clone(), shared: self.shared.clone(), kind: self.kind, sent_in }
    }
}

impl Clone for RawAddress {
    fn clone(&self) -> Self {
        self.with_sessions(self.sent_in.get().map(|sessions| Arc::new(sessions.fork())))
    }
}

/// Waits for a future until an optional deadline.
pub(crate) async fn until<T>(shared: &Shared, deadline: Option<Instant>, what: impl Future<Output = T>) -> Option<T> {
    match deadline {
        None => Some(what.await),
        Some(deadline) => shared.in_runtime(|| tokio::time::timeout_at(deadline, what)).await.ok(),
    }
}
