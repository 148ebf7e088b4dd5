//! Session events of a node.

use std::collections::VecDeque;
use std::time::Duration;

use distribute::node::{DisconnectReason, SessionChange, SessionEvent};
use distribute::{Event, Node, NodeId, Subscription};

use crate::secs;

/// The end of a session, as an event.
pub fn down(node: &NodeId, reason: DisconnectReason) -> SessionChange {
    SessionChange::Down { node: node.clone(), reason }
}

/// Session changes of a node. Sessions that exist at the start are reported as `Up`.
#[derive(Debug)]
pub struct Sessions {
    events: Subscription<SessionEvent>,
    up: VecDeque<NodeId>,
}

impl Sessions {
    pub fn of(node: &Node) -> Self {
        Self { events: node.subscribe(), up: VecDeque::new() }
    }

    pub async fn next(&mut self) -> Option<SessionChange> {
        loop {
            if let Some(node) = self.up.pop_front() {
                return Some(SessionChange::Up(node));
            }
            match self.events.next().await? {
                Event::Snapshot(nodes) => self.up.extend(nodes),
                Event::Change(change) => return Some(change),
                Event::Lagged => {}
            }
        }
    }
}

/// Returns the next event. Panics if there is none within a virtual minute.
pub async fn next(events: &mut Sessions) -> SessionChange {
    tokio::time::timeout(secs(60), events.next()).await.expect("an event within a minute").expect("the node is running")
}

/// Returns whether no event arrives within this time.
pub async fn no_event_within(events: &mut Sessions, time: Duration) -> bool {
    tokio::time::timeout(time, events.next()).await.is_err()
}
