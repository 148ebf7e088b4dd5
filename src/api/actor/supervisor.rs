//! Handles of supervisors.

use std::fmt;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::exit::Exit;
use super::restart::MAX_RESTARTS;
use crate::api::node::handle::Node;
use crate::config::LONGEST;
use crate::proto::supervisor::{EndCause, EntryId, Input, Strategy};
use crate::shared::Shared;
use crate::shared::supervisors::{Signals, signalled};

impl Node {
    /// Creates the root of a supervision tree. See [`Supervisor`] for an example. If the node has stopped, the
    /// supervisor ends at once.
    pub fn supervisor(&self, strategy: Strategy) -> Supervisor {
        Supervisor::new(self.shared(), None, strategy)
    }
}

/// An ordered list of local actors and other supervisors, which it starts, restarts and stops. Created by
/// [`Node::supervisor`]. Cheap to clone. Supervision continues when all handles are dropped.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), distribute::Error> {
/// use distribute::actor::{Exit, Strategy, from_fn};
/// use distribute::{ActorContext, Cookie, Node, Restart};
///
/// async fn add(total: &mut u64, number: u64, _: &ActorContext<u64>) {
///     *total += number;
/// }
///
/// let node = Node::member("here@127.0.0.1:0", Cookie::generate()).start().await?;
/// let root = node.supervisor(Strategy::OneForAll);
/// let make = || from_fn(0, add);
/// let debit = node.spawn(make()).restart(Restart::on_panic(), make).under(&root).await?;
/// let credit = node.spawn(make()).restart(Restart::on_panic(), make).under(&root).await?;
/// assert_eq!(root.stop().await, Exit::Stopped);
/// assert!(credit.exit().is_some() && debit.exit().is_some());
/// # node.shutdown().await;
/// # Ok(()) }
/// ```
///
/// # Order
/// Children start in the order in which they were added, each after [`started`](super::Actor::started) of the previous
/// child has returned. A start has no time limit. Children stop in reverse order, each after the state of the later
/// child was dropped. In `started` and `stopping`, a child should therefore call only earlier children.
///
/// # Restarts
/// The [`Restart`](super::Restart) policy of a child decides whether its end causes a restart, and after which delay.
/// The [`Strategy`] selects the siblings that restart with it. All of them keep their mailboxes, names, groups and unread
/// messages. A selected sibling with [`Restart::never`](super::Restart::never) ends. If a selected sibling waits for a
/// stopped child, its call or send fails with [`SendError::Restarting`](crate::error::SendError::Restarting).
///
/// An actor that does not restart with the failed child gets no such error. Its calls wait for the restart, until their
/// timeout. If an actor cannot work without a child, make it a sibling that the strategy selects.
///
/// A child that ends without a restart leaves the supervisor, and does not affect its siblings. This includes
/// [`ActorRef::stop`](super::ActorRef::stop) and [`ActorRef::kill`](super::ActorRef::kill).
///
/// # Escalation
/// A supervisor fails at its [`limit`](Self::limit), or at the limit of a child's policy. To let a child fail more
/// often, you must therefore also raise its [`Restart::limit`](super::Restart::limit).
///
/// A failed supervisor stops its children, and its parent restarts it like a failed actor with the default backoff.
/// This resets its counters and the counters of its children. A failed root ends its tree with
/// [`Exit::TooManyRestarts`], and the node keeps running.
///
/// # Shutdown
/// [`Node::shutdown`] stops all trees concurrently, before the node leaves the cluster. In its turn, each running actor
/// [drains](super::ActorRef::drain) its mailbox. Its hook `stopping` can still use the earlier children, entities,
/// queues, feeds and other nodes. A tree that is stopping restarts no child.
///
/// All children share the time of one phase of the shutdown. They keep their order until
/// [`Config::shutdown_timeout`](crate::Config::shutdown_timeout) has passed, by default 5 s after the start of the
/// shutdown. From then on, a child waits for the previous one for at most half of the remaining time, and shortly
/// before the end of the phase it does not wait at all. If your children need more than a few seconds in total to stop,
/// make the supervisor [`concurrent`](Self::concurrent), or raise that timeout.
///
/// If the node is dropped without a shutdown, the children stop in no particular order. A tree that ends does not wait
/// for an actor that awaits a drain or shutdown of the node.
///
/// # Differences from Erlang
/// Children start and stop in the same order as under a supervisor of Erlang/OTP. These differences are intended:
///
/// - A restarted child keeps its mailbox, with its names, groups and monitors. In Erlang, the mailbox is lost.
///   [`Restart::discard_unread`](super::Restart::discard_unread) empties it at each restart.
/// - A child restarts after the backoff of its policy. In Erlang, it restarts at once.
/// - Each actor has its own limit of restarts. In Erlang, only the supervisor has one.
/// - A child that is stopped or killed from outside ends. In Erlang, it restarts according to its policy.
/// - A child that has ended without a restart never returns. In Erlang, it returns when its supervisor restarts, and a
///   transient child also returns when its siblings restart.
/// - A child that was added later restarts like all others. In Erlang, it is lost when its supervisor restarts.
/// - If a child fails to start while its supervisor starts, that counts as one failure. In Erlang, the supervisor
///   fails.
///
/// A supervisor has no children on other nodes. To notice the end of a remote actor, use [`Node::monitor`].
#[derive(Clone)]
pub struct Supervisor(Arc<Handle>);

struct Handle {
    shared: Arc<Shared>,
    /// `None` if the parent or the node had ended before.
    id: Option<EntryId>,
    signals: watch::Sender<Signals>,
}

impl Supervisor {
    fn new(shared: &Arc<Shared>, parent: Option<EntryId>, strategy: Strategy) -> Self {
        let signals = watch::Sender::default();
        let id = shared.add_supervisor(parent, strategy, signals.clone());
        Self(Arc::new(Handle { shared: shared.clone(), id, signals }))
    }

    /// Adds a supervisor as the last child. It has the default limit and stop timeout. If this supervisor ends or has
    /// ended, the new one ends at once with [`Exit::Stopped`].
    pub fn supervisor(&self, strategy: Strategy) -> Self {
        match self.0.id {
            Some(id) => Self::new(&self.0.shared, Some(id), strategy),
            None => self.clone(),
        }
    }

    /// Sets the maximum number of restarts within a time window, for all children together. Siblings that restart with a
    /// failed child do not count. With 0, the supervisor fails at the first failure of a child.
    ///
    /// The default is 5 restarts within 60 s. Values above [`MAX_RESTARTS`] and one year are reduced to these limits.
    #[doc(alias = "intensity")]
    pub fn limit(self, restarts: u32, within: Duration) -> Self {
        self.0.notify(Input::SetLimit(restarts.min(MAX_RESTARTS), within.min(LONGEST)));
        self
    }

    /// Sets the time that each actor has to finish its work and [`stopping`](super::Actor::stopping), when this
    /// supervisor stops it. The default is 5 s, and the maximum is one year. Nested supervisors have their own timeouts.
    ///
    /// After this time, the actor is cancelled at its next await point, and its state is dropped. It then restarts as
    /// planned, or ends with [`Exit::Killed`].
    #[doc(alias = "brutal_kill")]
    pub fn stop_timeout(self, timeout: Duration) -> Self {
        self.0.notify(Input::SetStopTimeout(timeout.min(LONGEST)));
        self
    }

    /// Starts and stops the children concurrently, including the members of pools. Use it with [`Strategy::OneForOne`] for
    /// independent children, so that a slow child delays no other. By default, they start and stop [in order](Self#order).
    /// Nested supervisors have their own setting.
    pub fn concurrent(self) -> Self {
        self.0.notify(Input::SetConcurrent);
        self
    }

    /// Waits until the supervisor and its children have ended. Returns [`Exit::TooManyRestarts`] if the root has failed,
    /// and [`Exit::Stopped`] after a stop or shutdown. Neither a restart nor the end of all children ends a supervisor.
    ///
    /// In an actor below this supervisor, this method returns [`Exit::Running`] immediately.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub fn wait(&self) -> impl Future<Output = Exit> + Send + use<> {
        let handle = self.0.clone();
        async move {
            let Some(id) = handle.id else { return Exit::Stopped };
            if handle.shared.is_own_supervisor(id) {
                return Exit::Running;
            }
            let signals = signalled(&handle.signals, |signals| signals.is_removed).await;
            signals.end.as_ref().map_or(Exit::Stopped, Exit::of_tree)
        }
    }

    /// Stops the children in reverse order, and then returns like [`wait`](Self::wait). The parent does not restart a
    /// stopped supervisor.
    ///
    /// Each actor stops as with [`ActorRef::stop`](super::ActorRef::stop), so its unread messages are dropped. An actor
    /// that still waits for its start runs neither `started` nor `stopping`.
    ///
    /// # Cancel safety
    /// If the future is dropped after its first poll, the supervisor still stops.
    pub fn stop(&self) -> impl Future<Output = Exit> + Send + use<> {
        let supervisor = self.clone();
        async move {
            supervisor.0.notify(Input::End(EndCause::Stop));
            supervisor.wait().await
        }
    }

    pub(super) fn id(&self) -> Option<EntryId> {
        self.0.id
    }

    pub(super) fn belongs_to(&self, shared: &Arc<Shared>) -> bool {
        Arc::ptr_eq(&self.0.shared, shared)
    }
}

impl fmt::Debug for Supervisor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Supervisor").field("id", &self.0.id).finish_non_exhaustive()
    }
}

impl Handle {
    fn notify(&self, input: Input) {
        if let Some(id) = self.id {
            self.shared.notify_tree(id, input);
        }
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.notify(Input::Released);
    }
}
