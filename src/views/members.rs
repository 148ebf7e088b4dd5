//! Membership as handles and subscribers see it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::id::{NodeId, NodeName};
use crate::proto::membership::{Member, MemberChange, MemberState};
use crate::util::sync::lock;
use crate::util::trees::IntoTree;
use crate::views::reunions::Reunions;
use crate::views::subscription::{Event, Subscribers, Subscription};

/// Event of a subscription to the membership. The snapshot contains all known members, sorted by name, including this
/// node and members that are dead or have left.
pub type MemberEvent = Event<Vec<Member>, MemberChange>;

/// Time for which an overflow of a membership list counts as current.
const OVERFLOW_GAP: Duration = Duration::from_secs(60);

/// Whether any node of this process has had a member with a raised generation. That is rare, and saves a lock per id.
static HAS_RAISED: AtomicBool = AtomicBool::new(false);

/// Returns whether [`MemberView::raise`] may change any id.
pub(crate) fn has_raised_members() -> bool {
    HAS_RAISED.load(Ordering::Relaxed)
}

/// The membership as handles see it.
#[derive(Debug)]
pub(crate) struct MemberView {
    event_capacity: usize,
    state: Mutex<State>,
    /// Notified after each change, and when the node stops.
    changed: watch::Sender<()>,
    /// Health score of this node.
    score: AtomicU32,
}

#[derive(Debug)]
struct State {
    members: BTreeMap<NodeName, Member>,
    live: BTreeSet<NodeName>,
    own: NodeName,
    /// The other live members that accept connections.
    dialable: BTreeSet<NodeName>,
    /// Times at which the dead members were declared dead.
    died: BTreeMap<NodeName, Instant>,
    /// The dead members whose process has ended.
    ended: BTreeSet<NodeName>,
    reunions: Reunions,
    /// Time at which a node last found no room, in this list or in that of a peer.
    overflowed: Option<Instant>,
    unreachable: Option<Unreachable>,
    subscribers: Subscribers<MemberEvent>,
    is_closed: bool,
}

/// Report of a peer that cannot reach this node under its name.
#[derive(Clone, Debug)]
pub(crate) struct Unreachable {
    pub(crate) peer: NodeId,
    pub(crate) reason: &'static str,
}

/// Problems found in the membership.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct HealthCheck {
    /// Number of live members, including this node; 0 if this node is no longer a member.
    pub(crate) live: usize,
    pub(crate) suspected: Vec<NodeId>,
    /// Members that were declared dead recently and have not returned.
    pub(crate) died: Vec<NodeId>,
}

impl MemberView {
    /// Creates a view with this node as its only member, and a limit on the unread events of each subscriber.
    pub(crate) fn new(event_capacity: usize, own: Member) -> Self {
        let name = own.id.name().clone();
        let state = State {
            members: [(name.clone(), own)].into_iter().into_tree(),
            live: [name.clone()].into_iter().into_tree(),
            own: name,
            dialable: BTreeSet::new(),
            died: BTreeMap::new(),
            ended: BTreeSet::new(),
            reunions: Reunions::default(),
            overflowed: None,
            unreachable: None,
            subscribers: Subscribers::default(),
            is_closed: false,
        };
        Self { event_capacity, state: Mutex::new(state), changed: watch::Sender::new(()), score: AtomicU32::new(0) }
    }

    /// Returns the same node with the generation that the membership list has for it, if that is higher.
    pub(crate) fn raise(&self, id: NodeId) -> NodeId {
        if !has_raised_members() {
            return id;
        }
        let known = lock(&self.state).members.get(id.name()).map(|member| member.id.clone());
        known.filter(|known| *known == id && known.generation() > id.generation()).unwrap_or(id)
    }

    /// Applies changes from the membership. A repeated join is not an event.
    pub(crate) fn apply(&self, event: MemberChange) {
        if let MemberChange::Joined(member)
        | MemberChange::Superseded { member, .. }
        | MemberChange::Returned(member)
        | MemberChange::Updated(member) = &event
            && member.id.generation() > member.id.born()
        {
            HAS_RAISED.store(true, Ordering::Relaxed);
        }
        let now = crate::util::clock::now();
        let mut state = lock(&self.state);
        if state.is_closed || !state.apply(&event, now) {
            return;
        }
        let State { members, subscribers, .. } = &mut *state;
        subscribers.publish(&event, self.event_capacity, || members.values().cloned().collect());
        drop(state);
        self.changed.send_replace(());
    }

    /// Called when the node is no longer a member: removes all members and ends subscriptions after their remaining
    /// events.
    pub(crate) fn close(&self) {
        let mut state = lock(&self.state);
        state.is_closed = true;
        state.members.clear();
        state.live.clear();
        state.dialable.clear();
        state.died.clear();
        state.ended.clear();
        state.subscribers.close();
        drop(state);
        self.changed.send_replace(());
    }

    pub(crate) fn subscribe(&self) -> Subscription<MemberEvent> {
        let mut state = lock(&self.state);
        if state.is_closed {
            return Subscription::ended();
        }
        let members = state.members.values().cloned().collect();
        state.subscribers.add(Some(Event::Snapshot(members))).into()
    }

    /// Returns all known members, sorted by name.
    pub(crate) fn snapshot(&self) -> Vec<Member> {
        lock(&self.state).members.values().cloned().collect()
    }

    pub(crate) fn member(&self, name: &NodeName) -> Option<Member> {
        lock(&self.state).members.get(name).cloned()
    }

    /// Returns whether a member is suspected to be dead.
    pub(crate) fn is_suspected(&self, name: &NodeName) -> bool {
        lock(&self.state).members.get(name).is_some_and(|member| member.state == MemberState::Suspect)
    }

    /// Returns the live members, sorted by name.
    pub(crate) fn live(&self) -> Vec<NodeId> {
        lock(&self.state).live()
    }

    /// Returns the live members, sorted by name, if there are at least this many.
    pub(crate) fn live_if_at_least(&self, min_count: usize) -> Option<Vec<NodeId>> {
        let state = lock(&self.state);
        (state.live.len() >= min_count).then(|| state.live())
    }

    pub(crate) fn live_count(&self) -> usize {
        lock(&self.state).live.len()
    }

    /// Returns whether no other live member accepts connections. Outbound-only members do not count, because they
    /// cannot replace a relay or lead to a member that has restarted.
    pub(crate) fn is_alone(&self) -> bool {
        lock(&self.state).dialable.is_empty()
    }

    /// Returns the greatest name among the live members.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        let state = lock(&self.state);
        Some(state.members.get(state.live.last()?)?.id.clone())
    }

    /// Returns the current problems. Members that died longer ago than `max_age` are not included.
    pub(crate) fn health_check(&self, max_age: Duration) -> HealthCheck {
        let now = crate::util::clock::now();
        let state = lock(&self.state);
        let live = state.live.iter().filter_map(|name| state.members.get(name));
        let suspected = live.filter(|member| member.state == MemberState::Suspect).map(|member| member.id.clone());
        let died = state.died.iter().filter(|(_, at)| now.saturating_duration_since(**at) < max_age);
        let died = died.filter_map(|(name, _)| state.members.get(name).map(|member| member.id.clone()));
        HealthCheck { live: state.live.len(), suspected: suspected.collect(), died: died.collect() }
    }

    /// Records that a node found no room in a membership list. Returns whether this is new.
    pub(crate) fn record_overflow(&self) -> bool {
        let now = crate::util::clock::now();
        lock(&self.state).overflowed.replace(now).is_none_or(|last| last + OVERFLOW_GAP <= now)
    }

    /// Returns whether a node has recently found no room in this list, or whether a full list keeps this node alone.
    pub(crate) fn lacks_room(&self, max_members: usize) -> bool {
        let state = lock(&self.state);
        let is_recent = state.overflowed.is_some_and(|at| crate::util::clock::now() < at + OVERFLOW_GAP);
        is_recent && (state.live.len() >= max_members || state.live.len() == 1)
    }

    /// Returns the last report that this node cannot be reached, while its sender is a live member.
    pub(crate) fn unreachable(&self) -> Option<Unreachable> {
        let state = lock(&self.state);
        state.unreachable.clone().filter(|report| state.live.contains(report.peer.name()))
    }

    pub(crate) fn set_unreachable(&self, report: Option<Unreachable>) {
        lock(&self.state).unreachable = report;
    }

    pub(crate) fn on_process_ended(&self, member: &NodeId) {
        let mut state = lock(&self.state);
        if state.died.contains_key(member.name()) {
            state.ended.insert(member.name().clone());
        }
    }

    pub(crate) fn has_ended(&self, node: &NodeId) -> bool {
        let state = lock(&self.state);
        let Some(member) = state.members.get(node.name()) else { return false };
        if member.id != *node {
            return member.id.is_later_than(node);
        }
        member.state == MemberState::Left || state.ended.contains(node.name())
    }

    /// Returns whether a member has appeared at the end of an outage, and after this time.
    pub(crate) fn was_found_after(&self, member: &NodeName, time: Instant) -> bool {
        lock(&self.state).reunions.found_at(member).is_some_and(|at| time < at)
    }

    pub(crate) fn is_closed(&self) -> bool {
        lock(&self.state).is_closed
    }

    /// Calls `check` now and after each change, until it returns a value. Returns `None` when the node stops.
    pub(crate) async fn wait_for<T>(&self, mut check: impl FnMut(&Self) -> Option<T>) -> Option<T> {
        tokio::task::consume_budget().await;
        let mut changed = self.changed.subscribe();
        loop {
            if self.is_closed() {
                return None;
            }
            if let Some(found) = check(self) {
                return Some(found);
            }
            changed.changed().await.ok()?;
        }
    }

    /// Returns the health score of this node, as last set; 0 is healthy.
    pub(crate) fn score(&self) -> u32 {
        self.score.load(Ordering::Relaxed)
    }

    pub(crate) fn set_score(&self, score: u32) {
        self.score.store(score, Ordering::Relaxed);
    }
}

impl State {
    /// Returns true if something changed.
    fn apply(&mut self, event: &MemberChange, now: Instant) -> bool {
        let member = match event {
            MemberChange::Joined(member) => {
                if self.members.get(member.id.name()) == Some(member) {
                    return false;
                }
                self.reunions.on_joined(member.id.name(), now);
                member
            }
            MemberChange::Superseded { member, .. } => {
                self.reunions.on_joined(member.id.name(), now);
                member
            }
            MemberChange::Returned(member) => {
                self.reunions.on_returned(now);
                member
            }
            MemberChange::Suspected { member, .. }
            | MemberChange::Refuted(member)
            | MemberChange::Died { member, .. }
            | MemberChange::Left(member)
            | MemberChange::Updated(member) => member,
            MemberChange::Forgotten(id) => {
                if self.members.get(id.name()).is_some_and(|known| known.id == *id) {
                    self.members.remove(id.name());
                    self.live.remove(id.name());
                    self.dialable.remove(id.name());
                    self.reunions.forget(id.name());
                    let was_dead = self.died.remove(id.name()).is_some();
                    let has_ended = self.ended.remove(id.name());
                    if was_dead && !has_ended && self.live.len() == 1 {
                        self.reunions.on_lost_all();
                    }
                }
                return true;
            }
        };
        let name = member.id.name();
        if member.state.is_live() {
            if self.live.insert(name.clone()) && self.live.len() == 2 {
                // This node has found room.
                self.overflowed = None;
            }
        } else {
            self.live.remove(name);
        }
        if member.state.is_live() && !member.outbound_only && *name != self.own {
            self.dialable.insert(name.clone());
        } else {
            self.dialable.remove(name);
        }
        match member.state {
            MemberState::Dead => drop(self.died.entry(name.clone()).or_insert(now)),
            _ => {
                self.died.remove(name);
                self.ended.remove(name);
            }
        }
        self.members.insert(name.clone(), member.clone());
        true
    }

    fn live(&self) -> Vec<NodeId> {
        self.live.iter().filter_map(|name| Some(self.members.get(name)?.id.clone())).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::Arc;
    use std::task::{Context, Poll, Waker};

    use super::*;

    /// The view of `m@h`, which knows `b@h`.
    fn view(event_capacity: usize) -> MemberView {
        let members = MemberView::new(event_capacity, member("m@h", 1, MemberState::Alive));
        members.apply(MemberChange::Joined(member("b@h", 1, MemberState::Alive)));
        members
    }

    fn member(name: &str, generation: u64, state: MemberState) -> Member {
        let id = NodeId::new(name.parse().unwrap(), generation);
        let (metadata, addresses) = (bytes::Bytes::new(), Vec::new());
        Member { id, state, incarnation: 0, metadata, addresses, outbound_only: false, client: false }
    }

    fn names(ids: Vec<NodeId>) -> Vec<String> {
        ids.iter().map(|id| id.name().local().to_owned()).collect()
    }

    /// Returns all events that are available without waiting, and whether the subscription has ended.
    fn read(subscription: &mut Subscription<MemberEvent>) -> (Vec<MemberEvent>, bool) {
        let mut events = Vec::new();
        loop {
            match pin!(subscription.next()).poll(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(Some(event)) => events.push(event),
                end => return (events, end.is_ready()),
            }
        }
    }

    #[test]
    fn new_view_contains_only_the_local_node() {
        let own = member("m@h", 1, MemberState::Alive);
        let members = MemberView::new(8, own.clone());
        assert_eq!((members.snapshot(), members.live()), (vec![own.clone()], vec![own.id.clone()]));
        assert_eq!(members.leader(), Some(own.id.clone()));
        let mut subscription = members.subscribe();
        members.apply(MemberChange::Joined(own.clone()));
        assert_eq!(
            read(&mut subscription),
            (vec![MemberEvent::Snapshot(vec![own])], false),
            "a repeated join is no event"
        );
    }

    /// Suspect members count as live. Dead ones do not, but may return. Members that left are final.
    #[test]
    fn live_members_and_health_follow_member_changes() {
        let members = view(8);
        members.apply(MemberChange::Joined(member("z@h", 1, MemberState::Alive)));
        assert_eq!(names(members.live()), ["b", "m", "z"]);
        assert_eq!(members.leader().unwrap().name().local(), "z");

        let by = member("b@h", 1, MemberState::Alive).id;
        let suspect = member("z@h", 1, MemberState::Suspect);
        members.apply(MemberChange::Suspected { member: suspect.clone(), by: by.clone() });
        assert_eq!(names(members.live()), ["b", "m", "z"]);
        let health = members.health_check(Duration::MAX);
        assert_eq!(health, HealthCheck { live: 3, suspected: vec![suspect.id.clone()], died: Vec::new() });

        members.apply(MemberChange::Died { member: member("z@h", 1, MemberState::Dead), by });
        assert_eq!((names(members.live()), members.live_count()), (vec!["b".to_owned(), "m".to_owned()], 2));
        assert_eq!(members.leader().unwrap().name().local(), "m");
        assert_eq!(members.member(suspect.id.name()).unwrap().state, MemberState::Dead, "it is remembered");
        assert_eq!(members.health_check(Duration::MAX).died, std::slice::from_ref(&suspect.id));
        assert_eq!(members.health_check(Duration::ZERO).died, [], "the death is too old");

        members.apply(MemberChange::Returned(member("z@h", 1, MemberState::Alive)));
        assert_eq!(names(members.live()), ["b", "m", "z"]);
        assert_eq!(members.health_check(Duration::MAX), HealthCheck { live: 3, ..HealthCheck::default() });

        members.apply(MemberChange::Left(member("b@h", 1, MemberState::Left)));
        assert_eq!(names(members.live()), ["m", "z"]);
        assert_eq!(members.health_check(Duration::MAX), HealthCheck { live: 2, ..HealthCheck::default() });
        assert_eq!(members.snapshot().len(), 3);
    }

    /// Removing a generation does not remove its successor.
    #[test]
    fn forgetting_old_generation_keeps_the_new_one() {
        let members = view(8);
        let old = member("b@h", 1, MemberState::Alive).id;
        let next = member("b@h", 2, MemberState::Alive);
        members.apply(MemberChange::Superseded { old: old.clone(), member: next.clone() });
        members.apply(MemberChange::Forgotten(old));
        assert_eq!(members.member(next.id.name()), Some(next.clone()));
        members.apply(MemberChange::Died { member: member("b@h", 2, MemberState::Dead), by: next.id.clone() });
        members.apply(MemberChange::Forgotten(next.id.clone()));
        assert_eq!((members.member(next.id.name()), members.snapshot().len()), (None, 1));
        assert_eq!(members.health_check(Duration::MAX).died, []);
    }

    #[test]
    fn subscriber_receives_snapshot_then_each_change_once() {
        let members = view(8);
        let mut subscription = members.subscribe();
        let all = members.snapshot();
        let changes = [
            MemberChange::Updated(member("b@h", 1, MemberState::Alive)),
            MemberChange::Left(member("b@h", 1, MemberState::Left)),
        ];
        for change in changes.clone() {
            members.apply(change);
        }
        let [updated, left] = changes.map(MemberEvent::Change);
        assert_eq!(read(&mut subscription), (vec![MemberEvent::Snapshot(all), updated, left], false));
        members.close();
        assert_eq!(read(&mut subscription), (Vec::new(), true));
        assert_eq!(read(&mut members.subscribe()), (Vec::new(), true));
        members.apply(MemberChange::Joined(member("b@h", 1, MemberState::Alive)));
        assert_eq!((members.snapshot(), members.leader(), members.live_count()), (Vec::new(), None, 0));
    }

    /// Covers the last event that fits the queue and the first that does not.
    #[test]
    fn lagging_subscriber_receives_a_new_snapshot() {
        let members = view(3);
        let mut subscription = members.subscribe();
        let b = |incarnation| Member { incarnation, ..member("b@h", 1, MemberState::Alive) };
        for incarnation in 1..=2 {
            members.apply(MemberChange::Updated(b(incarnation)));
        }
        assert_eq!(read(&mut subscription).0.len(), 3, "a snapshot and two changes");
        for incarnation in 3..=6 {
            members.apply(MemberChange::Updated(b(incarnation)));
        }
        let snapshot = MemberEvent::Snapshot(vec![b(6), member("m@h", 1, MemberState::Alive)]);
        assert_eq!(read(&mut subscription), (vec![MemberEvent::Lagged, snapshot], false));
        members.apply(MemberChange::Updated(b(7)));
        assert_eq!(read(&mut subscription).0, [MemberEvent::Change(MemberChange::Updated(b(7)))]);
    }

    #[tokio::test]
    async fn wait_ends_when_its_condition_holds_or_the_node_stops() {
        let members = Arc::new(view(8));
        assert_eq!(
            members.wait_for(|members| members.live_if_at_least(2)).await.map(names),
            Some(vec!["b".into(), "m".into()])
        );
        let wait = |min_count| {
            let members = members.clone();
            tokio::spawn(async move { members.wait_for(|members| members.live_if_at_least(min_count)).await })
        };
        let (three, four) = (wait(3), wait(4));
        tokio::task::yield_now().await;
        members.apply(MemberChange::Joined(member("z@h", 1, MemberState::Alive)));
        assert_eq!(three.await.unwrap().map(names), Some(vec!["b".into(), "m".into(), "z".into()]));
        members.close();
        assert_eq!(four.await.unwrap(), None);
        assert_eq!(wait(0).await.unwrap(), None, "the view is closed");
    }
}
