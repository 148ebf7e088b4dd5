//! Sessions of a node with its peers.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, PoisonError, RwLock, Weak};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use super::Shared;
use super::commands::{PingAnswer, SessionCommand};
use crate::config::{Config, Limits};
use crate::error::{ConnectError, DisconnectReason};
use crate::id::NodeName;
use crate::proto::flow::NoticeRequest;
use crate::proto::peer::VerifiedPeer;
use crate::proto::sessions::SessionId;
use crate::session::budgets::{NodeBudgets, PoolChange};
use crate::session::traffic::SessionTotals;
use crate::session::{Session, SessionNode};
use crate::util::sync::lock;

/// Sessions by peer, their counters, and the memory budgets that they share.
#[derive(Debug)]
pub(crate) struct SessionTable {
    by_peer: RwLock<HashMap<NodeName, Arc<Session>, foldhash::fast::RandomState>>,
    pub(crate) totals: SessionTotals,
    pub(crate) budgets: Arc<NodeBudgets>,
    /// Peers for which [`Shared::request_connection`] has queued a command, so that repeated sends queue only one.
    requested: Mutex<HashSet<NodeName>>,
}

impl SessionTable {
    pub(crate) fn new(config: &Config, limits: &Limits) -> Self {
        Self {
            by_peer: RwLock::default(),
            totals: SessionTotals::default(),
            budgets: NodeBudgets::new(config, limits),
            requested: Mutex::default(),
        }
    }

    pub(crate) fn insert(&self, session: Arc<Session>) {
        self.totals.open(&session);
        let mut sessions = self.by_peer.write().unwrap_or_else(PoisonError::into_inner);
        sessions.insert(session.peer.name().clone(), session);
    }

    /// Removes this session, but not a later one with the same peer.
    pub(crate) fn remove(&self, session: &Session) {
        let mut sessions = self.by_peer.write().unwrap_or_else(PoisonError::into_inner);
        if sessions.get(session.peer.name()).is_some_and(|present| present.id == session.id) {
            sessions.remove(session.peer.name());
        }
    }

    /// Called when the node task handles a requested connection. Later sends request the next one.
    pub(crate) fn connection_requested(&self, peer: &NodeName) {
        lock(&self.requested).remove(peer);
    }
}

impl Shared {
    pub(crate) fn session(&self, peer: &NodeName) -> Option<Arc<Session>> {
        self.sessions.by_peer.read().unwrap_or_else(PoisonError::into_inner).get(peer).cloned()
    }

    /// Returns the session with a peer, unless it is closing. Use [`Shared::connect`] to wait for the next one.
    pub(crate) fn open_session(&self, peer: &NodeName) -> Option<Arc<Session>> {
        self.session(peer).filter(|session| !session.is_closing())
    }

    /// Returns the sessions, oldest first.
    pub(crate) fn sessions(&self) -> Vec<Arc<Session>> {
        let by_peer = self.sessions.by_peer.read().unwrap_or_else(PoisonError::into_inner);
        let mut sessions: Vec<_> = by_peer.values().cloned().collect();
        sessions.sort_unstable_by_key(|session| session.id);
        sessions
    }

    /// Returns whether the peer is connected.
    pub(crate) fn is_connected(&self, peer: &NodeName) -> bool {
        self.session(peer).is_some_and(|session| session.is_connected())
    }

    /// Creates a session with a peer.
    pub(crate) fn new_session(self: &Arc<Self>, id: SessionId, peer: &VerifiedPeer) -> Arc<Session> {
        let node: Weak<Self> = Arc::downgrade(self);
        Session::new(id, peer, &self.config, &self.limits, &self.sessions.budgets, node)
    }

    /// Ends a session, and notifies monitors and mailboxes.
    pub(crate) fn end_session(self: &Arc<Self>, session: &Session, reason: DisconnectReason) {
        let (downs, flows) = session.end_receiving();
        self.retire_session(session, reason);
        for (monitor, reason) in downs {
            self.monitors.deliver(monitor, reason);
        }
        self.mailboxes.session_ended(session.id, &flows);
        session.end_calls(reason);
        self.sessions.totals.close(session.id);
    }

    /// Requests a connection to the peer, because data is queued for it.
    pub(crate) fn request_connection(&self, peer: &NodeName) {
        if self.config.role.is_restricted() || !lock(&self.sessions.requested).insert(peer.clone()) {
            return;
        }
        self.command(SessionCommand::Connect { peer: peer.clone(), urgent: false, done: None });
    }

    /// Returns the session with a peer. Dials if there is none, and after the end of a closing one.
    ///
    /// Waits for at most `connect_timeout`.
    pub(crate) async fn connect(&self, peer: &NodeName, urgent: bool) -> Result<Arc<Session>, ConnectError> {
        self.connect_within(peer, urgent, self.config.connect_timeout).await
    }

    /// Like [`connect`](Self::connect), with another limit for the wait. The node dials without a backoff if `urgent`.
    pub(crate) async fn connect_within(
        &self,
        peer: &NodeName,
        urgent: bool,
        limit: Duration,
    ) -> Result<Arc<Session>, ConnectError> {
        if self.is_closing() {
            return Err(ConnectError::Shutdown);
        }
        if self.id().name() == peer {
            return Err(ConnectError::ToSelf);
        }
        if self.config.role.is_restricted() {
            return self.session(peer).filter(|session| session.is_connected()).ok_or(ConnectError::NoSession);
        }
        let (done, connected) = oneshot::channel();
        self.command(SessionCommand::Connect { peer: peer.clone(), urgent, done: Some(done) });
        match self.in_runtime(|| timeout(limit, connected)).await {
            Err(_) => Err(self.timeout_error(peer, limit)),
            Ok(connected) => connected.unwrap_or(Err(ConnectError::Shutdown)),
        }
    }

    /// Pings a peer and returns the round-trip time. Connects first if there is no connection.
    pub(crate) async fn ping(&self, peer: &NodeName, limit: Duration) -> Result<Duration, ConnectError> {
        if self.id().name() == peer {
            return Ok(Duration::ZERO);
        }
        let ping = async {
            loop {
                let session = self.connect(peer, false).await?;
                let sent = Instant::now();
                let answer = match self.query(|done| SessionCommand::Ping { peer: peer.clone(), done }).await.flatten()
                {
                    Some(answer) => answer.await.ok(),
                    None => Some(PingAnswer::Closed),
                };
                match answer {
                    Some(PingAnswer::Pong) => return Ok(sent.elapsed()),
                    Some(PingAnswer::Closed) if !session.is_closing() => {}
                    _ => return Err(ConnectError::ConnectionLost),
                }
            }
        };
        self.in_runtime(|| timeout(limit, ping)).await.unwrap_or_else(|_| Err(self.timeout_error(peer, limit)))
    }

    /// Handles a change of the credit pool. Sessions that wait for credit try again. If credit has become scarce or is
    /// no longer scarce, the sessions that use the pool notify their peers.
    pub(crate) fn pool_changed(&self, mut change: PoolChange) {
        while !change.is_empty() {
            let mut next = PoolChange::default();
            let affected = change.affected().filter_map(|id| self.sessions.totals.session(id));
            affected.for_each(|session| next.add(session.messages().pool_changed()));
            change = next;
        }
    }
}

impl SessionNode for Shared {
    fn request_connection(&self, peer: &NodeName) {
        self.request_connection(peer);
    }

    fn pool_changed(&self, change: PoolChange) {
        self.pool_changed(change);
    }

    fn request_notices(&self, session: SessionId, requests: &[NoticeRequest]) {
        self.mailboxes.request_notices(session, requests);
    }
}
