//! Sessions of a node, as subscribers see them.

use std::collections::BTreeSet;
use std::sync::Mutex;

use crate::error::DisconnectReason;
use crate::id::NodeId;
use crate::util::sync::lock;
use crate::views::subscription::{Event, Subscribers, Subscription};

/// Event of a subscription to the sessions of a node. The snapshot contains the nodes with a session, sorted by name.
pub type SessionEvent = Event<Vec<NodeId>, SessionChange>;

/// Change of a session, or of this node's own generation.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SessionChange {
    /// A session started. This event precedes its first message.
    #[doc(alias = "nodeup")]
    Up(NodeId),
    /// A session ended. None of its messages are delivered after this event.
    #[doc(alias = "nodedown")]
    Down {
        /// The other node.
        node: NodeId,
        /// Reason for the end.
        reason: DisconnectReason,
    },
    /// A second node with the name of a live node was rejected.
    DuplicateRejected {
        /// The generation that is still responding.
        live: NodeId,
        /// The rejected generation.
        rejected: NodeId,
    },
    /// This node raised its generation, because the cluster remembered a newer one of the same name. The clock was
    /// behind when the node started. Sessions, addresses, names and monitors are not affected.
    GenerationChanged(NodeId),
    /// A newer generation superseded this node, which now shuts down.
    Superseded(NodeId),
}

/// The current sessions of a node, and their subscribers.
#[derive(Debug)]
pub(crate) struct SessionView {
    capacity: usize,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    up: BTreeSet<NodeId>,
    subscribers: Subscribers<SessionEvent>,
    is_closed: bool,
}

impl SessionView {
    /// Creates a view without sessions, with a limit on the unread events of each subscriber.
    pub(crate) fn new(capacity: usize) -> Self {
        Self { capacity, state: Mutex::default() }
    }

    pub(crate) fn subscribe(&self) -> Subscription<SessionEvent> {
        let mut state = lock(&self.state);
        if state.is_closed {
            return Subscription::ended();
        }
        let sessions = state.up.iter().cloned().collect();
        state.subscribers.add(Some(Event::Snapshot(sessions))).into()
    }

    /// Like [`subscribe`](Self::subscribe), but without the first snapshot, which copies the ids of all peers.
    pub(crate) fn subscribe_to_changes(&self) -> Subscription<SessionEvent> {
        let mut state = lock(&self.state);
        if state.is_closed { Subscription::ended() } else { state.subscribers.add(None).into() }
    }

    pub(crate) fn publish(&self, change: SessionChange) {
        let State { up, subscribers, .. } = &mut *lock(&self.state);
        match &change {
            SessionChange::Up(node) => drop(up.insert(node.clone())),
            SessionChange::Down { node, .. } => drop(up.remove(node)),
            _ => {}
        }
        subscribers.publish(&change, self.capacity, || up.iter().cloned().collect());
    }

    /// Called when the node has stopped: subscriptions end after their unread events.
    pub(crate) fn close(&self) {
        let mut state = lock(&self.state);
        state.is_closed = true;
        state.subscribers.close();
    }
}
