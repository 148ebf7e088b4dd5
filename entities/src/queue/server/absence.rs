//! Workers that have jobs, and no call to their section.

use std::sync::Arc;
use std::time::Duration;

use distribute::__companion::{Grade, has_ended, response_time};
use distribute::error::CallError;
use distribute::membership::MemberState;
use distribute::{Node, NodeId};

use super::Server;
use super::reach::{Reach, Side};
use super::shared::Shared;
use crate::queue::lost_runs::{self, Loss};
use crate::queue::protocol::work::{MAX_PARTITION, REPORT, Report, Verdict};
use crate::queue::section::{HostCondition, Presence};
use crate::shards::Shards;

impl Shared {
    /// Takes jobs back from absent workers, and logs all runs that have ended without a result.
    pub(super) fn check_workers(&self, reach: &Reach) {
        let node = &self.host.node;
        let presence = |worker: &NodeId| node.upgrade().map_or(Presence::Expected, |node| presence(&node, worker));
        let mut repetitions = Vec::new();
        self.with(|section, now| {
            for (name, window) in &mut section.windows {
                if window.has_absent() {
                    window.check_absent(presence, condition(&self.host, reach), now);
                }
                repetitions.extend(window.take_repetitions().into_iter().map(|runs| (name.clone(), runs)));
            }
        });
        for (consumer, (cause, jobs)) in repetitions {
            lost_runs::record(node, Loss::Repeated, self.key.queue(), &consumer, &cause, jobs);
        }
    }

    fn on_report(&self, Report { consumer, announcement, mut outcomes, causes, .. }: Report) -> Verdict {
        for ((_, outcome), cause) in outcomes.iter_mut().zip(causes) {
            outcome.restore_cause(cause);
        }
        let refused = self.with(|section, now| match section.windows.get_mut(&consumer) {
            Some(window) => window.on_report(announcement, outcomes, now),
            None => Some(announcement.claims.iter().map(|claim| claim.run.position).collect()),
        });
        self.has_work.notify_one();
        refused.flatten().map_or(Verdict::Vacant, Verdict::Accepted)
    }
}

fn condition(host: &Shards, reach: &Reach) -> HostCondition {
    match reach.side() {
        _ if !host.has_lease() => HostCondition::NoLease,
        None => HostCondition::Unknown,
        Some(Side::Majority) => HostCondition::Working,
        Some(Side::Half | Side::Minority) => HostCondition::CutOff,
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
    pub(super) async fn on_report(self: Arc<Self>, report: Report) -> Verdict {
        // A starting host waits for the lease of an earlier one.
        let Some(host) = self.host.get() else { return Verdict::Vacant };
        if !host.has_lease() {
            // Either the store has failed, or this host is cut off.
            let is_vacant = report.is_forwarded || matches!(self.reach.side(), None | Some(Side::Majority));
            return if is_vacant { Verdict::Vacant } else { Verdict::CutOff };
        }
        match self.section(&report.section) {
            Ok(section) => section.shared.on_report(report),
            Err(_) if report.is_forwarded => Verdict::Vacant,
            Err(_) => forward(&host, &self.reach, report).await.unwrap_or(Verdict::Vacant),
        }
    }
}

/// Returns `None` unless the section has a working owner that may take the jobs.
async fn forward(host: &Shards, reach: &Reach, report: Report) -> Option<Verdict> {
    let owner = host.owner(&report.section)?;
    let working = || {
        let is_renewing = host.stats().hosts.iter().any(|listed| listed.node == owner && listed.is_renewing);
        host.node.upgrade().filter(|node| is_renewing && !has_ended(node, &owner))
    };
    // A host that has crashed counts as renewing for a part of its lease.
    let has_renewed_since = Duration::from_millis(report.absence) >= host.lease_duration();
    let has_waited = report.absence >= MAX_PARTITION;
    let may_take_jobs = || has_waited || reach.side() == Some(Side::Minority);
    let report = Report { is_forwarded: true, ..report };
    let call =
        working().map(|node| node.call(&owner, REPORT, report).timeout(response_time(&node, &owner, Grade::Failed)))?;
    match call.await {
        Ok(verdict) => Some(verdict),
        Err(CallError::ShuttingDown) => None,
        Err(_) => working().filter(|_| may_take_jobs() && has_renewed_since).map(|_| Verdict::CutOff),
    }
}
