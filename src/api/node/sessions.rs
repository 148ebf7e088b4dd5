//! Sessions with other nodes: methods of [`Node`].

use std::time::Duration;

use tokio::task::coop::cooperative;

use crate::api::node::handle::Node;
use crate::api::node::operation::Operation;
use crate::error::ConnectError;
use crate::id::{NodeId, NodeName};
use crate::shared::commands::SessionCommand;
use crate::views::sessions::SessionEvent;
use crate::views::subscription::Subscription;

/// # Sessions
/// Sends and calls connect to a node when they need to, so [`connect`](Self::connect) is optional. It is useful to
/// check early whether a node is reachable.
impl Node {
    /// Connects to a node unless there is a connection, and returns its id.
    ///
    /// The node is dialled at once, without a backoff after earlier failures. The default timeout is
    /// [`Config::connect_timeout`](crate::Config::connect_timeout), which is also the time limit for one dial. For its
    /// own name, a node returns its own id.
    ///
    /// # Errors
    /// [`ConnectError`] if the node cannot be reached.
    ///
    /// # Cancel safety
    /// If the operation is dropped, the connection may still be established.
    #[doc(alias = "net_adm")]
    pub fn connect(&self, name: &NodeName) -> Operation<Result<NodeId, ConnectError>> {
        let shared = self.shared().clone();
        let name = name.clone();
        Operation::new(shared.config.connect_timeout, move |timeout| async move {
            let own = shared.id();
            if *own.name() == name {
                return Ok(own);
            }
            Ok(shared.members.raise(shared.connect_within(&name, true, timeout).await?.peer.clone()))
        })
    }

    /// Sends a ping to a node and returns the round-trip time. Connects first if there is no connection. If the
    /// connection is replaced or closed as idle before the response, the ping is repeated on the next connection.
    ///
    /// A failed ping does not close the connection or end the session. A node that pings itself gets zero. The default
    /// timeout is [`Config::connect_timeout`](crate::Config::connect_timeout).
    ///
    /// # Errors
    /// [`ConnectError`] if the node does not respond in time.
    ///
    /// # Cancel safety
    /// Dropping the operation has no effect on the connection.
    pub fn ping(&self, name: &NodeName) -> Operation<Result<Duration, ConnectError>> {
        let shared = self.shared().clone();
        let name = name.clone();
        Operation::new(shared.config.connect_timeout, move |timeout| async move { shared.ping(&name, timeout).await })
    }

    /// Ends the session with a node gracefully, if there is one. Accepted messages are still delivered, except those
    /// that wait for a connection.
    ///
    /// Returns when the session has ended. The next send or call opens a new one.
    ///
    /// # Cancel safety
    /// If the future is dropped after the first poll, the operation continues in the background.
    pub fn disconnect(&self, name: &NodeName) -> impl Future<Output = ()> + Send + 'static {
        let shared = self.shared().clone();
        let name = name.clone();
        cooperative(async move {
            let Some(session) = shared.session(&name) else { return };
            let mut events = shared.events.subscribe_to_changes();
            shared.command(SessionCommand::Disconnect { peer: name });
            while !session.is_ended() && events.next().await.is_some() {}
        })
    }

    /// Returns the nodes with which this node has a session, sorted by name.
    ///
    /// These may be fewer than the members, especially in a [large
    /// cluster](crate::membership::Membership#large-clusters).
    #[doc(alias = "nodes")]
    pub fn sessions(&self) -> Vec<NodeId> {
        let shared = self.shared();
        let mut peers: Vec<_> =
            shared.sessions().iter().map(|session| shared.members.raise(session.peer.clone())).collect();
        peers.sort_unstable();
        peers
    }

    /// Subscribes to the sessions of this node. The snapshot contains the nodes with a session, sorted by name.
    ///
    /// [`SessionChange::Up`](crate::node::SessionChange::Up) precedes the first message of a session, and
    /// [`SessionChange::Down`](crate::node::SessionChange::Down) follows the last one.
    #[doc(alias = "monitor_nodes")]
    pub fn subscribe(&self) -> Subscription<SessionEvent> {
        self.shared().events.subscribe()
    }
}
