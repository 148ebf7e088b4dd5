//! Nodes that run, but are not in the cluster: for example after a restart with an old cookie.
//!
//! The membership list shows such a node as left, or not at all. It is found at the name that it had, or at the address
//! from which the members reject its connections.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use distribute::NodeName;
use distribute::error::{AuthError, ConnectError};
use distribute::inspect::RecentEvent;
use distribute::membership::{Member, MemberState};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use super::finding::Finding;
use super::finding::Severity::Problem;
use super::unreachable::{is_port_closed, unreachable};
use crate::access::Access;
use crate::cluster::Cluster;
use crate::contact::Contact;

/// Maximum number of former members, and of rejected addresses, that are dialled.
const MAX_DIALS: usize = 64;

/// Time for which a rejection counts. A node without a cluster dials its seeds more often.
const RECENT: Duration = Duration::from_secs(30);

/// Dials the members that have left, and reports each that runs again.
pub(super) async fn former_members(cluster: &Cluster, access: &Access, members: &[Member]) -> Vec<Finding> {
    let is_expected = |member: &&Member| member.state == MemberState::Left && !member.client && !member.outbound_only;
    let mut former: Vec<_> = members.iter().filter(is_expected).collect();
    former.sort_by_key(|member| Reverse(member.id.generation()));
    let checks = former.into_iter().take(MAX_DIALS).map(async |member| {
        let name = member.id.name();
        let contact = member.id.name().into();
        match unless_port_closed(&contact, cluster.node.connect(name).timeout(cluster.timeout)).await? {
            Ok(_) if !joins(cluster, name).await => {
                let advice = "Give it a member as a seed, and check that it can reach that member. Its log shows why it \
                              does not join.";
                Some(Finding::new(Problem, "not-joined", name, "it runs, but the members list it as left", advice))
            }
            Err(error) if is_untrusted(&error) => Some(unreachable(access, &contact, &error).await),
            _ => None,
        }
    });
    join_all(checks).await.into_iter().flatten().collect()
}

/// Waits for a node that may have started a moment ago. Returns whether it has joined.
async fn joins(cluster: &Cluster, name: &NodeName) -> bool {
    let deadline = Instant::now() + cluster.timeout;
    while cluster.live().await.is_ok_and(|live| !live.contains(name)) {
        if Instant::now() >= deadline {
            return false;
        }
        sleep(cluster.timeout / 10).await;
    }
    true
}

/// Connections that one member has recently rejected because of their credentials.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Rejections(BTreeMap<SocketAddr, (usize, AuthError)>);

impl Rejections {
    /// Reads the events of a member, whose clock shows `now`.
    pub(super) fn new(events: &[RecentEvent], now: SystemTime) -> Self {
        use AuthError::{Expired, InvalidProof, ModeMismatch, Revoked, UnknownIssuer, WrongCookie};
        let mut rejections = BTreeMap::new();
        for event in events.iter().filter(|event| event.message == "connection rejected") {
            let mut reasons = [WrongCookie, InvalidProof, UnknownIssuer, Expired, Revoked, ModeMismatch].into_iter();
            if now.duration_since(event.time).unwrap_or_default() <= RECENT
                && let Some(reason) = reasons.find(|reason| reason.to_string() == event.detail)
                && let Ok(address) = event.subject.parse()
            {
                rejections.entry(address).or_insert((0, reason)).0 += 1;
            }
        }
        Self(rejections)
    }

    /// Returns the different reasons, as the end of a sentence.
    pub(super) fn reasons(&self) -> String {
        let reasons: BTreeSet<_> = self.0.values().map(|(_, reason)| format!("; recently: {reason}")).collect();
        reasons.into_iter().collect()
    }
}

/// Dials the addresses that members reject, and reports the nodes that still run there. Nodes at the `connected`
/// addresses have joined since.
pub(super) async fn rejected_nodes(
    cluster: &Cluster,
    access: &Access,
    rejections: impl Iterator<Item = &Rejections>,
    connected: impl Iterator<Item = SocketAddr>,
) -> Vec<Finding> {
    let mut rejected: Vec<_> = rejections.flat_map(|rejections| &rejections.0).collect();
    rejected.sort_by_key(|(_, (count, _))| Reverse(*count));
    let mut seen: BTreeSet<_> = connected.map(|address| Contact::from(address).to_string()).collect();
    rejected.retain(|(address, _)| seen.insert(Contact::from(**address).to_string()));
    let checks = rejected.into_iter().take(MAX_DIALS).map(async |(address, (count, reason))| {
        let contact = Contact::from(*address);
        match unless_port_closed(&contact, cluster.node.identify(contact.seed()).timeout(cluster.timeout)).await? {
            Err(error) if is_untrusted(&error) => Some(unreachable(access, &contact, &error).await),
            // A node behind a NAT does not respond. It repeats its attempts, unlike a tool with a wrong cookie.
            Err(ConnectError::Timeout(_)) if *count > 1 => {
                Some(unreachable(access, &contact, &reason.clone().into()).await)
            }
            _ => None,
        }
    });
    let findings = join_all(checks).await.into_iter().flatten();
    findings
        .map(|finding| Finding { text: format!("the members reject this node: {}", finding.text), ..finding })
        .collect()
}

/// Returns whether a node has responded, but with other credentials. Another node of the cluster at its address is none.
fn is_untrusted(error: &ConnectError) -> bool {
    matches!(error, ConnectError::Auth(error) if *error != AuthError::NameMismatch)
}

/// Returns the result of a dial, or `None` as soon as the host reports that no process uses the port.
async fn unless_port_closed<T>(contact: &Contact, dial: impl IntoFuture<Output = T>) -> Option<T> {
    tokio::select! {
        result = dial => Some(result),
        true = is_port_closed(contact) => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_recent_rejections_of_credentials_count() {
        let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        let event = |(seconds, subject, detail): (u64, &str, String)| {
            let event = json!({
                "number": 1, "time": at(seconds), "warning": true, "message": "connection rejected",
                "subject": subject, "detail": detail,
            });
            serde_json::from_value(event).unwrap()
        };
        let cookie = || AuthError::WrongCookie.to_string();
        let events = [
            (10, "10.0.0.1:1", cookie()),
            (80, "10.0.0.2:1", cookie()),
            (90, "10.0.0.2:1", cookie()),
            (90, "10.0.0.3:1", AuthError::UnsupportedProtocol.to_string()),
            (90, "no address", cookie()),
        ];
        let expected = [("10.0.0.2:1".parse().unwrap(), (2, AuthError::WrongCookie))];
        assert_eq!(Rejections::new(&events.map(event), at(100)), Rejections(expected.into()));
    }
}
