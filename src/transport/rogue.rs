//! Protocol violations by a peer, for tests.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{AsyncUdpSocket, VarInt};

use super::path::acks::AckRate;
use super::path::congestion::{Algorithm, Congestion};
use super::tls::{self, Tls};
use super::{Connection, Endpoint};
use crate::error::ConnectError;
use crate::id::{NodeName, relayed_address};
use crate::transport::connection::{Sender, StreamError};
use crate::transport::relayed::RelayedSocket;
use crate::wire::membership::ShortId;

impl Endpoint {
    /// Dials with any TLS configuration.
    pub(crate) async fn dial_as(&self, tls: QuicClientConfig, address: SocketAddr) -> Result<Connection, ConnectError> {
        let mut client = quinn::ClientConfig::new(Arc::new(tls));
        client.transport_config(self.default_settings());
        let connecting = self.quinn.connect_with(client, address, tls::SERVER_NAME).expect("a good address");
        let connected = connecting.await.map_err(|error| {
            crate::transport::connection::connect_error(&error, self.config.connection.handshake_timeout)
        });
        connected.map(|connection| {
            Connection::new(
                connection,
                tls::tests::unrelated_credentials(),
                Congestion::new(Algorithm::Local, AckRate::Standard, None),
            )
        })
    }

    /// Accepts with any TLS configuration.
    pub(crate) fn serve_as(&self, tls: QuicServerConfig) {
        let mut server = quinn::ServerConfig::with_crypto(Arc::new(tls));
        server.transport_config(self.default_settings());
        *self.posing.lock().unwrap() = Some(Arc::new(server));
    }

    /// Sends a first packet. It is retransmitted until the result is dropped.
    pub(crate) fn knock(&self, tls: &Tls, address: SocketAddr, expected: &NodeName) -> PendingHandshake {
        let mut client = quinn::ClientConfig::new(Arc::new(tls.dial(Some(expected)).0));
        client.transport_config(self.default_settings());
        PendingHandshake {
            _connecting: self.quinn.connect_with(client, address, tls::SERVER_NAME).expect("a good address"),
        }
    }
}

impl RelayedSocket {
    /// Sends invalid packets to a peer behind a relay.
    pub(crate) fn spray(&self, peer: ShortId, packets: usize) {
        let transmit = quinn::udp::Transmit {
            destination: relayed_address(peer.0),
            ecn: None,
            contents: &[0x40; 1400],
            segment_size: None,
            src_ip: None,
        };
        for _ in 0..packets {
            self.try_send(&transmit).expect("it is always writable");
        }
    }
}

/// A handshake that has started.
#[derive(Debug)]
pub(crate) struct PendingHandshake {
    _connecting: quinn::Connecting,
}

impl Connection {
    /// Opens a stream without sending its kind.
    pub(crate) async fn open_mute(&self) -> Result<Sender, StreamError> {
        let stream = self.connection.open_uni().await.map_err(|_| StreamError::ConnectionEnded)?;
        Ok(self.sender(stream, crate::wire::StreamKind::Messages))
    }

    pub(crate) fn send_datagram(&self, bytes: Bytes) -> bool {
        self.connection.send_datagram(bytes).is_ok()
    }

    pub(crate) fn is_open(&self) -> bool {
        self.connection.close_reason().is_none()
    }

    /// Closes the connection with any code that QUIC can encode.
    pub(crate) fn close_as(&self, code: u64, reason: &[u8]) {
        self.connection.close(VarInt::from_u64(code).expect("a code of QUIC"), reason);
    }
}

/// Sends datagrams to a socket without QUIC.
#[cfg(feature = "sim")]
pub(crate) fn spray(host: &crate::transport::sim::Host, to: SocketAddr, datagrams: impl IntoIterator<Item = Vec<u8>>) {
    let socket = host.bind(0).expect("a free port");
    for contents in datagrams {
        let transmit =
            quinn::udp::Transmit { destination: to, ecn: None, contents: &contents, segment_size: None, src_ip: None };
        let _ = socket.try_send(&transmit);
    }
}

/// Returns the first datagram that arrives at a port. A `request` is sent from that port first.
#[cfg(feature = "sim")]
pub(crate) async fn first_datagram(
    host: &super::sim::Host,
    port: u16,
    request: Option<(SocketAddr, &[u8])>,
) -> Vec<u8> {
    let socket = host.bind(port).expect("a free port");
    if let Some((destination, contents)) = request {
        let _ = socket.try_send(&quinn::udp::Transmit {
            destination,
            ecn: None,
            contents,
            segment_size: None,
            src_ip: None,
        });
    }
    let mut bytes = vec![0; 2000];
    let mut meta = [quinn::udp::RecvMeta::default()];
    let receive = |context: &mut std::task::Context<'_>| {
        socket.poll_recv(context, &mut [std::io::IoSliceMut::new(&mut bytes)], &mut meta)
    };
    std::future::poll_fn(receive).await.expect("no errors in memory");
    bytes.truncate(meta[0].len);
    bytes
}
