//! Zones, seeds without names, and checks of names, beside a released node that has none of them.

use kit::ports::reserve_name;

use crate::harness::Build::{Current, Released};
use crate::harness::{Cluster, until};

#[test]
#[ignore = "run tests/compat/check.sh"]
fn released_seed_replicates_zones() {
    let cluster = Cluster::new();
    let seed = cluster.start(Released, "seed", "");
    let near = cluster.join(Current, "near", &seed, "zone=a");
    // Only the member in the zone receives a note, so its count identifies it.
    near.run("traffic join-group");
    near.run("traffic broadcast 0");
    seed.run("traffic join-group");
    seed.run("traffic wait-group 2");
    let mut tool = cluster.command(Released, "distribute");
    let groups = tool.args(["groups", "--cookie-file", "cookie", "--node", &seed.name]).output().unwrap();
    assert!(String::from_utf8_lossy(&groups.stdout).contains("distribute.zone/a"), "{groups:?}");

    let caller = cluster.join(Current, "caller", &seed, "zone=a");
    caller.run("traffic wait-group 2");
    // On a busy machine, the member in the zone is sometimes slow.
    until("40 calls in a row stay in the zone", || (0..40).all(|_| caller.run("traffic call-group") == 1));
    for node in [caller, near, seed] {
        node.stop();
    }
}

#[test]
#[ignore = "run tests/compat/check.sh"]
fn released_seed_is_joined_by_address_and_skips_check_of_name() {
    let cluster = Cluster::new();
    let seed = cluster.start(Released, "seed", "");
    let address = seed.name.strip_prefix("seed@").unwrap();
    let name = reserve_name("node").replace("127.0.0.1", "localhost");
    let node = cluster.start(Current, &name, &format!("join={address}"));
    until("the request is skipped", || seed.run("metrics")["distribute_frames_skipped_total"].as_f64().unwrap() > 0.0);
    seed.run(format!("traffic calls {node}"));
    node.stop();
    seed.stop();
}
