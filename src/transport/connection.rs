//! A QUIC connection to a peer.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use quinn::{ConnectionError, TransportErrorCode as Code, VarInt};

use super::path::acks::Delivery;
use super::path::congestion::Congestion;
use super::path::grade::Grade;
use super::streams::Windows;
pub(crate) use super::streams::{Receiver, Sender, StreamError};
use super::tls::{self, Credentials, PeerCertificate, Tls};
use super::window::receive::{Growth, Limits, MIN_WINDOW, ReceiveWindow};
pub(crate) use super::window::schedule::{MAX_LIGHT_WRITE, Share};
use crate::config::QuicConfig;
use crate::error::{AuthError, ConnectError, GuestRefusal};
use crate::id::{ClusterName, NodeName, is_relayed};
use crate::identity::HelloKey;
use crate::proto::peer::Rejection;
use crate::util::budget::MemoryShare;
use crate::util::clock::now;
use crate::util::sync::lock;
use crate::wire::{CloseCode, StreamKind};

/// Receive window of a connection until the HELLO exchange is complete, in bytes.
pub(crate) const HANDSHAKE_WINDOW: u32 = 16 * 1024;

/// Memory for the windows of one connection. Each part starts empty.
#[derive(Debug)]
pub(crate) struct WindowMemory {
    pub(crate) receive: MemoryShare,
    /// For [`Connection::widen`].
    pub(crate) unread: MemoryShare,
    pub(crate) send: MemoryShare,
}

/// Reason why a connection ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CloseReason {
    /// One side closed the connection with this code and reason.
    Closed { code: CloseCode, reason: Vec<u8>, by_peer: bool },
    /// TLS authentication failed on this side or at the peer.
    Auth(AuthError),
    /// The peer does not know the connection (stateless reset, RFC 9000, section 10.3). Either it has restarted, or it
    /// has closed the connection and its last packet was lost.
    Forgotten,
    /// The connection broke or timed out.
    Lost,
}

impl CloseReason {
    /// Returns the close code, or `None` if the connection was lost.
    pub(crate) fn code(&self) -> Option<CloseCode> {
        match self {
            Self::Closed { code, .. } => Some(*code),
            Self::Auth(_) | Self::Forgotten | Self::Lost => None,
        }
    }
}

/// Error returned when a datagram was not sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum DatagramError {
    #[error("connection is closed")]
    ConnectionEnded,
    #[error("datagram is too large for the path or the peer")]
    TooLarge,
}

/// Statistics of the network path from QUIC.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Path {
    pub(crate) rtt: Duration,
    /// Least round trip that the connection has had.
    pub(crate) min_rtt: Duration,
    /// Current maximum size of a datagram, or 0 if the peer accepts none.
    pub(crate) max_datagram: usize,
    /// Maximum size of a UDP payload that QUIC has found, in bytes.
    pub(crate) mtu: u16,
    pub(crate) packets_sent: u64,
    /// Sent packets that QUIC considers lost.
    pub(crate) packets_lost: u64,
    /// Bytes in UDP payloads.
    pub(crate) bytes_sent: u64,
    pub(crate) bytes_received: u64,
}

/// Values whose changes show whether the packets of a connection arrive.
#[cfg(feature = "tunnel")]
#[derive(Clone, Copy, Debug)]
pub(crate) struct Progress {
    /// Number of sent frames that need an acknowledgement.
    pub(crate) frames_sent: u64,
    pub(crate) last_ack: Option<Instant>,
    pub(crate) rtt: Duration,
}

/// A QUIC connection. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Connection {
    pub(super) connection: quinn::Connection,
    /// Credentials that this side presented.
    own: Arc<Credentials>,
    /// Key with which the peer proved its membership.
    proved: Arc<OnceLock<HelloKey>>,
    windows: Arc<Windows>,
    pub(super) congestion: Arc<Congestion>,
}

impl Connection {
    pub(super) fn new(connection: quinn::Connection, own: Arc<Credentials>, congestion: Arc<Congestion>) -> Self {
        let limits = Limits { window: HANDSHAKE_WINDOW.into(), streams: 0 };
        let windows = Arc::new(Windows::new(connection.clone(), congestion.clone(), limits));
        Self { connection, own, proved: Arc::default(), windows, congestion }
    }

    /// Returns whether the peer acknowledges the writes to streams.
    pub(crate) fn delivery(&self, now: Instant) -> Delivery {
        lock(&self.congestion.acks).delivery(now)
    }

    /// Returns the time since which a write to a stream waits, and the peer has acknowledged nothing.
    pub(crate) fn silent_since(&self) -> Option<Instant> {
        lock(&self.congestion.acks).silent_since()
    }

    /// Returns the time at which the next acknowledgement is expected, if a write to a stream waits for one.
    pub(crate) fn next_ack_due(&self) -> Option<Instant> {
        lock(&self.congestion.acks).next_due()
    }

    /// Lets one packet exceed the congestion window if an acknowledgement is overdue. Call this before a ping or a datagram.
    ///
    /// In an outage, the lost packets of a transfer fill the window. QUIC then sends only at doubling intervals, so it would
    /// notice seconds too late that the path has returned.
    pub(crate) fn allow_packet_in_outage(&self) {
        if self.next_ack_due().is_some_and(|due| due < now()) {
            self.congestion.has_extra_packet.store(true, Ordering::Relaxed);
        }
    }

    /// Returns whether data has waited for the time of [`Grade::Silent`] without any acknowledgement.
    pub(crate) fn is_silent(&self, now: Instant) -> bool {
        let Some(since) = lock(&self.congestion.acks).silent_since() else { return false };
        // Reading the round trip takes the lock of QUIC.
        since + Grade::Silent.after(Duration::ZERO) <= now && since + Grade::Silent.after(self.path().rtt) <= now
    }

    /// Returns whether the path has lost all or most of the data for the time of [`Grade::Failed`].
    pub(crate) fn has_failed(&self, now: Instant) -> bool {
        let rtt = self.path().rtt;
        let acks = lock(&self.congestion.acks);
        // A queue of this connection counts half. Its packets are acknowledged one after the other, unless the peer sends too.
        let longest_silence = Grade::Failed.after((rtt + acks.base_rtt.unwrap_or(rtt)) / 2);
        let is_silent = acks.silent_since().is_some_and(|since| since + longest_silence <= now);
        is_silent || acks.losses.duration().is_some_and(|duration| duration >= Grade::Failed.after(rtt))
    }

    /// Waits for a loss that extends the [failure](Self::has_failed).
    pub(crate) async fn lost_again(&self) {
        self.congestion.lossy.notified().await;
    }

    /// Returns the minimum round trip of a long path that has lost a packet.
    pub(crate) fn lossy_rtt(&self) -> Option<Duration> {
        self.congestion.lossy_rtt()
    }

    /// Records a short call, for which transfers keep the queue of the path short.
    pub(crate) fn on_short_call(&self) {
        self.congestion.has_call.store(true, Ordering::Relaxed);
    }

    /// Returns the last time at which the path has worked in both directions.
    pub(crate) fn last_ack(&self) -> Option<Instant> {
        lock(&self.congestion.acks).last_due()
    }

    /// Returns the arrival of the last acknowledgement, if its packet has taken at least this time.
    pub(crate) fn last_delayed_ack(&self, delay: Duration) -> Option<Instant> {
        lock(&self.congestion.acks).last_delayed(delay)
    }

    /// Unlike [`delivery`](Self::delivery), this covers datagrams and the pings of QUIC.
    #[cfg(feature = "tunnel")]
    pub(crate) fn progress(&self) -> Progress {
        let stats = self.connection.stats();
        let sent = stats.frame_tx;
        // After a loss, quinn probes the path with IMMEDIATE_ACK.
        let frames_sent = sent.stream + sent.datagram + sent.ping + sent.immediate_ack;
        Progress { frames_sent, last_ack: self.last_ack(), rtt: stats.path.rtt }
    }

    /// Waits until the peer has completed the handshake too, or the connection has ended. Until then the peer drops packets
    /// from a new address (RFC 9000, section 9). quinn has no event for it.
    #[cfg(feature = "tunnel")]
    pub(crate) async fn confirmed(&self) {
        while self.connection.stats().frame_rx.handshake_done == 0 && !self.is_closed() {
            tokio::time::sleep(self.connection.rtt() / 8 + Duration::from_millis(1)).await;
        }
    }

    /// Returns whether the caller should ping a [quiet](Delivery::Quiet) connection, because no other one just did.
    pub(crate) fn claim_ping(&self, now: Instant) -> bool {
        lock(&self.congestion.acks).claim_ping(now)
    }

    pub(super) fn sender(&self, stream: quinn::SendStream, kind: StreamKind) -> Sender {
        Sender::new(stream, kind, self.windows.clone())
    }

    fn receiver(&self, stream: quinn::RecvStream) -> Receiver {
        Receiver::new(stream, self.windows.clone())
    }

    /// Returns the current address of the peer.
    pub(crate) fn address(&self) -> SocketAddr {
        // An IPv6 socket that also accepts IPv4 returns IPv4 addresses in mapped form, which others cannot dial.
        let address = self.connection.remote_address();
        SocketAddr::new(address.ip().to_canonical(), address.port())
    }

    /// Returns whether the packets of this connection travel through a relay.
    pub(crate) fn is_relayed(&self) -> bool {
        is_relayed(self.address().ip())
    }

    /// Returns the credentials that this side presented in the handshake.
    pub(crate) fn own(&self) -> &Credentials {
        &self.own
    }

    /// Returns whether the credentials of this side have changed since the handshake.
    pub(crate) fn is_outdated(&self, tls: &Tls) -> bool {
        !self.own.presents_same_as(&tls.current())
    }

    /// Returns the certificate of the peer if it is still trusted.
    pub(crate) fn peer(&self, tls: &Tls) -> Result<PeerCertificate, AuthError> {
        tls.peer(&self.connection)
    }

    /// Stores the key with which the peer proved its membership.
    pub(crate) fn set_proof_key(&self, key: HelloKey) {
        let _ = self.proved.set(key);
    }

    /// Checks whether the peer is still trusted.
    pub(crate) fn recheck(&self, tls: &Tls, cluster: &ClusterName, peer: &NodeName) -> Result<(), AuthError> {
        let certificate = self.peer(tls)?;
        certificate.admits(cluster, peer)?;
        match self.proved.get() {
            Some(proved) if !certificate.proofs().iter().any(|key| key.is(proved)) => Err(AuthError::WrongCookie),
            _ => Ok(()),
        }
    }

    /// Returns keying material that only the two ends of this connection know.
    pub(crate) fn exporter(&self) -> [u8; 32] {
        tls::exporter(&self.connection)
    }

    /// Returns the number of frames in decrypted packets from the peer. It increases while the peer is alive.
    pub(crate) fn packets_received(&self) -> u64 {
        let frames = self.connection.stats().frame_rx;
        frames.acks + frames.ping + frames.stream + frames.datagram
    }

    /// Returns the number of bytes in both directions, including the overhead of QUIC.
    pub(crate) fn bytes_moved(&self) -> u64 {
        let stats = self.connection.stats();
        stats.udp_tx.bytes + stats.udp_rx.bytes
    }

    /// Returns the number of bytes that were read from all streams.
    pub(crate) fn bytes_read(&self) -> u64 {
        self.windows.change_receive(|window| window.total)
    }

    /// Waits until several writes have waited for each other since the last call.
    pub(crate) async fn contended(&self) {
        self.windows.send.contended.notified().await;
    }

    /// Sets fixed limits for an authenticated peer: the number of streams, and the receive window in bytes.
    pub(crate) fn raise_limits(&self, streams: u32, window: u64) {
        self.set_limits(Limits { window, streams }, None);
    }

    /// Like [`Connection::raise_limits`], with limits that follow the rate of the path.
    pub(crate) fn follow_path(&self, config: &QuicConfig, memory: WindowMemory) {
        let max = config.send_window.into();
        let growth = Growth { grown: memory.receive, lent: memory.unread, max };
        self.set_limits(Limits { window: MIN_WINDOW, streams: config.max_streams }, Some(growth));
        self.windows.send.follow_path(max, memory.send);
    }

    fn set_limits(&self, limits: Limits, growth: Option<Growth>) {
        // No further bidirectional streams are read, so their data would stay in memory.
        self.connection.set_max_concurrent_bi_streams(VarInt::from_u32(0));
        self.windows.change_receive(|window| *window = ReceiveWindow::new(limits, growth, now()));
    }

    /// Raises the receive window until the result is dropped, or returns `None` if the budget is exhausted. Use this
    /// for a stream that is not read for a while, because its data would otherwise block the other streams.
    pub(crate) fn widen(&self, bytes: u64) -> Option<Widened<'_>> {
        self.windows.change_receive(|window| window.widen(bytes)).then(|| Widened { connection: self, bytes })
    }

    /// Lets the other streams pass one that the peer has paused, until the result is dropped.
    pub(crate) fn overdraw(&self) -> Overdraft<'_> {
        self.windows.change_receive(ReceiveWindow::start_overdraft);
        Overdraft(self)
    }

    /// Returns how often the peer has reported that the window of the connection blocks it.
    pub(crate) fn blocked_reports(&self) -> u64 {
        self.connection.stats().frame_rx.data_blocked
    }

    /// Returns whether the receive window holds unused memory that another connection lacks. The caller must then close
    /// the connection, because nothing else frees that memory.
    pub(crate) fn give_to_shortage(&self) -> bool {
        self.windows.change_receive(|window| window.give_to_shortage(now()))
    }

    pub(crate) async fn open_control(&self) -> Result<(Sender, Receiver), StreamError> {
        let (send, recv) = self.connection.open_bi().await.map_err(|_| StreamError::ConnectionEnded)?;
        Ok((self.sender(send, StreamKind::Control), self.receiver(recv)))
    }

    pub(crate) async fn accept_control(&self) -> Result<(Sender, Receiver), StreamError> {
        let (send, recv) = self.connection.accept_bi().await.map_err(|_| StreamError::ConnectionEnded)?;
        Ok((self.sender(send, StreamKind::Control), self.receiver(recv)))
    }

    /// Opens a stream and sends its kind. Waits while the peer allows no more streams.
    pub(crate) async fn open(&self, kind: StreamKind) -> Result<Sender, StreamError> {
        let turn = self.windows.opening.lock().await;
        let stream = self.connection.open_uni().await.map_err(|_| StreamError::ConnectionEnded)?;
        drop(turn);
        let mut sender = self.sender(stream, kind);
        sender.write(&[kind.to_byte()]).await?;
        Ok(sender)
    }

    /// Opens a stream if the peer allows one, and no task waits for it. The caller must send its kind.
    pub(crate) fn try_open(&self, kind: StreamKind) -> Option<Sender> {
        let _turn = self.windows.opening.try_lock().ok()?;
        let opening = pin!(self.connection.open_uni());
        let Poll::Ready(Ok(stream)) = opening.poll(&mut Context::from_waker(Waker::noop())) else { return None };
        Some(self.sender(stream, kind))
    }

    pub(crate) async fn accept(&self) -> Result<Receiver, StreamError> {
        let stream = self.connection.accept_uni().await.map_err(|_| StreamError::ConnectionEnded)?;
        Ok(self.receiver(stream))
    }

    /// Opens a stream for the items of one streaming call. Waits while the peer allows no more of them.
    ///
    /// These are bidirectional streams that are used one way, so they have a limit of their own.
    pub(crate) async fn open_items(&self) -> Result<Sender, StreamError> {
        let (send, _) = self.connection.open_bi().await.map_err(|_| StreamError::ConnectionEnded)?;
        Ok(self.sender(send, StreamKind::Items))
    }

    /// Accepts a stream of [`Connection::open_items`].
    pub(crate) async fn accept_items(&self) -> Result<Receiver, StreamError> {
        // quinn ends the send half when it is dropped.
        let (_, recv) = self.connection.accept_bi().await.map_err(|_| StreamError::ConnectionEnded)?;
        Ok(self.receiver(recv))
    }

    /// Sets the number of streams for items that the peer may have open at once.
    pub(crate) fn allow_item_streams(&self, count: u32) {
        self.connection.set_max_concurrent_bi_streams(VarInt::from_u32(count));
    }

    /// Passes a datagram to QUIC, which buffers one datagram of full size. Waits while the buffer is full. If the
    /// future is dropped, nothing is sent.
    pub(crate) async fn send_datagram_wait(&self, bytes: Bytes) -> Result<(), DatagramError> {
        self.connection.send_datagram_wait(bytes).await.map_err(|error| match error {
            quinn::SendDatagramError::ConnectionLost(_) => DatagramError::ConnectionEnded,
            _ => DatagramError::TooLarge,
        })
    }

    /// Passes a datagram to QUIC. Returns `false` if it was dropped, because the buffer is full, or it is too large.
    pub(crate) fn try_send_datagram(&self, bytes: Bytes) -> bool {
        // `send_datagram` would drop older datagrams instead.
        let sending = pin!(self.connection.send_datagram_wait(bytes));
        matches!(sending.poll(&mut Context::from_waker(Waker::noop())), Poll::Ready(Ok(())))
    }

    /// Returns the current maximum size of a datagram in bytes, or 0 if the peer accepts none.
    pub(crate) fn max_datagram_size(&self) -> usize {
        self.connection.max_datagram_size().unwrap_or(0)
    }

    pub(crate) fn path(&self) -> Path {
        let stats = self.connection.stats();
        Path {
            rtt: stats.path.rtt,
            min_rtt: stats.path.min_rtt,
            max_datagram: self.max_datagram_size(),
            mtu: stats.path.current_mtu,
            packets_sent: stats.path.sent_packets,
            packets_lost: stats.path.lost_packets,
            bytes_sent: stats.udp_tx.bytes,
            bytes_received: stats.udp_rx.bytes,
        }
    }

    pub(crate) async fn read_datagram(&self) -> Result<Bytes, StreamError> {
        self.connection.read_datagram().await.map_err(|_| StreamError::ConnectionEnded)
    }

    /// Closes the connection immediately. Unacknowledged data may be lost.
    pub(crate) fn close(&self, code: CloseCode, reason: &[u8]) {
        self.close_if_open(code, reason);
    }

    /// Like `close`, but returns `false` if the connection had already ended.
    pub(crate) fn close_if_open(&self, code: CloseCode, reason: &[u8]) -> bool {
        // Closing again would make quinn replace the original reason.
        let is_open = self.connection.close_reason().is_none();
        if is_open {
            self.connection.close(VarInt::from_u32(code.0), reason);
        }
        is_open
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.connection.close_reason().is_some()
    }

    pub(crate) async fn closed(&self) -> CloseReason {
        end(&self.connection.closed().await)
    }
}

/// See [`Connection::widen`].
#[derive(Debug)]
pub(crate) struct Widened<'a> {
    connection: &'a Connection,
    bytes: u64,
}

impl Drop for Widened<'_> {
    fn drop(&mut self) {
        self.connection.windows.change_receive(|window| window.narrow(self.bytes));
    }
}

/// See [`Connection::overdraw`].
#[derive(Debug)]
pub(crate) struct Overdraft<'a>(&'a Connection);

impl Drop for Overdraft<'_> {
    fn drop(&mut self) {
        self.0.windows.change_receive(ReceiveWindow::end_overdraft);
    }
}

fn end(error: &ConnectionError) -> CloseReason {
    if let Some(auth) = tls::classify(error) {
        return CloseReason::Auth(auth);
    }
    match error {
        ConnectionError::ApplicationClosed(close) => {
            let code = u32::try_from(close.error_code.into_inner()).map_or(CloseCode::PROTOCOL_VIOLATION, CloseCode);
            CloseReason::Closed { code, reason: close.reason.to_vec(), by_peer: true }
        }
        // The local caller knows why it closed the connection.
        ConnectionError::LocallyClosed => {
            CloseReason::Closed { code: CloseCode::NORMAL, reason: Vec::new(), by_peer: false }
        }
        // The peer has closed the connection during the TLS handshake, in which QUIC hides the close code, or it has
        // restarted since its Retry.
        ConnectionError::ConnectionClosed(close)
            if [Code::NO_ERROR, Code::APPLICATION_ERROR, Code::INVALID_TOKEN].contains(&close.error_code) =>
        {
            CloseReason::Lost
        }
        ConnectionError::TransportError(_) | ConnectionError::ConnectionClosed(_) => {
            CloseReason::Closed { code: CloseCode::PROTOCOL_VIOLATION, reason: Vec::new(), by_peer: true }
        }
        ConnectionError::Reset => CloseReason::Forgotten,
        _ => CloseReason::Lost,
    }
}

/// Converts the end of a connection during its TLS handshake. `limit` is the time limit of the handshake.
pub(super) fn connect_error(error: &ConnectionError, limit: Duration) -> ConnectError {
    match (error, end(error)) {
        (ConnectionError::TimedOut, _) => ConnectError::Timeout(limit),
        (ConnectionError::ConnectionClosed(close), _) if close.error_code == Code::CONNECTION_REFUSED => {
            ConnectError::PeerOverloaded
        }
        (_, CloseReason::Auth(auth)) => ConnectError::Auth(auth),
        (_, CloseReason::Forgotten | CloseReason::Lost) => ConnectError::ConnectionLost,
        (_, CloseReason::Closed { by_peer: false, .. }) => ConnectError::Shutdown,
        (_, CloseReason::Closed { code, reason, .. }) => rejection_error(code, &reason, true),
    }
}

/// Converts the close code and reason with which one side has ended a handshake.
pub(crate) fn rejection_error(code: CloseCode, reason: &[u8], by_peer: bool) -> ConnectError {
    match code {
        CloseCode::HELLO_TIMEOUT => ConnectError::HandshakeTimeout,
        CloseCode::INVALID_PROOF => ConnectError::Auth(AuthError::InvalidProof),
        CloseCode::NAME_MISMATCH => ConnectError::Auth(AuthError::NameMismatch),
        CloseCode::NAME_IN_USE => ConnectError::NameInUse,
        CloseCode::TO_SELF => ConnectError::ToSelf,
        CloseCode::LIMIT_REACHED if reason == Rejection::member_list_full().reason => ConnectError::MemberListFull,
        CloseCode::LIMIT_REACHED if by_peer => ConnectError::PeerOverloaded,
        CloseCode::LIMIT_REACHED => ConnectError::Overloaded,
        CloseCode::MODE_MISMATCH => ConnectError::Auth(AuthError::ModeMismatch),
        CloseCode::NOT_ALLOWED => ConnectError::Auth(AuthError::NotAllowed),
        CloseCode::GUEST_REFUSED => {
            GuestRefusal::from_reason(reason).map_or(ConnectError::ConnectionLost, ConnectError::Guest)
        }
        CloseCode::TRUST_CHANGED => ConnectError::Auth(AuthError::TrustChanged),
        CloseCode::SHUTDOWN if by_peer => ConnectError::PeerShuttingDown,
        CloseCode::SHUTDOWN => ConnectError::Shutdown,
        CloseCode::UNSUPPORTED_VERSION => ConnectError::UnsupportedVersion,
        CloseCode::PROTOCOL_VIOLATION | CloseCode::FRAME_TOO_LARGE => ConnectError::ProtocolViolation,
        _ => ConnectError::ConnectionLost,
    }
}
