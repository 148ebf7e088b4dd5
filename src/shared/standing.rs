//! State of the nodes to which this node routes calls. None of it ends a session.

use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};

use super::Shared;
use super::commands::SessionCommand;
use crate::error::{ConnectError, SendError};
use crate::id::{NodeId, NodeName};
use crate::proto::balance::Standing;
use crate::session::Session;
use crate::transport::path::acks::{Delivery, MIN_STALL};

/// A call checks its path at this part of its age, from [`MIN_STALL`] to [`MAX_CHECK_INTERVAL`], so that quiet streams
/// cost little.
const CHECK_DIVISOR: u32 = 32;
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl Shared {
    /// Returns whether a node should be avoided, and the number of its unfinished calls from this node.
    pub(crate) fn standing(&self, node: &NodeId, now: std::time::Instant) -> Standing {
        let is_suspected = self.members.is_suspected(node.name());
        let Some(session) = self.session(node.name()) else {
            let (load, streams) = if self.is_own(node) { self.methods.local_calls() } else { (0, 0) };
            return Standing { is_doubtful: is_suspected, is_relayed: false, load, streams };
        };
        let is_stalled = || session.connection().is_some_and(|it| it.transport().delivery(now) == Delivery::Stalled);
        Standing {
            is_doubtful: is_suspected || is_stalled(),
            is_relayed: self.expects_direct_path(&session) && session.is_relayed(),
            load: session.calls().waiting(),
            streams: session.calls().streams(),
        }
    }

    /// Returns whether a relay stands in for a failed path if this session uses one. Between two NATs, a relay is normal.
    pub(crate) fn expects_direct_path(&self, session: &Session) -> bool {
        self.has_fallback && !(self.flags.not_dialable && session.peer_flags.not_dialable)
    }

    /// Returns whether a request to a node would leave at once. If `is_wary`, the node must also have just sent data.
    pub(crate) fn is_reached(&self, node: &NodeId, is_wary: bool) -> bool {
        let Some(session) = self.session(node.name()) else { return self.with_id(|own| own.name() == node.name()) };
        let last_received = || session.connection()?.last_received();
        let is_recent = |received| crate::util::clock::now() < received + MIN_STALL / 2;
        session.is_connected() && (!is_wary || last_received().is_some_and(is_recent))
    }

    /// Waits for a new connection to a node, or for a pong on the present one, unless it [is reached](Self::is_reached).
    pub(crate) async fn reach(&self, node: NodeId, is_wary: bool) -> Result<(), SendError> {
        let failed = |error| SendError::not_connected(node.name(), error);
        if self.is_reached(&node, is_wary) {
            return Ok(());
        }
        if !self.is_connected(node.name()) {
            return self.connect(node.name(), false).await.map(drop).map_err(failed);
        }
        match self.query(|done| SessionCommand::Ping { peer: node.name().clone(), done }).await.flatten() {
            Some(pong) => pong.await.map(drop).map_err(|_| failed(ConnectError::ConnectionLost)),
            None => Ok(()),
        }
    }

    /// Returns the time since a peer has last acknowledged a packet, or `None` without a connection.
    pub(crate) fn silence(&self, peer: &NodeId) -> Option<Duration> {
        if self.is_own(peer) {
            return Some(Duration::ZERO);
        }
        let session = self.session(peer.name()).filter(|session| session.peer == *peer)?;
        let last_ack = session.connection()?.transport().last_ack()?;
        Some(crate::util::clock::now().saturating_duration_since(last_ack))
    }

    /// Pings a peer, and returns whether it acknowledges any packet within the limit, which includes a dial. The response alone
    /// could wait behind other data, or come from a later generation.
    pub(crate) async fn responds(&self, peer: &NodeId, limit: Duration) -> bool {
        let started = Instant::now();
        let _ = self.ping(peer.name(), limit).await;
        self.silence(peer).is_some_and(|silence| silence <= started.elapsed())
    }

    /// Sends a ping on the present connection, whose acknowledgement shows that the path works.
    pub(crate) fn ping_once(&self, peer: &NodeName) {
        self.command(SessionCommand::Ping { peer: peer.clone(), done: oneshot::channel().0 });
    }

    /// Waits until the path to a node is stalled, and returns `true`. Returns `false` at the limit. Takes at least
    /// [`MIN_STALL`].
    ///
    /// A quiet connection is pinged, because the node may have died after it acknowledged the request.
    pub(crate) async fn stalled(&self, node: &NodeId, limit: Option<Instant>) -> bool {
        let began = Instant::now();
        let mut next = began + MIN_STALL;
        let mut was_connected = true;
        loop {
            self.in_runtime(|| sleep_until(next)).await;
            let now = Instant::now();
            next = now + ((now - began) / CHECK_DIVISOR).clamp(MIN_STALL, MAX_CHECK_INTERVAL);
            let connection = self.session(node.name()).and_then(|session| session.connection());
            match &connection {
                None if self.is_own(node) => next = now + MAX_CHECK_INTERVAL,
                None if !was_connected => return true,
                None => {}
                Some(connection) => match connection.transport().delivery(now.into_std()) {
                    Delivery::Stalled => return true,
                    Delivery::WorksUntil(until) if next == now + MIN_STALL => next = until.into(),
                    Delivery::Quiet if connection.transport().claim_ping(now.into_std()) => {
                        self.ping_once(node.name());
                    }
                    Delivery::WorksUntil(_) | Delivery::Quiet => {}
                },
            }
            was_connected = connection.is_some();
            if limit.is_some_and(|limit| now >= limit) {
                return false;
            }
            next = limit.map_or(next, |limit| next.min(limit));
        }
    }
}
