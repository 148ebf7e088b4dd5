//! A long path with loss, on which nodes spread their requests and responses over streams.

use std::net::Ipv4Addr;
use std::time::Duration;

use kit::firewall::Firewall;

use crate::harness::{Build, Cluster};

in_both_orders!(overlapping_calls_get_their_responses);

fn overlapping_calls_get_their_responses(caller: Build, callee: Build) {
    let cluster = Cluster::new();
    let firewall = Firewall::lossy(Duration::from_millis(10), 25);
    let [caller, callee] = [caller, callee].map(|build| {
        let (outside, inside) = firewall.forward_port(Ipv4Addr::LOCALHOST.into());
        cluster.start(build, &format!("end@{outside}"), &format!("bind={inside}"))
    });
    caller.run(format!("traffic overlapping-calls {callee}"));
    callee.stop();
    caller.stop();
}
