//! Notices that another voter has returned from an old disk image. That voter cannot, because its receipt is as old as its file.

use std::collections::{BTreeMap, BTreeSet};

use distribute::Message;
use serde::{Deserialize, Serialize};

use super::format::{Members, Run, VoterId};

/// The knowledge of one voter about the files of the others. Its file stores this, so the encoding may never change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Message)]
#[message(tag = "distribute.store.witness")]
pub(super) struct Witness {
    runs: BTreeMap<VoterId, Run>,
    /// They stay until their disks are replaced, because they may have forked from the others.
    pub(super) reverted: BTreeSet<VoterId>,
}

impl Witness {
    /// Takes the reports of one voter in the order of their time.
    pub(super) fn on_report(&mut self, voter: VoterId, run: Run) {
        let Some(earlier) = self.runs.insert(voter, run) else { return };
        let least_since = if run.id == earlier.id { run.synced } else { run.first };
        if least_since < earlier.synced {
            self.reverted.insert(voter);
        }
    }

    pub(super) fn keep(&mut self, members: &Members) {
        self.runs.retain(|id, _| members.nodes.contains_key(id));
        self.reverted.retain(|id| members.nodes.contains_key(id));
    }
}

#[cfg(test)]
mod tests {
    use super::super::format::Commits;
    use super::*;

    fn is_reverted(id: u64, first: u64, synced: u64) -> bool {
        let mut witness = Witness::default();
        witness.on_report(7, Run { id: 1, first: Commits(10), synced: Commits(20) });
        witness.on_report(7, Run { id, first: Commits(first), synced: Commits(synced) });
        witness.reverted.contains(&7)
    }

    #[test]
    fn start_below_a_synced_count_is_a_reversion_even_after_later_commits() {
        assert!(!is_reverted(2, 20, 21));
        assert!(is_reverted(2, 19, 99));
        assert!(is_reverted(2, 10, 99));
    }

    #[test]
    fn image_with_the_memory_of_a_process_is_a_reversion() {
        assert!(!is_reverted(1, 10, 20));
        assert!(is_reverted(1, 10, 19));
    }
}
