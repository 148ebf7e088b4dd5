//! All replicas converge, regardless of the order of events.

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

#[derive(Clone, Debug)]
enum Step {
    Write { at: usize, key: u8, is_gone: bool },
    Deliver(usize),
    Connect(usize, usize),
    Cut(usize, usize),
    SetConnected(usize, usize, bool),
    Hide(usize, usize),
    Live(usize, usize),
    Advance(u64),
}

const NAMES: [&str; 4] = ["a", "b", "c", "d"];

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let pair = || (0..4_usize, 0..4_usize).prop_filter("two", |(a, b)| a != b);
    let step = prop_oneof![
        6 => (0..4_usize, 0..6_u8, any::<bool>()).prop_map(|(at, key, is_gone)| Step::Write { at, key, is_gone }),
        8 => (1..6_usize).prop_map(Step::Deliver),
        3 => pair().prop_map(|(a, b)| Step::Connect(a, b)),
        1 => pair().prop_map(|(a, b)| Step::Cut(a, b)),
        2 => (pair(), any::<bool>()).prop_map(|((a, b), is_connected)| Step::SetConnected(a, b, is_connected)),
        1 => pair().prop_map(|(a, b)| Step::Hide(a, b)),
        1 => pair().prop_map(|(a, b)| Step::Live(a, b)),
        2 => (0..15_000_u64).prop_map(Step::Advance),
    ];
    vec(step, 1..120)
}

/// Runs one step. Frames may still be in flight afterwards.
fn run_step(net: &mut Net, step: Step) {
    let ids = NAMES.map(id);
    match step {
        Step::Write { at, key, is_gone } => {
            net.write(NAMES[at], "", name(&key.to_string()), if is_gone { gone() } else { bound(key.into()) });
        }
        Step::Deliver(count) => (0..count).for_each(|_| _ = net.deliver()),
        Step::Connect(a, b) => net.connect(&ids[a], &ids[b]),
        Step::Cut(a, b) => net.cut(&ids[a], &ids[b]),
        Step::SetConnected(a, b, is_connected) => net.set_connected(&ids[a], &ids[b], is_connected),
        Step::Hide(at, node) => net.handle(&ids[at], Input::Dead { node: ids[node].clone() }),
        Step::Live(at, node) => net.handle(&ids[at], Input::Live { node: ids[node].clone() }),
        Step::Advance(time) => {
            net.now += Duration::from_millis(time);
            while let Some((at, due)) = net.next_timeout().filter(|(_, due)| *due <= net.now) {
                net.nodes.get_mut(&at).unwrap().0.handle_timeout(due.max(net.now));
                net.drain(&at);
                net.deliver();
            }
        }
    }
}

/// Makes all nodes live members again, with connected sessions between these pairs only.
fn heal(net: &mut Net, pairs: &[(&str, &str)]) {
    for a in NAMES {
        for b in NAMES.into_iter().filter(|b| *b != a) {
            net.handle(&id(a), Input::Live { node: id(b) });
            if pairs.contains(&(a, b)) {
                net.connect(&id(a), &id(b));
                net.set_connected(&id(a), &id(b), true);
            } else if !pairs.contains(&(b, a)) {
                net.cut(&id(a), &id(b));
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 100, failure_persistence: None, ..ProptestConfig::default() })]

    /// Deltas, snapshots and relayed logs arrive in any order, mixed with disconnects, deaths and returns. Afterwards
    /// the nodes form a line, in which only neighbours have sessions. All nodes converge to the same state and then
    /// send no more entries.
    #[test]
    #[ignore = "slow"]
    fn replicas_converge_after_any_sequence_of_events(steps in steps(), seed: u64, small: bool) {
        let max_tombstones = if small { 1 } else { 100 };
        let window = if small { 300 } else { 100_000 };
        let mut net = Net::new(&NAMES, Limits { max_tombstones, window, ..LIMITS }, seed);
        net.connect_all(&[("a", "b"), ("b", "c"), ("c", "d"), ("a", "d")]);
        for step in steps {
            run_step(&mut net, step);
            for (at, owner) in NAMES.iter().flat_map(|at| NAMES.iter().map(move |owner| (at, owner))) {
                net.visible_entries(&id(at), "", &id(owner));
            }
        }
        heal(&mut net, &[("a", "b"), ("b", "c"), ("c", "d")]);
        net.run(INTERVAL * 16);
        prop_assert_eq!(&net.violations[..], &[][..]);
        net.assert_converged("");
        let digests: BTreeSet<_> = net.nodes.values().map(|(node, _)| node.digest(&text(""))).collect();
        prop_assert_eq!(digests.len(), 1);
        net.entries = 0;
        net.run(INTERVAL * 4);
        prop_assert_eq!(net.entries, 0);
    }

    /// Parts of a log, in any order and any number of times, never revert a replica, and the last part completes it.
    /// Applying entries is commutative, associative and idempotent.
    #[test]
    fn log_parts_in_any_order_never_revert_a_replica(
        writes in vec((0..5_u8, any::<bool>()), 1..20),
        parts in vec((0..20_u64, 1..20_u64), 0..30),
        keeps_tombstones: bool,
    ) {
        let owner = id("owner");
        let mut log = Log::default();
        let max_tombstones = if keeps_tombstones { 100 } else { 0 };
        let mut harness = Harness::with(Limits { max_tombstones, ..LIMITS }, &[""]);
        harness.connect(&owner);
        let mut history = Vec::new();
        for (key, is_gone) in writes {
            let state = if is_gone { gone() } else { bound(key.into()) };
            let version = log.write(name(&key.to_string()), state.clone(), 100);
            history.push(entry(version, &key.to_string(), state));
        }
        // Returns the part as it was when the log had the version `upto`.
        let part = |since: u64, upto: u64| {
            let entries = &history[..upto as usize];
            let is_last = |entry: &&Entry| !entries.iter().any(|e| e.key == entry.key && e.version > entry.version);
            let entries = entries.iter().filter(|entry| entry.version > since).filter(is_last).cloned();
            delta(since, upto, None, entries.collect())
        };
        let mut version = 0;
        for (since, count) in parts {
            let since = since.min(log.version());
            let upto = (since + count).min(log.version());
            harness.receive(&owner, part(since, upto));
            let local = harness.node.owners.version(&owner, "");
            prop_assert_eq!(local, if since <= version { version.max(upto) } else { version });
            version = local;
        }
        let mut last = part(version, log.version());
        if let Frame::Entries(Entries { digest, .. }) = &mut last {
            *digest = Some(log.digest());
        }
        for _ in 0..2 {
            let outputs = harness.receive(&owner, last.clone());
            prop_assert_eq!(outputs.last(), Some(&send(&owner, ack(log.version()))));
            let seen: Vec<_> = harness.node.visible("", &owner).collect();
            prop_assert_eq!(seen, log.visible().collect::<Vec<_>>());
        }
        prop_assert_eq!(harness.node.counters().repairs, 0);
    }
}
