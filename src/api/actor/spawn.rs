//! Spawning of single actors.

use std::fmt;
use std::future::{Future, IntoFuture};
use std::pin::Pin;
use std::sync::Arc;

use tokio::task::coop::cooperative;

use super::child::Child;
use super::exit::Status;
use super::restart::{Restart, Restarts};
use super::run::{ExitGuard, Factory, Run, Running};
use super::{Actor, ActorContext, ActorRef, Exit, Supervisor};
use crate::api::message::mailbox::Mailbox;
use crate::api::node::handle::Node;
use crate::api::registry::{Register, Registration};
use crate::error::RegistryError;
use crate::names::{Group, Name};
use crate::shared::mailboxes::CloseCause;
use crate::wire::directory::monitor::reason;

impl Node {
    /// Spawns an actor on the current runtime. Await the returned [`Spawn`].
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), distribute::Error> {
    /// use distribute::actor::Exit;
    /// use distribute::{Actor, ActorContext, Cookie, Message, Node, ReplyTo};
    /// use serde::{Deserialize, Serialize};
    ///
    /// #[derive(Serialize, Deserialize, Message)]
    /// struct Add { number: u64, reply_to: ReplyTo<u64> }
    ///
    /// struct Sum(u64);
    ///
    /// impl Actor for Sum {
    ///     type Message = Add;
    ///
    ///     async fn handle(&mut self, Add { number, reply_to }: Add, _: &ActorContext<Add>) {
    ///         self.0 += number;
    ///         let _ = reply_to.reply(self.0).await; // the caller may have timed out
    ///     }
    /// }
    ///
    /// let node = Node::member("here@127.0.0.1:0", Cookie::generate()).start().await?;
    /// let sum = node.spawn(Sum(0)).await?;
    /// for (number, total) in [(3, 3), (4, 7), (5, 12)] {
    ///     assert_eq!(sum.address().call(move |reply_to| Add { number, reply_to }).await?, total);
    /// }
    /// assert_eq!(sum.stop().await, Exit::Stopped);
    /// # node.shutdown().await;
    /// # Ok(()) }
    /// ```
    #[doc(alias = "gen_server")]
    pub fn spawn<A: Actor>(&self, actor: A) -> Spawn<A> {
        let node = self.clone();
        let policy = Restart::never();
        Spawn { node, actor, policy, make: None, register: None, groups: Vec::new(), supervisor: None }
    }
}

/// Future returned by [`Node::spawn`]. Await it to spawn the actor.
///
/// The actor starts after it has registered its name and joined its groups. Messages that arrive earlier wait in its
/// mailbox.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), distribute::Error> {
/// use distribute::actor::from_fn;
/// use distribute::error::RegistryError;
/// use distribute::{ActorContext, Cookie, Name, Node};
///
/// const DESK: Name<String> = Name::new("desk");
///
/// async fn print(_: &mut (), text: String, _: &ActorContext<String>) {
///     println!("{text}");
/// }
///
/// let node = Node::member("here@127.0.0.1:0", Cookie::generate()).start().await?;
/// node.ready().await?;
/// let first = node.spawn(from_fn((), print)).named(DESK).await?;
/// let second = node.spawn(from_fn((), print)).named(DESK).await;
/// match second {
///     Err(RegistryError::Taken { owner, .. }) => assert_eq!(owner, *first.id()),
///     other => panic!("{other:?}"),
/// }
/// # node.shutdown().await;
/// # Ok(()) }
/// ```
///
/// # Errors
/// Returns a [`RegistryError`] if the actor could not register its name or join a group, or if the node has
/// drained. In that case, the handler never runs and the mailbox is closed.
///
/// # Cancel safety
/// If the future is dropped before it completes, no actor is spawned and no name remains registered.
#[must_use = "an actor is spawned when this is awaited"]
pub struct Spawn<A: Actor> {
    node: Node,
    actor: A,
    policy: Restart,
    make: Option<Factory<A>>,
    register: Option<Claim<A>>,
    groups: Vec<Group<A::Message>>,
    supervisor: Option<Supervisor>,
}

type Claim<A> = Box<dyn FnOnce(&Node, &Mailbox<<A as Actor>::Message>) -> Register<<A as Actor>::Message> + Send>;

impl<A: Actor> Spawn<A> {
    /// Registers a name for the actor in the default scope, before the actor starts. If this method is called several
    /// times, the last name is used.
    ///
    /// If the name is taken, the actor never starts, so several nodes can try to spawn the same actor. It stops if it later loses
    /// the name in a [conflict](crate::registry::Registry#conflicts).
    ///
    /// The node must be [ready](Node::ready). The other nodes receive the name shortly after the spawn, and until then
    /// their calls to it fail with `NotFound`. They can avoid that with
    /// [`Registry::wait_for`](crate::registry::Registry::wait_for).
    pub fn named(self, name: Name<A::Message>) -> Self {
        self.register_with(|node, mailbox| node.registry().register(name, mailbox))
    }

    /// Registers a name for the actor with further options, before the actor starts. Use it to set metadata, a timeout,
    /// another scope or [`Register::keep_open_on_loss`].
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), distribute::Error> {
    /// use distribute::actor::from_fn;
    /// use distribute::{ActorContext, Cookie, Name, Node};
    ///
    /// const LEDGER: Name<u64> = Name::new("ledger");
    ///
    /// # let node = Node::member("here@127.0.0.1:0", Cookie::generate()).start().await?;
    /// # node.ready().await?;
    /// let ledger = from_fn(0, async |total: &mut u64, number: u64, _: &ActorContext<u64>| {
    ///     *total += number;
    /// });
    /// let ledger = node
    ///     .spawn(ledger)
    ///     .register_with(|node, mailbox| node.registry().register(LEDGER, mailbox).metadata("euros"))
    ///     .await?;
    /// assert!(ledger.registration().is_some());
    /// # node.shutdown().await;
    /// # Ok(()) }
    /// ```
    pub fn register_with(
        mut self,
        register: impl FnOnce(&Node, &Mailbox<A::Message>) -> Register<A::Message> + Send + 'static,
    ) -> Self {
        self.register = Some(Box::new(register));
        self
    }

    /// Adds the actor to a group, after its name is registered. Can be called several times for different groups.
    pub fn in_group(mut self, group: Group<A::Message>) -> Self {
        self.groups.push(group);
        self
    }

    /// Sets the restart policy and the function that creates the state for each restart. The default is
    /// [`Restart::never`].
    pub fn restart(mut self, policy: Restart, make: impl FnMut() -> A + Send + 'static) -> Self {
        self.policy = policy;
        self.make = Some(Box::new(make));
        self
    }

    /// Adds the actor as the last child of a supervisor. Set a policy with [`restart`](Self::restart) too, because the
    /// default is [`Restart::never`].
    ///
    /// The actor starts after the earlier children. The spawn does not wait for that, and messages wait in the mailbox.
    ///
    /// The spawn fails with [`RegistryError::SupervisorEnded`] if the supervisor ends or has ended, and with
    /// [`RegistryError::NotLocal`] if it belongs to another node.
    pub fn under(mut self, supervisor: &Supervisor) -> Self {
        self.supervisor = Some(supervisor.clone());
        self
    }

    async fn run(self) -> Result<ActorRef<A::Message>, RegistryError> {
        let Self { node, actor, policy, make, register, groups, supervisor } = self;
        let mailbox = node.mailbox();
        let register = register.map(|register| register(&node, &mailbox));
        let mut prepared = Prepared::new(&node, mailbox, register, &groups).await?;
        if let Some(supervisor) = &supervisor {
            prepared.add_to(supervisor, &policy)?;
        }
        Ok(prepared.spawn(&node, Some(actor), policy, make))
    }
}

impl<A: Actor> IntoFuture for Spawn<A> {
    type Output = Result<ActorRef<A::Message>, RegistryError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(cooperative(self.run()))
    }
}

impl<A: Actor> fmt::Debug for Spawn<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { node, policy, groups, .. } = self;
        f.debug_struct("Spawn")
            .field("node", node)
            .field("restart", policy)
            .field("groups", groups)
            .finish_non_exhaustive()
    }
}

/// A mailbox with its name and memberships, ready for its actor. Dropping it closes the mailbox and removes them.
pub(super) struct Prepared<A: Actor> {
    mailbox: Mailbox<A::Message>,
    registration: Option<Registration<A::Message>>,
    status: Arc<Status>,
    child: Option<Box<Child>>,
}

impl<A: Actor> Prepared<A> {
    pub(super) async fn new(
        node: &Node,
        mailbox: Mailbox<A::Message>,
        register: Option<Register<A::Message>>,
        groups: &[Group<A::Message>],
    ) -> Result<Self, RegistryError> {
        if node.shared().is_drained() {
            return Err(RegistryError::Shutdown);
        }
        let registration = match register {
            Some(register) => Some(register.await?),
            None => None,
        };
        for group in groups {
            node.groups().join(group.clone(), &mailbox)?;
        }
        Ok(Self { mailbox, registration, status: Arc::default(), child: None })
    }

    pub(super) fn add_to(&mut self, supervisor: &Supervisor, policy: &Restart) -> Result<(), RegistryError> {
        self.child = Some(Child::new(supervisor, self.mailbox.shared(), self.mailbox.id(), policy, &self.status)?);
        Ok(())
    }

    pub(super) fn spawn(
        self,
        node: &Node,
        actor: Option<A>,
        policy: Restart,
        make: Option<Factory<A>>,
    ) -> ActorRef<A::Message> {
        let Self { mut mailbox, registration, status, child } = self;
        // Set here, because a task that is killed before its first poll runs no code.
        mailbox.set_ending(CloseCause::Failed(reason(Exit::Killed.kind())));
        let address = mailbox.address();
        let shared = mailbox.shared().clone();
        shared.mailboxes.set_actor(mailbox.id().serial(), std::any::type_name::<A>());
        let context = ActorContext::new(node.downgrade(), &mailbox);
        let exit_guard = ExitGuard { status: status.clone(), exit: None };
        let running = Running::new::<A>(&mailbox, child.is_some());
        let run = Run { actor, make, restarts: Restarts::new(policy), context, mailbox, running, exit_guard, child };
        let task = shared.in_runtime(|| tokio::spawn(run.run())).abort_handle();
        ActorRef { address, shared, registration, status, task }
    }
}
