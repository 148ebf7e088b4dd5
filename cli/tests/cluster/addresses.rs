//! Nodes that are given by their addresses.

use std::net::UdpSocket;

use crate::{Cluster, TOOL, assert_finds, issue_certificates, texts};
use kit::ports::reserve_address;

#[test]
fn node_is_found_without_its_name() {
    let mut cluster = Cluster::new();
    let port = cluster.add("a@127.0.0.1:0", "").name.port();
    for host in ["127.0.0.1", "localhost"] {
        for command in ["sessions", "doctor", &format!("stats 127.0.0.1:{port}")] {
            let (status, out, error) = cluster.run(&format!("{command} --node {host}:{port}"));
            assert_eq!(status, 0, "{command} at {host}: {out}{error}");
        }
    }
    assert_eq!(cluster.run("cookie new other").0, 0);
    let address = format!("127.0.0.1:{port}");
    for options in ["-c other", "--cluster other"] {
        let (status, _, error) = cluster.run(&format!("members -n {address} {options}"));
        assert!(status == 3 && error.contains("different cookies"), "{error}");
    }
    assert_finds(&cluster.json(&format!("doctor -n {address} -c other")), "wrong-cookie", &address, "fingerprint");
    cluster.nodes[0].kill();
    assert_finds(&cluster.json(&format!("doctor -n {address} --timeout 1")), "not-running", &address, "Start");
    assert_eq!(cluster.run("members -n 127.0.0.1:port").0, 2);
}

#[test]
fn node_is_found_at_an_ipv6_address() {
    if UdpSocket::bind("[::1]:0").is_err() {
        return eprintln!("skipped: this host has no IPv6");
    }
    let mut cluster = Cluster::new();
    let name = cluster.add("a@[::1]:0", "bind=[::1]:0").name.clone();
    assert_eq!(texts(&cluster.json(&format!("ping -n [::1]:{}", name.port())), "node"), [name.as_str()]);
}

/// Such a certificate proves only a host, and its authority may sign for any host.
#[test]
fn certificate_that_names_a_host_must_name_the_given_one() {
    let mut cluster = Cluster::new();
    let address = reserve_address([127, 0, 0, 1]);
    let names = [format!("a@localhost:{}", address.port()), TOOL.to_owned()];
    issue_certificates(&cluster, &names);
    cluster.add(&names[0], &format!("bind={address} pki={}", names.join(",")));
    let members = format!("members --ca ca.pem --cert admin.pem --key key --name {TOOL} --cert-names host -n");
    let (status, _, error) = cluster.run(&format!("{members} localhost:{}", address.port()));
    assert_eq!(status, 0, "{error}");
    let (status, _, error) = cluster.run(&format!("{members} {address}"));
    assert!(status == 3 && error.contains("give the host as it is in the name"), "{error}");
}
