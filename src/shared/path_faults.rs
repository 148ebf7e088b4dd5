//! Causes of failed connections, for errors, the log and the health.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::Shared;
use crate::error::ConnectError;
use crate::id::{NodeId, NodeName};
use crate::transport::path::faults::Dialled;
use crate::util::clock::now;
use crate::util::sync::lock;

/// Time for which the health names an event that has not happened again.
pub(crate) const REPORT_TIME: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(crate) struct FailedDial {
    peer: NodeId,
    error: ConnectError,
    at: Instant,
}

impl FailedDial {
    fn is_recent(&self) -> bool {
        now() < self.at + REPORT_TIME
    }
}

impl Shared {
    /// Returns the error for a wait for a connection that has ended after `limit`, with the cause if it is known.
    pub(crate) fn timeout_error(&self, peer: &NodeName, limit: Duration) -> ConnectError {
        let Some(error) = self.path_fault(&self.addresses_to_dial(peer)) else { return ConnectError::Timeout(limit) };
        self.report_path_fault(Dialled::Node(peer.clone()), &error);
        error
    }

    /// Returns the fault of the first address, if all usable ones have a fault. Otherwise the peer may just be down.
    pub(crate) fn path_fault(&self, addresses: &[SocketAddr]) -> Option<ConnectError> {
        // A node with a tunnel does not depend on UDP.
        let endpoint = self.endpoint().filter(|_| !self.config.has_tunnel)?;
        let usable = addresses.iter().filter(|address| endpoint.has_ip_version_of(**address));
        let faults: Option<Vec<_>> = usable.map(|address| endpoint.faults().get(*address)).collect();
        faults?.into_iter().next()
    }

    /// Logs the error of a dial if it is a fault of the path, once for each fault.
    pub(crate) fn report_path_fault(&self, dialled: Dialled, error: &ConnectError) {
        let (ConnectError::CannotSend { address, .. } | ConnectError::WrongSource { dialled: address, .. }) = error
        else {
            return;
        };
        let Some(endpoint) = self.endpoint().filter(|_| !self.config.has_tunnel) else { return };
        let peer = match &dialled {
            Dialled::Node(name) => name.to_string(),
            Dialled::Address if self.members.is_alone() => address.to_string(),
            // Another address has worked, for example that of the other IP version.
            Dialled::Address => return,
        };
        if endpoint.faults().blame(**address, dialled) {
            self.event_log.no_direct_path(&peer, error);
        }
    }

    /// Records the error of a handshake if the releases of the two nodes do not work together.
    pub(crate) fn record_if_unsupported(&self, address: SocketAddr, error: &ConnectError) {
        if *error == ConnectError::UnsupportedVersion {
            *lock(&self.unsupported) = Some((address, now()));
        }
    }

    /// Returns the peer of the last such handshake, if that is recent.
    pub(crate) fn unsupported_peer(&self) -> Option<SocketAddr> {
        lock(&self.unsupported).filter(|(_, at)| now() < *at + REPORT_TIME).map(|(address, _)| address)
    }

    /// Records that an operation has found no direct path to a member.
    pub(crate) fn record_unreached(&self, peer: &NodeName, error: ConnectError) {
        let Some(member) = self.members.member(peer) else { return };
        let mut unreached = lock(&self.unreached);
        unreached.retain(|dial| dial.is_recent() && dial.peer != member.id);
        unreached.push(FailedDial { peer: member.id, error, at: now() });
    }

    pub(crate) fn record_reached(&self, peer: &NodeId) {
        lock(&self.unreached).retain(|dial| dial.peer != *peer);
    }

    /// Returns the live members that an operation has needed recently, and that no path has reached since.
    pub(crate) fn unreached_members(&self) -> Vec<(NodeId, ConnectError)> {
        let mut recent = Vec::new();
        for dial in &*lock(&self.unreached) {
            if dial.is_recent() {
                recent.push((dial.peer.clone(), dial.error.clone()));
            }
        }
        let is_live = |id: &NodeId| self.members.member(id.name()).is_some_and(|it| it.id == *id && it.state.is_live());
        recent.retain(|(peer, _)| is_live(peer) && !self.is_connected(peer.name()));
        recent
    }

    /// Returns the reported faults of the paths to live members, or of all paths while this node is alone.
    pub(crate) fn path_faults(&self) -> Vec<(Option<NodeName>, ConnectError)> {
        let blamed = self.endpoint().map(|endpoint| endpoint.faults().blamed()).unwrap_or_default();
        let is_live = |name: &NodeName| self.members.member(name).is_some_and(|member| member.state.is_live());
        let faults = blamed.into_iter().map(|(dialled, error)| match dialled {
            Dialled::Node(name) => (Some(name), error),
            Dialled::Address => (None, error),
        });
        faults.filter(|(peer, _)| peer.as_ref().is_some_and(is_live) || self.members.is_alone()).collect()
    }
}
