//! A firewall between two members. Needs all of 127.0.0.0/8.

use std::net::IpAddr;

use kit::firewall::Firewall;

use crate::harness::{Build, Cluster, Process, until, wait_until_members};

in_both_orders!(current_member_finds_a_relay, released_member_finds_a_relay);

fn current_member_finds_a_relay(of_relay: Build, of_far_end: Build) {
    take_detour(Build::Current, of_relay, of_far_end);
}

fn released_member_finds_a_relay(of_relay: Build, of_far_end: Build) {
    take_detour(Build::Released, of_relay, of_far_end);
}

fn take_detour(of_near_end: Build, of_relay: Build, of_far_end: Build) {
    let cluster = Cluster::new();
    let firewall = Firewall::new();
    let hosts = [1, 2].map(|host| IpAddr::from([127, 0, 3, host]));
    let relay = cluster.start(of_relay, "relay", "");
    let [near, far] = [(of_near_end, hosts[0]), (of_far_end, hosts[1])].map(|(build, host)| {
        let (outside, inside) = firewall.forward_port(host);
        cluster.join(build, &format!("end@{outside}"), &relay, &format!("bind={inside} detect-lost-connections"))
    });
    wait_until_members(&[&near, &far]);
    near.run(format!("connect {far}"));

    firewall.separate(hosts);
    until("the connection is relayed", || near.run(format!("route {far}")) == relay.name);
    near.run(format!("traffic streams {far}"));
    far.run(format!("traffic streams {near}"));

    firewall.open();
    until("the connection is direct", || near.run(format!("route {far}")) == "direct");
    [relay, near, far].into_iter().for_each(Process::stop);
}
