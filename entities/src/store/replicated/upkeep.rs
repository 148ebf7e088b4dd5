//! The periodic work of a running voter: the steps of the rules, the transfer of the leadership, and the purge of the log.

use std::collections::{BTreeMap, BTreeSet};

use openraft::{EntryPayload, Precondition};

use super::findings::{is_running, joined};
use super::format::{Command, Members, VoterId};
use super::rules::{Leadership, List, Step};
use super::space::Space;
use super::survey::Statuses;
use super::voter::Voter;
use crate::TARGET;
use crate::store::sqlite::room::Purpose;

/// Size of the log with which a restarted voter catches up without a snapshot, in bytes.
const LOG_SIZE: u64 = 32 << 20;

/// Size of the log on a disk that is almost full, in bytes. The reserve of the file covers it.
const MIN_LOG_SIZE: u64 = 256 << 10;

/// Size up to which a leader keeps the entries for a member that runs, in bytes. Otherwise that member would need a
/// second snapshot after a slow one.
const MAX_LOG_SIZE: u64 = 1 << 30;

/// The followers and learners that respond to a leader, with the index of their last entry.
pub(super) type Progress = BTreeMap<VoterId, Option<u64>>;

impl Voter {
    /// Is empty on a follower.
    pub(super) fn progress(&self) -> Progress {
        let replication = self.metrics().replication.unwrap_or_default();
        let responding = replication.into_iter().filter(|(id, _)| *id != self.id && self.space_of(*id).is_some());
        responding.map(|(id, matched)| (id, matched.map(|matched| matched.index))).collect()
    }

    /// Starts to transfer the leadership to the fit voter with the longest log. Returns whether there is one.
    pub(super) async fn hand_over(&self, statuses: &Statuses, caught_up: &BTreeSet<VoterId>) -> bool {
        let members = self.members();
        let progress = self.progress();
        let is_fit = |name| statuses.get(name).and_then(|status| status.voter.as_ref()).is_some_and(|it| it.is_fit);
        let candidates = members.voting().filter(|(id, name)| caught_up.contains(id) && is_fit(name));
        let Some((id, name)) = candidates.max_by_key(|(id, _)| progress.get(id)) else { return false };
        tracing::debug!(target: TARGET, successor = %name, "transferring the leadership of the store");
        self.raft.trigger().transfer_leader(id).await.is_ok()
    }

    /// Proposes the next step of the rules, and waits until it is committed.
    pub(super) async fn follow_rules(&self, list: &List, statuses: &Statuses, caught_up: &BTreeSet<VoterId>) {
        let metrics = self.metrics();
        let last_membership_log_id = *metrics.membership_config.log_id();
        if *metrics.committed_membership_config.log_id() != last_membership_log_id {
            return;
        }
        let members = Members::of(metrics.membership_config.membership());
        let reports = statuses.reports();
        let is_adopted = self.state.is_adopted();
        let leadership =
            Leadership { store: self.store, members: &members, is_adopted, list, reports: &reports, caught_up };
        let Some(step) = leadership.next_step() else { return };
        let proposed = match &step {
            Step::Adopt => self.raft.client_write(Command::Adopt).await,
            Step::Members(members) => {
                let membership = members.to_raft().expect("the rules name each voter");
                let is_unchanged = Precondition::LastMembershipLogId { last_membership_log_id };
                self.raft.append_membership(membership, EntryPayload::Blank, [is_unchanged]).await
            }
        };
        match proposed {
            Ok(_) => {
                let members = self.members();
                let voters = joined(&members.voter_names());
                let learners =
                    joined(members.nodes.iter().filter(|(id, _)| !members.is_voter(**id)).map(|(_, name)| name));
                tracing::info!(target: TARGET, voters, learners, "members of the store have changed");
            }
            Err(error) => tracing::debug!(target: TARGET, ?step, %error, "cannot change the members of the store"),
        }
    }

    /// Returns the last entry of the slowest member that runs. While it installs a snapshot, it responds only with its status.
    fn slowest(&self, statuses: &Statuses) -> Option<Option<u64>> {
        let members = self.members();
        let runs = |id| members.nodes.get(&id).is_some_and(|name| is_running(self.store, id, name, statuses));
        let running = self.metrics().replication?.into_iter().filter(|(id, _)| *id != self.id && runs(*id));
        running.map(|(_, matched)| matched.map(|matched| matched.index)).min()
    }

    pub(super) async fn purge_log(&self, statuses: &Statuses) {
        let slowest = self.slowest(statuses);
        let Some(last) = last_purged(self.disk.space(), slowest, |size| self.log.last_surplus(size)) else { return };
        // openraft purges only up to its newest snapshot, so this one serves the next call.
        let _ = self.raft.trigger().snapshot().await;
        let _ = self.raft.trigger().purge_log(last).await;
    }
}

/// Returns the last entry that leaves the log. `slowest` is the last entry of the slowest member, if any runs.
fn last_purged(space: Space, slowest: Option<Option<u64>>, last_surplus: impl Fn(u64) -> Option<u64>) -> Option<u64> {
    let kept_size = if space.allows(Purpose::Replacement) { LOG_SIZE } else { MIN_LOG_SIZE };
    let last = last_surplus(kept_size);
    match slowest {
        Some(slowest) if space.allows(Purpose::Addition) => last.min(slowest).max(last_surplus(MAX_LOG_SIZE)),
        _ => last,
    }
}

#[cfg(test)]
mod tests {
    use super::super::space::MIN_FREE_SIZE;
    use super::*;

    #[test]
    fn log_waits_for_a_slow_member_up_to_its_limit_and_while_the_disk_has_space() {
        // Each entry has one byte, and the member has the first ten.
        let kept = |size: u64, free| {
            size - last_purged(Space::new(free, 0), Some(Some(10)), |kept| size.checked_sub(kept)).unwrap()
        };
        assert_eq!(kept(MAX_LOG_SIZE + 9, MIN_FREE_SIZE), MAX_LOG_SIZE - 1);
        assert_eq!(kept(MAX_LOG_SIZE + 11, MIN_FREE_SIZE), MAX_LOG_SIZE);
        assert_eq!(kept(MAX_LOG_SIZE, MIN_FREE_SIZE - 1), LOG_SIZE);
        assert_eq!(kept(MAX_LOG_SIZE, MIN_FREE_SIZE / 2 - 1), MIN_LOG_SIZE);
    }
}
