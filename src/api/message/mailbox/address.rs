//! An address without the type of its messages.

use std::num::NonZeroU64;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use tokio::time::Instant;

use super::sessions::UsedSessions;
use crate::error::SendError;
use crate::id::{MailboxId, NodeId};
use crate::session::destinations::{Destination, Recipient};
use crate::session::schemas::TypeInfo;
use crate::shared::Shared;
use crate::util::sync::lock;

pub(crate) struct RawAddress {
    pub(super) id: MailboxId,
    pub(super) shared: Option<Arc<Shared>>,
    pub(super) kind: fn() -> TypeInfo,
    /// Set when the address first sends to another node. Calls share it.
    pub(super) sent_in: OnceLock<Arc<UsedSessions>>,
    /// The [`Destination`] of the name or group by which it was found, or zero.
    found_by: AtomicU64,
}

impl RawAddress {
    pub(super) fn new(id: MailboxId, shared: Option<Arc<Shared>>, kind: fn() -> TypeInfo) -> Self {
        Self { id, shared, kind, sent_in: OnceLock::new(), found_by: AtomicU64::new(0) }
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
        let found_by = self.found_by.load(Ordering::Relaxed).into();
        Self { id: self.id.clone(), shared: self.shared.clone(), kind: self.kind, sent_in, found_by }
    }

    pub(super) fn set_found_by(&mut self, destination: Option<Destination>) {
        self.found_by = destination.map_or(0, |destination| destination.0.get()).into();
    }

    pub(super) fn found_by(&self) -> Option<Destination> {
        NonZeroU64::new(self.found_by.load(Ordering::Relaxed)).map(Destination)
    }

    pub(super) fn destinations(&self) -> [Option<Destination>; 2] {
        [Some(Destination::mailbox(&self.id)), self.found_by()]
    }

    /// Fails once if messages of other addresses to the same destination may be lost. An address that has sent reports only
    /// its own session.
    #[inline]
    pub(super) fn check_losses(&self, shared: &Shared) -> Result<(), SendError> {
        if shared.losses.has_any() { self.find_loss(shared) } else { Ok(()) }
    }

    #[cold]
    fn find_loss(&self, shared: &Shared) -> Result<(), SendError> {
        if self.sent_in.get().is_some_and(|sessions| sessions.has_sent_or_reported()) {
            return Ok(());
        }
        let [mailbox, found_by] = self.destinations();
        shared.losses.check(&[mailbox, found_by, Some(Destination::others_on(self.node().name()))])
    }

    /// Like [`check_losses`](Self::check_losses). A former owner of the name may have been on another node.
    #[inline]
    pub(crate) fn check_local_losses(&self, shared: &Shared) -> Result<(), SendError> {
        let Some(found_by) = self.found_by() else { return Ok(()) };
        self.found_by.store(0, Ordering::Relaxed);
        shared.losses.check(&[Some(found_by)])?;
        if let Some(queue) = shared.mailboxes.inbox(self.id.serial()) {
            lock(queue.core().local_routes.get_or_init(Box::default))
                .add(Recipient::Mailbox(self.id.serial()), found_by);
        }
        Ok(())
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
