//! Convoys: the blocked recipients of a long broadcast wait for each other, so that they need only one more frame.
//!
//! Each of their readers makes space at another time, and would otherwise get its own copy of the body. The test
//! `members_with_different_speeds_share_a_long_body` checks the saving.

use crate::util::trees::IntoTree;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug)]
struct Convoy {
    members: Vec<u64>,
    /// The members that still lack space.
    late: BTreeSet<u64>,
}

#[derive(Debug, Default)]
pub(super) struct Convoys {
    by_ticket: BTreeMap<u64, Convoy>,
    /// Members of ended convoys, whose flows must continue.
    pub(super) released: Vec<u64>,
}

impl Convoys {
    pub(super) fn start(&mut self, ticket: u64, members: &[u64]) {
        self.by_ticket.insert(ticket, Convoy { members: members.to_vec(), late: members.iter().copied().into_tree() });
    }

    pub(super) fn contains(&self, ticket: u64) -> bool {
        self.by_ticket.contains_key(&ticket)
    }

    /// Records that a member has space, or that its message is gone.
    pub(super) fn arrive(&mut self, ticket: u64, mailbox: u64) {
        let Some(convoy) = self.by_ticket.get_mut(&ticket) else { return };
        convoy.late.remove(&mailbox);
        if convoy.late.is_empty() {
            self.end(ticket);
        }
    }

    pub(super) fn end(&mut self, ticket: u64) {
        if let Some(convoy) = self.by_ticket.remove(&ticket) {
            self.released.extend(convoy.members);
        }
    }
}
