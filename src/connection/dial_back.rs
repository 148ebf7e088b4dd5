//! Check of the name of a connected member, at its request.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::error::{AuthError, ConnectError};
use crate::id::HostName;
use crate::proto::membership::Member;
use crate::shared::Shared;
use crate::shared::addresses::MAX_ADDRESSES;
use crate::wire::{CloseCode, DialBackStatus};

/// Time limit for the lookup, and for the dials. Both end before the member asks another node.
const STEP_TIMEOUT: Duration = Duration::from_secs(8);

/// Dials a member as a node would that has never had a connection to it. `connected` is the address of the present
/// connection. Returns `None` if the attempt shows nothing about the name.
pub(crate) async fn dial_back(shared: &Shared, member: Member, connected: SocketAddr) -> Option<DialBackStatus> {
    let endpoint = shared.endpoint()?;
    let name = member.id.name();
    let mut addresses = match name.host_to_look_up(shared.id().name()) {
        HostName::Ip(ip) => vec![SocketAddr::new(ip, name.port())],
        HostName::Dns(host) => endpoint.resolver().resolve(&host, name.port(), STEP_TIMEOUT).await.unwrap_or_default(),
    };
    let mut status = if addresses.is_empty() { DialBackStatus::NoAddress } else { DialBackStatus::NoResponse };
    addresses.truncate(MAX_ADDRESSES);
    addresses.extend(member.addresses.iter().take(MAX_ADDRESSES));
    if addresses.iter().any(|address| is_same_address(*address, connected)) {
        return Some(DialBackStatus::Reached);
    }
    let has_same_host = addresses.iter().any(|address| address.ip().to_canonical() == connected.ip().to_canonical());
    let mut dials = JoinSet::new();
    for address in addresses {
        let endpoint = endpoint.clone();
        let tls = shared.tls.clone();
        let name = name.clone();
        dials.spawn(timeout(STEP_TIMEOUT, async move { endpoint.dial(&tls, address, &name).await }));
    }
    while let Some(dial) = dials.join_next().await {
        let Ok(result) = dial.ok()? else { continue };
        match result {
            Ok(connection) => {
                connection.close(CloseCode::NORMAL, b"");
                return Some(DialBackStatus::Reached);
            }
            Err(ConnectError::Auth(AuthError::NameMismatch | AuthError::WrongCookie)) => {
                status = DialBackStatus::OtherNode;
            }
            Err(
                ConnectError::Timeout(_)
                | ConnectError::InvalidAddress(_)
                | ConnectError::CannotSend { .. }
                | ConnectError::WrongSource { .. },
            ) => {}
            // For example, the member is overloaded or is stopping.
            Err(_) => return None,
        }
    }
    // A NAT may send the response of a forwarded port from the port of the present connection, where the dial ignores it.
    let is_ambiguous = has_same_host && status == DialBackStatus::NoResponse;
    Some(if is_ambiguous { DialBackStatus::Reached } else { status })
}

/// Compares two addresses. A socket for both IP versions reports IPv4 addresses in their mapped form.
pub(crate) fn is_same_address(one: SocketAddr, other: SocketAddr) -> bool {
    one.ip().to_canonical() == other.ip().to_canonical() && one.port() == other.port()
}
