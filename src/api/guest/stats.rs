//! Statistics of gates, and their inspection.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, Weak};
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use crate::api::inspect::InspectionClient;
use crate::api::inspect::page::{Page, PageRequest, Selection};
use crate::api::node::handle::Node;
use crate::api::rpc::Method;
use crate::id::{NodeName, is_virtual};
use crate::session::Session;
use crate::shared::Shared;
use crate::util::sync::lock;

/// A connected guest.
///
/// Requires the feature `guests`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, distribute_macros::Message)]
#[message(crate = crate, tag = "distribute.inspection.guest")]
#[non_exhaustive]
pub struct GuestInfo {
    /// The name in its credential.
    pub name: NodeName,
    /// Its gate.
    pub gate: NodeName,
    /// Its address, or `None` through a tunnel.
    pub address: Option<SocketAddr>,
    /// Expiry of its credential, or `None` for never.
    pub expires: Option<SystemTime>,
    /// Whether it is an operator without other permissions.
    pub only_inspects: bool,
}

/// State of a gate. Returned by [`Gate::stats`](crate::guest::Gate::stats).
///
/// Requires the feature `guests`.
///
/// # Causes of rejections
/// When a gate rejects a connection, a call or a value, the guest gets the reason in its error or in [`Node::health`].
/// The gate counts the cause in [`refusals`](Self::refusals), and logs `guest refused` at a limited rate.
/// `distribute doctor` shows these counts. The other commands of the tool show the events and methods of members, but
/// not those of gates.
///
/// A connection is rejected for one of these causes:
///
/// - `expired`: the credential has expired by the clock of the gate.
/// - `revoked`: the credential is on the list of revocations.
/// - `not_yet_valid`: the credential was issued more than 5 minutes after the present time of the gate, so one of the
///   two clocks is wrong.
/// - `no_revocations`: the gate has no list of revocations yet.
/// - `not_open`: the gate waits for [`Gate::open`](crate::guest::Gate::open). A gate with a file of revocations also
///   gives this cause during its first 10 s, while it serves no method that the guest may call.
/// - `connections`: the guest connects too often, or has [too many connections](crate::guest::GateBuilder#limits).
/// - `credential`: the credential is for another name, or has a newer format than the gate can read.
/// - `handshake`: the node has no credential, or its credential was issued with another cookie or cluster name.
/// - `name_in_use`: another guest with this name is connected to the gate, and still responds.
///
/// The causes `expired` and `revoked` also count the open connections that the gate closes for these reasons. The
/// remaining causes concern calls, feeds and queues:
///
/// - `permission`: the credential does not list the method.
/// - `key`: a key or pattern is invalid, or the gate does not allow it for this guest.
/// - `value`: the gate cannot decode a value, or cannot encode it again.
/// - `size`: a value for a feed exceeds a limit.
/// - `rate`: a message for a queue would have to wait too long for [`max_rate`](crate::guest::GateBuilder::max_rate).
/// - `unavailable`: the queue is full or has no host, or its store has failed.
///
/// # Metrics
/// With the feature `metrics`, a gate publishes the following every 5 s, in addition to the usual metrics of its node.
/// The label `node` is the name of the gate.
///
/// - `distribute_guests` is the number of connected guests.
/// - `distribute_guests_earliest_expiry_seconds` is the [earliest expiry](Self::earliest_expiry) of their credentials,
///   as a Unix time. It is infinite if none of them expires.
/// - `distribute_guests_revocations_outdated` is 1 if the gate has no list of revocations, or if its list
///   [may be outdated](crate::guest::Gate#outdated-lists). Otherwise it is 0.
/// - `distribute_guests_refusals_total` counts the rejections, with the label `cause`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, distribute_macros::Message)]
#[message(crate = crate, tag = "distribute.inspection.gate")]
#[non_exhaustive]
pub struct GateStats {
    /// Name of the gate.
    pub name: NodeName,
    /// Number of connected guests.
    pub guests: u64,
    /// Earliest expiry among them, without the guests that only inspect.
    pub earliest_expiry: Option<SystemTime>,
    /// Digest of its revocations, as in the last line of their file. `None` while it has no list.
    pub revocations: Option<String>,
    /// Reason why the list is missing or may be outdated, including a loss of entries within the last ten minutes.
    pub revocations_error: Option<String>,
    /// Number of rejections for each [cause](GateStats#causes-of-rejections).
    pub refusals: BTreeMap<String, u64>,
    /// The guest and the reason of the latest rejection.
    pub last_refusal: Option<String>,
    /// Whether it reports [`GateCutOff`](crate::membership::HealthIssue::GateCutOff).
    #[serde(default)]
    pub is_cut_off: bool,
}

impl InspectionClient {
    /// The method `distribute.inspection.gates`. A member serves it from the start of its first gate.
    ///
    /// Requires the feature `guests`.
    pub const GATES: Method<(), Vec<GateStats>> = Method::new("distribute.inspection.gates");

    /// The method `distribute.inspection.guests`, which lists the guests of the [`GATES`](Self::GATES) by name.
    ///
    /// Requires the feature `guests`.
    pub const GUESTS: Method<PageRequest, Page<GuestInfo>> = Method::new("distribute.inspection.guests");
}

fn guest(gate: &Shared, session: &Session) -> Option<GuestInfo> {
    let grant = session.grant.as_ref()?;
    Some(GuestInfo {
        name: grant.name.clone(),
        gate: gate.id().name().clone(),
        address: Some(session.connection()?.transport().address()).filter(|address| !is_virtual(address.ip())),
        expires: grant.expires.map(Into::into),
        only_inspects: grant.only_inspects(),
    })
}

pub(super) fn guests(gate: &Shared) -> Vec<GuestInfo> {
    gate.sessions().iter().filter_map(|session| guest(gate, session)).collect()
}

pub(super) fn of_gate(gate: &Shared) -> GateStats {
    let state = gate.gate().expect("this node is a gate");
    let sessions = gate.sessions();
    let grants = sessions.iter().filter_map(|session| session.grant.as_ref()).filter(|grant| !grant.only_inspects());
    let refusals = lock(&state.refusals).clone();
    let revocations = state.lists.borrow().digest.clone();
    let is_cut_off = lock(&state.impairment).announced() > 0;
    GateStats {
        name: gate.id().name().clone(),
        guests: sessions.len() as u64,
        earliest_expiry: grants.filter_map(|grant| grant.expires).min().map(Into::into),
        revocations,
        revocations_error: state.list_fault(),
        refusals: refusals.by_cause,
        last_refusal: refusals.last,
        is_cut_off,
    }
}

/// The gates of a member.
#[derive(Default)]
struct Gates(Mutex<Vec<Weak<Shared>>>);

impl Gates {
    fn running(&self) -> Vec<Arc<Shared>> {
        lock(&self.0).iter().filter_map(Weak::upgrade).filter(|gate| !gate.has_stopped()).collect()
    }

    fn page(&self, request: &PageRequest) -> Page<GuestInfo> {
        let mut selection = Selection::new(request, request.after.clone());
        for gate in self.running() {
            for session in gate.sessions() {
                if let Some(guest) =
                    guest(&gate, &session).filter(|guest| guest.name.as_str().starts_with(&request.prefix))
                {
                    selection.add(&format!("{} {}", session.peer.name(), guest.gate), || guest);
                }
            }
        }
        selection.into_page(String::clone)
    }
}

/// Adds a gate to the inspection of its member, and to the metrics.
pub(super) fn register(gate: &Node, member: &Node) {
    #[cfg(feature = "metrics")]
    crate::util::tasks::spawn_boxed(publish_metrics(gate.shared().clone()));
    if !member.config().inspection {
        return;
    }
    let gates = member.extension(Gates::default);
    lock(&gates.0).retain(|gate| gate.strong_count() > 0);
    lock(&gates.0).push(Arc::downgrade(gate.shared()));
    let listed = gates.clone();
    // Both fail if an earlier gate has added them.
    let _ = member.handle_inline(InspectionClient::GUESTS, move |request| listed.page(&request));
    let _ = member
        .handle_inline(InspectionClient::GATES, move |()| gates.running().iter().map(|gate| of_gate(gate)).collect());
}

#[cfg(feature = "metrics")]
async fn publish_metrics(gate: Arc<Shared>) {
    use crate::api::stats::metrics::PUBLISH_INTERVAL;
    use crate::util::recorders::Labels;

    while !gate.has_stopped() {
        let _ = tokio::time::timeout(PUBLISH_INTERVAL, gate.stopped()).await;
        let stats = of_gate(&gate);
        let labels = Labels::of_node(module_path!(), stats.name.as_str());
        let expiry = stats.earliest_expiry.and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok());
        let gauges = [
            ("distribute_guests", stats.guests as f64),
            ("distribute_guests_earliest_expiry_seconds", expiry.map_or(f64::INFINITY, |time| time.as_secs_f64())),
            ("distribute_guests_revocations_outdated", stats.revocations_error.is_some().into()),
        ];
        for (name, value) in gauges {
            labels.set_gauge(name, value);
        }
        for (cause, count) in stats.refusals {
            labels.with("cause", &cause).counter("distribute_guests_refusals_total").absolute(count);
        }
    }
}
