//! Parts of a node for libraries that build on it.

use crate::api::message::loss::Loss;
use crate::api::message::reading::cause;
use crate::error::CodecError;
use std::any::Any;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use crate::api::node::handle::{Node, WeakNode};
use crate::config::{Config, Role};
use crate::id::NodeId;
use crate::shared::backoff::{Backoff, BackoffPolicy};
use crate::shared::lifecycle::{Duty, Phase};
use crate::shared::{Shared, StallReport};
use crate::transport::path::grade::Grade;
use crate::util::clock::Clock;
use crate::util::sync::lock;
use crate::wire::Purpose;

impl Node {
    /// Returns the settings with which the node was started.
    pub fn config(&self) -> &Config {
        &self.shared().config
    }

    /// Returns the clock with which the node measures leases.
    pub fn lease_clock(&self) -> LeaseClock {
        LeaseClock(self.shared().leaders.clock)
    }

    /// Returns the value of the type `T` that belongs to this node, and creates it at the first use. A library keeps its
    /// state for each node here, in a private type.
    ///
    /// If threads create the value at the same time, all get the first one. It is released with the last `Node`, so it
    /// must not contain a `Node`: use [`downgrade`](Self::downgrade).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), distribute::Error> {
    /// use distribute::{Cookie, Node};
    ///
    /// struct Zone(&'static str);
    ///
    /// let node = Node::member("here@127.0.0.1:0", Cookie::generate()).start().await?;
    /// assert_eq!(node.extension(|| Zone("north")).0, "north");
    /// assert_eq!(node.clone().extension(|| Zone("south")).0, "north");
    /// # node.shutdown().await;
    /// # Ok(()) }
    /// ```
    pub fn extension<T: Any + Send + Sync>(&self, create: impl FnOnce() -> T) -> Arc<T> {
        let find = |all: &[Arc<dyn Any + Send + Sync>]| -> Option<Arc<T>> {
            all.iter().find(|value| value.is::<T>())?.clone().downcast().ok()
        };
        if let Some(known) = find(&lock(self.extensions())) {
            return known;
        }
        // Without the lock, because the function may use other extensions.
        let created = Arc::new(create());
        let mut all = lock(self.extensions());
        find(&all).unwrap_or_else(|| {
            all.push(created.clone());
            created.clone()
        })
    }
}

/// The clock for leases, see [`Node::lease_clock`].
///
/// It cannot be set. On Linux and Android it continues while the machine sleeps, unlike `Instant`. On an in-memory
/// network it follows tokio's clock.
#[derive(Clone, Copy, Debug)]
pub struct LeaseClock(Clock);

impl LeaseClock {
    /// Returns the time since an arbitrary start. Only differences between the values of one node have a meaning.
    pub fn now(&self) -> Duration {
        self.0.now()
    }

    /// Returns whether the node is on an in-memory network.
    #[doc(hidden)]
    pub fn is_virtual(&self) -> bool {
        matches!(self.0, Clock::Tokio(_))
    }
}

impl Backoff {
    /// Creates a backoff with a seed from the node, so that a simulation repeats its delays.
    pub fn new(node: &Node, policy: BackoffPolicy) -> Self {
        Self::with_seed(node.shared().choices.seed(), policy)
    }

    /// Like [`new`](Self::new). The seed is fixed if the node was dropped.
    pub fn of_weak(node: &WeakNode, policy: BackoffPolicy) -> Self {
        node.upgrade().map_or_else(|| Self::with_seed(0, policy), |node| Self::new(&node, policy))
    }
}

/// Lets a phase of the shutdown wait for work of another crate. Returns `None` if the phase has begun.
#[doc(hidden)]
pub fn add_duty(node: &Node, phase: Phase, subject: &str) -> Option<Duty> {
    node.shared().add_duty(phase, subject.to_owned())
}

/// Returns whether a shutdown repeats the last phases of an earlier drain, for the hooks of the actors.
#[doc(hidden)]
pub fn is_reopened(node: &Node) -> bool {
    node.shared().lifecycle.is_reopened()
}

/// An issue in the health of a node, until it is dropped.
#[doc(hidden)]
#[derive(Debug)]
pub struct Stall {
    _report: Arc<StallReport>,
}

impl Stall {
    pub(crate) fn new(node: &Shared, subject: &str, reason: &str, is_outage: bool) -> Self {
        let report = Arc::new(StallReport { subject: subject.to_owned(), reason: reason.to_owned(), is_outage });
        let mut stalls = lock(&node.stalls);
        stalls.retain(|stall| stall.strong_count() > 0);
        stalls.push(Arc::downgrade(&report));
        Self { _report: report }
    }
}

/// Adds [`HealthIssue::Stalled`](crate::membership::HealthIssue::Stalled) to the health.
#[doc(hidden)]
pub fn report_stall(node: &Node, subject: &str, reason: &str) -> Stall {
    report_stall_or_outage(node, subject, reason, false)
}

/// Like [`report_stall`], for a part that may have an outage.
#[doc(hidden)]
pub fn report_stall_or_outage(node: &Node, subject: &str, reason: &str, is_outage: bool) -> Stall {
    Stall::new(node.shared(), subject, reason, is_outage)
}

/// Keeps [`Node::is_serving`] false until it is dropped.
#[doc(hidden)]
#[derive(Debug)]
pub struct Impediment {
    _count: Arc<()>,
}

impl Impediment {
    /// Adds one to a node.
    pub fn new(node: &Node) -> Self {
        Self { _count: node.shared().impediments.clone() }
    }
}

/// Adds a warning of another crate to the events that inspection shows.
#[doc(hidden)]
pub fn remember_warning(node: &Node, message: &str, subject: &str, detail: &str) {
    node.shared().event_log.remember(true, message, &subject, &detail);
}

/// Adds a value that this build cannot read to the health.
#[doc(hidden)]
pub fn report_undecodable(node: &Node, subject: &dyn Display, error: &CodecError) {
    node.shared().record_type_fault(subject, &mut || cause(error));
}

/// Adds a value that this build must not write again to the health.
#[doc(hidden)]
pub fn report_loss(node: &Node, subject: &dyn Display, loss: &Loss) {
    node.shared().type_faults.record(subject, true, &mut || loss.to_string());
}

/// Sets the names that the statistics of a served method have for its request and its response.
#[doc(hidden)]
pub fn set_type_names(node: &Node, method: &str, names: [&'static str; 2]) {
    node.shared().methods.set_type_names(method, names);
}

/// Returns whether a node is hidden, so that it has no groups of others.
#[doc(hidden)]
pub fn is_hidden(node: &Node) -> bool {
    node.shared().purpose == Purpose::Hidden
}

/// Returns the runtime in which a node was started.
#[doc(hidden)]
pub fn runtime(node: &Node) -> &tokio::runtime::Handle {
    &node.shared().runtime
}

/// Returns the size in bytes that both nodes accept, or `None` without a session.
#[doc(hidden)]
pub fn max_message_size(node: &Node, peer: &crate::id::NodeName) -> Option<usize> {
    Some(node.shared().session(peer)?.max_message.min(node.config().max_message_size))
}

/// Returns the round-trip time to a peer, or zero without a connection.
#[doc(hidden)]
pub fn round_trip(node: &Node, peer: &NodeId) -> Duration {
    node.shared().session(peer.name()).map_or(Duration::ZERO, |session| session.rtt())
}

/// Returns the time since a peer has last acknowledged a packet, or `None` without a connection.
#[doc(hidden)]
pub fn silence(node: &Node, peer: &NodeId) -> Option<Duration> {
    node.shared().silence(peer)
}

/// Returns whether the connection to a peer has the grade [`Grade::Silent`].
#[doc(hidden)]
pub fn is_silent(node: &Node, peer: &NodeId, now: tokio::time::Instant) -> bool {
    let connection = node.shared().session(peer.name()).and_then(|session| session.connection());
    connection.is_some_and(|connection| connection.transport().is_silent(now.into_std()))
}

/// Returns the time without an acknowledgement after which a peer has a grade.
#[doc(hidden)]
pub fn response_time(node: &Node, peer: &NodeId, grade: Grade) -> Duration {
    grade.after(round_trip(node, peer))
}

/// Pings a peer, and returns whether it acknowledges any packet within the limit. The future does not keep the node running.
#[doc(hidden)]
pub fn responds(node: &Node, peer: NodeId, limit: Duration) -> impl Future<Output = bool> + Send + use<> {
    let shared = node.shared().clone();
    async move { shared.responds(&peer, limit).await }
}

/// Returns whether a member has left, was superseded, or has died with a closed port. Other dead members may still run.
#[doc(hidden)]
pub fn has_ended(node: &Node, member: &NodeId) -> bool {
    node.shared().members.has_ended(member)
}

/// Returns whether a node is a guest.
#[doc(hidden)]
pub fn is_guest(node: &Node) -> bool {
    node.config().role == Role::Guest
}

/// Returns the text of an encoder's error without the part that may quote the value.
pub fn encoder_cause(error: &CodecError) -> String {
    error.without_values()
}
