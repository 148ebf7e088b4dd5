//! Pools of actors in a group.

use std::fmt;
use std::future::{Future, IntoFuture};
use std::pin::Pin;
use std::sync::Arc;

use tokio::task::coop::cooperative;

use super::restart::Restart;
use super::run::Factory;
use super::spawn::Prepared;
use super::{Actor, ActorRef, Exit, Supervisor};
use crate::api::message::types::Message;
use crate::api::node::handle::Node;
use crate::error::RegistryError;
use crate::names::{Group, NameFamily};

impl Node {
    /// Spawns a pool of actors that are members of a group, so that all nodes can find them. Await the returned
    /// [`SpawnPool`].
    ///
    /// `make` creates the state of each actor from its index, starting at 0. It runs in the task of the actor.
    ///
    /// # Panics
    /// Panics if `size` is 0.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), distribute::Error> {
    /// use distribute::{Cookie, Group, Node, Restart};
    ///
    /// struct Squarer;
    ///
    /// #[distribute::actor]
    /// impl Squarer {
    ///     fn square(&self, number: u64) -> u64 {
    ///         number * number // an overflow panics and restarts only this actor
    ///     }
    /// }
    ///
    /// const SQUARERS: Group<SquarerMessage> = Group::new("squarers");
    ///
    /// let node = Node::member("here@127.0.0.1:0", Cookie::generate()).start().await?;
    /// let pool = node.spawn_pool(SQUARERS, 4, |_index| Squarer).restart(Restart::on_panic()).await?;
    /// assert_eq!((pool.members().len(), node.groups().count(SQUARERS)), (4, 4));
    ///
    /// let squarers = SquarerClient::new(&node, SQUARERS); // on any node
    /// assert_eq!(squarers.square(12).await?, 144);
    /// pool.stop().await;
    /// # node.shutdown().await;
    /// # Ok(()) }
    /// ```
    pub fn spawn_pool<A: Actor>(
        &self,
        group: Group<A::Message>,
        size: usize,
        make: impl Fn(usize) -> A + Send + Sync + 'static,
    ) -> SpawnPool<A> {
        assert!(size > 0, "a pool needs at least one actor");
        let node = self.clone();
        let make = Arc::new(make);
        let policy = Restart::never();
        SpawnPool { node, group, size, make, policy, names: None, supervisor: None }
    }
}

/// Future returned by [`Node::spawn_pool`]. Await it to spawn the pool.
///
/// Either all members are spawned, or none.
///
/// # Errors
/// Returns a [`RegistryError`] if a member could not register its name or join the group. In that case, no handler has
/// run and all mailboxes are closed.
///
/// # Cancel safety
/// If the future is dropped before it completes, no actor is spawned and no name remains registered.
#[must_use = "a pool is spawned when this is awaited"]
pub struct SpawnPool<A: Actor> {
    node: Node,
    group: Group<A::Message>,
    size: usize,
    make: Arc<dyn Fn(usize) -> A + Send + Sync>,
    policy: Restart,
    names: Option<NameFamily<A::Message>>,
    supervisor: Option<Supervisor>,
}

impl<A: Actor> SpawnPool<A> {
    /// Sets the restart policy of the members. Each member counts its own restarts. The default is [`Restart::never`].
    pub fn restart(mut self, policy: Restart) -> Self {
        self.policy = policy;
        self
    }

    /// Registers a name for each member before it starts. The name consists of the family and the index: `worker/0`,
    /// `worker/1`.
    pub fn named_each(mut self, family: NameFamily<A::Message>) -> Self {
        self.names = Some(family);
        self
    }

    /// Adds each member as a child of a supervisor, in the order of the indices. The restarts of all members count towards
    /// [`Supervisor::limit`]. See [`Spawn::under`](super::Spawn::under).
    ///
    /// The spawn fails with [`RegistryError::SupervisorEnded`] if the supervisor ends or has ended, and with
    /// [`RegistryError::NotLocal`] if it belongs to another node.
    pub fn under(mut self, supervisor: &Supervisor) -> Self {
        self.supervisor = Some(supervisor.clone());
        self
    }

    async fn run(self) -> Result<ActorPool<A::Message>, RegistryError> {
        let Self { node, group, size, make, policy, names, supervisor } = self;
        let mut prepared = Vec::new();
        for index in 0..size {
            let name = names.as_ref().map(|family| family.name(index)).transpose()?;
            let mailbox = node.mailbox();
            let register = name.map(|name| node.registry().register(name, &mailbox));
            prepared.push(Prepared::<A>::new(&node, mailbox, register, std::slice::from_ref(&group)).await?);
        }
        if let Some(supervisor) = &supervisor {
            for member in &mut prepared {
                member.add_to(supervisor, &policy)?;
            }
        }
        let members = prepared.into_iter().enumerate().map(|(index, prepared)| {
            let make = make.clone();
            let make: Factory<A> = Box::new(move || make(index));
            prepared.spawn(&node, None, policy.clone(), Some(make))
        });
        Ok(ActorPool { members: members.collect(), group })
    }
}

impl<A: Actor> IntoFuture for SpawnPool<A> {
    type Output = Result<ActorPool<A::Message>, RegistryError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(cooperative(self.run()))
    }
}

impl<A: Actor> fmt::Debug for SpawnPool<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { node, group, size, policy, .. } = self;
        f.debug_struct("SpawnPool")
            .field("node", node)
            .field("group", group)
            .field("size", size)
            .field("restart", policy)
            .finish_non_exhaustive()
    }
}

/// Actors of a pool on this node. Cheap to clone. The actors continue when it is dropped. See [`Node::spawn_pool`] for
/// an example.
pub struct ActorPool<M: Message> {
    members: Arc<[ActorRef<M>]>,
    group: Group<M>,
}

impl<M: Message> ActorPool<M> {
    /// Returns the members in the order of their indices, including members that have ended.
    pub fn members(&self) -> &[ActorRef<M>] {
        &self.members
    }

    /// Returns the group of the pool.
    pub fn group(&self) -> &Group<M> {
        &self.group
    }

    /// Returns the total number of restarts.
    pub fn restarts(&self) -> u64 {
        self.members.iter().map(ActorRef::restarts).sum()
    }

    /// Returns the total number of panics.
    pub fn panics(&self) -> u64 {
        self.members.iter().map(ActorRef::panics).sum()
    }

    /// Waits until all members have ended. Returns their exits in the order of their indices.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub fn wait(&self) -> impl Future<Output = Vec<Exit>> + Send + 'static {
        let members = self.members.clone();
        async move {
            let mut exits = Vec::new();
            for member in &*members {
                exits.push(member.wait().await);
            }
            exits
        }
    }

    /// Stops all members and waits for their end. See [`ActorRef::stop`].
    ///
    /// # Cancel safety
    /// If the future is dropped after its first poll, the members still stop.
    pub fn stop(&self) -> impl Future<Output = Vec<Exit>> + Send + 'static {
        let members = self.members.clone();
        let ended = self.wait();
        async move {
            for member in &*members {
                member.status.request_stop();
            }
            ended.await
        }
    }
}

impl<M: Message> Clone for ActorPool<M> {
    fn clone(&self) -> Self {
        Self { members: self.members.clone(), group: self.group.clone() }
    }
}

impl<M: Message> fmt::Debug for ActorPool<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ActorPool")
            .field("group", &self.group)
            .field("members", &self.members.len())
            .finish_non_exhaustive()
    }
}
