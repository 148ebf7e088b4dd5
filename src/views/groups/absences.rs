//! Members on dead nodes, and the number of broadcasts that they miss until they return.
//!
//! A broadcast raises one counter, regardless of the number of absent members. They stay after the membership has forgotten
//! their node, because a partition may last longer.

use std::borrow::Cow;
use std::cell::Cell;
use std::collections::BTreeMap;

use crate::id::{MailboxId, NodeId, NodeName};
use crate::wire::directory::Text;

/// Limits for the number of nodes, and for the memory of their members in bytes. The node that died first is dropped.
const MAX_NODES: usize = 1024;
const MAX_SIZE: usize = 32 << 20;

/// Approximate memory of a member without its texts, in bytes.
const MEMBER_SIZE: usize = 160;

/// Scope, group and message tag: the members that get the same broadcasts.
pub(super) type Audience<T = Text> = [T; 3];

/// Mailboxes, each with a number of broadcasts that it has missed.
pub(super) type Gaps = Vec<(MailboxId, u64)>;

#[derive(Debug, Default)]
struct Counter {
    /// A cell, because only a shared map can be searched with borrowed texts.
    broadcasts: Cell<u64>,
    members: usize,
}

#[derive(Debug)]
struct AbsentNode {
    id: NodeId,
    /// Position in the order of deaths.
    rank: u64,
    /// For each mailbox, the part of its counter that it has not missed.
    members: BTreeMap<(u64, Audience), u64>,
}

#[derive(Debug, Default)]
pub(super) struct Absences {
    counters: BTreeMap<Audience<Cow<'static, str>>, Counter>,
    nodes: BTreeMap<NodeName, AbsentNode>,
    last_rank: u64,
    size: usize,
}

fn key_of(audience: &Audience) -> Audience<Cow<'static, str>> {
    audience.each_ref().map(|text| Cow::Owned(text.to_string()))
}

/// A member may have a counter of its own, with a copy of its texts.
fn member_size(audience: &Audience) -> usize {
    MEMBER_SIZE + 2 * audience.iter().map(|text| text.len()).sum::<usize>()
}

impl Absences {
    pub(super) fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    pub(super) fn contains(&self, node: &NodeId) -> bool {
        self.nodes.get(node.name()).is_some_and(|absent| absent.id == *node)
    }

    /// Starts counting for a member. Returns the gaps of the members that make space for it.
    pub(super) fn begin(&mut self, member: &MailboxId, audience: Audience) -> Gaps {
        let mut gaps = self.end(member, audience.clone());
        let counter = self.counters.entry(key_of(&audience)).or_default();
        counter.members += 1;
        self.size += member_size(&audience);
        self.last_rank += 1;
        let new = || AbsentNode { id: member.node().clone(), rank: self.last_rank, members: BTreeMap::new() };
        let node = self.nodes.entry(member.node().name().clone()).or_insert_with(new);
        node.rank = self.last_rank;
        node.members.insert((member.serial(), audience), counter.broadcasts.get());
        while self.nodes.len() > MAX_NODES || self.size > MAX_SIZE {
            let oldest = self.nodes.values().min_by_key(|node| node.rank).expect("only nodes take memory").id.clone();
            // The unknown rest of each gap counts as one broadcast.
            gaps.extend(self.remove_node(oldest.name()).into_iter().map(|(member, missed)| (member, missed + 1)));
        }
        gaps
    }

    /// Stops counting for a member, and returns its gap if it was absent.
    pub(super) fn end(&mut self, member: &MailboxId, audience: Audience) -> Gaps {
        let name = member.node().name();
        let Some(node) = self.nodes.get_mut(name) else { return Gaps::new() };
        if node.id != *member.node() {
            // The mailboxes have ended with their generation.
            self.remove_node(name);
            return Gaps::new();
        }
        let Some(((_, audience), start)) = node.members.remove_entry(&(member.serial(), audience)) else {
            return Gaps::new();
        };
        if node.members.is_empty() {
            self.nodes.remove(name);
        }
        vec![(member.clone(), self.release(&audience) - start)]
    }

    /// Counts a broadcast. `except` has no duplicates.
    pub(super) fn count(&mut self, audience: Audience<&str>, except: &[MailboxId]) {
        let Some(Counter { broadcasts, .. }) = self.counters.get(&audience.map(Cow::Borrowed)) else { return };
        broadcasts.set(broadcasts.get() + 1);
        for member in except {
            if let Some(node) = self.nodes.get_mut(member.node().name()).filter(|node| node.id == *member.node())
                && let Some(start) = node.members.get_mut(&(member.serial(), audience.map(Text::from)))
            {
                *start += 1;
            }
        }
    }

    fn remove_node(&mut self, name: &NodeName) -> Gaps {
        let AbsentNode { id, members, .. } = self.nodes.remove(name).expect("the caller has found the node");
        let mut gaps = Gaps::new();
        for ((serial, audience), start) in members {
            gaps.push((MailboxId::new(id.clone(), serial), self.release(&audience) - start));
        }
        gaps
    }

    /// Removes one member from its counter, and returns the value of the counter.
    fn release(&mut self, audience: &Audience) -> u64 {
        let key = key_of(audience);
        let counter = self.counters.get_mut(&key).expect("each member has a counter");
        let broadcasts = counter.broadcasts.get();
        counter.members -= 1;
        if counter.members == 0 {
            self.counters.remove(&key);
        }
        self.size -= member_size(audience);
        broadcasts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROOM: Audience<&str> = ["", "room", "line"];

    fn room() -> Audience {
        ROOM.map(Text::from)
    }

    fn member(node: usize, generation: u64) -> MailboxId {
        MailboxId::new(NodeId::new(format!("n{node}@10.0.0.1").parse().unwrap(), generation), 1)
    }

    #[test]
    fn member_misses_only_its_own_broadcasts_during_its_absence() {
        let mut absences = Absences::default();
        absences.begin(&member(1, 1), room());
        for audience in [ROOM, ["other", "room", "line"], ["", "other", "line"], ["", "room", "other"]] {
            absences.count(audience, &[]);
        }
        absences.begin(&member(2, 1), room());
        absences.count(ROOM, &[member(2, 1)]);
        assert_eq!(absences.end(&member(1, 1), room()), [(member(1, 1), 2)]);
        absences.count(ROOM, &[]);
        assert_eq!(absences.end(&member(2, 1), room()), [(member(2, 1), 1)]);
        assert!(absences.is_empty() && absences.counters.is_empty() && absences.size == 0);
    }

    #[test]
    fn new_generation_inherits_no_gap() {
        let mut absences = Absences::default();
        absences.begin(&member(1, 1), room());
        absences.count(ROOM, &[]);
        assert_eq!(absences.end(&member(1, 2), room()), []);
        assert!(absences.is_empty() && absences.counters.is_empty());
    }

    #[test]
    fn oldest_node_gets_a_gap_of_unknown_size_at_each_limit() {
        let long = ["", "", &"x".repeat((MAX_SIZE / 4 - MEMBER_SIZE) / 2)].map(Text::from);
        for (audience, nodes) in [(room(), MAX_NODES), (long, 4)] {
            let mut absences = Absences::default();
            for node in (1..=nodes).rev() {
                assert_eq!(absences.begin(&member(node, 1), audience.clone()), []);
            }
            assert_eq!(absences.begin(&member(0, 1), room()), [(member(nodes, 1), 1)]);
        }
    }
}
