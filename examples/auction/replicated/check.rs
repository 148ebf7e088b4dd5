//! Runs `check.py` with the program of this package. Needs Python and Unix.

#[test]
fn no_bid_is_lost_while_each_voter_is_frozen_killed_and_wiped() {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../check.py");
    let status = std::process::Command::new(script).args([env!("CARGO_BIN_EXE_replicated-auction"), "voters"]).status();
    assert!(status.unwrap().success());
}
