//! Voters of two builds in one store.

use crate::harness::{Build, until};
use crate::site::{ALL, Site};

in_both_orders!(leader_serves_voters_of_the_other_build, voters_change_their_build_and_keep_their_files);

/// The leader has the only file of its build, so each quorum has both builds.
fn leader_serves_voters_of_the_other_build(leading: Build, following: Build) {
    let mut site = Site::new(leading);
    let leader = site.leader();
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    for voter in followers {
        site.stop(&[voter]);
        site.start(&[voter], following);
    }

    let handle = site.handle(following);
    elect(&mut site, leader);
    handle.run("replicated conform");
    handle.run("replicated put-large large");
    site.write_with(&handle);
    site.write();
    site.assert_settled();

    elect(&mut site, leader);
    site.replace_disk(followers[0]);
    site.write();
    site.assert_settled();

    // The others elect a leader with the log that they have received.
    site.kill(&[leader]);
    site.write_with(&handle);
    site.start(&[leader], leading);
    site.write();
    site.assert_settled();
    handle.stop();
    site.stop(&ALL);
}

/// Kills other leaders until this voter wins. A busy machine can end its term at any time.
fn elect(site: &mut Site, voter: usize) {
    until("the voter leads", || {
        let leader = site.leader();
        if leader != voter {
            let build = site.process(leader).build;
            site.kill(&[leader]);
            site.write();
            site.start(&[leader], build);
            // A voter can draw a long election timeout, and keep it until it restarts.
            let build = site.process(voter).build;
            site.stop(&[voter]);
            site.start(&[voter], build);
        }
        leader == voter
    });
}

fn voters_change_their_build_and_keep_their_files(from: Build, to: Build) {
    let mut site = Site::new(from);
    site.write();
    for build in [to, from] {
        for voter in ALL {
            // A killed voter leaves its write-ahead log.
            if voter == 0 {
                site.stop(&[voter])
            } else {
                site.kill(&[voter])
            }
            site.write();
            site.start(&[voter], build);
            site.write();
        }
    }
    for build in [to, from] {
        site.kill(&ALL);
        site.start(&ALL, build);
        site.write();
        site.assert_settled();
    }

    // Each build restores the backup of the other one.
    site.process(0).run(format!("replicated backup {} backup.db", Site::file(0)));
    site.restore("backup.db", to);
    site.write();
    site.assert_settled();
    site.stop(&ALL);
}
