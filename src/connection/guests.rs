//! Admission of guests, and the end of their connections at an expiry or a revocation.

use std::sync::Arc;

use sha2::{Digest, Sha256};

use crate::error::{ConnectError, GuestRefusal};
use crate::id::NodeName;
use crate::identity::guest::Grant;
use crate::proto::guest::allows_purpose;
use crate::proto::peer::{Rejection, VerifiedPeer};
use crate::shared::Shared;
use crate::shared::guests::{GateState, Opening, RoleState};
use crate::transport::Connection;
use crate::util::clock::now;
use crate::util::sync::lock;
use crate::util::tasks::spawn_boxed;
use crate::wire::{CloseCode, NodeFlags, Purpose};

/// Replaces a dial by name: a gate never dials, and a guest learns the name of its gate from the connection.
pub(super) fn take_dialled(shared: &Shared, name: &NodeName) -> Result<Connection, ConnectError> {
    let dialled = shared.uplink().and_then(|uplink| lock(&uplink.dialled).take_if(|(gate, _)| gate == name));
    dialled.map(|(_, connection)| connection).ok_or(ConnectError::NoSession)
}

/// Decides on a peer after its HELLO, and adds the grant.
pub(super) fn admit(
    shared: &Arc<Shared>,
    connection: &Connection,
    mut peer: Box<VerifiedPeer>,
) -> Result<Box<VerifiedPeer>, Rejection> {
    let gate = match &shared.guests {
        RoleState::Member => return Ok(peer),
        RoleState::Guest(_) => {
            peer.grant = connection.own().grant().map(Arc::new);
            return Ok(peer);
        }
        RoleState::Gate(gate) => gate,
    };
    if !allows_purpose(peer.purpose) {
        return Err(CloseCode::PROTOCOL_VIOLATION.into());
    }
    if shared.is_stopping() {
        return Err(CloseCode::SHUTDOWN.into());
    }
    let name = peer.id.name().clone();
    let grant = connection.peer(&shared.tls).ok().and_then(|certificate| certificate.grant());
    let proven = grant.as_ref().map_or(&name, |grant| &grant.name).clone();
    let grant = check(shared, gate, grant, &peer).map_err(|refusal| {
        record(shared, &proven, refusal);
        Rejection { code: CloseCode::GUEST_REFUSED, reason: vec![refusal as u8] }
    })?;
    spawn_boxed(supervise(shared.clone(), connection.clone(), name, grant.clone()));
    peer.grant = Some(grant);
    peer.flags = NodeFlags { not_dialable: true, client: true, ..NodeFlags::default() };
    peer.addresses.clear();
    if peer.purpose == Purpose::Hidden {
        // Each connection counts as another run of the guest, so a session has one connection and one grant. The
        // generation cannot tell runs apart, because a device may start with the same time again.
        peer.fingerprint = Sha256::digest(connection.exporter()).into();
    }
    Ok(peer)
}

fn check(
    shared: &Shared,
    gate: &GateState,
    grant: Option<Grant>,
    peer: &VerifiedPeer,
) -> Result<Arc<Grant>, GuestRefusal> {
    let grant = grant.filter(|grant| grant.is_for(peer.id.name())).ok_or(GuestRefusal::InvalidCredential)?;
    // First, so that a revoked credential does not use up the quota of its successor.
    gate.check(&grant)?;
    if !is_open_for(shared, gate, &grant) {
        return Err(GuestRefusal::NotOpen);
    }
    if !lock(&gate.impairment).admits(peer.gate_impairment) {
        return Err(GuestRefusal::AlsoCutOff);
    }
    if !lock(&gate.quotas).try_connect(&grant.name, now()) {
        return Err(GuestRefusal::TooManyConnections);
    }
    Ok(Arc::new(grant))
}

fn is_open_for(shared: &Shared, gate: &GateState, grant: &Grant) -> bool {
    let opening = *lock(&gate.opening);
    match opening {
        Opening::Closed => false,
        Opening::WithMethods { latest } => {
            now() >= latest || grant.calls.is_empty() || shared.methods.serves_any(|method| grant.may_call(method))
        }
        Opening::Open => true,
    }
}

fn record(shared: &Shared, guest: &NodeName, refusal: GuestRefusal) {
    let cause = match refusal {
        GuestRefusal::Expired => "expired",
        GuestRefusal::Revoked => "revoked",
        GuestRefusal::NotYetValid => "not_yet_valid",
        GuestRefusal::NoRevocations => "no_revocations",
        GuestRefusal::NotOpen => "not_open",
        // The guest keeps its session, so nothing has failed.
        GuestRefusal::AlsoCutOff => return,
        GuestRefusal::TooManyConnections => "connections",
        GuestRefusal::InvalidCredential | GuestRefusal::OtherIssuer | GuestRefusal::NotAGate => "credential",
    };
    shared.refuse_guest(guest, cause, &refusal.to_string());
}

/// Runs as long as an admitted connection, and closes it when its credential becomes invalid.
async fn supervise(shared: Arc<Shared>, connection: Connection, name: NodeName, grant: Arc<Grant>) {
    let gate = shared.gate().expect("only a gate admits guests");
    tokio::select! {
        biased;
        _ = connection.closed() => {}
        () = shared.stopped() => {}
        refusal = gate.until_invalid(&grant) => {
            record(&shared, &grant.name, refusal);
            // Through its session, if it has one, which then ends with this reason.
            let session = shared.session(&name).filter(|session| session.grant.as_ref() == Some(&grant));
            if let Some(driver) = session.and_then(|session| session.connection()) {
                driver.close(CloseCode::TRUST_CHANGED);
            }
            connection.close(CloseCode::TRUST_CHANGED, b"");
        }
    }
    lock(&gate.quotas).on_closed(&grant.name);
}
