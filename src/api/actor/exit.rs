//! References to actors, and how actors end.

use std::fmt;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::watch;
use tokio::task::AbortHandle;

use crate::api::deadlock::drain_deadlock;
use crate::api::message::mailbox::Address;
use crate::api::message::types::Message;
use crate::api::monitor::MonitorTarget;
use crate::api::registry::Registration;
use crate::id::MailboxId;
use crate::proto::supervisor::EndCause;
use crate::shared::Shared;
use crate::shared::supervisors::Signals;

/// How an actor ended. Each variant lists the [`DownReason`](crate::monitor::DownReason) that monitors of its mailbox
/// receive.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Exit {
    /// The actor was stopped, stopped itself, or its mailbox closed, because the node shut down or the mailbox lost its
    /// name in a [conflict](crate::registry::Registry#conflicts). Monitors receive
    /// [`DownReason::Closed`](crate::monitor::DownReason::Closed).
    #[doc(alias = "normal")]
    Stopped,
    /// The actor stopped with this reason. Monitors receive [`DownReason::Failed`](crate::monitor::DownReason::Failed)
    /// with the reason.
    Failed(String),
    /// The actor panicked with this message. Monitors receive
    /// [`DownReason::Panicked`](crate::monitor::DownReason::Panicked).
    Panicked(String),
    /// The actor reached the limit of its [`Restart`](super::Restart) policy, or the root of its supervision tree
    /// failed. Contains the reason of the last failure.
    /// Monitors receive [`DownReason::Failed`](crate::monitor::DownReason::Failed) without that reason.
    TooManyRestarts(String),
    /// The actor was killed, exceeded the stop timeout of its supervisor, or its runtime shut down. Monitors receive
    /// [`DownReason::Failed`](crate::monitor::DownReason::Failed).
    Killed,
    /// The actor is still running. [`ActorRef::wait`], [`ActorRef::stop`] and [`ActorRef::drain`] return this only to
    /// the actor's own handler, because the actor cannot end before the handler returns. While the actor awaits a drain
    /// or shutdown of its node, they also return it to the hooks and handlers of methods for which the node waits.
    /// A [`Supervisor`](super::Supervisor) returns it to the actors below it.
    Running,
}

impl Exit {
    pub(super) fn of_tree(cause: &EndCause) -> Self {
        match cause {
            EndCause::Stop | EndCause::Shutdown => Self::Stopped,
            EndCause::TooManyRestarts(reason) => Self::TooManyRestarts(reason.clone()),
        }
    }

    /// Returns a short description without text of the application.
    pub(super) fn kind(&self) -> &'static str {
        match self {
            Self::Stopped => "stopped",
            Self::Failed(_) => "failed",
            Self::Panicked(_) => "panicked",
            Self::TooManyRestarts(_) => "too many restarts",
            Self::Killed => "killed",
            Self::Running => "running",
        }
    }

    /// Returns whether the actor ended without a failure.
    pub fn is_clean(&self) -> bool {
        *self == Self::Stopped
    }
}

impl fmt::Display for Exit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stopped | Self::Killed | Self::Running => f.write_str(self.kind()),
            Self::Failed(text) | Self::Panicked(text) | Self::TooManyRestarts(text) => {
                write!(f, "{}: {text}", self.kind())
            }
        }
    }
}

/// How one run of an actor ended. A restart begins the next run.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Ended {
    /// The actor stopped itself.
    Stopped,
    Failed(String),
    Panicked(String),
    /// The actor was stopped from outside, or by `stop_after`.
    Requested,
    /// The mailbox is closed and empty.
    Closed,
    /// The supervisor stopped the actor.
    Interrupted,
    /// The actor exceeded the stop timeout of its supervisor.
    Cancelled,
}

impl Ended {
    /// Returns the exit of an actor that does not restart.
    pub(super) fn into_exit(self) -> Exit {
        match self {
            Self::Stopped | Self::Requested | Self::Closed | Self::Interrupted => Exit::Stopped,
            Self::Failed(reason) => Exit::Failed(reason),
            Self::Panicked(text) => Exit::Panicked(text),
            Self::Cancelled => Exit::Killed,
        }
    }

    /// Returns the text for [`Exit::TooManyRestarts`].
    pub(super) fn into_reason(self) -> String {
        match self.into_exit() {
            Exit::Failed(reason) => reason,
            exit => exit.to_string(),
        }
    }
}

/// State that an actor shares with its references.
#[derive(Debug, Default)]
pub(super) struct Status {
    pub(super) restarts: AtomicU64,
    pub(super) panics: AtomicU64,
    pub(super) signals: watch::Sender<Signals>,
    pub(super) exit: watch::Sender<Option<Exit>>,
}

impl Status {
    pub(super) fn request_stop(&self) {
        self.signals.send_modify(|signals| signals.is_stop_requested = true);
    }
}

/// Reference to a spawned actor. Cheap to clone. The actor continues when all references are dropped.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), distribute::Error> {
/// use distribute::actor::{Exit, from_fn};
/// use distribute::monitor::DownReason;
/// use distribute::{ActorContext, Cookie, Node};
///
/// async fn check(_: &mut (), number: u64, context: &ActorContext<u64>) {
///     if number >= 10 {
///         context.fail("too large");
///     }
/// }
///
/// let node = Node::member("here@127.0.0.1:0", Cookie::generate()).start().await?;
/// let checker = node.spawn(from_fn((), check)).await?;
/// let watch = node.monitor(&checker);
/// checker.address().send(10).await?;
/// assert_eq!(checker.wait().await, Exit::Failed("too large".into()));
///
/// assert_eq!(watch.await.reason, DownReason::Failed("too large".into()));
/// # node.shutdown().await;
/// # Ok(()) }
/// ```
pub struct ActorRef<M: Message> {
    pub(super) address: Address<M>,
    pub(super) shared: Arc<Shared>,
    pub(super) registration: Option<Registration<M>>,
    pub(super) status: Arc<Status>,
    pub(super) task: AbortHandle,
}

impl<M: Message> ActorRef<M> {
    /// Returns the address of the actor's mailbox.
    pub fn address(&self) -> &Address<M> {
        &self.address
    }

    /// Returns the id of the actor's mailbox. It does not change when the actor restarts.
    pub fn id(&self) -> &MailboxId {
        self.address.id()
    }

    /// Returns the registration of the actor's name, if it was spawned with one.
    pub fn registration(&self) -> Option<&Registration<M>> {
        self.registration.as_ref()
    }

    /// Returns the number of restarts.
    pub fn restarts(&self) -> u64 {
        self.status.restarts.load(Ordering::Relaxed)
    }

    /// Returns the number of panics.
    pub fn panics(&self) -> u64 {
        self.status.panics.load(Ordering::Relaxed)
    }

    /// Returns how the actor ended, or `None` while it runs or waits for its restart.
    pub fn exit(&self) -> Option<Exit> {
        self.status.exit.borrow().clone()
    }

    /// Waits until the actor has ended, its state is dropped and its mailbox is closed.
    ///
    /// In the actor's own handler, this method returns [`Exit::Running`] immediately.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    #[doc(alias = "join")]
    pub fn wait(&self) -> impl Future<Output = Exit> + Send + 'static {
        let shared = self.shared.clone();
        let serial = self.id().serial();
        let status = self.status.clone();
        async move {
            if shared.mailboxes.is_own_actor(serial) {
                return Exit::Running;
            }
            let mut exit = status.exit.subscribe();
            // `status` holds the sender, which only ever sends an exit.
            let ended = async { exit.wait_for(Option::is_some).await.ok().and_then(|exit| exit.clone()) };
            tokio::select! {
                biased;
                ended = ended => ended.unwrap_or(Exit::Killed),
                () = drain_deadlock(&shared, serial) => Exit::Running,
            }
        }
    }

    /// Stops the actor and waits for its end.
    ///
    /// The actor finishes its current message. All other messages in its mailbox are dropped, and calls among them fail
    /// with the effect [`NotDone`](crate::Effect::NotDone), so a call to a group goes on to another member. To handle them
    /// first, use [`drain`](Self::drain). A stopped actor does not restart.
    ///
    /// In the actor's own handler, this method returns [`Exit::Running`] immediately, and the actor stops after the
    /// current message.
    ///
    /// # Cancel safety
    /// If the future is dropped after its first poll, the actor still stops.
    pub fn stop(&self) -> impl Future<Output = Exit> + Send + 'static {
        let status = self.status.clone();
        let ended = self.wait();
        async move {
            status.request_stop();
            ended.await
        }
    }

    /// Closes the mailbox, handles the messages that have arrived, and waits for the end of the actor.
    ///
    /// Further sends fail immediately, and names and monitors are updated at once. In the actor's own handler, this
    /// method returns [`Exit::Running`] immediately.
    ///
    /// # Cancel safety
    /// If the future is dropped after its first poll, the actor still drains its mailbox and stops.
    pub fn drain(&self) -> impl Future<Output = Exit> + Send + 'static {
        let shared = self.shared.clone();
        let serial = self.id().serial();
        let ended = self.wait();
        async move {
            shared.shut_mailbox(serial);
            ended.await
        }
    }

    /// Ends the actor at its next await point, even in the middle of a message. Returns immediately. Use
    /// [`wait`](Self::wait) to wait for the end.
    #[doc(alias = "abort")]
    pub fn kill(&self) {
        self.task.abort();
    }
}

impl<M: Message> Clone for ActorRef<M> {
    fn clone(&self) -> Self {
        Self {
            address: self.address.clone(),
            shared: self.shared.clone(),
            registration: self.registration.clone(),
            status: self.status.clone(),
            task: self.task.clone(),
        }
    }
}

impl<M: Message> fmt::Debug for ActorRef<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ActorRef")
            .field("id", self.id())
            .field("restarts", &self.restarts())
            .field("exit", &self.exit())
            .finish_non_exhaustive()
    }
}

impl<M: Message> From<&ActorRef<M>> for MonitorTarget {
    fn from(actor: &ActorRef<M>) -> Self {
        Self::Mailbox(actor.id().clone())
    }
}

impl<M: Message> From<&ActorRef<M>> for MailboxId {
    fn from(actor: &ActorRef<M>) -> Self {
        actor.id().clone()
    }
}
