use std::fmt;
use std::future::IntoFuture;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::coop::cooperative;
use tokio::time::Instant;
use tracing::Instrument;
use tracing::field::Empty;

use crate::api::message::mailbox::Mailbox;
use crate::api::message::types::{Message, schema};
use crate::api::node::operation::Operation;
use crate::api::registry::handle::Registry;
use crate::config::LONGEST;
use crate::error::RegistryError;
use crate::event_log::target;
use crate::id::MailboxId;
use crate::names::Name;
use crate::proto::node::directory::Input;
use crate::proto::registry::{self, ClaimRequest, ClaimResult};
use crate::views::names::{LocalRegistration, RegistrationStatus};
use crate::wire::directory::MAX_NAME_METADATA_SIZE;

impl Registry {
    /// Registers a name for a mailbox of this node. Await the returned [`Register`].
    ///
    /// When the future completes, lookups on this node find the name. The other nodes follow after a short delay, see
    /// [`Register::everywhere`]. The mailbox keeps the name until it is unregistered, even if the [`Registration`] is
    /// dropped.
    ///
    /// # Errors
    /// See [`Register`].
    #[doc(alias = "register_name")]
    #[doc(alias = "yes_register_name")]
    pub fn register<M: Message>(&self, name: Name<M>, mailbox: &Mailbox<M>) -> Register<M> {
        self.register_id(name, mailbox.id(), Arc::ptr_eq(mailbox.shared(), &self.shared))
    }

    /// Like [`register`](Self::register), for a mailbox that is owned by its reader.
    pub(crate) fn register_id<M>(&self, name: Name<M>, mailbox: MailboxId, is_local: bool) -> Register<M> {
        Register {
            registry: self.clone(),
            name,
            mailbox,
            is_local,
            metadata: Bytes::new(),
            timeout: self.shared.config.registry.timeout,
            replacing: None,
            closes_on_loss: true,
            is_everywhere: false,
        }
    }

    /// Takes a name from its owner, which may be on any node. The mailbox stays open.
    ///
    /// Waits for the node of the owner, and repeats the request if their session ends. The default timeout is
    /// [`RegistryConfig::timeout`](crate::config::RegistryConfig::timeout).
    ///
    /// # Errors
    /// Returns [`RegistryError::NotOwner`] if another mailbox owns the name, or none, and [`RegistryError::Timeout`] at
    /// the timeout.
    ///
    /// # Cancel safety
    /// If the future is dropped before it completes, the name may or may not have been removed.
    #[doc(alias = "unregister_name")]
    pub fn unregister<M>(&self, name: Name<M>, owner: impl Into<MailboxId>) -> Operation<Result<(), RegistryError>> {
        let shared = self.shared.clone();
        let scope = self.table.scope().clone();
        let name = name.to_text();
        let owner = owner.into();
        Operation::new(shared.config.registry.timeout, |timeout| async move {
            let unregister = |id| registry::Input::Unregister { id, scope, name, owner, timeout };
            shared.request(|id| Input::Registry(unregister(id))).await.map(drop)
        })
    }
}

/// Registration of a name that starts when it is awaited.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), distribute::Error> {
/// use std::time::Duration;
/// use distribute::{Cookie, Name, Node};
///
/// const DESK: Name<String> = Name::new("desk");
///
/// let node = Node::member("here@127.0.0.1:0", Cookie::generate()).start().await?;
/// node.ready().await?;
/// let desk = node.mailbox::<String>();
/// let register = node.registry().register(DESK, &desk).metadata("zone=b");
/// let registration = register.timeout(Duration::from_secs(3)).everywhere().await?;
/// assert_eq!(registration.mailbox(), &desk.id());
/// registration.unregister().await?;
/// # node.shutdown().await;
/// # Ok(()) }
/// ```
///
/// # Errors
/// - [`RegistryError::Taken`]: another mailbox owns the name.
/// - [`RegistryError::NotOwner`]: the mailbox to [`replace`](Self::replace) does not own the name.
/// - [`RegistryError::NotReady`]: this node does not know the names of the cluster yet.
/// - [`RegistryError::Timeout`]: no decision in time. The name may be registered nevertheless.
/// - [`RegistryError::NotEverywhere`]: registered, but not [`everywhere`](Self::everywhere) in time.
///
/// # Cancel safety
/// If the future is dropped before it completes, the registration is cancelled, unless it was granted at that moment.
#[must_use = "a registration is made when it is awaited"]
pub struct Register<M> {
    registry: Registry,
    name: Name<M>,
    mailbox: MailboxId,
    is_local: bool,
    metadata: Bytes,
    timeout: Duration,
    replacing: Option<MailboxId>,
    closes_on_loss: bool,
    is_everywhere: bool,
}

impl<M> Register<M> {
    /// Sets the metadata that lookups of the name return, of at most [`MAX_NAME_METADATA_SIZE`] bytes. The default is
    /// empty.
    pub fn metadata(mut self, metadata: impl Into<Bytes>) -> Self {
        self.metadata = metadata.into();
        self
    }

    /// Sets the timeout. The default is [`RegistryConfig::timeout`](crate::config::RegistryConfig::timeout), 10 s.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout.min(LONGEST);
        self
    }

    /// Takes the name over from this owner, which may be on any node.
    ///
    /// Nothing changes if the name has no owner, or another one. The name has an owner at all times during the
    /// transfer. The claim keeps its age, and the metadata is replaced by that of the new owner.
    ///
    /// ```rust
    /// use distribute::error::RegistryError;
    /// use distribute::{Mailbox, Name, Node};
    ///
    /// async fn take_over(node: &Node, name: Name<u64>, orders: &Mailbox<u64>) -> Result<(), RegistryError> {
    ///     match node.registry().register(name.clone(), orders).await {
    ///         Err(RegistryError::Taken { owner, .. }) => node.registry().register(name, orders).replace(owner).await.map(drop),
    ///         registered => registered.map(drop),
    ///     }
    /// }
    /// ```
    #[doc(alias = "re_register_name")]
    pub fn replace(mut self, owner: impl Into<MailboxId>) -> Self {
        self.replacing = Some(owner.into());
        self
    }

    /// Keeps the mailbox open if it loses the name in a [conflict](Registry#conflicts). By default it closes, so that the two
    /// owners do not both go on. Use this with [`Registration::lost`], or if the name is only one of several ways to the mailbox.
    pub fn keep_open_on_loss(mut self) -> Self {
        self.closes_on_loss = false;
        self
    }

    /// Waits until all live members in the scope know the name. This node connects to each of them.
    ///
    /// If a member does not confirm it in time, the result is [`RegistryError::NotEverywhere`]. The name remains
    /// registered.
    pub fn everywhere(mut self) -> Self {
        self.is_everywhere = true;
        self
    }
}

impl<M> fmt::Debug for Register<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, mailbox, replacing, .. } = self;
        let mut debug = f.debug_struct("Register");
        debug.field("name", name).field("mailbox", mailbox).field("replacing", replacing).finish_non_exhaustive()
    }
}

impl<M: Message> IntoFuture for Register<M> {
    type Output = Result<Registration<M>, RegistryError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        let scope = self.registry.table.scope();
        let name = &self.name;
        let mailbox = self.mailbox.serial();
        let span = tracing::debug_span!(target: target::REGISTRY, "register", %scope, %name, mailbox, outcome = Empty);
        Box::pin(cooperative(async move {
            let result = self.run().instrument(span.clone()).await;
            let outcome = match &result {
                Ok(_) => "granted",
                Err(RegistryError::Taken { .. }) => "taken",
                Err(RegistryError::Timeout(_)) => "timeout",
                Err(_) => "failed",
            };
            span.record("outcome", outcome);
            let error = result.as_ref().err().map(tracing::field::display);
            tracing::debug!(target: target::REGISTRY, parent: &span, outcome, error, "registration finished");
            result
        }))
    }
}

impl<M: Message> Register<M> {
    async fn run(self) -> Result<Registration<M>, RegistryError> {
        let Self { registry, name, mailbox, is_local, metadata, timeout, replacing, closes_on_loss, is_everywhere } =
            self;
        let Registry { shared, table } = &registry;
        if !is_local {
            return Err(RegistryError::NotLocal(mailbox));
        }
        if metadata.len() > MAX_NAME_METADATA_SIZE {
            return Err(RegistryError::MetadataTooLarge { size: metadata.len(), max: MAX_NAME_METADATA_SIZE });
        }
        if shared.is_stopping() {
            return Err(RegistryError::Shutdown);
        }
        if shared.is_known_closed(&mailbox) {
            return Err(RegistryError::MailboxClosed(mailbox));
        }
        let started = Instant::now();
        let request = ClaimRequest {
            scope: table.scope().clone(),
            name: name.to_text(),
            serial: mailbox.serial(),
            tag: schema::<M>().tag.into(),
            metadata,
            replacing,
            timeout,
        };
        let pending = table.claim(name.to_text(), mailbox, closes_on_loss);
        let result = shared.request(|id| Input::Registry(registry::Input::Register { id, request })).await?;
        let registration = Registration { name, claim: pending.granted(), registry: registry.clone() };
        if let ClaimResult::Bound { version } = result
            && is_everywhere
        {
            let scope = table.scope().clone();
            let rest = timeout.saturating_sub(started.elapsed());
            let replicated = shared.request(|id| Input::AwaitReplication { id, scope, version, timeout: rest });
            // A shutdown ends the wait early.
            replicated.await.map_err(|error| match error {
                RegistryError::Timeout(_) => RegistryError::NotEverywhere(timeout),
                _ => RegistryError::NotEverywhere(started.elapsed()),
            })?;
        }
        Ok(registration)
    }
}

/// A name that a mailbox of this node owns. Clones refer to the same registration. Dropping it keeps the name.
pub struct Registration<M> {
    pub(super) registry: Registry,
    pub(super) name: Name<M>,
    pub(super) claim: Arc<LocalRegistration>,
}

impl<M> Registration<M> {
    /// Returns the name.
    pub fn name(&self) -> &Name<M> {
        &self.name
    }

    /// Returns the id of the mailbox.
    pub fn mailbox(&self) -> &MailboxId {
        self.claim.mailbox_id()
    }

    /// Returns whether the name was lost to another claim. See [conflicts](Registry#conflicts).
    pub fn is_lost(&self) -> bool {
        matches!(self.claim.status(), RegistrationStatus::Lost(_))
    }

    /// Waits until the name is lost in a conflict, and returns the new owner.
    ///
    /// Returns `None` if the registration ends in another way: the name was unregistered or replaced, the mailbox was
    /// closed, or the node has shut down.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub fn lost(&self) -> impl Future<Output = Option<MailboxId>> + Send + 'static + use<M> {
        let claim = self.claim.clone();
        cooperative(async move { claim.ended().await })
    }

    /// Unregisters the name. The mailbox stays open. See [`Registry::unregister`].
    pub fn unregister(&self) -> Operation<Result<(), RegistryError>> {
        self.registry.unregister(self.name.clone(), self.mailbox().clone())
    }

    /// Updates the metadata while this mailbox owns the name. See [`Registry::update`].
    ///
    /// # Errors
    /// Returns [`RegistryError::NotOwner`] if the mailbox no longer owns the name.
    pub fn update(
        &self,
        update: impl FnMut(&Bytes) -> Option<Bytes> + Send + 'static,
    ) -> Operation<Result<Bytes, RegistryError>> {
        self.registry.update_of(self.name.clone(), Some(self.mailbox().clone()), update)
    }
}

impl<M> Clone for Registration<M> {
    fn clone(&self) -> Self {
        Self { registry: self.registry.clone(), name: self.name.clone(), claim: self.claim.clone() }
    }
}

impl<M> fmt::Debug for Registration<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("Registration");
        debug.field("name", &self.name).field("mailbox", self.mailbox());
        debug.field("status", &self.claim.status()).finish()
    }
}

impl<M> From<&Registration<M>> for MailboxId {
    fn from(registration: &Registration<M>) -> Self {
        registration.mailbox().clone()
    }
}
