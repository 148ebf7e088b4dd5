//! The search of a guest for a gate: after each session, and while its gate is impaired.

mod dials;
mod refusals;

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use self::dials::Dials;
use self::refusals::Refusals;
use super::{JoinResult, Search, Seed};
use crate::error::{AuthError, ConnectError, GuestRefusal};
use crate::event_log::target;
use crate::id::NodeName;
use crate::session::Session;
use crate::shared::Shared;
use crate::shared::backoff::{Backoff, BackoffPolicy};
use crate::shared::commands::SessionCommand;
use crate::shared::guests::{Uplink, UplinkStatus};
use crate::transport::Connection;
use crate::util::sync::lock;

const SEARCHES: BackoffPolicy = BackoffPolicy {
    operation: "search for a gate",
    first: Duration::from_millis(500),
    longest: Duration::from_secs(15),
};

/// The first delay spreads the guests of one gate, which all learn of its impairment together.
const MOVES: BackoffPolicy = BackoffPolicy {
    operation: "search for a better gate",
    first: Duration::from_secs(4),
    longest: Duration::from_secs(30),
};

/// Pause after a refusal that will be repeated.
const REFUSED_PAUSE: Duration = Duration::from_secs(60);

/// A session with a gate, and the seed that has led to it.
struct Found {
    seed: Seed,
    session: Arc<Session>,
}

/// The reason for a search.
#[derive(Clone, Copy)]
enum Goal<'a> {
    /// The guest has no session. The seed of its last one is tried last.
    Any {
        last: Option<&'a Seed>,
    },
    Better {
        present: &'a Seed,
    },
}

impl Search {
    pub(super) async fn keep_gate(&mut self, uplink: &Uplink) {
        let shared = self.shared.clone();
        loop {
            let version = shared.tls.version();
            let new_credential = async {
                while shared.tls.version() == version {
                    uplink.credential_changed.notified().await;
                }
            };
            tokio::select! {
                biased;
                () = new_credential => {}
                () = self.use_credential(uplink) => {}
            }
            uplink.status.send_replace(UplinkStatus::default());
            for (seed, result) in self.joins.report().seeds {
                if let JoinResult::Connected { .. } = result {
                    self.joins.set_result(&seed, JoinResult::Failed(ConnectError::ConnectionLost));
                }
            }
            for session in shared.sessions() {
                disconnect(&shared, session.peer.name());
                until_ended(&shared, &session).await;
            }
        }
    }

    async fn use_credential(&mut self, uplink: &Uplink) {
        // It counts only short sessions in a row, and not the failures before them.
        let mut reconnects = Backoff::with_seed(self.rng.u64(..), SEARCHES);
        let mut last = None;
        loop {
            let found = self.search(uplink, Goal::Any { last: last.as_ref() }).await;
            let started = Instant::now();
            last = Some(self.use_sessions(uplink, found).await);
            if started.elapsed() > SEARCHES.longest {
                reconnects.reset();
            }
            sleep(reconnects.next_delay()).await;
        }
    }

    /// Uses a session, and those with better gates. Returns the last seed when its session has ended.
    async fn use_sessions(&mut self, uplink: &Uplink, mut present: Found) -> Seed {
        let shared = self.shared.clone();
        loop {
            self.joins.connected(&present.seed, present.session.peer.name().clone());
            uplink.status.send_replace(UplinkStatus { session: Some(present.session.clone()), error: None });
            self.joins.tried();
            let better = tokio::select! {
                biased;
                () = until_ended(&shared, &present.session) => None,
                better = self.find_better_gate(uplink, &present.seed) => Some(better),
            };
            self.joins.set_result(&present.seed, JoinResult::Failed(ConnectError::ConnectionLost));
            uplink.status.send_replace(UplinkStatus::default());
            let Some(better) = better else { return present.seed };
            disconnect(&shared, present.session.peer.name());
            present = better;
        }
    }

    async fn find_better_gate(&mut self, uplink: &Uplink, present: &Seed) -> Found {
        loop {
            tokio::select! {
                biased;
                () = uplink.impairment_changed.notified() => {}
                found = self.search(uplink, Goal::Better { present }), if uplink.should_leave() => return found,
            }
        }
    }

    /// Repeats rounds until a gate admits this guest.
    async fn search(&mut self, uplink: &Uplink, goal: Goal<'_>) -> Found {
        let is_move = matches!(goal, Goal::Better { .. });
        let mut backoff = Backoff::with_seed(self.rng.u64(..), if is_move { MOVES } else { SEARCHES });
        let mut refusals = Refusals::new(Instant::now());
        if is_move {
            sleep(backoff.next_delay()).await;
        }
        let mut may_be_congested = false;
        loop {
            let mut dials = Box::new(self.plan_round(goal, &mut refusals).await);
            dials.dials_silent_gate &= !may_be_congested;
            if let Some(found) = Box::pin(self.run_round(uplink, &mut dials)).await {
                return found;
            }
            may_be_congested = dials.may_be_congested;
            drop(dials);
            refusals.record(&self.joins.report(), Instant::now());
            if !is_move {
                self.on_no_gate(uplink);
            }
            let is_refused = refusals.is_lasting() || uplink.status.borrow().is_refused();
            sleep(if is_refused { REFUSED_PAUSE + self.jittered(SEARCHES.longest) } else { backoff.next_delay() })
                .await;
        }
    }

    async fn plan_round(&mut self, goal: Goal<'_>, refusals: &mut Refusals) -> Dials {
        let mut seeds = self.unknown_seeds().await;
        match goal {
            Goal::Any { last } => {
                if let Some(index) = seeds.iter().position(|seed| Some(seed) == last) {
                    let last = seeds.remove(index);
                    seeds.push(last);
                }
            }
            // The tunnel may have other gates.
            Goal::Better { present } => seeds.retain(|seed| seed != present || *seed == Seed::Tunnel),
        }
        let is_urgent = matches!(goal, Goal::Any { .. }) && !refusals.is_lasting();
        let has_turn = !is_urgent && refusals.select(&mut seeds, Instant::now());
        Dials::new(self.shared.clone(), seeds, is_urgent || has_turn)
    }

    async fn run_round(&self, uplink: &Uplink, dials: &mut Dials) -> Option<Found> {
        while let Some((seed, dialled)) = dials.next().await {
            match async { start_session(&self.shared, uplink, dialled?).await }.await {
                Ok(session) => return Some(Found { seed, session }),
                Err(error) => self.joins.set_result(&seed, JoinResult::Failed(for_guest(error))),
            }
        }
        None
    }

    fn on_no_gate(&self, uplink: &Uplink) {
        let error = self.joins.report().failed().map(|(_, error)| error.clone()).max_by_key(relevance);
        let before = uplink.status.send_replace(UplinkStatus { session: None, error: error.clone() });
        if let Some(error) = error.filter(|error| Some(error) != before.error.as_ref()) {
            tracing::warn!(target: target::NODE, error = error.with_cause(), "cannot connect to a gate");
        }
        self.joins.tried();
    }
}

fn disconnect(shared: &Shared, gate: &NodeName) {
    shared.command(SessionCommand::Disconnect { peer: gate.clone() });
}

async fn until_ended(shared: &Shared, session: &Session) {
    let mut events = shared.events.subscribe_to_changes();
    while !session.is_ended() && events.next().await.is_some() {}
}

/// Lets the node task run the HELLO exchange on a connection.
async fn start_session(shared: &Shared, uplink: &Uplink, connection: Connection) -> Result<Arc<Session>, ConnectError> {
    /// An unused connection would keep the socket open, and a cancelled exchange would leave an unused session.
    struct Offered<'a> {
        shared: &'a Shared,
        uplink: &'a Uplink,
        pending: Option<NodeName>,
    }

    impl Drop for Offered<'_> {
        fn drop(&mut self) {
            lock(&self.uplink.dialled).take();
            if let Some(gate) = &self.pending {
                disconnect(self.shared, gate);
            }
        }
    }

    let peer = connection.peer(&shared.tls)?.gate_name().ok_or(AuthError::InvalidCertificate)?;
    if peer == *shared.id().name() {
        return Err(ConnectError::NameInUse);
    }
    if uplink.status.borrow().session.as_ref().is_some_and(|present| *present.peer.name() == peer) {
        // Two seeds lead to the impaired gate.
        return Err(ConnectError::Guest(GuestRefusal::AlsoCutOff));
    }
    *lock(&uplink.dialled) = Some((peer.clone(), connection));
    let mut offered = Offered { shared, uplink, pending: Some(peer.clone()) };
    let connect = |done| SessionCommand::Connect { peer, urgent: true, done: Some(done) };
    let result = shared.query(connect).await;
    offered.pending.take();
    result.ok_or(ConnectError::Shutdown)?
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
