//! The periodic work of a running voter: the steps of the rules, the transfer of the leadership, the purge of the log,
//! and the watch over the files of the others.

use std::collections::{BTreeMap, BTreeSet};

use openraft::{EntryPayload, Precondition};
use rusqlite::Connection;

use super::disk::Durability;
use super::format::{Command, Members, VoterId};
use super::rules::{Leadership, Step};
use super::schema;
use super::space::Usage;
use super::voter::Voter;
use crate::store::sqlite::room::Purpose;
use crate::store::voters::status::{List, Sizes};
use crate::store::voters::statuses::Statuses;
use crate::{TARGET, lock};

/// Size of the log with which a restarted voter catches up without a snapshot, in bytes.
const LOG_SIZE: u64 = 32 << 20;

/// Size of the log on a disk that is almost full, in bytes. The reserve of the file covers it.
const MIN_LOG_SIZE: u64 = 256 << 10;

/// Size up to which a leader keeps the entries for a member that makes progress, in bytes. Otherwise that member would
/// need a second snapshot after a slow one.
const MAX_LOG_SIZE: u64 = 1 << 30;

/// The followers and learners that respond to a leader, with the index of their last entry.
pub(super) type Progress = BTreeMap<VoterId, Option<u64>>;

impl Voter {
    /// Is empty on a follower.
    pub(super) fn progress(&self) -> Progress {
        let replication = self.metrics().replication.unwrap_or_default();
        let responding = replication.into_iter().filter(|(id, _)| *id != self.id && self.space_of(*id).is_some());
        // After a snapshot, openraft may assume more entries than the member has.
        responding.map(|(id, matched)| (id, matched.map(|it| it.index).min(self.contacts.last_entry(id)))).collect()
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
        if let Err(error) = proposed {
            tracing::debug!(target: TARGET, ?step, error = error.to_string(), "cannot change the members of the store");
        }
    }

    /// Remembers the commits of the other members, also across a restart.
    pub(super) fn witness_others(&self, statuses: &Statuses) {
        let members = self.members();
        // openraft has not published its members yet.
        if members.nodes.is_empty() {
            return;
        }
        let mut witness = lock(&self.witness);
        let before = witness.clone();
        for (id, name) in members.nodes.iter().filter(|(id, _)| **id != self.id) {
            let status = statuses.get(name).filter(|status| status.report.content.id_in(self.store) == Some(*id));
            if let Some(run) = status.and_then(|status| status.voter.as_ref()?.run) {
                witness.on_report(*id, run);
            }
        }
        witness.keep(&members);
        if *witness != before {
            let witness = witness.clone();
            let save = move |connection: &Connection| schema::set(connection, &witness).map(|()| Vec::new());
            self.disk.submit(Durability::Repeatable, save, drop);
        }
    }

    pub(super) fn sizes(&self) -> Sizes {
        let log = self.log.size();
        Sizes { state: self.disk.usage().used.saturating_sub(log), log }
    }

    pub(super) async fn purge_log(&self) {
        let members = self.members();
        self.transfers.keep(|id| members.nodes.contains_key(&id));
        let last_entries = [self.contacts.last_entries(), self.transfers.last_entries()].concat();
        // The log is of no use for a member that lacks a purged entry.
        let slowest = last_entries.into_iter().filter(|last| !self.log.is_surplus(last + 1)).min();
        let usage = self.disk.usage();
        let copy_size = if self.transfers.has_copy() { 0 } else { self.sizes().state };
        let Some(last) = last_purged(usage, copy_size, slowest, |size| self.log.last_surplus(size)) else { return };
        // The short log of a full disk waits for the requests that are under way, or else each would cause a snapshot.
        self.log.set_surplus(self.log.last_surplus(LOG_SIZE).min(Some(last.min(self.state.last_index()))));
        // openraft purges only up to its newest snapshot, so this one serves the next call.
        let _ = self.raft.trigger().snapshot().await;
        let _ = self.raft.trigger().purge_log(last).await;
    }
}

/// Returns the last entry that leaves the log. `slowest` is the last entry of the slowest member that makes progress.
///
/// A file never shrinks. So the log grows for that member only while new data and a copy of the state still fit, with a
/// margin for the writes until the next round.
fn last_purged(
    usage: Usage,
    copy_size: u64,
    slowest: Option<u64>,
    last_surplus: impl Fn(u64) -> Option<u64>,
) -> Option<u64> {
    let kept_size = if usage.space().allows(Purpose::Replacement) { LOG_SIZE } else { MIN_LOG_SIZE };
    let last = last_surplus(kept_size);
    if slowest.is_some() && usage.spare_beside(copy_size) >= LOG_SIZE {
        return last.min(slowest).max(last_surplus(MAX_LOG_SIZE));
    }
    last
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::voters::status::MIN_FREE_SIZE;

    #[test]
    fn log_waits_for_a_slow_member_up_to_its_limit_and_while_a_copy_fits() {
        const COPY: u64 = 500 << 20;
        const ENOUGH: u64 = COPY + MIN_FREE_SIZE + LOG_SIZE;
        // Each entry has one byte, and the member has the first ten.
        let kept = |size: u64, on_disk, in_file| {
            let usage = Usage { on_disk, in_file, used: COPY + size };
            size - last_purged(usage, COPY, Some(10), |kept| size.checked_sub(kept)).unwrap()
        };
        assert_eq!(kept(MAX_LOG_SIZE + 9, ENOUGH, 0), MAX_LOG_SIZE - 1);
        assert_eq!(kept(MAX_LOG_SIZE + 11, ENOUGH, 0), MAX_LOG_SIZE);
        assert_eq!(kept(MAX_LOG_SIZE, ENOUGH - 1, 0), LOG_SIZE);
        assert_eq!(kept(MAX_LOG_SIZE, ENOUGH - 1, 1), MAX_LOG_SIZE - 10);
        assert_eq!(kept(MAX_LOG_SIZE, COPY, MAX_LOG_SIZE), LOG_SIZE);
        assert_eq!(kept(MAX_LOG_SIZE, MIN_FREE_SIZE / 2, 0), LOG_SIZE);
        assert_eq!(kept(MAX_LOG_SIZE, MIN_FREE_SIZE / 2 - 1, 0), MIN_LOG_SIZE);
    }
}
