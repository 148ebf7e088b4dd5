//! Tasks of relay connections, which carry the packets of relayed connections.

use std::sync::Arc;

use tokio::sync::{Notify, mpsc};

use crate::error::ConnectError;
use crate::id::{NodeId, NodeName};
use crate::proto::sessions::ConnectionId;
use crate::shared::Shared;
use crate::shared::commands::{ConnectionCommand, EstablishedConnection, RelayCommand};
use crate::transport::Connection;
use crate::transport::connection::DatagramError;
use crate::util::clock::now;
use crate::util::sync::lock;
use crate::wire::CloseCode;
use crate::wire::membership::ShortId;
use crate::wire::relay::{RelayDatagram, encode};

/// Forwards packets from and to a member until its relay connection ends. `ready` is notified when a packet for the
/// member is queued.
pub(crate) async fn forward(
    shared: Arc<Shared>,
    id: ConnectionId,
    established: Box<EstablishedConnection>,
    ready: Arc<Notify>,
) {
    let connection = &established.connection;
    let member = ShortId::of(&established.peer);
    let reading = async {
        while let Ok(datagram) = connection.read_datagram().await {
            // Datagrams of later protocol versions are ignored.
            let Ok(datagram) = RelayDatagram::decode(datagram) else { continue };
            if let Some(writer) = lock(&shared.relay).forward(member, datagram, now()) {
                writer.notify_one();
            }
        }
    };
    let writing = async {
        let mut number = 0_u16;
        loop {
            let Some(RelayDatagram { peer, part, packet }) = lock(&shared.relay).next(member, id.0) else {
                ready.notified().await;
                continue;
            };
            number = number.wrapping_add(1);
            for datagram in encode(peer, part, &packet, connection.max_datagram_size(), number) {
                if connection.send_datagram_wait(datagram).await == Err(DatagramError::ConnectionEnded) {
                    return;
                }
            }
        }
    };
    tokio::select! {
        biased;
        () = reading => {}
        () = writing => {}
    }
    lock(&shared.relay).disconnected(member, id.0);
    let end = connection.closed().await;
    shared.command(ConnectionCommand::Closed { connection: id, end });
}

/// Receives packets from a relay until the connection ends. Closes it if it has not been used for the idle timeout.
pub(crate) async fn receive(shared: Arc<Shared>, id: ConnectionId, established: Box<EstablishedConnection>) {
    let connection = &established.connection;
    let relay = established.peer.name();
    let Some(socket) = shared.endpoint().map(|endpoint| endpoint.relayed_socket().clone()) else { return };
    let reading = async {
        while let Ok(datagram) = connection.read_datagram().await {
            socket.receive(relay, datagram);
        }
    };
    tokio::pin!(reading);
    loop {
        let idle_at = socket.last_used(relay).unwrap_or_else(now) + shared.config.idle_timeout;
        if idle_at <= now() {
            connection.close(CloseCode::IDLE, b"");
        }
        tokio::select! {
            biased;
            () = &mut reading => break,
            () = tokio::time::sleep_until(idle_at.into()) => {}
        }
    }
    socket.relay_lost(relay);
    let end = connection.closed().await;
    shared.command(ConnectionCommand::Closed { connection: id, end });
}

/// Opens connections to these relays, unless there are any, and returns when the first one is open. If `peer` is given,
/// packets to it are sent through these relays.
pub(crate) async fn open(shared: &Shared, relays: &[NodeName], peer: Option<ShortId>) -> Result<(), ConnectError> {
    let (done, mut outcomes) = mpsc::unbounded_channel();
    for relay in relays {
        shared.command(RelayCommand::Open { relay: relay.clone(), peer, done: done.clone() });
    }
    drop(done);
    let mut last = ConnectError::Shutdown;
    while let Some(outcome) = outcomes.recv().await {
        match outcome {
            Ok(()) => return Ok(()),
            Err(error) => last = error,
        }
    }
    Err(last)
}

/// Dials a node through relays, to which the node must have relay connections too. The second relay is a standby.
pub(crate) async fn dial(shared: &Shared, peer: &NodeId, relays: &[NodeName]) -> Result<Connection, ConnectError> {
    let short = ShortId::of(peer);
    let is_dialable = shared.members.member(peer.name()).is_some_and(|member| !member.outbound_only);
    open(shared, relays, Some(short)).await.map_err(|error| match error {
        ConnectError::Shutdown if !relays.is_empty() => error,
        // The error describes a relay, and callers would take it for one of the peer.
        _ if is_dialable => ConnectError::Timeout(shared.config.connect_timeout),
        _ => ConnectError::OutboundOnly(peer.name().clone()),
    })?;
    let endpoint = shared.endpoint().ok_or(ConnectError::Shutdown)?;
    endpoint.dial_relayed(&shared.tls, short, peer.name()).await
}
