//! Properties that hold for all inputs in any order.

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

/// A report about a member, or an event.
#[derive(Clone, Debug)]
enum Step {
    Send { from: usize, frame: SwimFrame },
    Connect(NodeId),
    Disconnect(NodeId, DisconnectKind),
    DialFailed(NodeId),
    PeerActive(NodeId),
    SetMetadata(u8),
    Advance(u64),
}

const PEERS: [&str; 3] = ["a", "b", "c"];

fn ids(names: &'static [&'static str], generations: u64) -> impl Strategy<Value = NodeId> {
    let parts = (prop::sample::select(names), 1..=generations);
    parts.prop_map(|(name, generation)| NodeId::new(id(name).name().clone(), generation))
}

fn state() -> impl Strategy<Value = MemberState> {
    prop::sample::select(&[MemberState::Alive, MemberState::Suspect, MemberState::Dead, MemberState::Left][..])
}

/// Generates member info. The same profile version always has the same metadata.
fn member_infos(names: &'static [&'static str], generations: u64) -> impl Strategy<Value = SwimFrame> {
    let parts = (ids(names, generations), state(), 0..4_u64, 0..3_u64);
    parts.prop_map(|(id, state, incarnation, profile)| {
        let metadata = if profile == 0 { Bytes::new() } else { profile.to_string().into() };
        SwimFrame::MemberInfo(MemberInfo { profile, metadata, ..member_info(id, state, incarnation) })
    })
}

fn updates(names: &'static [&'static str], generations: u64) -> impl Strategy<Value = SwimFrame> {
    let parts = (ids(names, generations), state(), 0..4_u64, prop::sample::select(&PEERS[..]));
    parts.prop_map(|(id, state, incarnation, reporter)| {
        let (subject, reporter) = (ShortId::of(&id), short(reporter));
        match state {
            MemberState::Alive => SwimFrame::Alive { subject, incarnation, profile: 0 },
            MemberState::Suspect => SwimFrame::Suspect { subject, incarnation, reporter },
            MemberState::Dead => SwimFrame::Dead { subject, incarnation, reporter },
            MemberState::Left => SwimFrame::Left { subject, incarnation },
        }
    })
}

fn steps() -> impl Strategy<Value = Step> {
    const NAMES: &[&str] = &["a", "b", "c", "m", "x", "y", "z"];
    let reason = prop::sample::select(
        &[DisconnectKind::Idle, DisconnectKind::Left, DisconnectKind::Requested, DisconnectKind::Lost][..],
    );
    prop_oneof![
        6 => (0..3_usize, updates(NAMES, 2)).prop_map(|(from, frame)| Step::Send { from, frame }),
        4 => (0..3_usize, member_infos(NAMES, 3)).prop_map(|(from, frame)| Step::Send { from, frame }),
        2 => ids(NAMES, 3).prop_map(Step::Connect),
        1 => (ids(NAMES, 3), reason).prop_map(|(id, reason)| Step::Disconnect(id, reason)),
        1 => ids(NAMES, 1).prop_map(Step::DialFailed),
        1 => ids(NAMES, 2).prop_map(Step::PeerActive),
        1 => any::<u8>().prop_map(Step::SetMetadata),
        2 => prop_oneof![0..1_000_u64, 0..9_000_u64, Just(700_000_u64)].prop_map(Step::Advance),
    ]
}

fn apply_step(fixture: &mut Fixture, step: Step) {
    match step {
        Step::Send { from, frame } => fixture.receive(PEERS[from], &[frame]),
        Step::Connect(peer) => fixture.connect(&peer),
        Step::Disconnect(peer, reason) => fixture.handle(Input::Disconnected { peer, reason }),
        Step::DialFailed(peer) => fixture.handle(Input::DialFailed { peer: peer.name().clone() }),
        Step::PeerActive(peer) => {
            let at = fixture.now;
            fixture.handle(Input::PeerActive { peer, at });
        }
        Step::SetMetadata(byte) => fixture.handle(Input::SetMetadata { metadata: vec![byte].into() }),
        Step::Advance(time) => fixture.run(millis(time)),
    }
}

/// State of a subscriber.
#[derive(Debug, Default)]
struct View(BTreeMap<NodeName, Member>);

impl View {
    /// Applies an event, and fails if it does not follow from the current state.
    fn apply(&mut self, event: MemberChange) {
        let (member, is_legal) = match event {
            MemberChange::Forgotten(id) => {
                let old = self.0.remove(id.name()).unwrap();
                return assert!(old.id == id && !old.state.is_live(), "{old:?} is forgotten");
            }
            MemberChange::Joined(member) => {
                let is_new = self.0.get(member.id.name()).is_none_or(|old| !old.state.is_live() && old.id != member.id);
                (member, is_new)
            }
            MemberChange::Superseded { old, member } => {
                let known = &self.0[old.name()];
                let is_legal = known.id == old && known.state.is_live() && old != member.id;
                (member, is_legal)
            }
            MemberChange::Suspected { member, .. } => {
                let old = self.same_generation(&member);
                let is_newer = old.state == MemberState::Alive || old.incarnation < member.incarnation;
                let is_legal = old.state.is_live() && is_newer && member.state == MemberState::Suspect;
                (member, is_legal)
            }
            MemberChange::Refuted(member) => {
                let old = self.same_generation(&member);
                let is_legal = old.state == MemberState::Suspect && old.incarnation < member.incarnation;
                (member.clone(), is_legal && member.state == MemberState::Alive)
            }
            MemberChange::Died { member, .. } => {
                let is_legal = self.same_generation(&member).state.is_live() && member.state == MemberState::Dead;
                (member, is_legal)
            }
            MemberChange::Returned(member) => {
                let old = self.same_generation(&member);
                let is_legal = !old.state.is_live() && old.incarnation < member.incarnation;
                (member.clone(), is_legal && member.state == MemberState::Alive)
            }
            MemberChange::Left(member) => {
                let is_legal =
                    self.same_generation(&member).state != MemberState::Left && member.state == MemberState::Left;
                (member, is_legal)
            }
            MemberChange::Updated(member) => {
                let old = self.same_generation(&member);
                // A departed member may later be reported as dead with a higher incarnation.
                let is_legal = old.state == member.state
                    || (old.state, member.state) == (MemberState::Left, MemberState::Dead)
                        && old.incarnation < member.incarnation;
                (member.clone(), is_legal && *old != member)
            }
        };
        let old = self.0.insert(member.id.name().clone(), member.clone());
        assert!(is_legal, "{member:?} follows {old:?}");
        assert!(
            old.is_none_or(|old| old.id != member.id || old.incarnation <= member.incarnation),
            "the incarnation never falls"
        );
    }

    fn same_generation(&self, member: &Member) -> &Member {
        let known = &self.0[member.id.name()];
        assert_eq!(known.id, member.id);
        known
    }
}

fn members(node: &Membership) -> BTreeMap<NodeName, Member> {
    node.members().map(|member| (member.id.name().clone(), member)).collect()
}

const SUBJECTS: &[&str] = &["x", "y", "z"];

/// Creates a node that knows three members only through others.
fn listener() -> Fixture {
    let mut fixture = Fixture::connected_to(&PEERS);
    fixture.receive_member_info("a", SUBJECTS);
    fixture
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, failure_persistence: None, ..ProptestConfig::default() })]

    /// The result is independent of the order and repetition of reports: merging is commutative, associative and
    /// idempotent.
    #[test]
    fn merge_result_does_not_depend_on_the_order(
        reports in vec(prop_oneof![updates(SUBJECTS, 1), member_infos(SUBJECTS, 2)], 1..12),
        senders in vec(0..3_usize, 12),
        seed in any::<u64>(),
    ) {
        let mut rng = fastrand::Rng::with_seed(seed);
        let reports: Vec<_> = reports.into_iter().zip(senders).collect();
        let mut shuffled = reports.clone();
        shuffled.extend(reports.iter().filter(|_| rng.bool()).cloned());
        rng.shuffle(&mut shuffled);
        let (mut first, mut second) = (listener(), listener());
        for (node, reports) in [(&mut first, &reports), (&mut second, &shuffled)] {
            reports.iter().for_each(|(report, from)| node.receive(PEERS[*from], std::slice::from_ref(report)));
        }
        prop_assert_eq!(members(&first.node), members(&second.node));
        prop_assert_eq!(first.node.table.digest(), second.node.table.digest());
    }

    /// Each event follows from the previous ones, and a subscriber to all events always has the same state as the node.
    #[test]
    #[ignore = "slow"]
    fn events_reproduce_the_member_list(steps in vec(steps(), 1..50), requires_suspicion in any::<bool>()) {
        let mut params = params();
        params.max_members = 6;
        params.requires_suspicion_before_death = requires_suspicion;
        let mut fixture = Fixture::with(params, Profile::default());
        let mut view = View::default();
        let now = fixture.now;
        fixture.outputs.clear();
        // With periodic timers.
        fixture.node = Membership::new(id("m"), Profile::default(), params, 7, now);
        fixture.settle();
        PEERS.iter().for_each(|name| fixture.connect(&id(name)));
        for step in steps {
            apply_step(&mut fixture, step.clone());
            fixture.events().into_iter().for_each(|event| view.apply(event));
            prop_assert_eq!(&view.0, &members(&fixture.node), "after {:?}", step);
            prop_assert!(fixture.node.member(id("m").name()).unwrap().state == MemberState::Alive);
            let live = fixture.node.members().filter(|member| member.state.is_live()).count();
            prop_assert_eq!(fixture.node.live(), live);
            fixture.outputs.clear();
        }
        hostile::assert_bounded(&fixture.node);
    }

    /// Two tables have the same digest if and only if they have the same live members with the same incarnations and
    /// profiles.
    #[test]
    fn digests_differ_between_sets_of_live_members(
        first in vec((member_infos(SUBJECTS, 2), updates(SUBJECTS, 1)), 0..4),
        second in vec((member_infos(SUBJECTS, 2), updates(SUBJECTS, 1)), 0..4),
    ) {
        let tables = [first, second].map(|reports| {
            let mut fixture = Fixture::connected_to(&PEERS);
            for (info, update) in reports {
                fixture.receive("a", &[info, update]);
            }
            fixture.node
        });
        let [first, second] = tables.each_ref().map(|node| {
            let live = node.table.iter().filter(|(_, record)| record.is_live());
            let mut live: Vec<_> = live
                .map(|(_, record)| (record.identity.id.clone(), record.incarnation, record.identity.version))
                .collect();
            live.sort();
            live
        });
        prop_assert_eq!(first == second, tables[0].table.digest() == tables[1].table.digest());
        prop_assert_eq!(first == second, tables[0].table.digests(8) == tables[1].table.digests(8));
    }
}
