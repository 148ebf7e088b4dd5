//! Methods of [`Node`] that lead to the other modules.

use tokio::task::coop::cooperative;

use crate::api::discovery::JoinReport;
use crate::api::election::{Election, Voters};
use crate::api::gossip::Gossip;
use crate::api::groups::Groups;
use crate::api::membership::Membership;
use crate::api::membership::health::{self, Health};
use crate::api::message::mailbox::Mailbox;
use crate::api::message::types::Message;
use crate::api::monitor::{Monitor, MonitorTarget};
use crate::api::node::handle::Node;
use crate::api::node::operation::Operation;
use crate::api::outline::{Outlined, outline};
use crate::api::partial_timeout::collect_timeout;
use crate::api::registry::Registry;
use crate::api::stats::{self, NodeStats};
use crate::api::trust::Trust;
use crate::error::ElectionError;

impl Node {
    /// Opens a mailbox for messages of one type.
    #[doc(alias = "spawn")]
    pub fn mailbox<M: Message>(&self) -> Mailbox<M> {
        Mailbox::open(self.shared())
    }

    /// Monitors a mailbox, a node or the owner of a name. The returned future resolves when the target has ended or is
    /// unreachable.
    ///
    /// Monitoring starts when this function returns, not when the future is first polled. Dropping the future stops it.
    /// See [`Monitor`] for the guarantees. To receive the notification in a mailbox, in order with the target's
    /// messages, use [`Mailbox::monitor`].
    #[doc(alias = "link")]
    pub fn monitor(&self, target: impl Into<MonitorTarget>) -> Monitor {
        Monitor::begin(self.shared(), target.into(), false)
    }

    /// Monitors a target like [`monitor`](Self::monitor), but continues when a session ends, until the target is known
    /// to have ended. [`DownReason::Disconnected`](crate::monitor::DownReason::Disconnected) is reported only if this
    /// node stops, or if it has no information about the target's node.
    ///
    /// While there is no session, the node is dialled every second. The end of a mailbox is reported once there is a
    /// session again, and the death of a member as soon as the other members agree on it.
    pub fn monitor_until_dead(&self, target: impl Into<MonitorTarget>) -> Monitor {
        Monitor::begin(self.shared(), target.into(), true)
    }

    /// Returns the API for the membership list of the cluster.
    #[doc(alias = "nodes")]
    pub fn membership(&self) -> Membership {
        Membership::new(self.shared())
    }

    /// Returns the API for groups of mailboxes.
    #[doc(alias = "pg")]
    pub fn groups(&self) -> Groups {
        Groups::new(self.shared())
    }

    /// Returns the API for distributing small values to all live nodes.
    pub fn gossip(&self) -> Gossip {
        Gossip::new(self.shared())
    }

    /// Returns the API for changing credentials and trusted peers while the node runs.
    pub fn trust(&self) -> Trust {
        Trust::new(self.shared())
    }

    /// Returns the health of the node and its view of the cluster, with all issues.
    ///
    /// Reads local state and sends nothing. Suspicions are common on networks that lose packets, and are mostly refuted
    /// within seconds. Do not restart a process because it is [`Health::Degraded`].
    pub fn health(&self) -> Health {
        health::health(self.shared())
    }

    /// Returns the counters and gauges of the node. The cost grows with the number of sessions and mailboxes; it does
    /// not wait.
    pub fn stats(&self) -> NodeStats {
        stats::node_stats(self.shared())
    }

    /// Returns the API for names of mailboxes.
    #[doc(alias = "global")]
    #[doc(alias = "whereis")]
    pub fn registry(&self) -> Registry {
        Registry::new(self.shared())
    }

    /// Joins an election: as a voter if this node is one of the voters, else as an observer of the leader.
    ///
    /// All nodes must pass the same name and the same voters; [`Election`] describes the rules. A voter votes until its
    /// node stops, even if all handles are dropped. A second call with the same voters returns another handle. A call
    /// with a later version of the voters restarts the election on this node: the node resigns if it leads, and handles
    /// of the earlier version end.
    ///
    /// The vote of this node is read from disk on a blocking thread.
    ///
    /// # Errors
    /// [`ElectionError`] if the voters are invalid or cannot follow the earlier ones, if a voter has no directory for
    /// its votes, or if its votes cannot be read. The node does not join the election then.
    ///
    /// # Cancel safety
    /// If the future is dropped after the first poll, the operation continues in the background.
    #[doc(alias = "leader_election")]
    pub fn election(
        &self,
        name: impl Into<String>,
        voters: Voters,
    ) -> impl Future<Output = Result<Election, ElectionError>> + Send + 'static {
        self.open_election(name.into(), voters)
    }

    fn open_election(&self, name: String, voters: Voters) -> Outlined<'static, Result<Election, ElectionError>> {
        let shared = self.shared().clone();
        outline(cooperative(async move { Election::open(&shared, name, voters).await }))
    }

    /// Waits until each seed was tried once, and reports the results. At the timeout, unfinished seeds are
    /// [`Pending`](crate::discovery::JoinResult::Pending). The default timeout is a tenth above
    /// [`Config::connect_timeout`](crate::Config::connect_timeout), so that a dial can fail first. In a handler, the wait ends shortly before the
    /// deadline of the handler's call, like a [gather](crate::groups::Gather::timeout).
    ///
    /// The start of a node does not wait for other nodes. Use this method to find out which seeds responded and why
    /// others failed, for example because of a wrong cookie or an unreachable host. Later calls return the latest
    /// results. Without seeds, the report is empty and returned immediately. To wait until the node belongs to the
    /// cluster, use [`Node::ready`].
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), distribute::Error> {
    /// use distribute::{Cookie, Node};
    ///
    /// let cookie = Cookie::generate();
    /// let one = Node::member("one@127.0.0.1:0", cookie.clone()).start().await?;
    /// let two = Node::member("two@127.0.0.1:0", cookie).join(one.name()).join("three@127.0.0.1:1").start().await?;
    /// let report = two.join_report().await;
    /// assert_eq!(report.connected().map(|(node, _)| node).collect::<Vec<_>>(), [one.name()]);
    /// for (seed, error) in report.failed() {
    ///     println!("cannot reach {seed:?}: {error}");
    /// }
    /// # two.shutdown().await;
    /// # one.shutdown().await;
    /// # Ok(()) }
    /// ```
    pub fn join_report(&self) -> Operation<JoinReport> {
        let shared = self.shared().clone();
        let joins = self.joins().clone();
        Operation::new(shared.config.connect_timeout * 11 / 10, move |timeout| async move {
            let timeout = collect_timeout(&shared, timeout);
            let tried = async {
                tokio::select! {
                    biased;
                    () = joins.wait_tried() => {}
                    () = shared.stopped() => {}
                }
            };
            let _ = shared.in_runtime(|| tokio::time::timeout(timeout, tried)).await;
            joins.report()
        })
    }
}
