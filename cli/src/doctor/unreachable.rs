//! Causes of a failed connection from this host to a node.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use distribute::NodeName;
use distribute::error::{AuthError, ConnectError, TunnelStep};
use distribute::inspect::InspectionClient;
use futures_util::future::join_all;
use tokio::net::UdpSocket;

use super::finding::Finding;
use super::finding::Severity::{Note, Problem};
use super::paths;
use crate::access::Access;
use crate::cluster::Cluster;
use crate::contact::Contact;
use crate::output::explain;

pub(super) const NOT_RUNNING: &str = "not-running";
pub(super) const PORT_CLOSED: &str = "port-closed";

/// Like [`unreachable()`], for a member. If the contact reaches that member, its process is not at fault.
pub(super) async fn unreachable_member(
    cluster: &Cluster,
    access: &Access,
    name: &NodeName,
    is_dead: bool,
    error: &ConnectError,
) -> Finding {
    // A platform removes the DNS name together with the container.
    if is_dead && matches!(error, ConnectError::NoAddress(_) | ConnectError::LookupFailed { .. }) {
        let advice = "Start the process. `distribute force-leave` removes a dead member.";
        return Finding::new(Problem, NOT_RUNNING, name, "it is dead, and its host has no address", advice);
    }
    let finding = unreachable(access, &name.into(), error).await;
    if !matches!(error, ConnectError::Timeout(_)) {
        return finding;
    }
    let contact = cluster.contact();
    let Ok(Ok(_)) = cluster.ask(&contact, InspectionClient::PING, name.to_string()).await else { return finding };
    let (cause, fault, remedy) = match finding.cause {
        NOT_RUNNING => {
            (PORT_CLOSED, "is closed", "Publish or forward that port, with Docker by `-p HOST:PORT:PORT/udp`.")
        }
        cause => (cause, "does not respond", "Allow UDP from this host to that port, in firewalls, routes and NATs."),
    };
    let text = format!("it runs and responds to {contact}, but from this host, the UDP port in its name {fault}");
    let advice = format!("{remedy} If the node cannot accept connections, start it with `NodeBuilder::outbound_only`.");
    Finding::new(Problem, cause, name, text, advice)
}

/// Finds the cause of a failed connection.
pub(super) async fn unreachable(access: &Access, name: &Contact, error: &ConnectError) -> Finding {
    let problem = |cause, text: &str, advice: &str| Finding::new(Problem, cause, name, text, advice);
    match error {
        ConnectError::Auth(AuthError::WrongCookie | AuthError::InvalidProof) => wrong_cookie(access, name).await,
        ConnectError::Auth(AuthError::NameMismatch) => problem(
            "wrong-node-name",
            "another node answers at its address",
            "Check the host and port in the name of the node, and forwarded ports. With a PKI, also check --cert-names and \
             --cluster.",
        ),
        ConnectError::Auth(AuthError::UnsupportedProtocol) => problem(
            "protocol-version",
            "it speaks another version of the protocol, or is no node",
            "Use the same major version of the library on all nodes, and the same kind of authentication.",
        ),
        ConnectError::Auth(AuthError::Expired) => problem(
            "certificate-expired",
            "a certificate has expired or is not valid yet",
            "Renew the certificate, or correct the clocks of both hosts.",
        ),
        ConnectError::Auth(AuthError::NotAllowed) => {
            problem("not-allowed", "its allow list does not contain this tool", "Pass a name of the list with --name.")
        }
        ConnectError::Auth(error @ AuthError::Revoked) => problem(
            "wrong-credentials",
            &error.to_string(),
            "If that is intended, check that each member has the new list. Otherwise unblock its key on the members, or give it a new certificate.",
        ),
        ConnectError::Auth(error) => problem(
            "wrong-credentials",
            &error.to_string(),
            "Use the same kind of credentials as the members: --cookie-file, or --ca, --cert and --key of their PKI, or both.",
        ),
        ConnectError::NameInUse => problem(
            "duplicate-name",
            "it is connected to another process with the name of this tool",
            "Give each running process its own --name.",
        ),
        ConnectError::NoAddress(_) | ConnectError::InvalidAddress(_) => problem(
            "name-not-dialable",
            "the host in its name has no usable address here",
            "Name the node by an IP address or DNS name at which all other hosts reach it.",
        ),
        ConnectError::LookupFailed { .. } => {
            problem("name-not-dialable", &error.to_string(), "Check the DNS servers of this host.")
        }
        ConnectError::CannotSend { .. } => paths::cannot_send(name, &error.to_string()),
        ConnectError::WrongSource { .. } => paths::wrong_source(name, &error.to_string()),
        ConnectError::PathTooNarrow(_) => problem(
            "small-mtu",
            "it responds to small packets, but those of 1200 bytes are dropped",
            "Raise the MTU of the tunnel or VPN between the hosts to at least 1280 bytes.",
        ),
        ConnectError::PeerOverloaded => problem(
            "limit-reached",
            "it accepts no more connections",
            "Raise `Config::max_sessions` or `admission.max_handshakes`, or find out who connects.",
        ),
        ConnectError::PeerShuttingDown => Finding::new(
            Note,
            "shutting-down",
            name,
            "it is shutting down, or has left the cluster",
            "Wait until it has restarted.",
        ),
        ConnectError::UnsupportedVersion => problem(
            "protocol-version",
            "its release of the library is too far from that of this tool",
            "Use the tool in the version of the members. Upgrade all nodes by one release at a time, and to 0.1.6 before 0.2.",
        ),
        ConnectError::ProtocolViolation => problem(
            "protocol-version",
            "it responds, but one side violates the protocol",
            "Use the tool in the version of the members.",
        ),
        ConnectError::HandshakeTimeout | ConnectError::ConnectionLost => problem(
            "no-response",
            &format!("it responds, but does not complete the handshake: {error}"),
            "The process is stopping or starved of CPU time, or the network loses many packets.",
        ),
        ConnectError::Tunnel { step: TunnelStep::Forwarding, .. } => problem(
            "no-response",
            &error.to_string(),
            "The process is stopped or frozen, or the server of the tunnel does not reach its name and UDP port.",
        ),
        ConnectError::Tunnel { .. } => problem(
            "tunnel-failed",
            &error.to_string(),
            "Check the URL, forwarded ports and HTTPS_PROXY. The member needs `NodeBuilder::listen_for_tunnels`.",
        ),
        _ if !access.has_tunnel() && is_port_closed(name).await => problem(
            NOT_RUNNING,
            "no process listens on its UDP port",
            "Start the process. If it runs, check the port in the name of the node, and that its container publishes this UDP \
             port. `distribute force-leave` removes a dead member.",
        ),
        error => Finding::new(
            Problem,
            "no-response",
            name,
            format!("its host drops or does not answer packets: {}", explain(error)),
            "The process is frozen or starved of CPU time, the host is down, or a firewall drops UDP to this port.",
        ),
    }
}

/// Distinguishes a wrong cookie from a wrong name of the cluster.
async fn wrong_cookie(access: &Access, name: &Contact) -> Finding {
    const DEFAULT: &str = "default";
    if access.cluster != DEFAULT
        && let Ok(node) = access.start_node(DEFAULT).await
    {
        let connected = access.connect(&node, name).await;
        node.shutdown().await;
        if connected.is_ok() {
            let text = format!("its cluster is named `{DEFAULT}`, not `{}`", access.cluster);
            let advice = "Pass the right --cluster, or give all nodes the same `NodeBuilder::cluster`.";
            return Finding::new(Problem, "wrong-cluster-name", name, text, advice);
        }
    }
    let fingerprint = access.cookie().map(|cookie| cookie.fingerprint()).unwrap_or_default();
    Finding::new(
        Problem,
        "wrong-cookie",
        name,
        "it has another cookie than this host, or another name of the cluster",
        format!(
            "Run `distribute cookie show-fingerprint` on its host: here it prints {fingerprint}. If it differs, copy the \
             cookie file and restart the node. If not, pass --cluster with the name that the node logs when it starts."
        ),
    )
}

/// Returns whether all addresses of the host report that no process uses the port. Without a report, it may be open.
pub(super) async fn is_port_closed(name: &Contact) -> bool {
    let is_closed = async |address: SocketAddr| {
        let any: IpAddr = if address.is_ipv4() { [0; 4].into() } else { [0; 16].into() };
        // Without a route, the address says nothing about the node.
        let socket = UdpSocket::bind((any, 0)).await.ok()?;
        socket.connect(address).await.ok()?;
        // Nodes ignore this packet.
        socket.send(&[0]).await.ok()?;
        let error = socket.recv(&mut [0; 1]).await.err().map(|error| error.kind());
        // Windows reports a reset.
        Some(matches!(error, Some(ErrorKind::ConnectionRefused | ErrorKind::ConnectionReset)))
    };
    let probe = async {
        let addresses = tokio::net::lookup_host(name.host_and_port()?).await.ok()?;
        let reports = join_all(addresses.map(is_closed)).await;
        reports.into_iter().flatten().reduce(|all, is_closed| all && is_closed)
    };
    tokio::time::timeout(Duration::from_millis(500), probe).await == Ok(Some(true))
}
