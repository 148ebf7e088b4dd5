//! Files that one build writes and the other one reads, after an upgrade or a rollback.

use std::fs;

use kit::ports::reserve_name;
use serde_json::Value;

use crate::harness::{Build, Cluster, lead};

in_both_orders!(vote_files_open, cookie_files_open, envelopes_open);

fn vote_files_open(writer: Build, reader: Build) {
    let (cluster, name) = (Cluster::new(), reserve_name("voter"));
    fs::create_dir(cluster.path().join("votes")).unwrap();
    let voter = cluster.start(writer, &name, "votes=votes");
    assert_eq!(voter.run(format!("election open disk 7 {name}")), Value::Null);
    let mut token = Vec::new();
    for _ in 0..2 {
        voter.run("election resign");
        token = lead(&voter, &[]);
    }
    drop(voter);

    // A voter without its file would accept any version, and start with the first term.
    let voter = cluster.start(reader, &name, "votes=votes");
    assert_eq!(voter.run(format!("election open disk 6 {name}")), "StaleVoters { version: 6, stored: 7 }");
    assert_eq!(voter.run(format!("election open disk 7 {name}")), Value::Null);
    assert!(lead(&voter, &[]) > token);
    voter.stop();
}

fn cookie_files_open(writer: Build, reader: Build) {
    let cluster = Cluster::new();
    let (a, b) = (cluster.start(writer, "a", ""), cluster.start(reader, "b", ""));
    let generated = a.run("stored cookie generated");
    cluster.write("edited", &format!("{}\r\n", generated[1].as_str().unwrap()));
    cluster.write("passphrase", "seven brisk otters juggle 41 lanterns\n");
    assert_eq!(b.run("stored cookie edited"), generated);
    for file in ["generated", "passphrase"] {
        assert_eq!(b.run(format!("stored cookie {file}")), a.run(format!("stored cookie {file}")));
        // Both builds also derive the same keys.
        let seed = cluster.start(writer, "seed", &format!("cookie={file}"));
        cluster.join(reader, "joiner", &seed, &format!("cookie={file}")).stop();
    }
}

fn envelopes_open(writer: Build, reader: Build) {
    let cluster = Cluster::new();
    cluster.start(writer, "writer", "").run("stored write-envelopes");
    cluster.start(reader, "reader", "").run("stored read-envelopes");
}
