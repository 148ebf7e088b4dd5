//! State of a gate or a guest.

mod list_faults;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::sleep;

use self::list_faults::ListFaults;
use super::Shared;
use super::type_faults::TypeFaults;
use crate::config::{LONGEST, Role};
use crate::error::{ConnectError, GuestRefusal};
use crate::id::NodeName;
use crate::identity::Cookie;
use crate::identity::guest::{Grant, Revocations, Timestamp};
use crate::proto::guest;
use crate::proto::guest::impairment::{Impairment, Subscriptions};
use crate::proto::guest::quotas::{Quotas, Rate};
use crate::session::Session;
use crate::transport::{Connection, Network};
use crate::util::sync::lock;

/// Longest time between two checks of an expiry. A timer does not notice that the clock was set.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(crate) enum RoleState {
    Member,
    Gate(Arc<GateState>),
    Guest(Box<Uplink>),
}

#[derive(Debug)]
pub(crate) struct GateState {
    /// The gate records rejected types in the health of its member.
    pub(crate) type_faults: Arc<TypeFaults>,
    pub(crate) cookie: Cookie,
    /// Has the clock.
    network: Network,
    pub(crate) lists: watch::Sender<Lists>,
    pub(crate) list_faults: Mutex<ListFaults>,
    pub(crate) quotas: Mutex<Quotas>,
    pub(crate) refusals: Mutex<Refusals>,
    pub(crate) opening: Mutex<Opening>,
    /// Locked during each announcement, so that guests receive the changes in order.
    pub(crate) impairment: Mutex<Impairment>,
}

/// Whether the program of a gate is ready for guests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Opening {
    Closed,
    /// The program gives no signal. Until `latest`, the gate admits a guest only if it serves a method for that guest.
    WithMethods {
        latest: std::time::Instant,
    },
    Open,
}

/// The origin of a list of revocations. Neither can undo the entries of the other.
#[derive(Clone, Copy)]
pub(crate) enum ListSource {
    File,
    Application,
}

#[derive(Debug, Default)]
pub(crate) struct Lists {
    by_source: [Revocations; 2],
    /// The entries of both sources; `None` until the first list arrives.
    all: Option<Revocations>,
    pub(crate) digest: Option<String>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Refusals {
    pub(crate) by_cause: BTreeMap<String, u64>,
    pub(crate) last: Option<String>,
}

impl GateState {
    pub(crate) fn new(cookie: Cookie, network: Network, rate: Rate, type_faults: Arc<TypeFaults>) -> Self {
        Self {
            type_faults,
            cookie,
            network,
            lists: watch::Sender::default(),
            list_faults: Mutex::default(),
            quotas: Mutex::new(Quotas::new(rate)),
            refusals: Mutex::default(),
            opening: Mutex::new(Opening::Open),
            impairment: Mutex::default(),
        }
    }

    pub(crate) fn now(&self) -> Timestamp {
        self.network.time_of_day().into()
    }

    fn time_left(&self, grant: &Grant) -> Duration {
        grant.expires.map_or(LONGEST, |expiry| self.now().until(expiry))
    }

    pub(crate) fn check(&self, grant: &Grant) -> Result<(), GuestRefusal> {
        guest::check(grant, self.lists.borrow().all.as_ref(), self.now())
    }

    pub(crate) async fn until_invalid(&self, grant: &Grant) -> GuestRefusal {
        let mut lists = self.lists.subscribe();
        loop {
            if let Err(refusal) = self.check(grant) {
                return refusal;
            }
            tokio::select! {
                biased;
                _ = lists.changed() => {}
                () = sleep(self.time_left(grant).min(CLOCK_CHECK_INTERVAL)) => {}
            }
        }
    }

    pub(crate) fn set_list(&self, source: ListSource, list: Revocations) {
        self.lists.send_modify(|lists| {
            lists.by_source[source as usize] = list;
            let mut all = Revocations::default();
            for (name, until) in lists.by_source.iter().flat_map(Revocations::iter) {
                all.revoke(name, until);
            }
            if let Some(old) = &lists.all {
                lock(&self.list_faults).on_new_list(old, &all);
            }
            lists.digest = Some(all.digest());
            lists.all = Some(all);
        });
    }

    /// Returns the reason why the revocations are missing or may be outdated.
    pub(crate) fn list_fault(&self) -> Option<String> {
        let fault = lock(&self.list_faults).describe();
        if self.lists.borrow().all.is_none() {
            let cause = fault.map(|fault| format!("; {fault}")).unwrap_or_default();
            return Some(format!("the gate admits nobody until it gets `revocation_file` or `set_revocations`{cause}"));
        }
        fault
    }
}

/// The connection of a guest to its gate.
#[derive(Debug, Default)]
pub(crate) struct Uplink {
    pub(crate) status: watch::Sender<UplinkStatus>,
    /// A connection after its TLS handshake, which the next dial of that name takes.
    pub(crate) dialled: Mutex<Option<(NodeName, Connection)>>,
    pub(crate) credential_changed: Notify,
    /// Notified when [`should_leave`](Self::should_leave) may have changed.
    pub(crate) impairment_changed: Notify,
    subscriptions: Mutex<Subscriptions>,
}

impl Uplink {
    /// Returns the impairment of the present gate, or 0 without one.
    pub(crate) fn impairment(&self) -> u8 {
        self.status.borrow().open_session().map_or(0, |session| session.gate_impairment.load(Ordering::Relaxed))
    }

    /// Returns whether the guest should search for a better gate.
    pub(crate) fn should_leave(&self) -> bool {
        let impairment = self.impairment();
        lock(&self.subscriptions).should_leave(impairment)
    }

    pub(crate) fn change_subscriptions(&self, change: impl FnOnce(&mut Subscriptions)) {
        let impairment = self.impairment();
        let mut subscriptions = lock(&self.subscriptions);
        let before = subscriptions.should_leave(impairment);
        change(&mut subscriptions);
        if subscriptions.should_leave(impairment) != before {
            self.impairment_changed.notify_one();
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct UplinkStatus {
    pub(crate) session: Option<Arc<Session>>,
    /// Error of the last search for a gate.
    pub(crate) error: Option<ConnectError>,
}

impl UplinkStatus {
    pub(crate) fn open_session(&self) -> Option<&Arc<Session>> {
        self.session.as_ref().filter(|session| session.is_connected())
    }

    /// Returns whether the guest needs another credential or another address.
    pub(crate) fn is_refused(&self) -> bool {
        matches!(&self.error, Some(ConnectError::Guest(refusal)) if refusal.is_permanent())
    }
}

impl Shared {
    pub(crate) fn gate(&self) -> Option<&Arc<GateState>> {
        if let RoleState::Gate(gate) = &self.guests { Some(gate) } else { None }
    }

    #[inline]
    pub(crate) fn uplink(&self) -> Option<&Uplink> {
        if let RoleState::Guest(uplink) = &self.guests { Some(uplink) } else { None }
    }

    /// Returns whether this node may call a method in a session.
    #[inline]
    pub(crate) fn may_call(&self, session: &Session, method: &str) -> bool {
        match self.config.role {
            Role::Member => true,
            Role::Gate => session.grant.as_ref().is_some_and(|grant| grant.may_serve(method)),
            Role::Guest => session.grant.as_ref().is_some_and(|grant| grant.may_call(method)),
        }
    }

    /// Returns whether the peer of a session may call a method.
    #[inline]
    pub(crate) fn may_serve(&self, session: &Session, method: &str) -> bool {
        match self.config.role {
            Role::Member => true,
            Role::Gate => session.grant.as_ref().is_some_and(|grant| grant.may_call(method)),
            Role::Guest => session.grant.as_ref().is_some_and(|grant| grant.may_serve(method)),
        }
    }

    /// Counts and logs a refusal, if this node is a gate.
    #[cold]
    pub(crate) fn refuse_guest(&self, guest: &dyn Display, cause: &'static str, reason: &str) {
        let Some(gate) = self.gate() else { return };
        self.event_log.guest_refused(guest, cause, reason);
        let mut refusals = lock(&gate.refusals);
        *refusals.by_cause.entry(cause.to_owned()).or_default() += 1;
        refusals.last = Some(format!("{guest}: {reason}"));
    }
}
