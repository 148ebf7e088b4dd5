//! The search of a guest for a gate, again after each session.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::{JoinResult, Search, Seed, tunnel_server};
use crate::connection::race::race_udp;
use crate::error::{AuthError, ConnectError, GuestRefusal};
use crate::event_log::target;
use crate::session::Session;
use crate::shared::Shared;
use crate::shared::backoff::{Backoff, BackoffPolicy};
use crate::shared::commands::SessionCommand;
use crate::shared::guests::{Uplink, UplinkStatus};
use crate::transport::Connection;
use crate::util::sync::lock;
use crate::wire::Purpose;

const SEARCHES: BackoffPolicy = BackoffPolicy {
    operation: "search for a gate",
    first: Duration::from_millis(500),
    longest: Duration::from_secs(15),
};

/// Pause after a refusal that will be repeated.
const REFUSED_PAUSE: Duration = Duration::from_secs(60);

/// Time after which the next gate is dialled beside one that does not respond.
const ATTEMPT_DELAY: Duration = Duration::from_millis(1500);

impl Search {
    pub(super) async fn keep_gate(&mut self, uplink: &Uplink) {
        let mut backoff = Backoff::with_seed(self.rng.get_seed(), SEARCHES);
        let mut last = None;
        loop {
            let version = self.shared.tls.version();
            let found = self.find_gate(uplink, last.take()).await;
            match found {
                Ok((seed, session)) => {
                    let started = Instant::now();
                    self.use_session(uplink, session, version).await;
                    self.joins.set_result(&seed, JoinResult::Failed(ConnectError::ConnectionLost));
                    last = Some(seed);
                    if started.elapsed() > SEARCHES.longest {
                        backoff.reset();
                    }
                }
                Err(_) if self.shared.tls.version() != version => {}
                Err(error) => self.on_no_gate(uplink, error),
            }
            let is_refused = uplink.status.borrow().is_refused();
            let pause = backoff.next_delay();
            let delay = if is_refused { REFUSED_PAUSE + self.jittered(SEARCHES.longest) } else { pause };
            if timeout(delay, self.until_new_credential(uplink, version)).await.is_ok() {
                backoff.reset();
            }
        }
    }

    fn on_no_gate(&self, uplink: &Uplink, error: Option<ConnectError>) {
        let before = uplink.status.send_replace(UplinkStatus { session: None, error: error.clone() });
        if let Some(error) = error.filter(|error| Some(error) != before.error.as_ref()) {
            tracing::warn!(target: target::NODE, error = %error.with_cause(), "cannot connect to a gate");
        }
        self.joins.tried();
    }

    async fn until_new_credential(&self, uplink: &Uplink, version: u64) {
        while self.shared.tls.version() == version {
            uplink.credential_changed.notified().await;
        }
    }

    /// Returns when the session has ended.
    async fn use_session(&self, uplink: &Uplink, session: Arc<Session>, version: u64) {
        let mut events = self.shared.events.subscribe_to_changes();
        let mut ended = std::pin::pin!(async { while !session.is_ended() && events.next().await.is_some() {} });
        if self.shared.tls.version() == version {
            uplink.status.send_replace(UplinkStatus { session: Some(session.clone()), error: None });
            self.joins.tried();
        }
        tokio::select! {
            biased;
            () = &mut ended => {}
            () = self.until_new_credential(uplink, version) => {
                self.shared.command(SessionCommand::Disconnect { peer: session.peer.name().clone() });
                ended.await;
            }
        }
        uplink.status.send_replace(UplinkStatus::default());
    }

    /// Tries the seeds in a random order, then the seed of the last session, and then the tunnel.
    async fn find_gate(
        &mut self,
        uplink: &Uplink,
        last: Option<Seed>,
    ) -> Result<(Seed, Arc<Session>), Option<ConnectError>> {
        let mut seeds = self.unknown_seeds().await;
        seeds.sort_by_key(|seed| (*seed == Seed::Tunnel, Some(seed) == last.as_ref()));
        let mut seeds = seeds.into_iter().peekable();
        let mut attempts = JoinSet::new();
        loop {
            if let Some(seed) = seeds.next() {
                let shared = self.shared.clone();
                attempts.spawn(async move { (dial(&shared, &seed).await, seed) });
            }
            let attempt = tokio::select! {
                biased;
                attempt = attempts.join_next() => attempt,
                () = sleep(ATTEMPT_DELAY), if seeds.peek().is_some() => continue,
            };
            let Some(Ok((dialled, seed))) = attempt else { break };
            match async { start_session(&self.shared, uplink, dialled?).await }.await {
                Ok(session) => {
                    self.joins.connected(&seed, session.peer.name().clone());
                    return Ok((seed, session));
                }
                Err(error) => self.joins.set_result(&seed, JoinResult::Failed(for_guest(error))),
            }
        }
        Err(self.joins.report().failed().map(|(_, error)| error.clone()).max_by_key(relevance))
    }
}

async fn dial(shared: &Shared, seed: &Seed) -> Result<Connection, ConnectError> {
    match seed {
        Seed::Node(name) => race_udp(shared, name, Purpose::Hidden).await,
        Seed::Address(address) => {
            shared.endpoint().ok_or(ConnectError::Shutdown)?.dial_anyone(&shared.tls, *address).await
        }
        #[cfg(feature = "tunnel")]
        Seed::Tunnel => {
            let member = tunnel_server(shared).await?;
            let dial = |done| crate::shared::tunnels::TunnelCommand::Dial { member, purpose: Purpose::Hidden, done };
            shared.tunnels.query(dial).await
        }
        #[cfg(not(feature = "tunnel"))]
        Seed::Tunnel => Err(tunnel_server(shared).await.expect_err("there are no tunnels")),
        Seed::Dns { .. } => unreachable!("hosts are resolved before"),
    }
}

/// Lets the node task run the HELLO exchange on a connection.
async fn start_session(shared: &Shared, uplink: &Uplink, connection: Connection) -> Result<Arc<Session>, ConnectError> {
    /// An unused connection would keep the socket open.
    struct Offered<'a>(&'a Uplink);

    impl Drop for Offered<'_> {
        fn drop(&mut self) {
            lock(&self.0.dialled).take();
        }
    }

    let peer = connection.peer(&shared.tls)?.gate_name().ok_or(AuthError::InvalidCertificate)?;
    if peer == *shared.id().name() {
        return Err(ConnectError::NameInUse);
    }
    *lock(&uplink.dialled) = Some((peer.clone(), connection));
    let _offered = Offered(uplink);
    let connect = |done| SessionCommand::Connect { peer, urgent: true, done: Some(done) };
    shared.query(connect).await.ok_or(ConnectError::Shutdown)?
}

/// Replaces the errors whose advice applies only to members.
fn for_guest(error: ConnectError) -> ConnectError {
    match error {
        ConnectError::Auth(AuthError::WrongCookie) => ConnectError::Guest(GuestRefusal::OtherIssuer),
        ConnectError::Auth(AuthError::UnsupportedProtocol) => ConnectError::Guest(GuestRefusal::NotAGate),
        // The node task has repeated a failed dial.
        ConnectError::NoSession => ConnectError::ConnectionLost,
        error => error,
    }
}

/// Ranks the errors of several seeds. A seed that belongs to others says nothing about a gate that is only down.
fn relevance(error: &ConnectError) -> u8 {
    match error {
        ConnectError::Guest(GuestRefusal::OtherIssuer | GuestRefusal::NotAGate) => 0,
        ConnectError::CannotSend { .. } => 1,
        ConnectError::Timeout(_) => 2,
        ConnectError::Guest(_) => 4,
        _ => 3,
    }
}
