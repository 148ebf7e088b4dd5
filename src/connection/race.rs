//! Race between the addresses of a node, and the lookup of its host, as in RFC 8305.
//!
//! The results of the lookup are tried first. If it takes longer than [`RESOLUTION_DELAY`] or fails, the race starts
//! with the addresses that are known without it. The first successful connection is used.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::error::{AuthError, ConnectError};
use crate::id::{HostName, NodeName, is_virtual};
use crate::proto::membership::MemberState;
use crate::shared::Shared;
use crate::shared::addresses::MAX_ADDRESSES;
use crate::transport::Connection;
use crate::transport::path::faults::Dialled;
use crate::wire::Purpose;

/// Head start of the lookup, as recommended by RFC 8305, section 8.
const RESOLUTION_DELAY: Duration = Duration::from_millis(50);

/// Head start of an address before the next one is tried, as recommended by RFC 8305, section 8.
pub(crate) const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Returns a connection to a node after its TLS handshake.
pub(super) async fn race_addresses(
    shared: &Shared,
    name: &NodeName,
    purpose: Purpose,
) -> Result<Connection, ConnectError> {
    #[cfg(feature = "guests")]
    if shared.config.role.is_restricted() {
        return super::guests::take_dialled(shared, name);
    }
    #[cfg(feature = "tunnel")]
    if shared.config.has_tunnel && name != shared.id().name() && shared.tls.may_admit(name) {
        let dial = |done| crate::shared::tunnels::TunnelCommand::Dial { member: name.clone(), purpose, done };
        return shared.tunnels.query(dial).await;
    }
    race_udp(shared, name, purpose).await
}

/// Like [`race_addresses`], without the tunnel of this node.
pub(crate) async fn race_udp(shared: &Shared, name: &NodeName, purpose: Purpose) -> Result<Connection, ConnectError> {
    let Some(endpoint) = shared.endpoint() else { return Err(ConnectError::Shutdown) };
    if !shared.tls.may_admit(name) {
        return Err(ConnectError::Auth(AuthError::NotAllowed));
    }
    let own = shared.id().name().clone();
    let limit = shared.config.diagnosis_timeout();
    let host = name.host_to_look_up(&own);
    let mut lookup = pin!(async {
        match &host {
            HostName::Ip(ip) => Ok(vec![SocketAddr::new(*ip, name.port())]),
            HostName::Dns(host) => {
                let found = endpoint.resolver().resolve(host, name.port(), limit).await?;
                shared.set_resolved(name, &found);
                Ok(found)
            }
        }
    });
    let mut failures = Failures { current: shared.advertised(name), errors: Vec::new(), lookup: None };
    let late = match &host {
        HostName::Ip(_) => Vec::new(),
        HostName::Dns(host) => endpoint.resolver().take_late(host, name.port()),
    };
    let connected = connected_address(shared, name).filter(|_| purpose == Purpose::Relay);
    let known = connected.into_iter().chain(shared.last_address(name)).chain(failures.current.iter().copied());
    let mut waiting: VecDeque<_> = known.chain(late.into_iter().take(MAX_ADDRESSES)).collect();
    let mut attempts = JoinSet::new();
    let mut tried = Vec::new();
    let mut is_resolved = false;
    // A node dials its own name to find another process there. The known addresses lead only to itself.
    let mut next_attempt = Instant::now() + if *name == own { limit } else { RESOLUTION_DELAY };
    let deadline = Instant::now() + limit;
    loop {
        waiting.retain(|address| !tried.contains(address));
        if next_attempt <= Instant::now()
            && let Some(address) = waiting.pop_front()
        {
            tried.push(address);
            next_attempt = Instant::now() + ATTEMPT_DELAY;
            let endpoint = endpoint.clone();
            let tls = shared.tls.clone();
            let name = name.clone();
            attempts.spawn(async move {
                match purpose {
                    Purpose::Session | Purpose::Hidden | Purpose::Tunnel => {
                        (address, endpoint.dial(&tls, address, &name).await)
                    }
                    Purpose::Relay => (address, endpoint.dial_relay(&tls, address, &name).await),
                }
            });
        }
        if is_resolved && attempts.is_empty() && waiting.is_empty() {
            break;
        }
        tokio::select! {
            biased;
            Some(attempt) = attempts.join_next() => {
                next_attempt = Instant::now();
                match attempt {
                    Ok((_, Ok(connection))) => return Ok(connection),
                    Ok((address, Err(error))) => {
                        if matches!(error, ConnectError::Auth(_)) && shared.last_address(name) == Some(address) {
                            shared.forget_last_address(name);
                        }
                        failures.errors.push((address, error));
                    }
                    Err(_) => {}
                }
            }
            result = &mut lookup, if !is_resolved => {
                is_resolved = true;
                next_attempt = Instant::now();
                match result {
                    Ok(found) if found.is_empty() => failures.lookup = Some(ConnectError::NoAddress(name.clone())),
                    Ok(found) => {
                        for address in found.into_iter().take(MAX_ADDRESSES).rev() {
                            waiting.push_front(address);
                            failures.current.push(address);
                        }
                    }
                    Err(error) => failures.lookup = Some(error),
                }
            }
            // The dial of a seed starts before its member is known, and later callers wait for that dial.
            address = shared.further_address(name, &failures.current), if failures.current.len() < 2 * MAX_ADDRESSES => {
                waiting.push_back(address);
                failures.current.push(address);
            }
            () = sleep_until(next_attempt), if !waiting.is_empty() => {}
            // The callers would otherwise get a timeout, although the cause is known.
            () = sleep_until(deadline), if failures.cause().is_some() => break,
        }
    }
    let has_left = || shared.members.member(name).is_some_and(|member| member.state == MemberState::Left);
    let error = match failures.cause().or_else(|| failures.any()) {
        // Without a notice, both rejections are the same packet.
        Some(ConnectError::PeerOverloaded) if has_left() => ConnectError::PeerShuttingDown,
        Some(error) => error.clone(),
        None => ConnectError::Shutdown,
    };
    shared.report_path_fault(Dialled::Node(name.clone()), &error);
    Err(error)
}

/// Returns the address of the direct connection to a node. A relay between two networks has only one of them in its name.
fn connected_address(shared: &Shared, name: &NodeName) -> Option<SocketAddr> {
    let address = shared.session(name)?.connection()?.transport().address();
    (!is_virtual(address.ip())).then_some(address)
}

/// Failures of one race.
struct Failures {
    /// Addresses that were looked up or are advertised. The other ones may belong to another node by now.
    current: Vec<SocketAddr>,
    errors: Vec<(SocketAddr, ConnectError)>,
    lookup: Option<ConnectError>,
}

impl Failures {
    /// Returns the error that explains why the node is not reachable, if there is one.
    fn cause(&self) -> Option<&ConnectError> {
        let is_cause = |(address, error): &&(SocketAddr, ConnectError)| match error {
            ConnectError::Timeout(_) | ConnectError::InvalidAddress(_) | ConnectError::CannotSend { .. } => false,
            _ => self.current.contains(address),
        };
        self.errors.iter().rfind(is_cause).map(|(_, error)| error).or(self.lookup.as_ref())
    }

    /// Returns an error of a current address, and preferably of one that could be dialled.
    fn any(&self) -> Option<&ConnectError> {
        let rank = |(address, error): &&(SocketAddr, ConnectError)| (self.current.contains(address), error.progress());
        self.errors.iter().max_by_key(rank).map(|(_, error)| error)
    }
}
