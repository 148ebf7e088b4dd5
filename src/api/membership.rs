//! Membership of the cluster: the public view of its members.

pub(crate) mod health;
mod ping;

use std::mem::DropGuard;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::coop::cooperative;
use tokio::time::timeout;

use crate::api::node::operation::Operation;
use crate::api::outline::outline;
use crate::api::partial_timeout::collect_timeout;
use crate::error::{ConnectError, SendError};
use crate::id::{NodeId, NodeName};
use crate::proto::membership::{self, Member};
use crate::shared::Shared;
use crate::shared::commands::MemberCommand;
use crate::views::members::{MemberEvent, MemberView};
use crate::views::subscription::Subscription;

/// Maximum size of a member's metadata, in bytes.
pub const MAX_MEMBER_METADATA_SIZE: usize = membership::MAX_MEMBER_METADATA_SIZE;

/// Time limit for notifying the members when this node leaves.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);

/// The members of the cluster, as seen by one node. Cheap to clone.
///
/// A node that reaches one member discovers all others, without a session with each. Each node probes another member in
/// every [`MembershipConfig::probe_interval`](crate::config::MembershipConfig::probe_interval), and updates spread by
/// gossip, with the SWIM protocol and its Lifeguard extensions. Each node has its own view, which may lag behind the
/// others by some gossip intervals and differs from theirs during a partition. All queries are answered from memory.
///
/// A member is one *generation* of a node. A [session](crate::Node::sessions) is an association with a member. Members
/// without a session are normal, and a session can end while the member is alive.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), distribute::Error> {
/// use distribute::{Cookie, Node};
///
/// let cookie = Cookie::generate();
/// let one = Node::member("one@127.0.0.1:0", cookie.clone()).start().await?;
/// let two = Node::member("two@127.0.0.1:0", cookie).join(one.name()).start().await?;
///
/// assert_eq!(one.membership().wait_for_alive(2).await, Some(vec![one.id(), two.id()]));
/// assert_eq!(one.membership().nominal_leader(), Some(two.id()));
/// # two.shutdown().await;
/// # one.shutdown().await;
/// # Ok(()) }
/// ```
///
/// After the node has [left](Self::leave) or is shut down, the list of members is empty.
///
/// # Detection of killed processes
/// A member that stops responding is suspected first, and is declared dead at the end of the suspicion. In a small
/// cluster with the default settings, that is about 6 s after the failure. A probe also waits for the queue of a slow
/// path, which can add 1 to 4 s during a transfer.
///
/// A killed process is usually detected sooner, because its host responds to a datagram for a closed port with the ICMP
/// message "port unreachable". Nodes on Linux receive these reports for their own packets. The members then probe the
/// node, and declare it dead if it does not respond within
/// [`probe_timeout`](crate::config::MembershipConfig::probe_timeout). Its monitors fire and its names are free less
/// than a second after the kill, or after about 4 s with [`Config::wan`](crate::Config::wan).
///
/// To get such reports in an idle cluster too, each node checks the port of one other member four times per probe
/// interval. By default, this costs 132 bytes per second with IPv4, in a cluster of any size.
///
/// In these cases there is no report, so the node is dead only at the end of the suspicion:
/// - The machine or the network has failed, or the address has disappeared with its container.
/// - A firewall drops the ICMP messages, or the host quotes nothing of the UDP payload in them. Linux quotes enough.
/// - The node is outbound-only, or has joined so recently that the members are still connecting to it.
/// - The members that send packets to the node do not run on Linux.
///
/// By default, Linux sends a burst of six reports to each host, and then one per second, except on loopback. That is
/// enough for one killed node. If several nodes on one host are killed within six seconds, the packets to one of them
/// can use up the reports for the others. Their detection then takes longer, at worst until the end of the suspicion.
/// To prevent this, run `sysctl net.ipv4.icmp_ratelimit=0 net.ipv6.icmp.ratelimit=0` on such hosts.
///
/// A firewall that rejects all packets to a running node makes it look like a killed process, by default after 500 ms.
/// Let the firewall drop packets instead, for example while it reloads its rules.
///
/// # Clients that vanish
/// A client or an outbound-only node may end without a shutdown. It then remains a member until it is declared dead.
/// Such members hardly delay the detection of a failed server, because the servers also probe each other while one of
/// these members is suspected. With the default settings, a frozen server is declared dead within 10 s even while five
/// clients vanish per second.
///
/// # Large clusters
/// A cluster is *large* if more than 32 of its members can be dialled. This needs no setting. In a small cluster, each
/// node probes all members and stays connected to them. In a large one, it does so only with up to 16 *neighbours*, and
/// with the outbound-only members whose relay it is. The idle traffic and the number of connections of most nodes
/// therefore stay the same at any size.
///
/// A program can notice these differences in a large cluster:
/// - Connections to other members open on demand, and close after
///   [`Config::idle_timeout`](crate::Config::idle_timeout). [`Node::sessions`](crate::Node::sessions) therefore lists
///   only a few members.
/// - A change of a name or group travels from neighbour to neighbour, instead of directly to each member. The members
///   of a [scope](crate::node::NodeBuilder::scope) may not be neighbours, so some of them keep one more connection
///   within the scope.
/// - [`Register::everywhere`](crate::registry::Register::everywhere) still connects to all members, and a broadcast
///   connects to all nodes of its group.
/// - A node that leaves waits for up to 0.8 s, until several members that stay have confirmed its departure. Many nodes
///   can therefore shut down together without being declared dead.
///
/// ## Registrations in a large cluster
/// The members that decide on the registration of a name are its *arbiters*. In a small cluster, the members of a scope
/// share this work. If more than 32 of them are not clients, only five are arbiters, until 24 or fewer remain. A node
/// that joins a large cluster does not become an arbiter. If an arbiter ends, another member takes its place within
/// seconds, and registrations continue meanwhile.
///
/// Registrations are slower in two cases:
/// - If two arbiters end within [`grant_timeout`](crate::config::RegistryConfig::grant_timeout), some registrations
///   wait for up to that time, while the remaining arbiters ask each member for its names.
/// - The first registration in a new scope waits until one of its members has become an arbiter. With 1,000 members,
///   this takes up to 7 s.
#[derive(Clone, Debug)]
#[doc(alias = "memberlist")]
#[doc(alias = "serf")]
#[doc(alias = "swim")]
pub struct Membership {
    shared: Arc<Shared>,
}

impl Membership {
    pub(crate) fn new(shared: &Arc<Shared>) -> Self {
        Self { shared: shared.clone() }
    }

    /// Returns all known members, ordered by name. The list includes this node and, for
    /// [`MembershipConfig::dead_retention`](crate::config::MembershipConfig::dead_retention), members that died or
    /// left.
    pub fn members(&self) -> Vec<Member> {
        self.shared.members.snapshot()
    }

    /// Returns the member with this name, in its current generation.
    pub fn member(&self, name: &NodeName) -> Option<Member> {
        self.shared.members.member(name)
    }

    /// Returns the live members, ordered by name. The list includes this node and suspected members, but no member that
    /// was declared dead or has left.
    #[doc(alias = "nodes")]
    pub fn alive(&self) -> Vec<NodeId> {
        self.shared.members.live()
    }

    /// Returns the live member with the greatest name, which may be this node.
    ///
    /// This is a convention, not an election. Nodes with the same view return the same member, but while views differ,
    /// for example during a partition, two nodes may each consider themselves the leader. Use an
    /// [`Election`](crate::election::Election) for work that must not run twice.
    pub fn nominal_leader(&self) -> Option<NodeId> {
        self.shared.members.leader()
    }

    /// Returns whether more than half of `expected` members are alive. This node and suspected members count as alive.
    ///
    /// `expected` is the intended size of the cluster. During a partition, at most one side has a quorum, unless the
    /// cluster has more than `expected` members. Each side detects the partition only after some seconds.
    pub fn has_quorum(&self, expected: usize) -> bool {
        is_quorum(self.shared.members.live_count(), expected)
    }

    /// Subscribes to the members. The snapshot contains all known members, ordered by name.
    #[doc(alias = "nodeup")]
    #[doc(alias = "monitor_nodes")]
    pub fn subscribe(&self) -> Subscription<MemberEvent> {
        self.shared.members.subscribe()
    }

    /// Waits until at least `count` members are alive, including this node, and returns them ordered by name. Returns
    /// `None` at the timeout, and once the node has left or is shut down. By default there is no timeout.
    ///
    /// Use this for a service that must not start alone. The number of live members may drop again at any time.
    pub fn wait_for_alive(&self, count: usize) -> Operation<Option<Vec<NodeId>>> {
        self.wait_for(move |members| members.live_if_at_least(count))
    }

    /// Waits until the known members satisfy a condition, and returns them. Returns `None` at the timeout, and once the
    /// node has left or is shut down. By default there is no timeout.
    ///
    /// `condition` is called with all members, ordered by name: first immediately, then after changes. Several changes
    /// may be combined into one call. The closure may use this handle, but should not block.
    pub fn wait_until(
        &self,
        mut condition: impl FnMut(&[Member]) -> bool + Send + 'static,
    ) -> Operation<Option<Vec<Member>>> {
        self.wait_for(move |members| Some(members.snapshot()).filter(|members| condition(members)))
    }

    fn wait_for<T: Send + 'static>(
        &self,
        condition: impl FnMut(&MemberView) -> Option<T> + Send + 'static,
    ) -> Operation<Option<T>> {
        let shared = self.shared.clone();
        Operation::wait(&self.shared, None, async move { shared.members.wait_for(condition).await })
    }

    /// Replaces the metadata of this node, for example its role, zone or version. The maximum size is
    /// [`MAX_MEMBER_METADATA_SIZE`] bytes.
    ///
    /// Returns immediately. The metadata spreads by gossip and appears in [`Member::metadata`] on all members. After
    /// two changes in quick succession, some members may see only the later one.
    ///
    /// # Errors
    /// Returns a [`SendError`] and changes nothing.
    pub fn set_metadata(&self, metadata: impl Into<Bytes>) -> Result<(), SendError> {
        let metadata = metadata.into();
        SendError::check_size(metadata.len(), MAX_MEMBER_METADATA_SIZE)?;
        if self.shared.is_drained() || self.shared.members.is_closed() {
            return Err(SendError::Shutdown);
        }
        self.shared.command(MemberCommand::SetMetadata { metadata });
        Ok(())
    }

    /// Pings all other live members and returns the results, sorted by name. Members without a connection are dialled.
    ///
    /// The default timeout is [`Config::call_timeout`](crate::Config::call_timeout). At most 16 members are pinged at a
    /// time, and the time is divided among them, so that unresponsive members do not use up the time of others. Allow
    /// one second for every 16 members. In a handler, the pings end shortly before the deadline of the handler's call,
    /// like a [gather](crate::groups::Gather::timeout).
    ///
    /// # Cancel safety
    /// Connections that the operation has opened remain.
    pub fn ping_all(&self) -> Operation<Vec<(NodeId, Result<Duration, ConnectError>)>> {
        let shared = self.shared.clone();
        Operation::new(shared.config.call_timeout, move |timeout| async move {
            let timeout = collect_timeout(&shared, timeout);
            ping::ping_all(shared, timeout).await
        })
    }

    /// Leaves the cluster and ends all sessions. The other members list this node as
    /// [`Left`](crate::membership::MemberState::Left) at once, instead of declaring it dead later.
    ///
    /// Waits for at most one second until the members are notified. If the network fails during this time, the node may
    /// be declared dead instead. [`Node::shutdown`](crate::Node::shutdown) also leaves the cluster, so this function is
    /// only needed if the process continues without the cluster.
    ///
    /// A node cannot rejoin: start another node instead. After leaving, its list of members is empty, its membership
    /// events end, and it dials no other nodes. Sends and calls to other nodes fail as after a shutdown. Mailboxes and
    /// methods continue to work for callers on this node. A second call does nothing.
    ///
    /// # Cancel safety
    /// If the future is dropped after the first poll, the operation continues in the background.
    pub fn leave(&self) -> impl Future<Output = ()> + Send + 'static + use<> {
        let shared = self.shared.clone();
        outline(cooperative(async move {
            if shared.members.is_closed() {
                return;
            }
            let notified = shared.query(|done| MemberCommand::Leave { done });
            // Closes the list even if the future is dropped before the members are notified.
            let _close = DropGuard::new(&shared, |shared| shared.members.close());
            let _ = shared.in_runtime(|| timeout(LEAVE_TIMEOUT, notified)).await;
        }))
    }
}

fn is_quorum(live: usize, expected: usize) -> bool {
    live > expected / 2
}

#[cfg(all(test, feature = "sim"))]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::api::node::handle::Node;
    use crate::identity::Cookie;
    use crate::proto::membership::{MemberChange, MemberState};
    use crate::sim::Network;

    async fn node() -> Node {
        let host = Network::new(1).host([10, 0, 0, 1]);
        Node::member("a@10.0.0.1:4370", Cookie::generate()).network(&host).start().await.unwrap()
    }

    fn other(state: MemberState) -> Member {
        let id = NodeId::new("b@10.0.0.2:4370".parse().unwrap(), 1);
        let (metadata, addresses) = (Bytes::new(), Vec::new());
        Member { id, state, incarnation: 0, metadata, addresses, outbound_only: false, client: false }
    }

    #[test]
    fn quorum_is_more_than_half_of_expected_members() {
        let least = |expected| (0..10).find(|live| is_quorum(*live, expected)).unwrap();
        assert_eq!([1, 2, 3, 4, 5, 6, 7].map(least), [1, 2, 2, 3, 3, 4, 4]);
        assert!(!is_quorum(0, 0), "a node that has left has no quorum");
        assert!(!is_quorum(usize::MAX / 2, usize::MAX));
    }

    /// Both wait methods return only once the second member is alive.
    #[tokio::test(start_paused = true)]
    async fn wait_returns_when_enough_members_are_alive() {
        let node = node().await;
        let membership = node.membership();
        assert_eq!(membership.wait_for_alive(1).await, Some(vec![node.id()]));
        let waiting = [false, true].map(|by_condition| {
            let membership = membership.clone();
            tokio::spawn(async move {
                if by_condition {
                    let members = membership.wait_until(|members| members.len() > 1).await;
                    return members.map(|members| members.into_iter().map(|member| member.id).collect());
                }
                membership.wait_for_alive(2).await
            })
        });
        tokio::task::yield_now().await;
        assert!(waiting.iter().all(|waiting| !waiting.is_finished()));
        node.shared().members.apply(MemberChange::Joined(other(MemberState::Alive)));
        for waiting in waiting {
            assert_eq!(waiting.await.unwrap(), Some(vec![node.id(), other(MemberState::Alive).id]));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn departed_node_has_no_members() {
        let node = node().await;
        let membership = node.membership();
        node.shared().members.apply(MemberChange::Joined(other(MemberState::Alive)));
        let mut events = membership.subscribe();
        assert_matches!(events.next().await, Some(MemberEvent::Snapshot(members)) if members.len() == 2);
        let waiting = tokio::spawn({
            let membership = membership.clone();
            async move { membership.wait_for_alive(3).await }
        });
        node.membership().leave().await;
        let Some(MemberEvent::Change(MemberChange::Left(own))) = events.next().await else { panic!() };
        assert_eq!((own.id, events.next().await), (node.id(), None));
        assert_eq!(waiting.await.unwrap(), None);
        assert_eq!(
            (membership.alive(), membership.members(), membership.nominal_leader()),
            (Vec::new(), Vec::new(), None)
        );
        assert_eq!(membership.set_metadata("zone=b"), Err(SendError::Shutdown));
        node.membership().leave().await;
    }

    #[tokio::test(start_paused = true)]
    async fn metadata_over_512_bytes_is_rejected() {
        let node = node().await;
        assert_eq!(node.membership().set_metadata(vec![0; 512]), Ok(()));
        let error = SendError::TooLarge { size: 513, max: 512 };
        assert_eq!(node.membership().set_metadata(vec![0; 513]), Err(error));
        node.shutdown().await;
        assert_eq!(node.membership().set_metadata("zone=b"), Err(SendError::Shutdown));
    }
}
