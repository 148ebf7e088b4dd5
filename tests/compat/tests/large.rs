//! Clusters that are large enough for nodes to stand by.

use crate::harness::{Build, Cluster, Process, wait_until_members};
use crate::rolling::{texts, unique};

in_both_orders!(large_cluster_gives_no_name_twice_while_the_other_build_comes_and_goes);

/// Nodes of both builds compete for names. The first nodes leave meanwhile, so the arbiters change.
fn large_cluster_gives_no_name_twice_while_the_other_build_comes_and_goes(most: Build, few: Build) {
    let cluster = Cluster::new();
    let seed = cluster.start(most, "seed", "");
    seed.run("load serve");
    let mut nodes: Vec<_> = (0..36).map(|number| cluster.join(most, &format!("n{number}"), &seed, "")).collect();
    // These two have joined a large cluster.
    let (last, other) = (nodes.pop().unwrap(), nodes.pop().unwrap());
    let member = cluster.join(few, "member", &last, "");
    let client = cluster.join(few, "client", &other, "client");
    let rivals = [&last, &member, &client];
    wait_until_members(&[&seed, &last, &member, &client]);
    rivals.iter().for_each(|rival| drop(rival.run("load start")));
    for (number, build) in [few, most, few, most].into_iter().enumerate() {
        rivals.iter().for_each(|rival| drop(rival.run("load wait")));
        nodes.remove(0).stop();
        nodes.push(cluster.join(build, &format!("new{number}"), &other, ""));
    }
    rivals.iter().for_each(|rival| drop(rival.run("load wait")));
    let results = rivals.map(|rival| rival.run("load stop"));
    let tickets = unique(results.iter().flat_map(|result| texts(&result["tickets"])));
    let claims = results.iter().map(|result| result["claims"].as_u64().unwrap()).max();
    assert_eq!(Some(tickets.len() as u64), claims, "each claimed name has an owner");

    // Each change reaches all nodes, also after the last node of the other build has left.
    member.run("name mixed register");
    nodes.iter().for_each(|node| drop(node.run(format!("name mixed wait {member} new"))));
    let newest = nodes.split_off(nodes.len() - 4);
    newest.into_iter().chain([client, member]).for_each(Process::stop);
    assert_eq!(other.run("name uniform register"), other.name);
    nodes.iter().for_each(|node| drop(node.run(format!("name uniform wait {other} new"))));
    [last, other, seed].into_iter().for_each(Process::stop);
}
