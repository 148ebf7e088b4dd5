//! Searches of the model, and the violation that each rule prevents.

use std::io::{self, Write};

use super::*;
use crate::test_env::is_long;

/// Returns parameters without time, so that every event may happen at any time.
fn untimed() -> Params {
    Params {
        skips_pre_vote: true,
        is_first_start: true,
        ..Params::new(Duration::ZERO, Duration::ZERO, 0, Duration::ZERO)
    }
}

fn set(version: u64, locals: &str, previous: Option<&str>) -> Voters {
    Voters::new(version, names(locals), previous.map(names), None).unwrap()
}

fn model(all: &'static str, max_term: u64, crashes: u32) -> Model {
    Model {
        all,
        names: names(all),
        sets: vec![set(1, all, None)],
        candidates: all,
        params: untimed(),
        max_term,
        crashes,
        crashing: all,
        rates: vec![],
        time: 0,
        max_heartbeats: 1,
        is_disk_slow: false,
        prunes_messages: true,
        has_transfers: false,
        has_actions: false,
        expected_violation: None,
        has_fence: true,
        starts_in_recovery: false,
    }
}

/// Returns whether to search the larger models, which take too long without optimization.
fn is_large() -> bool {
    is_long() && !cfg!(debug_assertions)
}

/// Number of states after which a search for violations stops, unless `LONG_TESTS` is set.
const MAX_STATES: usize = 5_000;

/// Writes directly to standard error, because the test harness hides the output of passing tests.
fn print_result(figure: fmt::Arguments<'_>) {
    let _ = writeln!(io::stderr(), "{figure}");
}

/// Searches the model and checks that there is no violation.
fn assert_safe(description: &str, model: Model) {
    let result = model.search(if is_long() { usize::MAX } else { MAX_STATES });
    print_result(format_args!("{description}: {} states, depth {}", result.states, result.depth));
    if let Some((rule, steps)) = result.violation {
        panic!("{description}: {rule} after {steps:#?}");
    }
    assert!(result.has_succession || !is_long(), "{description}: no leader follows another");
}

/// Searches for the shortest sequence of events that leads to the expected violation.
fn assert_violation(description: &str, mutation: Option<Mutation>, mut model: Model, rule: &'static str) {
    model.params.mutation = mutation;
    model.expected_violation = Some(rule);
    let result = model.search(usize::MAX);
    let (violated_rule, steps) = result.violation.unwrap_or_else(|| panic!("{description}: no violation was found"));
    print_result(format_args!("{description}: {rule} after {} steps, {} states", steps.len(), result.states));
    assert_eq!(violated_rule, rule, "{description}: {steps:#?}");
}

/// As [`assert_violation`], for searches of tens of thousands of states. Does nothing unless `LONG_TESTS` is set.
fn assert_violation_if_long(description: &str, mutation: Option<Mutation>, model: Model, rule: &'static str) {
    if is_long() {
        assert_violation(description, mutation, model, rule);
    }
}

#[test]
#[ignore = "slow"]
fn each_term_has_at_most_one_leader() {
    assert_safe("three voters, two terms", model("abc", 2, 0));
    assert_safe("three voters, two terms, one restart", model("abc", 2, 1));
    assert_safe("five voters, one term", model("abcde", 1, 0));
    let slow = Model { is_disk_slow: true, candidates: "ab", crashing: "c", ..model("abc", 1, 1) };
    assert_safe("three voters, one term, one restart while the disk is slow", slow.clone());

    let two_leaders = "two leaders with the same token";
    assert_violation("a voter that votes twice", Some(Mutation::DoubleVote), model("abc", 2, 0), two_leaders);
    assert_violation("a vote forgotten at a step down", Some(Mutation::ForgottenVote), model("abc", 2, 0), two_leaders);
    assert_violation("a quorum of the responding voters", Some(Mutation::LiveQuorum), model("abc", 2, 0), two_leaders);
    assert_violation("a vote sent before it is written", Some(Mutation::EarlyMessage), slow, two_leaders);
}

/// Returns the model for voters without disks. All start together, and a restarted one has forgotten its state.
fn diskless(all: &'static str, candidates: &'static str, max_term: u64, crashes: u32) -> Model {
    let sets = vec![Voters::new(1, names(all), None, Some(1)).unwrap()];
    Model { sets, candidates, ..model(all, max_term, crashes) }
}

#[test]
#[ignore = "slow"]
fn diskless_voters_elect_one_leader_per_term() {
    assert_safe("three voters without disks, one term, one restart", diskless("abc", "ab", 1, 1));
    let five = || Model { crashing: "c", max_heartbeats: 0, ..diskless("abcde", "ab", 1, 1) };
    assert_safe("five voters without disks, one term, one restart", five());
    // The voters start in a term that is the sum of their generations.
    let starts_in_recovery = Model {
        starts_in_recovery: true,
        crashing: "c",
        max_heartbeats: 0,
        ..diskless("abc", "ab", 4, u32::from(is_large()))
    };
    assert_safe("three voters without disks that start together", starts_in_recovery);
    let two_leaders = "two leaders with the same token";
    assert_violation("a restart without recovery", Some(Mutation::WaitOnly), diskless("abc", "ab", 1, 1), two_leaders);
    assert_violation_if_long("votes of ended generations count", Some(Mutation::NoGenerations), five(), two_leaders);
}

/// Returns the model for a lease of three ticks with clocks that may deviate by a third: a leader relies on two ticks
/// of its own clock, and a voter waits for four.
fn leases(candidates: &'static str, time: u32) -> Model {
    let tick = |ticks| Duration::from_millis(ticks);
    let params = Params {
        heartbeat: tick(1),
        timeout: tick(1),
        timeout_jitter: Duration::ZERO,
        priority_delay: Duration::ZERO,
        lease_duration: tick(2),
        promise_duration: tick(4),
        clock_origin: Duration::ZERO,
        mutation: None,
        skips_pre_vote: true,
        is_first_start: true,
    };
    Model { params, candidates, rates: vec![vec![1, 2, 2]], time, ..model("abc", 2, 0) }
}

#[test]
#[ignore = "slow"]
fn leases_of_two_leaders_do_not_overlap() {
    assert_safe("leases, clocks from 0 to 6", leases("ab", 3));
    let rates = [[1, 1, 1], [1, 1, 2], [1, 2, 1], [1, 2, 2], [2, 1, 1], [2, 1, 2], [2, 2, 1], [2, 2, 2]];
    let rates = rates.map(Vec::from).into();
    assert_safe(
        "leases, clocks from 0 to 4 at rates of 1 and 2",
        Model { rates, ..leases("ab", if is_large() { 3 } else { 2 }) },
    );
    let overlap = "overlapping leases";
    assert_violation_if_long(
        "a lease that counts from the response",
        Some(Mutation::LeaseFromReceipt),
        leases("ab", 3),
        overlap,
    );
    let restart = || Model { crashes: 1, crashing: "c", ..leases("ab", 1) };
    assert_safe("leases, and one restart", restart());
    assert_violation_if_long("a promise forgotten by a restart", Some(Mutation::ForgottenPromise), restart(), overlap);
    // The rates of the clocks differ by more than the configured drift.
    let drifting = Model { rates: vec![vec![1, 4, 4]], ..leases("ab", 2) };
    assert_violation_if_long("clocks that exceed the configured drift", None, drifting, overlap);
    let transfers = || Model { has_transfers: true, ..leases("ab", 0) };
    assert_safe("leases, and a transfer", transfers());
    assert_violation(
        "a leader that keeps leading after a transfer",
        Some(Mutation::LeadsAfterTransfer),
        transfers(),
        overlap,
    );
}

#[test]
#[ignore = "slow"]
fn fence_rejects_actions_of_previous_leaders() {
    let has_actions = || Model { has_actions: true, has_transfers: true, ..leases("ab", 0) };
    assert_safe("a leader that checks, and acts later", has_actions());
    let without = Model { has_fence: false, ..has_actions() };
    assert_violation("a resource without a fence", None, without, "a resource accepted a stale token");
}

#[test]
fn leases_do_not_overlap_when_voter_set_changes() {
    let change = |from: &str, to: &str, previous| Model {
        sets: vec![set(1, from, None), set(2, to, previous)],
        names: names("abcd"),
        all: "abcd",
        candidates: "bd",
        rates: vec![vec![2, 1, 2, 2]],
        ..leases("bd", if is_large() { 3 } else { 2 })
    };
    assert_safe("three voters become four", change("abc", "abcd", None));
    assert_safe("four voters become three", change("abcd", "abd", None));
    // The old leader may be `c`, which is not in the new set and has the slow clock.
    let replaced = change("abc", "abd", Some("abc"));
    assert_safe("one of three is replaced", Model { candidates: "cd", rates: vec![vec![2, 2, 1, 2]], ..replaced });
    let conflicting = change("abc", "abd", None);
    assert_violation_if_long("sets without a version", Some(Mutation::NoVersion), conflicting, "overlapping leases");
}
