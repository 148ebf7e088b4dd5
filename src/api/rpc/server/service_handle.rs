//! The handle of a running service.

use std::sync::{Arc, OnceLock};

use crate::api::groups::Groups;
use crate::api::message::mailbox::Mailbox;
use crate::api::message::types::schema;
use crate::error::RegistryError;
use crate::id::MailboxId;
use crate::names::Group;
use crate::shared::Shared;
use crate::shared::methods::Work;
use crate::util::tasks::spawn_boxed;

/// Handle to a served method or service. Dropping it does not stop the service; use [`ServiceHandle::stop`].
#[derive(Debug)]
pub struct ServiceHandle {
    shared: Arc<Shared>,
    /// Names of the methods, and numbers of their handlers.
    methods: Vec<(String, u64)>,
    /// Serial of the mailbox that has the name and the groups of the service. It receives no messages.
    mailbox: OnceLock<u64>,
}

impl ServiceHandle {
    pub(super) fn new(shared: &Arc<Shared>, methods: Vec<(String, u64)>) -> Self {
        Self { shared: shared.clone(), methods, mailbox: OnceLock::new() }
    }

    /// Combines the handles of the methods of a service.
    pub(super) fn combine(shared: &Arc<Shared>, methods: Vec<Self>, mailbox: Option<Mailbox<()>>) -> Self {
        let handle = Self::new(shared, methods.into_iter().flat_map(|method| method.methods).collect());
        if let Some(mailbox) = mailbox {
            handle.mailbox.get_or_init(|| handle.keep_open(mailbox));
        }
        handle
    }

    /// Adds the running service to a group, like [`Serve::in_group`](crate::rpc::Serve::in_group). As with a mailbox, a
    /// service that joins a group twice must leave it twice.
    ///
    /// # Errors
    /// The errors of [`Groups::join`].
    pub fn join(&self, group: Group<()>) -> Result<(), RegistryError> {
        Groups::new(&self.shared).join_as(group.name(), self.mailbox(), &schema::<()>().tag)
    }

    /// Removes the service from a group. Running handlers continue. So do the methods, which still receive the calls to
    /// this group from nodes that have not seen the change yet.
    ///
    /// # Errors
    /// [`RegistryError::NotJoined`] if the service is not in the group.
    pub fn leave(&self, group: Group<()>) -> Result<(), RegistryError> {
        Groups::new(&self.shared).leave(group, MailboxId::new(self.shared.id(), self.mailbox()))
    }

    /// Stops serving, and gives up the name and the groups of the service. Running handlers continue.
    pub fn stop(self) {
        if let Some(mailbox) = self.mailbox.get() {
            self.shared.shut_mailbox(*mailbox);
        }
        for (name, id) in &self.methods {
            self.shared.methods.remove(name, *id);
        }
    }

    fn mailbox(&self) -> u64 {
        *self.mailbox.get_or_init(|| self.keep_open(Mailbox::open(&self.shared)))
    }

    /// Returns the serial of the mailbox.
    fn keep_open(&self, mut mailbox: Mailbox<()>) -> u64 {
        let serial = mailbox.id().serial();
        self.shared.in_runtime(|| spawn_boxed(async move { while mailbox.recv().await.is_some() {} }));
        serial
    }
}

/// Serves the methods of a host, publisher or store until the node is drained, because running work may need them.
#[doc(hidden)]
pub fn serve_until_drained(handle: &ServiceHandle) {
    for (name, _) in &handle.methods {
        handle.shared.methods.set_work(name, Work::Library);
    }
}
