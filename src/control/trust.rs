//! Changes of trust while the node runs. Peers that are no longer trusted are disconnected, and connections that use
//! this node's former certificate or cookie are replaced.
//!
//! TLS checks certificates only when a connection begins. All connections are therefore checked again after each change
//! of trust, and periodically.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::{ConnectionEntry, NodeTask};
use crate::error::{AuthError, DisconnectReason, IdentityError};
use crate::event_log::target;
use crate::id::{ClusterName, NodeName};
use crate::identity::{ClusterKeys, Cookie, Pem};
use crate::proto::sessions::{self, ConnectionId, SessionId};
use crate::shared::Shared;
use crate::shared::commands::{EstablishedConnection, TrustCommand};
use crate::transport::Connection;
use crate::transport::tls::{Credentials, Expiry, Tls};
use crate::util::tasks::SpawnBoxed;
use crate::util::trees::IntoTree;
use crate::wire::CloseCode;

/// Number of connections that are checked in one batch. Each takes some tenths of a millisecond.
const CHECKS_PER_BATCH: usize = 8;

/// Time limit for the graceful close of a connection whose peer is no longer trusted.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Remaining validity of a certificate at which warnings are logged, once each: the shorter of a time, and the lifetime
/// divided by a number. Automatic renewal usually happens when a third of the lifetime is left, before the first one.
const EXPIRY_WARNINGS: [(Duration, u32); 4] = [
    (Duration::from_secs(14 * DAY), 4),
    (Duration::from_secs(3 * DAY), 10),
    (Duration::from_secs(DAY), 20),
    (Duration::ZERO, 1),
];

const DAY: u64 = 24 * 60 * 60;

/// Derives the keys of a cluster from its cookie, outside the runtime's threads if that is slow.
pub(crate) async fn derive(
    cookie: &Cookie,
    cluster: &ClusterName,
    allows_blocking: bool,
) -> Result<ClusterKeys, IdentityError> {
    if !cookie.needs_stretching() || !allows_blocking {
        return Ok(ClusterKeys::derive(cookie, cluster));
    }
    let cookie = cookie.clone();
    let cluster = cluster.clone();
    let derived = tokio::task::spawn_blocking(move || ClusterKeys::derive(&cookie, &cluster)).await;
    derived.map_err(|error| match error.try_into_panic() {
        Ok(panic) => std::panic::resume_unwind(panic),
        Err(_) => IdentityError::Shutdown,
    })
}

/// Result of a change of trust.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TrustUpdate {
    /// Peers that are no longer trusted. Their connections were closed.
    pub disconnected: Vec<NodeName>,
    /// Peers with a connection that still uses the former certificate or cookie, because no connection with the current
    /// one could be established. They may not accept it yet.
    pub outdated: Vec<NodeName>,
}

/// Replacement of connections that use former credentials of this node.
pub(super) struct TrustState {
    /// Callers that wait until no connection uses outdated credentials.
    waiting: Vec<oneshot::Sender<()>>,
    /// Connections in their handshake for which these callers also wait, because their credentials were chosen earlier.
    handshakes: BTreeSet<ConnectionId>,
    /// Connections that were outdated at the last search. The next search waits until all of them are gone.
    outdated: Vec<ConnectionId>,
    /// Credentials of this node at the last check of the connections.
    credentials: Arc<Credentials>,
}

impl TrustState {
    pub(super) fn new(tls: &Tls) -> Self {
        Self { waiting: Vec::new(), handshakes: BTreeSet::new(), outdated: Vec::new(), credentials: tls.current() }
    }
}

impl Shared {
    /// Derives the keys of a cookie.
    pub(crate) async fn derive_keys(&self, cookie: &Cookie) -> Result<ClusterKeys, IdentityError> {
        if self.is_closing() {
            return Err(IdentityError::Shutdown);
        }
        let cookie = cookie.clone();
        let cluster = self.cluster.clone();
        if !cookie.needs_stretching() {
            return Ok(ClusterKeys::derive(&cookie, &cluster));
        }
        self.blocking(move || ClusterKeys::derive(&cookie, &cluster)).await.ok_or(IdentityError::Shutdown)
    }

    /// Reloads the node's certificates from their source.
    pub(crate) async fn reload_pem(&self) -> Result<Pem, IdentityError> {
        if self.is_closing() {
            return Err(IdentityError::Shutdown);
        }
        let pem = self.tls.pem().ok_or(IdentityError::NoCertificates)?;
        self.blocking(move || pem.read_again()).await.ok_or(IdentityError::Shutdown)?
    }

    /// Checks all connections again.
    pub(crate) fn begin_trust_change(&self) {
        self.command(TrustCommand::Recheck { disconnected: None, replaced: None });
    }

    /// Checks all connections again and waits for the result.
    pub(crate) async fn trust_changed(&self) -> TrustUpdate {
        let (replaced, all_replaced) = oneshot::channel();
        let recheck =
            |disconnected| TrustCommand::Recheck { disconnected: Some(disconnected), replaced: Some(replaced) };
        let disconnected = self.query(recheck).await.unwrap_or_default();
        let _ = self.in_runtime(|| timeout(self.config.connect_timeout, all_replaced)).await;
        let outdated = self.query(|done| TrustCommand::Outdated { done }).await;
        TrustUpdate { disconnected, outdated: outdated.unwrap_or_default() }
    }

    /// Returns the reason to reject a peer after its handshake, if the trust changed meanwhile.
    pub(crate) fn no_longer_trusts(&self, established: &EstablishedConnection) -> Option<AuthError> {
        if established.trust == self.tls.version() {
            return None;
        }
        established.connection.recheck(&self.tls, &self.cluster, established.peer.name()).err()
    }
}

impl NodeTask {
    pub(super) fn on_trust_command(&mut self, command: TrustCommand) {
        match command {
            TrustCommand::Recheck { disconnected, replaced } => self.recheck(disconnected, replaced),
            TrustCommand::Untrusted { connection, error } => self.disconnect_untrusted(connection, &error),
            TrustCommand::Outdated { done } => drop(done.send(self.outdated_peers())),
        }
    }

    /// Replaces connections that use a former certificate or cookie, and starts a task that checks the certificates of
    /// all peers.
    pub(crate) fn recheck(
        &mut self,
        disconnected: Option<oneshot::Sender<Vec<NodeName>>>,
        replaced: Option<oneshot::Sender<()>>,
    ) {
        self.trust.waiting.extend(replaced);
        let current = self.shared.tls.current();
        if !self.trust.credentials.presents_same_as(&current) {
            // The peer may already use these connections, which were opened with the former certificate or cookie.
            let handshaking = self.entries.iter().filter(|(_, entry)| entry.is_handshaking());
            self.trust.handshakes.extend(handshaking.map(|(id, _)| *id));
            self.trust.credentials = current;
        }
        let mut checks = Vec::new();
        let mut outdated = Vec::new();
        for (id, entry) in &self.entries {
            let Some((connection, peer)) = self.established(entry) else { continue };
            let is_stopping = entry.driver.as_ref().is_some_and(|driver| driver.is_stopping());
            if !is_stopping && connection.is_outdated(&self.shared.tls) {
                outdated.push(*id);
            }
            checks.push(ConnectionCheck {
                id: *id,
                session: entry.session,
                connection: connection.clone(),
                peer: peer.clone(),
                is_stopping,
            });
        }
        for (id, connection, peer) in self.relays.connections() {
            if connection.is_outdated(&self.shared.tls) {
                // The dialler opens a new one if it needs it.
                connection.close(CloseCode::CREDENTIALS_CHANGED, b"");
            }
            checks.push(ConnectionCheck {
                id,
                session: None,
                connection: connection.clone(),
                peer: peer.clone(),
                is_stopping: false,
            });
        }
        // Without a connection there is no certificate to check, only the name.
        let unconnected: Vec<_> = self
            .sessions
            .values()
            .filter(|session| !self.shared.tls.may_admit(session.peer.name()) && self.connection_of(session).is_none())
            .map(|session| session.peer.clone())
            .collect();
        let mut closed = BTreeSet::new();
        for node in unconnected {
            self.shared.event_log.untrusted_disconnect(&node, &AuthError::NotAllowed);
            closed.insert(node.name().clone());
            self.handle_session(sessions::Input::GenerationEnded { node, reason: DisconnectReason::TrustChanged });
        }
        if !self.leaving.has_started() {
            for connection in outdated {
                self.handle_session(sessions::Input::Outdated { connection });
            }
        }
        let task = check_connections(self.shared.clone(), checks, closed, disconnected);
        self.tasks.spawn_boxed(task);
    }

    /// Disconnects a peer that is no longer trusted.
    pub(crate) fn disconnect_untrusted(&mut self, connection: ConnectionId, error: &AuthError) {
        if let Some((relay, peer)) = self.relays.get(connection) {
            self.shared.event_log.untrusted_disconnect(peer, error);
            return relay.close(CloseCode::TRUST_CHANGED, b"");
        }
        let established = self.entries.get(&connection).and_then(|entry| self.established(entry));
        let Some((_, peer)) = established else { return };
        self.shared.event_log.untrusted_disconnect(peer, error);
        self.close(connection, CloseCode::TRUST_CHANGED);
    }

    /// Returns the peers with a connection that uses a former certificate or cookie.
    pub(crate) fn outdated_peers(&self) -> Vec<NodeName> {
        let established = self.entries.values().filter_map(|entry| self.established(entry));
        let outdated = established.filter(|(connection, _)| connection.is_outdated(&self.shared.tls));
        let peers: BTreeSet<_> = outdated.map(|(_, peer)| peer.clone()).into_tree();
        peers.into_iter().collect()
    }

    /// Returns the connection of an entry, and its peer after the handshake.
    fn established<'a>(&'a self, entry: &'a ConnectionEntry) -> Option<(&'a Connection, &'a NodeName)> {
        if let Some(established) = &entry.established {
            return Some((&established.connection, established.peer.name()));
        }
        let session = self.sessions.get(&entry.session?)?;
        Some((&entry.driver.as_ref()?.connection, session.peer.name()))
    }

    /// Notifies the waiting tasks that no connection uses a former certificate or cookie, nor will one that is being
    /// established.
    pub(crate) fn notify_replaced(&mut self) {
        if self.trust.waiting.is_empty() {
            return;
        }
        self.trust
            .handshakes
            .retain(|connection| self.entries.get(connection).is_some_and(ConnectionEntry::is_handshaking));
        if !self.trust.handshakes.is_empty() {
            return;
        }
        let mut outdated = std::mem::take(&mut self.trust.outdated);
        let is_outdated = |id: &ConnectionId| {
            let established = self.entries.get(id).and_then(|entry| self.established(entry));
            established.is_some_and(|(connection, _)| connection.is_outdated(&self.shared.tls))
        };
        while outdated.pop_if(|id| !is_outdated(id)).is_some() {}
        if outdated.is_empty() {
            outdated.extend(self.entries.keys().copied().filter(is_outdated));
        }
        self.trust.outdated = outdated;
        if self.trust.outdated.is_empty() {
            for waiting in self.trust.waiting.drain(..) {
                let _ = waiting.send(());
            }
        }
    }
}

/// A connection to check.
struct ConnectionCheck {
    id: ConnectionId,
    session: Option<SessionId>,
    connection: Connection,
    peer: NodeName,
    is_stopping: bool,
}

/// Checks connections outside the node task, and reports peers that are no longer trusted.
async fn check_connections(
    shared: Arc<Shared>,
    connections: Vec<ConnectionCheck>,
    mut closed: BTreeSet<NodeName>,
    disconnected: Option<oneshot::Sender<Vec<NodeName>>>,
) {
    let mut trusted = BTreeSet::new();
    let mut stopping = Vec::new();
    for (n, check) in connections.into_iter().enumerate() {
        if n % CHECKS_PER_BATCH == CHECKS_PER_BATCH - 1 {
            tokio::task::yield_now().await;
        }
        let Err(error) = check.connection.recheck(&shared.tls, &shared.cluster, &check.peer) else {
            trusted.insert(check.session);
            continue;
        };
        if check.is_stopping {
            stopping.push((check, error));
            continue;
        }
        closed.insert(check.peer);
        shared.command(TrustCommand::Untrusted { connection: check.id, error });
    }
    // A connection that was replaced may finish its pending writes, within a time limit.
    let (replaced, unreplaced): (Vec<_>, Vec<_>) =
        stopping.into_iter().partition(|(check, _)| trusted.contains(&check.session));
    for (check, error) in unreplaced {
        closed.insert(check.peer);
        shared.command(TrustCommand::Untrusted { connection: check.id, error });
    }
    if let Some(disconnected) = disconnected {
        let _ = disconnected.send(closed.into_iter().collect());
    }
    let deadline = tokio::time::Instant::now() + CLOSE_TIMEOUT;
    for (check, error) in replaced {
        if tokio::time::timeout_at(deadline, check.connection.closed()).await.is_err() {
            shared.command(TrustCommand::Untrusted { connection: check.id, error });
        }
    }
}

/// Checks the connections and the certificate of this node periodically, because certificates expire.
pub(crate) async fn recheck_periodically(shared: Arc<Shared>) {
    let recheck = async {
        loop {
            sleep(shared.config.connection.trust_recheck_interval).await;
            shared.begin_trust_change();
        }
    };
    tokio::join!(recheck, warn_of_expiry(&shared.tls));
}

/// Logs each warning about the expiry of a certificate once. Returns at once for a node without a PKI.
async fn warn_of_expiry(tls: &Tls) {
    let mut warned = None;
    while let Some(lifetime) = tls.expiries().iter().map(|expiry| expiry.lifetime).min() {
        let urgent = most_urgent(tls);
        let warning = urgent.map(|expiry| (expiry.at, warnings_due(expiry)));
        if let Some(Expiry { left, .. }) = urgent.filter(|_| warning != warned) {
            let hours_left = left.as_secs() / 3600;
            let minutes_left = left.as_secs() / 60;
            if left.is_zero() {
                tracing::error!(target: target::TRUST, "certificate expired");
            } else {
                tracing::warn!(target: target::TRUST, hours_left, minutes_left, "certificate expires soon");
            }
        }
        warned = warning;
        // The system clock may jump and the certificate may be replaced, so the time of the next warning is unknown.
        sleep((lifetime / 100).clamp(Duration::from_secs(1), Duration::from_secs(60))).await;
    }
}

/// Returns the number of warnings that are due for a certificate.
fn warnings_due(expiry: Expiry) -> usize {
    EXPIRY_WARNINGS.iter().filter(|(time, parts)| expiry.left <= (*time).min(expiry.lifetime / *parts)).count()
}

/// Returns the certificate of the node's chain with the most warnings, if any is due.
fn most_urgent(tls: &Tls) -> Option<Expiry> {
    let due = tls.expiries().into_iter().filter(|expiry| warnings_due(*expiry) > 0);
    due.max_by_key(|expiry| (warnings_due(*expiry), Reverse(expiry.at)))
}

/// Returns when a certificate expires, if that is soon enough for a warning.
pub(crate) fn expires_soon(tls: &Tls) -> Option<SystemTime> {
    most_urgent(tls).map(|expiry| expiry.at)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_warnings_are_due_at_a_time_or_a_share_of_the_lifetime() {
        for (lifetime, times) in [(365 * DAY, [14 * DAY, 3 * DAY, DAY, 0]), (3600, [900, 360, 180, 0])] {
            let due = |left| {
                let [left, lifetime] = [left, lifetime].map(Duration::from_secs);
                warnings_due(Expiry { at: SystemTime::UNIX_EPOCH, left, lifetime })
            };
            for (before, left) in times.into_iter().enumerate() {
                assert_eq!([left + 1, left].map(due), [before, before + 1]);
            }
        }
    }
}
