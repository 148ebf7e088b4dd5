//! Health of a node and its view of the cluster.

use std::fmt;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::SystemTime;

use crate::control::trust::expires_soon;
use crate::error::ConnectError;
use crate::id::NodeId;
use crate::proto::membership::MemberState;
use crate::shared::path_faults::REPORT_TIME;
use crate::shared::type_faults::TypeFault;
use crate::shared::{Shared, StallReport};
use crate::util::sync::lock;
use crate::views::members::{HealthCheck, Unreachable};

/// Health of a node, judged by its view of the cluster. Returned by [`Node::health`](crate::Node::health).
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), distribute::Error> {
/// use distribute::membership::{Health, HealthIssue};
/// use distribute::{Cookie, Node};
///
/// let node = Node::member("here@127.0.0.1:0", Cookie::generate()).start().await?;
/// assert_eq!(node.health(), Health::Isolated(vec![HealthIssue::Alone]));
/// # node.shutdown().await;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Health {
    /// No issue is known.
    Healthy,
    /// Other members are alive, but there are issues.
    Degraded(Vec<HealthIssue>),
    /// No other member is alive in this node's view. It is the first or last node, or it is disconnected.
    Isolated(Vec<HealthIssue>),
}

impl Health {
    /// Returns whether no issue is known.
    pub fn is_healthy(&self) -> bool {
        *self == Self::Healthy
    }

    /// Returns the issues. Empty if the node is healthy.
    pub fn issues(&self) -> &[HealthIssue] {
        match self {
            Self::Healthy => &[],
            Self::Degraded(issues) | Self::Isolated(issues) => issues,
        }
    }
}

/// A reason for any state other than [`Health::Healthy`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum HealthIssue {
    /// No other member is alive. This is normal for the first node of a cluster. Otherwise check its seeds and its cookie.
    Alone,
    /// The node has left or is shut down.
    Left,
    /// These members are suspected, by this node or by others.
    Suspected(Vec<NodeId>),
    /// These members were declared dead within the last minute and have not returned. Members that left are not
    /// included.
    Died(Vec<NodeId>),
    /// These nodes are dead according to membership, but this node has sessions with them. After a partition, this
    /// usually resolves within one round trip. If it persists, the nodes do not respond to probes; check their logs.
    ConnectedButDead(Vec<NodeId>),
    /// This node's own probes fail too often, or other members suspect it. Its health score is at least half of
    /// [`MembershipConfig::max_health_score`](crate::config::MembershipConfig::max_health_score), rounded up. Usual
    /// causes are a lack of CPU time and a bad network.
    Unresponsive {
        /// The health score; 0 is best.
        score: u32,
    },
    /// This node's certificate or an intermediate one has expired, or expires soon: within a quarter of its lifetime,
    /// and within 14 days. See [`Trust`](crate::trust::Trust).
    CertificateExpires {
        /// End of its validity.
        at: SystemTime,
    },
    /// Within the last minute, a node found no room in the membership list of this node, or this node found none at its
    /// seed. See [`MembershipConfig::max_members`](crate::config::MembershipConfig::max_members).
    MemberListFull,
    /// This node has no room for some names or group memberships of other nodes. They are missing here, and such a name
    /// may be granted again. See [`RegistryConfig::max_entries`](crate::config::RegistryConfig::max_entries).
    RegistryFull,
    /// Other members cannot dial this node, neither by its name nor at an advertised address. Their calls need a relay
    /// unless this node has dialled them. The name may be the hostname or the private address of a container: see
    /// [`local_ip_toward`](crate::node::local_ip_toward).
    ///
    /// The node asks one connected member every 20 s, and reports the third failure in a row. The first success ends
    /// the issue, and the next check follows 10 minutes later. Outbound-only nodes do not take part. The check
    /// does not detect a closed port if the name has the IP address from which this node sends, as behind a firewall.
    ///
    /// To find such a port, run `distribute doctor` on another host. A node with this issue can still join its cluster
    /// and become ready, because it dials its seeds itself. About a minute after it has joined, it logs the warning
    /// `node not reachable under its name`.
    #[non_exhaustive]
    Unreachable {
        /// The member that tried last.
        peer: NodeId,
        /// Description of its failure.
        reason: &'static str,
    },
    /// This node is a guest without a session.
    #[non_exhaustive]
    NoGate {
        /// Error of the last attempt to connect, if one has failed.
        error: Option<ConnectError>,
    },
    /// This node is a gate whose list of revocations is missing, may be outdated, or has lost entries within ten minutes.
    #[non_exhaustive]
    Revocations {
        /// The cause.
        reason: String,
    },
    /// A part of this node cannot work and keeps trying, such as a host of entities that waits for its store. A replicated
    /// store also reports the faults of its voters in this way.
    #[non_exhaustive]
    Stalled {
        /// The part.
        subject: String,
        /// The cause.
        reason: String,
        /// Whether a replicated store serves no operation of this node. `distribute doctor` then fails.
        is_outage: bool,
    },
    /// This node cannot dial a member that accepts connections, so a third member relays their packets. Check the firewalls
    /// and routes between the two hosts. The issue ends with the relayed connection.
    #[non_exhaustive]
    Relayed {
        /// The member.
        peer: NodeId,
        /// Error of the last direct dial.
        error: ConnectError,
    },
    /// A direct dial of a live member, or any dial while this node is alone, has failed with
    /// [`ConnectError::CannotSend`] or [`ConnectError::WrongSource`]. The issue ends when the path works, or 10 minutes
    /// after the last attempt.
    #[non_exhaustive]
    PathFault {
        /// The node that was dialled, or `None` for a seed without a name.
        peer: Option<crate::id::NodeName>,
        /// The cause and its remedy.
        error: ConnectError,
    },
    /// This node has needed a connection to a member that is alive, but reaches it neither directly nor through a relay. A
    /// relay must have a direct path to both nodes. Check the firewalls and routes between the two hosts. The issue ends
    /// with the next connection, or a minute after the last attempt.
    #[non_exhaustive]
    NoPath {
        /// The member.
        peer: NodeId,
        /// Error of the last direct dial.
        error: ConnectError,
    },
    /// The member of this gate, or of the gate of this guest, is cut off from its cluster or from the host of a queue.
    /// Guests move to a better gate if there is one.
    GateCutOff,
    /// Within the last minute, a handshake of this node has failed with [`ConnectError::UnsupportedVersion`]. Other members may
    /// still list that peer as alive. Messages and calls cannot reach it, and registrations may time out.
    #[non_exhaustive]
    UnsupportedVersion {
        /// Address of the last such peer.
        address: SocketAddr,
    },
    /// Within the last minute, this node has rejected a value because its own build has another type: see
    /// [changes between builds](crate::Message#changes-between-builds).
    #[non_exhaustive]
    TypeRejected {
        /// The method, mailbox, topic, feed, queue or kind of entities.
        subject: String,
        /// The field and the cause.
        reason: String,
        /// Whether a correct update can cause it: the value is from a guest, or it is a state with a field that this build
        /// would erase. Otherwise `distribute doctor` fails.
        is_expected: bool,
    },
}

impl fmt::Display for HealthIssue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = |nodes: &[NodeId]| nodes.iter().map(|node| node.name().as_str()).collect::<Vec<_>>().join(", ");
        match self {
            Self::Alone => f.write_str("no other member is alive"),
            Self::PathFault { peer: Some(peer), error } => write!(f, "no direct path to {peer}: {error}"),
            Self::PathFault { peer: None, error } => write!(f, "no direct path to a seed: {error}"),
            Self::NoGate { error: None } => f.write_str("not connected to a gate"),
            Self::NoGate { error: Some(error) } => write!(f, "not connected to a gate: {}", error.with_cause()),
            Self::Revocations { reason } => write!(f, "no current list of revocations: {reason}"),
            Self::Stalled { subject, reason, is_outage: true } => write!(f, "{subject} is waiting: {reason}"),
            Self::Stalled { subject, reason, is_outage: false } => write!(f, "{subject}: {reason}"),
            Self::Relayed { peer, error } => {
                write!(f, "{} is reachable only through a relay: {}", peer.name(), error.with_cause())
            }
            Self::NoPath { peer, error } => {
                write!(f, "{} is alive, but no path reaches it: {}", peer.name(), error.with_cause())
            }
            Self::GateCutOff => f.write_str("the member of the gate is cut off from its cluster"),
            Self::UnsupportedVersion { address } => {
                write!(f, "no connection with the node at {address}: {}", ConnectError::UnsupportedVersion)
            }
            Self::TypeRejected { subject, reason, .. } => write!(f, "rejected {subject}: {reason}"),
            Self::Left => f.write_str("the node has left the cluster"),
            Self::Suspected(nodes) => write!(f, "suspected members: {}", names(nodes)),
            Self::Died(nodes) => write!(f, "members declared dead within the last minute: {}", names(nodes)),
            Self::ConnectedButDead(nodes) => write!(f, "connected members that are considered dead: {}", names(nodes)),
            Self::Unresponsive { score } => write!(f, "the node responds too slowly (health score {score})"),
            Self::MemberListFull => {
                f.write_str("a membership list is full; raise `membership.max_members` on all nodes")
            }
            Self::RegistryFull => f.write_str("names or group memberships are missing; raise `registry.max_entries`"),
            Self::Unreachable { peer, reason } => {
                write!(f, "{} cannot reach the node under its name: {reason}", peer.name())
            }
            Self::CertificateExpires { at } => match at.duration_since(SystemTime::now()) {
                Ok(left) if left.as_secs() < 2 * 3600 => {
                    write!(f, "the certificate expires in {} minutes", left.as_secs() / 60)
                }
                Ok(left) => write!(f, "the certificate expires in {} hours", left.as_secs() / 3600),
                Err(_) => f.write_str("the certificate has expired"),
            },
        }
    }
}

/// Returns the health of a node. Reads local state and does not wait.
pub(crate) fn health(shared: &Shared) -> Health {
    #[cfg(feature = "guests")]
    if let Some(uplink) = shared.uplink() {
        if uplink.impairment() > 0 {
            return Health::Degraded(vec![HealthIssue::GateCutOff]);
        }
        let status = uplink.status.borrow();
        let issue = HealthIssue::NoGate { error: status.error.clone() };
        return if status.open_session().is_some() { Health::Healthy } else { Health::Isolated(vec![issue]) };
    }
    #[cfg(feature = "guests")]
    if let Some(gate) = shared.gate().filter(|_| !shared.is_closing()) {
        let mut issues = Vec::from_iter(gate.list_fault().map(|reason| HealthIssue::Revocations { reason }));
        if *lock(&gate.opening) == crate::shared::guests::Opening::Closed {
            let reason = "it admits nobody until `Gate::open`".to_owned();
            issues.push(HealthIssue::Stalled { subject: "the gate".to_owned(), reason, is_outage: false });
        }
        if lock(&gate.impairment).announced() > 0 {
            issues.push(HealthIssue::GateCutOff);
        }
        return if issues.is_empty() { Health::Healthy } else { Health::Degraded(issues) };
    }
    let is_dead = |peer: &&NodeId| {
        let member = shared.members.member(peer.name());
        member.is_some_and(|member| member.id == **peer && member.state == MemberState::Dead)
    };
    let sessions = shared.sessions();
    let mut connected_but_dead: Vec<_> =
        sessions.iter().map(|session| &session.peer).filter(is_dead).cloned().collect();
    connected_but_dead.sort_unstable();
    let faults = shared.path_faults();
    let mut unreached = shared.unreached_members();
    // A fault says more, because it has the cause.
    unreached.retain(|(peer, _)| faults.iter().all(|(faulty, _)| faulty.as_ref() != Some(peer.name())));
    let faults = faults.into_iter().map(|(peer, error)| HealthIssue::PathFault { peer, error });
    let unreached = unreached.into_iter().map(|(peer, error)| HealthIssue::NoPath { peer, error });
    let config = &shared.config.membership;
    let other_issues = [
        expires_soon(&shared.tls).map(|at| HealthIssue::CertificateExpires { at }),
        shared.members.lacks_room(config.max_members).then_some(HealthIssue::MemberListFull),
        shared.unsupported_peer().map(|address| HealthIssue::UnsupportedVersion { address }),
        shared.names.status().lacks_entries.then_some(HealthIssue::RegistryFull),
        shared.members.unreachable().map(|Unreachable { peer, reason }| HealthIssue::Unreachable { peer, reason }),
    ];
    let relayed = sessions.iter().filter_map(|session| {
        session.path_failure().map(|error| HealthIssue::Relayed { peer: session.peer.clone(), error })
    });
    let rejected = shared.type_faults.recent().into_iter();
    let rejected = rejected.map(|TypeFault { subject, reason, is_expected, .. }| HealthIssue::TypeRejected {
        subject,
        reason,
        is_expected,
    });
    assess(
        shared.members.health_check(REPORT_TIME),
        connected_but_dead,
        shared.members.score(),
        config.max_health_score,
        other_issues
            .into_iter()
            .flatten()
            .chain(relayed)
            .chain(unreached)
            .chain(stalls(shared))
            .chain(faults)
            .chain(rejected),
    )
}

fn stalls(shared: &Shared) -> Vec<HealthIssue> {
    let stalls = lock(&shared.stalls);
    let reports = stalls.iter().filter_map(Weak::upgrade).map(Arc::unwrap_or_clone);
    reports
        .map(|StallReport { subject, reason, is_outage }| HealthIssue::Stalled { subject, reason, is_outage })
        .collect()
}

fn assess(
    members: HealthCheck,
    connected_but_dead: Vec<NodeId>,
    score: u32,
    max_score: u32,
    other_issues: impl IntoIterator<Item = HealthIssue>,
) -> Health {
    let HealthCheck { live, suspected, died } = members;
    let issues = [
        (live == 0).then_some(HealthIssue::Left),
        (live == 1).then_some(HealthIssue::Alone),
        (!suspected.is_empty()).then_some(HealthIssue::Suspected(suspected)),
        (!died.is_empty()).then_some(HealthIssue::Died(died)),
        (!connected_but_dead.is_empty()).then_some(HealthIssue::ConnectedButDead(connected_but_dead)),
        (score > 0 && score >= max_score.div_ceil(2)).then_some(HealthIssue::Unresponsive { score }),
    ];
    let issues: Vec<_> = issues.into_iter().flatten().chain(other_issues).collect();
    match live {
        0 | 1 => Health::Isolated(issues),
        _ if issues.is_empty() => Health::Healthy,
        _ => Health::Degraded(issues),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn health_lists_all_issues() {
        let [a, b] = ["a@h", "b@h"].map(|name| NodeId::new(name.parse().unwrap(), 1));
        let of = |live, suspected: &[&NodeId], died: &[&NodeId], score| {
            let ids = |ids: &[&NodeId]| ids.iter().copied().cloned().collect();
            assess(HealthCheck { live, suspected: ids(suspected), died: ids(died) }, Vec::new(), score, 7, None)
        };
        assert_eq!(of(2, &[], &[], 0), Health::Healthy);
        assert_eq!(of(2, &[], &[], 3), Health::Healthy, "below half of 7");
        assert_eq!(of(2, &[], &[], 4), Health::Degraded(vec![HealthIssue::Unresponsive { score: 4 }]));
        let issues = vec![HealthIssue::Suspected(vec![a.clone()]), HealthIssue::Died(vec![b.clone()])];
        assert_eq!(of(3, &[&a], &[&b], 0), Health::Degraded(issues));
        let alone = Health::Isolated(vec![HealthIssue::Alone, HealthIssue::Died(vec![a.clone()])]);
        assert_eq!(of(1, &[], &[&a], 0), alone);
        assert_eq!(of(0, &[], &[], 0), Health::Isolated(vec![HealthIssue::Left]));
        let (at, two) = (SystemTime::UNIX_EPOCH, HealthCheck { live: 2, ..HealthCheck::default() });
        let expires = vec![HealthIssue::CertificateExpires { at }];
        assert_eq!(assess(two, Vec::new(), 0, 7, expires.clone()), Health::Degraded(expires));
        assert!(
            assess(HealthCheck { live: 2, ..HealthCheck::default() }, Vec::new(), 0, 0, None).is_healthy(),
            "a score that is switched off"
        );
    }

    /// A session with a dead member is reported until membership has the member back.
    #[cfg(feature = "sim")]
    #[tokio::test(start_paused = true)]
    async fn session_with_dead_member_is_reported() {
        use crate::api::node::handle::Node;
        use crate::identity::Cookie;
        use crate::proto::membership::{Member, MemberChange};
        use crate::sim::Network;

        let network = Network::new(1);
        let cookie = Cookie::generate();
        let node = async |name: &str, host| {
            let builder = Node::member(name, cookie.clone()).network(&network.host([10, 0, 0, host]));
            builder.start().await.unwrap()
        };
        let (a, b) = (node("a@10.0.0.1:4370", 1).await, node("b@10.0.0.2:4370", 2).await);
        a.connect(b.name()).await.unwrap();
        a.membership().wait_for_alive(2).await.unwrap();
        let alive = a.membership().member(b.name()).unwrap();
        let dead = Member { state: MemberState::Dead, ..alive.clone() };
        a.shared().members.apply(MemberChange::Died { member: dead, by: a.id() });
        assert!(a.health().issues().contains(&HealthIssue::ConnectedButDead(vec![b.id()])));
        a.shared().members.apply(MemberChange::Returned(alive));
        assert_eq!(a.health(), Health::Healthy);
    }
}
