//! Runs the scripts that check the program of this package. They need Python and Unix.

use std::path::Path;
use std::process::Command;

const PROGRAM: &str = env!("CARGO_BIN_EXE_replicated-auction");

#[test]
fn no_bid_is_lost_while_each_voter_is_frozen_killed_and_wiped() {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../check.py");
    assert!(Command::new(script).args([PROGRAM, "voters"]).status().unwrap().success());
}

#[test]
#[ignore = "needs network namespaces; run `.ci/replicated deploy`"]
fn pods_of_the_manifest_keep_their_auctions() {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../deploy/replicated/update.sh");
    assert!(Command::new(script).env("PROGRAMS", Path::new(PROGRAM).parent().unwrap()).status().unwrap().success());
}
