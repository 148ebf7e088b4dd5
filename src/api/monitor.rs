//! Monitors, which report the end of mailboxes and nodes.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use tokio::sync::oneshot;

use crate::api::message::mailbox::{Address, Mailbox};
use crate::api::message::types::Message;
use crate::error::SendError;
use crate::id::{MailboxId, NodeId, NodeName};
use crate::names::Name;
use crate::proto::monitor::{DownReason, MonitorId, Target};
use crate::shared::Shared;
use crate::shared::mailboxes::{self, Queue};

/// Target of a monitor. Addresses, mailboxes, [`MailboxId`], [`NodeId`], [`NodeName`] and [`Name`] convert into it.
///
/// A name is resolved when the monitor is created. The monitor stays with that owner, even if the name moves to another
/// one.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[non_exhaustive]
pub enum MonitorTarget {
    /// A mailbox.
    Mailbox(MailboxId),
    /// One generation of a node.
    Node(NodeId),
    /// The current generation of a node, if it has a session with this node or is a member of the cluster. Otherwise
    /// the monitor reports [`DownReason::Disconnected`] at once. To avoid this, [connect](crate::Node::connect) first.
    NodeName(NodeName),
    /// The owner of a name, as far as this node knows. If there is none, the monitor reports [`DownReason::NotFound`]
    /// at once, or [`DownReason::Disconnected`] if the node is not [ready](crate::Node::ready).
    Name {
        /// The scope of the name. Empty for the default scope.
        scope: String,
        /// The name.
        name: String,
    },
}

impl MonitorTarget {
    /// Resolves names. Returns the target, or the reason why there is none.
    fn resolve(self, shared: &Shared) -> (Self, Result<Target, DownReason>) {
        let node = match &self {
            Self::Mailbox(mailbox_id) => Some(mailbox_id.node().name()),
            Self::Node(node) => Some(node.name()),
            Self::NodeName(name) => Some(name),
            Self::Name { .. } => None,
        };
        if shared.config.role.is_restricted() && node.is_some_and(|node| node != shared.id().name()) {
            return (self, Err(DownReason::Failed(SendError::OnlyCalls.to_string().into())));
        }
        match self {
            Self::Mailbox(mailbox_id) => (Self::Mailbox(mailbox_id.clone()), Ok(Target::Mailbox(mailbox_id))),
            Self::Node(node) => (Self::Node(node.clone()), Ok(Target::Node(node))),
            Self::NodeName(name) => match current_generation(shared, &name) {
                Some(node) => (Self::Node(node.clone()), Ok(Target::Node(node))),
                None => (Self::NodeName(name), Err(DownReason::Disconnected)),
            },
            Self::Name { scope, name } => match shared.owner_of(&scope, &name) {
                Some(mailbox_id) => (Self::Mailbox(mailbox_id.clone()), Ok(Target::Mailbox(mailbox_id))),
                None if shared.lacks_groups() => (Self::Name { scope, name }, Err(DownReason::Disconnected)),
                None => (Self::Name { scope, name }, Err(DownReason::NotFound)),
            },
        }
    }
}

/// Returns the current generation of a node, as far as this node knows.
fn current_generation(shared: &Shared, name: &NodeName) -> Option<NodeId> {
    let own = shared.id();
    if own.name() == name {
        return Some(own);
    }
    let session = shared.session(name).map(|session| session.peer.clone());
    session.or_else(|| shared.members.member(name).map(|member| member.id))
}

impl fmt::Display for MonitorTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Mailbox(mailbox_id) => mailbox_id.fmt(f),
            Self::Node(node) => node.fmt(f),
            Self::NodeName(name) => name.fmt(f),
            Self::Name { scope, name } if scope.is_empty() => f.write_str(name),
            Self::Name { scope, name } => write!(f, "{scope}/{name}"),
        }
    }
}

impl<M: Message> From<&Address<M>> for MonitorTarget {
    fn from(address: &Address<M>) -> Self {
        Self::Mailbox(address.id().clone())
    }
}

impl<M: Message> From<&Mailbox<M>> for MonitorTarget {
    fn from(mailbox: &Mailbox<M>) -> Self {
        Self::Mailbox(mailbox.id())
    }
}

impl From<MailboxId> for MonitorTarget {
    fn from(mailbox_id: MailboxId) -> Self {
        Self::Mailbox(mailbox_id)
    }
}

impl From<&MailboxId> for MonitorTarget {
    fn from(mailbox_id: &MailboxId) -> Self {
        Self::Mailbox(mailbox_id.clone())
    }
}

impl From<NodeId> for MonitorTarget {
    fn from(node: NodeId) -> Self {
        Self::Node(node)
    }
}

impl From<&NodeId> for MonitorTarget {
    fn from(node: &NodeId) -> Self {
        Self::Node(node.clone())
    }
}

/// Converts a name in the default scope.
impl<M> From<&Name<M>> for MonitorTarget {
    fn from(name: &Name<M>) -> Self {
        Self::Name { scope: String::new(), name: name.name().to_owned() }
    }
}

/// Converts a name in the default scope.
impl<M> From<Name<M>> for MonitorTarget {
    fn from(name: Name<M>) -> Self {
        (&name).into()
    }
}

impl From<NodeName> for MonitorTarget {
    fn from(name: NodeName) -> Self {
        Self::NodeName(name)
    }
}

impl From<&NodeName> for MonitorTarget {
    fn from(name: &NodeName) -> Self {
        Self::NodeName(name.clone())
    }
}

/// Notification that the target of a monitor has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[doc(alias = "DOWN")]
pub struct Down {
    /// The target that ended. For a name with an owner, this is the owner's mailbox.
    pub target: MonitorTarget,
    /// Reason of the end.
    pub reason: DownReason,
}

/// A monitor, and the future of its notification. Returned by [`Node::monitor`](crate::Node::monitor).
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), distribute::Error> {
/// use distribute::monitor::DownReason;
/// use distribute::{Cookie, Node};
///
/// let node = Node::member("here@127.0.0.1:0", Cookie::generate()).start().await?;
/// let numbers = node.mailbox::<u64>();
/// let gone = node.monitor(&numbers);
/// drop(numbers);
/// assert_eq!(gone.await.reason, DownReason::Closed);
/// # node.shutdown().await;
/// # Ok(()) }
/// ```
///
/// The monitor is active from its creation. If a mailbox closes before its node has received the request, the reason is
/// [`DownReason::NotFound`]. If this node shuts down, the reason is [`DownReason::Disconnected`].
///
/// # Cancel safety
/// Dropping the monitor cancels it. It can be polled by reference in a loop without losing the notification.
#[doc(alias = "demonitor")]
#[must_use = "a monitor that is dropped is ended"]
pub struct Monitor {
    target: MonitorTarget,
    shared: Arc<Shared>,
    id: Option<MonitorId>,
    reason: oneshot::Receiver<DownReason>,
}

impl Monitor {
    pub(crate) fn begin(shared: &Arc<Shared>, target: MonitorTarget, until_dead: bool) -> Self {
        let (target, resolved) = target.resolve(shared);
        let (id, reason) = match resolved {
            Ok(target) => {
                let (id, reason) = shared.monitor(target, until_dead);
                (Some(id), reason)
            }
            Err(known) => {
                let (sender, reason) = oneshot::channel();
                let _ = sender.send(known);
                (None, reason)
            }
        };
        Self { target, shared: shared.clone(), id, reason }
    }

    /// Returns the target.
    pub fn target(&self) -> &MonitorTarget {
        &self.target
    }
}

impl Future for Monitor {
    type Output = Down;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Down> {
        let reason = std::task::ready!(Pin::new(&mut self.reason).poll(context)).unwrap_or(DownReason::Disconnected);
        Poll::Ready(Down { target: self.target.clone(), reason })
    }
}

impl Drop for Monitor {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            self.shared.cancel_monitor(id);
        }
    }
}

impl fmt::Debug for Monitor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Monitor({})", self.target)
    }
}

impl<M: Message> Mailbox<M> {
    /// Monitors a mailbox, a node or the owner of a name, and delivers the notification as a message of this mailbox.
    ///
    /// `message` converts the notification. The message is received exactly once, after all messages that the target's
    /// node had sent to this mailbox before.
    ///
    /// The notification takes no capacity, and its sender is this node. `message` runs in the receiving task. Dropping
    /// the mailbox cancels the monitor. Dropping the [`MonitorHandle`] does not.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), distribute::Error> {
    /// use distribute::monitor::{Down, DownReason};
    /// use distribute::{Cookie, Message, Node};
    /// use serde::{Deserialize, Serialize};
    ///
    /// #[derive(Serialize, Deserialize, Message)]
    /// enum Event {
    ///     Order(u64),
    ///     #[serde(skip)]
    ///     Down(Down),
    /// }
    ///
    /// let node = Node::member("here@127.0.0.1:0", Cookie::generate()).start().await?;
    /// let mut events = node.mailbox::<Event>();
    /// let desk = node.mailbox::<u64>();
    /// events.monitor(&desk, Event::Down);
    /// events.address().send(Event::Order(7)).await?;
    /// drop(desk);
    /// assert!(matches!(events.recv().await, Some(Event::Order(7))));
    /// assert!(matches!(events.recv().await, Some(Event::Down(notice)) if notice.reason == DownReason::Closed));
    /// # node.shutdown().await;
    /// # Ok(()) }
    /// ```
    pub fn monitor(
        &self,
        target: impl Into<MonitorTarget>,
        message: impl FnOnce(Down) -> M + Send + 'static,
    ) -> MonitorHandle {
        monitor_into(self.shared(), &Arc::downgrade(self.queue()), self.id().serial(), target.into(), false, message)
    }

    /// Like [`monitor`](Self::monitor), but the end of a session is not reported. The monitor continues until the
    /// target has definitely ended. See [`Node::monitor_until_dead`](crate::Node::monitor_until_dead). Messages that
    /// were lost with a session are not delivered, neither before nor after the notification.
    pub fn monitor_until_dead(
        &self,
        target: impl Into<MonitorTarget>,
        message: impl FnOnce(Down) -> M + Send + 'static,
    ) -> MonitorHandle {
        monitor_into(self.shared(), &Arc::downgrade(self.queue()), self.id().serial(), target.into(), true, message)
    }
}

/// Creates a monitor whose notification is delivered to the mailbox with the given queue and serial number.
pub(crate) fn monitor_into<M: Message>(
    shared: &Arc<Shared>,
    queue: &Weak<Queue<M>>,
    serial: u64,
    target: MonitorTarget,
    until_dead: bool,
    message: impl FnOnce(Down) -> M + Send + 'static,
) -> MonitorHandle {
    let (target, resolved) = target.resolve(shared);
    let is_cancelled = Arc::new(AtomicBool::new(false));
    let queue = queue.clone();
    let monitored = target.clone();
    let cancelled = is_cancelled.clone();
    let deliver = move |reason| {
        let make = move || {
            let is_wanted = !cancelled.load(Ordering::Acquire);
            is_wanted.then(|| message(Down { target: monitored, reason }))
        };
        if let Some(queue) = queue.upgrade() {
            queue.push_notification(mailboxes::LazyMessage::new(make));
        }
    };
    let id = match resolved {
        Ok(target) => Some(shared.monitor_for_mailbox(target, serial, until_dead, Box::new(deliver))),
        Err(known) => {
            deliver(known);
            None
        }
    };
    MonitorHandle { target, shared: shared.clone(), id, is_cancelled }
}

/// Handle of a monitor that notifies a mailbox. Returned by [`Mailbox::monitor`]. Dropping it does not cancel the
/// monitor.
pub struct MonitorHandle {
    target: MonitorTarget,
    shared: Arc<Shared>,
    id: Option<MonitorId>,
    is_cancelled: Arc<AtomicBool>,
}

impl MonitorHandle {
    /// Cancels the monitor. A notification that was not received yet is dropped. Has no effect after the notification
    /// was received.
    #[doc(alias = "demonitor")]
    #[doc(alias = "flush")]
    pub fn cancel(&self) {
        self.is_cancelled.store(true, Ordering::Release);
        if let Some(id) = self.id {
            self.shared.cancel_monitor(id);
        }
    }

    /// Returns the target.
    pub fn target(&self) -> &MonitorTarget {
        &self.target
    }

    #[cfg(test)]
    pub(crate) fn id(&self) -> MonitorId {
        self.id.expect("a target that was found")
    }
}

impl fmt::Debug for MonitorHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "MonitorHandle({})", self.target)
    }
}
