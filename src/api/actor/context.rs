//! Context of an actor.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::time::Instant;

use super::exit::Ended;
use crate::api::message::mailbox::{Address, Mailbox};
use crate::api::message::types::Message;
use crate::api::monitor::{Down, MonitorHandle, MonitorTarget, monitor_into};
use crate::api::node::handle::{Node, WeakNode};
use crate::config::LONGEST;
use crate::id::{MailboxId, NodeId};
use crate::shared::Shared;
use crate::shared::mailboxes::Queue;
use crate::util::sync::lock;

/// Context of an actor, which is passed to its handler. It gives access to the node and the mailbox, and controls the
/// actor.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), distribute::Error> {
/// use std::time::Duration;
/// use distribute::actor::Exit;
/// use distribute::monitor::Down;
/// use distribute::{Actor, ActorContext, Address, Cookie, Message, Node};
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Serialize, Deserialize, Message)]
/// enum Event {
///     Join(Address<String>),
///     #[serde(skip)]
///     Gone(Down),
/// }
///
/// /// A room that closes when the last guest has gone, or when nothing happens for an hour.
/// struct Room { guests: usize }
///
/// impl Actor for Room {
///     type Message = Event;
///
///     async fn handle(&mut self, event: Event, context: &ActorContext<Event>) {
///         context.stop_after(Duration::from_hours(1));
///         match event {
///             Event::Join(guest) => {
///                 context.monitor(&guest, Event::Gone);
///                 self.guests += 1;
///             }
///             Event::Gone(_) => self.guests -= 1,
///         }
///         if self.guests == 0 {
///             context.stop();
///         }
///     }
/// }
///
/// let node = Node::member("here@127.0.0.1:0", Cookie::generate()).start().await?;
/// let room = node.spawn(Room { guests: 0 }).await?;
/// let guest = node.mailbox::<String>();
/// room.address().send(Event::Join(guest.address())).await?;
/// drop(guest);
/// assert_eq!(room.wait().await, Exit::Stopped);
/// # node.shutdown().await;
/// # Ok(()) }
/// ```
pub struct ActorContext<M: Message> {
    address: Address<M>,
    node: WeakNode,
    shared: Arc<Shared>,
    queue: Weak<Queue<M>>,
    end: Mutex<RequestedEnd>,
    sender: NodeId,
    missed: AtomicU64,
}

/// How and when an actor has asked to end.
#[derive(Default)]
struct RequestedEnd {
    now: Option<Ended>,
    at: Option<Instant>,
}

impl<M: Message> ActorContext<M> {
    pub(super) fn new(node: WeakNode, mailbox: &Mailbox<M>) -> Self {
        Self {
            address: mailbox.address(),
            node,
            shared: mailbox.shared().clone(),
            queue: Arc::downgrade(mailbox.queue()),
            end: Mutex::default(),
            sender: mailbox.shared().id(),
            missed: AtomicU64::new(0),
        }
    }

    /// Returns the address of the actor's mailbox.
    #[doc(alias = "self")]
    pub fn address(&self) -> &Address<M> {
        &self.address
    }

    /// Returns the id of the actor's mailbox. It does not change when the actor restarts.
    pub fn id(&self) -> &MailboxId {
        self.address.id()
    }

    /// Returns the node of the actor, or `None` if all its handles were dropped, in which case it shuts down. An actor
    /// that stores the node in its state keeps it running.
    pub fn node(&self) -> Option<Node> {
        self.node.upgrade()
    }

    /// Returns the node that sent the current message. Before the first message, this is the actor's own node.
    pub fn sender(&self) -> &NodeId {
        &self.sender
    }

    /// Returns the number of messages that the actor has missed since the last call, up to the current message. See
    /// [`Mailbox::take_missed`].
    pub fn take_missed(&self) -> u64 {
        self.missed.swap(0, Ordering::Relaxed)
    }

    pub(super) fn add_missed(&mut self, missed: u64) {
        let sum = self.missed.get_mut();
        *sum = sum.saturating_add(missed);
    }

    pub(super) fn set_sender(&mut self, sender: NodeId) {
        self.sender = sender;
    }

    /// Stops the actor with [`Exit::Stopped`](super::Exit::Stopped) after the current message. Unread messages are
    /// dropped. The actor does not restart, except by [`Restart::always`](super::Restart::always).
    #[doc(alias = "normal")]
    pub fn stop(&self) {
        lock(&self.end).now = Some(Ended::Stopped);
    }

    /// Ends the actor with [`Exit::Failed`](super::Exit::Failed) and this reason after the current message. It restarts
    /// by [`Restart::on_failure`](super::Restart::on_failure). Of several calls of `stop` and `fail` for a message, the
    /// last one counts.
    pub fn fail(&self, reason: impl fmt::Display) {
        lock(&self.end).now = Some(Ended::Failed(reason.to_string()));
    }

    /// Removes and returns the end that the actor has requested, if any.
    pub(super) fn take_end(&self) -> Option<Ended> {
        lock(&self.end).now.take()
    }

    /// Stops the actor after a duration, like [`ActorRef::stop`](super::ActorRef::stop). The actor finishes its current
    /// message first.
    ///
    /// A later call replaces an earlier one, so a call with each message sets an idle timeout. The maximum is one year.
    pub fn stop_after(&self, time: Duration) {
        lock(&self.end).at = Some(Instant::now() + time.min(LONGEST));
    }

    /// Cancels [`stop_after`](Self::stop_after).
    pub fn cancel_stop(&self) {
        lock(&self.end).at = None;
    }

    pub(super) fn stop_at(&self) -> Option<Instant> {
        lock(&self.end).at
    }

    /// Monitors a mailbox, a node or the owner of a name, and delivers the notification as a message of this actor. See
    /// [`Mailbox::monitor`]. The monitor continues when the actor restarts, and ends with the actor.
    pub fn monitor(
        &self,
        target: impl Into<MonitorTarget>,
        message: impl FnOnce(Down) -> M + Send + 'static,
    ) -> MonitorHandle {
        self.monitor_with(target.into(), false, message)
    }

    /// Like [`monitor`](Self::monitor), but the end of a session is not reported. The monitor continues until the
    /// target has definitely ended. See [`Mailbox::monitor_until_dead`].
    pub fn monitor_until_dead(
        &self,
        target: impl Into<MonitorTarget>,
        message: impl FnOnce(Down) -> M + Send + 'static,
    ) -> MonitorHandle {
        self.monitor_with(target.into(), true, message)
    }

    fn monitor_with(
        &self,
        target: MonitorTarget,
        until_dead: bool,
        message: impl FnOnce(Down) -> M + Send + 'static,
    ) -> MonitorHandle {
        monitor_into(&self.shared, &self.queue, self.id().serial(), target, until_dead, message)
    }

    pub(super) fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }
}

impl<M: Message> fmt::Debug for ActorContext<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ActorContext").field("id", self.id()).field("sender", &self.sender).finish_non_exhaustive()
    }
}
