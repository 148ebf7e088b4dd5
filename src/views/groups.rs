//! The groups of the cluster, as handles see them.
//!
//! Joins and leaves of this node's own mailboxes are applied here at once and sent to the node task under the same
//! lock, so that they reach other nodes in the same order. Changes of other nodes come from the node task.

mod absences;
mod zones;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, Range};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Instant;

use self::absences::{Absences, Gaps};
use self::zones::{LocalMembers, Zones};
use crate::id::{BySerial, MailboxId, NodeId};
use crate::proto::node::directory::{Input, Withdrawal};
use crate::proto::replication::ChangeCause;
use crate::util::sync::lock;
use crate::views::subscription::{Event, Queue, Subscribers};
use crate::wire::directory::Text;

/// A mailbox in a group.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupMember {
    /// The name of the group.
    pub group: Arc<str>,
    /// The mailbox.
    pub mailbox: MailboxId,
    /// Tag of the messages that the mailbox accepts.
    pub tag: Arc<str>,
    /// Number of joins without a matching leave; 0 if the mailbox is no longer a member.
    pub count: u32,
}

/// Event of a subscription to groups. The snapshot contains all current members, sorted by group, node and mailbox.
pub type GroupEvent = Event<Vec<GroupMember>, GroupChange>;

/// Change of the number of times that a mailbox has joined a group.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum GroupChange {
    /// A mailbox joined, for the first time or again.
    #[non_exhaustive]
    Joined {
        /// The member after the change.
        member: GroupMember,
        /// Number of joins; more than one if this node learned of several at once.
        times: u32,
    },
    /// A mailbox left.
    #[non_exhaustive]
    Left {
        /// The member after the change. Its count is 0 if it is no longer a member.
        member: GroupMember,
        /// Number of joins that were undone.
        times: u32,
        /// Reason for the change.
        reason: LeaveReason,
    },
}

/// Reason why a mailbox left a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LeaveReason {
    /// The mailbox left the group or was closed.
    Left,
    /// Its node left the cluster or was superseded by a newer generation.
    NodeLeft,
    /// This node considers the member's node dead. If that node returns, so do its members.
    NodeDead,
}

/// Reason why a mailbox of this node could not join a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NotJoined {
    /// This node has reached its limit of memberships.
    Full,
    Closed,
}

/// Snapshot of the members of a group.
#[derive(Debug)]
pub(crate) struct GroupSnapshot {
    /// Members, sorted by node and mailbox.
    pub(crate) members: Vec<SnapshotMember>,
    /// Nodes, with the positions of their members.
    pub(crate) nodes: Vec<(NodeId, Range<usize>)>,
    /// Serials of the members. If it exists, all have the same tag.
    serials: Option<Vec<u64>>,
    /// Cached result of `Pick::Nearest` for each message tag.
    pub(crate) nearest: Mutex<BTreeMap<Text, NearestMembers>>,
    /// Cached result of [`GroupView::in_own_zone`].
    local: Mutex<Option<LocalMembers>>,
}

/// The members with one message type that have the shortest round-trip time.
#[derive(Debug)]
pub(crate) struct NearestMembers {
    /// Positions in [`GroupSnapshot::members`].
    pub(crate) positions: Vec<usize>,
    pub(crate) expires: Instant,
}

#[derive(Clone, Debug)]
pub(crate) struct SnapshotMember {
    pub(crate) mailbox_id: MailboxId,
    pub(crate) tag: Text,
    pub(crate) count: u32,
}

/// The groups that a node knows.
#[derive(Debug)]
pub(crate) struct GroupView {
    event_capacity: usize,
    /// Maximum number of memberships of this node's own mailboxes.
    max_memberships: usize,
    /// Number of these memberships, readable without the lock.
    memberships: AtomicUsize,
    /// The group that stands for the zone of this node.
    own_zone: OnceLock<Text>,
    state: RwLock<State>,
    /// No other lock follows this one.
    absences: Mutex<Absences>,
}

#[derive(Debug)]
struct State {
    own: NodeId,
    scopes: BTreeMap<Text, GroupScope>,
    zones: Zones,
    /// Groups in which this node's own mailboxes are members.
    joined: BySerial<BTreeSet<(Text, Text)>>,
    /// Set if this node is leaving.
    withdrawal: Option<Withdrawal>,
    /// The withdrawn members of this node, by scope and group.
    withdrawn: BTreeMap<(Text, Text), GroupEntry>,
    /// Lets most broadcasts avoid the lock of [`GroupView::absences`].
    has_absences: bool,
    is_closed: bool,
}

#[derive(Debug, Default)]
struct GroupScope {
    groups: BTreeMap<Text, GroupEntry>,
    /// Subscribers to all groups.
    scope_subscribers: Subscribers<GroupEvent>,
    /// Subscribers to single groups. Each removes itself when it is dropped.
    group_subscribers: BTreeMap<Text, Subscribers<GroupEvent>>,
}

/// Members of one group; never empty.
#[derive(Debug, Default)]
struct GroupEntry {
    members: BTreeMap<MailboxId, Joined>,
    /// Created by a read. It follows a change if it has been read since the previous one, and is dropped otherwise.
    snapshot: OnceLock<Arc<GroupSnapshot>>,
    was_read: AtomicBool,
}

impl GroupEntry {
    fn snapshot(&self) -> Arc<GroupSnapshot> {
        if !self.was_read.load(Ordering::Relaxed) {
            self.was_read.store(true, Ordering::Relaxed);
        }
        self.snapshot.get_or_init(|| Arc::new(GroupSnapshot::new(&self.members))).clone()
    }

    fn set(&mut self, member: SnapshotMember) {
        match self.snapshot.get_mut().filter(|_| std::mem::take(self.was_read.get_mut())).and_then(Arc::get_mut) {
            Some(snapshot) => snapshot.set(member.clone()),
            None => self.snapshot = OnceLock::new(),
        }
        let SnapshotMember { mailbox_id, tag, count } = member;
        if count > 0 {
            self.members.insert(mailbox_id, Joined { tag, count });
        } else {
            self.members.remove(&mailbox_id);
        }
    }
}

#[derive(Clone, Debug)]
struct Joined {
    tag: Text,
    count: u32,
}

impl GroupView {
    /// Creates an empty table, with a limit on the unread events of each subscriber.
    pub(crate) fn new(own: NodeId, event_capacity: usize, max_memberships: usize) -> Self {
        let scopes = BTreeMap::new();
        let joined = BySerial::default();
        let state = State {
            own,
            scopes,
            zones: Zones::default(),
            joined,
            withdrawal: None,
            withdrawn: BTreeMap::new(),
            has_absences: false,
            is_closed: false,
        };
        Self {
            event_capacity,
            max_memberships,
            memberships: AtomicUsize::new(0),
            own_zone: OnceLock::new(),
            state: RwLock::new(state),
            absences: Mutex::default(),
        }
    }

    fn read(&self) -> RwLockReadGuard<'_, State> {
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, State> {
        self.state.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Applies changes from the node task. Changes of this node's own mailboxes are already applied.
    ///
    /// `on_gap` gets the number of broadcasts that a member has missed on a dead node, before the next one can address it.
    pub(crate) fn apply(&self, scope: &str, member: GroupMember, cause: ChangeCause, on_gap: impl Fn(&MailboxId, u64)) {
        let GroupMember { group, mailbox: mailbox_id, tag, count } = member;
        let mut state = self.write();
        // Only one generation of a name can be reachable, and another generation of this node's own name never is.
        if state.is_closed || state.own.name() == mailbox_id.node().name() {
            return;
        }
        if zones::is_declaration(scope, &group, &mailbox_id) {
            return state.zones.set(group, mailbox_id.node(), count > 0);
        }
        let reason = match cause {
            ChangeCause::Written | ChangeCause::Synced => LeaveReason::Left,
            ChangeCause::Left => LeaveReason::NodeLeft,
            ChangeCause::Died => LeaveReason::NodeDead,
        };
        let member = GroupMember { group, mailbox: mailbox_id, tag, count };
        for (mailbox, missed) in self.update_absences(&mut state, scope, &member, reason) {
            if missed > 0 {
                on_gap(&mailbox, missed);
            }
        }
        state.set(self.event_capacity, scope, member, reason);
    }

    fn update_absences(&self, state: &mut State, scope: &str, member: &GroupMember, reason: LeaveReason) -> Gaps {
        if !state.has_absences && reason != LeaveReason::NodeDead {
            return Gaps::new();
        }
        let audience = |tag: &Text| [scope.into(), member.group.clone(), tag.clone()];
        let mut absences = lock(&self.absences);
        let gaps = match state.joined(scope, &member.group, &member.mailbox) {
            Some(joined) if reason == LeaveReason::NodeDead => absences.begin(&member.mailbox, audience(&joined.tag)),
            None if member.count > 0 => absences.end(&member.mailbox, audience(&member.tag)),
            _ => Gaps::new(),
        };
        state.has_absences = !absences.is_empty();
        gaps
    }

    /// Returns whether broadcasts are counted for members on this dead node.
    pub(crate) fn is_absent(&self, node: &NodeId) -> bool {
        lock(&self.absences).contains(node)
    }

    /// Like [`view`](Self::view), and counts a broadcast for the members on dead nodes. `except` has no duplicates.
    pub(crate) fn start_broadcast(
        &self,
        scope: &str,
        group: &str,
        tag: &str,
        except: &[MailboxId],
    ) -> Option<Arc<GroupSnapshot>> {
        let state = self.read();
        if state.has_absences {
            lock(&self.absences).count([scope, group, tag], except);
        }
        Some(state.scopes.get(scope)?.groups.get(group)?.snapshot())
    }

    /// Returns the members of a group, or `None` if it has none.
    pub(crate) fn view(&self, scope: &str, group: &str) -> Option<Arc<GroupSnapshot>> {
        let state = self.read();
        let group = state.scopes.get(scope)?.groups.get(group)?;
        Some(group.snapshot())
    }

    /// Returns the members that this node has withdrawn from a group.
    #[cold]
    pub(crate) fn withdrawn(&self, scope: &str, group: &str) -> Option<Arc<GroupSnapshot>> {
        self.read().withdrawn.get(&(scope.into(), group.into())).map(GroupEntry::snapshot)
    }

    /// Returns the number of members of a group.
    pub(crate) fn count(&self, scope: &str, group: &str) -> usize {
        self.read().scopes.get(scope).and_then(|scope| scope.groups.get(group)).map_or(0, |group| group.members.len())
    }

    /// Returns the groups that have members, sorted by name.
    pub(crate) fn names(&self, scope: &str) -> Vec<Text> {
        self.names_from(scope, "", usize::MAX)
    }

    pub(crate) fn names_from(&self, scope: &str, first: &str, limit: usize) -> Vec<Text> {
        let state = self.read();
        let range = (Bound::Included(first), Bound::Unbounded);
        let groups = state.scopes.get(scope).into_iter().flat_map(|scope| scope.groups.range::<str, _>(range));
        groups.take(limit).map(|(name, _)| name.clone()).collect()
    }

    /// Subscribes to one group of the scope, or to all. Returns `None` if the node has stopped.
    pub(crate) fn subscribe(&self, scope: &str, group: Option<&Text>) -> Option<Arc<Queue<GroupEvent>>> {
        let mut state = self.write();
        if state.is_closed {
            return None;
        }
        let GroupScope { groups, scope_subscribers, group_subscribers } = state.scope(scope);
        let subscribers = match group {
            Some(group) => group_subscribers.entry(group.clone()).or_default(),
            None => scope_subscribers,
        };
        Some(subscribers.add(Some(Event::Snapshot(snapshot(groups, group)))))
    }

    pub(crate) fn unsubscribe(&self, scope: &str, group: Option<&Text>) {
        let mut state = self.write();
        let Some(GroupScope { scope_subscribers, group_subscribers, .. }) = state.scopes.get_mut(scope) else { return };
        match group {
            None => _ = scope_subscribers.remove(),
            Some(group) if group_subscribers.get_mut(group).is_some_and(Subscribers::remove) => {
                group_subscribers.remove(group);
            }
            Some(_) => {}
        }
        state.remove_if_empty(scope);
    }

    /// Called when the node has stopped: subscriptions end after their remaining events.
    pub(crate) fn close(&self) {
        let mut state = self.write();
        state.is_closed = true;
        state.joined.clear();
        state.withdrawn.clear();
        self.memberships.store(0, Ordering::Relaxed);
        for mut scope in std::mem::take(&mut state.scopes).into_values() {
            scope.scope_subscribers.close();
            scope.group_subscribers.values_mut().for_each(Subscribers::close);
        }
    }
}

/// Changes of this node's own mailboxes. Each is passed to `send` under the lock, so that the node task receives them
/// in order.
impl GroupView {
    /// Adds a mailbox of this node to a group, or raises its count. The change is visible when this returns.
    pub(crate) fn join(
        &self,
        scope: &str,
        group: &str,
        serial: u64,
        tag: &str,
        send: impl FnOnce(Input),
    ) -> Result<(), NotJoined> {
        let mut state = self.write();
        if state.is_closed || state.withdrawal.is_some_and(|withdrawal| withdrawal.covers(group)) {
            return Err(NotJoined::Closed);
        }
        let own = MailboxId::new(state.own.clone(), serial);
        let before = state.joined(scope, group, &own).map_or(0, |joined| joined.count);
        let count = before.checked_add(1).ok_or(NotJoined::Full)?;
        if before == 0 && self.memberships.load(Ordering::Relaxed) >= self.max_memberships {
            return Err(NotJoined::Full);
        }
        self.set_own(
            &mut state,
            scope,
            GroupMember { group: group.into(), mailbox: own, tag: tag.into(), count },
            send,
        );
        Ok(())
    }

    /// Undoes one join of a mailbox of this node. Returns false if it is not a member.
    pub(crate) fn leave(&self, scope: &str, group: &str, serial: u64, send: impl FnOnce(Input)) -> bool {
        let mut state = self.write();
        let mailbox_id = MailboxId::new(state.own.clone(), serial);
        let Some(Joined { tag, count }) = state.joined(scope, group, &mailbox_id).cloned() else { return false };
        self.set_own(
            &mut state,
            scope,
            GroupMember { group: group.into(), mailbox: mailbox_id, tag, count: count - 1 },
            send,
        );
        true
    }

    /// Removes a closed mailbox of this node from all groups.
    pub(crate) fn leave_all(&self, serial: u64, send: impl Fn(Input)) {
        // All joins of the mailbox are visible to the task that closes it, so a relaxed load is sufficient.
        if self.memberships.load(Ordering::Relaxed) == 0 {
            return;
        }
        if !self.read().joined.contains_key(&serial) {
            return;
        }
        let mut state = self.write();
        let mailbox_id = MailboxId::new(state.own.clone(), serial);
        for (scope, group) in state.joined.get(&serial).cloned().unwrap_or_default() {
            let Some(Joined { tag, .. }) = state.joined(&scope, &group, &mailbox_id).cloned() else { continue };
            self.set_own(&mut state, &scope, GroupMember { group, mailbox: mailbox_id.clone(), tag, count: 0 }, &send);
        }
    }

    /// Removes this node's mailboxes from their groups because the node is leaving. The node task notifies the other
    /// nodes.
    pub(crate) fn withdraw(&self, withdrawal: Withdrawal) {
        let mut state = self.write();
        state.withdrawal = state.withdrawal.max(Some(withdrawal));
        for (serial, groups) in std::mem::take(&mut state.joined) {
            let mailbox = MailboxId::new(state.own.clone(), serial);
            for (scope, group) in groups {
                if !withdrawal.covers(&group) {
                    state.joined.entry(serial).or_default().insert((scope, group));
                    continue;
                }
                self.memberships.fetch_sub(1, Ordering::Relaxed);
                let Some(joined) = state.joined(&scope, &group, &mailbox).cloned() else { continue };
                let gone =
                    GroupMember { group: group.clone(), mailbox: mailbox.clone(), tag: joined.tag.clone(), count: 0 };
                state.set(self.event_capacity, &scope, gone, LeaveReason::NodeLeft);
                state.withdrawn.entry((scope, group)).or_default().members.insert(mailbox.clone(), joined);
            }
        }
    }

    fn set_own(&self, state: &mut State, scope: &str, member: GroupMember, send: impl FnOnce(Input)) {
        let serial = member.mailbox.serial();
        let count = member.count;
        let (scope, group): (Text, Text) = (scope.into(), member.group.clone());
        let groups = state.joined.entry(serial).or_default();
        if count == 0 {
            if groups.remove(&(scope.clone(), group.clone())) {
                self.memberships.fetch_sub(1, Ordering::Relaxed);
            }
        } else if groups.insert((scope.clone(), group.clone())) {
            self.memberships.fetch_add(1, Ordering::Relaxed);
        }
        if groups.is_empty() {
            state.joined.remove(&serial);
        }
        let tag = member.tag.clone();
        state.set(self.event_capacity, &scope, member, LeaveReason::Left);
        send(Input::Join { scope, group, serial, tag, count });
    }
}

impl State {
    fn joined(&self, scope: &str, group: &str, member: &MailboxId) -> Option<&Joined> {
        self.scopes.get(scope)?.groups.get(group)?.members.get(member)
    }

    fn scope(&mut self, name: &str) -> &mut GroupScope {
        if !self.scopes.contains_key(name) {
            self.scopes.insert(name.into(), GroupScope::default());
        }
        self.scopes.get_mut(name).expect("the scope was just inserted")
    }

    /// Removes a scope that is empty.
    fn remove_if_empty(&mut self, scope: &str) {
        if self.scopes.get(scope).is_some_and(GroupScope::is_empty) {
            self.scopes.remove(scope);
        }
    }

    /// Sets the state of a member, and notifies subscribers if it changed.
    fn set(&mut self, event_capacity: usize, scope: &str, member: GroupMember, reason: LeaveReason) {
        let GroupMember { group, mailbox: mailbox_id, tag, count } = member.clone();
        let GroupScope { groups, scope_subscribers, group_subscribers } = self.scope(scope);
        let before =
            groups.get(&group).and_then(|group| group.members.get(&mailbox_id)).map_or(0, |joined| joined.count);
        if before == count {
            return self.remove_if_empty(scope);
        }
        let entry = groups.entry(group.clone()).or_default();
        entry.set(SnapshotMember { mailbox_id, tag, count });
        if entry.members.is_empty() {
            groups.remove(&group);
        }
        let change = if count > before {
            GroupChange::Joined { member, times: count - before }
        } else {
            GroupChange::Left { member, times: before - count, reason }
        };
        if let Some(subscribers) = group_subscribers.get_mut(&group) {
            subscribers.publish(&change, event_capacity, || snapshot(groups, Some(&group)));
        }
        scope_subscribers.publish(&change, event_capacity, || snapshot(groups, None));
        self.remove_if_empty(scope);
    }
}

impl GroupScope {
    fn is_empty(&self) -> bool {
        self.groups.is_empty() && self.scope_subscribers.is_empty() && self.group_subscribers.is_empty()
    }
}

impl GroupSnapshot {
    fn new(members: &BTreeMap<MailboxId, Joined>) -> Self {
        let members = members.iter().map(|(mailbox_id, Joined { tag, count })| SnapshotMember {
            mailbox_id: mailbox_id.clone(),
            tag: tag.clone(),
            count: *count,
        });
        Self::of_sorted(members.collect())
    }

    fn of_sorted(members: Vec<SnapshotMember>) -> Self {
        let mut at = 0;
        let runs = members.chunk_by(|one, next| one.mailbox_id.node() == next.mailbox_id.node());
        let nodes = runs.map(|run| {
            at += run.len();
            (run[0].mailbox_id.node().clone(), at - run.len()..at)
        });
        let has_one_tag = members.iter().all(|member| member.tag == members[0].tag);
        let serials = has_one_tag.then(|| members.iter().map(|member| member.mailbox_id.serial()).collect());
        Self { nodes: nodes.collect(), serials, members, nearest: Mutex::default(), local: Mutex::default() }
    }

    /// Adds, changes or removes one member.
    fn set(&mut self, member: SnapshotMember) {
        (self.nearest, self.local) = Default::default();
        self.serials.take_if(|_| self.members.first().is_some_and(|first| first.tag != member.tag));
        let node = member.mailbox_id.node().clone();
        let (at, is_new) = match self.members.binary_search_by(|other| other.mailbox_id.cmp(&member.mailbox_id)) {
            Ok(at) if member.count > 0 => return self.members[at] = member,
            Ok(at) => (at, false),
            Err(at) => (at, true),
        };
        if is_new {
            self.serials.iter_mut().for_each(|serials| serials.insert(at, member.mailbox_id.serial()));
            self.members.insert(at, member);
        } else {
            self.serials.iter_mut().for_each(|serials| _ = serials.remove(at));
            self.members.remove(at);
        }
        let own = self.nodes.binary_search_by(|(other, _)| other.cmp(&node)).unwrap_or_else(|own| {
            self.nodes.insert(own, (node, at..at));
            own
        });
        let moved = |position: usize| if is_new { position + 1 } else { position - 1 };
        self.nodes[own].1.end = moved(self.nodes[own].1.end);
        self.nodes[own + 1..].iter_mut().for_each(|(_, range)| *range = moved(range.start)..moved(range.end));
        if self.nodes[own].1.is_empty() {
            self.nodes.remove(own);
        }
    }

    /// Returns the serials of the members with a tag on the node at this position. `except` is sorted.
    pub(crate) fn recipients(&self, node: usize, tag: &str, except: &[MailboxId]) -> Cow<'_, [u64]> {
        let (node, range) = &self.nodes[node];
        let members = &self.members[range.clone()];
        if let Some(serials) = &self.serials
            && *members[0].tag == *tag
            && except.binary_search_by(|member| member.node().cmp(node)).is_err()
        {
            return Cow::Borrowed(&serials[range.clone()]);
        }
        let selected = members.iter().filter(|it| *it.tag == *tag && except.binary_search(&it.mailbox_id).is_err());
        selected.map(|member| member.mailbox_id.serial()).collect()
    }

    /// Returns the members on one node.
    pub(crate) fn members_on(&self, node: &NodeId) -> &[SnapshotMember] {
        self.position_of(node).map_or(&[], |at| &self.members[self.nodes[at].1.clone()])
    }

    /// Returns the position of a node in `nodes`.
    pub(crate) fn position_of(&self, node: &NodeId) -> Option<usize> {
        self.nodes.binary_search_by(|(other, _)| other.cmp(node)).ok()
    }
}

fn snapshot(groups: &BTreeMap<Text, GroupEntry>, selected: Option<&Text>) -> Vec<GroupMember> {
    let member = |group: &Text, (mailbox_id, joined): (&MailboxId, &Joined)| GroupMember {
        group: group.clone(),
        mailbox: mailbox_id.clone(),
        tag: joined.tag.clone(),
        count: joined.count,
    };
    let all = |(name, group): (&Text, &GroupEntry)| -> Vec<_> {
        group.members.iter().map(|joined| member(name, joined)).collect()
    };
    match selected {
        Some(name) => groups.get_key_value(name).map(all).unwrap_or_default(),
        None => groups.iter().flat_map(all).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::NodeName;

    #[test]
    fn changed_snapshot_equals_a_new_one() {
        let mut rng = fastrand::Rng::with_seed(1);
        let mut entry = GroupEntry::default();
        for _ in 0..5000 {
            let node = NodeId::new(NodeName::parse(&format!("n{}@h", rng.u8(..4))).unwrap(), 1);
            let serial = rng.u64(..4);
            let tag = Text::from(if serial == 3 && node.name().local() == "n0" { "other" } else { "tag" });
            let mailbox_id = MailboxId::new(node, serial);
            let count = rng.u32(u32::from(!entry.members.contains_key(&mailbox_id))..3);
            entry.set(SnapshotMember { mailbox_id, tag, count });
            if rng.u8(..20) > 0 {
                let content = |snapshot: &GroupSnapshot| {
                    let recipients =
                        (0..snapshot.nodes.len()).map(|node| snapshot.recipients(node, "tag", &[]).into_owned());
                    format!("{:?} {:?} {:?}", snapshot.members, snapshot.nodes, Vec::from_iter(recipients))
                };
                assert_eq!(content(&entry.snapshot()), content(&GroupSnapshot::new(&entry.members)));
            }
        }
    }
}
