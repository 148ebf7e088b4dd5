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

/// State of a gate.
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
    /// Numbers of refusals by the causes that `docs/reference/guests.md` lists.
    pub refusals: BTreeMap<String, u64>,
    /// The guest and the reason of the latest refusal.
    pub last_refusal: Option<String>,
    /// Whether it reports [`GateCutOff`](crate::membership::HealthIssue::GateCutOff).
    #[serde(default)]
    pub is_cut_off: bool,
}

impl InspectionClient {
    /// The method `distribute.inspection.gates`. A member serves it from the start of its first gate.
    pub const GATES: Method<(), Vec<GateStats>> = Method::new("distribute.inspection.gates");

    /// The method `distribute.inspection.guests`, which lists the guests of the [`GATES`](Self::GATES) by name.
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
