use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use crate::api::node::operation::Operation;
use crate::api::registry::handle::Registry;
use crate::error::RegistryError;
use crate::id::MailboxId;
use crate::names::Name;
use crate::proto::node::directory::Input;
use crate::proto::registry::{self, ClaimResult};
use crate::views::names::NameSelector;
use crate::wire::directory::{MAX_NAME_METADATA_SIZE, Text};

/// Maximum time to wait for the new owner of a transferred name before the previous owner is asked again.
const HANDOVER_TIMEOUT: Duration = Duration::from_millis(50);

/// A version that no name has. An update with it fails and returns the current version.
const UNKNOWN_VERSION: u64 = (1 << 62) - 1;

impl Registry {
    /// Updates the metadata of a name, whose owner may be on any node. Returns the new metadata.
    ///
    /// `update` receives the current metadata and returns the new one, of at most [`MAX_NAME_METADATA_SIZE`] bytes, or
    /// `None` to abort. After a concurrent update it is called again with the latest metadata, so that no update is
    /// lost. It should therefore have no side effects. If it returns the metadata unchanged, nothing is written and no
    /// subscriber is notified.
    ///
    /// The operation waits for the node of the owner, even if their session ends meanwhile. The update is applied at
    /// most once. The default timeout is
    /// [`RegistryConfig::timeout`](crate::config::RegistryConfig::timeout).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), distribute::Error> {
    /// # use distribute::{Bytes, Cookie, Name, Node};
    /// # const ORDERS: Name<u64> = Name::new("orders");
    /// # let node = Node::member("here@127.0.0.1:0", Cookie::generate()).start().await?;
    /// # node.ready().await?;
    /// # let orders = node.mailbox::<u64>();
    /// node.registry().register(ORDERS, &orders).metadata("1").await?;
    /// let count = |metadata: &Bytes| {
    ///     let count: u64 = std::str::from_utf8(metadata).ok()?.parse().ok()?;
    ///     Some((count + 1).to_string().into())
    /// };
    /// assert_eq!(node.registry().update(ORDERS, count).await?, "2");
    /// # node.shutdown().await;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Returns [`RegistryError::NotFound`] if the name has no owner, [`RegistryError::Aborted`] if `update` returned
    /// `None`, and [`RegistryError::Timeout`] at the timeout.
    ///
    /// # Cancel safety
    /// If the future is dropped before it completes, the metadata may or may not have been changed.
    pub fn update<M>(
        &self,
        name: Name<M>,
        update: impl FnMut(&Bytes) -> Option<Bytes> + Send + 'static,
    ) -> Operation<Result<Bytes, RegistryError>> {
        self.update_of(name, None, update)
    }

    /// Like [`update`](Self::update), but only while `owner` owns the name, if it is given.
    pub(super) fn update_of<M>(
        &self,
        name: Name<M>,
        owner: Option<MailboxId>,
        update: impl FnMut(&Bytes) -> Option<Bytes> + Send + 'static,
    ) -> Operation<Result<Bytes, RegistryError>> {
        let registry = self.clone();
        let name = name.to_text();
        Operation::new(self.shared.config.registry.timeout, |timeout| async move {
            registry.run_update(name, owner, update, timeout).await
        })
    }

    async fn run_update(
        self,
        name: Text,
        owner: Option<MailboxId>,
        mut update: impl FnMut(&Bytes) -> Option<Bytes>,
        timeout: Duration,
    ) -> Result<Bytes, RegistryError> {
        let started = Instant::now();
        let current = || {
            let current =
                self.table.with_owner(&name, |named| (named.mailbox_id.clone(), named.version, named.metadata.clone()));
            current.filter(|(mailbox, ..)| !self.shared.is_known_closed(mailbox))
        };
        let Some((mut target, mut version, mut metadata)) = current() else {
            return Err(owner.map_or(RegistryError::NotFound, |_| RegistryError::NotOwner { owner: None }));
        };
        loop {
            if owner.as_ref().is_some_and(|owner| *owner != target) {
                return Err(RegistryError::NotOwner { owner: Some(target) });
            }
            // The owner is newer than this node's copy of the registry, so request its current metadata first.
            let is_query = version == UNKNOWN_VERSION;
            let next = if is_query { Bytes::new() } else { update(&metadata).ok_or(RegistryError::Aborted)? };
            if next == metadata && !is_query {
                return Ok(next);
            }
            if next.len() > MAX_NAME_METADATA_SIZE {
                return Err(RegistryError::MetadataTooLarge { size: next.len(), max: MAX_NAME_METADATA_SIZE });
            }
            let rest = timeout.saturating_sub(started.elapsed());
            if rest.is_zero() {
                return Err(RegistryError::Timeout(timeout));
            }
            let fields = (self.table.scope().clone(), name.clone(), target.clone(), next.clone());
            let request = |id| {
                let (scope, name, owner, metadata) = fields;
                Input::Registry(registry::Input::Update { id, scope, name, owner, version, metadata, timeout: rest })
            };
            match self.shared.request(request).await {
                Ok(ClaimResult::VersionMismatch { version: newer, metadata: present }) => {
                    version = newer;
                    metadata = present;
                }
                Ok(_) => return Ok(next),
                Err(RegistryError::NotOwner { owner: Some(other) }) => {
                    if other == target {
                        // The owner has transferred the name, but the local copy still shows it.
                        self.wait_for_handover(&name, &target).await;
                    }
                    (target, version, metadata) = current().filter(|(known, ..)| *known == other).unwrap_or((
                        other,
                        UNKNOWN_VERSION,
                        Bytes::new(),
                    ));
                }
                Err(RegistryError::NotOwner { owner: None }) => return Err(RegistryError::NotFound),
                Err(RegistryError::Timeout(_)) => return Err(RegistryError::Timeout(timeout)),
                Err(error) => return Err(error),
            }
        }
    }

    /// Waits until the local copy shows another owner or none, at most for [`HANDOVER_TIMEOUT`].
    async fn wait_for_handover(&self, name: &Text, owner: &MailboxId) {
        let mut changes = self.table.subscribe(NameSelector::Name(name.clone()));
        let changed = async {
            while self.table.with_owner(name, |named| named.mailbox_id == *owner) == Some(true) {
                if changes.next().await.is_none() {
                    return;
                }
            }
        };
        let _ = self.shared.in_runtime(|| tokio::time::timeout(HANDOVER_TIMEOUT, changed)).await;
    }
}
