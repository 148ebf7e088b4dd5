//! Singletons: mailboxes that exist only on the leader.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::unconstrained;

use super::{Election, Lease};
use crate::api::message::mailbox::{Address, Mailbox};
use crate::api::message::types::Message;
use crate::api::node::operation::Operation;
use crate::api::registry::Registry;
use crate::error::{ElectionError, RegistryError};
use crate::event_log::target;
use crate::id::MailboxId;
use crate::names::Name;
use crate::shared::Shared;
use crate::views::elections::LeaderChange;

/// Delay between two attempts to register the name.
const RETRY_DELAY: Duration = Duration::from_millis(50);

impl Election {
    /// Runs a task with a named mailbox on the leader only. Call this method on each voter.
    ///
    /// Campaigns, runs the task like [`Leadership::run`](super::Leadership::run), and campaigns again if the leadership
    /// is lost. Returns when a task completes.
    ///
    /// Each leadership has its own task and mailbox. Both are dropped before the leadership is released. After a
    /// resignation, a transfer or a shutdown, the next task therefore starts only when the previous one has ended. If a
    /// lease expires instead, the tasks are separated only by the lease, so protect their effects with the fencing
    /// token.
    ///
    /// The mailbox owns the name while the task runs, and replaces any other owner. The
    /// [metadata](crate::registry::NameEntry::metadata) of the name is the fencing token as text. Messages are ordered
    /// and delivered at most once, as with every mailbox. Messages that the task has not read when it ends are lost,
    /// and further sends to that mailbox fail. To confirm that a message was processed, use a request such as
    /// [`Address::call`](crate::Address::call).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), distribute::Error> {
    /// use distribute::election::Voters;
    /// use distribute::{Cookie, Name, Node, ReplyTo};
    /// use serde::{Deserialize, Serialize};
    ///
    /// #[derive(Serialize, Deserialize)]
    /// struct Next(ReplyTo<u64>);
    /// # impl distribute::Message for Next { const TAG: &'static str = "next"; const VERSION: u32 = 1; }
    ///
    /// const COUNTER: Name<Next> = Name::new("counter");
    ///
    /// # let directory = tempfile::tempdir().expect("a directory");
    /// let node = Node::member("a@127.0.0.1:0", Cookie::generate()).vote_dir(directory.path()).start().await?;
    /// let election = node.election("counter", Voters::new(1, [node.name()])).await?;
    /// let finding = election.clone();
    /// tokio::spawn(async move {
    ///     let counting = election.singleton(COUNTER, |_lease, mut mailbox| async move {
    ///         let mut count = 0;
    ///         while let Some(Next(reply)) = mailbox.recv().await {
    ///             count += 1;
    ///             let _ = reply.reply(count).await;
    ///         }
    ///     });
    ///     counting.await
    /// });
    /// let counter = finding.find_singleton(COUNTER).await?;
    /// assert_eq!(counter.call(Next).await?, 1);
    /// assert_eq!(counter.call(Next).await?, 2);
    /// # node.shutdown().await;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Returns the errors of [`campaign`](Self::campaign).
    ///
    /// # Cancel safety
    /// If the future is dropped, the task and its mailbox are dropped first, and then the leadership.
    #[doc(alias = "cluster singleton")]
    pub async fn singleton<M, T, F, Fut>(&self, name: Name<M>, mut task: F) -> Result<T, ElectionError>
    where
        M: Message,
        F: FnMut(Lease, Mailbox<M>) -> Fut,
        Fut: Future<Output = T>,
    {
        let registry = Registry::new(&self.shared);
        self.while_leading(|lease| {
            let mailbox = Mailbox::open(&self.shared);
            let shared = self.shared.clone();
            let registry = registry.clone();
            let named = keep_name(shared, registry, name.clone(), mailbox.id(), lease.token().to_string());
            let task = task(lease, mailbox);
            async move {
                tokio::select! {
                    biased;
                    outcome = task => outcome,
                    // The task may use up tokio's budget in each poll.
                    () = unconstrained(named) => pending().await,
                }
            }
        })
        .await
    }

    /// Waits until the current leader has registered the singleton with this name, and returns its address. By default
    /// there is no timeout.
    ///
    /// After a leader is killed or suspended, [`Registry::lookup`] may return its mailbox until the next leader has
    /// registered the name, about a second after it is elected. This method waits for the new mailbox.
    ///
    /// # Errors
    /// - [`RegistryError::NotFound`] at the timeout.
    /// - [`RegistryError::TypeMismatch`] if the mailbox has another message type.
    /// - [`RegistryError::Shutdown`] if the node shuts down.
    pub fn find_singleton<M: Message>(&self, name: Name<M>) -> Operation<Result<Address<M>, RegistryError>> {
        let shared = self.shared.clone();
        let registry = Registry::new(&self.shared);
        let mut names = registry.subscribe(name.clone());
        let mut leader = self.state.leader.subscribe();
        Operation::wait(&self.shared, Err(RegistryError::NotFound), async move {
            loop {
                let newest = leader.borrow_and_update().clone();
                if let (Some(LeaderChange { token, leader: Some(node) }), Some(entry)) =
                    (newest, registry.entry(name.clone()))
                    && *entry.owner.node().name() == node
                    && entry.metadata == token.to_string()
                {
                    match registry.lookup(name.clone()) {
                        Ok(address) if *address.id() == entry.owner => return Ok(address),
                        Err(error @ RegistryError::TypeMismatch { .. }) => return Err(error),
                        _ => {}
                    }
                }
                let has_ended = tokio::select! {
                    biased;
                    event = names.next() => event.is_none(),
                    changed = leader.changed() => changed.is_err(),
                };
                if has_ended || shared.is_stopping() {
                    return Err(RegistryError::Shutdown);
                }
            }
        })
    }
}

/// Registers the name, and registers it again whenever it is lost, because a former leader may have an older claim.
async fn keep_name<M: Message>(
    shared: Arc<Shared>,
    registry: Registry,
    name: Name<M>,
    mailbox_id: MailboxId,
    token: String,
) {
    let mut taken_by = None;
    loop {
        let known = || registry.entry(name.clone()).map(|entry| entry.owner);
        let owner = taken_by.take().or_else(known).filter(|owner| *owner != mailbox_id);
        let mut register =
            registry.register_id(name.clone(), mailbox_id.clone(), true).metadata(token.clone()).keep_open_on_loss();
        if let Some(owner) = owner {
            register = register.replace(owner);
        }
        match register.await {
            Ok(registration) => taken_by = registration.lost().await,
            Err(RegistryError::Taken { owner, .. }) => taken_by = Some(owner),
            Err(RegistryError::NotOwner { owner }) => taken_by = owner,
            Err(RegistryError::MailboxClosed(_) | RegistryError::Shutdown) => return,
            Err(error) => {
                tracing::debug!(target: target::ELECTION, %name, error = error.to_string(), "cannot register singleton")
            }
        }
        shared.in_runtime(|| tokio::time::sleep(RETRY_DELAY)).await;
    }
}
