//! Handles of a node, and its shutdown.

use std::fmt;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use tokio::task::coop::cooperative;

use crate::api::discovery::Joins;
use crate::api::node::operation::Operation;
use crate::clock::now;
use crate::error::RegistryError;
use crate::id::{NodeId, NodeName};
use crate::shared::Shared;
use crate::shared::commands::Command;

/// A running node of a cluster, with its own QUIC endpoint. Cheap to clone.
///
/// Dropping the last clone closes the connections without waiting; use [`Node::shutdown`] for a graceful shutdown.
/// Mailboxes and addresses do not keep a node running.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), distribute::Error> {
/// use distribute::{Cookie, Node};
///
/// let cookie = Cookie::generate();
/// let one = Node::builder("one@127.0.0.1:0").cookie(cookie.clone()).start().await?;
/// let two = Node::builder("two@127.0.0.1:0").cookie(cookie).join(one.name()).start().await?;
/// two.connect(one.name()).await?;
/// assert_eq!(two.sessions(), [one.id()]);
/// two.shutdown().await;
/// one.shutdown().await;
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Node {
    guard: Arc<Guard>,
}

/// Stops the node when its last handle is dropped.
struct Guard {
    shared: Arc<Shared>,
    name: NodeName,
    address: SocketAddr,
    joins: Arc<Joins>,
}

impl Drop for Guard {
    fn drop(&mut self) {
        self.shared.begin_stop();
        self.shared.command(Command::Stop { by: self.shared.shutdown_deadline() });
    }
}

impl Node {
    pub(crate) fn new(shared: Arc<Shared>, name: NodeName, address: SocketAddr, joins: Arc<Joins>) -> Self {
        tokio::spawn(super::readiness::warn_until_ready(shared.clone(), joins.clone()));
        Self { guard: Arc::new(Guard { shared, name, address, joins }) }
    }

    /// Returns the name of the node. If it was started with port 0, the name contains the actual port.
    pub fn name(&self) -> &NodeName {
        &self.guard.name
    }

    /// Returns the name and generation of the node.
    pub fn id(&self) -> NodeId {
        self.guard.shared.id()
    }

    /// Returns the local address of the QUIC endpoint.
    pub fn local_addr(&self) -> SocketAddr {
        self.guard.address
    }

    /// Waits until this node is ready: it has the names and groups of the cluster, or has bootstrapped a new one.
    ///
    /// Before that, [`Registry`](crate::registry::Registry) returns only the names received so far, and registrations
    /// fail with [`NotReady`](crate::error::RegistryError::NotReady). A node without seeds is ready at once. A node
    /// that joins a cluster is ready when it has received all names and groups from a ready member. If all nodes start
    /// at once, [`NodeBuilder::bootstrap_expect`](crate::node::NodeBuilder::bootstrap_expect) determines which of them
    /// bootstraps the cluster. A ready node stays ready.
    ///
    /// This function has no timeout. A node that finds no other member waits forever. After a minute it logs a warning
    /// with the cause, and repeats it at doubling intervals of up to six hours.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), distribute::Error> {
    /// use distribute::{Cookie, Node};
    ///
    /// let cookie = Cookie::generate();
    /// let shop = Node::builder("shop@127.0.0.1:0").cookie(cookie.clone()).start().await?;
    /// let node = Node::builder("desk@127.0.0.1:0").cookie(cookie).join(shop.name()).start().await?;
    /// node.ready().await?;
    /// # node.shutdown().await;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`RegistryError`] if the node has stopped.
    ///
    /// # Cancel safety
    /// Dropping the future has no effect on the node.
    pub fn ready(&self) -> impl Future<Output = Result<(), RegistryError>> + Send + 'static {
        let shared = self.guard.shared.clone();
        cooperative(async move { shared.names.wait_ready().await })
    }

    /// Returns whether this node is ready: see [`ready`](Self::ready).
    ///
    /// If this is used as a readiness probe in Kubernetes, the headless service needs `publishNotReadyAddresses`: see
    /// [`Dns`](crate::discovery::Dns).
    pub fn is_ready(&self) -> bool {
        self.guard.shared.names.is_ready()
    }

    /// Shuts the node down gracefully, in this order:
    /// 1. Resign leaderships, when the holders of their [`Leadership`](crate::election::Leadership)s have dropped them,
    ///    or after [`ElectionConfig::lease_duration`](crate::config::ElectionConfig::lease_duration).
    /// 2. Withdraw the names and group memberships of all mailboxes.
    /// 3. Reject new calls with [`ShuttingDown`](crate::error::CallError::ShuttingDown), and wait for running handlers.
    /// 4. Leave the cluster, like [`Membership::leave`](crate::membership::Membership::leave).
    /// 5. Give peers time to read accepted messages. Messages without a connection are dropped.
    /// 6. Close the connections and the socket.
    ///
    /// Handlers and connections together take at most the timeout, by default
    /// [`Config::shutdown_timeout`](crate::Config::shutdown_timeout). Three steps can add up to one second each:
    /// closing connections if the handlers used all the time, leaving the cluster, and sending the last packets.
    ///
    /// Other nodes see the names and memberships end with
    /// [`NameChangeReason::NodeLeft`](crate::registry::NameChangeReason::NodeLeft) and
    /// [`LeaveReason::NodeLeft`](crate::groups::LeaveReason::NodeLeft). A name is free as soon as it is withdrawn, so a
    /// successor may own it while handlers still run here. Until the node leaves the cluster, it accepts messages, and
    /// handlers can send, call and connect.
    ///
    /// Afterwards sends and calls fail, mailboxes end once they are read, and the port is free. A second call waits for
    /// the first one. If the runtime of the node has ended, the node has stopped too, and this function returns at
    /// once.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), distribute::Error> {
    /// # use distribute::{Cookie, Node};
    /// # let node = Node::builder("shop@127.0.0.1:0").cookie(Cookie::generate()).start().await?;
    /// # if false {
    /// let _ = tokio::signal::ctrl_c().await;
    /// # }
    /// node.shutdown().await;
    /// # Ok(()) }
    /// ```
    ///
    /// # Cancel safety
    /// If the operation is dropped after the first poll, the shutdown continues without waiting for running handlers.
    pub fn shutdown(&self) -> Operation<()> {
        let node = self.clone();
        Operation::new(self.guard.shared.config.shutdown_timeout, move |timeout| async move {
            node.guard.shared.shut_down(now() + timeout).await;
        })
    }

    /// Runs the first part of a [`shutdown`](Self::shutdown): resigns leaderships, withdraws names and group
    /// memberships, rejects new calls and registrations, and waits for running handlers. Returns the number of handlers
    /// that still run, which is 0 if all ended in time. The default timeout is
    /// [`Config::shutdown_timeout`](crate::Config::shutdown_timeout).
    ///
    /// The node remains a member, accepts messages and keeps its connections. Draining cannot be undone; the node can
    /// only be shut down afterwards. Use it if your process has work to do between the last call and the shutdown.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), distribute::Error> {
    /// use distribute::error::CallError;
    /// use distribute::{Cookie, Method, Node};
    ///
    /// const DOUBLE: Method<u64, u64> = Method::new("double");
    ///
    /// let node = Node::builder("here@127.0.0.1:0").cookie(Cookie::generate()).start().await?;
    /// node.handle(DOUBLE, |n| async move { 2 * n })?;
    /// assert_eq!(node.drain().await, 0);
    /// assert_eq!(node.call(node.name(), DOUBLE, 4).await, Err(CallError::ShuttingDown));
    /// node.shutdown().await;
    /// # Ok(()) }
    /// ```
    ///
    /// # Cancel safety
    /// If the operation is dropped, it no longer waits for handlers. Withdrawn names and memberships stay withdrawn,
    /// and new calls may be rejected.
    pub fn drain(&self) -> Operation<usize> {
        let node = self.clone();
        Operation::new(self.guard.shared.config.shutdown_timeout, move |timeout| async move {
            node.guard.shared.drain(now() + timeout).await
        })
    }

    /// Returns a handle that does not keep the node running. Use it for state inside the node, such as handlers and
    /// actors: with a [`Node`] they would keep the node running, and the node would keep them.
    pub fn downgrade(&self) -> WeakNode {
        WeakNode(Arc::downgrade(&self.guard))
    }

    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.guard.shared
    }

    pub(crate) fn joins(&self) -> &Arc<Joins> {
        &self.guard.joins
    }
}

/// Handle that does not keep its node running. Created by [`Node::downgrade`].
#[derive(Clone)]
pub struct WeakNode(Weak<Guard>);

impl WeakNode {
    /// Returns the node, or `None` after its last [`Node`] was dropped.
    pub fn upgrade(&self) -> Option<Node> {
        self.0.upgrade().map(|guard| Node { guard })
    }
}

impl fmt::Debug for WeakNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WeakNode")
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Node({})", self.id())
    }
}
