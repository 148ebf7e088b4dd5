//! `doctor` names the cause for which a running node is not reached.

use distribute::{Cookie, Node};
use kit::ports::reserve_address;
use kit::proxy::{Proxy, Source};

use crate::{Cluster, assert_finds, texts};

#[test]
fn live_member_with_a_closed_port_is_not_reported_as_stopped() {
    let mut cluster = Cluster::new();
    let a = cluster.add("a@127.0.0.1:0", "").name.clone();
    // The node binds another port.
    let b = format!("b@{}", reserve_address([127, 0, 0, 1]));
    cluster.add(&b, "");
    cluster.until(&format!("doctor --timeout 1 -n {a},{b}"), |findings| {
        let causes = texts(findings, "cause");
        causes.contains(&"port-closed") && !causes.contains(&"not-running")
    });
    let (_, events, _) = cluster.run("events a");
    assert!(events.contains("session started") && !events.contains("call rejected"), "{events}");
}

#[test]
fn absent_outbound_only_member_is_a_problem_only_if_it_is_selected() {
    let mut cluster = Cluster::new();
    cluster.add("a@127.0.0.1:0", "");
    cluster.add("b@127.0.0.1:0", "");
    let laptop = cluster.add("laptop@127.0.0.1:0", "outbound-only").name.clone();
    cluster.wait_for_alive(3);
    cluster.nodes[2].kill();
    cluster.until("members", |members| texts(members, "state") == ["Alive", "Alive", "Dead"]);
    let mut findings = cluster.json("doctor");
    findings.retain(|finding| finding.to_string().contains(laptop.as_str()));
    assert_eq!(texts(&findings, "cause"), ["offline"]);
    assert_eq!(texts(&findings, "severity"), ["note"]);
    assert_finds(&cluster.json("doctor laptop"), "no-response", laptop.as_str(), "process");
}

#[test]
fn response_from_another_address_is_named_for_the_tool_and_for_a_member() {
    let cluster = Cluster::new();
    let builder = |name| Node::member(name, Cookie::load(cluster.file("cookie")).unwrap());
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let a = runtime.block_on(builder("a@127.0.0.1:0").start()).unwrap();
    let inside = a.local_addr();
    let proxy = runtime.block_on(Proxy::start(Source::Other, move |_| inside));
    let b = runtime.block_on(builder("b@127.0.0.1:0").join(proxy.address.to_string()).start()).unwrap();
    for contact in [proxy.address, b.local_addr()] {
        cluster.until(&format!("doctor -n {contact}"), |findings| texts(findings, "cause").contains(&"wrong-source"));
    }
}

#[test]
fn missing_route_is_named_for_the_tool_and_for_a_member() {
    if !kit::namespace::enter("paths::missing_route_is_named_for_the_tool_and_for_a_member") {
        return;
    }
    let cluster = Cluster::new();
    for contact in ["192.0.2.1:4370", "a@192.0.2.1:4370"] {
        assert_finds(&cluster.json(&format!("doctor --timeout 1 -n {contact}")), "cannot-send", contact, "routes");
    }
    let builder = Node::member("l@127.0.1.1", Cookie::load(cluster.file("cookie")).unwrap());
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _node = runtime.block_on(builder.join("192.0.2.1").start()).unwrap();
    cluster.until("doctor -n 127.0.1.1", |findings| texts(findings, "cause").contains(&"cannot-send"));
}
