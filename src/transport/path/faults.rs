//! Known causes for which addresses cannot be reached.
//!
//! A fault only explains a timeout. To QUIC, a packet that cannot be sent is a lost packet, so a short fault ends no
//! connection.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::Instant;

use super::route::has_address;
use crate::error::ConnectError;
use crate::id::NodeName;
use crate::transport::packets::canonical;
use crate::util::sync::lock;

/// Maximum number of addresses with a fault. Peers can choose the addresses.
const MAX_FAULTS: usize = 1024;

/// Time for which a fault counts after its last occurrence.
const RETENTION: Duration = Duration::from_secs(600);

/// Minimum time between two log events, and between two searches for expired faults.
const INTERVAL: Duration = Duration::from_secs(1);

/// The faults of one endpoint.
#[derive(Debug, Default)]
pub(crate) struct PathFaults {
    /// Lets a successful send skip the lock.
    has_failed_sends: AtomicBool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    faults: BTreeMap<SocketAddr, Fault>,
    logged: Option<Instant>,
    searched: Option<Instant>,
}

#[derive(Debug)]
struct Fault {
    error: ConnectError,
    origin: Origin,
    expiry: Instant,
    /// Set once the fault has failed a dial. A peer may also have other addresses that work.
    victim: Option<Dialled>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    /// The next successful send ends the fault.
    Send(ErrorKind),
    /// The next dial without this result ends the fault.
    Dial,
}

/// Destination of a dial.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Dialled {
    Node(NodeName),
    /// Any node at the address.
    Address,
}

#[cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "the socket of quinn discards errors"))]
impl PathFaults {
    pub(crate) fn on_sent(&self, address: SocketAddr) {
        if !self.has_failed_sends.load(Ordering::Relaxed) {
            return;
        }
        let address = canonical(address);
        let mut state = lock(&self.state);
        if state.faults.get(&address).is_some_and(|fault| fault.origin != Origin::Dial) {
            state.faults.remove(&address);
        }
        if is_due(&mut state.searched) {
            state.faults.retain(|_, fault| fault.is_current());
            let has_failed_sends = state.faults.values().any(|fault| fault.origin != Origin::Dial);
            self.has_failed_sends.store(has_failed_sends, Ordering::Relaxed);
        }
    }

    pub(crate) fn on_send_failed(&self, own: IpAddr, address: SocketAddr, error: &io::Error) {
        let address = canonical(address);
        let origin = Origin::Send(error.kind());
        let mut state = lock(&self.state);
        self.has_failed_sends.store(true, Ordering::Relaxed);
        if let Some(fault) = state.faults.get_mut(&address).filter(|fault| fault.origin == origin) {
            fault.expiry = Instant::now() + RETENTION;
            return;
        }
        let error = cannot_send(own, address, error);
        state.insert(address, origin, error.clone());
        let is_logged = is_due(&mut state.logged);
        drop(state);
        if is_logged {
            tracing::info!(target: "distribute::connection", error = error.to_string(), "packet not sent");
        }
    }
}

impl PathFaults {
    /// Records the fault that a dial has found, or that it has found none. The error of a send takes precedence.
    pub(crate) fn on_dial(&self, address: SocketAddr, found: Option<ConnectError>) {
        let address = canonical(address);
        let mut state = lock(&self.state);
        match (state.faults.get_mut(&address), found) {
            (Some(fault), _) if fault.origin != Origin::Dial => {}
            (Some(fault), Some(error)) if fault.error == error => fault.expiry = Instant::now() + RETENTION,
            (_, Some(error)) => state.insert(address, Origin::Dial, error),
            (_, None) => drop(state.faults.remove(&address)),
        }
    }

    /// Forgets the faults of a node that has a direct connection.
    pub(crate) fn on_connected(&self, peer: &NodeName) {
        lock(&self.state).faults.retain(|_, fault| !matches!(&fault.victim, Some(Dialled::Node(name)) if name == peer));
    }

    pub(crate) fn get(&self, address: SocketAddr) -> Option<ConnectError> {
        let state = lock(&self.state);
        let fault = state.faults.get(&canonical(address))?;
        fault.is_current().then(|| fault.error.clone())
    }

    /// Records that the fault of an address has failed a dial. Returns whether this is the first such dial.
    pub(crate) fn blame(&self, address: SocketAddr, victim: Dialled) -> bool {
        let mut state = lock(&self.state);
        let Some(fault) = state.faults.get_mut(&canonical(address)) else { return false };
        let is_first = fault.victim.is_none();
        if is_first || victim != Dialled::Address {
            fault.victim = Some(victim);
        }
        is_first
    }

    /// Returns the faults that have failed a dial.
    pub(crate) fn blamed(&self) -> Vec<(Dialled, ConnectError)> {
        let state = lock(&self.state);
        let current = state.faults.values().filter(|fault| fault.is_current());
        current.filter_map(|fault| Some((fault.victim.clone()?, fault.error.clone()))).collect()
    }
}

impl State {
    fn insert(&mut self, address: SocketAddr, origin: Origin, error: ConnectError) {
        if self.faults.len() >= MAX_FAULTS {
            self.faults.pop_last();
        }
        self.faults.insert(address, Fault { error, origin, expiry: Instant::now() + RETENTION, victim: None });
    }
}

impl Fault {
    fn is_current(&self) -> bool {
        Instant::now() < self.expiry
    }
}

/// Returns whether [`INTERVAL`] has passed since `last`, and then starts the next one.
fn is_due(last: &mut Option<Instant>) -> bool {
    let is_due = last.is_none_or(|last| last.elapsed() >= INTERVAL);
    if is_due {
        *last = Some(Instant::now());
    }
    is_due
}

/// Explains the error of the system for a packet from `own` to `address`.
pub(crate) fn cannot_send(own: IpAddr, address: SocketAddr, error: &io::Error) -> ConnectError {
    let own = own.to_canonical();
    let address = canonical(address);
    let reason = if own.is_loopback() && !address.ip().is_loopback() {
        format!(
            "the node is bound to the loopback address {own}; name it by an address of its network, or use `NodeBuilder::bind`"
        )
    } else if !own.is_unspecified() && !has_address(own) {
        format!(
            "the node uses the address {own}, which the host has lost; restore it, or restart the node with the new one"
        )
    } else if error.kind() == ErrorKind::PermissionDenied {
        format!("{error}; allow outgoing UDP in the firewall and the routes of this host")
    } else {
        format!("{error}; connect this host to the network, or add a route")
    };
    ConnectError::CannotSend { address: address.into(), reason: reason.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(port: usize) -> SocketAddr {
        ([10, 0, 0, 1], port as u16).into()
    }

    fn fail(faults: &PathFaults, port: usize) {
        faults.on_send_failed([0; 4].into(), address(port), &ErrorKind::NetworkUnreachable.into());
    }

    #[tokio::test(start_paused = true)]
    async fn fault_ends_with_a_successful_send_or_after_its_retention() {
        let faults = PathFaults::default();
        fail(&faults, 1);
        fail(&faults, 2);
        faults.on_sent(address(1));
        assert_eq!(faults.get(address(1)), None);
        tokio::time::advance(RETENTION - INTERVAL).await;
        assert!(faults.get(address(2)).is_some());
        tokio::time::advance(INTERVAL).await;
        assert_eq!(faults.get(address(2)), None);
        faults.on_sent(address(1));
        assert!(!faults.has_failed_sends.load(Ordering::Relaxed));
    }

    #[test]
    fn number_of_faults_is_limited() {
        let faults = PathFaults::default();
        for port in 1..=MAX_FAULTS + 1 {
            fail(&faults, port);
            assert_eq!(lock(&faults.state).faults.len(), port.min(MAX_FAULTS));
        }
    }
}
