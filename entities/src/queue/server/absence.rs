//! Workers that have jobs, and no call to their section.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use distribute::__companion::{has_ended, round_trip};
use distribute::error::CallError;
use distribute::membership::MemberState;
use distribute::{Node, NodeId};
use futures_util::future::join_all;
use tokio::time::sleep;

use super::Server;
use super::shared::Shared;
use crate::queue::lost_runs::{self, Loss};
use crate::queue::protocol::work::{REPORT, Report, Verdict};
use crate::queue::section::Presence;
use crate::router::STEP_ROUND_TRIPS;
use crate::shards::Shards;

/// Time in which another host must respond, on a short path.
const RESPONSE_TIME: Duration = Duration::from_secs(1);

impl Shared {
    /// Takes jobs back from absent workers, and logs all runs that have ended without a result.
    pub(super) fn check_workers(&self) {
        let node = &self.host.node;
        let presence = |worker: &NodeId| node.upgrade().map_or(Presence::Expected, |node| presence(&node, worker));
        let mut repetitions = Vec::new();
        self.with(|section, now| {
            for (name, window) in &mut section.windows {
                if self.host.has_lease() {
                    window.check_absent(presence, now);
                } else {
                    window.suspend_grace();
                }
                repetitions.extend(window.take_repetitions().into_iter().map(|runs| (name.clone(), runs)));
            }
        });
        for (consumer, (cause, jobs)) in repetitions {
            lost_runs::record(node, Loss::Repeated, self.key.queue(), &consumer, &cause, jobs);
        }
    }

    fn on_report(&self, Report { consumer, announcement, outcomes, .. }: Report) -> Verdict {
        let refused = self.with(|section, now| match section.windows.get_mut(&consumer) {
            Some(window) => window.on_report(announcement, outcomes, now),
            None => Some(announcement.claims.iter().map(|claim| claim.run.position).collect()),
        });
        self.has_work.notify_one();
        refused.flatten().map_or(Verdict::Vacant, Verdict::Accepted)
    }
}

fn presence(node: &Node, of: &NodeId) -> Presence {
    match node.membership().member(of.name()).filter(|member| member.id == *of).map(|member| member.state) {
        Some(MemberState::Left) => Presence::Left,
        _ if has_ended(node, of) => Presence::Ended,
        Some(MemberState::Alive) | None => Presence::Expected,
        Some(_) => Presence::Unresponsive,
    }
}

impl Server {
    /// Distinguishes a store that has failed from a host that is cut off. The result must be ready when the lease ends,
    /// because another host may then take the sections.
    pub(super) async fn watch_other_hosts(&self, host: &Shards) {
        loop {
            let until_doubt = host.lease().saturating_sub(host.lease_duration() / 2);
            let is_cut_off = until_doubt.is_zero() && !reaches_most_hosts(host).await;
            self.is_cut_off.store(is_cut_off, Ordering::Relaxed);
            sleep(if until_doubt.is_zero() { RESPONSE_TIME / 2 } else { until_doubt }).await;
        }
    }

    pub(super) async fn on_report(self: Arc<Self>, report: Report) -> Verdict {
        // A starting host waits for the lease of an earlier one.
        let Some(host) = self.host.get() else { return Verdict::Vacant };
        if !host.has_lease() {
            let is_vacant = report.is_forwarded || !self.is_cut_off.load(Ordering::Relaxed);
            return if is_vacant { Verdict::Vacant } else { Verdict::CutOff };
        }
        match self.section(&report.section) {
            Ok(section) => section.shared.on_report(report),
            Err(_) if report.is_forwarded => Verdict::Vacant,
            Err(_) => forward(&host, report).await.unwrap_or(Verdict::Vacant),
        }
    }
}

fn response_time(node: &Node, host: &NodeId) -> Duration {
    RESPONSE_TIME + STEP_ROUND_TRIPS * round_trip(node, host)
}

async fn reaches_most_hosts(host: &Shards) -> bool {
    let Some(node) = host.node.upgrade() else { return true };
    let mut pings = Vec::new();
    for other in host.stats().hosts.into_iter().map(|listed| listed.node).filter(|other| !has_ended(&node, other)) {
        let ping = node.ping(other.name()).timeout(2 * response_time(&node, &other)).into_future();
        pings
            .push(async move { ping.await.is_ok() || host.node.upgrade().is_none_or(|node| has_ended(&node, &other)) });
    }
    drop(node);
    let results = join_all(pings).await;
    2 * results.iter().filter(|is_reached| !**is_reached).count() < results.len().max(1)
}

/// Returns `None` unless the section has a working owner.
async fn forward(host: &Shards, report: Report) -> Option<Verdict> {
    let owner = host.owner(&report.section)?;
    let working = || {
        let is_renewing = host.stats().hosts.iter().any(|listed| listed.node == owner && listed.is_renewing);
        host.node.upgrade().filter(|node| is_renewing && !has_ended(node, &owner))
    };
    // A host that has crashed counts as renewing for a part of its lease.
    let has_renewed_since = Duration::from_millis(report.absence) >= host.lease_duration();
    let report = Report { is_forwarded: true, ..report };
    let call = working().map(|node| node.call(&owner, REPORT, report).timeout(response_time(&node, &owner)))?;
    match call.await {
        Ok(verdict) => Some(verdict),
        Err(CallError::ShuttingDown) => None,
        Err(_) => working().filter(|_| has_renewed_since).map(|_| Verdict::CutOff),
    }
}
