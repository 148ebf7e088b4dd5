//! Measurements of the [impairment](crate::proto::guest::impairment) of a gate. An intact cluster gets no traffic from them.

use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::api::node::handle::Node;
use crate::event_log::target;
use crate::proto::guest::impairment::{Impairment, Reach};
use crate::proto::membership::{Member, MemberState};
use crate::shared::Shared;
use crate::util::clock::now;
use crate::util::sync::lock;
use crate::util::tasks::{SpawnBoxed, spawn_boxed};

/// Duration of a measurement, and time limit of its pings and checks.
const INTERVAL: Duration = Duration::from_secs(5);

/// Maximum number of members that a measurement pings. The membership needs minutes to suspect all of a large cluster.
const MAX_PINGS: usize = 16;

type Outcome = Pin<Box<dyn Future<Output = bool> + Send>>;
type Check = Box<dyn Fn() -> Outcome + Send>;

#[derive(Default)]
struct Checks(Mutex<Vec<Check>>);

/// Adds a check that a part of the cluster works for a gate. It runs while members are missing.
#[doc(hidden)]
pub fn add_gate_check(gate: &Node, check: Check) {
    lock(&gate.extension(Checks::default).0).push(check);
}

pub(super) fn watch(gate: &Node, member: &Node) {
    let checks = gate.extension(Checks::default);
    let watcher = Watcher { gate: gate.shared().clone(), member: member.shared().clone(), checks };
    spawn_boxed(watcher.run());
}

struct Watcher {
    gate: Arc<Shared>,
    member: Arc<Shared>,
    checks: Arc<Checks>,
}

impl Watcher {
    async fn run(self) {
        loop {
            tokio::select! {
                biased;
                () = self.gate.stopped() => return,
                reach = self.measure() => self.record(reach),
            }
        }
    }

    fn impairment(&self) -> &Mutex<Impairment> {
        &self.gate.gate().expect("this node is a gate").impairment
    }

    async fn measure(&self) -> Reach {
        let view = &self.member.members;
        let is_server = |other: &Member| !other.client && !other.outbound_only;
        let mut others = view.snapshot();
        others.retain(|other| is_server(other) && !self.member.is_own(&other.id) && !view.has_ended(&other.id));
        let known = 1 + others.len();
        others.retain(|other| other.state.is_live());
        let live = 1 + others.len();
        let is_suspicious = view.score() > 0 || others.iter().any(|other| other.state == MemberState::Suspect);
        let mut pings = Trials::default();
        let mut checks = Trials::default();
        if is_suspicious || lock(self.impairment()).is_in_doubt(live) {
            for other in others.into_iter().step_by(live.div_ceil(MAX_PINGS)) {
                let member = self.member.clone();
                pings.start(Box::pin(async move { member.responds(&other.id, INTERVAL).await }));
            }
            for check in &*lock(&self.checks.0) {
                checks.start(check());
            }
        }
        sleep(INTERVAL).await;
        let silent = (live - 1) * pings.failures() / pings.tasks.len().max(1);
        let is_ready = self.member.names.is_ready() && !view.is_closed();
        Reach { known, live, responding: live - silent, is_ready, has_failed_check: checks.failures() > 0 }
    }

    fn record(&self, reach: Reach) {
        let mut impairment = lock(self.impairment());
        let before = impairment.announced();
        impairment.record(reach, now());
        let announced = impairment.announced();
        if announced == before {
            return;
        }
        for connection in self.gate.sessions().iter().filter_map(|session| session.connection()) {
            connection.announce_impairment(announced);
        }
        drop(impairment);
        if before == 0 {
            tracing::warn!(target: target::NODE, responding = reach.responding, "gate is cut off from its cluster");
        }
    }
}

/// Concurrent pings or checks. An unfinished one counts as failed.
#[derive(Default)]
struct Trials {
    tasks: JoinSet<()>,
    successes: Arc<AtomicUsize>,
}

impl Trials {
    fn start(&mut self, outcome: Outcome) {
        let successes = self.successes.clone();
        self.tasks.spawn_boxed(async move {
            successes.fetch_add(outcome.await.into(), Ordering::Relaxed);
        });
    }

    fn failures(&self) -> usize {
        self.tasks.len() - self.successes.load(Ordering::Relaxed)
    }
}
