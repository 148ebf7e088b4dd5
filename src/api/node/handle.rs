//! Handles of a node, and its shutdown.

use std::any::Any;
use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, Weak};
use std::time::Instant;

use tokio::task::coop::cooperative;

use crate::api::discovery::Joins;
use crate::api::node::hooks::DrainHooks;
use crate::api::node::operation::Operation;
use crate::api::outline::outline;
use crate::error::RegistryError;
use crate::id::{NodeId, NodeName};
use crate::shared::Shared;
use crate::shared::lifecycle::{DrainTime, Phase};
use crate::util::clock::now;
use crate::util::tasks::spawn_boxed;

/// A running node of a cluster, with its own QUIC endpoint. Cheap to clone.
///
/// | to | use |
/// |---|---|
/// | configure a node | [`member`](Self::member), [`from_env`](Self::from_env), [`from_file`](Self::from_file), [`from_settings`](Self::from_settings) |
/// | wait for its cluster | [`ready`](Self::ready), [`is_ready`](Self::is_ready), [`is_serving`](Self::is_serving), [`join_report`](Self::join_report) |
/// | stop it | [`run`](Self::run), [`run_until_signal`](Self::run_until_signal), [`shutdown`](Self::shutdown), [`stopped`](Self::stopped), [`drain`](Self::drain), [`before_drain`](Self::before_drain) |
/// | serve a trait or a method | [`serve`](Self::serve), [`handle`](Self::handle), [`handle_inline`](Self::handle_inline) |
/// | serve streams | [`handle_stream`](Self::handle_stream), [`handle_client_stream`](Self::handle_client_stream), [`handle_bidi_stream`](Self::handle_bidi_stream) |
/// | call a method | [`call`](Self::call), [`multicall`](Self::multicall) |
/// | call with streams | [`call_stream`](Self::call_stream), [`call_client_stream`](Self::call_client_stream), [`call_bidi_stream`](Self::call_bidi_stream) |
/// | receive messages | [`mailbox`](Self::mailbox) |
/// | run actors | [`spawn`](Self::spawn), [`spawn_pool`](Self::spawn_pool), [`supervisor`](Self::supervisor) |
/// | find receivers by name or group | [`registry`](Self::registry), [`groups`](Self::groups) |
/// | notice the end of a mailbox or node | [`monitor`](Self::monitor), [`monitor_until_dead`](Self::monitor_until_dead) |
/// | see the members, and share values with them | [`membership`](Self::membership), [`gossip`](Self::gossip) |
/// | elect a leader | [`election`](Self::election), [`voters`](Self::voters) |
/// | manage sessions with other nodes | [`connect`](Self::connect), [`disconnect`](Self::disconnect), [`sessions`](Self::sessions), [`subscribe`](Self::subscribe), [`ping`](Self::ping), [`identify`](Self::identify) |
/// | inspect this node | [`name`](Self::name), [`id`](Self::id), [`local_addr`](Self::local_addr), [`config`](Self::config), [`health`](Self::health), [`stats`](Self::stats) |
/// | change cookies and certificates | [`trust`](Self::trust) |
/// | write a library on top of a node | [`downgrade`](Self::downgrade), [`extension`](Self::extension), [`lease_clock`](Self::lease_clock) |
#[cfg_attr(
    feature = "guests",
    doc = " | connect devices that you do not trust | [`gate`](Self::gate), [`guest`](Self::guest), [`set_credential`](Self::set_credential) |"
)]
#[cfg_attr(
    feature = "tunnel",
    doc = " | accept tunnels through HTTP | [`serve_tunnel`](Self::serve_tunnel), [`tunnel_addr`](Self::tunnel_addr) |"
)]
///
/// Use [`Node::shutdown`] to stop a node gracefully. Dropping the last clone runs only the last phase of a shutdown: it
/// closes the connections without waiting, so running calls fail.
///
/// Mailboxes and addresses do not keep a node running. A service or an actor that stores a `Node` does, until the
/// shutdown, so store the result of [`Node::downgrade`] there instead.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), distribute::Error> {
/// use distribute::{Cookie, Node};
///
/// let cookie = Cookie::generate();
/// let one = Node::member("one@127.0.0.1:0", cookie.clone()).start().await?;
/// let two = Node::member("two@127.0.0.1:0", cookie).join(one.name()).start().await?;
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
    hooks: DrainHooks,
    /// Values of [`Node::extension`], each of another type.
    extensions: Mutex<Vec<Extension>>,
}

type Extension = Arc<dyn Any + Send + Sync>;

impl Drop for Guard {
    fn drop(&mut self) {
        self.shared.stop_now();
    }
}

impl Node {
    pub(crate) fn new(shared: Arc<Shared>, name: NodeName, address: SocketAddr, joins: Arc<Joins>) -> Self {
        spawn_boxed(super::readiness::warn_until_ready(shared.clone(), joins.clone()));
        let hooks = DrainHooks::new();
        let extensions = Mutex::default();
        Self { guard: Arc::new(Guard { shared, name, address, joins, hooks, extensions }) }
    }

    /// Returns the name of the node. If it was started with port 0, the name contains the actual port.
    pub fn name(&self) -> &NodeName {
        &self.guard.name
    }

    /// Returns the name and generation of the node.
    pub fn id(&self) -> NodeId {
        self.guard.shared.id()
    }

    /// Returns the local address of the QUIC endpoint at the start. An [outbound-only](crate::node::NodeBuilder::outbound_only)
    /// node may change it later.
    pub fn local_addr(&self) -> SocketAddr {
        self.guard.address
    }

    /// Waits until this node is ready: it has the names and groups of the cluster, or has bootstrapped a new one.
    ///
    /// Before that, [`Registry`](crate::registry::Registry) returns only the names received so far, and registrations fail
    /// with [`NotReady`](crate::error::RegistryError::NotReady). Broadcasts and gathers wait. A node without seeds is ready
    /// at once. A node that joins a cluster is ready when it has received all names and groups from a ready member. If all
    /// nodes start at once, [`NodeBuilder::bootstrap_expect`](crate::node::NodeBuilder::bootstrap_expect) determines which
    /// of them bootstraps the cluster. A ready member stays ready. A guest is ready only while it is connected to a gate.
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
    /// let shop = Node::member("shop@127.0.0.1:0", cookie.clone()).start().await?;
    /// let node = Node::member("desk@127.0.0.1:0", cookie).join(shop.name()).start().await?;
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
        outline(cooperative(async move { shared.ready().await }))
    }

    /// Returns whether this node is ready: see [`ready`](Self::ready).
    ///
    /// For the readiness check of a platform, use [`is_serving`](Self::is_serving).
    pub fn is_ready(&self) -> bool {
        self.guard.shared.is_ready()
    }

    /// Returns whether a platform should count this node as working. Use it for readiness checks, so that an update stops the
    /// next node only when this one can take over.
    ///
    /// It is true if the node is [ready](Self::ready), and has begun neither a [drain](Self::drain) nor a shutdown. With the
    /// replicated store of `distribute-entities`, it is also false from the start of `open` until that succeeds, and while the
    /// voter of this node has failed or has no quorum. The node knows of no store before `open`, so **do not respond to checks
    /// earlier**.
    ///
    /// In Kubernetes, the headless service needs `publishNotReadyAddresses`: see [`Dns`](crate::discovery::Dns).
    pub fn is_serving(&self) -> bool {
        let shared = &self.guard.shared;
        let has_impediment = Arc::strong_count(&shared.impediments) > 1;
        shared.is_ready() && !shared.lifecycle.has_reached(Phase::Prepare) && !has_impediment
    }

    /// Shuts the node down gracefully: it finishes its running work, hands over to the nodes that stay, and leaves the
    /// cluster.
    ///
    /// With the default settings, **a shutdown takes at most 13 s**, and one lease more if a leader hangs. If your
    /// handlers or jobs need longer, raise [`Config::shutdown_timeout`](crate::Config::shutdown_timeout). If the
    /// process ends without a shutdown, its running calls fail, and the other members declare the node dead.
    ///
    /// # Phases
    /// A shutdown has six phases, and each of them can still use the parts of the node that stop in a later one. A
    /// phase ends as soon as its work is done, so the times below are only limits. They apply to the default settings.
    /// Hosts, workers and outboxes belong to the crate `distribute-entities`, publishers to `distribute-feeds`, and
    /// gates to the feature `guests`.
    ///
    /// 1. **Prepare, for up to 5 s.** The hooks of [`before_drain`](Self::before_drain) run. Workers take no more jobs,
    ///    and get 4 s to finish the ones that they have. Entities and then queues move to the hosts that stay.
    ///    Everything else works as usual. Afterwards the node resigns its leaderships. It first waits until their
    ///    holders have dropped each [`Leadership`](crate::election::Leadership), but at most for
    ///    [`ElectionConfig::lease_duration`](crate::config::ElectionConfig::lease_duration).
    /// 2. **Finish, for up to 5 s.** The node withdraws the names and group memberships of all mailboxes. It rejects
    ///    new calls to methods, and calls of other nodes to actors, with
    ///    [`ShuttingDown`](crate::error::CallError::ShuttingDown). It waits for running handlers, and until each actor
    ///    has handled the messages that have arrived. Gates stop, except for their feeds. If this node is the last host
    ///    of entities, it runs no more timers, and serves only itself and the hosts that are stopping too.
    /// 3. **Stop the actors, for up to 8 s.** Each [`Supervisor`](crate::actor::Supervisor) stops its children. The
    ///    other actors that implement [`stopping`](crate::Actor::stopping) begin to stop in the reverse order of their
    ///    starts, each as soon as the hook of the previous one waits. So a hook can use the actors that have started
    ///    earlier, until it first waits for anything but their replies. The supervisors have their turn in the place of the
    ///    last child that has started.
    /// 4. **Hand over, for up to 5 s.** Outboxes forward their messages to the queues that they can reach, and the
    ///    hosts of entities leave.
    /// 5. **Flush, until 12 s after the start.** Publishers wait for their subscribers, and the host of queues leaves.
    ///    If the node serves a store, it waits for the hosts that are stopping too.
    /// 6. **Close, for up to 3 s.** The node leaves the cluster, like
    ///    [`Membership::leave`](crate::membership::Membership::leave). Calls of other nodes that a mailbox has not read
    ///    fail with `ShuttingDown`. Peers get time to read the messages that were accepted for them, but messages
    ///    without a connection are dropped. The node closes its connections and its socket, and drops its handlers and
    ///    stores. Calls and streams that are still open fail with
    ///    [`Disconnected`](crate::error::CallError::Disconnected). The remaining actors end after they have handled
    ///    their messages.
    ///
    /// # Time limits
    /// A node has one shutdown. The first call sets its deadline, and later calls only wait for it, regardless of their
    /// timeouts. That also applies to a [`drain`](Self::drain) that starts during the shutdown.
    ///
    /// If a drain is already running, a shutdown without a timeout of its own first waits for the work of that drain, and then gets its usual
    /// time. A shutdown with a timeout cuts the drain.
    ///
    /// The first two phases share the timeout of the operation, which by default is `shutdown_timeout`. The node
    /// accepts calls until phase 2, so that phase always gets `shutdown_timeout`, or the whole timeout if that is
    /// shorter.
    ///
    /// The later phases have less time if earlier ones were slow, but each of them always has some. If all earlier
    /// phases hang, phase 3 still gets 1.3 s, phase 4 gets 0.4 s, phase 5 gets 0.2 s, and phase 6 gets 1 s. The limits
    /// of the first five phases are proportional to `shutdown_timeout`. The log names the work that has not ended in
    /// time.
    ///
    /// # During the shutdown
    /// An actor can await this method. The node then waits neither for that actor, nor for other actors that wait for
    /// it. Hooks and handlers of methods stop waiting for it: their calls fail, as do their sends to its full mailbox.
    /// A handler or a job should spawn the shutdown instead, because the node and a running drain would wait for it until their timeouts.
    ///
    /// Other nodes see the names and memberships end with
    /// [`NameChangeReason::NodeLeft`](crate::registry::NameChangeReason::NodeLeft) and
    /// [`LeaveReason::NodeLeft`](crate::groups::LeaveReason::NodeLeft). A name is free as soon as it is withdrawn, so a
    /// successor may own it while handlers still run here. Until the node leaves the cluster, it accepts messages, and
    /// handlers can send, call and connect. Handlers and actors also reach the methods of this node, and its withdrawn
    /// names and groups unless another node has them.
    ///
    /// A task that a handler or an actor spawns does not have this privilege, so its calls to the methods of this node
    /// are rejected from phase 2 on. From that phase on, the node also registers no names, and joins no groups or
    /// elections.
    ///
    /// # After the shutdown
    /// Sends and calls fail, mailboxes end once they are read, and the port is free. If the runtime of the node has
    /// ended, the node has stopped too, and this function returns at once.
    ///
    /// # Example
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), distribute::Error> {
    /// # use distribute::{Cookie, Node};
    /// # let node = Node::member("shop@127.0.0.1:0", Cookie::generate()).start().await?;
    /// # if false {
    /// distribute::node::stop_signal()?.await;
    /// # }
    /// node.shutdown().await;
    /// # Ok(()) }
    /// ```
    ///
    /// # Cancel safety
    /// If the operation is dropped after the first poll, the shutdown continues in the background. If no other call
    /// waits for it, phase 2 does not wait for running handlers. All hooks and all other phases still run.
    pub fn shutdown(&self) -> Operation<()> {
        let node = self.clone();
        Operation::with_choice(self.guard.shared.config.shutdown_timeout, move |timeout, has_own_timeout| async move {
            let Guard { shared, hooks, .. } = &*node.guard;
            let _exempt = shared.mailboxes.exempt_own_actor();
            hooks.exempt_own_hook();
            shared.lifecycle.is_shutdown_requested.store(true, Ordering::SeqCst);
            let waits_for_drain = !has_own_timeout && !shared.lifecycle.is_shutting_down();
            if waits_for_drain && let Some(time) = shared.lifecycle.running_drain() {
                // The shutdown also follows the drain if this future is dropped.
                let shutdown = node.shutdown().timeout(timeout);
                let own = node.clone();
                let follow = async move {
                    own.follow_drain(time).await;
                    shutdown.await;
                };
                shared.in_runtime(|| spawn_boxed(follow));
                node.follow_drain(time).await;
            }
            let deadline = now() + timeout;
            shared.shut_down(deadline, node.clone().run_shutdown(deadline)).await;
        })
    }

    async fn follow_drain(&self, time: DrainTime) {
        let Guard { shared, hooks, .. } = &*self.guard;
        shared.follow_drain(hooks.run(shared, time.deadline), time).await;
    }

    /// Owns a handle, because the drop of the last one would skip the remaining phases.
    async fn run_shutdown(self, deadline: Instant) {
        let Guard { shared, hooks, .. } = &*self.guard;
        shared.run_shutdown(hooks.run(shared, deadline)).await;
    }

    /// Runs the phases 1, 2, 4 and 5 of a [`shutdown`](Self::shutdown): runs the hooks, resigns leaderships, withdraws names
    /// and group memberships, rejects registrations and new calls to methods, waits for running work, and hands over.
    ///
    /// Returns the number of handlers, actors and jobs that have not ended in time, or that a shutdown has cut. The default
    /// timeout is [`Config::shutdown_timeout`](crate::Config::shutdown_timeout). It applies as in `shutdown`.
    /// Beside a longer drain, one without a timeout of its own takes that deadline, and one with a timeout cuts the other.
    ///
    /// The node remains a member and keeps its connections. Its mailboxes and actors accept messages and calls to their
    /// addresses. Draining cannot be undone; the node can only be shut down afterwards. Use it if your process has work
    /// to do between the last call and the shutdown.
    ///
    /// Publishers end during the drain, and hosts of entities and queues save and leave, so the process may exit
    /// afterwards. The [`stopping`](crate::Actor::stopping) hooks of actors run only in the later shutdown. If such a
    /// hook needs a host and the cluster has no other one, the host of this node returns for it. That host serves only
    /// its own node and other such hosts, and hands over as soon as another host appears.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), distribute::Error> {
    /// use distribute::error::CallError;
    /// use distribute::{Cookie, Method, Node};
    ///
    /// const DOUBLE: Method<u64, u64> = Method::new("double");
    ///
    /// let node = Node::member("here@127.0.0.1:0", Cookie::generate()).start().await?;
    /// node.handle(DOUBLE, |n| async move { 2 * n })?;
    /// assert_eq!(node.drain().await, 0);
    /// assert_eq!(node.call(node.name(), DOUBLE, 4).await, Err(CallError::ShuttingDown));
    /// node.shutdown().await;
    /// # Ok(()) }
    /// ```
    ///
    /// # Cancel safety
    /// If the operation is dropped, it no longer waits for handlers. Running hooks continue, withdrawn names and
    /// memberships stay withdrawn, and new calls may be rejected. The next drain or shutdown completes the phases.
    pub fn drain(&self) -> Operation<usize> {
        let node = self.clone();
        Operation::with_choice(self.guard.shared.config.shutdown_timeout, move |timeout, has_own_timeout| async move {
            let Guard { shared, hooks, .. } = &*node.guard;
            let own = DrainTime::from_now(timeout);
            let longer = shared.lifecycle.running_drain().filter(|running| running.deadline > own.deadline);
            let time = if has_own_timeout { own } else { longer.unwrap_or(own) };
            let _running = shared.lifecycle.begin_drain(time);
            let _exempt = shared.mailboxes.exempt_own_actor();
            shared.drain(hooks.run(shared, time.deadline), time).await
        })
    }

    /// Adds a hook that runs at the start of the first [`shutdown`](Self::shutdown) or [`drain`](Self::drain), also that
    /// of the command `distribute drain`. Use it to hand state over to other nodes.
    ///
    /// While the hook runs, the node works as usual: it has its names, groups and leaderships, and makes and serves
    /// calls. The hook runs once, in its own task. Several hooks run concurrently. They do not run if the last `Node` is
    /// dropped without a shutdown.
    ///
    /// The hook is cancelled at the timeout of the operation, and at the latest after
    /// [`Config::shutdown_timeout`](crate::Config::shutdown_timeout). Running handlers then get the same time again. A
    /// cancellation or a panic is logged, and the drain continues. A `shutdown` or `drain` in the hook's own task
    /// does not wait for that hook.
    ///
    /// The hook receives the node as its argument. A hook that captures a `Node` keeps the node running until the
    /// shutdown.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), distribute::Error> {
    /// use distribute::{Cookie, Node};
    ///
    /// let cookie = Cookie::generate();
    /// let old = Node::member("old@127.0.0.1:0", cookie.clone()).start().await?;
    /// let new = Node::member("new@127.0.0.1:0", cookie).start().await?;
    /// let mut states = new.mailbox::<String>();
    /// let successor = states.address();
    /// old.before_drain(move |node| async move {
    ///     let _ = successor.bind(&node).send("the state".into()).await;
    /// })?;
    /// old.shutdown().await;
    /// assert_eq!(states.recv().await.as_deref(), Some("the state"));
    /// # new.shutdown().await;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`RegistryError::Shutdown`] if a drain has begun, or the node has stopped. The hook does not run then.
    #[doc(alias = "on_shutdown")]
    #[doc(alias = "preStop")]
    pub fn before_drain<F>(&self, hook: impl FnOnce(Self) -> F + Send + 'static) -> Result<(), RegistryError>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let node = self.downgrade();
        let hook = Box::pin(async move {
            if let Some(node) = node.upgrade() {
                hook(node).await;
            }
        });
        let is_added = !self.guard.shared.is_stopping() && self.guard.hooks.add(hook);
        if is_added { Ok(()) } else { Err(RegistryError::Shutdown) }
    }

    /// Returns a handle that does not keep the node running. Use it for state inside the node, such as handlers and
    /// actors: with a [`Node`] they would keep the node running, and the node would keep them.
    pub fn downgrade(&self) -> WeakNode {
        WeakNode(Arc::downgrade(&self.guard))
    }

    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.guard.shared
    }

    pub(super) fn extensions(&self) -> &Mutex<Vec<Extension>> {
        &self.guard.extensions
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
