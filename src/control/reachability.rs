//! Checks whether other members reach this node under its name.
//!
//! The node cannot test that itself: the hostname of a container resolves only inside of it, and a forwarded port often
//! works only from outside. It therefore asks connected members in turn to dial it, as in AutoNAT of libp2p. Only their
//! responses count, so a partition raises no alarm.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::NodeTask;
use crate::connection::dial_back::{dial_back, is_same_address};
use crate::event_log::target;
use crate::id::{HostName, NodeId};
use crate::session::Session;
use crate::shared::Shared;
use crate::shared::commands::MemberCommand;
use crate::util::clock::now;
use crate::util::tasks::SpawnBoxed;
use crate::views::members::Unreachable;
use crate::wire::{ControlFrame, DialBackStatus};

/// Time between two requests, until a member has reached this node.
const CHECK_INTERVAL: Duration = Duration::from_secs(20);

/// Time without requests after a member has reached this node.
const RECHECK_DELAY: Duration = Duration::from_secs(600);

/// Number of failures in a row that are reported. After a restart, DNS may have the old address for a while.
const MIN_FAILURES: u32 = 3;

/// Time in which this node serves one request of each member, and [`MAX_SERVED`] of all.
const SERVE_INTERVAL: Duration = Duration::from_secs(10);
const MAX_SERVED: usize = 32;

/// Requests for dials, in both directions.
#[derive(Default)]
pub(super) struct Reachability {
    has_started: bool,
    /// Number of requests, which selects the next member.
    turn: usize,
    /// The member whose response is pending.
    asked: Option<NodeId>,
    failures: u32,
    reached: Option<Instant>,
    /// Times of the recent requests of other members.
    served: BTreeMap<NodeId, Instant>,
}

impl Reachability {
    /// Counts the request of a member. Returns `false` if it exceeds a limit.
    fn admit(&mut self, peer: &NodeId, now: Instant) -> bool {
        self.served.retain(|_, at| now < *at + SERVE_INTERVAL);
        if self.served.len() >= MAX_SERVED || self.served.contains_key(peer) {
            return false;
        }
        self.served.insert(peer.clone(), now);
        true
    }
}

/// Returns whether both nodes of a session accept connections, and have a direct path. Other nodes may be in networks with
/// other names, or behind a firewall.
fn is_between_dialable(shared: &Shared, session: &Session) -> bool {
    !shared.flags.not_dialable && !session.peer_flags.not_dialable && !session.is_hidden && !session.is_relayed()
}

impl NodeTask {
    /// Starts the checks when a peer sees this node at an address that is neither in its name nor advertised.
    pub(super) fn on_own_address_observed(&mut self, observed: Option<SocketAddr>) {
        let Some(observed) = observed else { return };
        if self.reachability.has_started || self.shared.flags.not_dialable {
            return;
        }
        let own = self.shared.id();
        let named = match own.name().host_name() {
            HostName::Ip(ip) => Some(SocketAddr::new(ip, own.name().port())),
            HostName::Dns(_) => None,
        };
        if named.iter().chain(&self.shared.addresses).any(|address| is_same_address(*address, observed)) {
            return;
        }
        self.reachability.has_started = true;
        let shared = self.shared.clone();
        self.tasks.spawn_boxed(async move {
            loop {
                tokio::time::sleep(CHECK_INTERVAL).await;
                shared.command(MemberCommand::CheckReachability);
            }
        });
    }

    /// Asks the next connected member to dial this node, unless one has reached it recently.
    pub(super) fn check_reachability(&mut self) {
        if self.reachability.reached.is_some_and(|at| now() < at + RECHECK_DELAY) {
            return;
        }
        let sessions = self.sessions.values().filter(|session| is_between_dialable(&self.shared, session));
        let drivers: Vec<_> = sessions.filter_map(|session| self.connection_of(session)).collect();
        if drivers.is_empty() {
            return;
        }
        let driver = &drivers[self.reachability.turn % drivers.len()];
        self.reachability.turn += 1;
        self.reachability.asked = Some(driver.session.peer.clone());
        driver.send_control(ControlFrame::DialBack);
    }

    pub(super) fn on_dial_back(&mut self, peer: &NodeId) {
        let Some(driver) = self.connection_to(peer) else { return };
        let Some(member) = self.shared.members.member(peer.name()) else { return };
        if !is_between_dialable(&self.shared, &driver.session) || !self.reachability.admit(peer, now()) {
            return;
        }
        let shared = self.shared.clone();
        self.tasks.spawn_boxed(async move {
            if let Some(status) = dial_back(&shared, member, driver.connection.address()).await {
                driver.send_control(ControlFrame::DialBackResponse { status });
            }
        });
    }

    pub(super) fn on_dial_back_response(&mut self, peer: NodeId, status: DialBackStatus) {
        if self.reachability.asked.take_if(|asked| *asked == peer).is_none() {
            return;
        }
        let reason = match status {
            DialBackStatus::Reached => return self.on_reached(&peer),
            DialBackStatus::NoAddress => "the host does not resolve there",
            DialBackStatus::NoResponse => "no node responds at its address",
            DialBackStatus::OtherNode => "another node responds at its address",
        };
        self.reachability.failures = self.reachability.failures.saturating_add(1);
        if self.reachability.failures == MIN_FAILURES {
            self.shared.event_log.name_unreachable(&peer, reason);
        }
        if self.reachability.failures >= MIN_FAILURES {
            self.shared.members.set_unreachable(Some(Unreachable { peer, reason }));
        }
    }

    fn on_reached(&mut self, peer: &NodeId) {
        if self.reachability.failures >= MIN_FAILURES {
            tracing::info!(target: target::NODE, %peer, "node reachable under its name again");
        }
        self.reachability.failures = 0;
        self.reachability.reached = Some(now());
        self.shared.members.set_unreachable(None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_limited_per_member_and_in_total() {
        let peer = |number: usize| NodeId::new(format!("n{number}@h").parse().unwrap(), 1);
        let mut reachability = Reachability::default();
        let start = Instant::now();
        let almost = start + SERVE_INTERVAL - Duration::from_millis(1);
        assert!(reachability.admit(&peer(0), start));
        assert!(!reachability.admit(&peer(0), almost));
        assert!((1..MAX_SERVED).all(|number| reachability.admit(&peer(number), almost)));
        assert!(!reachability.admit(&peer(MAX_SERVED), almost));
        assert!(reachability.admit(&peer(0), start + SERVE_INTERVAL));
    }
}
